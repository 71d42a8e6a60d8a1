"""Reads the pages of each commit from SQLite's `-wal` file, where SQLite has just written them.

The WAL hook reports the number of frames after a commit. The commit's frames follow those of the previous commit, or
start at 1 if new salts in the header show that SQLite restarted the WAL. Frames past the reported number are left by
open or rolled-back transactions. Checksums are not verified, because this process has just written the frames, and
SQLite does not verify them either. Salts and commit marks are checked, which detects a count that does not match the
file. Closing the reader's descriptor drops no lock, because SQLite never locks the `-wal` file.
"""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from raylite.actors.storage.wal_format import (
    CHUNK_FRAMES,
    FRAME_BYTES,
    FRAME_HEADER,
    FRAME_HEADER_BYTES,
    HEADER_BYTES,
    PAGE_SIZE,
    WalHeader,
    frame_offset,
)
from raylite.policies.errors import (
    Corrupt,
)


class Commit(msgspec.Struct, frozen=True):
    """One committed transaction in the WAL.

    database_pages: size of the database after it; pages: (page number, frame), ascending by page number, each page
    once, with the frame of its last version; generation: the WAL's salts, while which are the same the frames last.
    """

    page_size: int
    database_pages: int
    pages: list[tuple[int, int]]
    generation: bytes


class Recent(msgspec.Struct, frozen=True):
    """Frames `first` and after, as they are in the file."""

    first: int
    data: bytes


class WalReader:
    """The commits of one `-wal` file, which one connection writes.

    `commit` belongs to that connection's thread; `read` may be called from any.
    """

    def __init__(self, path: Path) -> None:
        """The file may not exist yet; it does at the first commit."""
        self._path = path
        self._fd = -1
        self._raw: bytes = b""
        self._header = WalHeader("little", 0, b"")
        self._frames, self._end = 0, HEADER_BYTES
        self._first_page = 0
        self._recent = Recent(1, b"")
        self.size = 0

    @property
    def generation(self) -> bytes:
        """The WAL's salts: when they change, frame numbers begin anew and earlier frames are gone."""
        return self._header.salts

    def commit(self, frames: int) -> Commit:
        """What was committed since the last call. frames: as the WAL hook reported, right after the COMMIT.

        Memory is bounded by the page numbers: pages are read again with `read`. Raises `Corrupt` if the frames are
        not one transaction of this WAL; nothing more can be taken from it then.
        """
        self._load_header()
        latest: dict[int, int] = {}
        database_pages, end = 0, self._end
        for first in range(self._frames + 1, frames + 1, CHUNK_FRAMES):
            count = min(CHUNK_FRAMES, frames + 1 - first)
            data = os.pread(self._fd, count * FRAME_BYTES, end)
            if len(data) != count * FRAME_BYTES:
                raise Corrupt(
                    "the primary's SQLite WAL file", f"frame {first}", f"the file ends before frame {frames}"
                )
            end += len(data)
            self._recent = Recent(first, data)
            for frame in range(first, first + count):
                ends_before = database_pages
                page, database_pages, salts, *_ = FRAME_HEADER.unpack_from(
                    data, (frame - first) * FRAME_BYTES
                )
                if salts != self._header.salts or ends_before or not page:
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
                f"(the previous commit is at frame {self._frames})",
            )
        self._frames = frames
        self._first_page = latest.get(1, self._first_page)
        self.size = self._end = end
        pages = sorted((page, frame) for page, frame in latest.items() if page <= database_pages)
        return Commit(PAGE_SIZE, database_pages, pages, self._header.salts)

    def read(self, frame: int) -> bytes:
        """The page in a frame: what `Commit` named while the generation is the same, any page after that.

        Raises `Corrupt` if the file is shorter, OSError after `close`.
        """
        recent = self._recent
        offset = (frame - recent.first) * FRAME_BYTES + FRAME_HEADER_BYTES
        if 0 <= offset < len(recent.data):
            return recent.data[offset : offset + PAGE_SIZE]
        page = os.pread(self._fd, PAGE_SIZE, frame_offset(frame) + FRAME_HEADER_BYTES)
        if len(page) != PAGE_SIZE:
            raise Corrupt(
                "the primary's SQLite WAL file", f"frame {frame}", "the file ends before this frame"
            )
        return page

    def first_page(self) -> bytes | None:
        """Page 1 as it was last committed; None if it is in the database file. For the connection's thread."""
        if self._first_page and os.pread(self._fd, HEADER_BYTES, 0) == self._raw:
            return self.read(self._first_page)
        return None

    def checkpointed(self) -> None:
        """The WAL was copied to its end: `size` counts anew from the next commit's place in the file."""
        self.size = 0

    def release_memory(self) -> None:
        """Drop the cached frames. The descriptor stays open, because other threads may call `read` at any time."""
        self._recent = Recent(1, b"")

    def close(self) -> None:
        """Closes the reader's own descriptor."""
        fd, self._fd = self._fd, -1
        self._recent = Recent(1, b"")
        if fd >= 0:
            os.close(fd)

    def _load_header(self) -> None:
        if self._fd < 0:
            self._fd = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
        raw = os.pread(self._fd, HEADER_BYTES, 0)
        if raw != self._raw:
            self._header = WalHeader.decode(raw)
            self._raw, self._recent = raw, Recent(1, b"")
            self._frames, self._end = 0, HEADER_BYTES
            self._first_page = 0
