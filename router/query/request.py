"""The base class of read and write requests: the first attempt, the deadline, route lookups and cancellation."""

from __future__ import annotations

import abc
import asyncio
import secrets
import sys
from collections.abc import Coroutine
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Final

import msgspec

from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.errors import (
    DatabaseNotFound,
    Error,
    Interrupted,
    NoQuorum,
    NoReply,
    NotPrimary,
    OutcomeUnknown,
    Unavailable,
    Unreachable,
)
from raylite.protocol.query import Answer, Failure, Query
from raylite.protocol.sql.hints import FastStatementCache
from raylite.router.query import calling_thread
from raylite.router.query.ports import BlockingSocket, DatabaseRoute, QueryReply, RouteDirectory, Transport
from raylite.runtime.platform import machine, tracing
from raylite.runtime.platform.executor import run_in_daemon_thread
from raylite.runtime.platform.machine import boottime

if TYPE_CHECKING:
    from opentelemetry.trace import Span

RETRY_BACKOFF: Final = Backoff(0.02, 0.5)
DATABASE_UNAVAILABLE_ADVICE: Final = (
    "Run `raylite status` on a cluster node to see why the database is unavailable"
)
CLIENT_SHUTDOWN_MESSAGE: Final = "the client shut down before the response arrived"

_ERRORS_RETRIED_UNTIL_DEADLINE: Final = (Unreachable, NotPrimary, Interrupted)
_ERRORS_RETRIED_BRIEFLY: Final = (NoQuorum, DatabaseNotFound)
"""Errors that are retried briefly, because restarting followers or a stale route can cause them.

Then they are raised.
"""
_ERRORS_REPORTED_AS_TIMEOUT: Final = (Unreachable, NotPrimary, OutcomeUnknown)

query_id_counter: Final = count(1 << 47 | secrets.randbits(47))
"""Generates the query ids that `raylite queries` shows.

It starts at a random number, so that the ids of different processes do not collide.
"""

QueryResponseFuture = asyncio.Future[Answer | Failure]


@dataclass(slots=True)
class DatabaseRoutingState:
    """The routing state that a client's requests to one database share.

    Attributes:
        database_name: The database's name.
        transport: Sends the queries.
        route_directory: Finds the routes.
        fast_statement_cache: Which reads were fast when they last ran.
        newest_seen_bookmark: The newest bookmark in any response so far, or "".
    """

    database_name: str
    transport: Transport
    route_directory: RouteDirectory
    fast_statement_cache: FastStatementCache
    newest_seen_bookmark: str = ""


class QueryRequest(abc.ABC):
    """One query and all attempts to send it.

    Most queries need one message on an open connection. A callback handles that case, which is cheaper than a task.
    A task takes over if there is no connection, or if the first attempt fails or is slow. A blocking caller can make
    the first attempt on its own thread, and has the same retries.

    Attributes:
        reply: The response, or an `Error` if none arrived. It is set shortly after the deadline at the latest.
    """

    _attempt_count = 0
    _retry_deadline = 0.0
    _was_unreachable = False
    _route: DatabaseRoute | None = None
    _first_attempt: QueryResponseFuture | None = None
    _slow_timer: asyncio.TimerHandle | None = None
    _retry_task: asyncio.Task[None] | None = None
    _silence_timer: asyncio.TimerHandle | None = None
    _silence_report: asyncio.Task[None] | None = None
    _last_error: Error | None = None
    _span: Span | None = None
    _socket: BlockingSocket | None = None
    _loop: asyncio.AbstractEventLoop
    reply: asyncio.Future[QueryReply]
    _started_at_loop_time: float
    _started_at_boottime: float

    def __init__(self, query: Query, destination: DatabaseRoutingState) -> None:
        self._query = query
        self._routing_state = destination

    @property
    def query(self) -> Query:
        """The `Query` that is being sent, with its query id and any idempotency key filled in."""
        return self._query

    @property
    def may_have_been_sent(self) -> bool:
        """Whether an attempt has begun."""
        return self._attempt_count > 0

    def use_blocking_socket(self) -> None:
        """Let `begin` make the first attempt on the calling thread, if a socket to the primary is free."""
        state = self._routing_state
        route = state.route_directory.cached_route(state.database_name)
        if route is not None and route.database_id == self._query.database:
            self._socket = state.transport.borrow_blocking_socket(route.primary)
            self._route = route if self._socket else None

    async def begin(self) -> QueryReply | None:
        """Send the query, from a coroutine that may still run on its calling thread.

        Returns:
            The successful reply, if it arrived on the calling thread. Otherwise None: the coroutine has then moved to
            the event loop, and the request continues as after `start`.
        """
        if self._socket is not None:
            return await self._begin_on_calling_thread(self._socket)
        await calling_thread.move_to_event_loop()
        self.start()
        return None

    def start(self) -> None:
        """Send the query from the event loop. The request then continues even if its caller stops waiting."""
        self._claim_permit()
        self._start_clock_and_span()
        self._create_reply_future()
        query = self._query
        destination = self._routing_state
        route = destination.route_directory.cached_route(destination.database_name)
        attempt = None
        if route is not None and route.database_id == query.database:
            attempt = destination.transport.send_if_connected(self._choose_first_actor(route), query)
        if attempt is None:
            self._start_retry_task()
        else:
            self._route = route
            self._attempt_count = 1
            self._watch_first_attempt(attempt)

    async def wait(self) -> QueryReply:
        """Return the reply of a request that runs on the event loop. A cancellation also cancels the request."""
        try:
            return await self.reply
        except asyncio.CancelledError:
            await self.cancel_and_stop_retries()
            raise

    def release_connection(self) -> None:
        """Call this on the first request of a transaction that has ended.

        That request keeps a borrowed connection, because the primary rolls back when the connection closes.
        """
        if self._socket is not None:
            self._socket.release()

    def _start_clock_and_span(self) -> None:
        self._started_at_boottime = boottime()  # uvloop's clock has a resolution of one millisecond
        if tracing.OPENTELEMETRY_SDK_MODULE in sys.modules:
            self._query, self._span = tracing.start_client_span(
                self._query, self._routing_state.database_name
            )

    def _create_reply_future(self, elapsed_seconds: float = 0.0) -> None:
        loop = self._loop = asyncio.get_running_loop()
        self._started_at_loop_time = loop.time() - elapsed_seconds
        self.reply = loop.create_future()
        if self._span is not None:
            self.reply.add_done_callback(partial(tracing.end_client_span, self._span))

    def _watch_first_attempt(self, attempt: QueryResponseFuture) -> None:
        self._first_attempt = attempt
        attempt.add_done_callback(self._on_first_attempt_done)
        self._slow_timer = self._loop.call_at(
            self._started_at_loop_time + min(self._query.seconds, limits.READ_ATTEMPT_SECONDS),
            self._start_retry_task,
        )

    def take_over_from_read_request(self, previous: QueryRequest) -> None:
        """Take over from a read request whose query turned out to need the primary's write connection.

        The reply future, the deadline and the count of attempts carry over.
        """
        self._loop = previous._loop
        self.reply = previous.reply
        self._attempt_count = previous._attempt_count
        self._route = previous._route
        self._started_at_loop_time = previous._started_at_loop_time
        self._started_at_boottime = previous._started_at_boottime
        self._last_error = Unreachable("the primary", "no time was left to send the query to the writer")
        self._start_retry_task()

    def cancel(self) -> None:
        """Ask the server to interrupt the query, but delay that until the query is `LONG_QUERY_SECONDS` old.

        The `reply` future still completes. A write may have taken effect, or may still take effect.
        """
        if self.reply.done() and not self.reply.cancelled():
            return
        if self._loop.time() < (due := self._started_at_loop_time + limits.LONG_QUERY_SECONDS):
            self._loop.call_at(due, self.cancel)
        elif self._route:
            self._routing_state.transport.cancel_query(self._route.live_actors, self._query.number)

    async def cancel_and_stop_retries(self) -> None:
        """Cancel the query and send no further attempt. A write that was sent may still take effect."""
        self.cancel()
        if self._slow_timer is not None:
            self._slow_timer.cancel()
        if self._retry_task is not None:
            self._retry_task.cancel()
            await asyncio.gather(self._retry_task, return_exceptions=True)
        elif self._first_attempt is not None:
            self._slow_timer = None
            self._first_attempt.cancel()
            await asyncio.gather(self._first_attempt, return_exceptions=True)

    # A first attempt on the calling thread

    async def _begin_on_calling_thread(self, socket: BlockingSocket) -> QueryReply | None:
        self._claim_permit()
        self._start_clock_and_span()
        query = self._query
        self._attempt_count = 1
        wait_seconds = min(query.seconds, limits.BLOCKING_WRITE_WAIT_SECONDS)
        try:
            try:
                outcome = calling_thread.exchange(socket, query, wait_seconds)
            except Error as error:
                raise calling_thread.Interrupt(error) from None
            if isinstance(outcome, Answer):
                self._on_blocking_attempt_ended()
                if self._span is not None:
                    self._span.end()
                return self._build_reply(outcome)
            await calling_thread.move_to_event_loop()
        except BaseException:  # the caller was interrupted
            socket.release()
            calling_thread.call_on_event_loop(self._cancel_interrupted_attempt)
            raise
        self._create_reply_future(boottime() - self._started_at_boottime)
        attempt = self._loop.create_task(self._finish_blocking_attempt(socket, outcome))
        attempt.add_done_callback(lambda _: self._on_blocking_attempt_ended())
        self._watch_first_attempt(attempt)
        return None

    async def _finish_blocking_attempt(
        self, socket: BlockingSocket, outcome: Answer | Failure | Error | None
    ) -> Answer | Failure:
        if isinstance(outcome, Error):
            raise outcome
        if outcome is None:
            # The request's own deadline comes first, and cancels this task.
            seconds = self._seconds_left() + limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS
            outcome = await run_in_daemon_thread(partial(socket.receive, seconds))
        if outcome is None:
            raise NoReply("the primary", f"no response within {self._query.seconds:g} s")
        return outcome

    def _on_blocking_attempt_ended(self) -> None:
        if not self._query.transaction or self._query.step:
            self.release_connection()

    def _cancel_interrupted_attempt(self) -> None:
        assert self._route is not None, "the attempt used this route"
        asyncio.get_running_loop().call_later(
            max(0.0, self._started_at_boottime + limits.LONG_QUERY_SECONDS - boottime()),
            self._routing_state.transport.cancel_query,
            [self._route.primary],
            self._query.number,
        )

    # What reads and writes do differently

    def _claim_permit(self) -> None:  # noqa: B027 - a read needs none
        """Raise `Cancelled` if the caller has revoked its permission to send the query."""

    @abc.abstractmethod
    def _choose_first_actor(self, route: DatabaseRoute) -> str:
        """Return the actor that gets the first attempt."""

    @abc.abstractmethod
    async def _retry_until_response(self) -> Answer | Failure:
        """Wait for the first attempt, if one was sent, and then retry until a response arrives.

        Raise the last error if no further retry is possible.
        """

    @abc.abstractmethod
    def _deadline_exceeded_error(self) -> Error:
        """Return the error for a request that still had no response shortly after the query's deadline."""

    @abc.abstractmethod
    def _client_shutdown_error(self) -> Error:
        """Return the error to report when the request's retry task is cancelled, as happens at client shutdown."""

    # Completion

    def _on_first_attempt_done(self, first: QueryResponseFuture) -> None:
        if self._retry_task is not None or self._slow_timer is None:
            return
        self._slow_timer.cancel()
        if first.cancelled() or first.exception() is not None or not isinstance(first.result(), Answer):
            self._start_retry_task()
        else:
            self._handle_final_response(first.result())

    def _handle_final_response(self, answer: Answer | Failure) -> None:
        reply = self._build_reply(answer)
        if not self.reply.done():
            self.reply.set_result(reply)

    def _build_reply(self, answer: Answer | Failure) -> QueryReply:
        state = self._routing_state
        # A race between threads can leave an older bookmark, which only widens the search for a key.
        state.newest_seen_bookmark = max(state.newest_seen_bookmark, answer.bookmark)
        return QueryReply(answer, self._attempt_count, 1000 * (boottime() - self._started_at_boottime))

    def _set_reply_exception(self, error: Exception) -> None:
        if not self.reply.done():
            self.reply.set_exception(error)

    def _start_retry_task(self) -> None:
        self._retry_task = self._loop.create_task(self._run_retries())

    async def _run_retries(self) -> None:
        try:
            async with asyncio.timeout_at(self._deadline_loop_time + limits.CLIENT_WAIT_PAST_TIMEOUT_SECONDS):
                outcome: Answer | Failure | Error = await self._retry_until_response()
        except TimeoutError:
            outcome = self._deadline_exceeded_error()
        except Error as error:
            outcome = error
        except asyncio.CancelledError:
            self._set_reply_exception(self._client_shutdown_error())
            raise
        except Exception as error:  # a bug must not leave the caller waiting
            self._set_reply_exception(error)
            raise
        finally:
            await self._cancel_background_work()
        if isinstance(outcome, Error):
            self._set_reply_exception(outcome)
        else:
            if self._was_unreachable:
                self._routing_state.route_directory.on_database_reachable_again(
                    self._routing_state.database_name
                )
            self._handle_final_response(outcome)

    async def _cancel_background_work(self) -> None:
        if self._silence_timer is not None:
            self._silence_timer.cancel()
        if self._silence_report is not None:
            self._silence_report.cancel()
            await asyncio.gather(self._silence_report, return_exceptions=True)

    # Retries

    async def _refresh_route(self) -> None:
        """Look up the database's newest route.

        Keep the previous route if the lookup fails, or if the name now belongs to a different database.
        """
        database_name = self._routing_state.database_name
        try:
            route = await self._routing_state.route_directory.get_route(database_name)
        except (Unavailable, OutcomeUnknown) as error:
            # The wake-up has an unknown outcome, and this query does not.
            self._last_error = error
            return
        if route.database_id == self._query.database:
            self._route = route
            return
        self._last_error = DatabaseNotFound(database_name, route.database_id)
        if not self._is_transient_error(self._last_error):
            raise self._last_error

    def _send_attempt(
        self, actor: str, *, repeated: bool = False
    ) -> Coroutine[object, object, Answer | Failure]:
        self._attempt_count += 1
        if self._route is not None and actor == self._route.primary:
            self._schedule_unresponsive_primary_reports(self._loop.time())
        left = self._seconds_left()
        query = msgspec.structs.replace(self._query, seconds=left, repeated=repeated)
        return self._routing_state.transport.send_query(actor, query, left)

    def _is_transient_error(self, error: Error) -> bool:
        """Return whether an error is temporary, so that the query can be retried on the actor that rejected it."""
        if isinstance(error, _ERRORS_RETRIED_BRIEFLY):
            # The time counts from the first such error, because a slow start may have used it up otherwise.
            self._retry_deadline = self._retry_deadline or self._loop.time() + limits.CONFIRM_SECONDS
            return self._loop.time() < self._retry_deadline
        return isinstance(error, _ERRORS_RETRIED_UNTIL_DEADLINE)

    async def _back_off(self, failures: int) -> None:
        """Wait before the next attempt. Raise the timeout error if no time would be left for it."""
        seconds = RETRY_BACKOFF.delay_seconds(failures, machine.current_machine.random())
        if self._last_error is not None:
            seconds += self._last_error.retry_after_seconds
        if self._seconds_left() <= seconds:
            raise self._no_time_to_retry_error()
        if isinstance(self._last_error, (*_ERRORS_REPORTED_AS_TIMEOUT, NoQuorum)):
            # The database may have hibernated or moved.
            self._was_unreachable = True
            await self._routing_state.route_directory.wait_for_route_change(
                self._routing_state.database_name, self._route, seconds
            )
        else:
            await asyncio.sleep(seconds)

    def _no_time_to_retry_error(self) -> Error:
        """Return the error to raise when no attempt is in flight and too little time remains for a retry."""
        last = self._last_error or self._unreachable_error("the location of the primary is not known")
        if not isinstance(last, _ERRORS_REPORTED_AS_TIMEOUT):
            return last
        reason = f"the query timed out after {self._query.seconds:g} s. Last error: {last.summary}"
        return self._unreachable_error(reason, f"{DATABASE_UNAVAILABLE_ADVICE}, then try again.")

    def _unreachable_error(self, reason: str, advice: str = "") -> Unreachable:
        return Unreachable(f"database {self._routing_state.database_name!r}", reason, advice)

    @property
    def _deadline_loop_time(self) -> float:
        return self._started_at_loop_time + self._query.seconds

    def _seconds_left(self) -> float:
        return max(0.0, self._deadline_loop_time - self._loop.time())

    # Failure detection

    def _schedule_unresponsive_primary_reports(self, since: float) -> None:
        """Start a timer that reports the primary to the registry as unresponsive, unless one is running.

        It fires every `PRIMARY_UNRESPONSIVE_SECONDS` after the loop time `since`, until this request ends.
        """
        if self._silence_timer is None:
            self._silence_timer = self._loop.call_at(
                since + limits.PRIMARY_UNRESPONSIVE_SECONDS, self._report_unresponsive_primary
            )

    def _report_unresponsive_primary(self) -> None:
        self._silence_timer = self._loop.call_later(
            limits.PRIMARY_UNRESPONSIVE_SECONDS, self._report_unresponsive_primary
        )
        if self._silence_report is None or self._silence_report.done():
            self._silence_report = self._loop.create_task(
                self._routing_state.route_directory.report_unresponsive_primary(
                    self._routing_state.database_name
                )
            )
