"""Fetches the status of all actors of a system on Ray."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable

import msgspec

from raylite.actors.cluster import gateways, head_status, nodes, ray_calls, restart_history, system
from raylite.actors.cluster.head import run_head_request
from raylite.actors.cluster.nodes import ActorLocation
from raylite.actors.host.host import Host
from raylite.client.admin.primaries import fetch_actor_statuses
from raylite.policies.placement.node_report import NodeReport
from raylite.policies.routing import Nearest
from raylite.protocol import limits
from raylite.protocol.config import non_default_settings
from raylite.protocol.errors import Error
from raylite.protocol.gateways import GatewayOptions, gateway_name
from raylite.protocol.head import HeadStatus
from raylite.protocol.restarts import Restart
from raylite.protocol.status import ActorStatus, DrainStatus, Survival
from raylite.protocol.system import ROUTING_ACTOR_NAME
from raylite.router.transport.custom_policy import CustomPolicy
from raylite.runtime.ports.actors import RoutingActorMethods
from raylite.runtime.ports.registry import GetOverview, RegistryClient
from raylite.runtime.ports.rpc import ActorMethodCaller, make_actor_proxy


class SystemStatus(msgspec.Struct, frozen=True):
    """The status of a raylite system and of all its actors.

    Attributes:
        missing: The actors that did not respond.
        tolerated_nodes: How many arbitrary nodes can be lost without losing a quorum.
        asleep: The number of hibernating databases.
        homes: The location of each actor, by name.
        crowded: Whether some database's followers share a node although less used nodes are available.
        settings: The settings that differ from their defaults.
        hosted: The number of awake databases whose primaries run in shared host actors.
        guests: The hosted primaries and replicas that `fetch_status_with_busiest_databases` sampled, by
            host actor.
        starting: The replicas among `missing` whose process has not started.
        drains: The status of each node that raylite is moving its actors off.
        head: The status of Ray's head node, or None without Ray. It does not affect `is_healthy`.
        restarts: The recent restarts of actors, newest first. They do not affect `is_healthy`.
        durability: What a new database would survive with each choice of durability.
        routing_policy: The class name of the custom routing policy, "unknown", or "" for the default policy.
        routing_policy_failure: Where and how that policy last failed, or "". It does not affect `is_healthy`.
    """

    actors: tuple[ActorStatus, ...]
    missing: tuple[str, ...]
    tolerated_nodes: int
    asleep: int = 0
    homes: dict[str, ActorLocation] = {}
    crowded: bool = False
    settings: dict[str, float | str] = {}
    hosted: int = 0
    guests: dict[str, list[ActorStatus]] = {}
    starting: tuple[str, ...] = ()
    drains: tuple[DrainStatus, ...] = ()
    nodes: NodeReport = NodeReport()
    head: HeadStatus | None = None
    restarts: tuple[Restart, ...] = ()
    durability: dict[str, Survival] = {}
    routing_policy: str = ""
    routing_policy_failure: str = ""

    @property
    def databases(self) -> int:
        """The total number of databases, including those that are hibernating."""
        names = (*self.missing, *(one.actor for one in self.actors))
        return sum(name.startswith("primary:") for name in names) + self.hosted + self.asleep

    @property
    def is_healthy(self) -> bool:
        """Whether every actor responded and none reported a problem."""
        return not self.missing and not any(one.problems for one in self.actors)


def unstarted_replicas(missing: Iterable[str], homes: Collection[str]) -> tuple[str, ...]:
    """Return the replicas among the `missing` actors that have no process, and so are not in `homes`."""
    return tuple(actor for actor in missing if actor.startswith("replica:") and actor not in homes)


async def fetch_routing_policy(call: ActorMethodCaller) -> tuple[str, str]:
    """Return the values of `SystemStatus.routing_policy` and `SystemStatus.routing_policy_failure`."""
    routing = make_actor_proxy(
        RoutingActorMethods, call, ROUTING_ACTOR_NAME, limits.ACTOR_STATUS_TIMEOUT_SECONDS
    )
    try:
        pickled, failure = await routing.policy_and_failure()
    except Error:
        return "unknown", ""
    if not pickled:
        return "", ""
    own_failures: list[str] = []
    name = CustomPolicy(pickled, Nearest(), own_failures.append).name
    return name or "unknown", failure or "".join(f"in this command, {one}" for one in own_failures)


async def fetch_system_status() -> SystemStatus:
    """Return the status of the system and of all its actors."""
    overview = await RegistryClient(ray_calls.call).perform(GetOverview())
    actors = tuple(dict.fromkeys((*overview.actors, *await gateways.list_gateway_names())))
    statuses, (policy, policy_failure) = await asyncio.gather(
        fetch_actor_statuses(actors, ray_calls.call), fetch_routing_policy(ray_calls.call)
    )
    answered = {one.actor for one in statuses}
    missing = tuple(one for one in actors if one not in answered)
    homes = await run_head_request(nodes.actor_locations)
    running = await run_head_request(system.running_system_settings)
    on_ray = nodes.is_connected()
    changed = non_default_settings(running.config) if running else {}
    restarts = await run_head_request(restart_history.read_recent_restarts) if on_ray else ()
    alive = {*answered, *homes} - {*missing}
    return SystemStatus(
        statuses,
        missing,
        overview.tolerated_node_losses,
        overview.hibernating_database_count,
        homes,
        overview.followers_share_nodes,
        changed,
        overview.hosted_database_count,
        nodes=await run_head_request(nodes.report_nodes_in_use) if on_ray else NodeReport(),
        starting=unstarted_replicas(missing, homes),
        drains=overview.drains,
        durability=overview.survival_by_durability,
        head=await run_head_request(head_status.read_head_status) if on_ray else None,
        restarts=tuple(msgspec.structs.replace(one, running=one.actor in alive) for one in restarts),
        routing_policy=policy,
        routing_policy_failure=policy_failure,
    )


async def fetch_status_with_busiest_databases(pattern: str) -> SystemStatus:
    """Return the system's status, including the busiest databases in shared host actors.

    A host reports only its busiest guests whose database matches the GLOB `pattern`.
    """
    found = await fetch_system_status()
    hosts = [one.actor for one in found.actors if one.role == "host"]
    asked = [
        make_actor_proxy(
            Host, ray_calls.call, one, limits.ACTOR_STATUS_TIMEOUT_SECONDS
        ).busiest_guest_statuses(pattern)
        for one in hosts
    ]
    answers = zip(hosts, await asyncio.gather(*asked, return_exceptions=True), strict=True)
    guests = {host: answer for host, answer in answers if not isinstance(answer, BaseException)}
    return msgspec.structs.replace(found, guests=guests)


async def fetch_gateway_urls() -> list[str]:
    """Return the URLs of the gateways that respond."""
    names = await gateways.list_gateway_names()
    asked = [ray_calls.call(one, "options", seconds=limits.ACTOR_STATUS_TIMEOUT_SECONDS) for one in names]
    answers = await asyncio.gather(*asked, return_exceptions=True)
    return sorted(
        {
            options.url_on(node)
            for node in await run_head_request(nodes.live_nodes)
            for name, options in zip(names, answers, strict=True)
            if isinstance(options, GatewayOptions) and name == gateway_name(node.id, options.port)
        }
    )
