"""Overwrites the log chunks of deleted databases with zeros, in place, in a follower's journal files.

No other byte moves, so scrubbing needs no free space and does not depend on the compaction of other logs. The header of
a scrubbed record stays valid. Recovery therefore attributes the invalid payload to the deleted database alone, and
ignores it. That also holds for a payload that a crash has left partly overwritten.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Collection, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final
from zlib import crc32

from raylite.actors.follower import segment as segments
from raylite.actors.follower.journal import Journal
from raylite.actors.follower.quarantine import list_quarantined_segments
from raylite.actors.follower.records import (
    MAX_DATABASE_ID_BYTES,
    RECORD_HEADER_BYTES,
    RECORD_MAGIC,
    SEGMENT_SALT_BYTES,
    RecordHeader,
    RecordKind,
    decode_record_header,
)
from raylite.actors.follower.segment import FIRST_RECORD_OFFSET, WINDOW_BYTES
from raylite.actors.storage.files import FileSystem
from raylite.protocol.errors import UnsupportedVersion
from raylite.runtime.platform import threads
from raylite.runtime.platform.machine import describe_exception

_BYTES_PER_FSYNC: Final = 2 << 20
"""The amount that is overwritten between two fsyncs. It bounds the delay of other databases' commits."""
_OFFSET_BITS: Final = 32
_OFFSET_MASK: Final = (1 << _OFFSET_BITS) - 1


class JournalScrubber:
    """Scrubs an open journal and its quarantine. Only one call may run at a time.

    Each file is scanned once. Later calls read only the records of the databases that they scrub.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._indexes: dict[Path, _ChunkIndex] = {}

    async def scrub(
        self, databases: Collection[str], other_journals: Sequence[Path] = (), *, trusts_zeros: bool = False
    ) -> list[str]:
        """Durably overwrite the chunks of these databases, and return a message for each file where that failed.

        Args:
            databases: Databases whose deletion the journal has recorded.
            other_journals: The directories of journals that no follower uses, which are scrubbed too.
            trusts_zeros: Skip the chunks that read as zeros. After a failed fsync, the disk may still hold them.

        Raises:
            StorageFailed: The journal is broken.
        """
        journal = self._journal
        # Without the mark, recovery could take a scrubbed record for a torn write, and drop all later records.
        journal.write_sync_mark()
        newest_number, newest_end = journal.newest_segment_number, journal.fsynced_offset
        newest = segments.segment_path(journal.directory, newest_number)
        paths = await threads.run_in_thread(self._list_files, newest_number, other_journals)
        self._indexes = {
            one: self._indexes.get(one) or _ChunkIndex(journal.file_system, one) for one in paths
        }
        wanted = frozenset(databases)
        hashes = frozenset(map(_hash_of, wanted))
        failures: list[str] = []
        for path, index in self._indexes.items():
            try:
                end = newest_end if path == newest else None
                for batch in await threads.run_in_thread(index.find_ranges, wanted, hashes, end):
                    await self._overwrite(index, batch, trusts_zeros=trusts_zeros)
                index.forget_unattributed_ranges()
            except FileNotFoundError:  # the journal has deleted the segment meanwhile
                continue
            except OSError as error:
                failures.append(f"{path}: {describe_exception(error, str(path))}")
            except UnsupportedVersion as error:
                failures.append(f"{path}: {error.summary}")
        return failures

    def _list_files(self, newest: int, other_journals: Sequence[Path]) -> list[Path]:
        files = self._journal.file_system
        paths: list[Path] = []
        for directory in (self._journal.directory, *other_journals):
            with suppress(FileNotFoundError):
                paths += (
                    segments.segment_path(directory, number)
                    for number in segments.list_segment_numbers(files, directory)
                    if number <= newest or directory != self._journal.directory
                )
            paths += list_quarantined_segments(files, directory)
        return paths

    async def _overwrite(self, index: _ChunkIndex, ranges: Sequence[range], *, trusts_zeros: bool) -> None:
        journal = self._journal
        files = journal.file_system

        def write_zeros() -> None:
            for one in ranges:
                if trusts_zeros:
                    segments.zero_nonzero_windows(files, descriptor, one)
                else:
                    files.pwrite(descriptor, bytes(len(one)), one.start)

        with _opened(files, index.path) as descriptor:
            await threads.run_in_thread(write_zeros)
            if index.path == segments.segment_path(journal.directory, journal.newest_segment_number):
                journal.sync()  # a failure must break the journal, because it can lose the appended records too
            else:
                await threads.run_in_thread(files.fdatasync, descriptor)


class _ChunkIndex:
    """The offsets of one segment file's chunk records, by database. It takes 8 bytes for each. All methods block.

    Bytes outside of valid records, such as a torn write, can belong to any database, so they are overwritten too.
    """

    def __init__(self, files: FileSystem, path: Path) -> None:
        self.path = path
        self._file_system = files
        self._salt: bytes | None = None
        self._keys = array("Q")  # sorted: the hash of a database id, then the record's offset
        self._scanned_offset = FIRST_RECORD_OFFSET
        self._is_complete = False
        self._unattributed_ranges: list[range] = []

    def find_ranges(
        self, databases: frozenset[str], hashes: frozenset[int], end: int | None
    ) -> list[list[range]]:
        """Return the byte ranges to overwrite, in batches. `end` limits the scan of a file that is still written."""
        if not self._is_complete:
            self._scan(end)
        ranges = [*self._unattributed_ranges]
        if offsets := sorted(self._offsets_with(hashes)):
            with _opened(self._file_system, self.path) as descriptor:
                size = self._file_system.size(descriptor)
                for offset in offsets:
                    head = self._read_header(descriptor, offset)
                    if head is None:  # it was damaged after the scan
                        ranges.append(range(offset, self._find_next_record(descriptor, offset, end or size)))
                    elif head.database_id in databases:
                        ranges.append(range(head.payload_offset, min(head.end_offset, size)))
        return _split_into_batches(ranges)

    def forget_unattributed_ranges(self) -> None:
        """Record that the ranges which `find_ranges` has returned are durably overwritten."""
        self._unattributed_ranges = []

    def _offsets_with(self, hashes: frozenset[int]) -> Iterator[int]:
        keys = self._keys
        if len(hashes) > len(keys):
            yield from (key & _OFFSET_MASK for key in keys if key >> _OFFSET_BITS in hashes)
            return
        for one in hashes:
            first, end = (bisect_left(keys, bound << _OFFSET_BITS) for bound in (one, one + 1))
            yield from (key & _OFFSET_MASK for key in keys[first:end])

    def _scan(self, limit: int | None) -> None:
        files = self._file_system
        keys: list[int] = []
        unattributed: list[range] = []
        with _opened(files, self.path) as descriptor:
            end = files.size(descriptor) if limit is None else limit
            self._salt = self._salt or segments.decode_salt(files.pread(descriptor, FIRST_RECORD_OFFSET, 0))
            offset = self._scanned_offset
            while offset < end:
                if head := self._read_header(descriptor, offset):
                    if head.kind == RecordKind.CHUNK:
                        keys.append(_hash_of(head.database_id) << _OFFSET_BITS | offset)
                    offset = head.end_offset
                else:
                    start, offset = offset, self._find_next_record(descriptor, offset, end)
                    unattributed += segments.find_nonzero_windows(files, descriptor, range(start, offset))
            if (
                limit is None
            ):  # an earlier process may have truncated or overwritten such bytes without an fsync
                files.fdatasync(descriptor)
        self._keys = array("Q", sorted([*self._keys, *keys]))
        self._unattributed_ranges += unattributed
        self._scanned_offset = offset
        self._is_complete = limit is None

    def _read_header(self, descriptor: int, offset: int) -> RecordHeader | None:
        """Return the header of the record at `offset`. If the segment's header is corrupt, a record gives the salt."""
        data = self._file_system.pread(descriptor, RECORD_HEADER_BYTES + MAX_DATABASE_ID_BYTES, offset)
        salt = self._salt or data[len(RECORD_MAGIC) :][:SEGMENT_SALT_BYTES]
        if head := decode_record_header(memoryview(data), 0, offset, salt):
            self._salt = salt
        return head

    def _find_next_record(self, descriptor: int, after: int, end: int) -> int:
        """Return the offset of the first valid record header after the offset `after`, or `end`."""
        marker = RECORD_MAGIC + (self._salt or b"")
        for start in range(after + 1, end, WINDOW_BYTES):
            data = self._file_system.pread(descriptor, min(WINDOW_BYTES + len(marker), end - start), start)
            found = -1
            while (found := data.find(marker, found + 1)) >= 0:
                if self._read_header(descriptor, start + found):
                    return start + found
        return end


def _hash_of(database: str) -> int:
    return crc32(database.encode())


def _split_into_batches(ranges: Sequence[range]) -> list[list[range]]:
    batches: list[list[range]] = []
    size = _BYTES_PER_FSYNC
    for one in ranges:
        if size >= _BYTES_PER_FSYNC:
            batches.append([])
            size = 0
        batches[-1].append(one)
        size += len(one)
    return batches


@contextmanager
def _opened(files: FileSystem, path: Path) -> Generator[int]:
    descriptor = files.open(path)
    try:
        yield descriptor
    finally:
        files.close(descriptor)
