"""The records and reports of a recovery, which rebuilds databases from cold storage alone."""

from __future__ import annotations

import msgspec

from raylite.protocol.quorum import Member


class RecoveryPoint(msgspec.Struct, frozen=True):
    """The log position up to which a database is rebuilt from cold storage. Later writes are lost.

    Attributes:
        bookmark: The position of the newest complete log entry that cold storage held.
        time_us: The timestamp of that entry.
        epochs: Each epoch (Raft term) up to that entry, with the sequence number of its first entry.
        epoch: The epoch of the first entry after the recovery. It exceeds all that may have been used.
        problem: Why the database cannot be rebuilt, or "".
        former: If one database of a running system is rebuilt, its previous followers. Their copies of
            its log are no longer valid.
        piece_version: The chunk format version of the first entry after the recovery. It is recorded
            because that entry is computed again when it is needed, and must keep its digest.
    """

    bookmark: str
    time_us: int
    epochs: tuple[tuple[int, int], ...] = ()
    epoch: int = 0
    problem: str = ""
    former: tuple[Member, ...] = ()
    piece_version: int = 2


UNREAD_RECOVERY_POINT = RecoveryPoint("", 0)
"""Marks a database of a recovered system whose archive has not been read yet."""


class RebuiltDatabase(msgspec.Struct, frozen=True):
    """A database that was rebuilt from cold storage, and the point up to which it was recovered."""

    name: str
    database_id: str
    rebuilt: RecoveryPoint


class RecoveryReport(msgspec.Struct, frozen=True):
    """The report of rebuilding a whole system from cold storage.

    Attributes:
        databases: The rebuilt databases. The catalogue, which lists all others, comes first, and the rest
            follow in name order.
        known_database_ids: The ids of the catalogue and of every database that it lists, even as deleted.
    """

    databases: tuple[RebuiltDatabase, ...]
    known_database_ids: tuple[str, ...]
