"""The `Transport` and `Directory` through which routers reach a running system."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Sequence
from typing import cast

from raylite.actors.cluster import ray_actors
from raylite.actors.cluster.handles import RaySurroundings
from raylite.actors.replica.near import NearCopy
from raylite.actors.stream.connection import Connection
from raylite.policies import limits
from raylite.policies.errors import Error, NotAllowed
from raylite.policies.query import Answer, Failure, Query
from raylite.policies.system import REGISTRY, Settings
from raylite.policies.transfer import TransferReply, TransferRequest
from raylite.router.client.connections import ConnectionPool
from raylite.router.client.local_replicas import LocalReplicas
from raylite.router.client.route_cache import RouteCache
from raylite.router.client.routing_table import RoutingTableWatcher
from raylite.router.query.ports import Route

FORKED = (
    "using raylite in a child process forked from an already connected process",
    'Use a Ray task or the "spawn" start method of multiprocessing instead, and connect in the new process.',
)
"""Arguments of `NotAllowed`. A forked child shares its parent's sockets and has none of its threads."""
LEFT = (
    "using a database handle that was closed by `raylite.shutdown()`",
    "Connect again to get a new handle.",
)


class Caller:
    """Sends the requests of one client region, over direct connections or, without `streams`, as Ray calls."""

    def __init__(
        self,
        settings: Settings,
        region: str,
        around: RaySurroundings,
        routing: RoutingTableWatcher,
        *,
        streams: bool,
    ) -> None:
        self.region, self._around, self._streams = region, around, streams
        self._routes = RouteCache(routing, region)
        self._pool = ConnectionPool(settings, region, around, self._routes.round_trips)
        self._replicas = LocalReplicas(settings, routing, region)
        self._cancels: set[asyncio.Task[None]] = set()
        self._process = os.getpid()

    async def ask(self, actor: str, query: Query, seconds: float) -> Answer | Failure:
        """Send a query and return the actor's response."""
        if not self._streams:
            return await ray_actors.ask(actor, query, seconds)
        answer = await (await self._pool.acquire(actor, seconds)).ask(query, seconds)
        assert isinstance(answer, Answer | Failure), "a query is answered by nothing else"
        return answer

    def ask_blocking(self, actor: str, query: Query, seconds: float) -> Answer | None:
        """See `ConnectionPool.ask_blocking`."""
        return self._pool.ask_blocking(actor, query, seconds)

    def cancel(self, actors: Sequence[str], number: int) -> None:
        """Cancel a query in the background. An actor that misses the message stops at the timeout."""
        for actor in actors:
            task = asyncio.create_task(self._cancel(actor, number))
            self._cancels.add(task)
            task.add_done_callback(self._cancels.discard)

    async def _cancel(self, actor: str, number: int) -> None:
        with contextlib.suppress(Error):
            await self._around.call(actor, "cancel", number, seconds=limits.CLOSE_SECONDS)

    async def request(self, actor: str, request: TransferRequest, seconds: float) -> TransferReply | None:
        """Send one step of an export or import. Raise the actor's error."""
        if not self._streams:
            return await ray_actors.request(actor, request, seconds)
        reply = await (await self._pool.acquire(actor, seconds)).call(request, seconds)
        assert reply is None or isinstance(reply, TransferReply), "a transfer is answered by nothing else"
        return reply

    def start(self, actor: str, query: Query) -> asyncio.Future[Answer | Failure] | None:
        """Send a query if a connection is already open, and return the future response."""
        connection = self._pool.get(actor)
        return cast("asyncio.Future[Answer | Failure]", connection.start(query)) if connection else None

    async def connection(self, actor: str) -> Connection:
        """See `ConnectionPool.connection`."""
        return await self._pool.connection(actor)

    def known(self, name: str) -> Route | None:
        """Return the cached route, or None if it must be fetched.

        Raises:
            NotAllowed: This process was forked, or the caller is closed.
        """
        if os.getpid() != self._process:
            raise NotAllowed(*(FORKED if self._process else LEFT))
        return self._routes.get(name)

    async def route(self, name: str) -> Route:
        """Return the route, and wake the database if necessary. Raise as `known` and `RouteCache.fetch`."""
        self.known(name)
        return await self._routes.fetch(name)

    def near(self, route: Route) -> NearCopy | None:
        """See `LocalReplicas.get`."""
        return self._replicas.get(route)

    async def missed(self, name: str) -> None:
        """Report that the primary did not respond. The registry wakes the database if it is hibernating."""
        with contextlib.suppress(Error):
            await self._around.call(REGISTRY, "wake", name)
        await self._around.report_missing(name)

    async def close(self) -> None:
        """Refuse new queries, deliver pending cancellations, and close all connections."""
        self._process = 0
        await asyncio.gather(*self._cancels)
        await self._pool.close()
        self._replicas.close()
