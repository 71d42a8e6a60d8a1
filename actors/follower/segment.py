"""The segment files of a follower's journal. Each is preallocated, and filled once from front to back.

The header is stored twice, in the first two blocks. It is durable before the file gets its name. By then the previous
segment is fsynced up to the end offset in this header, and data beyond that offset is ignored. Therefore only the
newest segment can have a torn tail. Files are never reused, so no stale data can follow the end.

Header layout, big-endian (docs/internals/formats.md): magic, version, salt, segment number; the previous segment's
number, end offset and database count; this segment's fsynced offset and database count at creation; checksum.
"""

from __future__ import annotations

import re
import struct
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from raylite.actors.core.log_index import JournalRecordLocation
from raylite.actors.follower.ownership import SEGMENT_FILE_SUFFIX
from raylite.actors.follower.records import (
    CHECKSUM_STRUCT,
    RECORD_KINDS_WITHOUT_FSYNC,
    SEGMENT_SALT_BYTES,
    SYNC_MARK_RECORD,
    EncodedRecordFields,
    RecordEncoder,
)
from raylite.actors.storage.files import FileSystem, is_disk_full, translate_disk_full
from raylite.protocol.errors import StorageFull
from raylite.protocol.limits import JOURNAL_ZERO_FILL_AHEAD_BYTES
from raylite.protocol.versions import check_stored_format_version

_HEADER_VERSION = 1
_HEADER_MAGIC = b"RLJS"
DISK_BLOCK_BYTES = 4096
WINDOW_BYTES = 256 << 10
"""The size of the reads that search a segment file."""
_SYNC_MARK_BYTES = SYNC_MARK_RECORD.size_bytes
FIRST_RECORD_OFFSET = 2 * DISK_BLOCK_BYTES
"""The offset of the first record in a segment, after the two copies of the header."""
_HEADER_STRUCT = struct.Struct(f">4sB3x{SEGMENT_SALT_BYTES}sQQIIII")
_PREALLOCATED_FILE_NAME = "spare"
_FILE_NAME_PATTERN = re.compile(rf"([0-9a-f]{{16}}){re.escape(SEGMENT_FILE_SUFFIX)}")


class SegmentHeader(msgspec.Struct, frozen=True):
    """A segment header. `previous_segment_number` is the number of the previous segment, or 0 for the first segment."""

    number: int
    salt: bytes
    previous_segment_number: int = 0
    previous_segment_end_offset: int = 0
    previous_segment_database_count: int = 0
    fsynced_offset: int = FIRST_RECORD_OFFSET
    database_count_in_segment: int = 0


def encode_header(header: SegmentHeader) -> bytes:
    """Return the first two blocks of a segment, each with a copy of the header."""
    fixed = _HEADER_STRUCT.pack(
        _HEADER_MAGIC, _HEADER_VERSION, header.salt, header.number, header.previous_segment_number,
        header.previous_segment_end_offset,
        header.previous_segment_database_count, header.fsynced_offset, header.database_count_in_segment,
    )  # fmt: skip
    return (fixed + CHECKSUM_STRUCT.pack(zlib.crc32(fixed))).ljust(DISK_BLOCK_BYTES, b"\0") * 2


def decode_header(data: bytes, number: int) -> SegmentHeader | None:
    """Decode the header of segment `number` from its first two blocks. Return None if both copies are corrupt."""
    for start in (0, DISK_BLOCK_BYTES):
        header = _decode_header_copy(data[start : start + DISK_BLOCK_BYTES])
        if header is not None and header.number == number:
            return header
    return None


def decode_salt(data: bytes) -> bytes | None:
    """Return the salt in the first two blocks of a segment of any number, or None if both copies are corrupt."""
    header = _decode_header_copy(data[:DISK_BLOCK_BYTES]) or _decode_header_copy(data[DISK_BLOCK_BYTES:])
    return header.salt if header else None


def _decode_header_copy(block: bytes) -> SegmentHeader | None:
    if (
        len(block) < _HEADER_STRUCT.size + CHECKSUM_STRUCT.size
        or block[: len(_HEADER_MAGIC)] != _HEADER_MAGIC
    ):
        return None
    (checksum,) = CHECKSUM_STRUCT.unpack_from(block, _HEADER_STRUCT.size)
    if checksum != zlib.crc32(block[: _HEADER_STRUCT.size]):
        return None
    _, version, salt, number, previous, end, databases, synced, own = _HEADER_STRUCT.unpack_from(block)
    check_stored_format_version(f"journal segment {number}", version, _HEADER_VERSION)
    return SegmentHeader(number, salt, previous, end, databases, synced, own)


def segment_path(directory: Path, number: int) -> Path:
    """Return the path of the segment file with this number."""
    return directory / f"{number:016x}{SEGMENT_FILE_SUFFIX}"


def list_segment_numbers(files: FileSystem, directory: Path) -> list[int]:
    """Return the numbers of the segments in a directory, in ascending order."""
    found = map(_FILE_NAME_PATTERN.fullmatch, files.list_directory(directory))
    return sorted(int(match[1], 16) for match in found if match is not None)


class WritableSegment:
    """The segment that is being written. Only one thread may use it.

    `end_of_records_needing_fsync` is the end offset of the last record that requires an fsync.
    `fsynced_offset <= end_offset <= capacity_bytes` always holds, and there is always space for a sync mark after the
    last record.
    """

    def __init__(
        self, files: FileSystem, descriptor: int, header: SegmentHeader, databases: set[bytes]
    ) -> None:
        self._file_system = files
        self._descriptor = descriptor
        self._database_ids = databases
        self.header = header
        self.capacity_bytes = files.size(descriptor)
        self.end_offset = self.fsynced_offset = self.end_of_records_needing_fsync = header.fsynced_offset
        self._recorded_fsync_offset = self._durable_fsync_offset = header.fsynced_offset
        self._written_offset = self.end_offset
        self._unwritten: RecordEncoder | None = None
        self._zero_filled_end = min(self.end_offset + JOURNAL_ZERO_FILL_AHEAD_BYTES, self.capacity_bytes)

    @property
    def needs_sync_mark(self) -> bool:
        """Whether some fsynced records lack a durable sync mark, a later record which proves that they were fsynced."""
        return min(self.end_of_records_needing_fsync, self.fsynced_offset) > self._durable_fsync_offset

    @property
    def database_count_in_segment(self) -> int:
        """The number of databases that have records in this segment."""
        return len(self._database_ids)

    def has_space_for(self, size: int) -> bool:
        """Return whether `size` bytes of records fit, together with the record that later marks them as fsynced."""
        return self.end_offset + size + _SYNC_MARK_BYTES <= self.capacity_bytes

    def append(
        self, records: Sequence[EncodedRecordFields], *, flush: bool = True
    ) -> list[JournalRecordLocation]:
        """Add records, which must fit. After an error the segment must not be written to."""
        if (encoder := self._unwritten) is None:
            encoder = self._unwritten = RecordEncoder(
                self.header.number, self.header.salt, self.end_offset, self.fsynced_offset, self._database_ids
            )
        locations = []
        for record in records:
            locations.append(encoder.add(record))
            if record.kind not in RECORD_KINDS_WITHOUT_FSYNC:
                self.end_of_records_needing_fsync = encoder.end_offset
        self.end_offset = encoder.end_offset
        if flush:
            self.flush()
        return locations

    def flush(self) -> None:
        """Write the added records with one system call. After an error the segment must not be written to."""
        if (encoder := self._unwritten) is None:
            return
        self._unwritten = None
        start, end = self._written_offset, self.end_offset
        ahead = 0  # zeros to write after the records: none while the next records will overwrite zeros anyway
        if end > self._zero_filled_end and end - start < JOURNAL_ZERO_FILL_AHEAD_BYTES:
            ahead = min(JOURNAL_ZERO_FILL_AHEAD_BYTES, self.capacity_bytes - end)
        self._file_system.pwrite(self._descriptor, encoder.to_bytes(zeros=ahead), start)
        self._zero_filled_end = max(self._zero_filled_end, end + ahead)
        self._written_offset = end
        self._recorded_fsync_offset = self.fsynced_offset

    def sync(self) -> None:
        """Make all added records durable. After an error the segment must not be written to."""
        self.flush()
        self._file_system.fdatasync(self._descriptor)
        self.fsynced_offset = self.end_offset
        self._durable_fsync_offset = self._recorded_fsync_offset

    def close(self) -> None:
        """Close the segment file without an fsync."""
        self._file_system.close(self._descriptor)


def create(
    files: FileSystem, directory: Path, header: SegmentHeader, body: bytes, sizes: Sequence[int]
) -> int:
    """Durably create a segment file that starts with the encoded records `body`, and return its descriptor.

    It atomically replaces any segment with the same number. `sizes` lists the sizes to preallocate, which are tried in
    order until one fits on the disk. If none does, this raises `StorageFull` and changes nothing.
    """
    with translate_disk_full(directory):
        descriptor = files.open(directory / _PREALLOCATED_FILE_NAME, create=True)
        try:
            _allocate_first_size_that_fits(files, descriptor, sizes)
            files.pwrite(descriptor, encode_header(header) + body, 0)
            _zero_fill_ahead_of_writes(files, descriptor, header.fsynced_offset)
            files.fdatasync(descriptor)
            files.rename(directory / _PREALLOCATED_FILE_NAME, segment_path(directory, header.number))
        except OSError:
            files.close(descriptor)
            raise
    files.sync_directory(directory)
    return descriptor


def preallocate_next_segment(files: FileSystem, directory: Path, size: int) -> bool:
    """Preallocate the file for the next segment. Return False if there is no space."""
    with suppress(StorageFull), translate_disk_full(directory):
        descriptor = files.open(directory / _PREALLOCATED_FILE_NAME, create=True)
        try:
            _allocate_first_size_that_fits(files, descriptor, [size])
        finally:
            files.close(descriptor)
        return True
    return False


def clear_preallocated_segment(files: FileSystem, directory: Path) -> None:
    """Overwrite the records that an interrupted `create` may have left in the next segment's file."""
    if _PREALLOCATED_FILE_NAME in files.list_directory(directory):
        descriptor = files.open(directory / _PREALLOCATED_FILE_NAME)
        try:
            with translate_disk_full(directory):
                zero_nonzero_windows(files, descriptor, range(files.size(descriptor)))
        finally:
            files.close(descriptor)


def find_nonzero_windows(files: FileSystem, descriptor: int, offsets: range) -> Iterator[range]:
    """Yield the parts of a file's byte range, each of at most `WINDOW_BYTES`, that hold more than zeros."""
    for start in offsets[::WINDOW_BYTES]:
        data = files.pread(descriptor, min(WINDOW_BYTES, offsets.stop - start), start)
        if data != bytes(len(data)):
            yield range(start, start + len(data))


def zero_nonzero_windows(files: FileSystem, descriptor: int, offsets: range) -> None:
    """Make a file's byte range read as zeros, without writing the parts that already do."""
    for window in find_nonzero_windows(files, descriptor, offsets):
        files.pwrite(descriptor, bytes(len(window)), window.start)


def _allocate_first_size_that_fits(files: FileSystem, descriptor: int, sizes: Sequence[int]) -> None:
    for size in sizes:
        try:
            files.allocate(descriptor, size)
        except OSError as error:
            files.truncate(descriptor, 0)
            if not is_disk_full(error) or size == sizes[-1]:
                raise
        else:
            return


def _zero_fill_ahead_of_writes(files: FileSystem, descriptor: int, end: int) -> None:
    """Zero-fill up to `JOURNAL_ZERO_FILL_AHEAD_BYTES` of a preallocated segment file, from the offset `end`.

    This speeds up later appends, because an fsync is slower for blocks that have never been written.
    """
    ahead = min(JOURNAL_ZERO_FILL_AHEAD_BYTES, files.size(descriptor) - end)
    if ahead > 0:
        files.pwrite(descriptor, bytes(ahead), end)
