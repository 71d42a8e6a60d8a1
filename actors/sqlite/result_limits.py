"""Limit the rows and bytes that one query returns."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection, Row
from raylite.actors.sqlite.deadline import QueryDeadline
from raylite.actors.sqlite.statement_cache import CompiledStatement
from raylite.protocol import limits
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.errors import LimitExceeded

SMALL_RESULT_BYTES: Final = 64 << 10
"""The size up to which the limit on queries in flight is enough to bound the results that wait for a quorum."""
_RESULT_LIMIT_ADVICE: Final = (
    "Return fewer rows or columns in each query, for example with LIMIT. "
    "In Python, `stream()` and DB-API cursors read a SELECT of any size."
)
_MIN_ESTIMATED_ROW_BYTES: Final = 128
"""The minimum size that is charged for a row in a result batch. Python needs about this much memory for any row."""
_STATEMENT_OVERHEAD_BYTES: Final = 256
"""The size charged for each statement of a script, in addition to its rows."""
_NEGLIGIBLE_COLUMN_NAME_CHARACTERS: Final = 4096
"""Column names count toward the result size once their total length exceeds this."""
_WIDE_RESULT_COLUMN_THRESHOLD: Final = 32
"""The number of result columns above which the size limit of each value is lowered."""


class ResultSizeLimiter:
    """Counts the results of the query on one connection, and stops the query when they exceed a limit.

    A running statement is interrupted rather than reset, because resetting it would commit what it wrote.

    Attributes:
        rows: The number of rows so far.
        used_bytes: The size of the results so far.
        values, max_values: The number of values so far, and the current query's limit.
        is_value_size_limit_lowered: Whether SQLITE_LIMIT_LENGTH is lowered, so that a row with many
            columns fits in memory.
    """

    def __init__(self, connection: Connection, deadline: QueryDeadline, config: Config) -> None:
        self._connection = connection
        self._deadline = deadline
        self._config = config
        self._max_rows = config.result_rows
        self._max_bytes = config.result_bytes
        self.rows = self.values = self.used_bytes = self._column_name_bytes_per_row = 0
        self.max_values = sys.maxsize
        self._applies_d1_limits = self.is_value_size_limit_lowered = False

    def reset_for_new_query(self) -> None:
        if self.is_value_size_limit_lowered:  # the previous query failed before it returned rows
            self.restore_value_size_limit()
        self.rows = self.values = self.used_bytes = self._column_name_bytes_per_row = 0
        self.max_values = sys.maxsize
        self._max_rows = self._config.result_rows
        self._max_bytes = self._config.result_bytes
        self._applies_d1_limits = False

    @property
    def is_exceeded(self) -> bool:
        """Whether the results so far have too many rows or bytes."""
        return (
            self.rows > self._max_rows or self.used_bytes > self._max_bytes or self.values > self.max_values
        )

    def max_batch_rows_and_bytes(self, batch_bytes: int) -> tuple[int, int]:
        """Return the row count and the size in bytes at which a cursor's batch of rows is full.

        The size is at most half of the result size limit, which leaves room for the row that fills the batch.
        """
        rows = max(1, batch_bytes // _MIN_ESTIMATED_ROW_BYTES)
        return min(rows, self._max_rows), max(1, min(batch_bytes, self._max_bytes // 2))

    def subtract_rows_from_totals(self, rows: Iterable[Row]) -> None:
        """Subtract these rows from the result's row and byte counts, because their statement will be run again."""
        for row in rows:
            self.rows -= 1
            self.values -= len(row)
            self.used_bytes -= estimate_row_bytes(row) + self._column_name_bytes_per_row

    def relax_limits_to_defaults(self) -> None:
        """Increase the current query's row and byte limits to the defaults, if they are configured lower.

        This is for raylite's own queries, which must work whatever limits a user has set.
        """
        self._max_rows = max(self._max_rows, DEFAULT_CONFIG.result_rows)
        self._max_bytes = max(self._max_bytes, DEFAULT_CONFIG.result_bytes)

    def apply_d1_limits(self) -> None:
        """Apply the result size limits of the Cloudflare D1-compatible HTTP API to the current query."""
        self._max_bytes = min(self._max_bytes, limits.D1_RESULT_BYTES)
        self._applies_d1_limits = True

    def count_script_statement_overhead(self) -> None:
        """Add a fixed overhead to the result size for a script's next statement, before that statement runs.

        Raise `LimitExceeded` if the results are then too large.
        """
        self.used_bytes += _STATEMENT_OVERHEAD_BYTES
        if self.used_bytes > self._max_bytes:
            raise self._too_large_error()

    def account_for_columns(self, compiled: CompiledStatement) -> None:
        """Add long column names to the result size, and lower the value size limit if there are many columns.

        SQLite can share one value between columns, but Python copies it for each. A row is allocated before
        it can be counted, so SQLite must enforce a limit that makes it fit in memory.
        """
        count = len(compiled.columns)
        names = compiled.total_column_name_length
        self._column_name_bytes_per_row = 0
        if (
            count <= _WIDE_RESULT_COLUMN_THRESHOLD
            and names <= _NEGLIGIBLE_COLUMN_NAME_CHARACTERS
            and not self.is_value_size_limit_lowered
        ):
            return
        self.is_value_size_limit_lowered = count > _WIDE_RESULT_COLUMN_THRESHOLD
        if self._applies_d1_limits:  # D1's responses repeat the names in every row
            self._column_name_bytes_per_row = names
        most = (
            max(1 << 20, _WIDE_RESULT_COLUMN_THRESHOLD * limits.VALUE_BYTES // count)
            if self.is_value_size_limit_lowered
            else limits.ROW_BYTES
        )
        self._connection.limit(apsw.SQLITE_LIMIT_LENGTH, min(most, limits.ROW_BYTES))
        self.used_bytes += names
        if self.used_bytes > self._max_bytes:
            self._deadline.interrupt(self._too_large_error())

    def count_row_against_limits(self, row: Row) -> None:
        """Add a row to the result's row and byte counts. Interrupt the statement if either exceeds its limit."""
        self.rows += 1
        self.values += len(row)
        self.used_bytes += estimate_row_bytes(row) + self._column_name_bytes_per_row
        if self.used_bytes > self._max_bytes:
            self._deadline.interrupt(self._too_large_error())
        elif self.rows > self._max_rows:
            self._deadline.interrupt(
                LimitExceeded("the result", self.rows, self._max_rows, "rows", _RESULT_LIMIT_ADVICE)
            )
        elif self.values > self.max_values:
            self._deadline.interrupt(
                LimitExceeded("the result", self.values, self.max_values, "values", _RESULT_LIMIT_ADVICE)
            )

    def restore_value_size_limit(self) -> None:
        """Restore SQLite's limit on the size of a value, which was lowered for a result with many columns."""
        self.is_value_size_limit_lowered = False
        self._connection.limit(apsw.SQLITE_LIMIT_LENGTH, limits.ROW_BYTES)

    def _too_large_error(self) -> LimitExceeded:
        return LimitExceeded("the result", self.used_bytes, self._max_bytes, "bytes", _RESULT_LIMIT_ADVICE)


def estimate_row_bytes(row: Row) -> int:
    """Return an upper bound for the row's encoded size."""
    size = 5 + 9 * len(row)
    for value in row:
        if type(value) is str:
            size += len(value) if value.isascii() else len(value.encode())
        elif type(value) is bytes:
            size += len(value)
    return size
