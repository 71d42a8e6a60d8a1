"""Implements `Transport` and `RouteDirectory`, through which a client's routers reach a running raylite system."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Sequence
from typing import cast

from raylite.protocol import limits
from raylite.protocol.errors import Error, NoReply, NotAllowed, Unreachable
from raylite.protocol.features.transfer import TransferReply, TransferRequest
from raylite.protocol.query import Answer, Failure, Query, error_from_failure
from raylite.protocol.system import Settings
from raylite.router import backends
from raylite.router.query.ports import CLOSED_HANDLE_ERROR_ARGS, BlockingSocket, DatabaseRoute
from raylite.router.transport.connections import ConnectionPool
from raylite.router.transport.local_replicas import LocalReplicaReaders
from raylite.router.transport.replica_requests import ReplicaStartRequester
from raylite.router.transport.route_cache import RouteCache
from raylite.router.transport.routing_table import RoutingTableWatcher
from raylite.runtime.platform.cancellation import cancel_query_by_number
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.ports.rpc import is_actor_not_running_error, route_calls_through_process
from raylite.runtime.stream.codec import WireMessage, decode_wire_message, encode_wire_message
from raylite.runtime.stream.connection import Connection
from raylite.runtime.stream.handshake import Endpoint

USED_AFTER_FORK_ERROR_ARGS = (
    "using raylite in a child process forked from an already connected process",
    'Connect only after the fork, or use a Ray task or the "spawn" start method of multiprocessing.',
)
"""The arguments of the `NotAllowed` error for using raylite in a forked child process.

Such a child shares its parent's sockets and has none of its threads.
"""


class ClientTransport:
    """Finds routes and sends queries for the clients in one region.

    It uses direct connections if `streams` is true, and Ray calls otherwise.
    """

    def __init__(
        self,
        settings: Settings,
        region: str,
        peers: PeerActorClient,
        routing: RoutingTableWatcher,
        *,
        streams: bool,
    ) -> None:
        self.region = region
        self._actor_client = peers
        self._is_direct = streams
        self._route_cache = RouteCache(routing, region, settings.regions, settings.config)
        self._routing_table = routing
        self._replica_starter = ReplicaStartRequester(peers.call)
        self._connection_pool = ConnectionPool(settings, region, peers, self._route_cache.round_trip_samples)
        routing.departure_listeners.append(self._connection_pool.drop_if_silent)
        self._local_replicas = LocalReplicaReaders(settings, routing, region, peers.call)
        # Bound here, which saves a call in every in-process read.
        self.local_replica_file = self._local_replicas.get
        self._cancellations: set[asyncio.Task[None]] = set()
        self._pid = os.getpid()

    async def send_query(self, actor: str, query: Query, seconds: float) -> Answer | Failure:
        if self._is_direct:
            answer = await (await self._connection_pool.acquire(actor, seconds)).request(query, seconds)
        else:
            answer = await self._send_as_ray_call(actor, query, seconds)
        assert isinstance(answer, Answer | Failure), "a query is answered by nothing else"
        return answer

    def borrow_blocking_socket(self, actor: str) -> BlockingSocket | None:
        """Lend a blocking socket to the actor. Return None if the event loop must send the query instead."""
        return self._connection_pool.borrow_blocking_socket(actor)

    def cancel_query(self, actors: Sequence[str], number: int) -> None:
        """Ask these actors, in the background, to cancel the query whose id is `number`.

        An actor that misses the message stops the query at the query's timeout. This process does not send
        a cancelled write again.
        """
        cancel_query_by_number(number)
        for actor in actors:
            task = asyncio.create_task(self._cancel_query_on_actor(actor, number))
            self._cancellations.add(task)
            task.add_done_callback(self._cancellations.discard)

    async def _cancel_query_on_actor(self, actor: str, number: int) -> None:
        with contextlib.suppress(Error):
            await self._actor_client.call(
                actor, "cancel_query", number, seconds=limits.CONNECTION_CLOSE_TIMEOUT_SECONDS
            )

    async def send_transfer_request(
        self, actor: str, request: TransferRequest, seconds: float
    ) -> TransferReply | None:
        """Send one request of an export or import, and return the response. Raise any error that the actor reports."""
        if self._is_direct:
            reply = await (await self._connection_pool.acquire(actor, seconds)).call(request, seconds)
        else:
            reply = await self._send_as_ray_call(actor, request, seconds)
            if isinstance(reply, Failure):
                raise error_from_failure(reply)
        assert reply is None or isinstance(reply, TransferReply), "a transfer is answered by nothing else"
        return reply

    def send_if_connected(self, actor: str, query: Query) -> asyncio.Future[Answer | Failure] | None:
        """Send a query on an open connection. Return a future for the response, or None if none is open."""
        if (connection := self._connection_pool.get_if_open(actor)) is None:
            return None
        response = connection.start_request(query)
        if query.step and not query.expect_read:  # it holds the write lock
            connection.flush_now()
        elif query.expect_read or query.transaction:  # other writes share a group commit
            connection.flush_to_keep_peer_busy()
        return cast("asyncio.Future[Answer | Failure]", response)

    async def region_of(self, actor: str, seconds: float) -> str:
        return (await self._connection_pool.acquire(actor, seconds)).peer.region if self._is_direct else ""

    async def connection(self, actor: str) -> Connection:
        """Return the connection to an actor, and dial it if necessary."""
        return await self._connection_pool.get_or_dial(actor)

    async def connection_at(self, endpoint: Endpoint) -> Connection:
        return await self._connection_pool.get_or_dial_at(endpoint)

    def cached_route(self, name: str) -> DatabaseRoute | None:
        """Return the cached route, or None if it must be fetched.

        Raises:
            NotAllowed: This process was forked, or this transport is closed.
        """
        if os.getpid() != self._pid:
            raise NotAllowed(*(USED_AFTER_FORK_ERROR_ARGS if self._pid else CLOSED_HANDLE_ERROR_ARGS))
        return self._route_cache.ranked_routes_by_database.get(
            name
        ) or self._route_cache.rank_and_cache_route(name)

    async def get_route(self, name: str) -> DatabaseRoute:
        """Return a database's route, and wake the database if it is hibernating.

        Raise the same errors as `cached_route` and `RouteCache.fetch_ranked_route`.
        """
        self.cached_route(name)
        return await self._route_cache.fetch_ranked_route(name)

    async def wait_for_route_change(self, name: str, failed: DatabaseRoute | None, seconds: float) -> None:
        """Wait at most `seconds` for a new route of a database that did not respond on the route `failed`."""
        await self._routing_table.wait_for_route_change(name, seconds, had_route=failed is not None)

    def on_database_reachable_again(self, name: str) -> None:
        """Record that a database has responded to a query after earlier attempts failed."""
        self._routing_table.on_database_reachable_again(name)

    def request_on_demand_replica(self, name: str, route: DatabaseRoute) -> None:
        """Ask the registry, in the background, to start a read replica in `route.on_demand_replica_region`."""
        self._replica_starter.request_replica_start(name, route)

    async def report_unresponsive_primary(self, name: str) -> None:
        """Tell the registry that the database's primary is not responding. Never raises."""
        await self._routing_table.report_unresponsive_primary(name)

    async def _send_as_ray_call(self, actor: str, payload: WireMessage, seconds: float) -> WireMessage | None:
        """Send a request as a Ray method call instead of over a direct connection.

        The call goes to the primary or replica, or to the host actor that runs it. Raise the same errors
        as `Transport.send_query`.
        """
        if (process := self._actor_client.cached_process_of(actor)) == actor:
            return await backends.load_ray_backend().send_as_ray_call(actor, payload, seconds)
        call = route_calls_through_process(self._actor_client.call_top_level_actor, process)
        try:
            encoded: bytes = await call(actor, "ask", encode_wire_message(payload), seconds=seconds)
        except Unreachable as error:
            if is_actor_not_running_error(error):
                raise
            raise NoReply(actor, error.reason) from error
        return decode_wire_message(encoded) if encoded else None

    async def close(self) -> None:
        """Refuse new queries, deliver pending cancellations, and close all connections."""
        self._pid = 0
        await asyncio.gather(*self._cancellations)
        await self._replica_starter.close()
        await self._connection_pool.close()
        await self._local_replicas.close()
