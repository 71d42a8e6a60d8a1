"""Rebuilds one database's log by replaying its journal records in order."""

from __future__ import annotations

from raylite.actors.core.chunk import describe
from raylite.actors.core.log import HeldLog
from raylite.actors.core.log_effects import (
    StoreBase,
    StoreBootstrap,
    StoreChunk,
    StoreCommitted,
    StoreDropped,
    StoreGaveUp,
    StorePromise,
    StoreTruncate,
)
from raylite.actors.core.log_index import Location, LogIndex
from raylite.actors.follower.checkpoint import Awaited, Kept
from raylite.actors.follower.records import (
    POSITION_BYTES,
    Change,
    Kind,
    StoreJoined,
    decode_change,
    decode_position,
)
from raylite.policies.bookmark import Bookmark, origin
from raylite.policies.errors import Corrupt

_InLog = StoreChunk | StoreCommitted | StoreTruncate | StorePromise | StoreBootstrap | StoreBase


class Recovered:
    """The state of one database as recovered from the journal. A discarded or dropped log is always empty.

    Attributes:
        held: The recovered log.
        gave_up: The log is corrupt and has been discarded.
        noted: The journal already records that the log was discarded.
        dropped: The journal records that the database was deleted. No other record or corruption overrides that.
    """

    def __init__(self, database: str) -> None:
        self.database = database
        self.dropped = False
        self._begin("", 0)

    def _begin(self, incarnation: str, segment: int) -> None:
        self.incarnation, self.promised = incarnation, 0
        self.held = HeldLog(LogIndex(origin(self.database), None), joined_in=segment)
        self.gave_up = self.noted = False
        self._awaited, self._detached, self._settled = Awaited.NOTHING, False, True

    @classmethod
    def kept(cls, kept: Kept) -> Recovered:
        """Return the state in a checkpoint entry. Until `finish_replay`, replayed records may be older than it.

        At first those records may therefore belong to a branch of the log that does not lead to the base, and that a
        later record truncates.
        """
        state = cls(kept.database)
        state.incarnation, state.promised = kept.incarnation, kept.promised
        state.gave_up = state.noted = kept.gave_up
        state.dropped = kept.dropped
        if kept.base:
            state.held = HeldLog(LogIndex.behind(kept.base))
        state._awaited, state._detached, state._settled = kept.awaited, True, False
        return state

    def settle(self) -> None:
        """End the replay. Discard the log if the record at which its replay should resume never appeared."""
        if self._awaited is not Awaited.NOTHING:
            self.lose()
        self._detached, self._settled = False, True

    @property
    def index(self) -> LogIndex:
        """The in-memory index of the newest part of the log."""
        return self.held.index

    @property
    def end(self) -> Bookmark:
        """The position of the last chunk, whether or not it completes its entry."""
        return self.index.position(len(self.index.chunks))

    def forget(self, segment: int) -> None:
        """Drop the committed chunks before this segment from the index, once the replay has reached the base."""
        if not self._detached:
            self.held.forget(segment)

    def apply(self, change: Change, location: Location) -> None:
        """Apply the change stored at `location`. If it is invalid here, raise `Corrupt` and change nothing."""
        if isinstance(change, StoreDropped):
            self._begin(self.incarnation, self.held.joined_in)
            self.dropped = True
        elif self.dropped:
            raise self._corrupt("the journal has a record for this database after the database was deleted")
        elif isinstance(change, StoreJoined):
            self._begin(change.incarnation, location.segment)
        elif self._awaited is Awaited.JOINED:
            pass
        elif isinstance(change, StoreGaveUp):
            self.lose()
            self.noted = True
        elif not self.gave_up:
            self._apply(change, location)

    def replay(self, kind: int, payload: memoryview, location: Location) -> None:
        """Decode and apply a record read from disk. A chunk is verified against the running digest of the log."""
        if kind != Kind.CHUNK:
            self.apply(decode_change(kind, payload), location)
        elif self._awaited is Awaited.JOINED or self.gave_up:
            pass
        elif not self._detached or self._attaches(payload, location):
            encoded = payload[POSITION_BYTES:]
            chunk = describe(self.end, encoded)
            if chunk.position != decode_position(payload):
                raise self._corrupt(
                    f"log entry mismatch: the record is labelled {decode_position(payload)}, but its contents "
                    f"give {chunk.position}"
                )
            self.apply(StoreChunk(chunk, b""), location)

    def lose(self) -> None:
        """Discard the log as corrupt. A deleted database stays deleted."""
        if self.dropped:
            return
        self.gave_up = True
        self._awaited = Awaited.NOTHING
        self.held = HeldLog(LogIndex(origin(self.database), None), joined_in=self.held.joined_in)

    def _attaches(self, payload: memoryview, location: Location) -> bool:
        """Return whether a chunk directly follows the base, which proves that the log ended there at that time."""
        position = decode_position(payload)
        if position == self.held.base:
            self._detached, self._awaited, self.held.begins_in = False, Awaited.NOTHING, location.segment
            return False
        try:
            self._detached = describe(self.held.base, payload[POSITION_BYTES:]).position != position
        except Corrupt:
            return False
        return not self._detached

    def _apply(self, change: _InLog, location: Location) -> None:
        if not self.incarnation:
            raise self._corrupt(
                "the journal has a record for this database from before the follower was assigned to it"
            )
        index = self.index
        match change:
            case StoreChunk(chunk, _):
                index.append(chunk)
                index.locations.append(location)
            case StoreCommitted(committed):
                if not self._detached and committed.sequence > self.held.committed.sequence:
                    self._find(committed)
                    self.held.committed = committed
            case StoreTruncate(position):
                self._cut(position)
            case StorePromise(epoch):
                self.promised = max(self.promised, epoch)
            case StoreBootstrap(members):
                if index.members is None:
                    index.found(members)
            case StoreBase(base):
                if base.position == self.held.base and self._awaited is Awaited.BASE:
                    self._awaited = Awaited.NOTHING  # the chunks after it may have been truncated since
                self.held.begin_behind(base)
                self.held.begins_in = location.segment

    def _cut(self, position: Bookmark) -> None:
        held = self.held
        if not self._settled and position != held.base and position.sequence <= held.base.sequence:
            held.index.cut(0)  # the base entry was truncated, and appended again later
            self._detached, self._awaited = True, Awaited.BASE
        if self._detached:
            self._detached = position != held.base
            return
        count = self._find(position)
        if position.sequence < held.committed.sequence:
            raise self._corrupt(
                f"log is truncated at {position}, before the committed entry {held.committed}"
            )
        held.index.cut(count)

    def _find(self, position: Bookmark) -> int:
        """Return the number of chunks up to `position`. Raise `Corrupt` if it is not in the log."""
        count = self.index.find(position)
        if count is None:
            raise self._corrupt(f"entry {position} is not in the log")
        return count

    def _corrupt(self, reason: str) -> Corrupt:
        return Corrupt("a follower's log", f"database {self.database}", reason)
