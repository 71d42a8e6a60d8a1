"""Starts the system's hosts as they are needed, and finds slots for guests in them."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from itertools import count
from typing import Final, NamedTuple

from raylite.actors.host.host import Host
from raylite.actors.registry.catalogue.awake import AwakeDatabases, primary_or_replica_config
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.guests import TrackedGuest
from raylite.actors.registry.placement.host_supervisor import HostSupervisor, HostSupervisorDependencies
from raylite.actors.registry.placement.supervisor import Supervision
from raylite.actors.registry.placement.versions import MessageVersionCounter
from raylite.policies.failover import Candidate, NodeState
from raylite.policies.placement.actors import Wish, choose_region, distance_km
from raylite.policies.placement.hosts import (
    HostActorOccupancy,
    choose_host_actor,
    choose_host_for_waking_database,
    choose_node_for_host_actor,
    effective_placement_mode,
    needs_another_host_actor,
)
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Error, Overloaded, Unreachable
from raylite.protocol.health import Readiness
from raylite.protocol.hosting import HostGroup, PlacementMode, is_host
from raylite.protocol.lru import BoundedStringKeyCache
from raylite.protocol.system import (
    Node,
    PrimaryConfig,
    Settings,
    database_of_actor,
    parse_follower_number,
    primary_actor_name,
)
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime

_FREE_SLOT_WAIT_SECONDS: Final = 3.0
"""Time that a primary or replica waits for a slot while all hosts are full."""
_EVICTION_POLL_SECONDS: Final = 0.1
"""Interval at which full hosts are asked for idle guests to evict, while a primary or replica waits for a slot."""
_CLOSED_ACTOR_NODE_CACHE_SIZE: Final = 65_536
"""Number of closed hosted actors whose last node is remembered. Others may have to restore from cold storage."""


class Destination(NamedTuple):
    """A host, or else a dedicated actor on a node. A `region` becomes the database's region with the move."""

    host: str = ""
    node: str = ""
    region: str = ""


class HostPool:
    """Starts and supervises all host actors, and finds slots in them for guests. Implements `ProcessPool`."""

    def __init__(
        self,
        awake: AwakeDatabases,
        versions: MessageVersionCounter,
        node_monitor: FollowerNodeMonitor,
        supervision: Supervision,
        settings: Settings,
        before_kill: Callable[[str], Awaitable[None]],
    ) -> None:
        self._before_kill = before_kill
        self._dependencies = HostSupervisorDependencies(
            supervision, awake, versions, node_monitor, self.notify_slot_waiters
        )
        self._cluster = supervision.cluster
        self._node_monitor = node_monitor
        self._awake = awake
        self._settings = settings
        self._locations = supervision.locations
        self._supervisors: dict[str, HostSupervisor] = {}
        self.stored_residency_rules: Sequence[tuple[str, ...]] = ()
        """The rules that were in use when the catalogue opened, also by hibernating databases."""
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

    @property
    def hosts_in_use(self) -> list[str]:
        """The names of the host actors, except for empty ones that are still starting."""
        return [
            name
            for name in self.host_names
            if self[name].max_hosted_actors or self._awake.used_and_reserved_slot_count(name)
        ]

    async def locate_running_hosts(self, processes: Iterable[str]) -> None:
        """Ask Ray's head where the hosts among these processes run."""
        for name in filter(is_host, processes):
            self._locations.nodes[name] = await self._locations.look_up(name)

    async def adopt_existing_hosts(self) -> None:
        """Start to supervise each host actor that was located, or has primaries or replicas assigned to it."""
        for name, node in sorted(self._locations.nodes.items()):
            if is_host(name):
                self._supervisors[name] = HostSupervisor(
                    name, node, self._dependencies, is_running=bool(node)
                )
        for name in sorted({*self._awake.non_empty_host_names} - self._supervisors.keys()):
            group = HostGroup.of_host(name)
            free = self._nodes_without_host(group, await self._nodes_in_region(group.region))
            self._supervisors[name] = HostSupervisor(name, free[0] if free else "", self._dependencies)

    async def wait_for_first_reports(self, seconds: float) -> None:
        """Wait up to `seconds` for the adopted hosts, so that the first to respond does not get every database."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not all(
                    one.is_about_to_stop or one.actor_count_and_capacity.max_primaries_and_replicas
                    for one in self._supervisors.values()
                ):
                    await self._capacity_changed.wait()

    async def start_missing_hosts(self) -> None:
        """Give each healthy node a host for every residency rule that permits it, ready for a failover."""
        nodes = await self._locations.healthy_nodes()
        dedicated = (self._awake.entries_by_name[name] for name in self._awake.databases_with_own_processes)
        rules = {
            (),
            *self.stored_residency_rules,
            *(entry.allowed_regions for entry in dedicated),
            *(HostGroup.of_host(name).allowed_regions for name in self._awake.non_empty_host_names),
        }
        groups = {
            HostGroup(node.region, rule)
            for node in nodes
            for rule in rules
            if not rule or node.region in rule
        }
        for group in sorted(groups):
            for node in self._nodes_without_host(group, nodes):
                self._start_host_on(group, node)

    def _nodes_without_host(self, group: HostGroup, nodes: list[Node]) -> list[str]:
        """Sort the nodes by follower number, so that after a restart most hosts return to their guests' files."""
        covered = {one.node for one in self._supervisors.values() if one.group == group}
        free = {node.id for node in nodes if node.region == group.region} - covered
        sites = sorted(
            self._node_monitor.follower_locations,
            key=lambda site: parse_follower_number(site.follower),
        )
        return [*dict.fromkeys(site.node for site in sites if site.node in free)]

    async def surplus_hosts(self) -> list[str]:
        """Return the hosts that a restart has put outside their region, or on a node with too many, emptiest first."""
        healthy = {node.id for node in await self._locations.healthy_nodes()}
        counts: Counter[tuple[HostGroup, str]] = Counter()
        guests = self._awake.used_and_reserved_slot_count
        found = []
        for host in sorted(self._supervisors.values(), key=lambda one: not guests(one.name)):
            counts[host.group, host.node] += 1
            others = [
                one for one in self._host_occupancies(host.group) if one.name != host.name and one.has_room
            ]
            is_needed = guests(host.name) or needs_another_host_actor(
                others, self._settings.config.host_capacity, for_primary=True
            )
            allowed = self._settings.config.hosts_per_node if is_needed else 1
            is_extra = counts[host.group, host.node] > allowed
            if host.node in healthy and (is_extra or host.is_stray):
                found.append(host.name)
        return sorted(found, key=guests)

    async def stop_if_empty(self, name: str) -> None:
        """Stop a host actor unless it has guests, and do not start a replacement."""
        host = self._supervisors.get(name)
        if host is None or host.is_retiring or self._awake.used_and_reserved_slot_count(name):
            return
        host.is_retiring = True
        try:
            if not host.is_lost:
                await self._before_kill(name)
            await host.stop()
        except Error:
            host.is_retiring = False
            raise
        del self._supervisors[name]

    def notify_slot_waiters(self) -> None:
        """Wake the tasks that wait for a host actor to have room for a primary or replica."""
        self._capacity_changed.set()
        self._capacity_changed = asyncio.Event()

    async def open_guest(self, entry: DatabaseEntry, guest: TrackedGuest) -> None:
        if not guest.is_started:
            await self[guest.process].send_actor_assignments((primary_or_replica_config(entry, guest.actor),))
            guest.is_started = True

    async def close_guest(self, guest: TrackedGuest, *, gracefully: bool) -> None:
        """Close a guest, remember which node keeps its files, and wake the tasks that need a slot."""
        if supervisor := self._supervisors.get(guest.process):
            await supervisor.send_actor_assignments(stop=(guest.actor,))
            self._last_node_by_closed_actor.put(guest.actor, supervisor.node)
        self.notify_slot_waiters()

    def abandon_guest(self, guest: TrackedGuest) -> bool:
        return False

    def is_in_step(self, process: str) -> bool:
        return self[process].has_applied_full_assignments

    def may_take(self, host: str, entry: DatabaseEntry) -> bool:
        """Return False if a host is about to stop, or if the database has been isolated and has left the hosts."""
        return not self[host].is_about_to_stop and (entry.is_hosted or not self._is_isolated(entry))

    async def choose_host(self, actor: str, wish: Wish, *, may_wait: bool = False) -> str:
        """Return a host with room for a primary or replica. The caller reserves the slot before it awaits anything.

        A primary's host is in the nearest region that works. One on `wish.node` is preferred, or else one on the node
        where the actor last ran. A node that cannot write, is suspect, or has another copy is the last choice.

        With `may_wait`, a host that is starting is preferred to one with `host_capacity` guests. A primary stays where
        it is placed, so a burst would otherwise leave one host with more guests than can have open files.

        Raises:
            Overloaded: The region's host actors are full of databases that are in use.
            Unreachable: No host actor of the region responds.
        """
        node, capacity = wish.node, self._settings.config.host_capacity
        is_primary = actor == primary_actor_name(database_of_actor(actor))
        began = boottime()
        while True:
            group = HostGroup(await self.choose_region(wish), wish.within)
            if group.region != wish.region and not is_primary:
                raise Unreachable(actor, f"no node in region {wish.region!r} works")
            in_region = await self._nodes_in_region(group.region)
            loads = [one for one in self._host_occupancies(group) if not self[one.name].is_stray]
            staying = [one for one in loads if not self[one.name].is_about_to_stop]
            is_starting = not all(one.max_primaries_and_replicas for one in staying)
            if needs_another_host_actor(staying, capacity, for_primary=is_primary):
                is_starting = self._start_host(group, in_region)
            last_node = self._last_node_by_closed_actor.get(actor, "")
            loads = self._best_candidates(loads, set() if node else self._nodes_of_other_copies(actor))
            if may_wait and is_starting and boottime() - began < _FREE_SLOT_WAIT_SECONDS:
                loads = [one for one in loads if one.primary_and_replica_count < capacity]
            if (
                host := choose_host_actor(loads, node)
                if node
                else choose_host_for_waking_database(loads, last_node)
            ):
                return host
            await self._wait_for_free_host_slot(actor, group, boottime() - began)

    async def choose_region(self, wish: Wish) -> str:
        """Return the region in which a guest should run now."""
        hosts = [one for one in self._supervisors.values() if one.group.allowed_regions == wish.within]
        broken = {one.node for one in hosts if one.fault} - {one.node for one in hosts if not one.fault}
        wish = self._locations.informed(wish._replace(failed=frozenset(broken)))
        return choose_region(wish, await self._locations.usable_nodes(), self._settings.regions)

    def destination(self, entry: DatabaseEntry, host: str) -> Destination:
        """Return where a primary goes for which `host` was chosen: into it, or onto its node if it must be alone."""
        return Destination(node=self[host].node) if self._is_isolated(entry) else Destination(host)

    def _is_isolated(self, entry: DatabaseEntry) -> bool:
        return effective_placement_mode(entry.placement_mode, self._settings.config) is PlacementMode.ISOLATED

    def _nodes_of_other_copies(self, actor: str) -> set[str]:
        entry = self._awake.entries_by_name.get(database_of_actor(actor))
        if entry is None:
            return set()
        return {self._locations.node_of(entry, one) for one in entry.processes_by_actor if one != actor}

    def _best_candidates(self, loads: list[HostActorOccupancy], avoid: set[str]) -> list[HostActorOccupancy]:
        suspect = self._locations.suspect_nodes
        costs = {
            one: (
                self._locations.has_failed(one.name),
                bool(self[one.name].fault),
                one.node in suspect,
                one.node in avoid,
            )
            for one in loads
            if one.has_room
        }
        return [one for one, cost in costs.items() if cost == min(costs.values())]

    def has_room_in(self, host: str) -> bool:
        """Return whether a host runs on a healthy node, and can take a guest now."""
        return (
            host in self._supervisors
            and self[host].actor_count_and_capacity.has_room
            and not (self[host].is_stray or self[host].fault)
            and self._locations.watch.states.get(self[host].node) is NodeState.UP
        )

    def candidates(self, entry: DatabaseEntry, readiness: Mapping[str, Readiness] | None) -> list[Candidate]:
        """Return the running hosts that could take over a primary, on the other nodes that `readiness` names.

        With None, all healthy nodes count, and those of the database's replicas are assumed to have its file.
        """
        actor = primary_actor_name(entry.name)
        if readiness is None:
            readiness = dict.fromkeys(self._locations.watch.states, Readiness.NEEDS_DOWNLOAD)
            readiness |= dict.fromkeys(self._nodes_of_other_copies(actor), Readiness.HAS_FILE)
        suspect = self._locations.suspect_nodes
        # An isolated database adds no guest, so all would choose the same node.
        is_isolated, guests = self._is_isolated(entry), self._awake.used_and_reserved_slot_count
        return [
            Candidate(
                name,
                readiness[host.node],
                self._locations.failures.get((host.node, entry.name), 0.0),
                distance_km(entry.region, host.group.region, self._settings.regions),
                host.node in suspect,
                machine.current_machine.random() if is_isolated else guests(name),
            )
            for name, host in self._supervisors.items()
            if host.node in readiness
            and host.node != self._locations.node_of(entry, actor)
            and host.group.allowed_regions == entry.allowed_regions
            and self.has_room_in(name)
        ]

    async def ask_readiness(
        self, node: str, config: PrimaryConfig, default: Readiness = Readiness.UNFIT
    ) -> Readiness:
        """Ask a host how well its node could run a primary. Return `default` if no host there responds."""
        for host in self._supervisors.values():
            if (host.node, host.group.allowed_regions) == (
                node,
                config.allowed_regions,
            ) and host.is_available:
                with contextlib.suppress(Error):
                    return await self._cluster.actor_proxy(Host, host.name).readiness(config)
                break
        return default

    async def has_room_on_another_host(self, host: HostSupervisor) -> bool:
        """Return whether another host actor in the same region has a free slot, or a new one can be started."""
        nodes = await self._nodes_in_region(host.group.region)
        loads = self._host_occupancies(host.group)
        can_start = self._choose_node_for_new_host(host.group, nodes) is not None
        return can_start or any(
            one.name != host.name and one.primary_and_replica_count < (one.max_primaries_and_replicas or 1)
            for one in loads
        )

    async def _nodes_in_region(self, region: str) -> list[Node]:
        nodes = await self._locations.usable_nodes()
        states = self._locations.watch.states
        return [
            one for one in nodes if one.region == region and not states.get(one.id, NodeState.UP).is_silent
        ]

    def _choose_node_for_new_host(self, group: HostGroup, nodes: list[Node]) -> str | None:
        ids = [one.id for one in nodes]
        head = next((one.id for one in nodes if one.head), "")
        staying = [one for one in self._host_occupancies(group) if not self[one.name].is_draining]
        return choose_node_for_host_actor(staying, ids, self._settings.config.hosts_per_node, head)

    def _host_occupancies(self, group: HostGroup) -> list[HostActorOccupancy]:
        return [
            one.actor_count_and_capacity
            for one in self._supervisors.values()
            if one.group == group and not one.is_lost
        ]

    def _start_host(self, group: HostGroup, nodes: list[Node]) -> bool:
        node = self._choose_node_for_new_host(group, nodes)
        if node is not None:
            self._start_host_on(group, node)
        return node is not None

    def _start_host_on(self, group: HostGroup, node: str) -> None:
        name = next(name for number in count() if (name := group.host_name(number)) not in self._supervisors)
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
                self._dependencies.supervision.spawn(self[one.name].refresh_load_report())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_EVICTION_POLL_SECONDS):
                await changed.wait()
