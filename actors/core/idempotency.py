"""The idempotency keys of recent writes and their results (docs/internals/protocol.md).

A note is one key followed by the encoded result of its write. Log entries carry the notes of their writes.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

import msgspec

from raylite.policies import limits
from raylite.policies.errors import Corrupt

KEY_BYTES: Final = 16


def encode_notes(notes: Sequence[bytes]) -> bytes:
    """The notes of one entry as it carries them; empty if there is none."""
    return msgspec.msgpack.encode(notes) if notes else b""


class _Stored(msgspec.Struct, frozen=True, array_like=True):
    floor: int
    notes: list[tuple[int, bytes]]


class Keys:
    """A bounded table of the idempotency keys and results of the most recent writes.

    Keys of entries after the sequence number `floor` are all present. Older keys may have been evicted.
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
