"""The base class of actors. An actor serves the same messages over its stream server and through Ray calls."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Collection, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec

from raylite.actors.service.metrics import MetricSample, QueryRate, collect_actor_metrics
from raylite.actors.service.responses import QueryResponder
from raylite.protocol import limits
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.hosting import HOST_ACTOR_NAME_PREFIX, ProcessReport, is_primary_or_replica
from raylite.protocol.port_range import parse_port_range
from raylite.protocol.query import Failure, Query, error_to_failure
from raylite.protocol.sql.abbreviation import abbreviate
from raylite.protocol.status import ActorStatus, QueryInFlight
from raylite.protocol.system import Settings, database_of_actor
from raylite.runtime.platform import log
from raylite.runtime.platform.cancellation import cancel_query_by_number
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.paths import node_data_directory
from raylite.runtime.ports.cluster import ActorEnvironment
from raylite.runtime.stream.codec import WireMessage, decode_wire_message, encode_wire_message
from raylite.runtime.stream.connection import (
    Connection,
    RequestHandler,
    WriteBatcher,
    stopped_before_reply_error,
)
from raylite.runtime.stream.group import LocalActorConnectionContext
from raylite.runtime.stream.handshake import (
    ACTOR_STOPPED_REASON,
    Endpoint,
    Identity,
    TlsContexts,
    tls_from_environment,
)
from raylite.runtime.stream.server import Server, connect, reject_all_requests, simulated_region_delay
from raylite.runtime.stream.socket_pool import MultiplexedSocketPool

_LOOP_ITERATIONS_TO_SEND_REJECTIONS: Final = 2
"""Event loop iterations that `ActorService.stop` waits, so that rejected requests' errors reach their connections."""


class ActorService:
    """The base class of raylite's actors.

    Subclasses implement `handle_request`, which gets each connection's requests in order.

    A primary or replica that runs inside a shared host actor has no socket of its own. The host actor's
    server accepts its connections, and it dials over the host actor's multiplexed sockets.

    Attributes:
        region: The region in which the actor really runs.
        query_responder: Builds query responses and keeps their statistics.
        runs_in_host_actor: Whether this is a primary or replica that runs inside a host actor.
        is_fenced: Whether `fence` was called, so that the service rejects requests.
    """

    def __init__(
        self,
        name: str,
        region: str,
        settings: Settings,
        environment: ActorEnvironment,
        *,
        primary: bool = False,
        host: ActorService | None = None,
    ) -> None:
        if not settings.simulated_region_names:  # `region` is only where the actor should run
            region = environment.node().region or region
        self.name = name
        self.region = region
        self.settings = settings
        self.environment = environment
        self.runs_in_host_actor = host is not None
        self.is_fenced = False
        self.started_at = boottime()
        self.query_responder = QueryResponder(name, region, primary=primary)
        compresses = settings.config.wan_compression == "on" and not settings.simulated_region_names
        self.identity = Identity(name, region, settings.connection_auth_key, compresses=compresses)
        self.simulated_region_delay = simulated_region_delay(settings)
        environment.start_logging_to_file(self.data_subdirectory("logs"), name)
        self._local_identity_and_handlers = LocalActorConnectionContext(
            self.identity, self.handle_request, environment.crash_and_restart_actor
        )
        self._query_rate = QueryRate()
        self._background_tasks: dict[asyncio.Task[Any], None] = {}
        self._is_stopping = self._has_stopped = self._has_last_dial_failed = False
        if host is None:
            loop = asyncio.get_running_loop()
            self.tls: TlsContexts | None = tls_from_environment(os.environ)
            self.write_batcher: WriteBatcher = WriteBatcher(loop)
            self._socket_pool: MultiplexedSocketPool = MultiplexedSocketPool(
                self.identity,
                environment.actor_client.endpoint,
                self.write_batcher,
                tls=self.tls,
                distance=self.simulated_region_delay,
            )
            self._socket_server_task: asyncio.Task[Server] = loop.create_task(self._listen())
            self._socket_server_task.add_done_callback(self._on_task_done)
            self.spawn(self._report_metrics_periodically())
        else:
            self.tls = host.tls
            self.write_batcher = host.write_batcher
            self._socket_pool = host._socket_pool
            self._socket_server_task = host._socket_server_task

    def __repr__(self) -> str:
        return f"{self.name} ({self.region})"

    async def wait_until_started(self) -> None:
        """Return when the actor accepts calls."""

    # Later releases make the next three calls in an upgrade. Keep their names, their arguments and their results, which
    # have only built-in types (docs/internals/upgrades.md).

    async def describe(self) -> dict[str, object]:
        """Return the actor's `name`, and the names of the `primaries` that it runs."""
        return {"name": self.name, "primaries": []}

    async def drain(self, seconds: float, force: bool, hold_seconds: float) -> list[str]:
        """Have the primaries turn queries away, and return those whose work has not ended within `seconds`.

        The others serve again `hold_seconds` after this call began. See `QueryDispatcher.drain_queries` for `force`.
        """
        return []

    async def resume(self) -> None:
        """Undo `drain`."""

    async def endpoint(self) -> Endpoint:
        """Return where the actor listens. A hosted primary or replica has the address of its host actor."""
        own = (await asyncio.shield(self._socket_server_task)).endpoint
        if not self.runs_in_host_actor:
            return own
        return Endpoint(own.host, own.port, self.name, own.region, host_actor=own.actor)

    def listen_port_errors(self) -> tuple[str, ...]:
        """Return error messages if the actor is waiting for a free port to listen on.

        A primary or replica inside a host actor has no port of its own, and so returns no messages.
        """
        server = self._socket_server_task
        if self.runs_in_host_actor or not server.done() or server.cancelled() or server.exception():
            return ()
        return server.result().listen_error_messages

    def data_subdirectory(self, directory: str) -> Path:
        """Return the path of a subdirectory of this node's data directory."""
        return node_data_directory(self.settings.data_dir, self.settings.simulated_region_names) / directory

    async def leave(self) -> None:
        """Terminate the actor without a restart.

        `ActorEnvironment.request_actor_exit` calls this as an actor method.
        """
        self.environment.exit_actor_now()

    async def ask(self, encoded: bytes) -> bytes:
        """Handle one encoded request that came as a Ray call, not over a socket. Return the encoded response."""
        if self.is_fenced:
            return encode_wire_message(error_to_failure(Unreachable(self.name, ACTOR_STOPPED_REASON)))
        try:
            answer = self.handle_request(None, decode_wire_message(encoded))
            if isinstance(answer, Awaitable):
                answer = await answer
        except Error as error:
            answer = error_to_failure(error)
        except Exception as error:
            self.environment.crash_and_restart_actor(error)  # A bug leaves the actor's state unknown.
            raise
        if self.is_fenced and not isinstance(answer, Failure):
            answer = error_to_failure(stopped_before_reply_error())
        return b"" if answer is None else encode_wire_message(answer)

    def handle_request(
        self, connection: Connection | None, payload: WireMessage
    ) -> WireMessage | Awaitable[WireMessage | None] | None:
        """Return the response to a request, or an awaitable of it. Raise an `Error` to reject the request."""
        raise TypeError(f"{type(self).__name__} does not accept requests")

    def find_guest_connections(self, actor: str) -> LocalActorConnectionContext | None:
        """Return the connections of the named primary or replica if this service is its host, or else None."""
        return None

    def use_connections(self, context: LocalActorConnectionContext) -> None:
        """Fence and close the connections of `context` as this service's own, in place of the earlier ones.

        A guest's connections outlast each service that runs it between two sleeps.
        """
        self._local_identity_and_handlers = context

    async def dial(self, actor: str, handler: RequestHandler = reject_all_requests) -> Connection:
        """Look up the named actor and connect to it.

        Raises:
            Unreachable: The actor cannot be reached, or this service has stopped serving.
            Unauthorized: Authentication failed.
        """
        if not self.is_fenced:
            shares = self.runs_in_host_actor or self.name.startswith(HOST_ACTOR_NAME_PREFIX)
            connection = await (self._open_multiplexed_channel if shares else self._connect_to_actor)(
                actor, handler
            )
            if not self.is_fenced:
                return connection
            connection.close()
        raise Unreachable(actor, f"the caller, {self.name}, has stopped")

    async def _connect_to_actor(self, actor: str, handler: RequestHandler) -> Connection:
        return await connect(
            self.identity,
            await self.environment.actor_client.endpoint(actor),
            handler,
            on_crash=self.environment.crash_and_restart_actor,
            tls=self.tls,
            distance=self.simulated_region_delay,
            write_batcher=self.write_batcher,
            connections=self._local_identity_and_handlers.connections,
        )

    async def _open_multiplexed_channel(self, actor: str, handler: RequestHandler) -> Connection:
        process = actor
        if is_primary_or_replica(actor):  # a failed attempt may mean that it has moved
            process = await self.environment.actor_client.locate_actor_process(
                actor, refresh=self._has_last_dial_failed
            )
        self._has_last_dial_failed = True
        shared_socket = await self._socket_pool.socket_to_process(process)
        connection = await shared_socket.open_channel(
            actor, replace(self._local_identity_and_handlers, request_handler=handler), Connection
        )
        self._has_last_dial_failed = False
        return connection

    async def request_over_new_connection(self, actor: str, payload: WireMessage) -> WireMessage | None:
        """Send one request to the named actor over a new connection, and return the response.

        Raises an `Error` if the connection fails, the request times out, or the actor rejects it.
        """
        connection = await self.dial(actor)
        try:
            return await connection.call(payload, limits.ACTOR_CALL_TIMEOUT_SECONDS)
        finally:
            connection.close()

    async def status(self) -> ActorStatus:
        return ActorStatus(self.name, "", self.region, os.getpid(), "")

    async def report(self, seconds: float, kept: Collection[str] = ()) -> ProcessReport:
        """Return this process's load and health to the registry, as a long poll of at most `seconds`.

        `kept` names the primaries and replicas that the registry cannot close for now. The report's list of
        idle ones has a size limit, so it leaves them out.
        """
        await asyncio.sleep(seconds)
        rate = self._query_rate.sample(self.query_responder.overall_query_statistics.queries)
        return ProcessReport(
            self.environment.node().id,
            self.started_at,
            busiest_actor_query_rates=() if rate is None else ((self.name, rate),),
            has_stopped=self.is_fenced,
        )

    async def metrics(self) -> list[MetricSample]:
        return [*collect_actor_metrics(await self.status(), self.query_responder)]

    def queries_in_progress(self) -> Collection[tuple[Query, float]]:
        """Return the queries in progress with their arrival times."""
        return ()

    async def list_running_queries(self) -> list[QueryInFlight]:
        """Return the queries in progress for `raylite queries`."""
        now = boottime()
        return [
            QueryInFlight(one.number, self.name, _first_statement_sql(one), now - came)
            for one, came in self.queries_in_progress()
        ]

    async def cancel_query(self, number: int) -> None:
        """Cancel the query with this number, even if it has not started. It fails with `Cancelled`."""
        cancel_query_by_number(number)

    async def _report_metrics_periodically(self) -> None:
        before = ActorStatus(self.name, "", self.region, 0, "")
        summary_due = boottime() + limits.LOG_SUMMARY_SECONDS
        lags: list[float] = []
        while True:
            await asyncio.sleep(limits.METRICS_SECONDS)
            now = await self.status()
            for event in log.status_change_events(before, now):
                log.write_log_event(event)
            for name, value, tags in collect_actor_metrics(now, self.query_responder):
                self.environment.set_gauge(name, value, **tags)
            if now.lag_ms is not None:
                lags.append(now.lag_ms)
            if boottime() >= summary_due:
                summary_due = boottime() + limits.LOG_SUMMARY_SECONDS - limits.METRICS_SECONDS / 2
                self.log_summary(msgspec.structs.replace(now, lag_ms=max(lags, default=None)))
                lags.clear()
            before = now

    def log_summary(self, status: ActorStatus) -> None:
        """Log the work since the previous summary, if there was any."""
        if text := self.query_responder.summarize_recent_work(status):
            log.write_detail(log.event_of(self.name, "last minute", text))

    def spawn(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        """Start a background task. If the task fails, the actor crashes."""
        task = asyncio.get_running_loop().create_task(work)
        self._background_tasks[task] = None
        task.add_done_callback(self._on_task_done)
        if self._is_stopping:  # it would run after the actor's files are closed
            task.cancel()
        return task

    def crash_after_short_delay(self, error: Error) -> None:
        """Crash after a short delay, so that pending responses are sent first."""
        asyncio.get_running_loop().call_later(
            limits.STUCK_PROCESS_EXIT_GRACE_SECONDS, self.environment.crash_and_restart_actor, error
        )

    def fence(self) -> None:
        """Stop serving at once, as the end of the process would. Safe to repeat, and to call from any callback.

        The service then rejects requests, dials no more, and responds to earlier requests only with errors. It can
        still send requests on its open connections. It keeps its files and their locks until `stop`.
        """
        self.is_fenced = True
        self._local_identity_and_handlers.connections.reject_incoming_requests(self.name)

    async def stop(self) -> None:
        """Stop the background tasks, then close all connections. Subclasses close their files afterwards.

        Safe to repeat, and to call from one of the service's own tasks or handlers.
        """
        self.fence()
        await asyncio.gather(*self._cancel_tasks(), return_exceptions=True)
        for _ in range(_LOOP_ITERATIONS_TO_SEND_REJECTIONS):
            await asyncio.sleep(0)
        if not self.runs_in_host_actor:
            await asyncio.wait([self._socket_server_task])
            if not self._socket_server_task.cancelled() and self._socket_server_task.exception() is None:
                await self._socket_server_task.result().stop()
            await self._socket_pool.stop()
        await self._local_identity_and_handlers.connections.stop()
        if not self._has_stopped:
            self._has_stopped = True
            log.write_log_event(self._build_stop_log_event())

    def _cancel_tasks(self) -> list[asyncio.Task[Any]]:
        self._is_stopping = True
        tasks = [task for task in self._background_tasks if task is not asyncio.current_task()]
        for task in tasks:
            task.cancel()
        return tasks

    def _build_stop_log_event(self) -> log.LogEvent:
        if not self.runs_in_host_actor:
            return log.LogEvent("state", "stopped")
        # The log labels each line with the process's actor, which is the host.
        return log.LogEvent(
            "state", "stopped", self.name.partition(":")[0], self.region, database_of_actor(self.name)
        )

    async def _listen(self) -> Server:
        return await Server.start(
            self.identity,
            self.handle_request,
            self.environment.node_address(),
            on_crash=self.environment.crash_and_restart_actor,
            tls=self.tls,
            distance=self.simulated_region_delay,
            write_batcher=self.write_batcher,
            connections=self._local_identity_and_handlers.connections,
            find_guest=self.find_guest_connections,
            ports=parse_port_range(self.settings.config.actor_ports),
        )

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._background_tasks.pop(task, None)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.environment.crash_and_restart_actor(error)


def _first_statement_sql(query: Query) -> str:
    return abbreviate(query.statements[0].sql, limits.MAX_SQL_CHARACTERS_IN_STATS) if query.statements else ""
