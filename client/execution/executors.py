"""The `QueryExecutor` interface, through which a handle runs its queries, and its implementation outside a session."""

from __future__ import annotations

from typing import Any, Protocol

from raylite.client.execution.parameters import build_validated_statement, resolve_timeout_seconds
from raylite.client.execution.results import TimedQueryResponse, response_or_raise
from raylite.protocol.config import Config
from raylite.protocol.query import Mode, Query, RayliteGeneratedSql, Statement, Value
from raylite.router.query.router import Router
from raylite.router.query.write import RevocableWritePermit


class QueryExecutor(Protocol):
    """The interface through which a database handle runs queries: on the primary, in a session or in a transaction."""

    @property
    def router(self) -> Router:
        """The `Router` that sends this database's queries to its primary or replicas."""

    @property
    def database_id(self) -> str:
        """The database's id."""

    @property
    def config(self) -> Config:
        """The system's timeouts and limits."""

    def try_read_on_calling_thread(
        self, mode: Mode, statements: tuple[Statement, ...], seconds: float
    ) -> TimedQueryResponse | None:
        """Try to run a read-only query on the calling thread, without the event loop.

        Return the response, or None if the caller must use `run_query` instead. `seconds` is the timeout,
        or 0 if the thread must not wait for a server.
        """

    async def run_query(
        self,
        mode: Mode,
        statements: tuple[Statement, ...],
        seconds: float | None,
        permit: RevocableWritePermit | None = None,
    ) -> TimedQueryResponse:
        """Run a query and return its response, or raise its error.

        `seconds` is the timeout, or None for the default. A thread that stops waiting for the query can
        revoke `permit`, so that a write that has not been sent yet is never sent.
        """


async def run_internal_select(
    executor: QueryExecutor, sql: str, params: tuple[Value, ...], seconds: float | None
) -> list[tuple[Any, ...]]:
    """Run a SELECT that raylite itself issues, not the application, and return its rows.

    If the user has lowered the limits on result size (`result_rows` and `result_bytes`), the lower
    limits do not apply to this query. See `RayliteGeneratedSql`.
    """
    asked = await executor.run_query(
        Mode.RUN, (build_validated_statement(Mode.RUN, RayliteGeneratedSql(sql), params),), seconds
    )
    return asked.answer.results[0].rows


class PrimaryExecutor:
    """Runs the queries of a database handle outside a session, concurrently and in no particular order.

    If `at` is a bookmark, the queries read the database as it was at that bookmark. They run on the
    primary, unless both `at` and `anywhere` are set, in which case the nearest replica serves them.
    """

    def __init__(
        self, router: Router, database_id: str, seconds: float, at: str = "", *, anywhere: bool = False
    ) -> None:
        self.router = router
        self.database_id = database_id
        self.seconds = seconds
        self.at = at
        self.config = router.config
        self.needs_primary = not (at and anywhere)

    @property
    def is_reading_past_state(self) -> bool:
        """Whether the queries read the database as it was at an earlier bookmark."""
        return bool(self.at)

    def try_read_on_calling_thread(
        self, mode: Mode, statements: tuple[Statement, ...], seconds: float
    ) -> TimedQueryResponse | None:
        if self.at or not seconds:
            return None
        query = Query(self.database_id, mode, statements, "", seconds, primary=True, expect_read=True)
        reply = self.router.try_read_on_calling_thread(query, None, waits=True)
        return response_or_raise(reply, mode, statements) if reply else None

    async def run_query(
        self,
        mode: Mode,
        statements: tuple[Statement, ...],
        seconds: float | None,
        permit: RevocableWritePermit | None = None,
    ) -> TimedQueryResponse:
        """Run a query and return its response. If the caller is cancelled, a write may still take effect."""
        given = resolve_timeout_seconds(seconds, self.seconds, self.config)
        query = Query(self.database_id, mode, statements, "", given, self.needs_primary, self.at)
        reply = await self.router.run_query(query, permit)
        return response_or_raise(reply, mode, statements)
