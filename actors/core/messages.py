"""The replication messages that leaders, followers and replicas exchange.

Every message is a frozen, tagged struct. The stream encodes it as MessagePack and decodes only these types, so a peer
can send nothing else. A reply echoes the `number` of its request, which tells the leader when that request was sent.
"""

from __future__ import annotations

import msgspec

from raylite.actors.core.log_index import LogBase
from raylite.policies.bookmark import Bookmark
from raylite.policies.quorum import Members

MIN_LEASE_SECONDS = 2.0
"""The minimum duration of a follower's lease. A primary never relies on a longer one.

This is part of the protocol and not a setting. It keeps reads safe when processes have different `lease_seconds`, and
when a follower restarts with a lower value. Changing it requires a new protocol version.
"""


class Message(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The base class of all replication messages. `database` is the database's id."""

    database: str


# To followers


class Join(Message, frozen=True):
    """Ask a follower to create an empty log for a database, under a new random id that is called its incarnation.

    A repeated request returns the same incarnation.

    Attributes:
        former: An incarnation to replace. Its log is obsolete, because the database was rebuilt without it.
    """

    former: str = ""


class Bootstrap(Message, frozen=True):
    """Ask a follower to set the initial membership of its log, unless the log already has one.

    `base` is set for a fork or a recovered database, whose log starts after that entry. The follower then
    also promises to reject epochs below that entry's.
    """

    incarnation: str
    members: Members
    base: LogBase | None = None


class Promise(Message, frozen=True):
    """Ask a follower to promise that it will reject all epochs below `epoch`. This is Paxos's prepare request.

    Attributes:
        incarnation: The random id of the follower's log, which must match.
        number: The request's number, which the reply echoes.
        directory: The id of the data directory that the sender has locked. The request need not wait for
            a lease that was granted to a primary with the same directory.
    """

    incarnation: str
    number: int
    epoch: int
    directory: str


class Append(Message, frozen=True):
    """Ask a follower or replica to append `chunks` after position `previous`, like Raft's AppendEntries.

    Without chunks, this is a heartbeat.

    Attributes:
        incarnation: The random id of the follower's log, or empty for a replica.
        number: The request's number, which the reply echoes.
        directory: The id of the leader's locked data directory, which identifies the lease holder.
        position: The position after the last chunk, or `previous` without chunks. The receiver verifies it.
        committed: The leader's commit position. For a replica it is capped at `position`.
        commit_time_us: The leader's wall clock at that commit.
        epochs: Each epoch with its first sequence number. Only a connection's first message has them.
        newest: The leader's commit position without the cap. Only a connection's first message has it.
        on_demand: The leader sends no periodic heartbeats, so its silence is not a sign of failure.
    """

    incarnation: str
    number: int
    epoch: int
    directory: str
    previous: Bookmark
    chunks: list[bytes]
    position: Bookmark
    committed: Bookmark
    commit_time_us: int = 0
    epochs: tuple[tuple[int, int], ...] = ()
    newest: Bookmark | None = None
    on_demand: bool = False


class ReadChunks(Message, frozen=True):
    """Ask a follower for the log chunks after position `after`: about `limit` bytes, but at least one chunk if any."""

    incarnation: str
    after: Bookmark
    limit: int


class Rebase(Message, frozen=True):
    """Ask a lagging follower to drop its entries and continue after `base`, an entry that cold storage has.

    The request is rejected if `epoch` is stale. A follower changes nothing if it has that entry, or if its
    commit position is already at or beyond it.
    """

    incarnation: str
    number: int
    epoch: int
    base: LogBase


class Compact(Message, frozen=True):
    """Ask a follower to drop the entries that it knows to be committed, up to `archived`.

    Attributes:
        archived: A committed entry up to which cold storage has the whole log.
        epochs: Each epoch of the leader's log with its first sequence number. If they show that the
            follower's committed log has diverged from the leader's, the follower drops nothing.
    """

    incarnation: str
    archived: Bookmark
    epochs: tuple[tuple[int, int], ...] = ()


class ReleaseLease(Message, frozen=True):
    """Tell a follower that the leader of `epoch` releases its lease and will answer no more queries."""

    incarnation: str
    epoch: int


class InspectLog(Message, frozen=True):
    """Ask a follower for the status of its log of this database."""


class Drop(Message, frozen=True):
    """Ask a follower to delete this database and never join it again. The catalogue has recorded the deletion."""


class CheckLogs(Message, frozen=True):
    """Ask a follower, which stores the logs of many databases, which of the expected logs it lacks.

    The inherited `database` field is empty.

    Attributes:
        expected_incarnations: Pairs of a database id and the random id that its log should have there.
        expected_commit_positions: Empty, or a commit position for each pair. A log with another position
            also counts as missing.
    """

    expected_incarnations: tuple[tuple[str, str], ...]
    expected_commit_positions: tuple[Bookmark | None, ...] = ()


# To a primary


class Follow(Message, frozen=True):
    """A replica's request to receive the log from the primary.

    Attributes:
        committed: The newest committed entry that the replica has.
        epoch: The highest epoch that the replica has seen.
    """

    replica: str
    region: str
    committed: Bookmark
    epoch: int


# Replies


class Joined(Message, frozen=True):
    """A follower's confirmation that it has created a log for the database. `incarnation` is that log's random id."""

    incarnation: str


class Bootstrapped(Message, frozen=True):
    """The reply to `Bootstrap`: the follower has fsynced the log's initial membership and start position."""


class Promised(Message, frozen=True):
    """The reply to `Promise`: the follower has durably promised `epoch`.

    Attributes:
        tail: The position of the last complete entry, with that entry's own epoch.
        epochs: The epoch table of the whole log: ascending pairs of an epoch and its first sequence number.
        tail_time_us: The timestamp of the entry at `tail`.
        wall_clock_us: The follower's wall clock, or 0 if it is not reported.
        seconds_since_log_recovery: The time since the follower read this log from disk, or None once a leader has
            brought the log up to date. Until then the log may come from an older disk snapshot.
    """

    number: int
    epoch: int
    tail: Bookmark
    committed: Bookmark
    base: Bookmark
    members: Members
    epochs: tuple[tuple[int, int], ...] = ()
    tail_time_us: int = 0
    wall_clock_us: int = 0
    seconds_since_log_recovery: float | None = None


class Appended(Message, frozen=True):
    """The reply to `Append`: the log matches the leader's up to `position`. A follower has also fsynced it.

    Attributes:
        lease_granted: The append renewed the lease. It does not while a request for a higher epoch waits for the lease
            to end.
        has_space: The disk has ample free space. If not, the leader should start no new writes, but appends in flight
            may still be stored.
        bootstrapped: The log has a membership. Without one, this follower cannot promise an epoch.
        wall_clock_us: The follower's wall clock when the append arrived, or 0 if it is not reported.
    """

    number: int
    epoch: int
    position: Bookmark
    lease_granted: bool = True
    has_space: bool = True
    bootstrapped: bool = True
    wall_clock_us: int = 0


class DiskFull(Message, frozen=True):
    """The reply to a request that had no effect because the disk is full. `number` and `epoch` are the request's."""

    number: int
    epoch: int


class LogMismatch(Message, frozen=True):
    """The reply to an append that was not stored: the log lacks `previous`, or committed entries would be replaced.

    Attributes:
        tail: The position of the receiver's last complete entry.
        committed: The receiver's commit position.
    """

    number: int
    epoch: int
    tail: Bookmark
    committed: Bookmark


class StaleEpoch(Message, frozen=True):
    """The reply to a request whose epoch is too low.

    Attributes:
        epoch: The highest epoch that the receiver has accepted.
        committed: The follower's commit position, if the request was an append.
    """

    number: int
    epoch: int
    committed: Bookmark | None = None


class NoSuchLog(Message, frozen=True):
    """The reply of a follower that has no log for the requested database and incarnation.

    Attributes:
        discarded: The follower had the log, but discarded it as corrupt.
        dropped: The follower had the log, but the database has been deleted.
    """

    number: int
    discarded: bool = False
    dropped: bool = False


class Chunks(Message, frozen=True):
    """The reply to `ReadChunks`: the chunks after position `after`.

    Those beyond the follower's commit position, `committed`, may be uncommitted.
    """

    after: Bookmark
    chunks: list[bytes]
    tail: Bookmark
    committed: Bookmark


class PositionNotFound(Message, frozen=True):
    """The reply to `ReadChunks` if the position `after` was truncated, compacted or never in this log.

    Attributes:
        base: The position after which the follower's log starts.
        tail: The position of its last complete entry.
        start: `base` with the membership and epochs at that point, or None if no entry precedes the log.
    """

    after: Bookmark
    base: Bookmark
    tail: Bookmark
    start: LogBase | None = None


class Rebased(Message, frozen=True):
    """The reply to `Rebase`: the follower's log now durably contains `position`, or starts after it.

    `number` and `epoch` are copied from the request.
    """

    number: int
    epoch: int
    position: Bookmark


class Compacted(Message, frozen=True):
    """The reply to `Compact`: the log now starts after `base`."""

    base: Bookmark


class LogStatus(Message, frozen=True):
    """The reply to `InspectLog`: the state of a follower's log of one database.

    Attributes:
        incarnation: The log's random id.
        promised: The epoch below which the follower rejects leaders.
        tail: The position of the last complete entry.
        committed: The follower's commit position.
        lease_seconds: The time left on the leader lease that the follower has granted, or 0.
    """

    incarnation: str
    promised: int
    tail: Bookmark
    committed: Bookmark
    members: Members
    lease_seconds: float


class MissingLogs(Message, frozen=True):
    """The ids of the databases in a `CheckLogs` request whose logs the follower does not have."""

    database_ids: tuple[str, ...]


class Diverged(Message, frozen=True):
    """Tell a replica that its last entry is not in the leader's log, so that it rebuilds its database file."""

    epoch: int


class LeaseReleased(Message, frozen=True):
    """The reply to `ReleaseLease`: the leader no longer holds a lease from this follower."""


class Dropped(Message, frozen=True):
    """The reply to `Drop`: the log is durably deleted, and the node has no files of the database left."""


FollowerRequest = (
    Join | Bootstrap | Promise | Append | ReadChunks | Rebase | Compact | ReleaseLease | InspectLog | Drop
)
FollowerReply = (
    Joined
    | Bootstrapped
    | Promised
    | Appended
    | DiskFull
    | LogMismatch
    | StaleEpoch
    | NoSuchLog
    | Chunks
    | PositionNotFound
    | Rebased
    | Compacted
    | LogStatus
    | LeaseReleased
    | Dropped
)
ReplicationMessage = FollowerRequest | FollowerReply | Follow | Diverged | CheckLogs | MissingLogs
