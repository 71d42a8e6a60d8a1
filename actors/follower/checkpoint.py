"""The journal checkpoint, which preserves each database's state from segments that have been deleted.

A segment can be deleted once it holds nothing that is needed except such state, which is first written to the
checkpoint, durably and atomically. The checkpoint describes the moment when it is written, but the remaining segments
may hold older records. Each entry therefore names the record at which the replay of its database resumes.
"""

from __future__ import annotations

import enum
import struct
import zlib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import msgspec

from raylite.actors.core.log import StoredLog
from raylite.actors.storage.files import FileSystem, translate_disk_full
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Corrupt, StorageFull
from raylite.protocol.quorum import Members
from raylite.protocol.replication.log_base import LogBase
from raylite.protocol.versions import check_stored_format_version

CHECKPOINT_FILE_NAME = "checkpoint"
_TEMPORARY_FILE_NAME = "checkpoint.new"
_CHECKPOINT_FILE_MAGIC = b"RLJC"
_CHECKPOINT_FORMAT_VERSION = 1
_FILE_HEADER_STRUCT = struct.Struct(">4sB3xI")
_PREALLOCATION_MARGIN_BYTES = 64 << 10
"""The space that is reserved for the next checkpoint, in addition to twice the size of the current one."""


class ReplayStartRecord(enum.IntEnum):
    """The journal record at which recovery starts to replay a database's log after loading a checkpoint.

    OLDEST_REMAINING_RECORD: The database's first record in the segments that were not deleted.
    FOLLOWER_JOINED_RECORD: The record that created the log on this follower.
    LOG_BASE_RECORD: The record of the log's base, the position up to which the log is compacted.
    """

    OLDEST_REMAINING_RECORD = 0
    FOLLOWER_JOINED_RECORD = 1
    LOG_BASE_RECORD = 2


class DatabaseCheckpointEntry(msgspec.Struct, frozen=True, array_like=True):
    """One database's state in a journal checkpoint.

    Until the log has an initial membership, `members` is None and `base_position` is the start of an empty log.
    """

    database_id: str
    incarnation: str
    promised_epoch: int
    base_position: Bookmark
    members: Members | None
    epoch_table: tuple[tuple[int, int], ...]
    log_base_unix_time_us: int
    replay_start_record: ReplayStartRecord
    is_discarded_as_corrupt: bool
    is_database_deleted: bool

    @property
    def log_base(self) -> LogBase | None:
        """The entry after which the log starts, with the membership and epochs up to that entry.

        None if the log has no membership yet, in which case it starts at the database's first entry.
        """
        return (
            LogBase(self.base_position, self.members, self.epoch_table, self.log_base_unix_time_us)
            if self.members
            else None
        )


class PersistentLogState(Protocol):
    """The part of a follower's state for one database that the journal stores."""

    database_id: str
    incarnation: str
    stored_log: StoredLog
    is_discarded_as_corrupt: bool
    is_database_deleted: bool

    @property
    def promised_epoch(self) -> int:
        """The highest epoch that the follower has promised."""


def make_checkpoint_entry(state: PersistentLogState, first: int) -> DatabaseCheckpointEntry:
    """Return the checkpoint entry for one database's log. `first` is the oldest journal segment that is kept.

    No chunk of the log may be in an older segment.
    """
    stored = state.stored_log
    awaited = ReplayStartRecord.OLDEST_REMAINING_RECORD
    if stored.segment_recording_log_creation >= first:
        awaited = ReplayStartRecord.FOLLOWER_JOINED_RECORD
    elif stored.segment_recording_log_start >= first and not state.is_discarded_as_corrupt:
        awaited = ReplayStartRecord.LOG_BASE_RECORD
    start = stored.log_start_with_metadata
    position = stored.base_position
    members = start.members if start else None
    epochs, time_us = (start.epoch_table, start.entry_unix_time_us) if start else ((), 0)
    return DatabaseCheckpointEntry(
        state.database_id, state.incarnation, state.promised_epoch, position, members, epochs, time_us, awaited,
        state.is_discarded_as_corrupt, state.is_database_deleted,
    )  # fmt: skip


def make_deleted_database_entry(database_id: str) -> DatabaseCheckpointEntry:
    """Return the checkpoint entry of a deleted database, which records only that it stays deleted."""
    return DatabaseCheckpointEntry(
        database_id,
        "",
        0,
        empty_log_bookmark(database_id),
        None,
        (),
        0,
        ReplayStartRecord.OLDEST_REMAINING_RECORD,
        False,
        True,
    )


class JournalCheckpoint(msgspec.Struct, frozen=True, array_like=True):
    """The contents of the checkpoint file.

    Journal segments below `first_kept_segment_number` are deleted, or about to be.
    """

    first_kept_segment_number: int
    database_entries: tuple[DatabaseCheckpointEntry, ...]


class EncodedJournalCheckpoint(msgspec.Struct, frozen=True, array_like=True):
    """A `JournalCheckpoint` whose entries are already encoded. Both are stored as the same bytes."""

    first_kept_segment_number: int
    database_entries: list[msgspec.Raw]


class JournalCheckpointBuilder:
    """Builds journal checkpoints incrementally, encoding again only the entries of logs that have changed."""

    def __init__(self) -> None:
        self._encoded_entries: dict[str, msgspec.Raw] = {}
        self._changed_logs: dict[str, PersistentLogState] = {}

    def mark_log_changed(self, state: PersistentLogState) -> None:
        """Record that this log has changed, so that its entry is encoded again."""
        self._changed_logs[state.database_id] = state

    def mark_database_deleted(self, database_id: str) -> None:
        """Replace a database's entry with a tombstone."""
        self._changed_logs.pop(database_id, None)
        self._encode_entry(make_deleted_database_entry(database_id))

    def build(self, first: int) -> EncodedJournalCheckpoint:
        """Return a checkpoint that replaces the journal segments before number `first`, which must never decrease."""
        changed = self._changed_logs
        self._changed_logs = {}
        for state in changed.values():
            entry = make_checkpoint_entry(state, first)
            self._encode_entry(entry)
            # The awaited record may be gone by the next checkpoint.
            if entry.replay_start_record is not ReplayStartRecord.OLDEST_REMAINING_RECORD:
                self.mark_log_changed(state)
        return EncodedJournalCheckpoint(first, [*self._encoded_entries.values()])

    def _encode_entry(self, entry: DatabaseCheckpointEntry) -> None:
        self._encoded_entries[entry.database_id] = msgspec.Raw(msgspec.msgpack.encode(entry))


def write(
    files: FileSystem, directory: Path, checkpoint: JournalCheckpoint | EncodedJournalCheckpoint
) -> None:
    """Replace the checkpoint file durably and atomically. If `StorageFull` is raised, nothing has changed."""
    data = encode(checkpoint)
    with translate_disk_full(directory):
        descriptor = files.open(directory / _TEMPORARY_FILE_NAME, create=True)
        try:
            # Overwrite before truncating: another process could take the preallocated space once it is freed.
            files.pwrite(descriptor, data, 0)
            files.truncate(descriptor, len(data))
            files.fdatasync(descriptor)
        finally:
            files.close(descriptor)
        files.rename(directory / _TEMPORARY_FILE_NAME, directory / CHECKPOINT_FILE_NAME)
    files.sync_directory(directory)


def preallocate_next_checkpoint(files: FileSystem, directory: Path) -> None:
    """Preallocate disk space for the next checkpoint file, if possible.

    Journal segments can be deleted only after a checkpoint, so writing one must work on a full disk.
    """
    size = _PREALLOCATION_MARGIN_BYTES
    if CHECKPOINT_FILE_NAME in files.list_directory(directory):
        descriptor = files.open(directory / CHECKPOINT_FILE_NAME)
        size += 2 * files.size(descriptor)
        files.close(descriptor)
    descriptor = files.open(directory / _TEMPORARY_FILE_NAME, create=True)
    try:
        with suppress(StorageFull), translate_disk_full(directory):
            files.allocate(descriptor, size)
    finally:
        files.close(descriptor)


def read(files: FileSystem, directory: Path) -> JournalCheckpoint | None:
    """Return the checkpoint, or None if it is missing or corrupt.

    Without a checkpoint, the follower behaves as if it had never joined the databases that only the checkpoint listed.
    """
    if CHECKPOINT_FILE_NAME not in files.list_directory(directory):
        return None
    descriptor = files.open(directory / CHECKPOINT_FILE_NAME)
    try:
        return decode(files.pread(descriptor, files.size(descriptor), 0))
    except (OSError, Corrupt):
        return None
    finally:
        files.close(descriptor)


def encode(checkpoint: JournalCheckpoint | EncodedJournalCheckpoint) -> bytes:
    """Return the contents of the checkpoint file, with its header."""
    payload = msgspec.msgpack.encode(checkpoint)
    return (
        _FILE_HEADER_STRUCT.pack(
            _CHECKPOINT_FILE_MAGIC, _CHECKPOINT_FORMAT_VERSION, _checksum(_CHECKPOINT_FORMAT_VERSION, payload)
        )
        + payload
    )


def _checksum(version: int, payload: bytes) -> int:
    """Return a CRC-32 of the payload and version, so that a corrupt version is not taken for a newer format.

    The version seeds the CRC. Version 1 gives the seed 0, as its files have the payload's plain CRC-32.
    """
    return zlib.crc32(payload, version ^ 1)


def decode(data: bytes) -> JournalCheckpoint:
    """Decode a journal checkpoint file.

    Raises `Corrupt` if it is invalid, and `UnsupportedVersion` if its format version is unknown.
    """
    if len(data) < _FILE_HEADER_STRUCT.size:
        raise Corrupt(
            "the checkpoint file of a follower's journal", "header", f"file is truncated ({len(data)} bytes)"
        )
    magic, version, checksum = _FILE_HEADER_STRUCT.unpack_from(data)
    payload = data[_FILE_HEADER_STRUCT.size :]
    if magic != _CHECKPOINT_FILE_MAGIC or _checksum(version, payload) != checksum:
        raise Corrupt(
            "the checkpoint file of a follower's journal",
            "header",
            "unexpected magic number or checksum mismatch",
        )
    check_stored_format_version("a journal checkpoint", version, _CHECKPOINT_FORMAT_VERSION)
    try:
        return msgspec.msgpack.decode(payload, type=JournalCheckpoint)
    except (ValueError, RecursionError) as error:
        raise Corrupt(
            "the checkpoint file of a follower's journal", "payload", "the contents cannot be decoded"
        ) from error


def remove_segments(files: FileSystem, directory: Path, paths: Iterable[Path]) -> None:
    """Durably delete the segment files that a durable checkpoint has superseded."""
    gone = list(paths)
    for path in gone:
        files.unlink(path)
    if gone:
        files.sync_directory(directory)
