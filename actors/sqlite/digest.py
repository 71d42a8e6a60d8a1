"""A digest of all pages of a database, computed with bounded memory.

SQLite has no streaming access to pages: `serialize` loads them all, and a backup changes page 1. So the pages are read
through the connection's own files.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.internal_sql import PAGE_COUNT_SQL, InternalSqlRunner

_DATABASE_FILE_CODE = 0
_WAL_FILE_CODE = 1
_WAL_HEADER_BYTES: Final = 32
_FRAME_HEADER_BYTES: Final = 24


def digest_database_pages(
    connection: Connection, internal: InternalSqlRunner, page_bytes: int
) -> tuple[int, str]:
    """Return the page count and the BLAKE2b digest of all the database's pages.

    No transaction may be open. Call this on the thread that writes the file, so that no commit or checkpoint runs.
    """
    pages = internal.select_integer(PAGE_COUNT_SQL)
    frames, copied = connection.wal_checkpoint("main", apsw.SQLITE_CHECKPOINT_NOOP)
    return pages, _hash_pages(connection, pages, frames if frames > copied else 0, page_bytes)


def _hash_pages(connection: Connection, pages: int, frames: int, page_bytes: int) -> str:
    frame_bytes = _FRAME_HEADER_BYTES + page_bytes
    in_wal = dict[int, int]()
    for offset in range(_WAL_HEADER_BYTES, _WAL_HEADER_BYTES + frames * frame_bytes, frame_bytes):
        in_wal[int.from_bytes(connection.read("main", _WAL_FILE_CODE, offset, 4)[1])] = (
            offset + _FRAME_HEADER_BYTES
        )
    state = blake2b(digest_size=16)
    for page in range(1, pages + 1):
        file, offset = (
            (_WAL_FILE_CODE, in_wal[page])
            if page in in_wal
            else (_DATABASE_FILE_CODE, (page - 1) * page_bytes)
        )
        state.update(connection.read("main", file, offset, page_bytes)[1])
    return state.hexdigest()
