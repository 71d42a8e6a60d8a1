"""The read path: an in-process read, the nearest replica, a hedged attempt at the next replica, and the primary.

A read is sent with `expect_read`, so the server never lets it write. It therefore needs no idempotency key, can be
sent to several actors at once, and never has an unknown outcome. If the server responds with
`RESEND_AS_WRITE_RESPONSE`, the query continues on the write path.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from itertools import count
from typing import Final

import msgspec

from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import (
    Cancelled,
    Corrupt,
    Error,
    NoQuorum,
    NotAllowed,
    OutcomeUnknown,
    Unavailable,
)
from raylite.protocol.query import RESEND_AS_WRITE_RESPONSE, Answer, Failure, Query, error_from_failure
from raylite.router.query.calling_thread import exchange
from raylite.router.query.ports import DatabaseRoute, QueryReply
from raylite.router.query.request import (
    CLIENT_SHUTDOWN_MESSAGE,
    RETRY_BACKOFF,
    DatabaseRoutingState,
    QueryRequest,
    QueryResponseFuture,
    query_id_counter,
)
from raylite.router.query.write import RevocableWritePermit, WriteRequest
from raylite.runtime.platform import machine, tracing
from raylite.runtime.platform.machine import boottime

_SLOW_FAILURE_SECONDS: Final = 0.8 * limits.CONNECT_TIMEOUT_SECONDS
"""A read whose attempt has taken this long to fail goes to the primary next."""


def try_read_on_calling_thread(
    query: Query,
    destination: DatabaseRoutingState,
    region: str,
    seen: Bookmark | None,
    *,
    may_block: bool,
    wait_seconds: float = 0.0,
) -> QueryReply | None:
    """Try to run a read on the calling thread, bypassing the event loop, if its SQL was fast when it last ran.

    Return None if the event loop must send the query. See `Router.try_read_on_calling_thread`.
    """
    route = destination.route_directory.cached_route(destination.database_name)
    if (
        route is None
        or route.database_id != query.database
        or not destination.fast_statement_cache.is_fast(query.statements)
    ):
        return None
    began = boottime()
    answer = None
    span = None
    if not query.expect_read:
        query = msgspec.structs.replace(query, expect_read=True)
    if tracing.OPENTELEMETRY_SDK_MODULE in sys.modules:
        query, span = tracing.start_client_span(query, destination.database_name)
    local_replica_file = None if query.primary else destination.route_directory.local_replica_file(route)
    if local_replica_file is not None and (found := local_replica_file.read(query, seen)) is not None:
        execution, bookmark = found
        answer = Answer(execution.results, str(bookmark), route.actors_nearest_first[0], region, False, False)
    attempts = int(answer is None)
    if answer is None and may_block:
        if route.on_demand_replica_region and not query.primary:
            destination.route_directory.request_on_demand_replica(destination.database_name, route)
        actor = route.primary if query.primary else route.actors_nearest_first[0]
        # The server gets the short timeout too, so that it stops the read when this thread gives up.
        seconds = min(query.seconds, limits.BLOCKING_SOCKET_READ_TIMEOUT_SECONDS)
        brief = msgspec.structs.replace(query, seconds=seconds)
        if (socket := destination.transport.borrow_blocking_socket(actor)) is None:
            return None
        try:
            response = exchange(
                socket, brief, wait_seconds or seconds + limits.CLIENT_WAIT_PAST_TIMEOUT_SECONDS
            )
        finally:
            socket.release()
        if isinstance(response, Error) and 0 < response.retry_after_seconds < query.seconds:
            machine.current_machine.sleep(response.retry_after_seconds)
        answer = response if isinstance(response, Answer) else None  # the event loop handles failures
    if answer is None:
        return None  # the span is dropped, because the request that follows has its own
    if span is not None:
        span.end()
    took_ms = 1000 * (boottime() - began)
    if took_ms >= limits.FAST_READ_THRESHOLD_MS:  # a faster response cannot change the hint
        destination.fast_statement_cache.record_durations(query.statements, answer.results)
    return QueryReply(answer, attempts, took_ms)


class ReadRequest(QueryRequest):
    """Sends a query that is expected to be read-only, with hedging.

    If an actor is slow, the query is also sent to the next actor, and the first response is used.
    """

    _is_cancelled = False
    _resent_write: QueryRequest | None = None

    def __init__(
        self,
        query: Query,
        destination: DatabaseRoutingState,
        permit: RevocableWritePermit | None = None,
        *,
        expect_read: bool = True,
    ) -> None:
        number = query.number or next(query_id_counter)
        super().__init__(msgspec.structs.replace(query, number=number, expect_read=expect_read), destination)
        self._write_permit = permit
        self._attempts_in_flight: dict[QueryResponseFuture, str] = {}

    @property
    def query(self) -> Query:
        """The `Query` that is being sent.

        It has an idempotency key only if it turned out to write, and was resent as a write.
        """
        return self._query if self._resent_write is None else self._resent_write.query

    def cancel(self) -> None:
        """Ask the server to interrupt the query, and never resend it as a write. See `QueryRequest.cancel`."""
        self._is_cancelled = True
        if self._resent_write is not None:
            self._resent_write.cancel()
        elif self._query.watch is None or not self._query.watch.last_seen_bookmark:
            # A waiting poll has nothing to interrupt.
            super().cancel()

    async def cancel_and_stop_retries(self) -> None:
        """Cancel the query and stop all retries, even if the query has been resent as a write."""
        await (
            super().cancel_and_stop_retries()
            if self._resent_write is None
            else self._resent_write.cancel_and_stop_retries()
        )

    def _choose_first_actor(self, route: DatabaseRoute) -> str:
        if route.on_demand_replica_region:
            self._request_on_demand_replica(route)
        return self._actors_on(route)[0]

    def _actors_on(self, route: DatabaseRoute) -> list[str]:
        return [route.primary] if self._query.primary else route.actors_nearest_first

    def _wants_nearby_replica(self) -> bool:
        return not (self._query.primary or self._query.at)

    def _request_on_demand_replica(self, route: DatabaseRoute) -> None:
        if self._wants_nearby_replica():
            self._routing_state.route_directory.request_on_demand_replica(
                self._routing_state.database_name, route
            )

    async def _refresh_route(self) -> None:
        await super()._refresh_route()
        if self._route is not None and self._route.on_demand_replica_region:
            self._request_on_demand_replica(self._route)

    def _actors_to_try_in_order(self) -> list[str]:
        """Return the actors that may serve the read, best first."""
        return [] if self._route is None else self._actors_on(self._route)

    def _build_reply(self, answer: Answer | Failure) -> QueryReply:
        if isinstance(answer, Answer) and self._query.expect_read and not self._query.at:
            self._routing_state.fast_statement_cache.record_durations(self._query.statements, answer.results)
        return super()._build_reply(answer)

    def _handle_final_response(self, answer: Answer | Failure) -> None:
        if answer == RESEND_AS_WRITE_RESPONSE:
            self._resend_to_write_connection()
        else:
            super()._handle_final_response(answer)

    def _resend_to_write_connection(self) -> None:
        query = self._query
        destination = self._routing_state
        destination.fast_statement_cache.mark_slow(query.statements)
        if self._is_cancelled or self.reply.done():
            self._set_reply_exception(Cancelled("the query"))
            return
        if not query.expect_read:
            self._set_reply_exception(
                NotAllowed("writing with read-only access", "Use a connection that may write.")
            )
            return
        if query.at or query.only_reads:
            # The server rejects a write in such a query with or without the flag, so it is still a read.
            query = msgspec.structs.replace(query, primary=True)
            self._resent_write = ReadRequest(query, destination, expect_read=False)
        elif self._write_permit is None or self._write_permit.try_claim():
            self._resent_write = WriteRequest(query, destination)
        else:
            self._set_reply_exception(Cancelled("the query"))
            return
        self._resent_write.take_over_from_read_request(self)

    async def _retry_until_response(self) -> Answer | Failure:
        answer = None
        if self._first_attempt is None:
            await self._refresh_route()
            actors = self._actors_to_try_in_order()
        else:
            assert self._route is not None, "the first attempt used this route"
            actor, *actors = self._actors_to_try_in_order()
            if actor == self._route.primary:
                self._schedule_unresponsive_primary_reports(self._started_at_loop_time)
            self._attempts_in_flight[self._first_attempt] = actor
            answer = await self._wait_for_any_attempt(0.0, has_next=bool(actors))
        for failures in count():
            answer = answer or await self._try_actors_in_order(actors)
            if answer is None and self._attempts_in_flight:
                answer = await self._wait_for_any_attempt(
                    RETRY_BACKOFF.delay_seconds(failures, machine.current_machine.random()), has_next=False
                )
            elif answer is None:
                await self._back_off(failures)
            if answer is not None:
                return answer
            await self._refresh_route()
            actors = self._actors_to_try_in_order()
        raise AssertionError("unreachable: the deadline ends the loop")

    async def _try_actors_in_order(self, actors: Sequence[str]) -> Answer | Failure | None:
        """Send the read to each actor in turn, moving on when one fails or is slow. Return None if none responded."""
        left_to_try = [*actors]
        while left_to_try:
            actor = left_to_try.pop(0)
            if actor in self._attempts_in_flight.values():
                continue
            if (
                not self._seconds_left()
                or len(self._attempts_in_flight) >= limits.MAX_CONCURRENT_READ_ATTEMPTS
            ):
                break
            attempt = self._loop.create_task(self._send_attempt(actor))
            self._attempts_in_flight[attempt] = actor
            sent_at = self._loop.time()
            hedge_at = sent_at + limits.READ_ATTEMPT_SECONDS
            while attempt in self._attempts_in_flight and (left := hedge_at - self._loop.time()) > 0:
                if (answer := await self._wait_for_any_attempt(left, has_next=bool(left_to_try))) is not None:
                    return answer
            # A database's replicas start together, so each of the others may take as long to refuse a connection.
            if attempt.done() and self._loop.time() - sent_at >= _SLOW_FAILURE_SECONDS:
                left_to_try.sort(key=lambda one: self._route is None or one != self._route.primary)
        return None

    async def _wait_for_any_attempt(self, seconds: float, *, has_next: bool) -> Answer | Failure | None:
        """Wait up to `seconds` for any actor that was sent the read to respond or fail.

        Return its response or raise its error. Return None instead if the wait timed out or the error is
        retryable. `has_next` is true if another actor remains to be tried.
        """
        ended, _ = await asyncio.wait(
            self._attempts_in_flight, timeout=seconds, return_when=asyncio.FIRST_COMPLETED
        )
        for attempt in [one for one in self._attempts_in_flight if one in ended]:
            del self._attempts_in_flight[attempt]
            try:
                response = attempt.result()
            except Error as error:
                if not self._should_retry(error, has_next=has_next):
                    raise
                self._last_error = error
                continue
            if isinstance(response, Answer) or response == RESEND_AS_WRITE_RESPONSE:
                return response
            reported = error_from_failure(response)
            if not self._should_retry(reported, has_next=has_next):
                return response
            self._last_error = reported
        return None

    def _should_retry(self, error: Error, *, has_next: bool) -> bool:
        """Return whether to retry the read after an error. `has_next` is true if another actor remains to be tried."""
        if isinstance(error, OutcomeUnknown):
            # Only a response was lost, here or between a replica and the primary.
            return True
        if has_next and isinstance(error, Corrupt | Unavailable) and not isinstance(error, NoQuorum):
            return True
        return self._is_transient_error(error)

    def _deadline_exceeded_error(self) -> Error:
        if not self._attempts_in_flight:
            return self._no_time_to_retry_error()
        silent = ", ".join(self._attempts_in_flight.values())
        return self._unreachable_error(f"{silent} did not respond within {self._query.seconds:g} s")

    def _client_shutdown_error(self) -> Error:
        return self._unreachable_error(CLIENT_SHUTDOWN_MESSAGE)

    async def _cancel_background_work(self) -> None:
        for attempt in self._attempts_in_flight:
            attempt.cancel()
        await super()._cancel_background_work()
        if self._attempts_in_flight:
            await asyncio.gather(*self._attempts_in_flight, return_exceptions=True)
