"""Journal recovery: rebuilds each database's log at startup, detects corruption and rewrites the unsynced tail.

The fsynced offset of the newest segment separates corruption from a torn tail. Everything before that offset was once
durable, so an invalid record there is corruption: the logs of the affected databases are discarded, and the others are
kept.

After that offset, the journal ends at the first invalid record, because an unsynced batch can reach the disk in any
order. The valid records up to there may exist only in the page cache, even after a failed fsync. They are therefore
copied into a new segment and fsynced with it.
"""

from __future__ import annotations

import errno
import zlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import msgspec

from raylite.actors.core.log_effects import StoreLogDiscarded, StoreLogTruncation
from raylite.actors.core.log_index import JournalRecordLocation
from raylite.actors.follower import checkpoint as log_checkpoint
from raylite.actors.follower.records import (
    RECORD_MAGIC,
    EncodedRecordFields,
    JournalRecord,
    RecordEncoder,
    RecordHeader,
    RecordKind,
    check_supported_format,
    decode_record_header,
    encode_record_fields,
)
from raylite.actors.follower.recovered_log import RecoveredLog
from raylite.actors.follower.segment import (
    DISK_BLOCK_BYTES,
    FIRST_RECORD_OFFSET,
    SegmentHeader,
    decode_header,
    segment_path,
)
from raylite.actors.storage.files import FileSystem
from raylite.protocol import limits
from raylite.protocol.errors import Corrupt


class SegmentToCreate(msgspec.Struct, frozen=True):
    """The segment that must be created to finish recovery.

    Attributes:
        encoded_records: The segment's first records, encoded.
        database_ids: The ids of the databases in those records.
        previous_segment_number: The number of the newest existing segment, or 0 if there is none or it is unreadable.
        previous_segment_end_offset: The offset at which the valid records of that segment end.
    """

    header: SegmentHeader
    encoded_records: bytes
    database_ids: frozenset[bytes]
    previous_segment_number: int = 0
    previous_segment_end_offset: int = 0


class JournalRecovery:
    """Replays a journal's segments in order, without writing anything.

    Attributes:
        recovered_logs: The recovered state of every database in the journal, by id.
        salts_by_segment: The salt of each segment, by segment number.
        superseded_segment_paths: The segment files that the checkpoint has replaced.
        found_corruption: Whether a file is unreadable, or a log is discarded that no earlier start had discarded.
    """

    def __init__(self) -> None:
        self.recovered_logs: dict[str, RecoveredLog] = {}
        self.salts_by_segment: dict[int, bytes] = {}
        self.superseded_segment_paths: list[Path] = []
        self.found_corruption = False

    def run(self, files: FileSystem, directory: Path, numbers: Sequence[int], salt: bytes) -> SegmentToCreate:
        """Replay the checkpoint and all segments, and return the new segment that the caller must create.

        That segment must be durable before `recovered_logs` is used. Raises `UnsupportedVersion` for anything that is
        intact but has an unknown version.
        """
        checkpoint = log_checkpoint.read(files, directory)
        if checkpoint is not None:
            self.recovered_logs = {
                entry.database_id: RecoveredLog.from_checkpoint(entry)
                for entry in checkpoint.database_entries
            }
            self.superseded_segment_paths = [
                segment_path(directory, number)
                for number in numbers
                if number < checkpoint.first_kept_segment_number
            ]
            numbers = numbers[len(self.superseded_segment_paths) :]
        elif log_checkpoint.CHECKPOINT_FILE_NAME in files.list_directory(directory):
            self.found_corruption = True
        new_segment = self._replay_segments(
            files, directory, numbers, salt, checkpoint.first_kept_segment_number if checkpoint else 1
        )
        self.found_corruption |= any(
            state.is_discarded_as_corrupt and not state.is_discard_recorded
            for state in self.recovered_logs.values()
        )
        return new_segment

    def _replay_segments(
        self, files: FileSystem, directory: Path, numbers: Sequence[int], salt: bytes, first: int
    ) -> SegmentToCreate:
        headers = [read_segment_header(files, directory, number) for number in numbers]
        newest: ScannedSegment | None = None
        for before, number, header, following in zip(
            [first - 1, *numbers], numbers, headers, [*headers[1:], None], strict=False
        ):
            if header is not None and header.previous_segment_number != before:
                # A segment before this one is missing.
                self._discard_logs_as_corrupt(list(self.recovered_logs))
            adjacent = following is not None and following.previous_segment_number == number
            newest = scan_segment(files, directory, number, following if adjacent else None)
            self._replay_segment(newest)
            for state in self.recovered_logs.values():
                state.evict_index_before_segment(number - limits.JOURNAL_SEGMENTS_INDEXED_IN_MEMORY + 1)
        return (
            self._plan_first_segment(salt, first) if newest is None else self._plan_next_segment(newest, salt)
        )

    def _plan_first_segment(self, salt: bytes, first: int) -> SegmentToCreate:
        self._discard_logs_as_corrupt(list(self.recovered_logs))
        self.salts_by_segment[first] = salt
        return SegmentToCreate(SegmentHeader(first, salt, first - 1), b"", frozenset())

    def _replay_segment(self, scanned: ScannedSegment) -> None:
        """Apply a segment's records that were certainly fsynced, then discard the logs with corrupt records."""
        if scanned.header is None:
            self.found_corruption = True
            self._discard_logs_as_corrupt(list(self.recovered_logs))
            return
        self.salts_by_segment[scanned.segment_number] = scanned.header.salt
        lost: set[str] = set()
        for item in scanned.records_and_invalid_ranges:
            if item.start_offset >= scanned.fsynced_offset:
                break
            if isinstance(item, InvalidByteRange):
                lost |= self._databases_affected_by_corruption(item, scanned)
            elif item.header.kind != RecordKind.SYNC_MARK:
                location = JournalRecordLocation(
                    scanned.segment_number, item.start_offset, item.header.end_offset - item.start_offset
                )
                self._replay_record(item, location, lost)
        self._discard_logs_as_corrupt(lost)

    def _databases_affected_by_corruption(
        self, bad: InvalidByteRange, scanned: ScannedSegment
    ) -> frozenset[str]:
        """Return the databases whose records the invalid bytes may have held.

        Without a valid record header, that is every database in the segment.
        """
        if bad.database_id is not None:
            return frozenset((bad.database_id,))
        if scanned.database_count_in_segment > len(scanned.seen_database_ids):
            self.found_corruption = True  # even if no other record names the affected database
            # Some database has no valid record here, and it could be any.
            return scanned.seen_database_ids.union(self.recovered_logs)
        return scanned.seen_database_ids

    def _replay_record(self, item: ValidRecord, location: JournalRecordLocation, lost: set[str]) -> None:
        database_id = item.header.database_id
        if item.header.kind == RecordKind.DATABASE_DELETED:
            lost.discard(database_id)
        if database_id in lost:
            return
        try:
            self._get_or_create_log(database_id).replay_record(item.header.kind, item.payload, location)
        except Corrupt:
            lost.add(database_id)

    def _plan_next_segment(self, scanned: ScannedSegment, salt: bytes) -> SegmentToCreate:
        header = _next_segment_header(scanned, salt)
        self.salts_by_segment[header.number] = salt
        databases: set[bytes] = set()
        encoder = RecordEncoder(header.number, salt, FIRST_RECORD_OFFSET, FIRST_RECORD_OFFSET, databases)
        lost: set[str] = set()
        for item in scanned.valid_unsynced_records:
            if item.header.kind != RecordKind.SYNC_MARK:
                kind = RecordKind(item.header.kind)
                database_id = item.header.database_id.encode()
                self._replay_record(
                    item, encoder.add(EncodedRecordFields(kind, database_id, b"", item.payload)), lost
                )
        self._discard_logs_as_corrupt(lost)
        self._finish_log_replays(encoder)
        header = msgspec.structs.replace(
            header, fsynced_offset=encoder.end_offset, database_count_in_segment=len(databases)
        )
        last = scanned.segment_number if scanned.header is not None else 0
        return SegmentToCreate(
            header, encoder.to_bytes(), frozenset(databases), last, scanned.valid_end_offset
        )

    def _finish_log_replays(self, encoder: RecordEncoder) -> None:
        """End the replay of each log, and truncate its last entry if that is incomplete.

        Adds a journal record to `encoder` for each truncation, and for each log newly discarded as corrupt.
        """
        for state in self.recovered_logs.values():
            state.finish_replay()
            tail = state.stored_log.log_index.last_entry_position
            if state.last_chunk_position != tail:
                cut = StoreLogTruncation(tail)
                state.apply_change(
                    cut, encoder.add(encode_record_fields(JournalRecord(state.database_id, cut)))
                )
            if state.is_discarded_as_corrupt and not state.is_discard_recorded:
                encoder.add(encode_record_fields(JournalRecord(state.database_id, StoreLogDiscarded())))

    def _get_or_create_log(self, database_id: str) -> RecoveredLog:
        state = self.recovered_logs.get(database_id)
        if state is None:
            state = self.recovered_logs[database_id] = RecoveredLog(database_id)
        return state

    def _discard_logs_as_corrupt(self, databases: Iterable[str]) -> None:
        for database_id in databases:
            self._get_or_create_log(database_id).discard_as_corrupt()


def _next_segment_header(scanned: ScannedSegment, salt: bytes) -> SegmentHeader:
    """Return the header for the segment that recovery creates after the newest one, `scanned`.

    If no record of `scanned` was fsynced, the new segment takes its number and replaces it.
    """
    old = scanned.header
    if old is not None and scanned.fsynced_offset == FIRST_RECORD_OFFSET:
        return msgspec.structs.replace(
            old, salt=salt, fsynced_offset=FIRST_RECORD_OFFSET, database_count_in_segment=0
        )
    return SegmentHeader(
        scanned.segment_number + 1,
        salt,
        scanned.segment_number,
        scanned.fsynced_offset,
        scanned.database_count_in_segment,
    )


class ValidRecord(msgspec.Struct, frozen=True, gc=False):
    """A journal record whose header and payload checksums are both valid."""

    header: RecordHeader
    payload: memoryview

    @property
    def start_offset(self) -> int:
        return self.header.start_offset


class InvalidByteRange(msgspec.Struct, frozen=True, gc=False):
    """A range of a segment that is not a valid record. `database_id` is set if the record's header is valid."""

    start_offset: int
    end_offset: int
    database_id: str | None = None


class ScannedSegment(msgspec.Struct, frozen=True):
    """The contents of one segment.

    Attributes:
        header: The segment header, or None if it is corrupt. No records are read in that case.
        fsynced_offset: Everything before this offset was once fsynced.
        database_count_in_segment: The number of databases that have had records in the segment.
        seen_database_ids: The databases named by the valid record headers.
    """

    segment_number: int
    header: SegmentHeader | None
    records_and_invalid_ranges: Sequence[ValidRecord | InvalidByteRange]
    fsynced_offset: int
    database_count_in_segment: int
    seen_database_ids: frozenset[str]

    @property
    def valid_unsynced_records(self) -> Sequence[ValidRecord]:
        """The records that may not have been fsynced, up to the first invalid one."""
        tail: list[ValidRecord] = []
        for item in self.records_and_invalid_ranges:
            if item.start_offset >= self.fsynced_offset:
                if isinstance(item, InvalidByteRange):
                    break
                tail.append(item)
        return tail

    @property
    def valid_end_offset(self) -> int:
        """The offset at which the segment's usable records end.

        They are the fsynced records, and those after them up to the first invalid one.
        """
        valid_unsynced_records = self.valid_unsynced_records
        return valid_unsynced_records[-1].header.end_offset if valid_unsynced_records else self.fsynced_offset


def scan_segment(
    files: FileSystem, directory: Path, number: int, following: SegmentHeader | None
) -> ScannedSegment:
    """Read and verify one segment. `following` is the next segment's header, which states where this one ends."""
    descriptor = files.open(segment_path(directory, number))
    try:
        data = _read_bad_blocks_as_zeros(files, descriptor, files.size(descriptor))
    finally:
        files.close(descriptor)
    header = decode_header(data[:FIRST_RECORD_OFFSET], number)
    if header is None:
        return ScannedSegment(number, None, (), FIRST_RECORD_OFFSET, 0, frozenset())
    end = following.previous_segment_end_offset if following else len(data)
    return _build_scanned_segment(header, list(_scan_records(data, header.salt, end)), end, following)


def read_segment_header(files: FileSystem, directory: Path, number: int) -> SegmentHeader | None:
    """Return the header of a segment, or None if it is corrupt."""
    descriptor = files.open(segment_path(directory, number))
    try:
        return decode_header(_read_bad_blocks_as_zeros(files, descriptor, FIRST_RECORD_OFFSET), number)
    finally:
        files.close(descriptor)


def _read_bad_blocks_as_zeros(files: FileSystem, descriptor: int, size: int) -> bytes:
    """Return the first `size` bytes of a file. Unreadable blocks become zeros, which fail their checksums later."""
    try:
        return files.pread(descriptor, size, 0)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
    return b"".join(
        _read_block_or_zeros(files, descriptor, min(DISK_BLOCK_BYTES, size - offset), offset)
        for offset in range(0, size, DISK_BLOCK_BYTES)
    )


def _read_block_or_zeros(files: FileSystem, descriptor: int, size: int, offset: int) -> bytes:
    try:
        return files.pread(descriptor, size, offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return bytes(size)


def _build_scanned_segment(
    header: SegmentHeader,
    found: list[tuple[ValidRecord | InvalidByteRange, RecordHeader | None]],
    end: int,
    following: SegmentHeader | None,
) -> ScannedSegment:
    heads = [head for _, head in found if head is not None]
    synced = (
        end if following else max((header.fsynced_offset, *(head.segment_fsynced_offset for head in heads)))
    )
    counts = (header.database_count_in_segment, *(head.database_count_in_segment for head in heads))
    databases = max(counts if following is None else (following.previous_segment_database_count, *counts))
    seen = frozenset(head.database_id for head in heads if head.database_id)
    return ScannedSegment(header.number, header, [item for item, _ in found], synced, databases, seen)


def _scan_records(
    data: bytes, salt: bytes, end: int
) -> Iterator[tuple[ValidRecord | InvalidByteRange, RecordHeader | None]]:
    """Yield a segment's valid records and invalid ranges up to `end`, each with its header if that is valid."""
    view = memoryview(data)
    offset = FIRST_RECORD_OFFSET
    while offset < end:
        head = decode_record_header(view, offset, offset, salt)
        if head is None:
            start = offset
            offset = _find_next_valid_header(data, view, offset + 1, salt, end)
            yield InvalidByteRange(start, offset), None
        else:
            offset = min(head.end_offset, end)
            yield _verify_record(view, head, end), head


def _verify_record(view: memoryview, head: RecordHeader, end: int) -> ValidRecord | InvalidByteRange:
    payload = view[head.payload_offset : head.end_offset]
    if head.end_offset <= min(end, len(view)) and zlib.crc32(payload) == head.payload_checksum:
        check_supported_format(head.kind, payload)
        return ValidRecord(head, payload)
    return InvalidByteRange(head.start_offset, min(head.end_offset, end), head.database_id)


def _find_next_valid_header(data: bytes, view: memoryview, offset: int, salt: bytes, end: int) -> int:
    """Return the offset of the next record with a valid header, or `end` if there is none."""
    marker = RECORD_MAGIC + salt
    while (offset := data.find(marker, offset, end)) >= 0:
        if decode_record_header(view, offset, offset, salt) is not None:
            return offset
        offset += 1
    return end
