"""A follower's journal: the promises and log chunks of all its databases, in one sequence of segment files.

One thread writes and fsyncs, and any thread may read. The next `open` recovers every fsynced record, or detects
its loss. In that case it discards the logs of the affected databases and keeps the others.

After a failed write or fsync the journal is permanently broken and its process must exit, because only the next start
can tell what the disk holds. A full disk is not such a failure: space is reserved before anything is written, so no
change is left half done.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import groupby
from pathlib import Path

from raylite.actors.core.log_index import JournalRecordLocation
from raylite.actors.follower import checkpoint as log_checkpoint
from raylite.actors.follower import quarantine
from raylite.actors.follower import segment as segments
from raylite.actors.follower.checkpoint import (
    EncodedJournalCheckpoint,
    JournalCheckpoint,
)
from raylite.actors.follower.ownership import JournalOwner, claim_journal_directory
from raylite.actors.follower.records import (
    ENCODED_LOG_POSITION_BYTES,
    SEGMENT_SALT_BYTES,
    SYNC_MARK_RECORD,
    JournalRecord,
    RecordKind,
    decode_record_header,
    encode_record_fields,
)
from raylite.actors.follower.recovered_log import RecoveredLog
from raylite.actors.follower.recovery import (
    JournalRecovery,
    SegmentToCreate,
)
from raylite.actors.follower.segment import FIRST_RECORD_OFFSET, SegmentHeader, WritableSegment
from raylite.actors.storage.files import FileSystem, RealFileSystem
from raylite.protocol.errors import Corrupt, StorageFailed, StorageFull
from raylite.protocol.limits import DIRECTORY_LOCK_WAIT_SECONDS, FIRST_SEGMENT_BYTES, SEGMENT_BYTES
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime, describe_exception

SEGMENT_TO_RESERVED_SPACE_RATIO = 64
"""The last 1/64 of a journal segment is reserved for small writes and compaction, in case the disk fills up."""
MAX_WRITE_BYTES_ON_FULL_DISK = 1024
"""The largest batch of records that may use the space which each segment reserves for a full disk."""


def new_segment_salt() -> bytes:
    """Return a random salt for a new journal segment. Its records carry the salt, which tells them from stale data."""
    return machine.current_machine.secure_random_bytes(SEGMENT_SALT_BYTES)


class Journal:
    """A follower's append-only log on disk, stored in segment files and shared by all of its databases.

    Attributes:
        recovered_logs: The state of each database when the journal was opened, by id. All of it is durable.
        oldest_segment_number: The number of the oldest segment.
        newest_segment_number: The number of the segment that is being written.
        has_disk_space: False if the latest attempt to allocate the next segment failed for lack of space.
        fsync_count: The number of calls to `sync` so far.
        total_fsync_seconds: The total duration of those calls.
    """

    def __init__(
        self,
        files: FileSystem,
        directory: Path,
        *,
        lock: int,
        recovery: JournalRecovery,
        current: WritableSegment,
        segment_bytes: int,
        salt: Callable[[], bytes],
    ) -> None:
        self.recovered_logs: dict[str, RecoveredLog] = recovery.recovered_logs
        self.oldest_segment_number = min(recovery.salts_by_segment)
        self.file_system = files
        self.directory = directory
        self._lock_descriptor = lock
        self._salts_by_segment = recovery.salts_by_segment
        self._current_segment = current
        self._segment_bytes = segment_bytes
        self._make_segment_salt = salt
        self.newest_segment_number = current.header.number
        self.has_disk_space = True
        self._is_next_preallocated = self._is_combining = False
        self._failure_reason = ""
        self.fsync_count = 0
        self.total_fsync_seconds = 0.0

    @classmethod
    def open(
        cls,
        directory: Path,
        owner: JournalOwner,
        files: FileSystem | None = None,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        lock_seconds: float = DIRECTORY_LOCK_WAIT_SECONDS,
        salt: Callable[[], bytes] = new_segment_salt,
    ) -> Journal:
        """Open the journal in this directory, or create an empty one. This blocks while it reads all segments.

        Raises:
            Unreachable: Another process holds the directory's lock.
            ForeignDirectory: The directory belongs to another follower.
            StorageFull: There is no space even to rewrite the records that may not have been fsynced.
            UnsupportedVersion: Some part has an unknown version. Nothing has been changed.
            OSError: The disk failed.
        """
        files = files or RealFileSystem()
        recovery = JournalRecovery()
        with ExitStack() as undo:
            lock = claim_journal_directory(files, directory, owner, lock_seconds)
            undo.callback(files.close, lock)
            new_segment = recovery.run(
                files, directory, segments.list_segment_numbers(files, directory), salt()
            )
            log_checkpoint.remove_segments(files, directory, recovery.superseded_segment_paths)
            if new_segment.previous_segment_number:
                _truncate_previous_segment(files, directory, new_segment)
            if recovery.found_corruption:  # before the new segment records that logs are discarded
                quarantine.quarantine_journal_files(files, directory)
            segments.clear_preallocated_segment(files, directory)
            current = _create_segment_after_recovery(
                files,
                directory,
                new_segment,
                _segment_bytes_after(new_segment.previous_segment_end_offset, segment_bytes),
            )
            log_checkpoint.preallocate_next_checkpoint(files, directory)
            undo.pop_all()
        return cls(
            files,
            directory,
            lock=lock,
            recovery=recovery,
            current=current,
            segment_bytes=segment_bytes,
            salt=salt,
        )

    @property
    def has_unsynced_records(self) -> bool:
        """Whether a record that must be durable has been written since the last fsync.

        Records of the commit position do not count, because they may safely be lost.
        """
        return self._current_segment.end_of_records_needing_fsync > self._current_segment.fsynced_offset

    @property
    def needs_sync_mark(self) -> bool:
        """Whether the latest fsynced records lack a sync mark, a later record which proves that they were durable.

        Without one, recovery would mistake their corruption for a torn write.
        """
        return self._current_segment.needs_sync_mark

    @property
    def fsynced_offset(self) -> int:
        """The offset in the newest segment up to which its records are durable."""
        return self._current_segment.fsynced_offset

    def reserve_space(self, size: int, *, for_compaction: bool = False) -> None:
        """Make sure that records totalling `size` bytes fit, by starting a new segment if necessary.

        On a full disk, the end of the segment is reserved for two uses. Small records, such as promises and commit
        positions, let databases still be taken over and read. Records `for_compaction` free space.

        Raises:
            StorageFull: The records do not fit. Nothing has been changed.
            StorageFailed: The journal is broken.
        """
        if self._failure_reason:
            raise StorageFailed(str(self.directory), self._failure_reason)
        kept = (
            self._current_segment.capacity_bytes // SEGMENT_TO_RESERVED_SPACE_RATIO
            if size > MAX_WRITE_BYTES_ON_FULL_DISK and not for_compaction
            else 0
        )
        if size and not self._current_segment.has_space_for(size + kept):
            with self._mark_broken_on_error("journal write failed"):
                try:
                    self._rotate_segment(
                        max(
                            self._next_segment_bytes, FIRST_RECORD_OFFSET + size + SYNC_MARK_RECORD.size_bytes
                        )
                    )
                except StorageFull:
                    self.has_disk_space = False
                    raise

    def retire_newest_segment(self) -> None:
        """Continue in a new segment, so that the current one can be deleted although it is not full.

        Does nothing if the segment is empty, if an older one must be deleted first, or if the disk is full.
        """
        old = self._current_segment
        if old.database_count_in_segment and self.oldest_segment_number == self.newest_segment_number:
            with suppress(StorageFull), self._mark_broken_on_error("journal write failed"):
                self._rotate_segment(_segment_bytes_after(old.end_offset, self._segment_bytes))

    def write(self, records: Sequence[JournalRecord]) -> list[JournalRecordLocation]:
        """Append records and return their locations.

        They are durable after the next `sync`.

        Raises `StorageFull` if they do not fit, and `StorageFailed` if the journal is broken.
        """
        parts = [*map(encode_record_fields, records)]
        size = 0
        for one in parts:
            size += one.size_bytes
        if not self._current_segment.has_space_for(size):
            self.reserve_space(size)
        if self._failure_reason:
            raise StorageFailed(str(self.directory), self._failure_reason)
        try:
            return self._current_segment.append(parts, flush=not self._is_combining) if parts else []
        except OSError as error:
            raise self._mark_broken("journal write failed", error) from error

    @contextmanager
    def combine_writes(self) -> Generator[None]:
        """Write the block's records with one system call at its end. They cannot be read before that."""
        self._is_combining = True
        try:
            yield
        finally:
            self._is_combining = False
        try:
            self._current_segment.flush()
        except OSError as error:
            raise self._mark_broken("journal write failed", error) from error

    def sync(self) -> None:
        """Make everything written durable. A failure raises `StorageFailed` and breaks the journal permanently."""
        if self._failure_reason:
            raise StorageFailed(str(self.directory), self._failure_reason)
        began = boottime()
        try:
            self._current_segment.sync()
        except OSError as error:
            raise self._mark_broken("journal fsync failed", error) from error
        self.fsync_count += 1
        self.total_fsync_seconds += boottime() - began

    def write_sync_mark(self) -> None:
        """Fsync the pending records, then durably append a sync mark: a record proving that they were fsynced.

        Recovery can then tell corruption of those records from a torn write. Records of the commit position
        may safely be lost, so they alone cause no fsync and no mark.
        """
        with self._mark_broken_on_error("journal write or fsync failed"):
            if self.has_unsynced_records:
                self._current_segment.sync()  # a mark covers only earlier fsyncs, and there is space for just one
            if self.needs_sync_mark:
                self._current_segment.append([SYNC_MARK_RECORD])
                self._current_segment.sync()

    def preallocate_segment_if_needed(self) -> None:
        """Preallocate the next segment if the current one is nearly full. Otherwise this is cheap.

        `has_disk_space` tells whether the allocation succeeded. After a failure, every call tries again.
        """
        if not self._is_next_preallocated and (self._is_segment_nearly_full or not self.has_disk_space):
            with self._mark_broken_on_error("journal preallocation failed"):
                self._is_next_preallocated = segments.preallocate_next_segment(
                    self.file_system, self.directory, self._next_segment_bytes
                )
            self.has_disk_space = self._is_next_preallocated

    @property
    def _is_segment_nearly_full(self) -> bool:
        return (
            self._current_segment.capacity_bytes - self._current_segment.end_offset
            < self._next_segment_bytes // 4
        )

    @property
    def _next_segment_bytes(self) -> int:
        return _segment_bytes_after(self._current_segment.capacity_bytes, self._segment_bytes)

    def read_chunks(
        self, locations: Sequence[JournalRecordLocation], seconds: float = math.inf
    ) -> list[bytes]:
        """Return the encoded chunks at these locations. Raise `Corrupt` if any differs from what was written.

        After `seconds`, return the chunks that have been read so far, which is at least one.
        """
        deadline = boottime() + seconds
        found: list[bytes] = []
        for segment_number, group in groupby(locations, key=lambda location: location.segment_number):
            with self._open_segment_file(segment_number) as descriptor:
                for location in group:
                    found.append(self._read_chunk_record(descriptor, location))
                    if boottime() >= deadline:
                        return found
        return found

    def delete_segments(self, checkpoint: JournalCheckpoint | EncodedJournalCheckpoint) -> None:
        """Write the checkpoint file and delete the segments that it replaces. This is cheap if there are none.

        The checkpoint needs space too. If `StorageFull` is raised, nothing has changed.
        """
        old = range(self.oldest_segment_number, checkpoint.first_kept_segment_number)
        if not old:
            return
        with self._mark_broken_on_error("journal compaction failed"):
            log_checkpoint.write(self.file_system, self.directory, checkpoint)
            paths = [
                segments.segment_path(self.directory, number)
                for number in old
                if number in self._salts_by_segment
            ]
            log_checkpoint.remove_segments(self.file_system, self.directory, paths)
            log_checkpoint.preallocate_next_checkpoint(self.file_system, self.directory)
        self.oldest_segment_number = checkpoint.first_kept_segment_number

    def close(self) -> None:
        """Fsync the journal, record in it that it was fsynced, and unlock its directory.

        No method may be called afterwards.
        """
        try:
            if not self._failure_reason:
                self.write_sync_mark()
        finally:
            self._current_segment.close()
            self.file_system.close(self._lock_descriptor)

    def _rotate_segment(self, capacity_bytes: int) -> None:
        """Continue in a new segment. The old one is fsynced first, so it can never have a torn tail."""
        old = self._current_segment
        if old.fsynced_offset < old.end_offset:
            old.sync()
        header = SegmentHeader(
            old.header.number + 1,
            self._make_segment_salt(),
            old.header.number,
            old.end_offset,
            old.database_count_in_segment,
        )
        self._is_next_preallocated = False
        descriptor = segments.create(self.file_system, self.directory, header, b"", [capacity_bytes])
        self._salts_by_segment[header.number] = header.salt
        self._current_segment = WritableSegment(self.file_system, descriptor, header, set())
        self.newest_segment_number = header.number
        self.has_disk_space = True
        old.close()

    def _read_chunk_record(self, descriptor: int, location: JournalRecordLocation) -> bytes:
        data = memoryview(self.file_system.pread(descriptor, location.size_bytes, location.offset))
        head = decode_record_header(data, 0, location.offset, self._salts_by_segment[location.segment_number])
        if head is None or head.kind != RecordKind.CHUNK or head.end_offset - head.start_offset != len(data):
            raise _corrupt_record_error(location, "invalid record header")
        payload = data[head.payload_offset - head.start_offset :]
        if zlib.crc32(payload) != head.payload_checksum:
            raise _corrupt_record_error(location, "checksum mismatch")
        return bytes(payload[ENCODED_LOG_POSITION_BYTES:])

    @contextmanager
    def _open_segment_file(self, segment: int) -> Generator[int]:
        try:
            descriptor = self.file_system.open(segments.segment_path(self.directory, segment))
        except FileNotFoundError as error:
            raise Corrupt("a follower's journal", f"segment {segment}", "segment file is missing") from error
        try:
            yield descriptor
        except OSError as error:
            raise Corrupt(
                "a follower's journal", f"segment {segment}", f"read failed: {describe_exception(error)}"
            ) from error
        finally:
            self.file_system.close(descriptor)

    @contextmanager
    def _mark_broken_on_error(self, what: str) -> Generator[None]:
        if self._failure_reason:
            raise StorageFailed(str(self.directory), self._failure_reason)
        try:
            yield
        except OSError as error:
            raise self._mark_broken(what, error) from error

    def _mark_broken(self, what: str, error: OSError) -> StorageFailed:
        """Mark the journal as unusable after an I/O error, and return the `StorageFailed` to raise.

        Only recovery at the next start can tell which writes reached the disk.
        """
        self._failure_reason = f"{what}: {describe_exception(error)}"
        return StorageFailed(str(self.directory), self._failure_reason)


def _segment_bytes_after(previous_bytes: int, max_bytes: int) -> int:
    """Return the size of a new segment. Sizes double, so that a journal with few writes takes little space."""
    return min(max(2 * previous_bytes, FIRST_SEGMENT_BYTES), max_bytes)


def _corrupt_record_error(location: JournalRecordLocation, reason: str) -> Corrupt:
    return Corrupt(
        "a follower's journal", f"segment {location.segment_number} offset {location.offset}", reason
    )


def _create_segment_after_recovery(
    files: FileSystem, directory: Path, new_segment: SegmentToCreate, segment_bytes: int
) -> WritableSegment:
    """Durably create and return the segment that the journal writes to after recovery.

    If `segment_bytes` do not fit on the disk, it is smaller, so that the journal can still open for reads.
    """
    least = FIRST_RECORD_OFFSET + len(new_segment.encoded_records)
    sizes = [segment_bytes >> shift for shift in range(0, 12, 2) if segment_bytes >> shift > least]
    descriptor = segments.create(
        files, directory, new_segment.header, new_segment.encoded_records, [*sizes, least]
    )
    return WritableSegment(files, descriptor, new_segment.header, set(new_segment.database_ids))


def _truncate_previous_segment(files: FileSystem, directory: Path, new_segment: SegmentToCreate) -> None:
    """Free the preallocated space after the last valid record of the previous segment, which is now read-only."""
    descriptor = files.open(segments.segment_path(directory, new_segment.previous_segment_number))
    try:
        files.truncate(descriptor, new_segment.previous_segment_end_offset)
    finally:
        files.close(descriptor)
