"""Rebuilds one database's log by replaying its journal records in order."""

from __future__ import annotations

from raylite.actors.core.log import StoredLog
from raylite.actors.core.log_effects import (
    StoreChunk,
    StoreCommitPosition,
    StoreDatabaseDeleted,
    StoreInitialMembers,
    StoreLogBase,
    StoreLogDiscarded,
    StoreLogTruncation,
    StorePromisedEpoch,
)
from raylite.actors.core.log_index import JournalRecordLocation, LogIndex
from raylite.actors.follower.checkpoint import DatabaseCheckpointEntry, ReplayStartRecord
from raylite.actors.follower.records import (
    ENCODED_LOG_POSITION_BYTES,
    JournalChange,
    RecordKind,
    StoreFollowerJoined,
    decode_journal_change,
    decode_log_position,
)
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Corrupt
from raylite.protocol.replication.chunk import parse_chunk_metadata

_LogChange = (
    StoreChunk
    | StoreCommitPosition
    | StoreLogTruncation
    | StorePromisedEpoch
    | StoreInitialMembers
    | StoreLogBase
)


class RecoveredLog:
    """The state of one database as recovered from the journal. A discarded or dropped log is always empty.

    Attributes:
        stored_log: The recovered log.
        is_discarded_as_corrupt: The log is corrupt and has been discarded.
        is_discard_recorded: The journal already records that the log was discarded.
        is_database_deleted: The journal records that the database was deleted. No other record or corruption overrides
            that.
    """

    def __init__(self, database_id: str) -> None:
        self.database_id = database_id
        self.is_database_deleted = False
        self._reset_to_empty_log("", 0)

    def _reset_to_empty_log(self, incarnation: str, segment: int) -> None:
        self.incarnation = incarnation
        self.promised_epoch = 0
        self.stored_log = StoredLog(
            LogIndex(empty_log_bookmark(self.database_id), None), join_segment=segment
        )
        self.is_discarded_as_corrupt = self.is_discard_recorded = False
        self._awaited_record = ReplayStartRecord.OLDEST_REMAINING_RECORD
        self._is_detached_from_base = False
        self._is_replay_finished = True

    @classmethod
    def from_checkpoint(cls, entry: DatabaseCheckpointEntry) -> RecoveredLog:
        """Create a database's log from its checkpoint entry, ready for the journal's records to be replayed.

        Until `finish_replay`, the log tolerates records that are older than the checkpoint. They may hold
        entries that were later truncated, and that do not lead to the checkpoint's start position.
        """
        state = cls(entry.database_id)
        state.incarnation = entry.incarnation
        state.promised_epoch = entry.promised_epoch
        state.is_discarded_as_corrupt = state.is_discard_recorded = entry.is_discarded_as_corrupt
        state.is_database_deleted = entry.is_database_deleted
        if entry.log_base:
            state.stored_log = StoredLog(LogIndex.create_starting_after(entry.log_base))
        state._awaited_record = entry.replay_start_record
        state._is_detached_from_base = True
        state._is_replay_finished = False
        return state

    def finish_replay(self) -> None:
        """End the journal replay.

        Discard the log as corrupt if a record that its checkpoint entry relies on never appeared.
        """
        if self._awaited_record is not ReplayStartRecord.OLDEST_REMAINING_RECORD:
            self.discard_as_corrupt()
        self._is_detached_from_base = False
        self._is_replay_finished = True

    @property
    def log_index(self) -> LogIndex:
        """The in-memory index of the newest part of the log."""
        return self.stored_log.log_index

    @property
    def last_chunk_position(self) -> Bookmark:
        """The position of the last chunk, whether or not it completes its entry."""
        return self.log_index.position_after_chunks(len(self.log_index.chunks))

    def evict_index_before_segment(self, segment: int) -> None:
        """Drop the committed chunks before this segment from the in-memory index.

        Does nothing until the replay has reached the position at which the checkpoint says that the log starts.
        """
        if not self._is_detached_from_base:
            self.stored_log.evict_index_before_segment(segment)

    def apply_change(self, change: JournalChange, location: JournalRecordLocation) -> None:
        """Apply to this log the change from the journal record at `location`.

        Raise `Corrupt` and change nothing if it contradicts the log, as a truncation of committed entries does.
        """
        if isinstance(change, StoreDatabaseDeleted):
            self._reset_to_empty_log(self.incarnation, self.stored_log.segment_recording_log_creation)
            self.is_database_deleted = True
        elif self.is_database_deleted:
            raise self._corruption_error(
                "the journal has a record for this database after the database was deleted"
            )
        elif isinstance(change, StoreFollowerJoined):
            self._reset_to_empty_log(change.incarnation, location.segment_number)
        elif self._awaited_record is ReplayStartRecord.FOLLOWER_JOINED_RECORD:
            pass
        elif isinstance(change, StoreLogDiscarded):
            self.discard_as_corrupt()
            self.is_discard_recorded = True
        elif not self.is_discarded_as_corrupt:
            self._apply_log_change(change, location)

    def replay_record(self, kind: int, payload: memoryview, location: JournalRecordLocation) -> None:
        """Decode and apply a record read from disk. A chunk is verified against the running digest of the log."""
        if kind != RecordKind.CHUNK:
            self.apply_change(decode_journal_change(kind, payload), location)
        elif self._awaited_record is ReplayStartRecord.FOLLOWER_JOINED_RECORD or self.is_discarded_as_corrupt:
            pass
        elif not self._is_detached_from_base or self._is_first_chunk_after_log_base(payload, location):
            encoded = payload[ENCODED_LOG_POSITION_BYTES:]
            chunk = parse_chunk_metadata(self.last_chunk_position, encoded)
            if chunk.position != decode_log_position(payload):
                raise self._corruption_error(
                    f"log entry mismatch: the record is labelled {decode_log_position(payload)}, but its contents "
                    f"give {chunk.position}"
                )
            self.apply_change(StoreChunk(chunk, b""), location)

    def discard_as_corrupt(self) -> None:
        """Discard the log as corrupt. A deleted database stays deleted."""
        if self.is_database_deleted:
            return
        self.is_discarded_as_corrupt = True
        self._awaited_record = ReplayStartRecord.OLDEST_REMAINING_RECORD
        self.stored_log = StoredLog(
            LogIndex(empty_log_bookmark(self.database_id), None),
            join_segment=self.stored_log.segment_recording_log_creation,
        )

    def _is_first_chunk_after_log_base(self, payload: memoryview, location: JournalRecordLocation) -> bool:
        """Return whether a replayed chunk directly follows the start position that the checkpoint gives for the log.

        If so, the log ended at that position when the chunk was written, and the replay can continue from there.
        """
        position = decode_log_position(payload)
        if position == self.stored_log.base_position:
            self._is_detached_from_base = False
            self._awaited_record = ReplayStartRecord.OLDEST_REMAINING_RECORD
            self.stored_log.segment_recording_log_start = location.segment_number
            return False
        try:
            self._is_detached_from_base = (
                parse_chunk_metadata(
                    self.stored_log.base_position, payload[ENCODED_LOG_POSITION_BYTES:]
                ).position
                != position
            )
        except Corrupt:
            return False
        return not self._is_detached_from_base

    def _apply_log_change(self, change: _LogChange, location: JournalRecordLocation) -> None:
        if not self.incarnation:
            raise self._corruption_error(
                "the journal has a record for this database from before the follower was assigned to it"
            )
        index = self.log_index
        match change:
            case StoreChunk(chunk, _):
                index.append(chunk)
                index.chunk_journal_locations.append(location)
            case StoreCommitPosition(committed):
                if (
                    not self._is_detached_from_base
                    and committed.sequence > self.stored_log.commit_position.sequence
                ):
                    self._count_chunks_up_to_position(committed)
                    self.stored_log.commit_position = committed
            case StoreLogTruncation(position):
                self._truncate(position)
            case StorePromisedEpoch(epoch):
                self.promised_epoch = max(self.promised_epoch, epoch)
            case StoreInitialMembers(members):
                if index.members is None:
                    index.set_initial_members(members)
            case StoreLogBase(base):
                if (
                    base.position == self.stored_log.base_position
                    and self._awaited_record is ReplayStartRecord.LOG_BASE_RECORD
                ):
                    # The chunks after it may have been truncated since.
                    self._awaited_record = ReplayStartRecord.OLDEST_REMAINING_RECORD
                self.stored_log.set_log_start(base)
                self.stored_log.segment_recording_log_start = location.segment_number

    def _truncate(self, position: Bookmark) -> None:
        stored = self.stored_log
        if (
            not self._is_replay_finished
            and position != stored.base_position
            and position.sequence <= stored.base_position.sequence
        ):
            stored.log_index.truncate(0)  # the base entry was truncated, and appended again later
            self._is_detached_from_base = True
            self._awaited_record = ReplayStartRecord.LOG_BASE_RECORD
        if self._is_detached_from_base:
            self._is_detached_from_base = position != stored.base_position
            return
        count = self._count_chunks_up_to_position(position)
        if position.sequence < stored.commit_position.sequence:
            raise self._corruption_error(
                f"log is truncated at {position}, before the committed entry {stored.commit_position}"
            )
        stored.log_index.truncate(count)

    def _count_chunks_up_to_position(self, position: Bookmark) -> int:
        """Return the number of chunks up to `position`. Raise `Corrupt` if it is not in the log."""
        count = self.log_index.count_chunks_through(position)
        if count is None:
            raise self._corruption_error(f"entry {position} is not in the log")
        return count

    def _corruption_error(self, reason: str) -> Corrupt:
        return Corrupt("a follower's log", f"database {self.database_id}", reason)
