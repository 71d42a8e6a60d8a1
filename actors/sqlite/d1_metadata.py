"""Compute `size_after` and `changed_db` as Cloudflare D1 does."""

from __future__ import annotations

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.internal_sql import FREELIST_COUNT_SQL, PAGE_COUNT_SQL, InternalSqlRunner


class D1MetadataTracker:
    """Computes the database size and the `changed_db` flag that Cloudflare D1's API reports for each statement.

    The size excludes free pages. The database counts as changed if rows, the size or the last rowid changed.
    """

    def __init__(self, connection: Connection, internal: InternalSqlRunner) -> None:
        self._connection = connection
        self._internal_sql = internal
        self._page_size_bytes = internal.select_integer("PRAGMA page_size")
        self._last_size_bytes = self._last_rowid = 0

    def start_query(self) -> None:
        """Record the database's size and last rowid before a query's first statement, to detect changes later."""
        self._last_size_bytes = self._read_used_database_bytes()
        self._last_rowid = self._connection.last_insert_rowid()

    def measure_size_and_changed_flag(self, changes: int, *, readonly: bool) -> tuple[int, bool]:
        """Return the database's size in bytes after a statement, and whether the statement changed the database.

        `changes` is the number of rows that the statement changed.
        """
        if readonly:
            return self._last_size_bytes, False
        size = self._read_used_database_bytes()
        rowid = self._connection.last_insert_rowid()
        changed = changes != 0 or (size, rowid) != (self._last_size_bytes, self._last_rowid)
        self._last_size_bytes = size
        self._last_rowid = rowid
        return size, changed

    def _read_used_database_bytes(self) -> int:
        return (
            self._internal_sql.select_integer(PAGE_COUNT_SQL)
            - self._internal_sql.select_integer(FREELIST_COUNT_SQL)
        ) * self._page_size_bytes
