"""Moves the control actors and the gateways off the draining nodes (docs/operations/nodes.md)."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping
from typing import Final

from raylite.actors.host.host import Host
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.dispatch import Dispatcher
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.hosts import HostPool
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.moves import PRIMARY_DRAIN_TIMEOUT_SECONDS
from raylite.actors.registry.placement.placer import Placer
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.policies.backoff import Backoff
from raylite.policies.placement.actors import Wish
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.hosting import HOST_ACTOR_NAME_PREFIX, is_host, is_primary_or_replica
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


class NodeEvacuator:
    """Moves the actors that run no database, once the `Placer` has moved the primaries and emptied the hosts.

    The routing actor goes first, and then the registry. The standby and the gateways also wait for the replicas.

    Attributes:
        primary_moves_done_event: Set unless a primary, a host actor, the registry or the routing actor is
            moving. The databases' availability depends on those moves.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        hosts: HostPool,
        surveyor: FollowerNodeMonitor,
        route_publisher: RoutePublisher,
        cluster: Cluster,
        settings: Settings,
        queue: WorkQueue,
        placer: Placer,
        locations: ActorLocations,
        reconciler: DatabaseActorReconciler,
        dispatcher: Dispatcher,
    ) -> None:
        self._dispatcher = dispatcher
        self._placer = placer
        self._locations = locations
        self._reconciler = reconciler
        self._databases = databases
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
        unfailed = [one for one in {*actors, *self._lane.pending} if not self.problem_of(one)]
        stage = min(map(_evacuation_order_of_actor, unfailed), default=math.inf)
        for actor in actors:
            if self._is_left_to_placer(actor):
                self._placer.reconsider()
            elif actor not in self._lane.pending and _evacuation_order_of_actor(actor) <= stage:
                self._lane.add(actor)
        if stage <= _evacuation_order_of_actor(REGISTRY_ACTOR_NAME):
            self.primary_moves_done_event.clear()
        else:
            self.primary_moves_done_event.set()

    def problem_of(self, actor: str) -> str:
        """Return why the last attempt to move an actor failed, or ""."""
        why = self._lane.errors.get(actor, "")
        return (
            f"could not move {actor_display_name(actor)}: {why}" if why else self._placer.drain_problem(actor)
        )

    def _is_left_to_placer(self, actor: str) -> bool:
        """Return whether the actor is a process whose guests the `Placer` moves."""
        if is_host(actor):
            return actor in self._host_pool.host_names and self._host_pool[actor].is_draining
        entry = self._databases.find_active_database(database_of_actor(actor))
        return entry is not None and actor in entry.processes_by_actor.values()

    async def _attempt_actor_move(self, actor: str) -> None:
        try:
            if node := self._nodes_by_actor.get(actor):
                await self._move_actor(actor, node)
                await asyncio.sleep(_PAUSE_AFTER_ACTOR_MOVE_SECONDS)
        finally:
            self._on_attempt()

    async def _move_actor(self, actor: str, node: str) -> None:
        if (await self._cluster.actor_process_state(actor)).node != node:
            return
        if is_host(actor):
            if not self._node_monitor.has_node_in(allowed := self._host_pool[actor].group.allowed_regions):
                raise Unreachable(
                    f"its data must stay in {', '.join(allowed)}", "raylite has no other node there"
                )
            await self._locations.look_up(actor)
        elif is_primary_or_replica(actor):
            self._reconciler.stop_unless_wanted((actor,))
        elif actor == ROUTING_ACTOR_NAME:
            await self._cluster.replace_routing_actor()
            await self._publisher.publish()
        elif actor == REGISTRY_ACTOR_NAME:
            await self._move_registry(node)
        elif actor == STANDBY_ACTOR_NAME:
            await self._cluster.kill_actor(actor)  # `StandbyKeeper` starts the next one
        else:
            region = next((one.region for one in await self._node_monitor.live_nodes() if one.id == node), "")
            await self._cluster.move_gateway(
                actor, await self._locations.choose_node(Wish(region, off_head=False))
            )

    async def _move_registry(self, node: str) -> None:
        """Have this registry replaced, after a short wait for database changes in progress.

        An interrupted change is safe, but its caller would not learn the outcome.
        """
        with self._dispatcher.refusing_changes():
            await asyncio.gather(
                self._dispatcher.wait_for_changes(PRIMARY_DRAIN_TIMEOUT_SECONDS),
                self._databases.finish_changes(PRIMARY_DRAIN_TIMEOUT_SECONDS),
            )
            log.write_log_event(log.LogEvent("state", f"moving the registry off node {node[:8]}"))
            await self._cluster.move_registry(ROUTING_ACTOR_NAME, node)


def _evacuation_order_of_actor(actor: str) -> int:
    stages = (
        ("primary:", HOST_ACTOR_NAME_PREFIX),
        (ROUTING_ACTOR_NAME,),
        (REGISTRY_ACTOR_NAME,),
        ("replica:",),
    )
    return next((number for number, names in enumerate(stages) if actor.startswith(names)), len(stages))
