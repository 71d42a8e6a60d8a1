"""Split the result of a read into batches while the statement runs, so that its size is not limited by memory."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from typing import Protocol

import apsw

from raylite.actors.sqlite.apsw_types import Connection, Row
from raylite.actors.sqlite.authorizer import Authorizer
from raylite.actors.sqlite.errors import translate_error
from raylite.actors.sqlite.size import DatabaseSizeTracker
from raylite.actors.sqlite.statement_run import StatementRun
from raylite.actors.sqlite.trace import QueryTracer
from raylite.protocol.errors import Interrupted, StorageFull
from raylite.protocol.query import Rows, Statement
from raylite.runtime.platform.machine import boottime


class ResultBatchSink(Protocol):
    """Receives a result that exceeds one batch. All methods run on the statement's thread, and may raise `Error`."""

    @property
    def has_opened_cursor(self) -> bool:
        """Whether `open_with_first_batch` was called.

        If so, rows may have been sent, and the statement must not be run again.
        """

    def check_free_space(self, size_bytes: int) -> None:
        """Raise unless a batch of this size can be stored. The error is `StorageFull` if the disk is too full."""

    def open_with_first_batch(self, first: Rows) -> float | None:
        """Open a server-side cursor for a result that has more rows than its first batch, `first`.

        Return the statement's new timeout in seconds, or None to keep the current one.
        """

    def store_next_batch(self, rows: list[Row], *, is_last: bool) -> None:
        """Store the next batch of result rows for the client to fetch."""

    def raise_if_closed(self) -> None:
        """Raise an `Error` if the cursor is closed, so that the statement stops producing rows."""


class ResultBatcher:
    """Splits a read's rows into batches. The first is the statement's result, and the rest go to `sink`.

    Attributes:
        sink: Stores the later batches of the running query. If it is None and the connection is reserved
            for short reads, the read stops after one batch, to restart on another connection. Any other
            read without a sink returns all of its rows at once, within the result size limits.
    """

    def __init__(
        self,
        path: str,
        connection: Connection,
        authorizer: Authorizer,
        trace: QueryTracer,
        size: DatabaseSizeTracker,
    ) -> None:
        self._path = path
        self._connection = connection
        self._authorizer = authorizer
        self._query_tracer = trace
        self._size = size
        self.sink: ResultBatchSink | None = None

    def yield_first_batch(
        self, statement: Statement, rows: Iterator[Row], run: StatementRun
    ) -> Iterator[Row]:
        """Yield the rows of a read's first batch, then pass its remaining rows to the sink in further batches.

        The engine installs this as `QueryTracer.first_row_batch_selector`.
        """
        counted = self._query_tracer.result_limits
        max_rows, max_bytes = counted.max_batch_rows_and_bytes(statement.batch_bytes)
        for row in rows:
            if run.rows and (counted.rows >= max_rows or counted.used_bytes >= max_bytes):
                break
            yield row
        else:
            return
        later = chain((row,), rows)
        if self.sink is None:
            if self._query_tracer.has_time_budget:
                self._query_tracer.sql_over_time_budget = run.compiled_statement.sql
                raise Interrupted("the query")
            yield from later
            return
        try:
            self.sink.check_free_space(max_bytes)
        except StorageFull as full:
            yield from self._yield_remaining_rows_unbatched(later, full)
        else:
            self._open_server_side_cursor(self.sink, statement, run)
            self._send_batches_to_sink(self.sink, later, max_rows, max_bytes)

    def _yield_remaining_rows_unbatched(self, rows: Iterator[Row], full: StorageFull) -> Iterator[Row]:
        """Yield all remaining rows into one response, because the disk is too full to store batches.

        If they exceed the result size limits, raise `full`, the original disk-full error.
        """
        try:
            yield from rows
        except apsw.InterruptError:
            if self._query_tracer.result_limits.is_exceeded:
                raise full from None
            raise

    def _open_server_side_cursor(
        self, sink: ResultBatchSink, statement: Statement, run: StatementRun
    ) -> None:
        # SQLite compiled the statement again, so the schema may have changed.
        if self._authorizer.was_called_since_reset:
            self._refresh_columns(statement, run)
        first = StatementRun(run.compiled_statement, run.started_at, 0)
        first.rows = run.rows
        first.duration_seconds = boottime() - run.started_at
        seconds = sink.open_with_first_batch(first.build_result_rows(self._size.current_size_bytes()))
        self._query_tracer.deadline.raise_if_cursor_closed = sink.raise_if_closed
        if seconds is not None:
            self._query_tracer.deadline.extend(seconds)

    def _send_batches_to_sink(
        self, sink: ResultBatchSink, rows: Iterator[Row], max_rows: int, max_bytes: int
    ) -> None:
        counted = self._query_tracer.result_limits
        batch = list[Row]()
        count_row = counted.count_row_against_limits
        counted.rows = counted.values = counted.used_bytes = 0
        try:
            for row in rows:
                if counted.rows >= max_rows or counted.used_bytes >= max_bytes:
                    self._query_tracer.deadline.raise_if_expired_or_interrupted(boottime())
                    sink.store_next_batch(batch, is_last=False)
                    batch = []
                    counted.rows = 0
                    counted.values = 0
                    counted.used_bytes = 0
                batch.append(row)
                count_row(row)
        except apsw.InterruptError:
            raise
        except apsw.Error as error:  # a replica would forward SQLite's own error, but rows may have been sent
            raise translate_error(error, self._path) from error
        sink.store_next_batch(batch, is_last=True)

    def _refresh_columns(self, statement: Statement, run: StatementRun) -> None:
        """Compile the running statement a second time, to learn its current columns."""

        def read_columns(cursor: apsw.Cursor, _sql: str, _bindings: object) -> bool:
            run.compiled_statement = run.compiled_statement.with_columns_of(cursor)
            return not cursor.has_vdbe

        cursor = self._connection.cursor()
        cursor.set_exec_trace(read_columns)
        with suppress(apsw.ExecTraceAbort):
            cursor.execute(statement.sql, statement.params, can_cache=False)
