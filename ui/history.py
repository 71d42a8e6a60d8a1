"""What the Time travel tab finds out about a history, apart from how the page shows it. Every function blocks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from raylite.client.features.undo.wording import describe_counts, describe_schema_change
from raylite.client.sync import Database
from raylite.protocol.errors import Error, UndoConflict
from raylite.protocol.features.undo import Commit, Difference

MAX_BYTES_TO_DESCRIBE_UNASKED: Final = 20_000_000
"""The size of a database up to which its commits are described at once. Each description compares two whole states."""
_MAX_NAMES_IN_SUMMARY: Final = 3
_MAX_TABLES_TO_LEAVE_OUT: Final = 5


class CommitSummary(NamedTuple):
    """One line about a commit, and whether it has deleted rows or dropped a table."""

    text: str
    removes_rows: bool


def is_cheap_to_describe(database: Database) -> bool:
    """Return whether a database is known to be small enough to describe its commits unasked."""
    sizes = [one.database_bytes for one in database.info().actors if one.role == "primary"]
    return bool(sizes) and sizes[0] <= MAX_BYTES_TO_DESCRIBE_UNASKED


def summarize_commit(database: Database, commit: Commit) -> CommitSummary:
    """Return a text such as "2 rows deleted, 1 updated in orders, stats". Tables that lost rows come first."""
    found = database.diff(commit.previous, commit.bookmark, rows=0)
    parts = [_shorten([*map(describe_schema_change, found.schema)])] if found.schema else []
    if tables := sorted(found.tables, key=lambda one: -one.deleted):
        parts.append(f"{describe_counts(*tables)} in {_shorten([one.table for one in tables])}")
    elif found.indexes:
        parts.append(f"index changed: {_shorten(found.indexes)}")
    drops_table = any((one.kind, one.change) == ("table", "dropped") for one in found.schema)
    return CommitSummary(
        "; ".join(parts) or "No rows changed", drops_table or any(one.deleted for one in tables)
    )


def _shorten(names: Sequence[str]) -> str:
    others = len(names) - _MAX_NAMES_IN_SUMMARY
    return ", ".join(names[:_MAX_NAMES_IN_SUMMARY]) + (f" and {others:,} more" if others > 0 else "")


def find_tables_to_leave_out(
    dry_run: Callable[[Sequence[str]], Difference], conflict: UndoConflict
) -> tuple[list[str], Difference] | None:
    """Return the tables without which an undo succeeds and still changes something, and its changes.

    Args:
        dry_run: Tries the undo without some tables.
        conflict: The error of the whole undo.
    """
    tables: list[str] = []
    while conflict.table and conflict.table not in tables and len(tables) < _MAX_TABLES_TO_LEAVE_OUT:
        tables.append(conflict.table)
        try:
            changes = dry_run(tables)
        except UndoConflict as error:
            conflict = error
        except Error:
            break
        else:
            return (tables, changes) if changes else None
    return None
