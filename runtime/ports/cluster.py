"""The ports through which actors use their cluster. The Ray, local and simulated clusters each implement them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Protocol, TypeVar

import msgspec

from raylite.policies.placement.actors import Wish
from raylite.policies.placement.storage_nodes import DEFAULT_JOURNAL_SCAN_SCOPE, JournalScanScope
from raylite.protocol.catalogue import RoutingTable
from raylite.protocol.gateways import GatewayOptions
from raylite.protocol.hosting import PrimaryOrReplicaConfig
from raylite.protocol.quorum import Members
from raylite.protocol.rebuilt import RecoveryPoint
from raylite.protocol.system import FollowerLocation, Node, PrimaryConfig
from raylite.runtime.ports.peers import PeerActorClient

ActorT = TypeVar("ActorT")


class ActorProcessState(msgspec.Struct, frozen=True):
    """An actor's state in Ray. Every field has its default if no actor has the name.

    Attributes:
        node: Where the actor runs or will run, or "".
        is_starting: Whether the actor has yet to run, or awaits its restart.
        pid: The id of the actor's process, once it runs.
    """

    node: str = ""
    is_starting: bool = False
    pid: int = 0


class DiskScanResult(msgspec.Struct, frozen=True):
    """The result of scanning the nodes' disks for the journals that followers have stored there.

    Attributes:
        follower_locations: The current or last location of each follower.
        problems: The disks that could not be used, with the reasons.
        unresponsive_nodes: The ids of the nodes that did not respond in time, or that need another scan.
        refusals: A message for each node that raylite needs, but that cannot read cold storage, by node id.
    """

    follower_locations: tuple[FollowerLocation, ...]
    problems: tuple[str, ...] = ()
    unresponsive_nodes: tuple[str, ...] = ()
    refusals: dict[str, str] = {}


class Cluster(Protocol):
    """Starts and stops actors by name. Every method has a deadline, and raises an `Error` if it fails.

    An actor starts on one of the best nodes for its `Wish`, and never starts or restarts outside `Wish.within`.
    """

    def actor_proxy(
        self, kind: Callable[..., ActorT], name: str, *, process: str | None = None, seconds: float = ...
    ) -> ActorT:
        """Return a proxy with the interface `kind` for the named actor. Its calls time out after `seconds`.

        A primary or replica is called through its `process`.
        """

    async def start_process(self, name: str, wish: Wish, guest: PrimaryOrReplicaConfig | None = None) -> None:
        """Start a process that runs databases, unless it is running.

        With `guest`, the process runs only that primary or replica, and restarts with it. Otherwise it is a host, which
        starts and restarts empty.
        """

    async def process_names(self) -> Sequence[str]:
        """Return the names of the processes that run databases, including those that await a restart."""

    async def start_standby(self, config: PrimaryConfig, rebuilt: RecoveryPoint | None, node: str) -> None:
        """Start the registry's standby on `node`, unless it is running. See `Registry` for the other arguments."""

    async def kill_actor(self, actor: str) -> None:
        """Kill the named actor permanently, if it exists, and free its name."""

    async def actor_process_state(self, actor: str) -> ActorProcessState:
        """Return the named actor's state in Ray."""

    async def publish_routing_table(self, table: RoutingTable) -> None:
        """Send a routing table to the routing actor. Start that actor if it does not exist."""

    async def routing_table_version(self) -> int:
        """Return the version of the routing actor's table."""

    async def replace_routing_actor(self, apart_from: Node | None = None) -> None:
        """Kill the routing actor and start another, on another node if there is one."""

    async def move_registry(self, helper: str, source: str, node: str = "") -> None:
        """Have the actor `helper` kill the registry if it runs on `source`, and start one on `node` or any other.

        The registry cannot do that itself, because it must end before its replacement can take its name.
        """

    async def remove_dead_nodes(self, alive: Collection[str], *, has_quorum: bool) -> bool:
        """Have Ray give up the nodes that `policies.dead_nodes` finds dead, except `alive`. Return whether any was."""

    async def live_nodes(self) -> list[Node]:
        """Return the live nodes."""

    async def start_followers(self, sites: Sequence[FollowerLocation]) -> None:
        """Start a new actor for each of the given followers whose actor was killed permanently.

        Their nodes must be alive.
        """

    async def scan_disks_and_start_followers(
        self,
        sites: Sequence[FollowerLocation],
        *,
        spare: bool,
        scope: JournalScanScope = DEFAULT_JOURNAL_SCAN_SCOPE,
    ) -> DiskScanResult:
        """Scan the nodes' disks for journals (followers' log files), and start new or moved followers.

        Followers are also started on any further nodes that raylite needs.

        Args:
            sites: The follower locations known so far.
            spare: Whether to add followers until there are five, the number that each database needs.
            scope: The nodes to scan besides those that already run a follower.
        """

    async def remove_follower(self, follower: str) -> None:
        """End a follower that has no journal any more, so that no later scan starts it."""

    async def store_registry_members(self, members: Members) -> None:
        """Record which followers hold the catalogue's log, so that a starting registry contacts them first."""

    async def draining_nodes(self) -> Mapping[str, bool]:
        """Map the id of each draining node to True if Ray is draining it, or to False if only raylite is.

        Some of these nodes may be dead.
        """

    async def set_node_drain_requested(self, node: str, is_requested: bool) -> None:
        """Record or withdraw a request to drain a node. The record outlives the registry and the node."""

    async def gateway_names(self) -> Sequence[str]:
        """Return the names of all HTTP gateways."""

    async def start_gateway(self, node: str, options: GatewayOptions) -> None:
        """Start an HTTP gateway on a node, unless it has one on that port. Do not wait until it listens."""

    async def move_gateway(self, name: str, node: str) -> None:
        """Move an HTTP gateway: start a replacement on `node` if one is needed, and stop the old gateway.

        The old gateway finishes its pending requests first.
        """


class ActorEnvironment(Protocol):
    """The interface through which a primary, replica, follower or host actor uses its cluster and its process."""

    @property
    def actor_client(self) -> PeerActorClient:
        """The object through which this actor finds and calls the others."""

    def node(self) -> Node:
        """Return the id and the region of this process's node."""

    def node_address(self) -> str:
        """Return the address at which other nodes reach this node."""

    async def ping_head(self) -> None:
        """Return once Ray's head has responded to this process, or raise `Unreachable`."""

    async def ensure_idle_ray_worker(self, marker: Path, /) -> None:
        """Keep an idle Ray worker process ready on this node, so that the next actor starts quickly.

        The node's actors coordinate this through the file `marker`.
        """

    def set_gauge(self, name: str, value: float, **tags: str) -> None:
        """Set the value of a gauge metric. Every call for one metric must use the same tag names."""

    def start_logging_to_file(self, folder: Path, actor: str) -> None:
        """Write the actor's log to a file in `folder`, if the actor has a process of its own."""

    def request_actor_exit(self) -> None:
        """Request the termination of this actor, without a restart."""

    def exit_actor_now(self) -> None:
        """Terminate this actor now, as `request_actor_exit` has requested. Must be called inside an actor method."""

    def crash_and_restart_actor(self, error: BaseException) -> None:
        """End the actor after a fault, and have it restarted.

        An actor with its own process never returns from this call. An actor that shares a process is fenced
        (stops serving) before the call returns.
        """


class RoutingActorEnvironment(Protocol):
    """The interface through which the routing actor uses its cluster."""

    @property
    def actor_client(self) -> PeerActorClient:
        """The object through which this actor finds and calls the others."""

    async def store_routing_policy(self, policy: bytes) -> None:
        """Store a pickled routing policy, so that it survives a restart of the routing actor.

        Raises `Unreachable` if the cluster does not respond.
        """

    async def load_routing_policy(self) -> bytes:
        """Return the pickled routing policy, or b"" if none is stored.

        Raises `Unreachable` if the cluster does not respond.
        """

    def crash_and_restart_actor(self, error: BaseException) -> None:
        """End the routing actor after a fault, and have it restarted."""
