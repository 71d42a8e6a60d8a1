"""Moves every actor other than the followers off the draining nodes (docs/operations/draining.md)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Final, TypeVar

from raylite.actors.follower.follower import Follower
from raylite.actors.host.host import Host
from raylite.actors.platform import log, machine
from raylite.actors.platform.machine import boottime
from raylite.actors.ports.cluster import Cluster
from raylite.actors.ports.rpc import describe_actor
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.databases import Databases
from raylite.actors.registry.followers.surveyor import NodeSurveyor
from raylite.actors.registry.placement.host_supervisor import HostSupervisor
from raylite.actors.registry.placement.hosts import HostPool
from raylite.actors.registry.placement.moves import DRAIN_SECONDS, DatabaseMover
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.actors.routing.routing import Routing
from raylite.actors.service.service import SpawnTask
from raylite.policies import limits
from raylite.policies.catalogue import DatabaseEntry
from raylite.policies.errors import Error, Unreachable
from raylite.policies.hosting import HOST_PREFIX, is_primary_or_replica
from raylite.policies.status import BLOCKED_STATE
from raylite.policies.system import REGISTRY, ROUTING, FollowerSite, Settings, database_of, primary_name

T = TypeVar("T")

_MOVE_PAUSE_SECONDS: Final = 0.1
"""Pause after a move. It keeps a move that had no effect from being repeated in a tight loop."""
_MAX_CONCURRENT_GUEST_MOVES: Final = 16
_MAX_CONCURRENT_ACTOR_MOVES: Final = 2 * limits.REPAIR_WAKES_PER_NODE
"""Maximum number of dedicated actors that move at a time. Processes that start together delay each other."""


class NodeEvacuator:
    """Moves actors off draining nodes, with one task for each actor. The next `start_next_moves` retries a failed move.

    The routing actor moves first, because it then replaces the registry. The registry is next: without it, nothing
    could fail over when the node ends. Primaries and hosts follow, then replicas, and gateways last.

    Attributes:
        problems: Why the last attempt failed, by actor.
        no_critical_moves: Set while no move runs that the databases' availability depends on.
    """

    def __init__(
        self,
        databases: Databases,
        moves: DatabaseMover,
        hosts: HostPool,
        surveyor: NodeSurveyor,
        route_publisher: RoutePublisher,
        cluster: Cluster,
        settings: Settings,
        spawn: SpawnTask,
    ) -> None:
        self._databases, self._mover, self._hosts, self._surveyor = databases, moves, hosts, surveyor
        self._route_publisher, self._cluster, self._settings, self._spawn = (
            route_publisher,
            cluster,
            settings,
            spawn,
        )
        self._moving_actors: set[str] = set()
        self._is_uploading = False
        self._guest_slots = asyncio.Semaphore(_MAX_CONCURRENT_GUEST_MOVES)
        self._process_slots = asyncio.Semaphore(_MAX_CONCURRENT_ACTOR_MOVES)
        self.problems: dict[str, str] = {}
        self.no_critical_moves = asyncio.Event()
        self.no_critical_moves.set()

    def upload(self) -> None:
        """Have every awake database upload its log to cold storage, in the background.

        All databases upload, because any of them may have followers on a draining node.
        """
        if self._settings.cold and not self._is_uploading:
            self._is_uploading = True
            self._spawn(self._upload_logs())

    async def _upload_logs(self) -> None:
        seconds = limits.COLD_FLUSH_SECONDS
        primaries = (REGISTRY, *map(primary_name, self._databases.awake.dedicated))
        await asyncio.gather(
            *(self._cluster.actor(Primary, one, seconds=seconds).flush() for one in primaries),
            *(self._cluster.actor(Host, one, seconds=seconds).flush() for one in self._hosts.names),
            return_exceptions=True,
        )
        self._is_uploading = False

    def start_next_moves(self, actors: Mapping[str, str], moved: Callable[[], None]) -> None:
        """Start the next stage of moves. `actors` maps each actor that must move to its current node."""
        self.problems = {actor: why for actor, why in self.problems.items() if actor in actors}
        # A move that has failed does not hold up the later ones.
        stage = min((_move_order(actor) for actor in actors if actor not in self.problems), default=0)
        for actor, node in actors.items():
            if actor not in self._moving_actors and (_move_order(actor) <= stage or actor in self.problems):
                self._moving_actors.add(actor)
                self._spawn(self._attempt(actor, node, moved))
        self._update_no_critical_moves()

    def _update_no_critical_moves(self) -> None:
        if any(
            _move_order(actor) <= _move_order(HOST_PREFIX)
            for actor in self._moving_actors - self.problems.keys()
        ):
            self.no_critical_moves.clear()
        else:
            self.no_critical_moves.set()

    async def _attempt(self, actor: str, node: str, moved: Callable[[], None]) -> None:
        try:
            await self._move(actor, node)
        except Error as error:
            self.problems[actor] = f"could not move {describe_actor(actor)}: {error.summary}"
            await asyncio.sleep(limits.DRAIN_CHECK_SECONDS)
        else:
            self.problems.pop(actor, None)
            await asyncio.sleep(_MOVE_PAUSE_SECONDS)
        self._moving_actors.discard(actor)
        moved()

    async def _move(self, actor: str, node: str) -> None:
        if actor.startswith(HOST_PREFIX):
            await self._move_host(self._hosts[actor])
        elif (await self._cluster.whereabouts(actor)).node != node:
            return
        elif actor == ROUTING:
            await self._cluster.replace_routing()
            await self._route_publisher.publish()
        elif actor == REGISTRY:
            await self._move_registry(node)
        elif is_primary_or_replica(actor):
            async with self._process_slots:
                await self._move_dedicated(actor, node)
        else:
            region = next((one.region for one in await self._surveyor.live_nodes() if one.id == node), "")
            await self._cluster.move_gateway(actor, (await self._choose_target_site(region)).node)

    async def _move_registry(self, node: str) -> None:
        """Have the routing actor replace this registry, after a short wait for running changes.

        An interrupted change is safe, but its caller would not learn the outcome.
        """
        until = boottime() + DRAIN_SECONDS
        while self._databases.has_change_in_progress and boottime() < until:  # noqa: ASYNC110 - a short, rare wait
            await asyncio.sleep(DRAIN_SECONDS / 100)
        log.write_event(log.Event("state", f"moving the registry off node {node[:8]}"))
        await self._cluster.actor(Routing, ROUTING).replace_registry(node)

    async def _move_dedicated(self, actor: str, node: str) -> None:
        entry, destination = self._databases.active(database_of(actor)), ""
        if entry is not None and actor == primary_name(entry.name) and node in self._surveyor.draining:
            destination = (await self._choose_target_site(entry.region)).node
            await self._prefetch_database(entry, destination)
        if node in self._surveyor.draining:  # the drain may have been undone meanwhile
            await self._mover.relocate_dedicated(actor, node, destination)

    async def _move_host(self, host: HostSupervisor) -> None:
        """Move all hosted actors out of a draining host, the busiest first, and then stop the host."""
        if not host.is_draining:
            await host.locate()
            return
        rates = dict(host.busy)
        guests = sorted(self._databases.awake.guests(host.name), key=lambda one: -rates.get(one, 0.0))
        await run_with_concurrency_limit(self._guest_slots, partial(self._move_guest, host), guests)
        await self._hosts.remove(host.name)

    async def _move_guest(self, source: HostSupervisor, actor: str) -> None:
        entry, node = self._databases.active(database_of(actor)), ""
        if entry is None or not source.is_draining:
            return
        if actor == primary_name(entry.name):
            node = await self._mover.choose_target_node(actor, source)
            await self._prefetch_database(entry, node)
        if source.is_draining:
            await self._mover.evacuate_guest(actor, source, node, limits.DRAIN_TRANSACTION_SECONDS)

    async def _prefetch_database(self, entry: DatabaseEntry, node: str) -> None:
        """Download a database to a node while the old primary serves. Raise if the primary should stay for now."""
        actor, state = primary_name(entry.name), ""
        primary = self._cluster.actor(Primary, actor, host=entry.host)
        with contextlib.suppress(Error):  # a silent primary moves too, and the followers have its whole log
            state = (await primary.status()).state
            if state != BLOCKED_STATE:
                await primary.flush()
        if state == BLOCKED_STATE:  # a primary elsewhere would open without the missing write
            raise Unreachable(
                actor, "its node may hold the only evidence of a lost write. See `raylite status`"
            )
        sites = await self._surveyor.available_sites(cached=True)
        if name := next((site.follower for site in sites if site.node == node), ""):
            follower = self._cluster.actor(Follower, name, seconds=limits.DRAIN_PREFETCH_SECONDS)
            await follower.prefetch(entry.database_id)

    async def _choose_target_site(self, region: str) -> FollowerSite:
        """Return the location of a follower on a node that is not draining, as near to `region` as possible."""
        sites = [*await self._surveyor.available_sites()]
        if not sites:
            raise Unreachable("the other nodes", "none of them runs a follower yet")
        regions = [site.region for site in sites]
        near = region if region in regions else self._settings.regions.nearest(region, regions)
        sites = [site for site in sites if site.region == near] or sites
        best = min(site.suitability for site in sites)
        sites = [site for site in sites if site.suitability is best]
        return sites[int(machine.here.random() * len(sites))]


def _move_order(actor: str) -> int:
    stages = (ROUTING,), (REGISTRY,), ("primary:", HOST_PREFIX), ("replica:",)
    return next((number for number, names in enumerate(stages) if actor.startswith(names)), len(stages))


async def run_with_concurrency_limit(
    slots: asyncio.Semaphore, work: Callable[[T], Awaitable[None]], items: Iterable[T]
) -> None:
    """Run `work` for all items, as many at a time as the semaphore admits. Then raise the first `Error`, if any."""
    errors: list[Error] = []

    async def attempt(item: T) -> None:
        async with slots:
            try:
                await work(item)
            except Error as error:
                errors.append(error)

    await asyncio.gather(*map(attempt, items))
    if errors:
        raise errors[0]
