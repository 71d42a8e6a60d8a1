"""The in-memory index of a log. It holds positions and metadata, but no page data."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from raylite.actors.core.chunk import Kind, Piece
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import Corrupt
from raylite.policies.quorum import Members


def note_epoch(epochs: list[tuple[int, int]], place: Bookmark) -> None:
    """Record this entry as the first of a new epoch, and evict the oldest epochs above the limit."""
    epochs.append((place.epoch, place.sequence))
    del epochs[: -limits.REMEMBERED_EPOCHS]


class Location(msgspec.Struct, frozen=True, gc=False):
    """The position of a record in the journal: segment number, and offset and size in bytes."""

    segment: int
    offset: int
    size: int


class LogIndex:
    """The consecutive pieces that follow `base`.

    Only the last entry can be incomplete, and `tail` excludes it. The arguments `members`, `epochs` and `base_us`
    describe the log up to the base (see `Base`). The caller that stores the pieces fills in `locations`.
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
        """Set the initial membership. Pieces that arrived earlier are kept."""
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
        """Return the base after `count` pieces, which must end an entry. Return None if there are no members."""
        place = self.place(count)
        members = next((one for end, one in reversed(self._members) if end < count), None)
        if members is None:
            return None
        epochs = tuple(epoch for epoch in self.epochs if epoch[1] <= place.sequence)
        return Base(place, members, epochs, self._time_us(count))

    @property
    def first_base(self) -> Base | None:
        """The log's base. If the initial membership is unknown, it has the first membership in the log."""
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
        """Drop the first `count` pieces, which end at `base`."""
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
    """The committed entry after which a log starts, with the metadata of the log up to that entry.

    Attributes:
        members: The latest membership.
        epochs: Pairs of an epoch and the sequence number of its first entry, in ascending order.
        time_us: The entry's timestamp.
    """

    place: Bookmark
    members: Members
    epochs: tuple[tuple[int, int], ...] = ()
    time_us: int = 0

    def after(self, pieces: Sequence[Piece]) -> Base:
        """Return the base after these pieces. They must follow this base and end with a complete entry."""
        members = next((piece.members for piece in reversed(pieces) if piece.members), self.members)
        epochs = list(self.epochs)
        for piece in pieces:
            if not epochs or epochs[-1][0] != piece.place.epoch:
                note_epoch(epochs, piece.place)
        return Base(pieces[-1].place, members, tuple(epochs), pieces[-1].time_us)
