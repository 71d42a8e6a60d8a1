"""Status reports of actors, and the results of verification and time travel."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from raylite.protocol.json_encoding import make_json_encodable
from raylite.protocol.system import database_of_actor
from raylite.protocol.wording import count_with_noun

PRIMARY_BLOCKED_STATE: Final = "blocked"
"""The status of a primary that refuses to serve because its followers lack a committed entry."""


@make_json_encodable
class Work(msgspec.Struct):
    """Query counters of a primary or replica, since its process started.

    Attributes:
        queries: The number of queries that ran, including those counted in `errors` and a replica's in-process
            reads.
        errors: The number of queries that failed because the request was invalid.
        refused: The number of requests that did not run or whose outcome is unknown. `queries` excludes them.
        rows_read: The estimated number of rows read.
        rows_written: The estimated number of rows written.
        seconds: The total time from arrival to response of all successful queries.
        writes: The number of successful queries that wrote.
        quorum_seconds: The total time that writes waited for a quorum after they had run.
    """

    queries: int = 0
    errors: int = 0
    refused: int = 0
    rows_read: int = 0
    rows_written: int = 0
    seconds: float = 0.0
    writes: int = 0
    quorum_seconds: float = 0.0


class StatementTotals(msgspec.Struct):
    """Statistics summed over all executions of one SQL statement.

    `ms` is the time in SQLite, and `returned` counts result rows.
    """

    runs: int = 0
    ms: float = 0.0
    slowest_ms: float = 0.0
    rows_read: int = 0
    rows_written: int = 0
    returned: int = 0


class QueryInFlight(msgspec.Struct, frozen=True):
    """A query that an actor has received and not yet answered.

    `seconds` is its age. `query_id` is the number by which `raylite queries` shows it (`Query.number`).
    """

    query_id: int
    actor: str
    sql: str
    seconds: float


class RunningQueries(msgspec.Struct, frozen=True):
    """The queries in progress, longest-running first."""

    queries: list[QueryInFlight]


@make_json_encodable
class ActorStatus(msgspec.Struct, frozen=True):
    """The status of one raylite actor. A field that does not apply to the actor's role has its default value.

    Attributes:
        actor: The actor's name, such as `primary:shop`.
        role: The actor's role, such as `primary`, `replica`, `follower` or `host`.
        region: The region in which the actor runs.
        pid: The id of the actor's process.
        state: The actor's current state, such as `serving` or `catching up`.
        epoch: The epoch that the primary or replica is in.
        bookmark: The bookmark of the newest committed log entry that the actor has applied, or `""`.
        lag_ms: A replica's replication lag. It is 0 if the replica has caught up, `confirm_lag_ms` while the replica
            is catching up, and None if the lag is unknown.
        wal_bytes: The size of the SQLite write-ahead log.
        databases: For a follower, the number of databases whose logs it stores. For a host, the number of its
            primaries and replicas.
        answering: The number of followers that respond to a primary.
        needed: The number of followers that a primary needs for a quorum.
        problems: A description of each current problem. The tuple is empty if the actor is healthy.
        cold: The bookmark of the newest log entry in cold storage, or `""` if the bookmark is unknown.
        verified_seconds: The time since a primary last verified cold storage, or None before the first verification.
        idle_seconds: The time since a primary or replica last received a client's request.
        members: The names of a primary's followers. The tuple is empty while the membership is unknown or changing.
        work: The actor's query counters, as a `Work` object. A host's include databases that have left it.
        database_bytes: The size of a primary's database.
        under_way: The number of queries in flight.
        syncs: The number of fsyncs of a follower's journal.
        sync_seconds: The total duration of the fsyncs of a follower's journal.
        capacity: The maximum number of a host's primaries and replicas.
        confirm_lag_ms: The time from the commit of a replica's newest log entry until the replica applied it, or None.
        progress: The long operations that run for the database in this process, such as
            `downloading: 120 of 2,000 pages`.
        backup_seconds: In the registry's status, the age of the last verified backup, or None if there is none.
        conflicting_followers: The followers whose committed log entries conflict with a primary's log. They may hold
            the only copy of some writes.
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
    capacity: int = 0
    confirm_lag_ms: float | None = None
    progress: tuple[str, ...] = ()
    backup_seconds: float | None = None
    conflicting_followers: tuple[str, ...] = ()


def with_zero_lag_if_caught_up(statuses: Iterable[ActorStatus]) -> tuple[ActorStatus, ...]:
    """Return the statuses with `lag_ms` set to 0 for each replica that has its primary's newest log entry.

    A replica cannot know by itself that it has caught up. It reports as its lag how long after the commit
    it applied its newest entry.
    """
    found = tuple(statuses)
    newest = {
        database_of_actor(one.actor): one.bookmark for one in found if one.role == "primary" and one.bookmark
    }

    def has_caught_up(one: ActorStatus) -> bool:
        goal = newest.get(database_of_actor(one.actor))
        return one.role == "replica" and goal is not None and one.bookmark >= goal

    return tuple(
        msgspec.structs.replace(one, lag_ms=0.0) if one.lag_ms and has_caught_up(one) else one
        for one in found
    )


@make_json_encodable
class DrainStatus(msgspec.Struct, frozen=True):
    """The progress of one node's drain.

    Attributes:
        node: The id of the Ray node.
        by_ray: Whether Ray is draining the node. Such a drain cannot be undone.
        actors: The names of the raylite actors that still run on the node.
        databases: The number of databases that still have a follower on the node, including raylite's
            catalogue. It is 0 if the node keeps its followers for a restart.
        problem: The last reason why the drain could not continue, or `""`. raylite keeps trying.
    """

    node: str
    by_ray: bool = False
    actors: tuple[str, ...] = ()
    databases: int = 0
    problem: str = ""

    @property
    def done(self) -> bool:
        """Whether raylite has left the node, so that the node can be stopped."""
        return not (self.actors or self.databases or self.problem)

    @property
    def summary(self) -> str:
        """The state of the drain in words, such as `draining: 3 actors and 120 databases left`."""
        if self.done:
            return "drained"
        left = f"{count_with_noun(len(self.actors), 'actor')} and {count_with_noun(self.databases, 'database')} left"
        return f"draining: {left}" + (f" ({self.problem})" if self.problem else "")


@make_json_encodable
class Survival(msgspec.Struct, frozen=True):
    """How many failures a database survives without losing an acknowledged write or its quorum.

    Attributes:
        nodes: The number of arbitrary nodes that can be lost.
        zones: The number of arbitrary zones that can be lost. A region without zone labels is one zone.
        regions: The number of arbitrary regions that can be lost.
    """

    nodes: int = 0
    zones: int = 0
    regions: int = 0

    @property
    def summary(self) -> str:
        """The same in words, such as `the loss of 2 nodes or 1 zone`."""
        counts = {"node": self.nodes, "zone": self.zones, "region": self.regions}
        losses = " or ".join(count_with_noun(count, noun) for noun, count in counts.items() if count)
        return f"the loss of {losses}" if losses else "no loss of a node"


class LocationStatus(msgspec.Struct, frozen=True):
    """The registry's report on where a database is stored.

    Attributes:
        move_step: What an unfinished move is doing, or "".
        move_problem: Why its last attempt failed, or "".
        warning: That the database lacks the nodes to survive the loss of a node or of a region, or "".
    """

    survives: Survival = Survival()
    jurisdiction: str = ""
    move_step: str = ""
    move_problem: str = ""
    warning: str = ""


class FollowerRepairProgress(msgspec.Struct, frozen=True):
    """The progress of a request to replace or spread followers.

    Attributes:
        done: The number of databases that have a new follower.
        total: `done`, plus the databases that are known to need one.
        new_followers: The comma-separated names of the new followers by database, or None until the request ends.
        error: The first failure, if the request has ended.
    """

    done: int
    total: int
    new_followers: dict[str, str] | None = None
    error: Exception | None = None


class SystemOverview(msgspec.Struct, frozen=True):
    """The registry's summary of a system: its actors, its fault tolerance and the nodes being drained.

    Attributes:
        actors: The names of all actors that should run. A host actor is listed in place of the primaries
            and replicas that it runs.
        tolerated_node_losses: The number of arbitrary nodes that can be lost without losing an acknowledged
            write or any database's quorum.
        hibernating_database_count: The number of hibernating databases. Their members are taken from the
            catalogue.
        followers_share_nodes: Whether some database's followers share a node although less used nodes could
            replace them.
        hosted_database_count: The number of awake databases whose primaries run in host actors.
        drains: The nodes that raylite is leaving.
        survival_by_durability: What a new database would survive, by "multi-region" or "region in NAME".
    """

    actors: tuple[str, ...]
    tolerated_node_losses: int
    hibernating_database_count: int = 0
    followers_share_nodes: bool = False
    hosted_database_count: int = 0
    drains: tuple[DrainStatus, ...] = ()
    survival_by_durability: dict[str, Survival] = {}


class DatabaseFileCheck(msgspec.Struct, frozen=True):
    """The result of an integrity check and a hash of a primary's or replica's database file, taken in one snapshot.

    Attributes:
        bookmark: The position of the snapshot.
        digest: A hexadecimal hash of all pages.
        problems: The findings of SQLite's integrity check. The tuple is empty if the file is intact.
    """

    actor: str
    region: str
    bookmark: str
    page_count: int
    digest: str
    problems: tuple[str, ...]


@make_json_encodable
class Verified(msgspec.Struct, frozen=True):
    """The result of `Database.verify`, which compares a live database with a copy rebuilt from cold storage.

    Attributes:
        bookmark: The bookmark of the state that was compared.
        pages: The number of pages in the rebuilt copy.
        digest: A hexadecimal hash of the pages of the rebuilt copy.
        problems: A description of each problem found. The tuple is empty if the live database and the rebuilt copy
            are intact and identical.
        warnings: Inconsistencies that SQL has caused, such as a stale full-text index, each with its cure. They are no
            damage, and do not prevent a restore.
    """

    bookmark: str
    pages: int
    digest: str
    problems: tuple[str, ...]
    warnings: tuple[str, ...] = ()


@make_json_encodable
class TimeSpan(msgspec.Struct, frozen=True):
    """The range of a database's history that is available for time travel, returned by `Database.span`.

    Attributes:
        oldest: The bookmark of the earliest restore point.
        oldest_us: The time of the earliest restore point, as Unix time in microseconds.
        newest: The bookmark of the latest restore point.
        newest_us: The time of the latest restore point, as Unix time in microseconds.
    """

    oldest: str
    oldest_us: int
    newest: str
    newest_us: int


@make_json_encodable
class Restored(msgspec.Struct, frozen=True):
    """The result of `Database.restore`.

    Attributes:
        bookmark: The bookmark of the database immediately after the restore.
        undo: The bookmark of the database immediately before the restore. Restore to this bookmark to undo the restore.
    """

    bookmark: str
    undo: str


class ActorHealth(msgspec.Struct, frozen=True):
    """Whether a primary or replica responded to the routing actor's last poll, and how far it lags.

    Attributes:
        alive: Whether the actor responded.
        lag_ms: The approximate age of its data. It is 0 if no entry is known to be missing, and None if unknown.
    """

    alive: bool = True
    lag_ms: float | None = None
