"""Decides in the background which database moves next between a host and dedicated actors."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.host_supervisor import HostSupervisor
from raylite.actors.registry.placement.moves import DatabaseMover
from raylite.actors.service.service import ActorService, SpawnTaskCallback
from raylite.policies.placement import promotion
from raylite.policies.placement.hosts import effective_placement_mode, max_databases_with_own_actors
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.config import Config
from raylite.protocol.errors import Error
from raylite.protocol.hosting import HostActorLoadReport, PlacementMode
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster

_MOVE_RETRY_SECONDS: Final = 15.0
"""Time before a failed move of a database is tried again. Each attempt pauses the database's queries."""
_QUERY_RATE_SAMPLE_SECONDS: Final = 10.0
"""Period over which the load of the dedicated databases is measured, while a busy hosted database waits for a dedicated
slot.
"""
_MAX_CONCURRENT_LOAD_SAMPLES: Final = 16
_PENDING_CHECK_SECONDS: Final = 1.0


class PlacementBalancer:
    """Moves databases between shared host actors and dedicated actors, one at a time.

    Databases whose placement violates their `PlacementMode` move first. Then the busiest databases in host
    actors get dedicated actors.
    """

    def __init__(
        self,
        databases: DatabaseEntryStore,
        moves: DatabaseMover,
        cluster: Cluster,
        surveyor: FollowerNodeMonitor,
        config: Config,
        spawn: SpawnTaskCallback,
    ) -> None:
        self._databases = databases
        self._mover = moves
        self._cluster = cluster
        self._node_monitor = surveyor
        self._config = config
        self._spawn_task = spawn
        self._busy_tracker = promotion.BusyDatabaseTracker()
        self._pending_checks: dict[str, None] = {}
        self._retry_times: dict[str, float] = {}
        self._cooldown_ends: dict[str, float] = {}
        self._requested = asyncio.Event()
        self.displaced: dict[str, None] = {}
        """The databases that lost their dedicated actors with a node, and wait to get new ones."""

    def promote_later(self, name: str) -> None:
        """Give a database its dedicated actors back, once the failover or drain no longer needs the CPUs."""
        self.displaced[name] = None
        self._retry_times[name] = boottime() + _MOVE_RETRY_SECONDS
        self.schedule_placement_check(name)

    def schedule_placement_check(self, name: str) -> None:
        """Schedule a check that moves a database if it does not run as its `PlacementMode` requires."""
        self._pending_checks[name] = None
        self._requested.set()

    def on_host_report(self, host: HostSupervisor, report: HostActorLoadReport) -> None:
        """Record the query rates that a host actor reports.

        Start to replace the host actor if one of its primaries or replicas cannot be stopped.
        """
        self._busy_tracker.record_query_rates(report.busiest_actor_query_rates, boottime())
        if self._busy_tracker.persistently_busy_databases(boottime()):
            self._requested.set()
        if report.actors_stuck_stopping and not host.has_unstoppable_actor:
            host.has_unstoppable_actor = True
            self._spawn_task(self._replace_stuck_host(host, report.actors_stuck_stopping))

    async def run(self) -> None:
        """Move databases between shared host actors and actors of their own, until cancelled.

        Each database's `PlacementMode` decides where it runs. In automatic mode, its query rate decides.
        """
        # The system's placement may have changed.
        self._pending_checks |= dict.fromkeys(self._databases.awake_databases.entries_by_name)
        while True:
            self._requested.clear()
            now = boottime()
            self._retry_times = {name: at for name, at in self._retry_times.items() if at > now}
            self._cooldown_ends = {name: at for name, at in self._cooldown_ends.items() if at > now}
            for name in [*self._pending_checks]:
                if name not in self._retry_times:
                    await self._move_to_match_placement_mode(name)
            with contextlib.suppress(Error):
                await self._move_busiest_database_to_own_processes()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_PENDING_CHECK_SECONDS if self._pending_checks else None):
                    await self._requested.wait()

    async def _replace_stuck_host(self, host: HostSupervisor, stuck: tuple[str, ...]) -> None:
        log.write_log_event(
            log.LogEvent("state", f"replacing {host.name}, because {', '.join(stuck)} cannot be stopped")
        )
        with contextlib.suppress(Error):  # the next report starts another attempt
            await self._mover.evacuate_and_replace_host(host, stuck)
        host.has_unstoppable_actor = False

    async def _move_to_match_placement_mode(self, name: str) -> None:
        del self._pending_checks[name]
        entry = self._databases.awake_databases.entries_by_name.get(name)
        mode = self._effective_placement_mode(entry) if entry else None
        if mode is PlacementMode.AUTO and name in self.displaced:
            mode = PlacementMode.DEDICATED
        if entry is None or mode is not (
            PlacementMode.DEDICATED if entry.primary_host_actor else PlacementMode.SHARED
        ):
            self.displaced.pop(name, None)
            return
        await self._move_database(
            name,
            self._mover.move_to_dedicated_actors
            if entry.primary_host_actor
            else self._mover.move_to_shared_host,
        )
        self._pending_checks[name] = None  # the move may have failed, or the placement may have changed again

    async def _move_busiest_database_to_own_processes(self) -> None:
        awake = self._databases.awake_databases
        for name, rate in self._busy_tracker.persistently_busy_databases(boottime()):
            entry = self._databases.find_active_database(name)
            if entry is None or not entry.primary_host_actor or not self._may_move_database(entry):
                continue
            slots = max_databases_with_own_actors(
                self._config, len(await self._node_monitor.nodes_eligible_for_actors(cached=True))
            )
            if awake.used_and_reserved_slot_count("") >= slots:
                displaced_name = promotion.database_to_move_to_shared_host(
                    await self._measure_query_rates_of_own_process_databases(), rate
                )
                is_still_busy = name in dict(self._busy_tracker.persistently_busy_databases(boottime()))
                if not (
                    displaced_name
                    and is_still_busy
                    and await self._move_database(
                        displaced_name, self._mover.move_to_shared_host, for_load=True
                    )
                ):
                    return
            if awake.used_and_reserved_slot_count("") < slots:
                await self._move_database(name, self._mover.move_to_dedicated_actors, for_load=True)
            return

    async def _move_database(
        self, name: str, move: Callable[[str], Awaitable[bool]], *, for_load: bool = False
    ) -> bool:
        entry = self._databases.find_active_database(name)
        if for_load and (entry is None or not self._may_move_database(entry)):
            return False
        with contextlib.suppress(Error):
            await (
                self._cluster.live_nodes()
            )  # without the head, the move would hold the lock that a failover needs
            if await move(name):
                self._cooldown_ends[name] = boottime() + promotion.DATABASE_MOVE_COOLDOWN_SECONDS
                return True
        self._retry_times[name] = boottime() + _MOVE_RETRY_SECONDS
        return False

    def _effective_placement_mode(self, entry: DatabaseEntry) -> PlacementMode:
        return effective_placement_mode(entry.placement_mode, self._config)

    def _may_move_database(self, entry: DatabaseEntry) -> bool:
        is_cooling_down = entry.name in self._cooldown_ends or entry.name in self._retry_times
        return self._effective_placement_mode(entry) is PlacementMode.AUTO and not is_cooling_down

    async def _measure_query_rates_of_own_process_databases(self) -> dict[str, float]:
        """Return the queries per second of each database that has its own actors and may move into a host actor."""
        awake = self._databases.awake_databases
        entries = [
            awake.entries_by_name[name]
            for name in awake.databases_with_own_processes
            if self._may_move_database(awake.entries_by_name[name])
        ]
        if not entries:
            return {}
        began = boottime()
        before = await self._fetch_query_counts(entries)
        await asyncio.sleep(_QUERY_RATE_SAMPLE_SECONDS)
        after = await self._fetch_query_counts(entries)
        seconds = boottime() - began
        return {
            entry.name: max(
                abs(after.get(one, 0) - before.get(one, 0)) for one in entry.host_actor_by_primary_or_replica
            )
            / seconds
            for entry in entries
            if all(entry.route.primary.actor in counts for counts in (before, after))
        }

    async def _fetch_query_counts(self, entries: list[DatabaseEntry]) -> dict[str, int]:
        counts: dict[str, int] = {}
        slots = asyncio.Semaphore(_MAX_CONCURRENT_LOAD_SAMPLES)

        async def sample(actor: str) -> None:
            async with slots:
                with contextlib.suppress(Error):
                    status = await self._cluster.actor_proxy(
                        ActorService, actor, seconds=limits.LIVENESS_CHECK_TIMEOUT_SECONDS
                    ).status()
                    counts[actor] = status.work.queries

        await asyncio.gather(
            *(sample(actor) for entry in entries for actor in entry.host_actor_by_primary_or_replica)
        )
        return counts
