"""What a journal still knows of segments that are gone: for every database, the state before those that are left.

A segment goes when nothing in it is needed but such states: they are written here first, durably, in one step. What
they say is that of the moment of writing; the segments that are left may begin earlier, so each says from which
record on they go on from it.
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

from raylite.actors.core.log import HeldLog
from raylite.actors.core.log_index import Base
from raylite.actors.storage.files import Files, full_as_error
from raylite.policies.bookmark import Bookmark, origin
from raylite.policies.errors import Corrupt, StorageFull
from raylite.policies.quorum import Members
from raylite.policies.versions import check_stored

NAME = "checkpoint"
_NEW_NAME = "checkpoint.new"
_MAGIC = b"RLJC"
_VERSION = 1
_HEAD = struct.Struct(">4sB3xI")
_ROOM_BYTES = 64 << 10


class Awaited(enum.IntEnum):
    """The record from which on a database's records count: any, its JOINED, or the one that ends at its base."""

    NOTHING = 0
    JOINED = 1
    BASE = 2


class Kept(msgspec.Struct, frozen=True, array_like=True):
    """One database. members: None before it was founded, and then `position` is its origin."""

    database: str
    incarnation: str
    promised: int
    position: Bookmark
    members: Members | None
    epochs: tuple[tuple[int, int], ...]
    time_us: int
    awaited: Awaited
    gave_up: bool
    dropped: bool

    @property
    def base(self) -> Base | None:
        """Where its log begins, None if that is its origin and it was not founded yet."""
        return Base(self.position, self.members, self.epochs, self.time_us) if self.members else None


class State(Protocol):
    """One database, as its follower holds it; all of it is in the journal."""

    database: str
    incarnation: str
    held: HeldLog
    gave_up: bool
    dropped: bool

    @property
    def promised(self) -> int:
        """The highest epoch that was promised."""
        ...


def first_needed(states: Iterable[State], newest: int) -> int:
    """The oldest segment that has a piece of these states' logs; the newest one always counts."""
    return min([newest, *(one for state in states if (one := state.held.oldest) is not None)])


def keep(state: State, first: int) -> Kept:
    """The state for a checkpoint whose oldest segment is `first`; none of the log's pieces lies before that."""
    held, awaited = state.held, Awaited.NOTHING
    if held.joined_in >= first:
        awaited = Awaited.JOINED
    elif held.begins_in >= first and not state.gave_up:
        awaited = Awaited.BASE
    start = held.start
    position, members = held.base, start.members if start else None
    epochs, time_us = (start.epochs, start.time_us) if start else ((), 0)
    return Kept(
        state.database, state.incarnation, state.promised, position, members, epochs, time_us, awaited,
        state.gave_up, state.dropped,
    )  # fmt: skip


def keep_deleted(database: str) -> Kept:
    """All that need be kept of a database that is deleted: that it stays so."""
    return Kept(database, "", 0, origin(database), None, (), 0, Awaited.NOTHING, False, True)


class Checkpoint(msgspec.Struct, frozen=True, array_like=True):
    """first: the oldest segment that counts; those with lower numbers are gone, or about to be."""

    first: int
    databases: tuple[Kept, ...]

    @classmethod
    def of(cls, states: Iterable[State], first: int, deleted: Iterable[Kept] = ()) -> Checkpoint:
        """One with which the segments before `first` can go: no piece of these states' logs is in them."""
        return cls(first, (*(keep(state, first) for state in states), *deleted))


class Assembled(msgspec.Struct, frozen=True, array_like=True):
    """A `Checkpoint` whose entries are already encoded. Both are stored as the same bytes."""

    first: int
    databases: list[msgspec.Raw]


class Entries:
    """The encoded entries of the next checkpoint. Only the entries of changed logs are encoded again."""

    def __init__(self) -> None:
        self._encoded: dict[str, msgspec.Raw] = {}
        self._changed: dict[str, State] = {}

    def changed(self, state: State) -> None:
        """Note that a record was written for this log."""
        self._changed[state.database] = state

    def deleted(self, database: str) -> None:
        """Replace a database's entry with a tombstone."""
        self._changed.pop(database, None)
        self._encode(keep_deleted(database))

    def assemble(self, first: int) -> Assembled:
        """Return the checkpoint whose oldest segment is `first`, which must never decrease."""
        changed, self._changed = self._changed, {}
        for state in changed.values():
            kept = keep(state, first)
            self._encode(kept)
            if kept.awaited is not Awaited.NOTHING:  # the awaited record may be gone by the next checkpoint
                self.changed(state)
        return Assembled(first, [*self._encoded.values()])

    def _encode(self, kept: Kept) -> None:
        self._encoded[kept.database] = msgspec.Raw(msgspec.msgpack.encode(kept))


def write(files: Files, directory: Path, checkpoint: Checkpoint | Assembled) -> None:
    """Replaces the checkpoint, durably, in one step; raises `StorageFull` with nothing changed."""
    data = encoded(checkpoint)
    with full_as_error(directory):
        descriptor = files.open(directory / _NEW_NAME, create=True)
        try:
            # Into the room that was kept: what is given back, others may take.
            files.pwrite(descriptor, data, 0)
            files.truncate(descriptor, len(data))
            files.fdatasync(descriptor)
        finally:
            files.close(descriptor)
        files.rename(directory / _NEW_NAME, directory / NAME)
    files.sync_directory(directory)


def keep_room(files: Files, directory: Path) -> None:
    """Keeps room for the next checkpoint, if there is any: it is what gives room back once the disk is full."""
    size = _ROOM_BYTES
    if NAME in files.names(directory):
        descriptor = files.open(directory / NAME)
        size += 2 * files.size(descriptor)
        files.close(descriptor)
    descriptor = files.open(directory / _NEW_NAME, create=True)
    try:
        with suppress(StorageFull), full_as_error(directory):
            files.allocate(descriptor, size)
    finally:
        files.close(descriptor)


def read(files: Files, directory: Path) -> Checkpoint | None:
    """The checkpoint, None if there is none or it is damaged: then what only it knew counts as never joined."""
    if NAME not in files.names(directory):
        return None
    descriptor = files.open(directory / NAME)
    try:
        return decode(files.pread(descriptor, files.size(descriptor), 0))
    except (OSError, Corrupt):
        return None
    finally:
        files.close(descriptor)


def encoded(checkpoint: Checkpoint | Assembled) -> bytes:
    """The bytes of a checkpoint."""
    payload = msgspec.msgpack.encode(checkpoint)
    return _HEAD.pack(_MAGIC, _VERSION, _checksum(_VERSION, payload)) + payload


def _checksum(version: int, payload: bytes) -> int:
    """Cover the version too, so that a damaged version byte does not pass for a later release.

    The initial value is 0 for version 1, whose files have the plain CRC-32 of the payload.
    """
    return zlib.crc32(payload, version ^ 1)


def decode(data: bytes) -> Checkpoint:
    """The checkpoint in these bytes; raises `Corrupt` if there is none, or `UnsupportedVersion`."""
    if len(data) < _HEAD.size:
        raise Corrupt(
            "the checkpoint file of a follower's journal", "header", f"file is truncated ({len(data)} bytes)"
        )
    magic, version, checksum = _HEAD.unpack_from(data)
    payload = data[_HEAD.size :]
    if magic != _MAGIC or _checksum(version, payload) != checksum:
        raise Corrupt(
            "the checkpoint file of a follower's journal",
            "header",
            "unexpected magic number or checksum mismatch",
        )
    check_stored("a journal checkpoint", version, _VERSION)
    try:
        return msgspec.msgpack.decode(payload, type=Checkpoint)
    except (ValueError, RecursionError) as error:
        raise Corrupt(
            "the checkpoint file of a follower's journal", "payload", "the contents cannot be decoded"
        ) from error


def remove_before(files: Files, directory: Path, paths: Iterable[Path]) -> None:
    """Removes the segments that a durable checkpoint has made superfluous."""
    gone = list(paths)
    for path in gone:
        files.unlink(path)
    if gone:
        files.sync_directory(directory)
