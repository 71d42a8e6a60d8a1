"""A follower's disk: what is synced stays, of the rest a crash keeps what was written first."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from random import Random

import msgspec

from raylite.actors.core.log_effects import (
    JournalWriteEffect,
    StoreChunk,
    StoreCommitPosition,
    StoreDatabaseDeleted,
    StoreInitialMembers,
    StoreLogBase,
    StoreLogDiscarded,
    StoreLogTruncation,
    StorePromisedEpoch,
)
from raylite.actors.core.log_index import LogIndex
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.quorum import Members
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import Chunk
from raylite.protocol.replication.log_base import LogBase


class StoreFollowerJoined(msgspec.Struct, frozen=True):
    """Write that the database was joined, with an empty log."""

    incarnation: str


Change = StoreFollowerJoined | JournalWriteEffect


class Full(enum.Enum):
    """What a full disk rejects. A promise is small, so it still fits when chunks do not."""

    NOTHING = 0
    CHUNKS = 1
    ALL = 2


class Record(msgspec.Struct, frozen=True):
    """One change. epoch: of the append that made it, 0 if it was none."""

    change: Change
    epoch: int


class Disk:
    """A list of records, of which the first `synced` are durable.

    Attributes:
        wanted: The number of records for which an fsync is needed.
        encoded: The bytes of every chunk that was ever written.
        low: The disk reports low space.
        full: What the disk has no space for.
    """

    def __init__(self, database: str, random: Random) -> None:
        self.database = database
        self.records: list[Record] = []
        self.encoded: dict[Bookmark, bytes] = {}
        self.synced = 0
        self.wanted = 0
        self.low = False
        self.full = Full.NOTHING
        self._random = random

    def refuses(self, message: m.FollowerRequest, promised: int) -> bool:
        """Return whether there is no space for what this request may write, given the highest promised epoch."""
        match message:
            case m.LogStatusRequest() | m.ReadChunksRequest():
                return False
            case m.AppendRequest() if message.chunks:
                return self.full is not Full.NOTHING
            case m.AppendRequest() if message.epoch <= promised:
                return False
            case _:
                return self.full is Full.ALL

    def write(self, change: Change, epoch: int) -> None:
        """Append a record. A commit position needs no fsync of its own."""
        self.records.append(Record(change, epoch))
        if isinstance(change, StoreChunk):
            self.encoded[change.chunk.position] = change.encoded
        if not isinstance(change, StoreCommitPosition):
            self.wanted = len(self.records)

    def sync(self, end: int) -> Sequence[Record]:
        """The first `end` records are safe; returns those that were not before."""
        newly = self.records[self.synced : end]
        self.synced = max(self.synced, end)
        return newly

    def crash(self) -> Sequence[Record]:
        """Loses a part of what is not synced; returns what stayed of it, which the next start syncs."""
        stays = self._random.randint(self.synced, len(self.records))
        del self.records[stays:]
        self.wanted = stays
        return self.sync(stays)

    def lose(self) -> None:
        """The disk is replaced by an empty one."""
        self.records.clear()
        self.synced = self.wanted = 0

    def recover(self) -> Recovered | None:
        """What a start finds; None if the database was never joined."""
        found: Recovered | None = None
        for record in self.records:
            if isinstance(record.change, StoreFollowerJoined):
                found = Recovered(self.database, record.change.incarnation)
            elif found is not None:
                found.apply(record.change)
        return found


class Recovered:
    """The state that the records of one database add up to."""

    def __init__(self, database: str, incarnation: str) -> None:
        self.incarnation = incarnation
        self.base = self.committed = empty_log_bookmark(database)
        self.members: Members | None = None
        self.epochs: tuple[tuple[int, int], ...] = ()
        self.base_us = 0
        self.promised = 0
        self.chunks: list[Chunk] = []
        self.discarded = False

    def apply(self, change: Change) -> None:
        """One more record."""
        match change:
            case StoreChunk(chunk, _):
                self.chunks.append(chunk)
            case StorePromisedEpoch(epoch):
                self.promised = epoch
            case StoreLogTruncation(position):
                self._truncate(position)
            case StoreCommitPosition(committed):
                self.committed = committed
            case StoreInitialMembers(members):
                self.members = members
            case StoreLogBase(base):
                self._start_after(base)
            case StoreLogDiscarded():
                self.discarded = True
            case StoreFollowerJoined() | StoreDatabaseDeleted():
                pass  # no database is deleted here

    def _truncate(self, position: Bookmark) -> None:
        while self.chunks and self.chunks[-1].position != position:
            self.chunks.pop()

    def _start_after(self, base: LogBase) -> None:
        positions = [chunk.position for chunk in self.chunks]
        self.chunks = self.chunks[positions.index(base.position) + 1 :] if base.position in positions else []
        self.base, self.members, self.epochs, self.base_us = (
            base.position, base.members, base.epoch_table, base.entry_unix_time_us,
        )  # fmt: skip
        self.committed = max(self.committed, base.position, key=lambda position: position.sequence)

    def index(self) -> LogIndex:
        """The log."""
        return LogIndex(
            self.base, self.members, self.chunks, epochs=self.epochs, base_us=self.base_us
        )  # fmt: skip
