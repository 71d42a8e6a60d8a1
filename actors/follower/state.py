"""What a journal holds of one database: its records, applied in order."""

from __future__ import annotations

from raylite.actors.core.chunk import describe
from raylite.actors.core.log import HeldLog
from raylite.actors.core.log_effects import (
    StoreBase,
    StoreConfirmed,
    StoreCut,
    StoreDropped,
    StoreFounded,
    StoreGaveUp,
    StorePiece,
    StorePromise,
)
from raylite.actors.core.log_index import Location, LogIndex
from raylite.actors.follower.checkpoint import Awaited, Kept
from raylite.actors.follower.records import (
    PLACE_BYTES,
    Change,
    Kind,
    StoreJoined,
    decode_change,
    decode_place,
)
from raylite.policies.bookmark import Bookmark, origin
from raylite.policies.errors import Corrupt

_InLog = StorePiece | StoreConfirmed | StoreCut | StorePromise | StoreFounded | StoreBase


class Recovered:
    """One database's state, as its follower goes on with it after a start.

    held: its log; noted: a record says that it was given up; dropped: one says that it is deleted, and that holds
    whatever else is found. Invariant: when it was given up or dropped there is no log.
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
        """The state that a checkpoint has. What is `replay`ed next may begin earlier, until `settle`.

        So at first its log may have had another end than the base, one that is cut away later.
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
        """All is replayed: whoever still waits for the record to go on from has lost it."""
        if self._awaited is not Awaited.NOTHING:
            self.lose()
        self._detached, self._settled = False, True

    @property
    def index(self) -> LogIndex:
        """The newest part of the log."""
        return self.held.index

    @property
    def end(self) -> Bookmark:
        """The place of the last piece, whether or not it completes its entry."""
        return self.index.place(len(self.index.pieces))

    def forget(self, segment: int) -> None:
        """See `HeldLog.forget`."""
        if not self._detached:
            self.held.forget(segment)

    def apply(self, change: Change, location: Location) -> None:
        """One more change, written at `location`. Raises `Corrupt`, unchanged, if it cannot come here."""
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
        """`apply` for a record read from disk; a piece is checked by the digest of the log before it."""
        if kind != Kind.PIECE:
            self.apply(decode_change(kind, payload), location)
        elif self._awaited is Awaited.JOINED or self.gave_up:
            pass
        elif not self._detached or self._attaches(payload, location):
            encoded = payload[PLACE_BYTES:]
            piece = describe(self.end, encoded)
            if piece.place != decode_place(payload):
                raise self._corrupt(
                    f"log entry mismatch: the record is labelled {decode_place(payload)}, but its contents "
                    f"give {piece.place}"
                )
            self.apply(StorePiece(piece, b""), location)

    def lose(self) -> None:
        """Found damaged: what is left of it says nothing any more, unless that it is deleted."""
        if self.dropped:
            return
        self.gave_up = True
        self._awaited = Awaited.NOTHING
        self.held = HeldLog(LogIndex(origin(self.database), None), joined_in=self.held.joined_in)

    def _attaches(self, payload: memoryview, location: Location) -> bool:
        """Whether a piece follows the base, so the log ended there, whatever had been before."""
        place = decode_place(payload)
        if place == self.held.base:
            self._detached, self._awaited, self.held.begins_in = False, Awaited.NOTHING, location.segment
            return False
        try:
            self._detached = describe(self.held.base, payload[PLACE_BYTES:]).place != place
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
            case StorePiece(piece, _):
                index.append(piece)
                index.locations.append(location)
            case StoreConfirmed(confirmed):
                if not self._detached and confirmed.sequence > self.held.confirmed.sequence:
                    self._find(confirmed)
                    self.held.confirmed = confirmed
            case StoreCut(place):
                self._cut(place)
            case StorePromise(epoch):
                self.promised = max(self.promised, epoch)
            case StoreFounded(members):
                if index.members is None:
                    index.found(members)
            case StoreBase(base):
                if base.place == self.held.base and self._awaited is Awaited.BASE:
                    self._awaited = Awaited.NOTHING  # what followed it then may have been cut away since
                self.held.begin_behind(base)
                self.held.begins_in = location.segment

    def _cut(self, place: Bookmark) -> None:
        held = self.held
        if not self._settled and place != held.base and place.sequence <= held.base.sequence:
            held.index.cut(0)  # the base was cut away, and stored again later
            self._detached, self._awaited = True, Awaited.BASE
        if self._detached:
            self._detached = place != held.base
            return
        count = self._find(place)
        if place.sequence < held.confirmed.sequence:
            raise self._corrupt(f"log is truncated at {place}, before the committed entry {held.confirmed}")
        held.index.cut(count)

    def _find(self, place: Bookmark) -> int:
        """How many pieces lead up to `place`."""
        count = self.index.find(place)
        if count is None:
            raise self._corrupt(f"entry {place} is not in the log")
        return count

    def _corrupt(self, reason: str) -> Corrupt:
        return Corrupt("a follower's log", f"database {self.database}", reason)
