"""The settings, records and names that the processes of one raylite system receive at their start."""

from __future__ import annotations

import enum

import msgspec

from raylite.protocol import limits
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.database_limits import NO_LIMITS, VersionedLimits
from raylite.protocol.errors import NotAllowed, ParameterError
from raylite.protocol.jurisdictions import Jurisdiction, id_suffix_of, parse_jurisdictions
from raylite.protocol.quorum import Members
from raylite.protocol.rebuilt import RecoveryPoint
from raylite.protocol.regions import Regions

_DAY_SECONDS = 24 * 3600.0
REGION_LABEL = "ray.io/availability-region"
"""The Ray node label that names the node's region."""
REGION_OF_UNLABELLED_NODES = "local"
"""The region of nodes without a region label."""
STORAGE_NODE_LABEL = "raylite.io/storage"
"""The Ray node label that chooses (`true`) or excludes (`false`) a storage node."""


class NodeSuitability(enum.IntEnum):
    """How suitable a Ray node is for raylite's followers and other actors. A lower value is better."""

    GOOD = 0
    GPU = 1
    SPOT = 2
    EXCLUDED = 3
    DRAINING = 4


class Node(msgspec.Struct, frozen=True):
    """A live Ray node.

    Attributes:
        id: Ray's id, which changes when the node restarts.
        region: The region label, or `REGION_OF_UNLABELLED_NODES`.
        zone: The zone within the region, or "".
        address: The node's IP address.
        storage_opt_in_label: The value of `STORAGE_NODE_LABEL`, or None without that label.
        head: Whether the node is Ray's head.
        spot: Whether the node is a spot instance.
        gpu: Whether the node has a GPU or another accelerator.
        autoscaled: Whether the node is a worker that Ray's autoscaler manages.
        draining: Whether Ray has announced the node's end, or `raylite drain` has named the node.
        cpus: The number of CPUs that the node offers to Ray.
    """

    id: str
    region: str
    zone: str = ""
    address: str = ""
    storage_opt_in_label: bool | None = None
    head: bool = False
    spot: bool = False
    gpu: bool = False
    autoscaled: bool = False
    draining: bool = False
    cpus: int = 0

    @property
    def suitability(self) -> NodeSuitability:
        """How suitable the node is for raylite's actors.

        The first of these that applies decides: the node is draining, has the label `raylite.io/storage`, is a
        spot instance, or has a GPU. A GPU on Ray's head node is ignored, because the head runs anyway.
        """
        if self.draining:
            return NodeSuitability.DRAINING
        if self.storage_opt_in_label is not None:
            return NodeSuitability.GOOD if self.storage_opt_in_label else NodeSuitability.EXCLUDED
        if self.spot:
            return NodeSuitability.SPOT
        return NodeSuitability.GPU if self.gpu and not self.head else NodeSuitability.GOOD


class FollowerLocation(msgspec.Struct, frozen=True):
    """Where a follower actor runs.

    Attributes:
        zone: The zone within the region, or "".
        suitability: The node's current suitability. Only `FollowerNodeMonitor.followers_on_live_nodes` sets it.
    """

    follower: str
    node: str
    region: str
    zone: str = ""
    suitability: NodeSuitability = NodeSuitability.GOOD


class FollowerNodeCountTarget(msgspec.Struct, frozen=True):
    """The number and kind of nodes on which a system should run followers. Losing a node does not lower it.

    Attributes:
        count: The number of nodes that should run a follower.
        requires_storage_label: Whether any node has had `STORAGE_NODE_LABEL` set to `true`. If so, only nodes with that
            label get new followers.
    """

    count: int = 0
    requires_storage_label: bool = False


class SystemRecord(msgspec.Struct, frozen=True):
    """The identity of a raylite system, written to `system.json` at bootstrap. Only `version` ever changes.

    Attributes:
        version: The format of the data directory.
        secret: 64 hex digits that authenticate connections in a cluster without a Ray token.
        predecessor: The system from whose cold storage this one was rebuilt, or "".
        rebuilt: The catalogue's recovery point in a rebuilt system, or None.
    """

    version: int
    system_id: str
    registry_id: str
    secret: str
    predecessor: str = ""
    rebuilt: RecoveryPoint | None = None

    def __repr__(self) -> str:
        return f"<record of system {self.system_id}>"  # without its secret

    def __rich_repr__(self) -> None:  # type: ignore[override]
        """Make rich use `repr`, so that its tracebacks do not show the secret."""


class Settings(msgspec.Struct, frozen=True):
    """The settings that all processes of a system share.

    Attributes:
        data_dir: The absolute path of the data directory, on every node that does not set `RAYLITE_DATA`.
        connection_auth_key: The HMAC key that authenticates connections.
        regions: The coordinates of the system's custom regions.
        simulates_wan_latency: Whether messages between regions are delayed by realistic round trips.
        simulated_region_names: The names of regions that share one node. If empty, the nodes' labels are the regions.
        cold: The directory or URL of cold storage, or "" if there is none.
        hibernate_seconds: The idle time after which a database hibernates, or 0.0 to keep its actors running.
        retention_seconds: The time for which every past state can be restored, and a deleted database recovered.
    """

    system_id: str
    data_dir: str
    connection_auth_key: bytes
    regions: Regions
    simulates_wan_latency: bool = False
    simulated_region_names: tuple[str, ...] = ()
    cold: str = ""
    hibernate_seconds: float = limits.HIBERNATE_SECONDS
    retention_seconds: float = limits.COLD_RETENTION_SECONDS
    config: Config = DEFAULT_CONFIG

    def __repr__(self) -> str:
        return f"<settings of system {self.system_id} in {self.data_dir}>"  # without its key

    def __rich_repr__(self) -> None:  # type: ignore[override]
        """Make rich use `repr`, so that its tracebacks do not show the secret."""

    @property
    def cold_stores(self) -> tuple[Jurisdiction, ...]:
        """The system's own cold storage, followed by each jurisdiction's cold storage."""
        return (Jurisdiction("", (), self.cold), *parse_jurisdictions(self.config.jurisdictions))

    def cold_stores_used_in(self, region: str) -> list[Jurisdiction]:
        """Return the stores that a storage node in this region must be able to read."""
        return [one for one in self.cold_stores if self.cold and (not one.name or region in one.regions)]

    def cold_store_of(self, database_id: str) -> Jurisdiction:
        """Return the cold storage of a database. Raise `NotAllowed` if its jurisdiction is no longer defined."""
        for one in self.cold_stores:
            if one.id_suffix == id_suffix_of(database_id):
                return one
        raise NotAllowed(
            f"using cold storage for database {database_id} while its jurisdiction is undefined",
            "Restart raylite with `--jurisdiction` and the name that the database was created with.",
        )


def checked_hibernation_idle_seconds(seconds: float) -> float:
    """Validate and return the idle time, in seconds, after which a database hibernates.

    Raises `ParameterError` unless it is 0, which disables hibernation, or a finite number of at least 1.
    """
    if seconds == 0 or 1 <= seconds < float("inf"):
        return seconds
    raise ParameterError(
        f"{seconds:g} is not a valid idle time for hibernation",
        "Use at least 1 second, or 0 to disable hibernation.",
    )


def retention_days_to_seconds(days: float) -> float:
    """Validate the number of days of history to keep for time travel, and return it in seconds.

    Raises `ParameterError` unless `days` is from 1 to 36,500, or 0, which keeps the previous setting.
    """
    least = limits.UNREFERENCED_OBJECT_GRACE_SECONDS / _DAY_SECONDS
    most = 36_500
    if days == 0 or least <= days <= most:
        return days * _DAY_SECONDS
    raise ParameterError(f"{days:g} is not a valid retention period", f"Use {least:g} to {most:,} days.")


class RegistryStartArguments(msgspec.Struct, frozen=True):
    """The arguments of the registry actor, which keeps the list of databases in a database, the catalogue.

    Attributes:
        record: The identity of the system.
        members: The last known followers of the catalogue.
        sites: The locations of the follower actors.
        goal: The number and kind of nodes that should run a follower.
        initial_registry_followers: The catalogue's original followers. Every data directory must record the same ones.
        next_follower_number: The lowest N for which the name `follower:N` was unused at the system's start, or
            a later one once a follower has been removed.
        options_revision: The revision under which the nodes store the retention and the config of `settings`.
    """

    record: SystemRecord
    members: Members
    sites: tuple[FollowerLocation, ...]
    settings: Settings
    goal: FollowerNodeCountTarget = FollowerNodeCountTarget()
    initial_registry_followers: Members | None = None
    next_follower_number: int = 0
    options_revision: int = 0


class PrimaryConfig(msgspec.Struct, frozen=True):
    """The arguments with which a primary starts.

    Attributes:
        members: The followers to contact first.
        directory: The primary's directory, relative to its node's data directory.
        directory_lock_wait_seconds: How long to wait for the previous primary on this node to unlock the
            directory. A value below the duration of a primary's lease has no effect.
        allowed_regions: The only regions that may store the database, or () for any.
    """

    database_id: str
    database: str
    members: Members
    region: str
    directory: str
    directory_lock_wait_seconds: float = 0.0
    allowed_regions: tuple[str, ...] = ()
    limits: VersionedLimits = NO_LIMITS


class ReplicaConfig(msgspec.Struct, frozen=True):
    """The arguments with which a replica starts. `directory` is relative to its node's data directory."""

    database_id: str
    database: str
    region: str
    directory: str


def follower_actor_name(index: int) -> str:
    """Return the actor name of a durability follower."""
    return f"follower:{index}"


def parse_follower_number(name: str) -> int:
    """Return the number in a durability follower's actor name."""
    return int(name.rpartition(":")[2])


def primary_or_replica_directory(database_id: str, role: str) -> str:
    """Return the directory of a primary or replica, relative to its node's data directory."""
    return f"databases/{database_id}/{role}"


def primary_actor_name(database: str) -> str:
    """Return the actor name of a database's primary."""
    return f"primary:{database}"


def database_of_actor(actor: str) -> str:
    """Return the database name in an actor name: "shop" for "primary:shop" or "replica:shop:weur".

    A name without a colon, such as "registry", is returned unchanged.
    """
    return actor.split(":")[1] if ":" in actor else actor


def replica_actor_name(database: str, region: str) -> str:
    """Return the actor name of a database's replica in one region."""
    return f"replica:{database}:{region}"


REGISTRY_ACTOR_NAME = "registry"
REGISTRY_DATABASE_NAME = "_registry"
ROUTING_ACTOR_NAME = "routing"
STANDBY_ACTOR_NAME = "standby"
RAY_NAMESPACE = "raylite"
