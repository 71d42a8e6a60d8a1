"""Track the size of a database."""

from __future__ import annotations

import contextlib
import os
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.internal_sql import PAGE_COUNT, InternalSql

_WAL_HEADER_BYTES: Final = 32
_FRAME_HEADER_BYTES: Final = 24


class DatabaseSize:
    """The size of one database, cached to avoid a PRAGMA after every query.

    A writer updates it at each commit. A reader refreshes it after another connection has committed.
    """

    def __init__(self, path: str, connection: Connection, internal: InternalSql, reader: bool) -> None:
        self._path, self._connection, self._internal, self._reader = path, connection, internal, reader
        self._wal: int | None = None
        self.page_bytes = internal.select_integer("PRAGMA page_size")
        self._pages = internal.select_integer(PAGE_COUNT)
        self._version = connection.data_version()

    def update_from_commit(self, frames: int) -> None:
        """Read the new size from the WAL's commit frame. This takes 1 us, whereas a PRAGMA takes 10 us."""
        if self._wal is None:
            self._wal = os.open(f"{self._path}-wal", os.O_RDONLY | os.O_CLOEXEC)
        at = _WAL_HEADER_BYTES + (frames - 1) * (_FRAME_HEADER_BYTES + self.page_bytes) + 4
        self._pages = int.from_bytes(os.pread(self._wal, 4, at), "big")

    def invalidate(self) -> None:
        """Refresh the size after the next query. A query that reads no table does not notice new commits."""
        self._version = -1

    def bytes_now(self) -> int:
        """Return the size in bytes as this connection sees it."""
        if self._reader and self._connection.data_version() != self._version:
            # The query has already succeeded, so a failure here only leaves the size stale.
            with contextlib.suppress(apsw.Error):
                self._pages = self._internal.select_integer(PAGE_COUNT)
                self._version = self._connection.data_version()
        return self._pages * self.page_bytes

    @property
    def known_bytes(self) -> int:
        """The size in bytes after the last commit or query. Any thread may read this."""
        return self._pages * self.page_bytes

    def close(self) -> None:
        """Close the WAL file descriptor. Idempotent."""
        if self._wal is not None:
            os.close(self._wal)
            self._wal = None
