"""The base class of actors. An actor serves the same messages over its stream server and through Ray calls."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Collection, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from raylite.actors.platform import log
from raylite.actors.platform.cancellation import cancel
from raylite.actors.platform.machine import boottime
from raylite.actors.platform.paths import node_data_directory
from raylite.actors.ports.cluster import ActorEnvironment
from raylite.actors.service.metrics import Metric, actor_metrics
from raylite.actors.service.responses import QueryResponder
from raylite.actors.stream.codec import Payload, decode_payload, encode_payload
from raylite.actors.stream.connection import Connection, Handler, WriteBatcher, stopped_before_reply_error
from raylite.actors.stream.group import LocalActor
from raylite.actors.stream.handshake import (
    ACTOR_STOPPED_REASON,
    Endpoint,
    Identity,
    TlsContexts,
    tls_from_environment,
)
from raylite.actors.stream.server import Server, connect, reject_request, simulated_region_delay
from raylite.actors.stream.trunk_pool import TrunkPool
from raylite.policies import limits
from raylite.policies.errors import Error, Unreachable
from raylite.policies.hosting import HOST_PREFIX, is_primary_or_replica
from raylite.policies.port_range import parse_port_range
from raylite.policies.query import Failure, Query, to_failure
from raylite.policies.status import ActorStatus, QueryInFlight, StatementTotals
from raylite.policies.system import Settings, database_of

SpawnTask = Callable[[Coroutine[object, object, None]], object]
"""Starts a background task of an actor. If the task fails, the actor crashes."""
_LOOP_TURNS_TO_SEND_ERRORS: Final = 2
"""Event loop iterations that `Service.stop` waits, so that rejected requests' errors reach their connections."""


class Service:
    """The base class of actors. Subclasses implement `handle`, which gets each connection's requests in order.

    A hosted primary or replica has no socket of its own. Its host's server accepts its connections,
    and it dials over its host's multiplexed sockets.

    Attributes:
        responder: Builds query responses and keeps their statistics.
        is_guest: Whether the service runs in a host.
        is_fenced: Whether `fence` was called.
    """

    def __init__(
        self,
        name: str,
        region: str,
        settings: Settings,
        surroundings: ActorEnvironment,
        *,
        primary: bool = False,
        host: Service | None = None,
    ) -> None:
        self.name, self.region, self.settings, self.surroundings = name, region, settings, surroundings
        self.is_guest, self.is_fenced = host is not None, False
        self.responder = QueryResponder(name, region, primary=primary)
        self.identity = Identity(name, region, settings.key)
        self.distance = simulated_region_delay(settings)
        surroundings.start_log_file(self.path("logs"), name)
        self._local_actor = LocalActor(self.identity, self.handle, surroundings.crash)
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._is_stopping = self._has_stopped = self._has_failed_dial = False
        if host is None:
            loop = asyncio.get_running_loop()
            self.tls: TlsContexts | None = tls_from_environment(os.environ)
            self.cork: WriteBatcher = WriteBatcher(loop)
            self._trunk_pool: TrunkPool = TrunkPool(
                self.identity,
                surroundings.peers.endpoint,
                self.cork,
                tls=self.tls,
                distance=self.distance,
            )
            self._server: asyncio.Task[Server] = loop.create_task(self._listen())
            self._server.add_done_callback(self._finished)
            self.spawn(self._report_periodically())
        else:
            self.tls, self.cork, self._trunk_pool, self._server = (
                host.tls,
                host.cork,
                host._trunk_pool,
                host._server,
            )

    def __repr__(self) -> str:
        return f"{self.name} ({self.region})"

    async def up(self) -> None:
        """Return when the actor accepts calls."""

    async def endpoint(self) -> Endpoint:
        """Return the endpoint at which the actor listens. A hosted primary or replica has its host's address."""
        own = (await asyncio.shield(self._server)).endpoint
        if not self.is_guest:
            return own
        return Endpoint(own.host, own.port, self.name, own.region, host_actor=own.actor)

    def port_problems(self) -> tuple[str, ...]:
        """Return error messages if the actor is waiting for a free port to listen on. A hosted actor has none."""
        server = self._server
        if self.is_guest or not server.done() or server.cancelled() or server.exception():
            return ()
        return server.result().problems

    def path(self, directory: str) -> Path:
        """Return the path of a subdirectory of this node's data directory."""
        return node_data_directory(self.settings.data_dir, self.settings.virtual) / directory

    async def leave(self) -> None:
        """Terminate the actor without a restart. `ActorEnvironment.leave` calls this as an actor method."""
        self.surroundings.exit()

    async def ask(self, encoded: bytes) -> bytes:
        """Handle one encoded request from a caller that has no stream connection."""
        if self.is_fenced:
            return encode_payload(to_failure(Unreachable(self.name, ACTOR_STOPPED_REASON)))
        try:
            answer = self.handle(None, decode_payload(encoded))
            if isinstance(answer, Awaitable):
                answer = await answer
        except Error as error:
            answer = to_failure(error)
        except Exception as error:
            self.surroundings.crash(error)  # A bug leaves the actor's state unknown.
            raise
        if self.is_fenced and not isinstance(answer, Failure):
            answer = to_failure(stopped_before_reply_error())
        return b"" if answer is None else encode_payload(answer)

    def handle(
        self, connection: Connection | None, payload: Payload
    ) -> Payload | Awaitable[Payload | None] | None:
        """Return the response to a request, or an awaitable of it. Raise an `Error` to reject the request."""
        raise TypeError(f"{type(self).__name__} does not accept requests")

    def find_guest(self, actor: str) -> Service | None:
        """Return the primary or replica with this name if this service is its host, or else None."""
        return None

    async def dial(self, actor: str, handler: Handler = reject_request) -> Connection:
        """Look up the named actor and connect to it. Raises `Unreachable` or `Unauthorized`."""
        if not self.is_fenced:
            shares = self.is_guest or self.name.startswith(HOST_PREFIX)
            connection = await (self._open_channel if shares else self._connect)(actor, handler)
            if not self.is_fenced:
                return connection
            connection.close()
        raise Unreachable(actor, f"the caller, {self.name}, has stopped")

    async def _connect(self, actor: str, handler: Handler) -> Connection:
        return await connect(
            self.identity,
            await self.surroundings.peers.endpoint(actor),
            handler,
            on_crash=self.surroundings.crash,
            tls=self.tls,
            distance=self.distance,
            cork=self.cork,
            connections=self._local_actor.connections,
        )

    async def _open_channel(self, actor: str, handler: Handler) -> Connection:
        process = actor
        if is_primary_or_replica(actor):  # a failed attempt may mean that it has moved
            process = await self.surroundings.peers.process_of(actor, refresh=self._has_failed_dial)
        self._has_failed_dial = True
        trunk = await self._trunk_pool.trunk_to_process(process)
        connection = await trunk.open(actor, replace(self._local_actor, handler=handler), Connection)
        self._has_failed_dial = False
        return connection

    async def ask_once(self, actor: str, payload: Payload) -> Payload | None:
        """Send one request over a new connection and return the response. Raises an `Error`."""
        connection = await self.dial(actor)
        try:
            return await connection.call(payload, limits.CALL_SECONDS)
        finally:
            connection.close()

    async def status(self) -> ActorStatus:
        """Return the actor's status."""
        return ActorStatus(self.name, "", self.region, os.getpid(), "")

    async def insights(self) -> dict[str, StatementTotals]:
        """Return the statistics of each SQL statement that the actor has run since its process started."""
        return {**self.responder.statement_totals}  # Ray pickles it on another thread

    async def metrics(self) -> list[Metric]:
        """Return the actor's current metrics."""
        return [*actor_metrics(await self.status(), self.responder)]

    def under_way(self) -> Collection[tuple[Query, float]]:
        """Return the queries in progress with their arrival times."""
        return ()

    async def queries(self) -> list[QueryInFlight]:
        """Return the queries in progress for `raylite queries`."""
        now = boottime()
        return [
            QueryInFlight(one.number, self.name, _first_statement_sql(one), now - came)
            for one, came in self.under_way()
        ]

    async def cancel(self, number: int) -> None:
        """Cancel the query with this number, even if it has not started. It fails with `Cancelled`."""
        cancel(number)

    async def _report_periodically(self) -> None:
        before = ActorStatus(self.name, "", self.region, 0, "")
        while True:
            await asyncio.sleep(limits.METRICS_SECONDS)
            now = await self.status()
            for event in log.changes(before, now):
                log.write_event(event)
            for name, value, tags in actor_metrics(now, self.responder):
                self.surroundings.set_gauge(name, value, **tags)
            before = now

    def spawn(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Start a background task. If the task fails, the actor crashes."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._finished)
        if self._is_stopping:  # it would run after the actor's files are closed
            task.cancel()
        return task

    def crash_soon(self, error: Error) -> None:
        """Crash after a short delay, so that pending responses are sent first."""
        asyncio.get_running_loop().call_later(limits.EXIT_GRACE_SECONDS, self.surroundings.crash, error)

    def fence(self) -> None:
        """Stop serving at once, as the end of the process would. Safe to repeat, and to call from any callback.

        The service then rejects requests, dials no more, and responds to earlier requests only with errors. It can
        still send requests on its open connections. It keeps its files and their locks until `stop`.
        """
        self.is_fenced = True
        self._local_actor.connections.fence(self.name)

    async def stop(self) -> None:
        """Stop the background tasks, then close all connections. Subclasses close their files afterwards.

        Safe to repeat, and to call from one of the service's own tasks or handlers.
        """
        self.fence()
        self._is_stopping = True
        tasks = [task for task in self._tasks if task is not asyncio.current_task()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for _ in range(_LOOP_TURNS_TO_SEND_ERRORS):
            await asyncio.sleep(0)
        if not self.is_guest:
            await asyncio.wait([self._server])
            if not self._server.cancelled() and self._server.exception() is None:
                await self._server.result().stop()
            await self._trunk_pool.stop()
        await self._local_actor.connections.stop()
        if not self._has_stopped:
            self._has_stopped = True
            log.write_event(self._stop_event())

    def _stop_event(self) -> log.Event:
        if not self.is_guest:
            return log.Event("state", "stopped")
        # The log labels each line with the process's actor, which is the host.
        return log.Event("state", "stopped", self.name.partition(":")[0], self.region, database_of(self.name))

    async def _listen(self) -> Server:
        return await Server.start(
            self.identity,
            self.handle,
            self.surroundings.host(),
            on_crash=self.surroundings.crash,
            tls=self.tls,
            distance=self.distance,
            cork=self.cork,
            connections=self._local_actor.connections,
            find_guest=self._find_guest_local_actor,
            ports=parse_port_range(self.settings.config.actor_ports),
        )

    def _find_guest_local_actor(self, actor: str) -> LocalActor | None:
        guest = self.find_guest(actor)
        return None if guest is None else guest._local_actor

    def _finished(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.surroundings.crash(error)


def _first_statement_sql(query: Query) -> str:
    return query.statements[0].sql[: limits.STATS_SQL_CHARACTERS] if query.statements else ""
