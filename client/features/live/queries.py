"""Live queries: iterators that return a statement's result whenever it changes, with or without asyncio.

The client polls only while the program asks for the next result. A slow program therefore gets the latest result, and
an abandoned iterator leaves nothing behind.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from functools import partial
from typing import Final, NoReturn

from msgspec.structs import replace

from raylite.client.execution.executors import PrimaryExecutor, QueryExecutor
from raylite.client.execution.iterators import AsyncioIterator, BlockingIterator, NextItemWaiter
from raylite.client.execution.parameters import resolve_timeout_seconds
from raylite.client.execution.results import Result, TimedQueryResponse
from raylite.client.execution.session_order import SessionExecutor, new_session_on_same_database
from raylite.policies.session import ALWAYS_PRIMARY_SESSION_STATE
from raylite.protocol import limits
from raylite.protocol.errors import NotAllowed, ParameterError
from raylite.protocol.features.watch import hash_query_results
from raylite.protocol.json_encoding import make_json_encodable
from raylite.protocol.query import LongPollOptions, Statement
from raylite.router.background import run_read_only_coroutine
from raylite.router.query.watch import send_long_poll
from raylite.runtime.platform.machine import boottime

_LAST_ROWID_OR_CHANGES_PATTERN: Final = re.compile(r"last_insert_rowid|changes\W*\(", re.IGNORECASE)


@make_json_encodable
class LiveResult(Result, frozen=True, dict=True):
    """A `Result` that a live query returned.

    Attributes:
        results: As in `Result`.
        meta: As in `Result`.
        success: As in `Result`.
        bookmark: A bookmark that covers the result. A session that starts from it sees this state or a newer one.
    """

    bookmark: str = ""

    def __reduce__(self) -> tuple[Callable[..., Result], tuple[object, ...]]:
        return _live_result, (Result.__copy__(self), self.bookmark)

    def __copy__(self) -> LiveResult:
        return _live_result(self, self.bookmark)


def _live_result(result: Result, bookmark: str) -> LiveResult:
    live = LiveResult(result.results, result.meta, result.success, bookmark)
    live.__dict__["_columns_and_rows"] = result.columns, result.rows
    return live


class LiveQueryPoller:
    """Long-polls a primary or replica for changes in the result of one live query.

    Args:
        session: Each result is at least as new as this session's bookmark, and then advances it.
        statement: The read-only statement to watch.
        seconds: The time limit for each run, and for retries while no primary or replica responds.
        digest: The digest of a result that the consumer already has.

    Attributes:
        last_result_digest: The digest of the last result that the consumer received.
    """

    def __init__(
        self, session: SessionExecutor, statement: Statement, seconds: float, digest: bytes = b""
    ) -> None:
        self.session = session
        self.last_result_digest = digest
        self._timeout_seconds = seconds
        self._last_seen_bookmark = ""
        self._query = session.build_read_query(statement, seconds)
        # Different counters would keep sessions from sharing runs.
        if not _LAST_ROWID_OR_CHANGES_PATTERN.search(statement.sql):
            self._query = replace(self._query, recalls=None)

    async def wait_for_changed_result(self, idle_seconds: float) -> TimedQueryResponse | None:
        """Wait for a query result that differs from the last one passed to `mark_result_consumed`, and return it.

        Return None if the result does not change within `idle_seconds`. A result counts as new until it is
        marked as consumed, so an interrupted caller loses nothing.
        """
        session = self.session
        until = boottime() + idle_seconds
        while True:
            if session.doubts:
                await session.resolve_in_doubt_writes(self._timeout_seconds)
            state = session.state
            began = boottime()
            # If only the session's next read must use the primary, force a new run. A long poll may reuse an old one.
            after = "" if state.needs_primary and not state.always_primary else self._last_seen_bookmark
            wait = max(0.0, min(until - began, limits.LIVE_QUERY_LONG_POLL_SECONDS)) if after else 0.0
            query = replace(
                self._query,
                bookmark=state.text,
                seconds=wait + self._timeout_seconds,
                primary=state.needs_primary,
                watch=LongPollOptions(after, self.last_result_digest, wait, self._timeout_seconds),
            )
            answer, attempts = await send_long_poll(session.router, query)
            if answer.results:
                return TimedQueryResponse(answer, attempts, 1000 * (boottime() - began))
            self._last_seen_bookmark = answer.next_poll_bookmark
            if not after:
                session.advance_bookmark(answer.bookmark)
            if boottime() >= until:
                if not after or max(answer.bookmark, query.bookmark) <= answer.next_poll_bookmark:
                    return None
                # No run has seen the latest commit yet, so one last run decides.
                self._last_seen_bookmark = ""

    def mark_result_consumed(self, asked: TimedQueryResponse) -> str:
        """Mark a result as delivered to the consumer, and return the result's bookmark. Any thread may call this."""
        answer = asked.answer
        self.session.advance_bookmark(answer.bookmark)
        self.last_result_digest = hash_query_results(answer.results)
        self._last_seen_bookmark = answer.next_poll_bookmark
        return answer.bookmark


class _LiveQueryBase:
    """The state that `LiveQuery` and `AsyncLiveQuery` share."""

    def __init__(
        self, executor: QueryExecutor, statement: Statement, seconds: float | None, idle_seconds: float | None
    ) -> None:
        session = _session_for_live_query(executor)
        self._poller = LiveQueryPoller(
            session, statement, resolve_timeout_seconds(seconds, session.seconds, executor.config)
        )
        self._sql = statement.sql
        self._idle_timeout_seconds = _validate_idle_timeout(idle_seconds)
        self._waiter = NextItemWaiter(
            "another thread or task is already waiting for this live query",
            "Call `watch()` once for each consumer.",
        )

    def __repr__(self) -> str:
        return f"<{'closed ' if self._waiter.is_closed else ''}live query {self._sql[:60]!r}>"

    def __reduce__(self) -> NoReturn:
        raise NotAllowed(
            "pickling a live query", "Pass the statement, and call `watch()` in the other process."
        )

    async def _wait_for_next_result(self) -> TimedQueryResponse | None:
        """Return the next result, or None if the iterator was closed or the idle timeout has passed."""
        return await self._waiter.wait(
            partial(self._poller.wait_for_changed_result, self._idle_timeout_seconds)
        )

    def _build_result_and_mark_consumed(self, asked: TimedQueryResponse | None) -> LiveResult | None:
        if asked is None:
            return None
        result = asked.results()[0]
        return _live_result(result, self._poller.mark_result_consumed(asked))


class LiveQuery(_LiveQueryBase, BlockingIterator):
    """An iterator over the changing results of a statement, created by `Statement.watch`.

    Each item is a `LiveResult`. After an error, an interrupt or an `idle_timeout`, another loop continues where the
    last one stopped. As a context manager, the iterator is closed at the end of the block. Only one thread at a time
    may iterate.
    """

    def __next__(self) -> LiveResult:
        if (
            result := self._build_result_and_mark_consumed(
                run_read_only_coroutine(self._wait_for_next_result())
            )
        ) is None:
            raise StopIteration
        return result

    def close(self) -> None:
        """End the iteration, even if another thread is waiting for the next result. Safe to repeat."""
        self._waiter.close()


class AsyncLiveQuery(_LiveQueryBase, AsyncioIterator):
    """The asyncio version of `LiveQuery`, for use with `async for` and `async with`."""

    async def __anext__(self) -> LiveResult:
        if (result := self._build_result_and_mark_consumed(await self._wait_for_next_result())) is None:
            raise StopAsyncIteration
        return result

    async def close(self) -> None:
        """End the iteration, even if another task is waiting for the next result. Safe to repeat."""
        self._waiter.close()


def _session_for_live_query(executor: QueryExecutor) -> SessionExecutor:
    if isinstance(executor, SessionExecutor):
        return executor
    if isinstance(executor, PrimaryExecutor) and not executor.is_reading_past_state:
        return new_session_on_same_database(executor, ALWAYS_PRIMARY_SESSION_STATE)
    raise NotAllowed(
        "watching a statement of a transaction or of a past state",
        "Prepare the statement on a database or a session.",
    )


def _validate_idle_timeout(seconds: object) -> float:
    if seconds is None:
        return math.inf
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not seconds > 0:
        raise ParameterError(f"idle_timeout must be a positive number of seconds, not {seconds!r}")
    return seconds
