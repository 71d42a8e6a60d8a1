"""Commits earlier versions of single pages to the primary's WAL, as a replica commits log entries.

SQLite's backup API can only rewrite every page, and APSW has no `sqlite_dbpage`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import apsw

from raylite.actors.sqlite.connection import connect
from raylite.actors.storage.files import RealWalFileOperations, require_free_space
from raylite.actors.storage.page_set import PageSet
from raylite.actors.storage.wal_appender import WalAppender
from raylite.actors.storage.wal_format import (
    FRAME_BYTES,
    FRAME_HEADER_BYTES,
    FRAME_HEADER_STRUCT,
    FRAMES_PER_IO_BATCH,
    PAGE_SIZE,
    frame_offset,
)
from raylite.actors.storage.wal_index import WalIndex
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

_SCHEMA_COOKIE: Final = slice(40, 44)
_LOCK_BYTE_PAGE: Final = (1 << 30) // PAGE_SIZE + 1
"""The page that SQLite never reads or writes."""


class PageRestorer:
    """Restores pages of one database file. Only the writer's thread may use it, and only between transactions."""

    def __init__(self, database: Path, database_fd: int) -> None:
        self._database = database
        self._database_fd = database_fd
        self._wal = Path(f"{database}-wal")
        self._index = WalIndex(Path(f"{database}-shm"), RealWalFileOperations())

    def close(self) -> None:
        """Close the WAL-index, after all SQLite connections of this process. See `WalIndex`."""
        self._index.close()

    def commit(
        self,
        source: Path,
        pages: PageSet,
        wal_position: tuple[bytes, int],
        advance: Callable[[int], None],
        before_commit: Callable[[], object],
    ) -> int:
        """Commit a past state, and return the WAL's new frame count. After an error, nothing has changed.

        Args:
            source: A file with the past versions of `pages`.
            pages: The pages in which the past state may differ from that at `wal_position`.
            wal_position: The WAL's salts and frame count at the start of a read transaction that is still open. That
                transaction keeps the earlier versions of the pages that later commits have changed.
            advance: Receives the number of pages written since its last call.
            before_commit: Called before readers can see the commit.
        """
        with translate_temp_file_os_errors(self._wal), ExitStack() as stack:
            require_free_space(self._database.parent, len(pages) * FRAME_BYTES)
            # Under the write connection's own lock, SQLite would not notice the commit and would keep its page cache.
            lock = connect(str(self._database), apsw.SQLITE_OPEN_READWRITE)
            stack.callback(lock.close, True)
            lock.execute("BEGIN IMMEDIATE")
            source_fd, wal_fd = (stack.enter_context(one.open("rb")).fileno() for one in (source, self._wal))
            appender = WalAppender(self._wal, self._index, RealWalFileOperations(), continues=True)
            stack.callback(appender.close)
            stack.callback(lambda: appender.truncate(appender.visible_end_position))
            frames = bytearray()
            for number, content in self._differing_pages(source_fd, wal_fd, pages, wal_position):
                if len(frames) == FRAMES_PER_IO_BATCH * FRAME_BYTES:
                    appender.append(frames, starts_entry=False)
                    advance(FRAMES_PER_IO_BATCH)
                    frames = bytearray()
                frames += FRAME_HEADER_STRUCT.pack(number, 0, b"", 0, 0) + content
            FRAME_HEADER_STRUCT.pack_into(
                frames, len(frames) - FRAME_BYTES, number, pages.page_count, b"", 0, 0
            )
            end = appender.append(frames, starts_entry=False).end_position
            before_commit()
            appender.publish_frames(end, pages.page_count)
        return end.frame_count

    def _differing_pages(
        self, source_fd: int, wal_fd: int, pages: PageSet, wal_position: tuple[bytes, int]
    ) -> Iterator[tuple[int, bytes]]:
        header = self._index.read_header()
        candidates = pages.without(None)
        earlier_frames = wal_position[1] if wal_position[0] == header.salts else 0
        earlier = dict[int, int]()
        later = dict[int, int]()
        smallest = pages.page_count
        page_count = os.fstat(self._database_fd).st_size // PAGE_SIZE
        for frame in range(1, header.committed_frame_count + 1):
            number, pages_after, *_ = FRAME_HEADER_STRUCT.unpack(
                os.pread(wal_fd, FRAME_HEADER_BYTES, frame_offset(frame))
            )
            page_count = pages_after or page_count
            if frame <= earlier_frames:
                earlier[number] = frame
            else:
                later[number] = frame
                smallest = min(smallest, pages_after or smallest)
                candidates.add(number, 1)
        candidates.add(smallest + 1, pages.page_count)
        candidates.take(_LOCK_BYTE_PAGE, 1)

        def read(number: int, frame: int | None) -> bytes:
            if frame:
                return os.pread(wal_fd, PAGE_SIZE, frame_offset(frame) + FRAME_HEADER_BYTES)
            return os.pread(self._database_fd, PAGE_SIZE, (number - 1) * PAGE_SIZE).ljust(PAGE_SIZE, b"\0")

        for number in candidates:
            current = read(number, later.get(number) or earlier.get(number))
            if number in pages:
                past = os.pread(source_fd, PAGE_SIZE, (number - 1) * PAGE_SIZE)
            else:
                past = read(number, earlier.get(number))
            if number == 1:  # a cookie that no connection has seen makes each of them reload the schema
                cookie = (int.from_bytes(current[_SCHEMA_COOKIE]) + 1) % (1 << 32)
                past = past[: _SCHEMA_COOKIE.start] + cookie.to_bytes(4) + past[_SCHEMA_COOKIE.stop :]
            if past != current or number > min(smallest, page_count):
                yield number, past
