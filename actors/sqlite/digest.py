"""A digest of all pages of one snapshot of a database, computed with bounded memory.

SQLite has no streaming access to pages: `serialize` loads them all, and a backup changes page 1. So the pages are read
through the connection's own files, while a read transaction keeps them in place.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.internal_sql import PAGE_COUNT_SQL, InternalSqlRunner
from raylite.protocol.errors import Unreachable

_MAX_DIGEST_ATTEMPTS: Final = 100
_DATABASE_FILE_CODE = 0
_WAL_FILE_CODE = 1
_WAL_HEADER_BYTES: Final = 32
_FRAME_HEADER_BYTES: Final = 24


def digest_database_pages(
    connection: Connection, internal: InternalSqlRunner, page_bytes: int
) -> tuple[int, str]:
    """Return the page count and the BLAKE2b digest of all the database's pages. No transaction may be open."""
    for _ in range(_MAX_DIGEST_ATTEMPTS):
        internal.select_integer(PAGE_COUNT_SQL)
        version = connection.data_version()
        frames, copied = connection.wal_checkpoint("main", apsw.SQLITE_CHECKPOINT_NOOP)
        frames = frames if frames > copied else 0
        salts = _read_wal_header(connection) if frames else b""
        internal.execute_retrying_if_interrupted("BEGIN")
        try:
            pages = internal.select_integer(PAGE_COUNT_SQL)
            if connection.data_version() != version:  # the frame count is of another snapshot
                continue
            found = _hash_pages(connection, pages, frames, page_bytes)
            # A snapshot does not keep a fully checkpointed WAL from restarting.
            if not frames or _read_wal_header(connection) == salts:
                return pages, found
        finally:
            internal.execute_retrying_if_interrupted("ROLLBACK")
    raise Unreachable("cannot compute the database's digest", "the database changed during every attempt")


def _read_wal_header(connection: Connection) -> bytes:
    return connection.read("main", _WAL_FILE_CODE, 0, _WAL_HEADER_BYTES)[1]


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
