"""The ports through which a client uses its cluster. `router/backends.py` chooses their implementations."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from raylite.policies.placement.draining import NodeIdentifiers
from raylite.policies.placement.node_report import NodeReport
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Error, ParameterError
from raylite.protocol.query import Query, Rows
from raylite.protocol.read_counts import InProcessReadCounts
from raylite.protocol.regions import Regions
from raylite.protocol.system import Settings
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.stream.codec import WireMessage


class ClusterBackend(Protocol):
    """A client process's connection to a raylite system, whether the system runs on Ray or in this process.

    A connected client needs nothing else from its cluster.
    """

    @property
    def actor_client(self) -> PeerActorClient:
        """The object through which the client finds and calls the system's actors."""

    @property
    def is_connected(self) -> bool:
        """Whether the connection is intact. Never blocks."""

    def flush_to_cold_storage(self) -> str:
        """Upload acknowledged writes to cold storage if `close` will stop the system.

        Blocks until the upload ends. Return a warning message if it fails, and "" otherwise.
        """

    def close(self) -> None:
        """Disconnect, and stop whatever this backend has started. Also safe after a failed start. Blocks."""


class LocalBackend(ClusterBackend, Protocol):
    """The backend of `raylite.local`, which runs a system in this process without Ray."""

    @property
    def data_directory(self) -> Path:
        """The system's data directory."""

    def start(self, overrides: Mapping[str, Any]) -> Settings:
        """Create the system or reopen the stored one, with these changes to its settings. Blocks."""


@dataclass(frozen=True)
class SystemStartOptions:
    """The validated arguments of `raylite.init`, for a system that has to be started.

    Attributes:
        simulated_region_names: The regions to simulate on a Ray node that raylite starts itself.
        simulate_regions_on_any_node: Whether to simulate those regions on an existing Ray node too.
        region_coordinates: The geographic coordinates of the regions.
        config_overrides: The settings that the caller has set.
    """

    simulated_region_names: Sequence[str]
    simulate_regions_on_any_node: bool
    region_coordinates: Regions
    simulate_wan_latency: bool
    cold_storage_location: str
    hibernate_seconds: float
    retention_seconds: float
    config_overrides: Mapping[str, Any]


@dataclass(frozen=True)
class RayNodeOptions:
    """The options of a Ray node that raylite starts. Without a size, the object store has Ray's default."""

    dashboard: bool = True
    object_store_bytes: int | None = None

    def __post_init__(self) -> None:
        size = self.object_store_bytes
        if size is not None and (type(size) is not int or size < limits.MIN_OBJECT_STORE_BYTES):
            raise ParameterError(
                f"{size!r} is not a valid size of Ray's object store",
                f"Give a whole number of bytes, at least {limits.MIN_OBJECT_STORE_BYTES:,}.",
            )


DEFAULT_RAY_NODE = RayNodeOptions()


class RayBackend(ClusterBackend, Protocol):
    """A client's interface for joining a Ray cluster, and for starting and inspecting raylite on it.

    A process has one instance, and reuses it after `close`. Every `path` argument is the data directory.
    """

    def can_join_cluster(self, path: Path, *, use_current: bool) -> bool:
        """Return whether `connect` would find a running Ray cluster, at `RAY_ADDRESS` or recorded in `path`.

        With `use_current`, the cluster that this process is already in counts too.

        Raises:
            NotAllowed: This process uses Ray Client.
            Unreachable: The recorded cluster still has processes, but does not respond.
        """

    def connect(
        self,
        address: str | None,
        path: Path,
        cold: str = "",
        node: RayNodeOptions = DEFAULT_RAY_NODE,
        *,
        joins_default: bool = False,
    ) -> None:
        """Connect this process to Ray, and start a local Ray node if there is no cluster. See `raylite.init`.

        With `joins_default`, the cluster that a bare `ray.init()` would join is preferred to a new node.
        """

    def settings_of_running_system(self) -> Settings | None:
        """Return the settings of the system that runs in the connected cluster, or None. Blocks."""

    def start_system(self, path: Path, options: SystemStartOptions) -> Settings:
        """Start raylite's actors in the connected Ray cluster, and return the system's settings.

        If several processes try at once, the first starts the system and the others join it.
        """

    @property
    def owns_local_ray_node(self) -> bool:
        """Whether `connect` started a Ray node, which must be stopped before this process exits."""

    def previous_cluster_address(self) -> str:
        """Return the address of the cluster that was last connected, or "" if nothing listens there any more."""

    def keep_ray_connected_on_close(self) -> None:
        """Make `close` leave Ray connected, because the program has replaced the connection with its own."""

    async def send_as_ray_call(self, actor: str, payload: WireMessage, seconds: float) -> WireMessage | None:
        """Send a request as a Ray actor call instead of over raylite's own socket, and return the response.

        The target must have its own process, and not run inside a host actor.

        Raises:
            Unreachable: The request was not sent.
            NoReply: The actor may have received the request.
        """

    async def node_names(self) -> list[NodeIdentifiers]:
        """Return the names of all nodes that Ray remembers."""

    async def node_regions(self) -> list[str]:
        """Return the regions of the live nodes, sorted and without duplicates."""

    async def node_report(self) -> NodeReport:
        """Return the Ray nodes that raylite occupies, each with the reason why it is needed.

        This works without any raylite actor.
        """


class QueryOutcome(Protocol):
    """The outcome of running a query, for code that does not import the SQL engine. See `ExecutionResult`."""

    @property
    def results(self) -> list[Rows]:
        """One `Rows` for each statement that succeeded."""

    @property
    def wrote(self) -> bool:
        """Whether any statement was not read-only."""

    @property
    def error(self) -> Error | None:
        """The error that ended the query."""

    @property
    def cursor_id(self) -> str:
        """The id of the cursor from which the remaining rows can be fetched, or ""."""

    @property
    def has_deferred_violation(self) -> bool:
        """Whether the open transaction now violates a deferred foreign key."""

    @property
    def rolled_back_on_conflict(self) -> bool:
        """Whether a constraint ended the interactive transaction."""


class InProcessReadCounter(Protocol):
    """Counts the queries that a client runs directly on a replica's file, without calling the replica actor."""

    def take_unreported_read_counts(self) -> InProcessReadCounts:
        """Return and reset the statistics of the queries that the client ran directly on the replica's file."""


class ReplicaFileReader(Protocol):
    """Reads the database file of a replica on this node, in the client's process. Any thread may use it."""

    @property
    def is_alive(self) -> bool:
        """Whether the file is open, and its replica was running a moment ago."""

    @property
    def unreported_read_counter(self) -> InProcessReadCounter:
        """The counter of this reader's queries that have not yet been reported to the replica actor."""

    def read(self, query: Query, seen: Bookmark | None, /) -> tuple[QueryOutcome, Bookmark] | None:
        """Run a read on a state at least as new as the bookmark `seen`, and return its outcome and bookmark.

        Return None if the query must be sent to the replica actor instead.
        """

    def close(self) -> None:
        """Close this process's handle on the replica's database file."""
