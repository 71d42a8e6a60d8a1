"""Reads the pages of each commit from SQLite's `-wal` file, where SQLite has just written them.

The WAL hook reports the number of frames after a commit. The commit's frames follow those of the previous commit, or
start at 1 if new salts in the header show that SQLite restarted the WAL. Frames past the reported number are left by
open or rolled-back transactions. Checksums are not verified, because this process has just written the frames, and
SQLite does not verify them either. Salts and commit marks are checked, which detects a count that does not match the
file. Closing the reader's descriptor drops no lock, because SQLite never locks the `-wal` file.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path

import msgspec

from raylite.actors.storage.wal_format import (
    FRAME_BYTES,
    FRAME_HEADER_BYTES,
    FRAME_HEADER_STRUCT,
    FRAMES_PER_IO_BATCH,
    PAGE_SIZE,
    WAL_HEADER_BYTES,
    WalHeader,
    frame_offset,
)
from raylite.protocol.errors import Corrupt
from raylite.protocol.unreadable import Unreadable


class WalCommit(msgspec.Struct, frozen=True):
    """One committed transaction in the WAL.

    Attributes:
        database_page_count: The size of the database after the transaction.
        page_and_frame_numbers: The number of each changed page and the frame of its last version, sorted by page
            number.
    """

    page_size: int
    database_page_count: int
    page_and_frame_numbers: list[tuple[int, int]]


class _RecentFrames(msgspec.Struct, frozen=True):
    """A cache of the raw WAL frames from number `first_frame_number` on."""

    first_frame_number: int
    raw_frame_bytes: bytes


class WalReader:
    """Reads the pages of committed transactions from a `-wal` file that one SQLite connection writes.

    Call `read_commit` only on that connection's thread. Any thread may call `read_page`.
    """

    def __init__(self, path: Path) -> None:
        """Create the reader. The file need not exist before the first commit."""
        self._path = path
        self._fd = -1
        self._header_bytes: bytes = b""
        self._header = WalHeader("little", 0, b"")
        self._committed_frame_count = 0
        self._committed_end_offset = WAL_HEADER_BYTES
        self._page_one_frame_number = 0
        self._recent_frames = _RecentFrames(1, b"")
        self.used_wal_bytes = 0

    @property
    def wal_salts(self) -> bytes:
        """The WAL's salts. When they change, frame numbers restart and the earlier frames are gone."""
        return self._header.salts

    @property
    def position(self) -> tuple[bytes, int]:
        """The WAL's salts and frame count after the last commit."""
        return self._header.salts, self._committed_frame_count

    def read_commit(self, frames: int) -> WalCommit:
        """Return the transaction that has just committed. `frames` is the count that the WAL hook reported.

        Only page numbers are kept in memory, and `read_page` loads the pages again. Raises `Corrupt` if the frames are
        not one transaction of this WAL. The reader is then unusable.

        A second commit of only page 1 counts as part of the transaction. See `SchemaTracker.publish_statistics`.
        """
        self._load_header()
        latest: dict[int, int] = {}
        database_pages = 0
        end = self._committed_end_offset
        for first in range(self._committed_frame_count + 1, frames + 1, FRAMES_PER_IO_BATCH):
            count = min(FRAMES_PER_IO_BATCH, frames + 1 - first)
            data = self._read(count * FRAME_BYTES, end)
            if len(data) != count * FRAME_BYTES:
                raise Corrupt(
                    "the primary's SQLite WAL file", f"frame {first}", f"the file ends before frame {frames}"
                )
            end += len(data)
            self._recent_frames = _RecentFrames(first, data)
            for frame in range(first, first + count):
                ends_before = database_pages
                page, database_pages, salts, *_ = FRAME_HEADER_STRUCT.unpack_from(
                    data, (frame - first) * FRAME_BYTES
                )
                if salts != self._header.salts or not page or (ends_before and (page, frame) != (1, frames)):
                    raise Corrupt(
                        "the primary's SQLite WAL file",
                        f"frame {frame}",
                        f"the frame is not part of the transaction that ends at frame {frames}",
                    )
                latest[page] = frame
        if not database_pages:
            raise Corrupt(
                "the primary's SQLite WAL file",
                f"frame {frames}",
                "SQLite reported a commit at this frame, but the frame does not end a new transaction "
                f"(the previous commit is at frame {self._committed_frame_count})",
            )
        self._committed_frame_count = frames
        self._page_one_frame_number = latest.get(1, self._page_one_frame_number)
        self.used_wal_bytes = self._committed_end_offset = end
        pages = sorted((page, frame) for page, frame in latest.items() if page <= database_pages)
        return WalCommit(PAGE_SIZE, database_pages, pages)

    def read_page(self, frame: int) -> bytes:
        """Return the page in a WAL frame. If SQLite has restarted the WAL since, this can be an unrelated page.

        Raises `Corrupt` if the file is too short or closed.
        """
        recent = self._recent_frames
        offset = (frame - recent.first_frame_number) * FRAME_BYTES + FRAME_HEADER_BYTES
        if 0 <= offset < len(recent.raw_frame_bytes):
            return recent.raw_frame_bytes[offset : offset + PAGE_SIZE]
        page = self._read(PAGE_SIZE, frame_offset(frame) + FRAME_HEADER_BYTES) if self._fd >= 0 else b""
        if len(page) != PAGE_SIZE:
            raise Corrupt(
                "the primary's SQLite WAL file", f"frame {frame}", "the file ends before this frame"
            )
        return page

    def committed_page_one(self) -> bytes | None:
        """Return the last committed page 1, or None if it is only in the database file.

        Call this on the write connection's thread.
        """
        if self._page_one_frame_number and self._read(WAL_HEADER_BYTES, 0) == self._header_bytes:
            return self.read_page(self._page_one_frame_number)
        return None

    def reset_used_wal_bytes(self) -> None:
        """Reset `used_wal_bytes` to 0 after a complete checkpoint.

        The next commit sets it to that commit's end offset.
        """
        self.used_wal_bytes = 0

    def release_memory(self) -> None:
        """Drop the cached frames. The descriptor stays open, because other threads may call `read_page` at any time."""
        self._recent_frames = _RecentFrames(1, b"")

    def close(self) -> None:
        """Close the reader's file descriptor for the `-wal` file. SQLite's own descriptor is not affected."""
        fd = self._fd
        self._fd = -1
        self._recent_frames = _RecentFrames(1, b"")
        if fd >= 0:
            os.close(fd)

    def _load_header(self) -> None:
        if self._fd < 0:
            self._fd = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
        raw = self._read(WAL_HEADER_BYTES, 0)
        if raw != self._header_bytes:
            self._header = WalHeader.decode(raw)
            self._header_bytes = raw
            self._recent_frames = _RecentFrames(1, b"")
            self._committed_frame_count = 0
            self._committed_end_offset = WAL_HEADER_BYTES
            self._page_one_frame_number = 0

    def _read(self, size: int, offset: int) -> bytes:
        try:
            return os.pread(self._fd, size, offset)
        except OSError as error:
            if error.errno == errno.EBADF:  # another thread has closed the file
                raise
            raise Unreadable(
                "the primary's SQLite WAL file", str(self._path), error.strerror or ""
            ) from error
