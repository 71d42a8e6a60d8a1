"""Appends frames to a `-wal` file and its WAL-index as a SQLite writer does, and publishes them in a separate step.

SQLite's WAL recovery accepts every complete transaction that it finds. To hide uncommitted entries from it,
an entry's first frame is written with a zeroed 24-byte header until the entry is published, which ends the
chain of checksums there. Readers never look at frame headers.
"""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from raylite.actors.storage.files import WalFileOperations
from raylite.actors.storage.wal_checksums import fill_frame_checksums
from raylite.actors.storage.wal_format import (
    FRAME_BYTES,
    FRAME_HEADER_BYTES,
    ByteOrder,
    Checksum,
    WalHeader,
    frame_offset,
    native_byte_order,
)
from raylite.actors.storage.wal_index import WalIndex, WalIndexHeader
from raylite.protocol.errors import Corrupt
from raylite.runtime.platform import machine


class WalPosition(msgspec.Struct, frozen=True):
    """A position in the WAL: the number of frames up to it, and the running checksum of the last one."""

    frame_count: int
    checksum: Checksum


class AppendedFrames(msgspec.Struct, frozen=True):
    """The range of WAL frames that one call of `WalAppender.append` wrote.

    `deferred_first_frame_header` is the first frame's real header if zeros were written in its place to hide an
    uncommitted entry from WAL recovery. Otherwise it is empty.
    """

    start_position: WalPosition
    end_position: WalPosition
    deferred_first_frame_header: bytes


class WalAppender:
    """Appends frames to a `-wal` file and WAL-index. Only one thread uses it, under SQLite's write lock.

    `end_position` is the position after all appended frames, and `visible_end_position` is the position after the
    visible frames. The frames between them are in the file and in the index. A failed `append` changes neither
    position.
    """

    def __init__(
        self, wal: Path, index: WalIndex, medium: WalFileOperations, *, continues: bool = False
    ) -> None:
        """Open a WAL that SQLite has created. It must be empty unless `continues` is set."""
        self._file_operations = medium
        self._wal_index = index
        self._fd = os.open(wal, os.O_RDWR | os.O_CLOEXEC)
        self._checksum_byte_order: ByteOrder = native_byte_order()
        self._checkpoint_sequence = 0
        header = self._published_header = index.read_header()
        self._salts = header.salts
        self.visible_end_position = WalPosition(header.committed_frame_count, header.last_frame_checksum)
        self.end_position = self.visible_end_position
        try:
            if continues and header.committed_frame_count:
                index.reserve_space_for_frames(header.committed_frame_count)
                index.truncate(header.committed_frame_count)
            else:
                self._start_empty_wal(header)
        except BaseException:
            self.close()
            raise

    @property
    def size_bytes(self) -> int:
        """The size of the WAL in bytes, up to the last appended frame."""
        return frame_offset(self.end_position.frame_count + 1)

    def detect_wal_restart(self) -> bool:
        """Return whether SQLite has restarted the WAL. If so, continue from its empty state, with its new salts."""
        header = self._wal_index.read_header()
        if header == self._published_header:
            return False
        self._start_empty_wal(header)
        return True

    def _start_empty_wal(self, header: WalIndexHeader) -> None:
        if header.committed_frame_count:
            raise Corrupt(
                "a SQLite WAL file",
                f"{header.committed_frame_count} frames",
                "another SQLite connection wrote to the replica's WAL",
            )
        self._salts = header.salts if any(header.salts) else machine.current_machine.secure_random_bytes(8)
        encoded, start = WalHeader(self._checksum_byte_order, self._checkpoint_sequence, self._salts).encode()
        self._file_operations.write(self._fd, encoded, 0)
        self._checkpoint_sequence += 1
        self._published_header = header
        self.visible_end_position = self.end_position = WalPosition(0, start)

    def append(self, frames: bytearray, *, starts_entry: bool) -> AppendedFrames:
        """Append frames to the WAL, invisibly to readers, and return their range.

        Their page number and commit fields must be set. `starts_entry` says that they begin a log entry. The
        first frame's header is then zeros until `write_deferred_frame_header`, so that WAL recovery ignores
        the uncommitted entry.
        """
        start = self.end_position
        count = len(frames) // FRAME_BYTES
        pages = [int.from_bytes(frames[at : at + 4]) for at in range(0, len(frames), FRAME_BYTES)]
        total = fill_frame_checksums(frames, self._salts, start.checksum, self._checksum_byte_order)
        withheld_header = bytes(frames[:FRAME_HEADER_BYTES]) if starts_entry else b""
        frames[: len(withheld_header)] = bytes(len(withheld_header))
        self._file_operations.write(self._fd, frames, frame_offset(start.frame_count + 1))
        self._wal_index.reserve_space_for_frames(start.frame_count + count)
        for frame, page in enumerate(pages, start.frame_count + 1):
            self._wal_index.add_frame(frame, page)
        self.end_position = WalPosition(start.frame_count + count, total)
        return AppendedFrames(start, self.end_position, withheld_header)

    def write_deferred_frame_header(self, written: AppendedFrames) -> None:
        """Write the real header of an entry's first frame, after which WAL recovery may accept the entry."""
        if written.deferred_first_frame_header:
            self._file_operations.write(
                self._fd,
                written.deferred_first_frame_header,
                frame_offset(written.start_position.frame_count + 1),
            )

    def publish_frames(self, end_position: WalPosition, database_pages: int) -> None:
        """Make the frames up to `end_position` visible to readers.

        `end_position` must be the end of a log entry, and all frame headers that `append` zeroed must have been
        written.
        """
        header = WalIndexHeader(
            self._published_header.change_counter + 1,
            end_position.frame_count,
            database_pages,
            end_position.checksum,
            self._salts,
        )
        self._wal_index.publish_header(header)
        self._published_header = header
        self.visible_end_position = end_position

    def truncate(self, end_position: WalPosition) -> None:
        """Discard the WAL frames after `end_position`, which must not be visible to readers yet."""
        assert end_position.frame_count >= self.visible_end_position.frame_count, (
            "readers may use what is published"
        )
        self._wal_index.truncate(end_position.frame_count)
        self.end_position = end_position

    def read_back_frames(self, written: AppendedFrames) -> bytearray:
        """Read back appended WAL frames. They differ from the caller's original frames only in salts and checksums."""
        size = (written.end_position.frame_count - written.start_position.frame_count) * FRAME_BYTES
        frames = bytearray(os.pread(self._fd, size, frame_offset(written.start_position.frame_count + 1)))
        frames[: len(written.deferred_first_frame_header)] = written.deferred_first_frame_header
        return frames

    def close(self) -> None:
        """Close the descriptor of `-wal`, on which SQLite has no locks."""
        fd = self._fd
        self._fd = -1
        if fd >= 0:
            os.close(fd)
