"""The log of one database as a follower holds it: an index without bytes, and what arrives from leaders against it.

Each `Store...` is one record in a follower's journal, written in the order of the follower's effects
(docs/internals/formats.md).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import msgspec

from raylite.actors.core.piece import Kind, Piece
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Corrupt
from raylite.policies.quorum import Members

if TYPE_CHECKING:
    from raylite.actors.core import messages as m


def note_epoch(epochs: list[tuple[int, int]], place: Bookmark) -> None:
    """Has a table of epochs tell that this entry is the first of another one. The oldest of many go."""
    epochs.append((place.epoch, place.sequence))
    del epochs[: -limits.REMEMBERED_EPOCHS]


class Location(msgspec.Struct, frozen=True, gc=False):
    """Where a follower's journal has a record: segment number, offset and size in bytes."""

    segment: int
    offset: int
    size: int


class LogIndex:
    """The pieces behind `base`, each following the one before it.

    Only the last entry may be incomplete (more of its pieces are on their way); `tail` never is. members, epochs,
    base_us: what the log up to the base says, see `Base`; locations: where each piece is, from whoever has stored it.
    """

    def __init__(
        self,
        base: Bookmark,
        members: Members | None,
        pieces: Iterable[Piece] = (),
        *,
        epochs: Iterable[tuple[int, int]] = (),
        base_us: int = 0,
    ) -> None:
        self.base, self._base_us = base, base_us
        self.pieces: list[Piece] = []
        self.locations: list[Location] = []
        self._whole = self._trimmed = 0
        self._next: dict[bytes, int] = {base.digest: 0}
        self._members: list[tuple[int, Members]] = [] if members is None else [(-1, members)]
        self.epochs: list[tuple[int, int]] = list(epochs)
        for piece in pieces:
            self.append(piece)

    @classmethod
    def behind(cls, base: Base, pieces: Iterable[Piece] = ()) -> LogIndex:
        """The log that follows `base`."""
        return cls(base.place, base.members, pieces, epochs=base.epochs, base_us=base.time_us)

    @property
    def tail(self) -> Bookmark:
        """The place of the last whole entry, `base` if there is none."""
        return self.place(self._whole)

    @property
    def tail_us(self) -> int:
        """The time in the last whole entry, 0 if there is none."""
        return self._time_us(self._whole)

    @property
    def members(self) -> Members | None:
        """The newest members in the log, confirmed or not; those of the base if it has none."""
        return self._members[-1][1] if self._members else None

    def found(self, members: Members) -> None:
        """Name the members that the log began with; the pieces that came before this was known stay."""
        self._members.insert(0, (-1, members))

    def place(self, count: int) -> Bookmark:
        """The place where the first `count` pieces end."""
        return self.pieces[count - 1].place if count else self.base

    def find(self, place: Bookmark) -> int | None:
        """How many pieces lead up to `place`, None if it is not in this log."""
        end = self._next.get(place.digest)
        return None if end is None else end - self._trimmed

    def whole(self, count: int) -> int:
        """The count of pieces up to the last whole entry within the first `count`."""
        while count and not self.pieces[count - 1].last:
            count -= 1
        return count

    def base_at(self, count: int) -> Base | None:
        """What the first `count` pieces say, which end with a whole entry; None if the log has no members yet."""
        place = self.place(count)
        members = next((one for end, one in reversed(self._members) if end < count), None)
        if members is None:
            return None
        epochs = tuple(epoch for epoch in self.epochs if epoch[1] <= place.sequence)
        return Base(place, members, epochs, self._time_us(count))

    @property
    def first_base(self) -> Base | None:
        """`base` with its members; of a log that was never told whom it began with the first that it names."""
        return self.base_at(0) or (Base(self.base, self._members[0][1]) if self._members else None)

    def _time_us(self, count: int) -> int:
        return self.pieces[count - 1].time_us if count else self._base_us

    def append(self, piece: Piece) -> None:
        """Put `piece` at the end; raises `Corrupt` if it cannot stand there."""
        place, last = piece.place, self.pieces[-1] if self.pieces else None
        end = last.place if last else self.base
        if last is None or last.last:  # it is the first of the next entry
            fits = piece.number == 0 and place.sequence == end.sequence + 1 and place.epoch >= end.epoch
        else:  # it is the next of an entry that is not complete
            same_entry = place.sequence == end.sequence and place.epoch == end.epoch
            fits = same_entry and piece.number == last.number + 1
        if not fits or (piece.kind is Kind.MEMBERS) != (piece.members is not None):
            raise Corrupt(
                "the database's log",
                f"entry {place}",
                f"part {piece.number} of this entry arrived out of order",
            )
        self.pieces.append(piece)
        count = len(self.pieces)
        self._next[place.digest] = count + self._trimmed
        if piece.last:
            self._whole = count
            if piece.members is not None:
                self._members.append((count - 1, piece.members))
        if not self.epochs or self.epochs[-1][0] != place.epoch:
            note_epoch(self.epochs, place)

    def trim(self, count: int, base: Base) -> None:
        """Begin behind the first `count` pieces, which is `base`."""
        for place in (self.base, *(piece.place for piece in self.pieces[: count - 1])):
            del self._next[place.digest]
        del self.pieces[:count], self.locations[:count]
        self._trimmed += count
        self._whole -= count
        self.base, self._base_us = base.place, base.time_us
        later = [(at - count, members) for at, members in self._members if at >= count]
        self._members = [(-1, base.members), *later]

    def cut(self, count: int) -> None:
        """Keep the first `count` pieces only."""
        for piece in self.pieces[count:]:
            del self._next[piece.place.digest]
        del self.pieces[count:], self.locations[count:]
        self._whole = self.whole(count)
        while self._members and self._members[-1][0] >= count:
            self._members.pop()
        end = self.place(count)
        while self.epochs and self.epochs[-1][1] > end.sequence:
            self.epochs.pop()


class Base(msgspec.Struct, frozen=True, array_like=True):
    """A confirmed entry that a log follows, and what the log up to there says.

    members: the newest in it; epochs: (epoch, sequence of its first entry), ascending; time_us: in that entry.
    """

    place: Bookmark
    members: Members
    epochs: tuple[tuple[int, int], ...] = ()
    time_us: int = 0

    def after(self, pieces: Sequence[Piece]) -> Base:
        """What the log says behind these pieces, which follow this, up to the end of an entry."""
        members = next((piece.members for piece in reversed(pieces) if piece.members), self.members)
        epochs = list(self.epochs)
        for piece in pieces:
            if not epochs or epochs[-1][0] != piece.place.epoch:
                note_epoch(epochs, piece.place)
        return Base(pieces[-1].place, members, tuple(epochs), pieces[-1].time_us)


class StorePiece(msgspec.Struct, frozen=True):
    """Write a piece behind all that is stored."""

    piece: Piece
    encoded: bytes


class StorePromise(msgspec.Struct, frozen=True):
    """Write that no lower epoch is accepted any more."""

    epoch: int


class StoreCut(msgspec.Struct, frozen=True):
    """Write that the log now ends at `place`."""

    place: Bookmark


class StoreConfirmed(msgspec.Struct, frozen=True):
    """Write the confirmed mark; it needs no sync of its own, a lower one is as true."""

    confirmed: Bookmark


class StoreFounded(msgspec.Struct, frozen=True):
    """Write the members that the log begins with."""

    members: Members


class StoreBase(msgspec.Struct, frozen=True):
    """Write that the log begins behind `base`: what follows that entry stays if the log holds it, else nothing does."""

    base: Base


class StoreGaveUp(msgspec.Struct, frozen=True):
    """Write that this database was found damaged and is held here no more."""


class StoreDropped(msgspec.Struct, frozen=True):
    """Write that this database is deleted: nothing is held of it, and it can never be joined again."""


Store = (
    StorePiece
    | StorePromise
    | StoreCut
    | StoreConfirmed
    | StoreFounded
    | StoreBase
    | StoreGaveUp
    | StoreDropped
)


class Part(msgspec.Struct, frozen=True):
    """A part of a log whose pieces only the disk knows: they lie in the journal's segments from `first` to `last`.

    start: what they follow; end: the last one's place, which is confirmed.
    """

    start: Base
    end: Bookmark
    first: int
    last: int


class HeldLog:
    """The pieces that a follower holds of one database, and up to where it knows them to be confirmed.

    index: its newest part; older: the parts before that. joined_in, begins_in: the segments of the follower's journal
    which say that it joined the database, and where the log begins.
    Invariants: `confirmed` lies within the index and never falls; nothing at or below it is cut away.
    """

    def __init__(self, index: LogIndex, confirmed: Bookmark | None = None, *, joined_in: int = 0) -> None:
        self.index, self.older = index, list[Part]()
        self.confirmed = confirmed or index.base
        self.joined_in = self.begins_in = joined_in

    @property
    def base(self) -> Bookmark:
        """The place that the whole log follows."""
        return self.older[0].start.place if self.older else self.index.base

    @property
    def start(self) -> Base | None:
        """`base` with what the log up to there says; None if it has no members yet."""
        return self.older[0].start if self.older else self.index.base_at(0)

    @property
    def oldest(self) -> int | None:
        """The journal's segment of the first piece, None if there is none."""
        if self.older:
            return self.older[0].first
        return self.index.locations[0].segment if self.index.locations else None

    def forget(self, segment: int) -> None:
        """Leave it to the disk to know the pieces before this segment, but for those that may yet be cut away."""
        index = self.index
        count = bisect_left(index.locations, segment, key=lambda location: location.segment)
        count = index.whole(count)
        while count and index.place(count).sequence > self.confirmed.sequence:
            count = index.whole(count - 1)
        start, end = index.first_base, index.base_at(count)
        if count and start and end:
            first, last = index.locations[0].segment, index.locations[count - 1].segment
            self.older.append(Part(start, end.place, first, last))
            index.trim(count, end)

    def part_behind(self, place: Bookmark) -> Part | None:
        """The part in which forgotten pieces follow this place, None if there is none."""
        if place == self.index.base or place.sequence > self.index.base.sequence:
            return None
        starts = ((part, part.start.place) for part in reversed(self.older))
        return next((part for part, at in starts if at == place or at.sequence < place.sequence), None)

    def found(self, members: Members, base: Base | None) -> list[Store]:
        """Make `members` those that the log begins with, unless it has some; begin behind `base` if there is one.

        The follower may have missed this when the database was made, and hold entries by now: these stay.
        """
        if self.index.members is not None:
            return []
        if base is not None:
            return self.rebase(base)  # one record says both: half of them would be another log
        self.index.found(members)
        return [StoreFounded(members)]

    def rebase(self, base: Base) -> list[Store]:
        """Begin behind `base`, which is confirmed, with nothing else, unless more than that is known to be held."""
        if self.index.find(base.place) is not None or self.confirmed.sequence >= base.place.sequence:
            return []
        self.begin_behind(base)
        return [StoreBase(base)]

    def trim(self, held: Bookmark) -> list[Store]:
        """Let go of what cold storage holds, up to `held`, as far as it is known here to be confirmed.

        Of an older part all or nothing: what its last entries say is not known.
        """
        end = min(held, self.confirmed, key=lambda place: place.sequence)
        base: Base | None = None
        if end.sequence < self.index.base.sequence:
            passed = bisect_right(self.older, end.sequence, key=lambda part: part.start.place.sequence)
            base = self.older[passed - 1].start if passed else None
        elif (count := self.index.find(end)) is not None and self.index.whole(count) == count:
            base = self.index.base_at(count)
        if base is None or base.place == self.base:
            return []
        self.begin_behind(base)
        return [StoreBase(base)]

    def begin_behind(self, base: Base) -> None:
        """Let the log begin behind `base`: what follows that entry stays if the log holds it, else nothing does."""
        count = self.index.find(base.place)
        if count is None and base.place.sequence <= self.index.base.sequence:
            passed = bisect_right(self.older, base.place.sequence, key=lambda part: part.start.place.sequence)
            if passed:
                self.older[:passed] = [msgspec.structs.replace(self.older[passed - 1], start=base)]
            return
        self.older = []
        if count is None:
            self.index = LogIndex.behind(base)
        elif count:
            self.index.trim(count, base)
        self.confirmed = max(self.confirmed, base.place, key=lambda place: place.sequence)

    def clear(self) -> None:
        """Hold nothing of the database any more."""
        self.index, self.older = LogIndex(self.index.base, None), []
        self.confirmed = self.index.base

    def extend(self, start: int, pieces: Sequence[Piece], encoded: Sequence[bytes]) -> list[Store]:
        """Have `pieces` stand from the `start`-th place on; raises `Corrupt` if that is damage."""
        index, effects = self.index, list[Store]()
        kept = self._kept(start, pieces) if start < len(index.pieces) else start
        if kept < len(index.pieces):
            confirmed = index.find(self.confirmed)
            if confirmed is None or kept < confirmed:
                raise Corrupt(
                    "the database's log",
                    f"entry {self.confirmed}",
                    "the primary's log conflicts with entries that are already committed",
                )
            index.cut(kept)
            effects.append(StoreCut(index.place(kept)))
        for piece, data in zip(pieces[kept - start :], encoded[kept - start :], strict=True):
            index.append(piece)
            effects.append(StorePiece(piece, data))
        return effects

    def would_cut_confirmed(self, start: int, pieces: Sequence[Piece]) -> bool:
        """Return whether `extend` would have to replace a confirmed piece."""
        confirmed = self.index.pieces[start : self.index.find(self.confirmed) or 0]
        return any(old.place != new.place for old, new in zip(confirmed, pieces, strict=False))

    def _kept(self, start: int, pieces: Sequence[Piece]) -> int:
        """How many pieces of the log stay: all, unless one of `pieces` differs from the one in its place."""
        for count, piece in enumerate(self.index.pieces[start : start + len(pieces)], start):
            if piece.place.digest != pieces[count - start].place.digest:
                return count
        return len(self.index.pieces)

    def confirm(self, message: m.Append) -> list[Store]:
        """Take over the leader's confirmed mark as far as this append, which is held by now, lets it count."""
        confirmed = message.confirmed
        if confirmed.sequence <= self.confirmed.sequence:
            return []
        if confirmed.sequence >= message.place.sequence:  # else this append holds all of that entry
            confirmed = self._confirmed_after(message)
            if confirmed.sequence <= self.confirmed.sequence:
                return []
        self.confirmed = confirmed
        return [StoreConfirmed(confirmed)]

    def _confirmed_after(self, message: m.Append) -> Bookmark:
        """The leader's mark, no further than the last whole entry that this append shows to be shared."""
        shared = self.index.place(self.index.whole(self.index.find(message.place) or 0))
        return shared if shared.sequence < message.confirmed.sequence else message.confirmed

    def read(self, after: Bookmark, limit: int) -> slice | None:
        """Which pieces to read: whole entries' behind `after`, up to about `limit` bytes, at least one if there is one.

        None if `after` is not held.
        """
        start = self.index.find(after)
        if start is None:
            return None
        size, end, whole = 0, start, self.index.whole(len(self.index.pieces))
        for piece in self.index.pieces[start:whole]:
            size += piece.size
            if end > start and size > limit:
                break
            end += 1
        return slice(start, end)
