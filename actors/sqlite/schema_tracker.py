"""Keep what a connection has compiled in step with the database's schema and statistics.

SQLite does that only in part. A statement that reads no table, such as a query of a view over VALUES, never compares
the schema cookie. Neither does EXPLAIN, nor a statement that fails to compile. And a connection reads the planner's
statistics only with the schema, although they change without a new cookie.

raylite therefore makes the cookie the version of both. The writer increments it after a commit that wrote statistics.
A connection that finds a new cookie discards its statements, and reads the schema as a new connection would.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.authorizer import Authorizer
from raylite.actors.sqlite.internal_sql import SCHEMA_VERSION_SQL, InternalSqlRunner
from raylite.actors.sqlite.schema import increment_schema_cookie
from raylite.protocol.query import Value

_DISCARD_SCHEMA_SQL: Final = "PRAGMA writable_schema=RESET"
"""Expires all statements, disconnects the virtual tables, and makes the next statement read the schema again."""


class SchemaTracker:
    """Follows the schema cookie for one connection. Create it before the connection has read the schema.

    Only the thread that is using the connection may call these methods. They raise APSW's errors.

    Args:
        in_same_snapshot: Called while an unchanged cookie is being read, so that its own reads need no locks.

    Attributes:
        may_have_changed: Whether `refresh` must precede the next statement. The engine sets this after anything but a
            SELECT or a row change, after a rollback, and when another connection has committed.
        generation: A number that increases whenever the compiled statements are discarded.
    """

    def __init__(
        self,
        connection: Connection,
        authorizer: Authorizer,
        internal: InternalSqlRunner,
        in_same_snapshot: Callable[[], object],
    ) -> None:
        self._in_same_snapshot = in_same_snapshot
        self._connection = connection
        self._authorizer = authorizer
        self._internal_sql = internal
        self._cookie: Value = internal.select_integer(SCHEMA_VERSION_SQL)
        self._is_loaded_schema_stale = self._is_increment_pending = False
        self.may_have_changed = False
        self.generation = 0

    def refresh(self) -> None:
        """Discard the statements and the schema if the cookie has changed.

        In a write transaction the schema stays until the transaction has ended, because virtual tables keep unwritten
        changes in memory. SQLite itself applies the transaction's own schema changes.
        """
        self.may_have_changed = True
        self._compare_cookie()
        if self._is_reload_due:
            self._internal_sql.execute_retrying_if_interrupted(_DISCARD_SCHEMA_SQL)
            self._is_loaded_schema_stale = self._authorizer.saw_statistics_write = False
            self.generation += 1
        self.may_have_changed = self._is_loaded_schema_stale

    def is_ready(self) -> bool:
        """Return whether the next statement can run without reading the schema again, which can take long."""
        if not self.may_have_changed:
            return True
        self._compare_cookie()
        return not self._is_reload_due

    def publish_statistics(self) -> None:
        """Increment the cookie if the transaction that has just committed may have written statistics.

        This is a second commit in SQLite, and part of the same log entry. It cannot be part of the transaction,
        because only a run shows whether `PRAGMA optimize` writes. The first commit stands, so an error is not raised,
        and the next commit tries again.
        """
        if self._authorizer.saw_statistics_write or self._is_increment_pending:
            self._is_increment_pending = self._is_loaded_schema_stale = self.may_have_changed = True
            with suppress(apsw.Error, MemoryError):
                # This expires all statements, so the authorizer sees the next write of a cached one too.
                increment_schema_cookie(self._connection, self._internal_sql)
                self._is_increment_pending = self._authorizer.saw_statistics_write = False

    @property
    def _is_reload_due(self) -> bool:
        return self._is_loaded_schema_stale and self._connection.txn_state() != apsw.SQLITE_TXN_WRITE

    def _compare_cookie(self) -> None:
        cursor = self._internal_sql.start(SCHEMA_VERSION_SQL)
        try:
            (cookie,) = next(iter(cursor))
            if cookie == self._cookie:
                self._in_same_snapshot()
        finally:
            cursor.close(True)
        if cookie != self._cookie:
            self._connection.set_authorizer(self._connection.authorizer)  # expires all statements
            self._cookie = cookie
            self._is_loaded_schema_stale = True
            self.generation += 1
        # A rollback restores neither the statistics that ANALYZE has loaded, nor the cookie that would announce them.
        self._is_loaded_schema_stale |= self._authorizer.saw_statistics_write
