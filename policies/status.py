"""What an actor says of itself when it is asked how it is."""

from __future__ import annotations

from typing import Final

import msgspec

BLOCKED: Final = "blocked"
"""The state of a primary that does not open because its followers lack a confirmed entry."""


class Work(msgspec.Struct):
    """What a copy of a database has answered since its process began.

    errors: queries that failed by the caller's fault; refused: those that did not come to run, or whose outcome is
    unknown, not counted as queries; seconds: from arrival to answer, of all that ended well together; writes: of these;
    quorum_seconds: from when they had run until enough followers had them, of all writes together.
    """

    queries: int = 0
    errors: int = 0
    refused: int = 0
    rows_read: int = 0
    rows_written: int = 0
    seconds: float = 0.0
    writes: int = 0
    quorum_seconds: float = 0.0


class Tally(msgspec.Struct):
    """What all runs of one text came to. ms: SQLite's time; returned: rows."""

    runs: int = 0
    ms: float = 0.0
    slowest_ms: float = 0.0
    rows_read: int = 0
    rows_written: int = 0
    returned: int = 0


class UnderWay(msgspec.Struct, frozen=True):
    """A query that an actor has been asked and has not answered. number: see `Query`; seconds: since it came."""

    number: int
    actor: str
    sql: str
    seconds: float


class ActorStatus(msgspec.Struct, frozen=True):
    """One actor. bookmark: text of the newest entry that is confirmed as far as it knows, "" if there is none.

    lag_ms: from the primary's confirmation of the newest entry to its being shown here (a replica), else None;
    answering, needed: followers that answer a primary, and how many it needs; cold: text of the newest entry that cold
    storage holds, "" if that is not known; problems: in words, none if all is well; verified_seconds: how long ago a
    primary last compared its database with what cold storage alone gives, None if it has not yet; idle_seconds: how
    long ago somebody last asked a primary or replica for something; members: the followers that a primary knows to be
    its database's, () while it does not, or while they change; database_bytes: of a primary's database;
    under_way: queries without an answer yet; syncs, sync_seconds: of a follower's journal, and how long all took.
    """

    actor: str
    role: str
    region: str
    pid: int
    state: str
    epoch: int = 0
    bookmark: str = ""
    lag_ms: float | None = None
    wal_bytes: int = 0
    databases: int = 0
    answering: int = 0
    needed: int = 0
    problems: tuple[str, ...] = ()
    cold: str = ""
    verified_seconds: float | None = None
    idle_seconds: float = 0.0
    members: tuple[str, ...] = ()
    work: Work = msgspec.field(default_factory=Work)
    database_bytes: int = 0
    under_way: int = 0
    syncs: int = 0
    sync_seconds: float = 0.0


class Overview(msgspec.Struct, frozen=True):
    """What a system is made of.

    actors: names of all that should live; tolerated_nodes: how many nodes may be lost, whichever they are, without
    losing an acknowledged write or the quorum of any database; asleep: databases that have no actors now. What
    followers hold of those is taken from the catalogue. crowded: whether some database's followers share a node though
    others could take their places on nodes that have fewer, see `Registry.crowded`.
    """

    actors: tuple[str, ...]
    tolerated_nodes: int
    asleep: int = 0
    crowded: bool = False


class CopyCheck(msgspec.Struct, frozen=True):
    """One copy of a database, read whole in one snapshot.

    bookmark: text of the entry that it is at; digest: of all its pages, hexadecimal; problems: what SQLite's
    integrity check finds, none if it is whole.
    """

    actor: str
    region: str
    bookmark: str
    pages: int
    digest: str
    problems: tuple[str, ...]


class Verified(msgspec.Struct, frozen=True):
    """A database against what cold storage gives of it, at `bookmark`, both read whole.

    pages, digest: what cold storage gives; problems: in words, none if they are the same and both are whole.
    """

    bookmark: str
    pages: int
    digest: str
    problems: tuple[str, ...]


class TimeSpan(msgspec.Struct, frozen=True):
    """How far back a database can be read: texts of bookmarks, and their entries' times, microseconds since 1970."""

    oldest: str
    oldest_us: int
    newest: str
    newest_us: int


class Restored(msgspec.Struct, frozen=True):
    """A restore. bookmark: text of the entry that it is; undo: of the entry before it: restoring that undoes it."""

    bookmark: str
    undo: str
