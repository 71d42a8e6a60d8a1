"""The read path: an in-process read, the nearest replica, a hedged attempt at the next replica, and the primary.

A read is sent with `expect_read`, so the server never lets it write. It therefore needs no idempotency key, can be
sent to several actors at once, and never has an unknown outcome. If the server responds with `NEEDS_WRITER`, the query
continues on the write path.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from itertools import count

import msgspec

from raylite.actors.platform import machine, tracing
from raylite.actors.platform.machine import boottime
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import (
    Cancelled,
    Corrupt,
    Error,
    NoQuorum,
    NotAllowed,
    OutcomeUnknown,
    Unavailable,
)
from raylite.policies.query import NEEDS_WRITER, Answer, Failure, Query, from_failure
from raylite.router.query.ports import Reply, Route
from raylite.router.query.request import (
    RETRY,
    SHUTDOWN_REASON,
    Attempt,
    DatabaseTarget,
    QueryRequest,
    query_numbers,
)
from raylite.router.query.write import WritePermit, WriteRequest


def read_directly(
    query: Query, destination: DatabaseTarget, region: str, seen: Bookmark | None, *, may_block: bool
) -> Reply | None:
    """Try to run a read that is known to be fast on the calling thread, bypassing the event loop.

    Return None if the query needs a `ReadRequest`. See `Router.read`.
    """
    route = destination.directory.known(destination.name)
    if (
        route is None
        or route.database_id != query.database
        or not destination.hints.is_fast(query.statements)
    ):
        return None
    began, answer, span = boottime(), None, None
    if not query.expect_read:
        query = msgspec.structs.replace(query, expect_read=True)
    if tracing.SDK_MODULE in sys.modules:
        query, span = tracing.start_client_span(query, destination.name)
    replica_file = None if query.primary else destination.directory.replica_file(route)
    if replica_file is not None and (found := replica_file.read(query, seen)) is not None:
        execution, bookmark = found
        answer = Answer(execution.results, str(bookmark), route.nearest[0], region, False, False)
    attempts = int(answer is None)
    if answer is None and may_block:
        if route.on_demand and not query.primary:
            destination.directory.open_replica(destination.name, route)
        actor = route.primary if query.primary else route.nearest[0]
        # The server gets the short timeout too, so that it stops the read when this thread gives up.
        seconds = min(query.seconds, limits.BLOCKING_READ_SECONDS)
        brief = msgspec.structs.replace(query, seconds=seconds)
        answer = destination.transport.ask_blocking(actor, brief, seconds + limits.RESPONSE_GRACE_SECONDS)
    if answer is None:
        return None  # the span is dropped, because the request that follows has its own
    if span is not None:
        span.end()
    took_ms = 1000 * (boottime() - began)
    if took_ms >= limits.QUICK_READ_MS:  # a faster response cannot change the hint
        destination.hints.record(query.statements, answer.results)
    return Reply(answer, attempts, took_ms)


class ReadRequest(QueryRequest):
    """Sends a query that is expected to be read-only, with hedging.

    If an actor is slow, the query is also sent to the next actor, and the first response is used.
    """

    _is_cancelled = False
    _successor_request: QueryRequest | None = None

    def __init__(
        self,
        query: Query,
        destination: DatabaseTarget,
        permit: WritePermit | None = None,
        *,
        expect_read: bool = True,
    ) -> None:
        number = query.number or next(query_numbers)
        super().__init__(msgspec.structs.replace(query, number=number, expect_read=expect_read), destination)
        self._write_permit = permit
        self._pending: dict[Attempt, str] = {}

    @property
    def query(self) -> Query:
        """The `Query` that is being sent.

        It has an idempotency key only if it turned out to write, and was resent as a write.
        """
        return self._query if self._successor_request is None else self._successor_request.query

    def cancel(self) -> None:
        """Ask the server to interrupt the query, and never resend it as a write. See `QueryRequest.cancel`."""
        self._is_cancelled = True
        if self._successor_request is not None:
            self._successor_request.cancel()
        elif (
            self._query.watch is None or not self._query.watch.after
        ):  # a waiting poll has nothing to interrupt
            super().cancel()

    async def abandon(self) -> None:
        """Cancel the query and stop all retries, even if the query has been resent as a write."""
        await (super().abandon() if self._successor_request is None else self._successor_request.abandon())

    def _choose_first_actor(self, route: Route) -> str:
        if self._query.primary:
            return route.primary
        if route.on_demand:
            self._open_replica(route)
        return route.nearest[0]

    def _open_replica(self, route: Route) -> None:
        if not (self._query.primary or self._query.at):
            self._target.directory.open_replica(self._target.name, route)

    async def _refresh_route(self) -> None:
        await super()._refresh_route()
        if self._route is not None and self._route.on_demand:
            self._open_replica(self._route)

    def _candidate_actors(self) -> list[str]:
        """Return the actors that may serve the read, best first."""
        if self._route is None:
            return []
        return [self._route.primary] if self._query.primary else self._route.nearest

    def _finish(self, answer: Answer | Failure) -> None:
        if isinstance(answer, Answer):
            super()._finish(answer)
            if self._query.expect_read and not self._query.at:
                self._target.hints.record(self._query.statements, answer.results)
        elif answer == NEEDS_WRITER:
            self._resend_to_writer()
        else:
            super()._finish(answer)

    def _resend_to_writer(self) -> None:
        query, destination = self._query, self._target
        destination.hints.forget(query.statements)
        if self._is_cancelled or self.reply.done():
            self._fail(Cancelled("the query"))
            return
        if not query.expect_read:
            self._fail(NotAllowed("writing with read-only access", "Use a connection that may write."))
            return
        if query.at or query.only_reads:
            # The server rejects a write in such a query with or without the flag, so it is still a read.
            query = msgspec.structs.replace(query, primary=True)
            self._successor_request = ReadRequest(query, destination, expect_read=False)
        elif self._write_permit is None or self._write_permit.use():
            self._successor_request = WriteRequest(query, destination)
        else:
            self._fail(Cancelled("the query"))
            return
        self._successor_request.continue_from(self)

    async def _retry(self) -> Answer | Failure:
        answer = None
        if self._first_attempt is None:
            await self._refresh_route()
            actors = self._candidate_actors()
        else:
            assert self._route is not None, "the first attempt used this route"
            actor, *actors = self._candidate_actors()
            if actor == self._route.primary:
                self._schedule_silence_reports(self._began)
            self._pending[self._first_attempt] = actor
            answer = await self._wait(0.0, has_next=bool(actors))
        for failures in count():
            answer = answer or await self._try_actors_in_order(actors)
            if answer is None and self._pending:
                answer = await self._wait(RETRY.delay(failures, machine.here.random()), has_next=False)
            elif answer is None:
                await self._back_off(failures)
            if answer is not None:
                return answer
            await self._refresh_route()
            actors = self._candidate_actors()
        raise AssertionError("unreachable: the deadline ends the loop")

    async def _try_actors_in_order(self, actors: Sequence[str]) -> Answer | Failure | None:
        """Send the read to each actor in turn, moving on when one fails or is slow. Return None if none responded."""
        for index, actor in enumerate(actors):
            if actor in self._pending.values():
                continue
            if not self._seconds_left() or len(self._pending) >= limits.READ_ATTEMPTS:
                break
            attempt = self._loop.create_task(self._send(actor))
            self._pending[attempt] = actor
            hedge_at = self._loop.time() + limits.READ_ATTEMPT_SECONDS
            while attempt in self._pending and (left := hedge_at - self._loop.time()) > 0:
                if (answer := await self._wait(left, has_next=index + 1 < len(actors))) is not None:
                    return answer
        return None

    async def _wait(self, seconds: float, *, has_next: bool) -> Answer | Failure | None:
        """Wait up to `seconds` for any attempt in flight to end.

        Return the final response, return None if the read should continue, or raise the final error.
        """
        ended, _ = await asyncio.wait(self._pending, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        for attempt in [one for one in self._pending if one in ended]:
            del self._pending[attempt]
            try:
                response = attempt.result()
            except Error as error:
                if not self._should_retry(error, has_next=has_next):
                    raise
                self._last_error = error
                continue
            if isinstance(response, Answer) or response == NEEDS_WRITER:
                return response
            reported = from_failure(response)
            if not self._should_retry(reported, has_next=has_next):
                return response
            self._last_error = reported
        return None

    def _should_retry(self, error: Error, *, has_next: bool) -> bool:
        """Return whether to retry the read after an error. `has_next` is true if another actor remains to be tried."""
        if isinstance(
            error, OutcomeUnknown
        ):  # only a response was lost, here or between a replica and the primary
            return True
        if has_next and isinstance(error, Corrupt | Unavailable) and not isinstance(error, NoQuorum):
            return True
        return self._is_transient(error)

    def _overdue_error(self) -> Error:
        if not self._pending:
            return self._timeout_error()
        silent = ", ".join(self._pending.values())
        return self._unreachable_error(f"{silent} did not respond within {self._query.seconds:g} s")

    def _shutdown_error(self) -> Error:
        return self._unreachable_error(SHUTDOWN_REASON)

    async def _clean_up(self) -> None:
        for attempt in self._pending:
            attempt.cancel()
        await super()._clean_up()
        if self._pending:
            await asyncio.gather(*self._pending, return_exceptions=True)
