"""Starts the system's hosts as they are needed, and finds slots for guests in them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from itertools import count
from typing import Final

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.calls import FollowerClient
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.host_supervisor import HostSupervisor, HostSupervisorDependencies
from raylite.actors.registry.placement.versions import MessageVersionCounter
from raylite.actors.registry.supervision.liveness import FailureDetector
from raylite.actors.service.service import SpawnTaskCallback
from raylite.policies.placement.hosts import (
    HostActorOccupancy,
    choose_host_actor,
    choose_host_for_waking_database,
    choose_node_for_host_actor,
    needs_another_host_actor,
)
from raylite.protocol import limits
from raylite.protocol.errors import Overloaded, Unreachable
from raylite.protocol.hosting import HostActorLoadReport, HostGroup
from raylite.protocol.lru import BoundedStringKeyCache
from raylite.protocol.system import Node, Settings, database_of_actor, primary_actor_name
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster

_FREE_SLOT_WAIT_SECONDS: Final = 3.0
"""Time that a primary or replica waits for a slot while all hosts are full."""
_EVICTION_POLL_SECONDS: Final = 0.1
"""Interval at which full hosts are asked for idle guests to evict, while a primary or replica waits for a slot."""
_CLOSED_ACTOR_NODE_CACHE_SIZE: Final = 65_536
"""Number of closed hosted actors whose last node is remembered. Others may have to restore from cold storage."""


class HostPool:
    """Starts and supervises all host actors, and reserves slots in them for primaries and replicas.

    `HostSupervisorDependencies` describes the callbacks.
    """

    def __init__(
        self,
        cluster: Cluster,
        databases: DatabaseEntryStore,
        versions: MessageVersionCounter,
        surveyor: FollowerNodeMonitor,
        followers: FollowerClient,
        detector: FailureDetector,
        settings: Settings,
        spawn: SpawnTaskCallback,
        on_report: Callable[[HostSupervisor, HostActorLoadReport], None],
        actors_that_failed_to_close: Callable[[str], tuple[str, ...]],
        before_kill: Callable[[str], Awaitable[None]],
    ) -> None:
        self._before_kill = before_kill
        self._dependencies = HostSupervisorDependencies(
            cluster,
            databases,
            versions,
            surveyor,
            followers,
            detector,
            spawn,
            on_report,
            actors_that_failed_to_close,
            self.notify_slot_waiters,
        )
        self._awake = databases.awake_databases
        self._settings = settings
        self._supervisors: dict[str, HostSupervisor] = {}
        self._capacity_changed = asyncio.Event()
        self._eviction_polled_at: dict[str, float] = {}
        self._last_node_by_closed_actor: BoundedStringKeyCache[str] = BoundedStringKeyCache(
            _CLOSED_ACTOR_NODE_CACHE_SIZE
        )

    @property
    def host_names(self) -> list[str]:
        """The names of the host actors that should be running."""
        return sorted(self._supervisors)

    def __getitem__(self, name: str) -> HostSupervisor:
        if name not in self._supervisors:
            self._supervisors[name] = HostSupervisor(name, "", self._dependencies)
        return self._supervisors[name]

    async def adopt_existing_hosts(self) -> None:
        """Start to supervise each host actor that is running, or has primaries or replicas assigned to it."""
        for name in sorted(
            {*await self._dependencies.cluster.host_names(), *self._awake.non_empty_host_names}
        ):
            _ = self[name]

    async def stop_empty_host(self, name: str) -> None:
        """Stop an empty host actor, and do not start a replacement.

        Raises an `Error` if it still has primaries or replicas, or cannot be killed.
        """
        if guests := self._awake.used_and_reserved_slot_count(name):
            raise Unreachable(name, f"the host still has {guests:,} guests")
        await self._before_kill(name)
        await self[name].stop()
        del self._supervisors[name]

    def notify_slot_waiters(self) -> None:
        """Wake the tasks that wait for a host actor to have room for a primary or replica."""
        self._capacity_changed.set()
        self._capacity_changed = asyncio.Event()

    def on_hosted_actor_closed(self, actor: str, host: str) -> None:
        """Remember which node keeps a closed primary's or replica's files, and wake tasks that need a slot."""
        self._last_node_by_closed_actor.put(actor, self[host].node)
        self.notify_slot_waiters()

    @contextlib.asynccontextmanager
    async def reserve_host_actor_slot(
        self, actor: str, group: HostGroup, node: str = ""
    ) -> AsyncGenerator[str]:
        """Reserve a slot in a host actor for a primary or replica, and yield the host actor's name.

        The caller commits the placement inside the `with` block. A host actor on `node` is preferred or,
        without a `node`, one on the node where the primary or replica last ran.

        Raises:
            Overloaded: The region's host actors are full of databases that are in use.
            Unreachable: No host actor of the region responds.
        """
        in_region = await self._nodes_in_region(group.region)
        is_primary = actor == primary_actor_name(database_of_actor(actor))
        began = boottime()
        while True:
            loads = self._host_occupancies(group)
            if needs_another_host_actor(
                [one for one in loads if not self[one.name].is_about_to_stop], for_primary=is_primary
            ):
                self._start_host(group, in_region)
            last_node = self._last_node_by_closed_actor.get(actor, "")
            if (
                host := choose_host_actor(loads, node)
                if node
                else choose_host_for_waking_database(loads, last_node)
            ):
                break
            await self._wait_for_free_host_slot(actor, group, boottime() - began)
        with self._awake.reserve_host_actor_slot(actor, host):
            yield host

    async def has_room_on_another_host(self, host: HostSupervisor) -> bool:
        """Return whether another host actor in the same region has a free slot, or a new one can be started."""
        nodes = await self._nodes_in_region(host.region)
        loads = self._host_occupancies(host.group)
        can_start = self._choose_node_for_new_host(host.group, nodes) is not None
        return can_start or any(
            one.name != host.name and one.primary_and_replica_count < (one.max_primaries_and_replicas or 1)
            for one in loads
        )

    async def _nodes_in_region(self, region: str) -> list[Node]:
        nodes = (
            ()
            if self._settings.simulated_region_names
            else await self._dependencies.follower_node_monitor.nodes_eligible_for_actors(cached=True)
        )
        return [one for one in nodes if one.region == region]

    def _choose_node_for_new_host(self, group: HostGroup, nodes: list[Node]) -> str | None:
        ids = [one.id for one in nodes]
        head = next((one.id for one in nodes if one.head), "")
        staying = [one for one in self._host_occupancies(group) if not self[one.name].is_draining]
        return choose_node_for_host_actor(staying, ids, self._settings.config.hosts_per_node, head)

    def _host_occupancies(self, group: HostGroup) -> list[HostActorOccupancy]:
        return [one.actor_count_and_capacity for one in self._supervisors.values() if one.group == group]

    def _start_host(self, group: HostGroup, nodes: list[Node]) -> None:
        node = self._choose_node_for_new_host(group, nodes)
        if node is not None:
            name = next(
                name for number in count() if (name := group.host_name(number)) not in self._supervisors
            )
            self._supervisors[name] = HostSupervisor(name, node, self._dependencies)

    async def _wait_for_free_host_slot(self, actor: str, group: HostGroup, waited_seconds: float) -> None:
        loads = self._host_occupancies(group)
        changed = self._capacity_changed
        if all(one.max_primaries_and_replicas for one in loads) and waited_seconds >= _FREE_SLOT_WAIT_SECONDS:
            raise Overloaded(
                f"The hosts of region {group.region!r} are full, and none of their databases is idle.",
                sum(one.primary_and_replica_count for one in loads),
                "Try again later, add a node, or raise host_capacity, hosts_per_node or the limit on open files.",
            )
        if waited_seconds >= limits.ACTOR_START_TIMEOUT_SECONDS:
            raise Unreachable(actor, f"no shared process in region {group.region!r} started in time")
        for one in loads:
            if (
                one.max_primaries_and_replicas
                and boottime() - self._eviction_polled_at.get(one.name, 0.0) >= _EVICTION_POLL_SECONDS
            ):
                self._eviction_polled_at[one.name] = boottime()
                # Its report starts evictions.
                self._dependencies.spawn_task(self[one.name].refresh_load_report())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_EVICTION_POLL_SECONDS):
                await changed.wait()
