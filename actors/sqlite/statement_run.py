"""The rows and metadata that one statement produces."""

from __future__ import annotations

from collections.abc import Iterable

from raylite.actors.sqlite.apsw_types import Row
from raylite.actors.sqlite.row_estimates import estimate_rows_read_and_written
from raylite.actors.sqlite.statement_cache import CompiledStatement
from raylite.protocol.query import Rows, StatementMeta


class StatementRun:
    """The rows and counters of one execution of a statement.

    The rows accumulate while it runs, and the counters are set when it finishes.
    """

    __slots__ = (
        "changed_database",
        "compiled_statement",
        "database_bytes_after",
        "directly_changed_rows",
        "duration_seconds",
        "last_row_id",
        "rows",
        "scanned_row_count",
        "started_at",
        "total_changed_rows",
    )  # fmt: skip

    def __init__(self, compiled: CompiledStatement, started: float, changes: int) -> None:
        self.compiled_statement = compiled
        self.started_at = started
        self.total_changed_rows = changes
        self.rows: list[Row] = []
        self.changed_database = False
        self.scanned_row_count = self.last_row_id = self.directly_changed_rows = 0
        self.database_bytes_after: int | None = None
        self.duration_seconds = 0.0

    def add_duration_and_row_counts(self, other: StatementRun) -> None:
        """Add the duration and row counts of another execution of the same statement to this one's."""
        self.duration_seconds += other.duration_seconds
        self.total_changed_rows += other.total_changed_rows
        self.directly_changed_rows += other.directly_changed_rows
        self.scanned_row_count += other.scanned_row_count
        self.last_row_id = other.last_row_id
        self.changed_database = self.changed_database or other.changed_database
        self.database_bytes_after = other.database_bytes_after

    def build_result_rows(self, size_after: int) -> Rows:
        """Return the statement's rows and metadata.

        `size_after` is reported as the database size, unless the size was measured right after this statement.
        """
        read, written = estimate_rows_read_and_written(
            self.compiled_statement,
            self.scanned_row_count,
            len(self.rows),
            self.total_changed_rows,
            self.directly_changed_rows,
        )
        meta = StatementMeta(
            self.duration_seconds * 1000, self.total_changed_rows, self.last_row_id, self.changed_database,
            size_after if self.database_bytes_after is None else self.database_bytes_after, read,
            written, self.directly_changed_rows,
        )  # fmt: skip
        return Rows(self.compiled_statement.columns, self.rows, meta, self.compiled_statement.declared_types)


def flag_statements_that_changed_db(done: Iterable[StatementRun]) -> None:
    """Given the finished statements of a transaction, set `changed_database` on those that may have written.

    Statements run in Cloudflare D1 compatibility mode are skipped, because their flag is already measured.
    """
    for one in done:
        if one.database_bytes_after is None:
            one.changed_database = not one.compiled_statement.readonly and (
                one.total_changed_rows > 0 or not one.compiled_statement.change_count_covers_all_writes
            )
