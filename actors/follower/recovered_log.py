"""Rebuilds one database's log by replaying its journal records in order."""

from __future__ import annotations

from raylite.actors.core.chunk import describe
from raylite.actors.core.log import StoredLog
from raylite.actors.core.log_effects import (
    StoreBase,
    StoreBootstrap,
    StoreChunk,
    StoreCommitted,
    StoreDiscarded,
    StoreDropped,
    StorePromise,
    StoreTruncate,
)
from raylite.actors.core.log_index import LogIndex, RecordLocation
from raylite.actors.follower.checkpoint import CheckpointEntry, ReplayStartRecord
from raylite.actors.follower.records import (
    POSITION_BYTES,
    Change,
    RecordKind,
    StoreJoined,
    decode_change,
    decode_position,
)
from raylite.policies.bookmark import Bookmark, origin
from raylite.policies.errors import Corrupt

_LogChange = StoreChunk | StoreCommitted | StoreTruncate | StorePromise | StoreBootstrap | StoreBase


class RecoveredLog:
    """The state of one database as recovered from the journal. A discarded or dropped log is always empty.

    Attributes:
        stored: The recovered log.
        discarded: The log is corrupt and has been discarded.
        is_discard_recorded: The journal already records that the log was discarded.
        dropped: The journal records that the database was deleted. No other record or corruption overrides that.
    """

    def __init__(self, database: str) -> None:
        self.database = database
        self.dropped = False
        self._begin("", 0)

    def _begin(self, incarnation: str, segment: int) -> None:
        self.incarnation, self.promised = incarnation, 0
        self.stored = StoredLog(LogIndex(origin(self.database), None), join_segment=segment)
        self.discarded = self.is_discard_recorded = False
        self._awaited_record, self._is_detached_from_base, self._is_replay_finished = (
            ReplayStartRecord.NOTHING,
            False,
            True,
        )

    @classmethod
    def from_checkpoint(cls, entry: CheckpointEntry) -> RecoveredLog:
        """Create a log from a checkpoint entry. Records replayed before `finish_replay` may be older than the entry.

        The earliest of those records may therefore belong to a branch of the log that does not lead to the base, and
        that a later record truncates.
        """
        state = cls(entry.database)
        state.incarnation, state.promised = entry.incarnation, entry.promised
        state.discarded = state.is_discard_recorded = entry.discarded
        state.dropped = entry.dropped
        if entry.base:
            state.stored = StoredLog(LogIndex.starting_after(entry.base))
        state._awaited_record, state._is_detached_from_base, state._is_replay_finished = (
            entry.awaited,
            True,
            False,
        )
        return state

    def finish_replay(self) -> None:
        """End the journal replay.

        Discard the log as corrupt if a record that its checkpoint entry relies on never appeared.
        """
        if self._awaited_record is not ReplayStartRecord.NOTHING:
            self.discard()
        self._is_detached_from_base, self._is_replay_finished = False, True

    @property
    def index(self) -> LogIndex:
        """The in-memory index of the newest part of the log."""
        return self.stored.index

    @property
    def end(self) -> Bookmark:
        """The position of the last chunk, whether or not it completes its entry."""
        return self.index.position(len(self.index.chunks))

    def unindex_before_segment(self, segment: int) -> None:
        """Drop the committed chunks before this segment from the in-memory index.

        Does nothing until the replay has reached the position at which the checkpoint says that the log starts.
        """
        if not self._is_detached_from_base:
            self.stored.unindex_before_segment(segment)

    def apply(self, change: Change, location: RecordLocation) -> None:
        """Apply the journal change stored at `location`.

        If it cannot follow the log's state, raise `Corrupt` and change nothing.
        """
        if isinstance(change, StoreDropped):
            self._begin(self.incarnation, self.stored.join_segment)
            self.dropped = True
        elif self.dropped:
            raise self._corruption_error(
                "the journal has a record for this database after the database was deleted"
            )
        elif isinstance(change, StoreJoined):
            self._begin(change.incarnation, location.segment)
        elif self._awaited_record is ReplayStartRecord.JOINED:
            pass
        elif isinstance(change, StoreDiscarded):
            self.discard()
            self.is_discard_recorded = True
        elif not self.discarded:
            self._apply(change, location)

    def replay(self, kind: int, payload: memoryview, location: RecordLocation) -> None:
        """Decode and apply a record read from disk. A chunk is verified against the running digest of the log."""
        if kind != RecordKind.CHUNK:
            self.apply(decode_change(kind, payload), location)
        elif self._awaited_record is ReplayStartRecord.JOINED or self.discarded:
            pass
        elif not self._is_detached_from_base or self._follows_base(payload, location):
            encoded = payload[POSITION_BYTES:]
            chunk = describe(self.end, encoded)
            if chunk.position != decode_position(payload):
                raise self._corruption_error(
                    f"log entry mismatch: the record is labelled {decode_position(payload)}, but its contents "
                    f"give {chunk.position}"
                )
            self.apply(StoreChunk(chunk, b""), location)

    def discard(self) -> None:
        """Discard the log as corrupt. A deleted database stays deleted."""
        if self.dropped:
            return
        self.discarded = True
        self._awaited_record = ReplayStartRecord.NOTHING
        self.stored = StoredLog(LogIndex(origin(self.database), None), join_segment=self.stored.join_segment)

    def _follows_base(self, payload: memoryview, location: RecordLocation) -> bool:
        """Return whether a replayed chunk directly follows the start position that the checkpoint gives for the log.

        If so, the log ended at that position when the chunk was written, and the replay can continue from there.
        """
        position = decode_position(payload)
        if position == self.stored.base:
            self._is_detached_from_base, self._awaited_record, self.stored.base_segment = (
                False,
                ReplayStartRecord.NOTHING,
                location.segment,
            )
            return False
        try:
            self._is_detached_from_base = (
                describe(self.stored.base, payload[POSITION_BYTES:]).position != position
            )
        except Corrupt:
            return False
        return not self._is_detached_from_base

    def _apply(self, change: _LogChange, location: RecordLocation) -> None:
        if not self.incarnation:
            raise self._corruption_error(
                "the journal has a record for this database from before the follower was assigned to it"
            )
        index = self.index
        match change:
            case StoreChunk(chunk, _):
                index.append(chunk)
                index.record_locations.append(location)
            case StoreCommitted(committed):
                if not self._is_detached_from_base and committed.sequence > self.stored.committed.sequence:
                    self._find(committed)
                    self.stored.committed = committed
            case StoreTruncate(position):
                self._truncate(position)
            case StorePromise(epoch):
                self.promised = max(self.promised, epoch)
            case StoreBootstrap(members):
                if index.members is None:
                    index.bootstrap(members)
            case StoreBase(base):
                if base.position == self.stored.base and self._awaited_record is ReplayStartRecord.BASE:
                    self._awaited_record = (
                        ReplayStartRecord.NOTHING
                    )  # the chunks after it may have been truncated since
                self.stored.start_after(base)
                self.stored.base_segment = location.segment

    def _truncate(self, position: Bookmark) -> None:
        stored = self.stored
        if (
            not self._is_replay_finished
            and position != stored.base
            and position.sequence <= stored.base.sequence
        ):
            stored.index.truncate(0)  # the base entry was truncated, and appended again later
            self._is_detached_from_base, self._awaited_record = True, ReplayStartRecord.BASE
        if self._is_detached_from_base:
            self._is_detached_from_base = position != stored.base
            return
        count = self._find(position)
        if position.sequence < stored.committed.sequence:
            raise self._corruption_error(
                f"log is truncated at {position}, before the committed entry {stored.committed}"
            )
        stored.index.truncate(count)

    def _find(self, position: Bookmark) -> int:
        """Return the number of chunks up to `position`. Raise `Corrupt` if it is not in the log."""
        count = self.index.find(position)
        if count is None:
            raise self._corruption_error(f"entry {position} is not in the log")
        return count

    def _corruption_error(self, reason: str) -> Corrupt:
        return Corrupt("a follower's log", f"database {self.database}", reason)
