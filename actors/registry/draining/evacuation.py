"""Moves every actor other than the followers off the draining nodes (docs/operations/draining.md)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, TypeVar

from raylite.actors.host.host import Host
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.host_supervisor import HostSupervisor
from raylite.actors.registry.placement.hosts import HostPool
from raylite.actors.registry.placement.moves import PRIMARY_DRAIN_TIMEOUT_SECONDS, DatabaseMover
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.actors.routing.routing import Routing
from raylite.actors.service.service import SpawnTaskCallback
from raylite.protocol import limits
from raylite.protocol.errors import Error, Unreachable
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
from raylite.runtime.ports.cluster import Cluster
from raylite.runtime.ports.rpc import actor_display_name

ItemT = TypeVar("ItemT")

_PAUSE_AFTER_ACTOR_MOVE_SECONDS: Final = 0.1
"""Pause after a move. It keeps a move that had no effect from being repeated in a tight loop."""
_MAX_CONCURRENT_HOSTED_MOVES: Final = 16
_MAX_CONCURRENT_OWN_PROCESS_ACTOR_MOVES: Final = 2 * limits.MAX_DBS_WOKEN_FOR_REPAIR_PER_NODE
"""Maximum number of dedicated actors that move at a time. Processes that start together delay each other."""


class NodeEvacuator:
    """Moves actors off draining nodes, with one task for each actor.

    Primaries and host actors move first, because that starts no process. The routing actor follows, and then replaces
    the registry. Replicas come next, and HTTP gateways last. The next `start_next_actor_moves` retries a failed move.

    Attributes:
        move_errors_by_actor: Why the last attempt failed, by actor.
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
        spawn: SpawnTaskCallback,
        promote_later: Callable[[str], None],
    ) -> None:
        self._promote_later = promote_later
        self._databases = databases
        self._mover = moves
        self._host_pool = hosts
        self._node_monitor = surveyor
        self._publisher = route_publisher
        self._cluster = cluster
        self._settings = settings
        self._spawn_task = spawn
        self._moving_actors: set[str] = set()
        self._is_flushing = False
        self._hosted_slots = asyncio.Semaphore(_MAX_CONCURRENT_HOSTED_MOVES)
        self._dedicated_slots = asyncio.Semaphore(_MAX_CONCURRENT_OWN_PROCESS_ACTOR_MOVES)
        self.move_errors_by_actor: dict[str, str] = {}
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
        """Start to move the actors that are next in the evacuation order, and retry the moves that failed.

        `actors` maps each actor that must move to its current node. `moved` is called after each attempt.
        """
        self.move_errors_by_actor = {
            actor: why for actor, why in self.move_errors_by_actor.items() if actor in actors
        }
        # A move that has failed does not hold up the later ones.
        stage = min(
            (
                _evacuation_order_of_actor(actor)
                for actor in (*actors, *self._moving_actors)
                if actor not in self.move_errors_by_actor
            ),
            default=0,
        )
        for actor, node in actors.items():
            if actor not in self._moving_actors and (
                _evacuation_order_of_actor(actor) <= stage or actor in self.move_errors_by_actor
            ):
                self._moving_actors.add(actor)
                self._spawn_task(self._attempt_actor_move(actor, node, moved))
        self._update_primary_moves_done_event()

    def _update_primary_moves_done_event(self) -> None:
        if any(
            _evacuation_order_of_actor(actor) <= _evacuation_order_of_actor(REGISTRY_ACTOR_NAME)
            for actor in self._moving_actors - self.move_errors_by_actor.keys()
        ):
            self.primary_moves_done_event.clear()
        else:
            self.primary_moves_done_event.set()

    async def _attempt_actor_move(self, actor: str, node: str, moved: Callable[[], None]) -> None:
        try:
            await self._move_actor(actor, node)
        except Error as error:
            self.move_errors_by_actor[actor] = f"could not move {actor_display_name(actor)}: {error.summary}"
            await asyncio.sleep(limits.NODE_DRAIN_POLL_INTERVAL_SECONDS)
        else:
            self.move_errors_by_actor.pop(actor, None)
            await asyncio.sleep(_PAUSE_AFTER_ACTOR_MOVE_SECONDS)
        self._moving_actors.discard(actor)
        moved()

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
            await self._cluster.move_gateway(actor, (await self._mover.choose_follower_near(region)).node)

    async def _move_registry(self, node: str) -> None:
        """Have the routing actor replace this registry, after a short wait for database changes in progress.

        An interrupted change is safe, but its caller would not learn the outcome.
        """
        await self._databases.finish_changes(PRIMARY_DRAIN_TIMEOUT_SECONDS)
        log.write_log_event(log.LogEvent("state", f"moving the registry off node {node[:8]}"))
        await self._cluster.actor_proxy(Routing, ROUTING_ACTOR_NAME).replace_registry(node)

    def _check_has_other_node(self, allowed_regions: Sequence[str]) -> None:
        if not self._node_monitor.has_node_in(allowed_regions):
            raise Unreachable(
                f"its data must stay in {', '.join(allowed_regions)}", "raylite has no other node there"
            )

    async def _move_dedicated_actor(self, actor: str, node: str) -> None:
        entry = self._databases.find_active_database(database_of_actor(actor))
        destination = ""
        self._check_has_other_node(entry.allowed_regions if entry else ())
        if (
            entry is not None
            and actor == primary_actor_name(entry.name)
            and node in self._node_monitor.draining_node_ids
        ):
            if not entry.primary_host_actor and (host := self._host_pool.choose_successor(entry)):
                await self._mover.prefetch_to_node(entry, self._host_pool[host].node)
                if node in self._node_monitor.draining_node_ids:
                    await self._mover.hand_over_to_host(entry, host)
                    self._promote_later(entry.name)
                return
            destination = (await self._mover.choose_follower_near(entry.region, entry.allowed_regions)).node
            await self._mover.prefetch_to_node(entry, destination)
        if node in self._node_monitor.draining_node_ids:  # the drain may have been undone meanwhile
            await self._mover.relocate_dedicated_actor(actor, node, destination)

    async def _evacuate_and_stop_host(self, host: HostSupervisor) -> None:
        """Move all primaries and replicas out of a host actor, the busiest first, and then stop that actor."""
        self._check_has_other_node(host.group.allowed_regions)
        if not host.is_draining:
            await host.refresh_host_node()
            return
        rates = dict(host.busiest_actor_query_rates)
        guests = sorted(
            self._databases.awake_databases.actors_assigned_to_host(host.name),
            key=lambda one: -rates.get(one, 0.0),
        )
        await run_with_concurrency_limit(self._hosted_slots, partial(self._move_hosted_actor, host), guests)
        await self._host_pool.stop_empty_host(host.name)

    async def _move_hosted_actor(self, source: HostSupervisor, actor: str) -> None:
        entry = self._databases.find_active_database(database_of_actor(actor))
        node = ""
        if entry is None or not source.is_draining:
            return
        if actor == primary_actor_name(entry.name):
            node = await self._mover.choose_target_node(actor, source)
            await self._mover.prefetch_to_node(entry, node)
        if source.is_draining:
            await self._mover.move_actor_to_another_host(
                actor, source, node, limits.DRAIN_TRANSACTION_SECONDS
            )


def _evacuation_order_of_actor(actor: str) -> int:
    stages = (
        ("primary:", HOST_ACTOR_NAME_PREFIX),
        (ROUTING_ACTOR_NAME,),
        (REGISTRY_ACTOR_NAME,),
        ("replica:",),
    )
    return next((number for number, names in enumerate(stages) if actor.startswith(names)), len(stages))


async def run_with_concurrency_limit(
    slots: asyncio.Semaphore, work: Callable[[ItemT], Awaitable[None]], items: Iterable[ItemT]
) -> None:
    """Run `work` for all items, as many at a time as the semaphore admits. Then raise the first `Error`, if any."""
    errors: list[Error] = []

    async def attempt(item: ItemT) -> None:
        async with slots:
            try:
                await work(item)
            except Error as error:
                errors.append(error)

    await asyncio.gather(*map(attempt, items))
    if errors:
        raise errors[0]
