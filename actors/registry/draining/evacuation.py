"""Moves every actor other than the followers off the draining nodes (docs/operations/draining.md)."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from raylite.actors.host.host import Host
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.host_supervisor import HostSupervisor
from raylite.actors.registry.placement.hosts import HostPool
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.moves import PRIMARY_DRAIN_TIMEOUT_SECONDS, DatabaseMover
from raylite.actors.registry.placement.placer import Placer
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.policies.backoff import Backoff
from raylite.policies.failover import Urgency
from raylite.policies.placement.actors import Wish
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.hosting import HOST_ACTOR_NAME_PREFIX, is_primary_or_replica
from raylite.protocol.system import (
    REGISTRY_ACTOR_NAME,
    ROUTING_ACTOR_NAME,
    STANDBY_ACTOR_NAME,
    Settings,
    database_of_actor,
    primary_actor_name,
)
from raylite.runtime.platform import log
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.cluster import Cluster
from raylite.runtime.ports.rpc import actor_display_name

_PAUSE_AFTER_ACTOR_MOVE_SECONDS: Final = 0.1
"""Pause after a move. It keeps a move that had no effect from being repeated in a tight loop."""
_MAX_CONCURRENT_MOVES: Final = 1024
_RETRY_BACKOFF: Final = Backoff(1.0, 2.0)
_MAX_CONCURRENT_OWN_PROCESS_ACTOR_MOVES: Final = 2 * limits.MAX_DBS_WOKEN_FOR_REPAIR_PER_NODE
"""Maximum number of dedicated actors that move at a time. Processes that start together delay each other."""


class NodeEvacuator:
    """Moves actors off draining nodes, with one task for each actor.

    Primaries and host actors move first, because that starts no process. The routing actor follows, and then the
    registry. Replicas come next, and HTTP gateways last.

    Attributes:
        primary_moves_done_event: Set unless a primary, a host actor, the registry or the routing actor is
            moving. The databases' availability depends on those moves.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        moves: DatabaseMover,
        hosts: HostPool,
        surveyor: FollowerNodeMonitor,
        route_publisher: RoutePublisher,
        cluster: Cluster,
        settings: Settings,
        queue: WorkQueue,
        placer: Placer,
        locations: ActorLocations,
        reconciler: DatabaseActorReconciler,
    ) -> None:
        self._placer = placer
        self._locations = locations
        self._reconciler = reconciler
        self._databases = databases
        self._mover = moves
        self._host_pool = hosts
        self._node_monitor = surveyor
        self._publisher = route_publisher
        self._cluster = cluster
        self._settings = settings
        self._spawn_task = queue.spawn
        self._nodes_by_actor: Mapping[str, str] = {}
        self._on_attempt: Callable[[], None] = lambda: None
        self._lane = queue.lane(
            "could not move {}", self._attempt_actor_move, _MAX_CONCURRENT_MOVES, _RETRY_BACKOFF
        )
        self._is_flushing = False
        self._dedicated_slots = asyncio.Semaphore(_MAX_CONCURRENT_OWN_PROCESS_ACTOR_MOVES)
        self.primary_moves_done_event = asyncio.Event()
        self.primary_moves_done_event.set()

    def start_cold_storage_flush(self) -> None:
        """Have every awake database upload its log to cold storage, in the background.

        All databases upload, because any of them may have followers on a draining node.
        """
        if self._settings.cold and not self._is_flushing:
            self._is_flushing = True
            self._spawn_task(self._flush_databases_to_cold_storage())

    async def _flush_databases_to_cold_storage(self) -> None:
        seconds = limits.COLD_FLUSH_TIMEOUT_SECONDS
        primaries = (
            REGISTRY_ACTOR_NAME,
            *map(primary_actor_name, self._databases.awake_databases.databases_with_own_processes),
        )
        await asyncio.gather(
            *(
                self._cluster.actor_proxy(Primary, one, seconds=seconds).flush_to_cold_storage()
                for one in primaries
            ),
            *(
                self._cluster.actor_proxy(Host, one, seconds=seconds).flush_to_cold_storage()
                for one in self._host_pool.host_names
            ),
            return_exceptions=True,
        )
        self._is_flushing = False

    def start_next_actor_moves(self, actors: Mapping[str, str], moved: Callable[[], None]) -> None:
        """Start to move the actors that are next in the evacuation order.

        `actors` maps each actor that must move to its current node. `moved` is called after each attempt.
        """
        self._nodes_by_actor, self._on_attempt = actors, moved
        # A move that has failed does not hold up the later ones.
        unfailed = {*actors, *self._lane.pending} - self._lane.errors.keys()
        stage = min(map(_evacuation_order_of_actor, unfailed), default=math.inf)
        for actor in actors:
            if actor not in self._lane.pending and _evacuation_order_of_actor(actor) <= stage:
                self._lane.add(actor)
        if stage <= _evacuation_order_of_actor(REGISTRY_ACTOR_NAME):
            self.primary_moves_done_event.clear()
        else:
            self.primary_moves_done_event.set()

    def problem_of(self, actor: str) -> str:
        """Return why the last attempt to move an actor failed, or ""."""
        why = self._lane.errors.get(actor, "")
        return why and f"could not move {actor_display_name(actor)}: {why}"

    async def _attempt_actor_move(self, actor: str) -> None:
        try:
            if node := self._nodes_by_actor.get(actor):
                await self._move_actor(actor, node)
                await asyncio.sleep(_PAUSE_AFTER_ACTOR_MOVE_SECONDS)
        finally:
            self._on_attempt()

    async def _move_actor(self, actor: str, node: str) -> None:
        if actor.startswith(HOST_ACTOR_NAME_PREFIX):
            await self._evacuate_and_stop_host(self._host_pool[actor])
        elif (await self._cluster.actor_process_state(actor)).node != node:
            return
        elif actor == ROUTING_ACTOR_NAME:
            await self._cluster.replace_routing_actor()
            await self._publisher.publish()
        elif actor == REGISTRY_ACTOR_NAME:
            await self._move_registry(node)
        elif actor == STANDBY_ACTOR_NAME:
            await self._cluster.kill_actor(actor)  # `StandbyKeeper` starts the next one
        elif is_primary_or_replica(actor):
            async with self._dedicated_slots:
                await self._move_dedicated_actor(actor, node)
        else:
            region = next((one.region for one in await self._node_monitor.live_nodes() if one.id == node), "")
            await self._cluster.move_gateway(
                actor, await self._locations.choose_node(Wish(region, off_head=False))
            )

    async def _move_registry(self, node: str) -> None:
        """Have this registry replaced, after a short wait for database changes in progress.

        An interrupted change is safe, but its caller would not learn the outcome.
        """
        await self._databases.finish_changes(PRIMARY_DRAIN_TIMEOUT_SECONDS)
        log.write_log_event(log.LogEvent("state", f"moving the registry off node {node[:8]}"))
        await self._cluster.move_registry(ROUTING_ACTOR_NAME, node)

    def _check_has_other_node(self, allowed_regions: Sequence[str]) -> None:
        if not self._node_monitor.has_node_in(allowed_regions):
            raise Unreachable(
                f"its data must stay in {', '.join(allowed_regions)}", "raylite has no other node there"
            )

    async def _move_dedicated_actor(self, actor: str, node: str) -> None:
        def is_wanted(_: object) -> bool:
            return node in self._node_monitor.draining_node_ids  # the drain may have been undone meanwhile

        entry = self._databases.find_active_database(database_of_actor(actor))
        if entry is None or entry.processes_by_actor.get(actor) != actor:
            self._reconciler.stop_unless_wanted((actor,))
            return
        self._check_has_other_node(entry.allowed_regions)
        nodes = await self._locations.healthy_nodes()
        await self._placer.move_dedicated_actor(entry, actor, nodes, Urgency.PLANNED, is_wanted)

    async def _evacuate_and_stop_host(self, host: HostSupervisor) -> None:
        self._check_has_other_node(host.group.allowed_regions)
        if host.is_draining:
            await self._mover.move_guests(host)
            await self._host_pool.stop_if_empty(host.name)
        else:
            await self._locations.look_up(host.name)


def _evacuation_order_of_actor(actor: str) -> int:
    stages = (
        ("primary:", HOST_ACTOR_NAME_PREFIX),
        (ROUTING_ACTOR_NAME,),
        (REGISTRY_ACTOR_NAME,),
        ("replica:",),
    )
    return next((number for number, names in enumerate(stages) if actor.startswith(names)), len(stages))
