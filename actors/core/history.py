"""What is remembered of a log: which places it has (docs/internals/protocol.md), and what came of writes."""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

import msgspec

from raylite.actors.core.log import note_epoch
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import BookmarkError, Corrupt
from raylite.policies.limits import RECOVERY_EPOCHS, REMEMBERED_PLACES


class History:
    """The newest places of one log, and the table of its epochs for those before.

    epochs: (epoch, sequence of its first entry), ascending. `end` is the newest entry known.
    """

    def __init__(self, end: Bookmark, epochs: Iterable[tuple[int, int]] = ()) -> None:
        self.end = end
        self._epochs = list(epochs)
        self._digests: OrderedDict[int, bytes] = OrderedDict({end.sequence: end.digest})

    @property
    def epochs(self) -> tuple[tuple[int, int], ...]:
        """The table of epochs."""
        return tuple(self._epochs)

    def learn_epochs(self, epochs: Iterable[tuple[int, int]]) -> None:
        """The table as a leader tells it; what this log holds beyond it stays."""
        told = list(epochs)
        last = told[-1] if told else (0, 0)
        self._epochs = told + [entry for entry in self._epochs if entry > last]

    def extend(self, place: Bookmark) -> None:
        """One more entry."""
        if not self._epochs or self._epochs[-1][0] != place.epoch:
            note_epoch(self._epochs, place)
        self.end = place
        self._digests[place.sequence] = place.digest
        if len(self._digests) > REMEMBERED_PLACES:
            self._digests.popitem(last=False)

    def check_database(self, bookmark: Bookmark) -> None:
        """Raises `BookmarkError` if it is of another database."""
        if bookmark.history != self.end.history:
            raise BookmarkError(str(bookmark), "belongs to another database")

    def covers(self, bookmark: Bookmark) -> bool:
        """Whether the log reaches that far; an earlier epoch's sequence beyond the end is no later place."""
        return (bookmark.epoch, bookmark.sequence) <= (self.end.epoch, self.end.sequence)

    def check(self, bookmark: Bookmark) -> None:
        """Raises `BookmarkError` unless it is a place of this log, as far as that can still be told."""
        self.check_database(bookmark)
        if not self.covers(bookmark) or not self._stands(bookmark):
            lost = "refers to a state that was lost when this database was rebuilt from cold storage"
            raise BookmarkError(
                str(bookmark), lost if self._is_lost(bookmark) else "is not in this database's history"
            )

    def contains(self, bookmark: Bookmark) -> bool:
        """Return whether the log has this entry. Without its digest, only the table of epochs decides."""
        return self.covers(bookmark) and self._stands(bookmark)

    def remembers(self, bookmark: Bookmark) -> bool:
        """Return whether `contains` compares digests for this entry, and so is exact."""
        return bookmark.sequence in self._digests

    def contradicts(self, confirmed: Bookmark) -> bool:
        """Return whether the log has passed this confirmed entry without including it, which means data loss.

        Entries that an operator gave up with `raylite recover` do not count.
        """
        return self.covers(confirmed) and not self._stands(confirmed) and not self._is_lost(confirmed)

    def _is_lost(self, bookmark: Bookmark) -> bool:
        """Whether it is of an entry behind the last one that a rebuild found; there the table leaps."""
        before = 0
        for epoch, first in self._epochs:
            leaps = epoch - before >= RECOVERY_EPOCHS
            if leaps and before <= bookmark.epoch < epoch and bookmark.sequence >= first:
                return True
            before = epoch
        return False

    def _stands(self, bookmark: Bookmark) -> bool:
        digest = self._digests.get(bookmark.sequence)
        if digest is not None:
            return digest == bookmark.digest
        epoch = self._epoch_of(bookmark.sequence)
        return bookmark.sequence == 0 or epoch is None or epoch == bookmark.epoch

    def _epoch_of(self, sequence: int) -> int | None:
        """None if the table does not reach that far back: a copy that just started was not told it yet."""
        index = bisect_right(self._epochs, sequence, key=lambda entry: entry[1])
        return self._epochs[index - 1][0] if index else None


KEY_BYTES: Final = 16


def encode_notes(notes: Sequence[bytes]) -> bytes:
    """The notes of one entry as it carries them; empty if there is none."""
    return msgspec.msgpack.encode(notes) if notes else b""


class _Stored(msgspec.Struct, frozen=True, array_like=True):
    floor: int
    notes: list[tuple[int, bytes]]


class Keys:
    """The notes of the newest writes that have a key: the key, and behind it what came of the write.

    floor: a sequence; of entries up to there notes may be forgotten, of all later ones none is.
    """

    def __init__(
        self,
        floor: int = 0,
        *,
        most: int = limits.REMEMBERED_KEYS,
        most_bytes: int = limits.REMEMBERED_KEY_BYTES,
    ) -> None:
        self.floor = floor
        self._most, self._most_bytes = most, most_bytes
        self._notes: dict[bytes, tuple[int, bytes]] = {}
        self._bytes = 0

    def add(self, sequence: int, notes: bytes) -> None:
        """Takes the notes that the next entry carries; raises `Corrupt` if they are none."""
        if not notes:
            return
        try:
            found = msgspec.msgpack.decode(notes, type=list[bytes])
        except (ValueError, RecursionError) as error:
            raise Corrupt(
                "the idempotency keys of a log entry", f"sequence number {sequence}", str(error)
            ) from error
        self.remember(sequence, found)

    def remember(self, sequence: int, notes: Sequence[bytes]) -> None:
        """Takes the notes of one entry; raises as `add`."""
        for note in notes:
            if len(note) < KEY_BYTES:
                raise Corrupt(
                    "the idempotency keys of a log entry",
                    f"sequence number {sequence}",
                    f"a key's record is truncated to {len(note)} bytes",
                )
            _, before = self._notes.pop(note[:KEY_BYTES], (0, b""))
            self._notes[note[:KEY_BYTES]] = sequence, note
            self._bytes += len(note) - len(before)
            while len(self._notes) > self._most or self._bytes > self._most_bytes:
                key = next(iter(self._notes))
                self.floor, oldest = self._notes.pop(key)
                self._bytes -= len(oldest)

    def outcome(self, key: bytes) -> bytes | None:
        """What came of the write with this key; None if no entry that is remembered has it."""
        found = self._notes.get(key)
        return found[1][KEY_BYTES:] if found else None

    def may_have_forgotten(self, since: int) -> bool:
        """Whether a note of an entry behind this sequence may be gone."""
        return since < self.floor

    def copy(self) -> Keys:
        """The same, which goes its own way from here."""
        other = type(self)(self.floor, most=self._most, most_bytes=self._most_bytes)
        other._notes, other._bytes = dict(self._notes), self._bytes
        return other

    def encode(self) -> bytes:
        """The bytes from which `decode` makes the same."""
        return msgspec.msgpack.encode(_Stored(self.floor, list(self._notes.values())))

    @classmethod
    def decode(cls, encoded: bytes, sequence: int) -> Keys:
        """The keys at the entry of that sequence; raises `Corrupt`. Without bytes nothing is remembered of it."""
        if not encoded:
            return cls(sequence)
        try:
            stored = msgspec.msgpack.decode(encoded, type=_Stored)
        except (ValueError, RecursionError) as error:
            raise Corrupt(
                "the stored idempotency keys",
                f"sequence number {sequence}",
                f"the data cannot be decoded: {error}",
            ) from error
        _check(stored, sequence)
        keys = cls(stored.floor)
        for at, note in stored.notes:
            keys.remember(at, (note,))
        return keys


def _check(stored: _Stored, sequence: int) -> None:
    """Raises `Corrupt` unless these can be the notes of entries behind the floor up to that one, in order."""
    sequences = [stored.floor, *(at for at, _ in stored.notes)]
    ascending = all(before <= after for before, after in pairwise(sequences))
    if not ascending or stored.floor < 0 or sequences[-1] > sequence:
        raise Corrupt(
            "the stored idempotency keys", f"sequence number {sequence}", "the records are not in order"
        )
    keys = {note[:KEY_BYTES] for _, note in stored.notes if len(note) >= KEY_BYTES}
    if len(keys) < len(stored.notes):
        raise Corrupt(
            "the stored idempotency keys",
            f"sequence number {sequence}",
            "a record has a missing or duplicate key",
        )
