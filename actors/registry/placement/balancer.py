"""Decides in the background which database moves next between a host and dedicated actors."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Generator
from typing import Final

import msgspec

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.host_supervisor import HostSupervisor
from raylite.actors.registry.placement.hosts import Destination, HostPool
from raylite.actors.registry.placement.moves import DatabaseMover
from raylite.actors.registry.placement.supervisor import Supervision
from raylite.policies.backoff import Backoff
from raylite.policies.failover import Urgency
from raylite.policies.placement import promotion
from raylite.policies.placement.actors import Wish, database_wish, is_misplaced
from raylite.policies.placement.hosts import effective_placement_mode, max_databases_with_own_actors
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.config import Config
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.hosting import PlacementMode, ProcessReport
from raylite.protocol.system import database_of_actor, primary_actor_name
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.work_queue import WorkQueue

_MOVE_RETRY_SECONDS: Final = 15.0
"""Longest time before a failed move of a database is tried again. Each attempt pauses the database's queries."""
_HOST_EVACUATION_TIMEOUT_SECONDS: Final = 30.0
"""Time allowed for moving hosted actors out of a host that is being replaced. Those left restart with the host."""


class PlacementBalancer:
    """Moves databases between shared host actors and dedicated actors, one at a time.

    Each database's `PlacementMode` decides where it runs. In automatic mode, its query rate decides.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        moves: DatabaseMover,
        hosts: HostPool,
        supervision: Supervision,
        surveyor: FollowerNodeMonitor,
        config: Config,
        queue: WorkQueue,
    ) -> None:
        self._databases = databases
        self._mover = moves
        self._supervision = supervision
        self._locations = supervision.locations
        self._node_monitor = surveyor
        self._config = config
        self._hosts = hosts
        self._busy_tracker = promotion.BusyDatabaseTracker()
        self._cooldown_ends: dict[str, float] = {}
        backoff = Backoff(_MOVE_RETRY_SECONDS, _MOVE_RETRY_SECONDS)
        self._lane = queue.lane("database {!r} could not change its placement", self._place, 1, backoff)
        self._stuck_hosts = queue.lane(
            "{} could not be replaced", self._replace_stuck_host, 4, Backoff(1.0, 10.0)
        )

    def promote_later(self, name: str) -> None:
        """Give a database its dedicated actors back, once the failover or drain no longer needs the CPUs."""
        self._locations.displaced[name] = boottime() + _MOVE_RETRY_SECONDS / 2
        self._lane.add(name)

    @contextlib.contextmanager
    def displacing(self, entry: DatabaseEntry) -> Generator[None]:
        """Call `promote_later` for a dedicated database after the block, which may have moved it even if it raises."""
        try:
            yield
        finally:
            if not entry.is_hosted:
                self.promote_later(entry.name)

    def schedule_placement_check(self, name: str) -> None:
        """Schedule a check that moves a database if it does not run as its `PlacementMode` requires."""
        self._lane.add(name)

    def check_placement_mode(self, entry: DatabaseEntry) -> None:
        """Schedule the promotion of a database that has woken in a host, although it should have dedicated actors."""
        if entry.name in self._locations.displaced or (
            entry.is_hosted and self._effective_placement_mode(entry).is_dedicated
        ):
            self._lane.add(entry.name)

    def on_host_report(self, host: HostSupervisor, report: ProcessReport) -> None:
        """Promote the busiest guest if that is due, and replace a host that cannot stop a guest."""
        now = boottime()
        self._busy_tracker.record_query_rates(report.busiest_actor_query_rates, now)
        self._cooldown_ends = {name: at for name, at in self._cooldown_ends.items() if at > now}
        for name, _ in () if self._lane.is_busy else self._busy_tracker.persistently_busy_databases(now):
            entry = self._databases.find_active_database(name)
            if entry and entry.is_hosted and self._may_move_database(entry):
                self._lane.add(name)
                break
        if report.actors_stuck_stopping and not host.stuck_actors:
            host.stuck_actors = report.actors_stuck_stopping
            self._stuck_hosts.add(host.name)

    async def _place(self, name: str) -> bool:
        if self._locations.displaced.get(name, 0.0) > boottime():
            return False
        if entry := self._databases.awake_databases.entries_by_name.get(name):
            mode = self._effective_placement_mode(entry)
            if mode is PlacementMode.AUTO and entry.is_hosted:
                if not (name in self._locations.displaced or await self._make_room_if_busy(name)):
                    return True
                mode = PlacementMode.DEDICATED
            must_switch = mode.is_dedicated if entry.is_hosted else mode is PlacementMode.SHARED
            if must_switch and not await self._switch(entry):
                return False
        self._locations.displaced.pop(name, None)
        return True

    async def _make_room_if_busy(self, name: str) -> bool:
        """Return whether a hosted database has earned a dedicated slot. Demote a much quieter one if none is free."""

        def rate() -> float:
            return dict(self._busy_tracker.persistently_busy_databases(boottime())).get(name, 0.0)

        if not rate() or name in self._cooldown_ends:
            return False
        awake = self._databases.awake_databases
        nodes = await self._node_monitor.nodes_eligible_for_actors(cached=True)
        slots = max_databases_with_own_actors(self._config, len(nodes))
        if awake.dedicated_slot_count >= slots:
            rates = self._query_rates_of_dedicated_databases()
            quiet = self._databases.find_active_database(
                promotion.database_to_move_to_shared_host(rates, rate())
            )
            if rate() and quiet and not quiet.is_hosted and self._may_move_database(quiet):
                # If it refuses, the next attempt tries another.
                self._cooldown_ends[quiet.name] = boottime() + 2 * _MOVE_RETRY_SECONDS
                await self._switch(quiet)
        return awake.dedicated_slot_count < slots

    async def _switch(self, entry: DatabaseEntry) -> bool:
        """Move a hosted database to dedicated actors, or the reverse, on the same node if possible."""
        actor = primary_actor_name(entry.name)
        # Without the head, this fails before the move holds the lock that a failover needs.
        to = Destination(node=await self._locations.look_up(entry.primary_process))
        wish = database_wish(entry, actor)._replace(node=to.node)
        if not entry.is_hosted:
            to = Destination(await self._hosts.choose_host(actor, wish))
        elif await self._must_move_first(entry, wish):
            return False
        elif not await self._locations.is_head_up([to.node]):
            raise Unreachable("Ray", f"the head node does not respond to node {to.node[:8]}")
        # A tenant must not be able to delay its own isolation.
        is_isolated = self._effective_placement_mode(entry) is PlacementMode.ISOLATED
        urgency = Urgency.PLANNED if is_isolated else Urgency.OPTIONAL
        has_moved = await self._mover.move(
            entry, actor, to, urgency, lambda now: now.placement_mode == entry.placement_mode
        )
        if has_moved:
            self._cooldown_ends[entry.name] = boottime() + promotion.DATABASE_MOVE_COOLDOWN_SECONDS
        return has_moved

    async def _must_move_first(self, entry: DatabaseEntry, wish: Wish) -> bool:
        """Return whether a hosted primary is about to leave its node, so that a process there would be wasted."""
        if self._hosts[entry.primary_process].is_about_to_stop:
            return True
        if self._effective_placement_mode(entry) is PlacementMode.ISOLATED:
            return False
        if await self._locations.is_region_down(entry.region):
            return True  # Ray still lists its nodes, so they may return
        node = self._locations.live_node_of(entry.primary_process)
        with_room = {one.node for one in self._hosts.steady_hosts(entry.allowed_regions) if one.has_headroom}
        others = [one for one in await self._locations.healthy_nodes() if one.id in with_room]
        return node is not None and is_misplaced(wish, node, others, self._locations.regions)

    async def _replace_stuck_host(self, name: str) -> None:
        """Give the stuck guests' databases dedicated actors, move the other guests out, and replace the host."""
        if name not in self._hosts.host_names:
            return
        host = self._hosts[name]
        text = f"replacing {name}, because {', '.join(host.stuck_actors)} cannot be stopped"
        log.write_log_event(log.LogEvent("state", text))
        # A failing disk blocks a guest just as its own SQL can.
        is_node_to_blame = self._locations.has_failed(name) or self._locations.has_recently_failed(host.node)
        for database in () if is_node_to_blame else dict.fromkeys(map(database_of_actor, host.stuck_actors)):
            with contextlib.suppress(Error):  # the host must go in any case
                await self._pin_to_dedicated_actors(database, host.stuck_actors)
        with contextlib.suppress(TimeoutError, Error):
            async with asyncio.timeout(_HOST_EVACUATION_TIMEOUT_SECONDS):
                if await self._hosts.has_room_on_another_host(host):
                    await self._mover.move_guests(host, host.node)
        await host.replace_host()
        host.stuck_actors = ()

    async def _pin_to_dedicated_actors(self, name: str, stuck: tuple[str, ...]) -> None:
        async with self._databases.lock_database_name(name):
            entry = await self._databases.get(name)
            if not self._effective_placement_mode(entry).is_dedicated:
                pinned = msgspec.structs.replace(entry, placement_mode=PlacementMode.DEDICATED.value)
                entry = await self._databases.commit_entry(pinned)
        self.promote_later(name)
        if entry.is_hosted:
            actor = primary_actor_name(name)
            urgency = Urgency.LOST if actor in stuck else Urgency.FAULT
            await self._mover.move(
                entry, actor, Destination(node=self._locations.node_of(entry, actor)), urgency
            )

    def _effective_placement_mode(self, entry: DatabaseEntry) -> PlacementMode:
        return effective_placement_mode(entry.placement_mode, self._config)

    def _may_move_database(self, entry: DatabaseEntry) -> bool:
        is_cooling_down = entry.name in self._cooldown_ends or entry.name in self._lane.pending
        return self._effective_placement_mode(entry) is PlacementMode.AUTO and not is_cooling_down

    def _query_rates_of_dedicated_databases(self) -> dict[str, float]:
        """Return the queries per second of each dedicated database that may move into a host, as far as reported."""
        reports = (one.report for one in self._supervision.supervisors.values() if one.report)
        rates = {actor: rate for report in reports for actor, rate in report.busiest_actor_query_rates}
        awake = self._databases.awake_databases
        entries = (awake.entries_by_name[name] for name in awake.databases_with_own_processes)
        return {
            entry.name: max(rates.get(one, 0.0) for one in entry.processes_by_actor)
            for entry in entries
            if self._may_move_database(entry) and entry.primary_process in rates
        }
