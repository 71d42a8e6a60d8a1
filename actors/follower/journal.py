"""A follower's journal: the promises and log chunks of all its databases, in one sequence of segment files.

One thread writes and fsyncs, and any thread may read. The next `open` recovers every fsynced record, or detects
its loss. In that case it discards the logs of the affected databases and keeps the others.

After a failed write or fsync the journal is permanently broken and its process must exit, because only the next start
can tell what the disk holds. A full disk is not such a failure: space is reserved before anything is written, so no
change is left half done.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import groupby
from pathlib import Path

from raylite.actors.core.log import StoredLog, UnindexedRange
from raylite.actors.core.log_index import RecordLocation
from raylite.actors.follower import checkpoint as log_checkpoint
from raylite.actors.follower import quarantine
from raylite.actors.follower import segment as segments
from raylite.actors.follower.checkpoint import (
    Checkpoint,
    CheckpointEntry,
    EncodedCheckpoint,
    ReplayStartRecord,
)
from raylite.actors.follower.ownership import JournalOwner, claim
from raylite.actors.follower.records import (
    POSITION_BYTES,
    SALT_BYTES,
    SYNCED,
    JournalRecord,
    RecordKind,
    decode_record_header,
    encode_record_fields,
)
from raylite.actors.follower.recovered_log import RecoveredLog
from raylite.actors.follower.recovery import (
    JournalRecovery,
    NewSegment,
    ValidRecord,
    read_header,
    scan_segment,
)
from raylite.actors.follower.segment import FIRST_RECORD_OFFSET, OpenSegment, SegmentHeader
from raylite.actors.platform import machine
from raylite.actors.platform.machine import boottime, describe_cause
from raylite.actors.storage.files import FileSystem, RealFileSystem
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Corrupt, StorageFailed, StorageFull
from raylite.policies.limits import DIRECTORY_LOCK_SECONDS, SEGMENT_BYTES

SEGMENT_RESERVE_DIVISOR = 64
"""Reserves the last 1/64 of a segment for small batches and compaction, in case the disk fills up."""
SMALL_BATCH_BYTES = 1024
"""The largest batch of records that may use the space which each segment reserves for a full disk."""


def new_salt() -> bytes:
    """Return a random salt for a new segment."""
    return machine.here.token(SALT_BYTES)


class Journal:
    """A follower's append-only log on disk, stored in segment files and shared by all of its databases.

    Attributes:
        recovered: The state of each database when the journal was opened, by id. All of it is durable.
        oldest_segment: The number of the oldest segment.
        newest_segment: The number of the segment that is being written.
        has_space: False if the latest attempt to allocate the next segment failed for lack of space.
        syncs: The number of calls to `sync` so far.
        sync_seconds: The total duration of those calls.
    """

    def __init__(
        self,
        files: FileSystem,
        directory: Path,
        *,
        lock: int,
        recovery: JournalRecovery,
        current: OpenSegment,
        segment_bytes: int,
        salt: Callable[[], bytes],
    ) -> None:
        self.recovered: dict[str, RecoveredLog] = recovery.states
        self.oldest_segment = min(recovery.salts_by_segment)
        self._files, self._directory, self._lock = files, directory, lock
        self._salts, self._current = recovery.salts_by_segment, current
        self._segment_bytes, self._make_salt = segment_bytes, salt
        self.newest_segment, self.has_space = current.header.number, True
        self._prepared = False
        self._last_scanned_range: tuple[UnindexedRange, StoredLog] | None = None
        self._failure_reason = ""
        self.syncs, self.sync_seconds = 0, 0.0

    @classmethod
    def open(
        cls,
        directory: Path,
        owner: JournalOwner,
        files: FileSystem | None = None,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        lock_seconds: float = DIRECTORY_LOCK_SECONDS,
        salt: Callable[[], bytes] = new_salt,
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
            lock = claim(files, directory, owner, lock_seconds)
            undo.callback(files.close, lock)
            new_segment = recovery.run(files, directory, segments.numbers(files, directory), salt())
            log_checkpoint.remove_segments(files, directory, recovery.superseded_segment_paths)
            if new_segment.last:
                _free_unused_space(files, directory, new_segment)
            if recovery.found_corruption:  # before the new segment records that logs are discarded
                quarantine.quarantine_journal_files(files, directory)
            current = _create_first_segment(files, directory, new_segment, segment_bytes)
            log_checkpoint.reserve_space(files, directory)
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
        """Whether a record that needs an fsync has been written since the last one. Commit positions need none."""
        return self._current.required_sync_offset > self._current.synced

    @property
    def needs_sync_mark(self) -> bool:
        """Whether the latest fsynced records lack a sync mark, a later record which proves that they were durable.

        Without one, recovery would mistake their corruption for a torn write.
        """
        return self._current.needs_sync_mark

    def reserve(self, size: int, *, for_compaction: bool = False) -> None:
        """Make sure that records totalling `size` bytes fit, by starting a new segment if necessary.

        On a full disk, the end of the segment is reserved for two uses. Small records, such as promises and commit
        positions, let databases still be taken over and read. Records `for_compaction` free space.

        Raises:
            StorageFull: The records do not fit. Nothing has been changed.
            StorageFailed: The journal is broken.
        """
        if self._failure_reason:
            raise StorageFailed(str(self._directory), self._failure_reason)
        kept = (
            self._current.capacity // SEGMENT_RESERVE_DIVISOR
            if size > SMALL_BATCH_BYTES and not for_compaction
            else 0
        )
        if size and not self._current.has_space_for(size + kept):
            with self._mark_broken_on_error("journal write failed"):
                self._rotate_segment(size)

    def write(self, records: Sequence[JournalRecord]) -> list[RecordLocation]:
        """Append records and return their locations. They are durable after the next `sync`. Raises like `reserve`."""
        parts = [encode_record_fields(record) for record in records]
        if not self._current.has_space_for(size := sum(one.size for one in parts)):
            self.reserve(size)
        if self._failure_reason:
            raise StorageFailed(str(self._directory), self._failure_reason)
        try:
            return self._current.append(parts) if parts else []
        except OSError as error:
            raise self._mark_broken("journal write failed", error) from error

    def sync(self) -> None:
        """Make everything written durable. A failure raises `StorageFailed` and breaks the journal permanently."""
        if self._failure_reason:
            raise StorageFailed(str(self._directory), self._failure_reason)
        began = boottime()
        try:
            self._current.sync()
        except OSError as error:
            raise self._mark_broken("journal fsync failed", error) from error
        self.syncs += 1
        self.sync_seconds += boottime() - began

    def write_sync_mark(self) -> None:
        """Fsync the pending records, then durably append a sync mark: a record which proves that they were fsynced.

        Recovery can then tell corruption of those records from a torn tail. Commit positions need no fsync.
        """
        with self._mark_broken_on_error("journal write or fsync failed"):
            if self.has_unsynced_records:
                self._current.sync()  # a mark covers only earlier fsyncs, and there is space for just one
            if self.needs_sync_mark:
                self._current.append([SYNCED])
                self._current.sync()

    def prepare(self) -> None:
        """Preallocate the next segment if the current one is nearly full. Otherwise this is cheap.

        `has_space` tells whether the allocation succeeded. After a failure, every call tries again.
        """
        if not self._prepared and (self._is_segment_nearly_full or not self.has_space):
            with self._mark_broken_on_error("journal preallocation failed"):
                self._prepared = segments.prepare(self._files, self._directory, self._segment_bytes)
            self.has_space = self._prepared

    @property
    def _is_segment_nearly_full(self) -> bool:
        return self._current.capacity - self._current.end < self._segment_bytes // 4

    def read(self, location: RecordLocation) -> bytes:
        """Return the encoded chunk at this location. Raise `Corrupt` if it differs from what was written."""
        return self.read_chunks([location])[0]

    def read_chunks(self, locations: Sequence[RecordLocation]) -> list[bytes]:
        """Return the encoded chunks at these locations. Raise `Corrupt` if any differs from what was written."""
        found: list[bytes] = []
        for segment, group in groupby(locations, key=lambda location: location.segment):
            with self._opened(segment) as descriptor:
                found += [self._read(descriptor, location) for location in group]
        return found

    def read_unindexed_chunks(
        self, database: str, part: UnindexedRange, after: Bookmark, limit: int
    ) -> list[bytes] | None:
        """Read about `limit` bytes of chunks after position `after`, from a log range that is not indexed in memory.

        Returns None if the range does not contain `after`. This scans all segments of the range, unless the previous
        call used the same range. Only one thread may call it at a time. It raises `Corrupt` like `read_chunks`.
        """
        if self._last_scanned_range is None or self._last_scanned_range[0] is not part:
            self._last_scanned_range = None
            try:
                self._last_scanned_range = part, self._scan_range(database, part)
            except FileNotFoundError as error:
                raise Corrupt(
                    "a follower's journal",
                    f"segments {part.first} to {part.last}",
                    "a segment file is missing",
                ) from error
        log = self._last_scanned_range[1]
        chosen = log.read(after, limit)
        return None if chosen is None else self.read_chunks(log.index.record_locations[chosen])

    def _scan_range(self, database: str, part: UnindexedRange) -> StoredLog:
        """Rebuild the index of a range by replaying the database's records in its segments, including truncations."""
        base, some = part.start, "an incarnation"
        state = RecoveredLog.from_checkpoint(
            CheckpointEntry(
                database, some, 0, base.position, base.members, base.epochs, base.time_us,
                ReplayStartRecord.NOTHING, False,
                False
            )
        )  # fmt: skip
        for number in range(part.first, part.last + 1):
            following = read_header(self._files, self._directory, number + 1)
            for item in scan_segment(self._files, self._directory, number, following).items:
                if isinstance(item, ValidRecord) and item.head.database == database:
                    state.replay(
                        item.head.kind,
                        item.payload,
                        RecordLocation(number, item.start, item.head.end - item.start),
                    )
        end = state.stored.index.find(part.end)
        if end is None:
            raise Corrupt(
                "a follower's log",
                f"database {database}",
                f"log entry {part.end} is missing from the journal",
            )
        state.stored.index.truncate(end)
        return state.stored

    def delete_segments(self, checkpoint: Checkpoint | EncodedCheckpoint) -> None:
        """Write the checkpoint file and delete the segments that it replaces. This is cheap if there are none.

        The checkpoint needs space too. If `StorageFull` is raised, nothing has changed.
        """
        old = range(self.oldest_segment, checkpoint.first)
        if not old:
            return
        with self._mark_broken_on_error("journal compaction failed"):
            log_checkpoint.write(self._files, self._directory, checkpoint)
            paths = [
                segments.segment_path(self._directory, number) for number in old if number in self._salts
            ]
            log_checkpoint.remove_segments(self._files, self._directory, paths)
            log_checkpoint.reserve_space(self._files, self._directory)
        self.oldest_segment = checkpoint.first

    def close(self) -> None:
        """Fsync the journal, write a sync mark and unlock the directory. No method may be called afterwards."""
        try:
            if not self._failure_reason:
                self.write_sync_mark()
        finally:
            self._current.close()
            self._files.close(self._lock)

    def _rotate_segment(self, size: int) -> None:
        """Continue in a new segment. The old one is fsynced first, so it can never have a torn tail."""
        old = self._current
        if old.synced < old.end:
            old.sync()
        header = SegmentHeader(
            old.header.number + 1, self._make_salt(), old.header.number, old.end, old.databases
        )
        needed = max(self._segment_bytes, FIRST_RECORD_OFFSET + size + SYNCED.size)
        try:
            descriptor = segments.create(self._files, self._directory, header, b"", [needed])
        except StorageFull:
            self.has_space = self._prepared = False
            raise
        self._salts[header.number] = header.salt
        self._current = OpenSegment(self._files, descriptor, header, set())
        self.newest_segment, self.has_space, self._prepared = header.number, True, False
        old.close()

    def _read(self, descriptor: int, location: RecordLocation) -> bytes:
        data = memoryview(self._files.pread(descriptor, location.size, location.offset))
        head = decode_record_header(data, 0, location.offset, self._salts[location.segment])
        if head is None or head.kind != RecordKind.CHUNK or head.end - head.start != len(data):
            raise _corrupt_record_error(location, "invalid record header")
        payload = data[head.payload - head.start :]
        if zlib.crc32(payload) != head.checksum:
            raise _corrupt_record_error(location, "checksum mismatch")
        return bytes(payload[POSITION_BYTES:])

    @contextmanager
    def _opened(self, segment: int) -> Generator[int]:
        try:
            descriptor = self._files.open(segments.segment_path(self._directory, segment))
        except FileNotFoundError as error:
            raise Corrupt("a follower's journal", f"segment {segment}", "segment file is missing") from error
        try:
            yield descriptor
        except OSError as error:
            raise Corrupt(
                "a follower's journal", f"segment {segment}", f"read failed: {describe_cause(error)}"
            ) from error
        finally:
            self._files.close(descriptor)

    @contextmanager
    def _mark_broken_on_error(self, what: str) -> Generator[None]:
        if self._failure_reason:
            raise StorageFailed(str(self._directory), self._failure_reason)
        try:
            yield
        except OSError as error:
            raise self._mark_broken(what, error) from error

    def _mark_broken(self, what: str, error: OSError) -> StorageFailed:
        """Mark the journal as unusable after an I/O error, and return the `StorageFailed` to raise.

        Only recovery at the next start can tell which writes reached the disk.
        """
        self._failure_reason = f"{what}: {describe_cause(error)}"
        return StorageFailed(str(self._directory), self._failure_reason)


def _corrupt_record_error(location: RecordLocation, reason: str) -> Corrupt:
    return Corrupt("a follower's journal", f"segment {location.segment} offset {location.offset}", reason)


def _create_first_segment(
    files: FileSystem, directory: Path, new_segment: NewSegment, segment_bytes: int
) -> OpenSegment:
    """Durably create the first segment after recovery. On a full disk it is smaller, so that reads still work."""
    least = FIRST_RECORD_OFFSET + len(new_segment.body)
    sizes = [segment_bytes >> shift for shift in range(0, 12, 2) if segment_bytes >> shift > least]
    descriptor = segments.create(files, directory, new_segment.header, new_segment.body, [*sizes, least])
    return OpenSegment(files, descriptor, new_segment.header, set(new_segment.databases))


def _free_unused_space(files: FileSystem, directory: Path, new_segment: NewSegment) -> None:
    """Free the preallocated space after the last valid record of the previous segment, which is now read-only."""
    descriptor = files.open(segments.segment_path(directory, new_segment.last))
    try:
        files.truncate(descriptor, new_segment.last_end)
    finally:
        files.close(descriptor)
