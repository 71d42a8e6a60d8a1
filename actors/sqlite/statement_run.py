"""The rows and metadata that one statement produces."""

from __future__ import annotations

from collections.abc import Iterable

from raylite.actors.sqlite.apsw_types import Row
from raylite.actors.sqlite.row_estimates import estimate_rows
from raylite.actors.sqlite.statement_cache import CompiledStatement
from raylite.policies.query import Rows, StatementMeta


class StatementRun:
    """The rows and counters of one execution of a statement.

    The rows accumulate while it runs, and the counters are set when it finishes.
    """

    __slots__ = (
        "changed", "changes", "compiled", "duration", "last_row_id", "own_changes", "rows", "scanned_rows", "size",
        "started",
    )  # fmt: skip

    def __init__(self, compiled: CompiledStatement, started: float, changes: int) -> None:
        self.compiled, self.started, self.changes = compiled, started, changes
        self.rows: list[Row] = []
        self.changed = False
        self.scanned_rows = self.last_row_id = self.own_changes = 0
        self.size: int | None = None
        self.duration = 0.0

    def add(self, other: StatementRun) -> None:
        """Add the duration and row counts of another execution of the same statement to this one's."""
        self.duration += other.duration
        self.changes += other.changes
        self.own_changes += other.own_changes
        self.scanned_rows += other.scanned_rows
        self.last_row_id, self.changed = other.last_row_id, self.changed or other.changed
        self.size = other.size

    def result(self, size_after: int) -> Rows:
        """Return the statement's rows and metadata.

        `size_after` is reported as the database size, unless the size was measured right after this statement.
        """
        read, written = estimate_rows(
            self.compiled, self.scanned_rows, len(self.rows), self.changes, self.own_changes
        )
        meta = StatementMeta(
            self.duration * 1000, self.changes, self.last_row_id, self.changed,
            size_after if self.size is None else self.size, read, written, self.own_changes,
        )  # fmt: skip
        return Rows(self.compiled.columns, self.rows, meta)


def mark_statements_changed(done: Iterable[StatementRun]) -> None:
    """Set `changed` on the writing statements of a transaction that changed the database.

    Statements of D1 queries are skipped, because their flag is measured separately.
    """
    for one in done:
        if one.size is None:
            one.changed = not one.compiled.readonly and (one.changes > 0 or not one.compiled.counts_changes)
