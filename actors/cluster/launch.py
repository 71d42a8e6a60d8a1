"""Starts and stops raylite's actors on Ray.

An actor's class is imported only by the function that starts it, so that a client or a follower does not load the code
of the other actors. Every actor is handed `call_top_level_actor`, with which it calls the others.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from raylite.actors.cluster import compatibility, drain_requests, nodes, ray_actors, restarter
from raylite.actors.cluster.actor_environment import RayActorEnvironment
from raylite.actors.cluster.dead_nodes import DeadNodeRemover
from raylite.actors.cluster.gateway_actor import start_gateway_actor
from raylite.actors.cluster.head import run_head_request
from raylite.actors.cluster.ray_actors import (
    find_actor_handle,
    kill_actor_by_name,
    list_actor_names,
    options_pinned_to_node,
    running_or_restarting_actor_names,
)
from raylite.actors.cluster.scheduling import actor_placement_options
from raylite.actors.cluster.survey import scan_disks_and_start_followers
from raylite.actors.startup.configs import (
    registry_primary_config,
    relative_follower_directory,
)
from raylite.policies.placement.actors import Wish, control_wish
from raylite.policies.placement.storage_nodes import DEFAULT_JOURNAL_SCAN_SCOPE, JournalScanScope
from raylite.protocol import limits
from raylite.protocol.catalogue import RoutingTable
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.gateways import GatewayOptions
from raylite.protocol.hosting import PROCESS_NAME_PREFIXES, PrimaryOrReplicaConfig
from raylite.protocol.quorum import Members
from raylite.protocol.rebuilt import RecoveryPoint
from raylite.protocol.system import (
    REGISTRY_ACTOR_NAME,
    ROUTING_ACTOR_NAME,
    STANDBY_ACTOR_NAME,
    FollowerLocation,
    Node,
    PrimaryConfig,
    RegistryStartArguments,
    Settings,
)
from raylite.runtime.ports.cluster import ActorProcessState, DiskScanResult
from raylite.runtime.ports.rpc import (
    ACTOR_NOT_RUNNING_REASON,
    ActorMethodCaller,
    is_actor_not_running_error,
    make_actor_proxy,
    route_calls_through_process,
)

ActorT = TypeVar("ActorT")
_dead_node_remover: Final = DeadNodeRemover()


class RayCluster:
    """Starts, stops and locates actors on Ray. Implements `Cluster`, which documents the methods."""

    def __init__(self, settings: Settings, call_top_level_actor: ActorMethodCaller) -> None:
        self._settings = settings
        self._call_actor = call_top_level_actor

    def actor_proxy(
        self,
        kind: Callable[..., ActorT],
        name: str,
        *,
        process: str | None = None,
        seconds: float = limits.ACTOR_CALL_TIMEOUT_SECONDS,
    ) -> ActorT:
        return make_actor_proxy(
            kind, route_calls_through_process(self._call_actor, process or name), name, seconds
        )

    async def start_process(self, name: str, wish: Wish, guest: PrimaryOrReplicaConfig | None = None) -> None:
        from raylite.actors.startup.processes import process_class_and_arguments

        options = await run_head_request(actor_placement_options, wish, name)
        environment = RayActorEnvironment(self._call_actor)
        kind, arguments = process_class_and_arguments(name, wish.region, guest, self._settings, environment)
        await self._start_actor(kind, name, options, *arguments)

    async def process_names(self) -> Sequence[str]:
        names = await run_head_request(running_or_restarting_actor_names, "")
        return [name for name in names if name.startswith(PROCESS_NAME_PREFIXES)]

    async def start_standby(self, config: PrimaryConfig, rebuilt: RecoveryPoint | None, node: str) -> None:
        from raylite.actors.registry.standby import Standby

        arguments = config, rebuilt, self, self._settings, RayActorEnvironment(self._call_actor)
        await self._start_actor(Standby, STANDBY_ACTOR_NAME, options_pinned_to_node(node), *arguments)

    async def _start_actor(
        self, service: type, name: str, options: dict[str, Any], *arguments: object
    ) -> None:
        await run_head_request(partial(_start_version_checking_actor, service, name, options, *arguments))

    async def start_followers(self, sites: Sequence[FollowerLocation]) -> None:
        """Start each follower in `sites` on its node, unless it is running or has been removed."""
        running = await run_head_request(list_actor_names, "follower:")
        missing = [site for site in sites if site.follower not in running]
        plan = await run_head_request(nodes.load_registry_start_args) if missing else None
        for site in missing:
            if plan is None or any(one.follower == site.follower for one in plan.sites):
                await run_head_request(start_follower, site, self._settings, self._call_actor)

    async def kill_actor(self, actor: str) -> None:
        """Kill the named actor, and cancel its automatic restart."""
        await run_head_request(kill_actor_by_name, actor)

    async def actor_process_state(self, actor: str) -> ActorProcessState:
        """Return the named actor's node and process state. A dead actor that awaits a restart counts as starting."""

        def look_up() -> ActorProcessState:
            if (handle := find_actor_handle(actor)) is not None:
                return nodes.actor_process_state(handle)
            return ActorProcessState(is_starting=restarter.is_restartable(actor))

        return await run_head_request(look_up)

    async def publish_routing_table(self, table: RoutingTable) -> None:
        try:
            await self._call_actor(ROUTING_ACTOR_NAME, "publish", table)
        except Unreachable as error:
            if not is_actor_not_running_error(error):
                raise
            await run_head_request(start_routing_actor, self._call_actor)
            await self._call_actor(ROUTING_ACTOR_NAME, "publish", table)

    async def routing_table_version(self) -> int:
        return int(
            await self._call_actor(
                ROUTING_ACTOR_NAME, "routing_table_version", seconds=limits.LIVENESS_CHECK_TIMEOUT_SECONDS
            )
        )

    async def replace_routing_actor(self, apart_from: Node | None = None) -> None:
        node = (await self.actor_process_state(ROUTING_ACTOR_NAME)).node
        await self.kill_actor(ROUTING_ACTOR_NAME)
        await run_head_request(start_routing_actor, self._call_actor, node, (), apart_from)

    async def move_registry(self, helper: str, source: str, node: str = "") -> None:
        def ask() -> None:
            if (handle := find_actor_handle(helper)) is None:
                raise Unreachable(helper, ACTOR_NOT_RUNNING_REASON)
            replace = partial(_replace_registry, self._call_actor, source, node)
            ray_actors.wait_for_results([handle.__ray_call__.remote(replace)], helper)

        await run_head_request(ask)

    async def remove_dead_nodes(self, alive: Collection[str], *, has_quorum: bool) -> bool:
        return await run_head_request(partial(_dead_node_remover.check, alive, has_quorum=has_quorum))

    async def live_nodes(self) -> list[Node]:
        """Return the nodes that Ray regards as alive."""
        return await run_head_request(nodes.live_nodes)

    async def scan_disks_and_start_followers(
        self,
        sites: Sequence[FollowerLocation],
        *,
        spare: bool,
        scope: JournalScanScope = DEFAULT_JOURNAL_SCAN_SCOPE,
    ) -> DiskScanResult:
        start = partial(start_follower, settings=self._settings, call_top_level_actor=self._call_actor)
        return await run_head_request(
            partial(scan_disks_and_start_followers, spare=spare, scope=scope),
            tuple(sites),
            self._settings,
            start,
        )

    async def remove_follower(self, follower: str) -> None:
        await self.kill_actor(follower)
        await run_head_request(nodes.remove_follower_location, follower)

    async def store_registry_members(self, members: Members) -> None:
        """Store in the GCS which followers currently replicate the catalogue's log."""
        await run_head_request(nodes.store_registry_members, members)

    async def draining_nodes(self) -> Mapping[str, bool]:
        return await run_head_request(drain_requests.list_draining_nodes)

    async def set_node_drain_requested(self, node: str, is_requested: bool) -> None:
        """Record or withdraw, in the GCS, a request to drain a node."""
        await run_head_request(drain_requests.set_drain_requested, node, is_requested)

    async def gateway_names(self) -> Sequence[str]:
        return await run_head_request(list_actor_names, "gateway:")

    async def start_gateway(self, node: str, options: GatewayOptions) -> None:
        await run_head_request(start_gateway_actor, node, options, self._settings)

    async def move_gateway(self, name: str, node: str) -> None:
        """Have an HTTP gateway finish its requests and start a replacement on `node`, then kill it.

        No replacement starts if the gateway listens on loopback, or if a node that is not draining already
        has a gateway on the same port.
        """
        with contextlib.suppress(Error):  # a gateway that does not respond must go too
            await self._call_actor(
                name,
                "drain_and_start_successor",
                node,
                seconds=limits.ACTOR_START_TIMEOUT_SECONDS + limits.ACTOR_CALL_TIMEOUT_SECONDS,
            )
        await self.kill_actor(name)


class RayRoutingEnvironment(RayActorEnvironment):
    """Lets the routing actor store the routing policy. Implements `RoutingActorEnvironment`."""

    async def store_routing_policy(self, policy: bytes) -> None:
        await run_head_request(nodes.store_routing_policy, policy)

    async def load_routing_policy(self) -> bytes:
        return await run_head_request(nodes.load_routing_policy)


def start_follower(
    site: FollowerLocation, settings: Settings, call_top_level_actor: ActorMethodCaller
) -> Any:
    """Return a follower's actor handle. If the follower is not running, start it on the node of `site`. Blocks."""
    from raylite.actors.follower.follower import Follower

    directory = relative_follower_directory(site.follower)
    arguments = site.follower, site.region, directory, settings, RayActorEnvironment(call_top_level_actor)
    return _start_version_checking_actor(
        Follower, site.follower, options_pinned_to_node(site.node), *arguments
    )


def _replace_registry(
    call_top_level_actor: ActorMethodCaller, source: str, node: str, _helper: object
) -> None:
    """If this process dies between the kill and the start, the next process that calls the registry starts it."""
    plan = nodes.load_registry_start_args()
    handle = find_actor_handle(REGISTRY_ACTOR_NAME)
    if plan is not None and handle is not None and nodes.node_id_of_actor(handle) == source:
        start_registry(plan, call_top_level_actor, source, node, replaces=handle)


def start_registry(
    plan: RegistryStartArguments,
    call_top_level_actor: ActorMethodCaller,
    avoid: str = "",
    node: str = "",
    replaces: Any = None,
) -> Any:
    """Return the registry's actor handle. Start the registry if it is not running. Blocks.

    A new registry runs on the node `avoid` only if there is no other node.
    """
    from raylite.actors.registry.registry import Registry

    config = registry_primary_config(plan.record.registry_id, plan.members, plan.sites[0].region)
    environment = RayActorEnvironment(call_top_level_actor)
    cluster = RayCluster(plan.settings, call_top_level_actor)
    arguments = config, plan.settings, environment, cluster, plan.sites, plan.record.rebuilt
    wish = control_wish(nodes.live_nodes(), avoid=avoid)._replace(node=node)
    options = actor_placement_options(wish, REGISTRY_ACTOR_NAME)
    if replaces is not None:  # this late, because any caller would start a missing registry on any node
        ray_actors.kill(replaces)
    return _start_version_checking_actor(Registry, REGISTRY_ACTOR_NAME, options, *arguments)


def start_routing_actor(
    call_top_level_actor: ActorMethodCaller,
    avoid: str = "",
    sites: Sequence[FollowerLocation] = (),
    apart_from: Node | None = None,
) -> Any:
    """Return the routing actor's handle. Start the actor if it is not running. Blocks.

    A new actor runs on the node `avoid` only if there is no other node. `sites` says where the followers run, for use
    before the `RegistryStartArguments` is stored in the GCS.
    """
    from raylite.actors.routing.routing import Routing

    options = actor_placement_options(
        control_wish(nodes.live_nodes(), apart_from, avoid), ROUTING_ACTOR_NAME, sites
    )
    return _start_version_checking_actor(
        Routing, ROUTING_ACTOR_NAME, options, RayRoutingEnvironment(call_top_level_actor)
    )


def _start_version_checking_actor(
    service: type, name: str, options: dict[str, Any], *arguments: object
) -> Any:
    """Start an actor that rejects callers with another version of raylite's protocol. Return its handle."""
    actor = ray_actors.NamedActorSpec(compatibility.make_version_checking_actor_class(service), name, options)
    return actor.get_or_start(service, compatibility.refuse_caller, *arguments)
