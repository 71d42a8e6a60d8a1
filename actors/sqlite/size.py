"""Track the size of a database."""

from __future__ import annotations

import contextlib
import os
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.internal_sql import PAGE_COUNT_SQL, InternalSqlRunner

_WAL_HEADER_BYTES: Final = 32
_FRAME_HEADER_BYTES: Final = 24


class DatabaseSizeTracker:
    """The size of one database, cached to avoid a PRAGMA after every query.

    A writer updates it at each commit. A reader refreshes it once it has seen another connection's commit.
    """

    def __init__(self, path: str, connection: Connection, internal: InternalSqlRunner, reader: bool) -> None:
        self._path = path
        self._connection = connection
        self._internal_sql = internal
        self._is_read_connection = reader
        self._wal_fd: int | None = None
        self.page_size_bytes = internal.select_integer("PRAGMA page_size")
        self._page_count = internal.select_integer(PAGE_COUNT_SQL)
        self._data_version = connection.data_version()

    def update_from_commit(self, frames: int) -> None:
        """Update the cached database size from the WAL's commit frame, which is frame number `frames`.

        This takes 1 us, whereas a PRAGMA takes 10 us.
        """
        if self._wal_fd is None:
            self._wal_fd = os.open(f"{self._path}-wal", os.O_RDONLY | os.O_CLOEXEC)
        at = _WAL_HEADER_BYTES + (frames - 1) * (_FRAME_HEADER_BYTES + self.page_size_bytes) + 4
        self._page_count = int.from_bytes(os.pread(self._wal_fd, 4, at), "big")

    def current_size_bytes(self) -> int:
        """Return the size in bytes as this connection sees it."""
        if self._is_read_connection and self._connection.data_version() != self._data_version:
            # The query has already succeeded, so a failure here only leaves the size stale.
            with contextlib.suppress(apsw.Error):
                self._page_count = self._internal_sql.select_integer(PAGE_COUNT_SQL)
                self._data_version = self._connection.data_version()
        return self._page_count * self.page_size_bytes

    @property
    def last_known_size_bytes(self) -> int:
        """The size in bytes after the last commit or query. Any thread may read this."""
        return self._page_count * self.page_size_bytes

    def close(self) -> None:
        """Close the WAL file descriptor. Idempotent."""
        if self._wal_fd is not None:
            os.close(self._wal_fd)
            self._wal_fd = None
