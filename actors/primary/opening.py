"""Makes requests wait while a primary is opening its database."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractContextManager

from raylite.actors.primary.dispatcher import QueryDispatcher
from raylite.actors.writer.file import JobResult
from raylite.actors.writer.jobs import InternalWriteJob
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt, NotPrimary, OutcomeUnknown, StorageFull, Unavailable, Unreachable
from raylite.protocol.query import Answer, Failure, Query
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.tasks import wait_for_event
from raylite.runtime.stream.connection import Connection, DeferredReply


class StartupRequestGate:
    """Holds requests while a primary opens its database, then routes them to its dispatcher.

    Implements `InternalWriteJobRunner`.

    A primary is open once its first entry is committed and its file is up to date.

    Args:
        database: The database's name.
        database_id: Its id.
        epoch: Returns the primary's epoch, or 0 before it has one.

    Attributes:
        database_open_error: Why the last attempt to open the database failed, or None.
    """

    def __init__(self, database: str, database_id: str, epoch: Callable[[], int]) -> None:
        self._name = database
        self._database_id = database_id
        self._get_epoch = epoch
        self._ended = asyncio.Event()
        self._dispatcher: QueryDispatcher | None = None
        self._rejects_queries_until = 0.0
        self._is_closed = False
        self._repeatable_requests: list[asyncio.Timeout] = []
        self.database_open_error: StorageFull | Unreachable | None = None

    def on_open_failed(self, problem: StorageFull | Unreachable) -> None:
        """Record why the database cannot be opened for now. The primary tries again."""
        self.database_open_error = problem
        self._ended.set()

    def on_download_stalled(self, stall: Unreachable | None) -> None:
        """Treat a stalled download as a failed attempt to open the database, until None says that it continues."""
        if stall is not None:
            self.on_open_failed(stall)
        elif not self._is_closed:
            self.database_open_error = None
            self._ended.clear()

    def on_opened(self, dispatcher: QueryDispatcher) -> None:
        """Route requests to the dispatcher from now on."""
        self.database_open_error = None
        self._dispatcher = dispatcher
        dispatcher.rejects_queries_until = self._rejects_queries_until
        self._ended.set()

    def close(self) -> None:
        """Reject all requests from now on, because the primary is fenced or is stopping."""
        self._dispatcher = None
        self._is_closed = True
        self._ended.set()
        while self._repeatable_requests:
            self._repeatable_requests.pop().reschedule(0)

    @contextlib.asynccontextmanager
    async def repeatable_request(
        self, open_seconds: float = limits.ACTOR_START_TIMEOUT_SECONDS
    ) -> AsyncGenerator[None]:
        """Run a request that the next primary can repeat, after up to `open_seconds` for this one to open.

        When the primary stops, the block is cancelled, whatever it waits for. It then raises `NotPrimary`, after which
        every client retries.
        """
        await self.wait_until_primary_is_open(open_seconds)
        if self._is_closed:
            raise NotPrimary(self._name, self._get_epoch())
        try:
            async with asyncio.timeout(None) as request:
                self._repeatable_requests.append(request)
                try:
                    yield
                finally:
                    if not self._is_closed:
                        self._repeatable_requests.remove(request)
        except (TimeoutError, Unavailable, OutcomeUnknown) as error:
            if self._is_closed:
                raise NotPrimary(self._name, self._get_epoch()) from error
            raise

    async def wait_until_primary_is_open(self, seconds: float = limits.ACTOR_START_TIMEOUT_SECONDS) -> None:
        """Wait for up to `seconds` while the primary is opening, which saves the client a retry."""
        if self._ended.is_set():
            return
        await wait_for_event(self._ended, seconds)

    async def drain_queries(self, seconds: float, force: bool) -> bool:
        """Reject new queries, and return whether the running queries ended in time.

        See `QueryDispatcher.drain_queries`.

        A primary that is not open yet returns True at once, and starts in the drained state.
        """
        if self._dispatcher is not None:
            return await self._dispatcher.drain_queries(seconds, force)
        self._rejects_queries_until = boottime() + limits.RESTART_AFTER_QUIESCE_SECONDS
        return True

    def reject_queries_until(self, time: float) -> None:
        """Set the `boottime` at which a drained primary serves again."""
        self._rejects_queries_until = time
        if self._dispatcher is not None:
            self._dispatcher.rejects_queries_until = time

    def submit(
        self, query: Query, waited: float, caller: Connection | None
    ) -> DeferredReply[Answer | Failure]:
        """Start a query on the open database, and return its future response.

        Raises if the database is not open, or if the primary cannot admit a query now.
        """
        return self._require_dispatcher(query.database).submit(query, waited, caller)

    async def run(self, database_id: str, job: InternalWriteJob) -> tuple[JobResult, Bookmark]:
        """Run an internal write job, such as an import, and return its result and bookmark once they are committed.

        Raises if the database is not open, or if the job is rejected or fails.
        """
        try:
            return await self._require_dispatcher(database_id).run(job)
        except Unavailable as error:
            if self._is_closed:  # the job applied nothing, so the next primary can run it
                raise NotPrimary(self._name, self._get_epoch()) from error
            raise

    def track_as_query_in_flight(self, database: str, bookmark: str) -> AbstractContextManager[None]:
        """Return a context manager that counts its block as a query in flight.

        Raises if the database is not open, or if the primary cannot admit a query now.
        """
        return self._require_dispatcher(database).track_as_query_in_flight(bookmark)

    @contextlib.asynccontextmanager
    async def track_query_once_primary_is_open(self, database_id: str) -> AsyncGenerator[None]:
        """Wait while the primary is opening, then count the block as a query in flight."""
        await self.wait_until_primary_is_open(limits.PRIMARY_OPEN_WAIT_SECONDS)
        with self.track_as_query_in_flight(database_id, ""):
            yield

    def report_corruption(self, error: Corrupt) -> None:
        self._require_dispatcher(self._database_id).report_corruption(error)

    def _require_dispatcher(self, database: str) -> QueryDispatcher:
        """Return the dispatcher of the database with this id.

        Raises the error of the last failed attempt to open the database, or else `NotPrimary` if it is not open.
        """
        if self.database_open_error is not None:
            raise self.database_open_error
        if self._dispatcher is None or database != self._database_id:
            raise NotPrimary(self._name, self._get_epoch())
        return self._dispatcher
