"""A client's connections to actors."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import deque
from functools import partial

from raylite.actors.cluster.handles import RaySurroundings
from raylite.actors.machine import boottime
from raylite.actors.service import answers_nothing, distance_of
from raylite.actors.stream.blocking import BlockingConnection
from raylite.actors.stream.connection import Connection
from raylite.actors.stream.hello import Endpoint, Identity, tls_from_environment
from raylite.actors.stream.server import connect
from raylite.policies import limits
from raylite.policies.errors import Error, Unreachable
from raylite.policies.query import Answer, Query
from raylite.policies.system import Settings
from raylite.router.client.latency import RoundTrips, watch


class ConnectionPool:
    """One multiplexed connection per actor for the event loop, and idle blocking connections for other threads."""

    def __init__(
        self, settings: Settings, region: str, around: RaySurroundings, round_trips: RoundTrips
    ) -> None:
        self._around, self._round_trips = around, round_trips
        self._identity = Identity(f"driver:{os.getpid()}", region, settings.key)
        self._distance = distance_of(settings)
        self._tls = tls_from_environment(os.environ)
        self._dials: dict[str, asyncio.Task[Connection]] = {}
        self._open: dict[str, Connection] = {}
        self._watches: set[asyncio.Task[None]] = set()
        self._endpoints: dict[str, Endpoint] = {}
        self._idle: dict[str, deque[BlockingConnection]] = {}

    def get(self, actor: str) -> Connection | None:
        """Return the connection to the actor if one is open."""
        return self._open.get(actor)

    async def acquire(self, actor: str, seconds: float) -> Connection:
        """Return the connection to the actor, and dial if necessary. Raise `Unreachable` after `seconds`."""
        try:
            return await asyncio.wait_for(self.connection(actor), seconds)
        except (Unreachable, TimeoutError):
            self._round_trips.forget(actor)
            raise Unreachable(actor, "the attempt to connect to this actor failed or timed out") from None

    async def connection(self, actor: str) -> Connection:
        """As `acquire`, without a timeout. Waiters share one dial, which outlives a cancelled waiter."""
        dial = self._dials.get(actor)
        if dial is None or (dial.done() and actor not in self._open):
            dial = self._dials[actor] = asyncio.create_task(self._dial(actor))
            # Retrieve the exception, because every waiter may have timed out.
            dial.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(dial)

    async def _dial(self, actor: str) -> Connection:
        endpoint = await self._around.endpoint(actor)
        connection = await connect(
            self._identity, endpoint, answers_nothing, tls=self._tls, distance=self._distance
        )
        try:
            first_ms = 1000 * await connection.ping(limits.CONNECT_SECONDS)
        except Error as error:  # no request has been sent yet
            connection.close()
            raise Unreachable(
                actor, "the actor accepted the connection but did not respond to a ping"
            ) from error
        self._endpoints[actor], self._open[actor] = endpoint, connection
        connection.on_closed(lambda _: self._closed(actor, connection))
        self._round_trips.forget(actor)
        self._round_trips.record(actor, first_ms)
        task = asyncio.create_task(watch(connection, partial(self._round_trips.record, actor)))
        self._watches.add(task)
        task.add_done_callback(self._watches.discard)
        return connection

    def _closed(self, actor: str, connection: Connection) -> None:
        if self._open.get(actor) is connection:
            del self._open[actor]
            self._dials.pop(actor, None)
            _close_all(self._idle.pop(actor, deque()))

    def ask_blocking(self, actor: str, query: Query, seconds: float) -> Answer | None:
        """Run a query on the calling thread. Return None if the event loop must run it instead.

        This requires an open multiplexed connection to the actor, because only that one detects a dead peer.
        """
        if actor not in self._open:
            return None
        idle, deadline = self._idle.setdefault(actor, deque()), boottime() + seconds
        try:
            try:
                connection = idle.pop()
            except IndexError:
                endpoint = self._endpoints[actor]
                connection = BlockingConnection(self._identity, endpoint, self._tls, self._distance, seconds)
            answer = connection.ask(query, max(0.001, deadline - boottime()))
        except Error:  # the caller retries on the event loop, which handles failures
            _close_all(idle)
            return None
        idle.append(connection)
        if len(idle) > limits.BLOCKING_CONNECTIONS or actor not in self._open:
            _close_all(idle)
        return answer if isinstance(answer, Answer) else None

    async def close(self) -> None:
        """Close all connections."""
        for task in (*self._watches,):
            task.cancel()
        dials, self._dials = list(self._dials.values()), {}
        for dial in dials:
            dial.cancel()
        for found in await asyncio.gather(*dials, return_exceptions=True):
            if isinstance(found, Connection):
                await found.stop()
        for idle in self._idle.values():
            _close_all(idle)


def _close_all(idle: deque[BlockingConnection]) -> None:
    """Close idle connections. Several threads may do so at once."""
    with contextlib.suppress(IndexError):
        while True:
            idle.pop().close()
