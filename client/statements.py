"""The asyncio API for statements and past states. `raylite.client.sync` has the blocking API."""

# ruff: noqa: ASYNC109 - the name that users know; `asyncio.timeout` outside would cancel, and so lose the outcome

from __future__ import annotations

from collections.abc import Iterable, Sequence
from os import PathLike
from typing import overload

from raylite.client.execution.conversion import Bindable, type_name
from raylite.client.execution.cursors import AsyncRowStream, open_row_stream, with_server_cursor_enabled
from raylite.client.execution.executors import PrimaryExecutor, QueryExecutor
from raylite.client.execution.parameters import (
    Parameters,
    bind_statement,
    build_executemany_statement,
    build_validated_statement,
    to_sqlite_values,
    validate_batch_size,
    validate_statement_iterable,
)
from raylite.client.execution.results import (
    Result,
    Row,
    TimedQueryResponse,
    empty_result,
    first_row_or_value,
    rows_as_lists,
)
from raylite.client.features.files.exporting import export
from raylite.client.features.live.queries import AsyncLiveQuery
from raylite.client.features.vectors.search import build_search_statement, translate_vector_search_errors
from raylite.files.dumps.formats import DumpSelection
from raylite.files.transfers import Exported, ProgressCallback
from raylite.protocol.errors import ParameterError
from raylite.protocol.query import Mode, RayliteGeneratedSql, Value
from raylite.protocol.query import Statement as SqlStatement
from raylite.router.query.write import RevocableWritePermit


class AsyncStatement:
    """The asyncio version of `Statement`: an immutable SQL statement with its bound values."""

    def __init__(self, executor: QueryExecutor, text: SqlStatement) -> None:
        self._executor = executor
        self._text = text

    def __repr__(self) -> str:
        return f"<statement {self.sql[:60]!r} with {len(self.params)} parameters>"

    @property
    def sql(self) -> str:
        """The SQL of the statement."""
        return self._text.sql

    @property
    def params(self) -> tuple[Value, ...]:
        """The values that are bound to the statement's parameters."""
        return self._text.params

    def bind(self, *values_: Bindable) -> AsyncStatement:
        """Return a copy of the statement with values bound to its parameters. See `Statement.bind`."""
        sql = RayliteGeneratedSql(self.sql) if self._text.is_own else self._text.sql
        return AsyncStatement(
            self._executor, build_validated_statement(Mode.RUN, sql, to_sqlite_values(values_))
        )

    async def all(self, *, timeout: float | None = None) -> Result:
        """Run the statement and return all of its rows, with metadata. See `Statement.all`.

        `run` is another name for `all`.
        """
        asked = await self._ask(timeout)
        return asked.results()[0]

    run = all
    """Run the statement and return its result. This is another name for `all`, usual for writes."""

    async def run_many(self, rows: Iterable[Parameters], *, timeout: float | None = None) -> Result:
        """Run the statement once for each row of values, atomically. See `Statement.run_many`."""
        text = build_executemany_statement(self.sql, rows)
        if not text.rows:
            return empty_result()
        asked = await self._executor.run_query(Mode.MANY, (text,), timeout)
        return asked.results()[0]

    @overload
    async def first(self, column: None = None, *, timeout: float | None = None) -> Row | None: ...
    @overload
    async def first(self, column: str, *, timeout: float | None = None) -> Value: ...
    async def first(self, column: str | None = None, *, timeout: float | None = None) -> Row | Value:
        """Run the statement and return its first row, or one value from that row. See `Statement.first`."""
        return first_row_or_value((await self._ask(timeout)).answer.results[0], column)

    async def raw(self, *, column_names: bool = False, timeout: float | None = None) -> list[list[Value]]:
        """Run the statement and return each row as a list. See `Statement.raw`."""
        return rows_as_lists((await self._ask(timeout)).answer.results[0], column_names=column_names)

    async def stream(self, *, timeout: float | None = None) -> AsyncRowStream:
        """Run the statement and return its rows in batches. See `Statement.stream`."""
        return await open_row_stream(self._executor, self._text, timeout)

    def watch(self, *, timeout: float | None = None, idle_timeout: float | None = None) -> AsyncLiveQuery:
        """Return an iterator over the statement's changing results, for `async for`. See `Statement.watch`."""
        return AsyncLiveQuery(self._executor, self._text, timeout, idle_timeout)

    def _batched(self) -> AsyncStatement:
        """Return a copy of the statement whose response holds only the first batch of rows."""
        return AsyncStatement(self._executor, with_server_cursor_enabled(self._text))

    def _text_for(self, database_id: str) -> SqlStatement:
        """Return the SQL and values to send. Raise `ParameterError` if `database_id` is another database."""
        if database_id != self._executor.database_id:
            raise ParameterError(
                f"the statement {self.sql[:60]!r} was prepared for another database",
                "Prepare it on the database that runs the batch.",
            )
        return self._text

    def _read(self, seconds: float) -> TimedQueryResponse | None:
        """Try to run a read on the calling thread within `seconds`. Return None if it needs an event loop."""
        return self._executor.try_read_on_calling_thread(Mode.RUN, (self._text,), seconds)

    async def _ask(
        self, seconds: float | None, permit: RevocableWritePermit | None = None
    ) -> TimedQueryResponse:
        """Run the statement and return the raw response."""
        return await self._executor.run_query(Mode.RUN, (self._text,), seconds, permit)


class AsyncQueryMethods:
    """The base class of the objects that run SQL from asyncio code."""

    _executor: QueryExecutor

    async def execute(self, sql: str, params: Parameters = (), *, timeout: float | None = None) -> Result:
        """Run one statement and return its result. See `Database.execute`."""
        return await AsyncStatement(self._executor, bind_statement(sql, params)).all(timeout=timeout)

    async def executemany(
        self, sql: str, rows: Iterable[Parameters], *, timeout: float | None = None
    ) -> Result:
        """Run one statement once for each row of values, atomically. See `Database.executemany`."""
        return await AsyncStatement(self._executor, build_validated_statement(Mode.RUN, sql)).run_many(
            rows, timeout=timeout
        )

    async def vector_search(
        self,
        table: str,
        column: str,
        vector: object,
        k: int = 10,
        *,
        where: str | None = None,
        params: Parameters = (),
        columns: Sequence[str] | None = None,
        metric: str | None = None,
        effort: float = 1.0,
        exact: bool = False,
        timeout: float | None = None,
    ) -> Result:
        """Return the `k` rows whose vectors are nearest to a vector. See `Database.vector_search`."""
        text = build_search_statement(table, column, vector, k, where, params, columns, metric, effort, exact)
        with translate_vector_search_errors(table, column, vector):
            return await AsyncStatement(self._executor, text).all(timeout=timeout)


class AsyncPast(AsyncQueryMethods):
    """The asyncio version of `Past`: a read-only view of a database at an earlier point in its history.

    Attributes:
        bookmark: The bookmark of the state that the view shows.
    """

    _executor: PrimaryExecutor

    def __init__(self, executor: PrimaryExecutor, bookmark: str) -> None:
        self._executor = executor
        self.bookmark = bookmark

    def __repr__(self) -> str:
        return f"<past state of {self._executor.router.name} at {self.bookmark}>"

    def prepare(self, sql: str) -> AsyncStatement:
        """Create a statement that reads the past state. See `Past.prepare`."""
        return AsyncStatement(self._executor, build_validated_statement(Mode.RUN, sql))

    async def batch(
        self, statements: Iterable[AsyncStatement | str], *, timeout: float | None = None
    ) -> list[Result]:
        """Run several read-only statements on the past state. See `Past.batch`."""
        return await run_batch(self._executor, statements, timeout)

    async def export(
        self,
        path: str | PathLike[str],
        *,
        kind: str | None = None,
        tables: Sequence[str] = (),
        schema: bool = True,
        data: bool = True,
        table: str | None = None,
        escape_formulas: bool = False,
        progress: ProgressCallback | None = None,
        timeout: float | None = None,
    ) -> Exported:
        """Export the past state, or one of its tables, to a file. See `Past.export`."""
        selection = DumpSelection((*tables,) if table is None else (*tables, table), schema, data)
        return await export(self._executor, path, kind, selection, escape_formulas, progress, timeout)


async def run_batch(
    executor: QueryExecutor,
    statements: Iterable[AsyncStatement | str],
    seconds: float | None,
    permit: RevocableWritePermit | None = None,
) -> list[Result]:
    """Run the statements in one transaction, and return one result for each."""
    texts = validate_batch_size(
        [_to_wire_statement(one, executor) for one in validate_statement_iterable(statements)]
    )
    asked = await executor.run_query(Mode.BATCH, texts, seconds, permit)
    return asked.results()


def _to_wire_statement(statement: object, executor: QueryExecutor) -> SqlStatement:
    if isinstance(statement, AsyncStatement):
        return statement._text_for(executor.database_id)
    if isinstance(statement, str):
        return build_validated_statement(Mode.RUN, statement)
    raise ParameterError(
        f"an item of the batch has the unsupported type {type_name(statement)}",
        "Use an SQL string, or `prepare(sql).bind(...)` on the same handle.",
    )
