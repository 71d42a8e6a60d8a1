"""The changes that a follower must write to its journal.

Each effect becomes one record. Records are written in the order of the effects (docs/internals/formats.md).
"""

from __future__ import annotations

import msgspec

from raylite.protocol.bookmark import Bookmark
from raylite.protocol.quorum import Members
from raylite.protocol.replication.chunk import Chunk
from raylite.protocol.replication.log_base import LogBase


class StoreChunk(msgspec.Struct, frozen=True):
    """An effect: write a journal record that appends a chunk to the log."""

    chunk: Chunk
    encoded: bytes


class StorePromisedEpoch(msgspec.Struct, frozen=True):
    """An effect: record in the journal the follower's promise to reject all epochs below `epoch`."""

    epoch: int


class StoreLogTruncation(msgspec.Struct, frozen=True):
    """An effect: record in the journal that the log is truncated after `position`."""

    position: Bookmark


class StoreCommitPosition(msgspec.Struct, frozen=True):
    """An effect: record the commit position in the journal.

    It needs no fsync, as an older position is still correct.
    """

    commit_position: Bookmark


class StoreInitialMembers(msgspec.Struct, frozen=True):
    """An effect: record in the journal which followers are the log's initial members."""

    members: Members


class StoreLogBase(msgspec.Struct, frozen=True):
    """An effect: record in the journal that the log now starts after the entry `base`.

    Later entries are kept only if the log contains that entry.
    """

    base: LogBase


class StoreLogDiscarded(msgspec.Struct, frozen=True):
    """An effect: record in the journal that the log was corrupt and has been discarded."""


class StoreDatabaseDeleted(msgspec.Struct, frozen=True):
    """An effect: record in the journal that the database is deleted.

    The follower discards its log and never joins that database again.
    """


JournalWriteEffect = (
    StoreChunk
    | StorePromisedEpoch
    | StoreLogTruncation
    | StoreCommitPosition
    | StoreInitialMembers
    | StoreLogBase
    | StoreLogDiscarded
    | StoreDatabaseDeleted
)
