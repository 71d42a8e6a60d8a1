"""Enforce a database's size limit with SQLite's `max_page_count`."""

from __future__ import annotations

import shutil
from contextlib import suppress
from typing import Final

import apsw

from raylite.actors.sqlite.internal_sql import InternalSqlRunner
from raylite.protocol import limits
from raylite.protocol.database_limits import database_full_error
from raylite.protocol.errors import Error
from raylite.protocol.sql.tokens import first_word

_SHRINKING_KEYWORDS: Final = frozenset({"DELETE", "DROP", "VACUUM", "COMMIT"})
_HEADROOM_BYTES: Final = 1 << 20


def is_deletion(sql: str) -> bool:
    """Return whether a statement frees space, or commits statements that may have."""
    return first_word(sql) in _SHRINKING_KEYWORDS


class SizeLimit:
    """The size limit of one write connection.

    A deletion can need new pages, for the change feed or a full-text index. It may therefore grow the file to twice
    the limit plus 1 MiB. That headroom is finite because a trigger can turn a deletion into an insert.

    Attributes:
        max_bytes: The limit, or None. Any thread may set it, and it applies from the next `apply`.
        is_set_in_sqlite: Whether the connection still has a limit from an earlier `apply`.
    """

    def __init__(self, path: str, internal: InternalSqlRunner, page_bytes: int) -> None:
        self._path = path
        self._internal_sql_runner = internal
        self._page_bytes = page_bytes
        self.max_bytes: int | None = None
        self.is_set_in_sqlite = False
        self._max_pages = 0
        self.apply()

    def apply(self, *, is_deletion: bool = False) -> None:
        """Set SQLite's limit for the statements that run next."""
        allowed = limit = self.max_bytes
        if limit is not None and is_deletion:
            allowed = min(2 * limit + _HEADROOM_BYTES, limits.DATABASE_BYTES)
        pages = (allowed or limits.DATABASE_BYTES) // self._page_bytes
        # SQLite raises the value to the file's size, so an oversized file is set again until it has shrunk.
        if pages != self._max_pages:
            self._max_pages = self._internal_sql_runner.select_integer(f"PRAGMA max_page_count={pages}")
        self.is_set_in_sqlite = limit is not None

    def explain(self, caught: Exception) -> Error | None:
        """Return the error to report if the limit caused `caught`. SQLite reports a full disk with the same code."""
        if isinstance(caught, apsw.FullError) and (limit := self.max_bytes) is not None:
            with suppress(OSError):
                if shutil.disk_usage(self._path).free > _HEADROOM_BYTES:
                    return database_full_error(limit)
        return None
