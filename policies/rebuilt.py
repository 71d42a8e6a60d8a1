"""The records and reports of a recovery, which rebuilds databases from cold storage alone."""

from __future__ import annotations

import msgspec

from raylite.policies.quorum import Member


class RecoveryPoint(msgspec.Struct, frozen=True):
    """The point up to which a database is rebuilt from cold storage.

    Writes that were acknowledged after `bookmark` are lost.

    Attributes:
        bookmark: The newest complete log entry that cold storage held.
        time_us: The timestamp of that entry.
        epochs: The epochs of the log up to that entry.
        epoch: The epoch of the entry that continues the log. It exceeds every epoch that may have been used.
        problem: Why the database cannot be rebuilt, or "".
        former: In a system that keeps running, the former members, whose logs of the database no longer count.
        piece_version: The chunk format of the entry that continues the log. That entry is computed again when it is
            needed, and must keep its digest.
    """

    bookmark: str
    time_us: int
    epochs: tuple[tuple[int, int], ...] = ()
    epoch: int = 0
    problem: str = ""
    former: tuple[Member, ...] = ()
    piece_version: int = 2


class RebuiltDatabase(msgspec.Struct, frozen=True):
    """A database that was rebuilt from cold storage, and the point up to which it was recovered."""

    name: str
    database_id: str
    rebuilt: RecoveryPoint


class RecoveryReport(msgspec.Struct, frozen=True):
    """The report of rebuilding a whole system from cold storage.

    Attributes:
        databases: The rebuilt databases: first the catalogue, and then the others by name.
        known_database_ids: The ids of the catalogue, of its databases, and of the deleted databases that it still
            lists.
    """

    databases: tuple[RebuiltDatabase, ...]
    known_database_ids: tuple[str, ...]
