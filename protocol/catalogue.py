"""The catalogue's entries, and the routes that clients get from them."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from raylite.protocol.database_limits import NO_LIMITS, DatabaseLimits, VersionedLimits
from raylite.protocol.hosting import is_host
from raylite.protocol.json_encoding import make_json_encodable
from raylite.protocol.quorum import Members
from raylite.protocol.rebuilt import RecoveryPoint
from raylite.protocol.status import ActorStatus, LocationStatus, Survival
from raylite.protocol.system import primary_actor_name, replica_actor_name


class DatabaseState(enum.StrEnum):
    """The lifecycle state of a database. A database can be deleted in any state, and then leaves a tombstone."""

    CREATING = "creating"
    """The database is new, or has not woken since its recovery. It has no actors, and followers may lack its log."""
    HIBERNATED = "hibernated"
    """The database has a log on its followers, but no running primary or replica."""
    ACTIVE = "active"
    """The database has a log, and its primary and replicas run where the catalogue has placed them."""
    RECOVERING = "recovering"
    """The database lost its log while it was active. It becomes active again when new followers have a log."""

    @property
    def is_awake(self) -> bool:
        """Whether the database is running, or will start by itself without a request to wake it."""
        return self in (DatabaseState.ACTIVE, DatabaseState.RECOVERING)


STATE_TRANSITIONS: Final = {
    DatabaseState.CREATING: (DatabaseState.ACTIVE, DatabaseState.RECOVERING),
    DatabaseState.HIBERNATED: (DatabaseState.ACTIVE, DatabaseState.CREATING),
    DatabaseState.ACTIVE: (DatabaseState.HIBERNATED, DatabaseState.RECOVERING),
    DatabaseState.RECOVERING: (DatabaseState.ACTIVE,),
}


@make_json_encodable
class Fork(msgspec.Struct, frozen=True):
    """The origin of a forked database: its parent's name at the time, and the bookmark and time of the copy."""

    parent: str
    bookmark: str
    time_us: int


class ActorPlacement(msgspec.Struct, frozen=True):
    """A primary or replica, and the name of the process that runs it."""

    actor: str
    region: str
    process: str

    @property
    def is_hosted(self) -> bool:
        return is_host(self.process)


class RouteEntry(msgspec.Struct, frozen=True):
    """The actors that a client sends one database's queries to.

    `on_demand_regions` lists the regions whose replica starts only when a session first reads there.
    `placement_mode` is the `PlacementMode` that was set for the database.
    """

    database_id: str
    name: str
    primary: ActorPlacement
    replicas: tuple[ActorPlacement, ...]
    on_demand_regions: tuple[str, ...] = ()
    placement_mode: str = "auto"


class DatabaseEntry(msgspec.Struct, frozen=True):
    """One database's record in the catalogue, which is the registry's list of all databases.

    Attributes:
        members: The followers to contact first, or None until the database has some.
        region: The region of the primary.
        replica_regions: The regions that have a replica, or get one on demand.
        replication: "auto", "disabled" or a comma-separated list of regions.
        created_at_unix_us: The time of creation, as Unix time in microseconds.
        fork_origin: The origin of a fork.
        is_hibernating: Whether the database has no actors until it is next used. It follows from `state`.
        last_cold_storage_recovery: The last recovery from cold storage.
        placement_mode: The `PlacementMode` that was set for this database.
        hosts_by_actor: The hosts that have been assigned to the primary and replicas. See `process_of`.
        on_demand_regions: The regions in `replica_regions` whose replica has not started yet.
        durability: "multi-region", or "region" if the followers run in the primary's region.
        allowed_regions: The only regions that may store the database, sorted, or () for any.
        moving_to: The target region of an unfinished move or change of durability, or "".
    """

    database_id: str
    name: str
    members: Members | None
    region: str
    replica_regions: tuple[str, ...]
    replication: str
    created_at_unix_us: int
    fork_origin: Fork | None = None
    is_hibernating: bool = False
    last_cold_storage_recovery: RecoveryPoint | None = None
    placement_mode: str = "auto"
    hosts_by_actor: dict[str, str] = {}
    on_demand_regions: tuple[str, ...] = ()
    state: DatabaseState = DatabaseState.ACTIVE
    durability: str = "multi-region"
    allowed_regions: tuple[str, ...] = ()
    moving_to: str = ""
    limits: VersionedLimits = NO_LIMITS

    @property
    def is_hosted(self) -> bool:
        """Whether the database is active, and shares hosts with others. That applies to all its actors, or to none."""
        return bool(self.hosts_by_actor)

    @property
    def may_lack_running_primary(self) -> bool:
        """Whether the database hibernates or is hosted. Only its host knows whether a hosted primary sleeps."""
        return self.is_hibernating or self.is_hosted

    def process_of(self, actor: str) -> str:
        """Return the name of the process that runs the primary or a replica.

        Only this method knows that a dedicated process is named like its guest.
        """
        return self.hosts_by_actor.get(actor, actor)

    @property
    def primary_process(self) -> str:
        """The name of the process that runs the primary."""
        return self.process_of(primary_actor_name(self.name))

    @property
    def processes_by_actor(self) -> dict[str, str]:
        """The process of each primary or replica that should be running. The primary comes first."""
        if self.state is not DatabaseState.ACTIVE:
            return {}
        replicas = (replica_actor_name(self.name, region) for region in self._started_replica_regions)
        return {actor: self.process_of(actor) for actor in (primary_actor_name(self.name), *replicas)}

    @property
    def _started_replica_regions(self) -> list[str]:
        return [region for region in self.replica_regions if region not in self.on_demand_regions]

    def with_state(self, state: DatabaseState) -> DatabaseEntry:
        """Return a copy of this catalogue entry in `state`, with no primary or replica assigned to a host actor.

        Raises `ValueError` if `STATE_TRANSITIONS` does not allow the change.
        """
        if state is not self.state and state not in STATE_TRANSITIONS[self.state]:
            raise ValueError(f"database {self.name!r} cannot go from {self.state} to {state}")
        return msgspec.structs.replace(
            self, state=state, is_hibernating=not state.is_awake, hosts_by_actor={}, on_demand_regions=()
        )

    def with_host_actor_assignments(self, hosts: Mapping[str, str]) -> DatabaseEntry:
        """Return a copy of this catalogue entry that assigns its primary and replicas to host actors.

        A host actor is a Ray actor that runs many databases. `hosts` maps the name of a primary or replica to
        the name of its host actor. If it omits the primary, all assignments are cleared. Otherwise, an omitted
        replica starts only when a session first reads in its region.
        """
        primary = primary_actor_name(self.name)
        if primary not in hosts:
            return msgspec.structs.replace(self, hosts_by_actor={}, on_demand_regions=())
        regions = {replica_actor_name(self.name, region): region for region in self.replica_regions}
        kept = {actor: host for actor, host in hosts.items() if actor == primary or actor in regions}
        on_demand = tuple(region for actor, region in regions.items() if actor not in kept)
        return msgspec.structs.replace(self, hosts_by_actor=kept, on_demand_regions=on_demand)

    @property
    def route(self) -> RouteEntry:
        """The routing entry that tells clients where the database's primary and started replicas run.

        It does not apply while the database hibernates, because the database then has no actors.
        """

        def placed(actor: str, region: str) -> ActorPlacement:
            return ActorPlacement(actor, region, self.process_of(actor))

        started = self._started_replica_regions
        replicas = tuple(placed(replica_actor_name(self.name, region), region) for region in started)
        primary = placed(primary_actor_name(self.name), self.region)
        return RouteEntry(
            self.database_id, self.name, primary, replicas, self.on_demand_regions, self.placement_mode
        )


def primaries_by_process(entries: Iterable[DatabaseEntry]) -> dict[str, dict[str, str]]:
    """Return the names of the databases, by the process of the primary and then by id."""
    found: dict[str, dict[str, str]] = {}
    for entry in entries:
        found.setdefault(entry.primary_process, {})[entry.database_id] = entry.name
    return found


class PageOfDatabaseEntries(msgspec.Struct, frozen=True):
    """One page of the list of databases, sorted by name. `total_matches` counts the matches on all pages."""

    entries: tuple[DatabaseEntry, ...]
    total_matches: int


class RoutingTable(msgspec.Struct, frozen=True):
    """The primary and replicas of each database by name, either complete or as a change to an earlier table.

    A table with a higher version replaces one with a lower version. A large one comes as a first part and changes.

    Attributes:
        base_version: The version to which this change applies, or 0 for a complete table.
        removed_databases: The databases that no longer have a route.
        avoided_replicas: All dedicated replicas that are moving, or whose node is lost or has a full disk.
        has_more: Whether the next change has further routes that were due.
    """

    version: int
    routes: dict[str, RouteEntry]
    base_version: int = 0
    removed_databases: tuple[str, ...] = ()
    avoided_replicas: frozenset[str] = frozenset()
    has_more: bool = False


@make_json_encodable
class DatabaseInfo(msgspec.Struct, frozen=True):
    """The placement and status of a database, returned by `Database.info`.

    Attributes:
        name: The database's name.
        database_id: The database's unique id. A later database with the same name has a different id.
        region: The region of the primary.
        replicas: The regions that have a read replica.
        actors: The status of the primary and then of each replica, as `ActorStatus` objects. An actor that did not
            respond is omitted. The tuple is empty while the database hibernates.
        fork: The origin of a fork, or None if the database is not a fork. The origin has the attributes `parent` (the
            source database's name), `bookmark` and `time_us` (Unix time in microseconds). By URL, `parent` is `""`
            unless the token may list a database of that name.
        asleep: Whether the database is hibernating. The next query wakes a hibernating database.
        placement: The placement that was chosen for this database: `auto`, `dedicated`, `isolated` or `shared`.
        host: The name of the host that runs the primary. It is `""` if the primary is a dedicated actor, and while the
            database hibernates.
        on_demand: The regions in `replicas` whose replica has not started. It starts at the first session read there.
        durability: `multi-region`, or `region` if the followers run in the primary's region.
        allowed_regions: The only regions that may store the database. The tuple is empty if any region may.
        jurisdiction: The jurisdiction that contains the allowed regions and the cold storage, or `""`.
        survives: What the followers' current nodes can survive, as a `Survival` object.
        warning: A note that the database lacks the nodes to survive the loss of a node or of a region, or `""`.
        moving_to: The target region of an unfinished move or change of durability, or `""`.
        move_step: What that move is doing.
        move_problem: Why the last attempt of that move failed, or `""`.
        limits: The limits that were set with `set_limits`, as a `DatabaseLimits` object.
        replication: `auto`, `disabled`, or the comma-separated regions that were chosen for the replicas.
        created_us: The time of creation, as Unix time in microseconds.
    """

    name: str
    database_id: str
    region: str
    replicas: tuple[str, ...]
    actors: tuple[ActorStatus, ...]
    fork: Fork | None = None
    asleep: bool = False
    placement: str = "auto"
    host: str = ""
    on_demand: tuple[str, ...] = ()
    durability: str = "multi-region"
    allowed_regions: tuple[str, ...] = ()
    jurisdiction: str = ""
    survives: Survival = Survival()
    warning: str = ""
    moving_to: str = ""
    move_step: str = ""
    move_problem: str = ""
    limits: DatabaseLimits = DatabaseLimits()
    replication: str = "auto"
    created_us: int = 0


class DatabasePage(msgspec.Struct, frozen=True):
    """Some databases in the order of their names. `total` counts the matches on all pages."""

    databases: tuple[DatabaseInfo, ...]
    total: int


def describe_database(
    entry: DatabaseEntry, where: LocationStatus, actors: tuple[ActorStatus, ...] = ()
) -> DatabaseInfo:
    """Return what users see of a database."""
    return DatabaseInfo(
        entry.name,
        entry.database_id,
        entry.region,
        entry.replica_regions,
        actors,
        fork=entry.fork_origin,
        asleep=entry.is_hibernating,
        placement=entry.placement_mode,
        host=entry.primary_process if entry.is_hosted and not entry.is_hibernating else "",
        on_demand=entry.on_demand_regions,
        durability=entry.durability,
        allowed_regions=entry.allowed_regions,
        moving_to=entry.moving_to,
        limits=entry.limits.values,
        replication=entry.replication,
        created_us=entry.created_at_unix_us,
        **msgspec.structs.asdict(where),
    )


def expected_running_actor_names(info: DatabaseInfo) -> list[str]:
    """Return the names of the primary and replicas that should be running."""
    started = [replica_actor_name(info.name, one) for one in info.replicas if one not in info.on_demand]
    return [] if info.asleep else [primary_actor_name(info.name), *started]
