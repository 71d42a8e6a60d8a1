"""Tracks which databases have earned or lost their dedicated actors, by their load or through a failure."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from typing import Final

from raylite.actors.registry.catalogue.awake import AwakeDatabases
from raylite.actors.registry.placement.supervisor import Supervision
from raylite.policies.placement import promotion
from raylite.policies.placement.hosts import effective_placement_mode
from raylite.protocol.catalogue import DatabaseEntry, DatabaseState
from raylite.protocol.config import Config
from raylite.protocol.hosting import PlacementMode, ProcessReport
from raylite.runtime.platform.machine import boottime

SWITCH_RETRY_SECONDS: Final = 15.0
"""Longest time before a failed change of mode is tried again. Each attempt pauses the database's queries."""


class Promoter:
    """Says which `PlacementMode` applies to a database for now, where that differs from its setting.

    Attributes:
        slots: The number of databases that may have dedicated actors because of their load.
    """

    def __init__(self, awake: AwakeDatabases, supervision: Supervision, config: Config) -> None:
        self._awake = awake
        self._supervisors = supervision.supervisors
        self._locations = supervision.locations
        self._displaced = supervision.locations.displaced
        self._config = config
        self._busy_tracker = promotion.BusyDatabaseTracker()
        self._cooldown_ends: dict[str, float] = {}
        self._switching: set[str] = set()
        self.slots = 0

    def on_host_report(self, report: ProcessReport) -> bool:
        """Record a host's busiest guests. Return whether a database should move because of its load."""
        now = boottime()
        self._busy_tracker.record_query_rates(report.busiest_actor_query_rates, now)
        self._cooldown_ends = {key: at for key, at in self._cooldown_ends.items() if at > now}
        return bool(self._modes_by_load())

    def on_entry_change(self, before: DatabaseEntry, after: DatabaseEntry | None) -> None:
        """Notice that an active database has gained or lost its dedicated actors."""
        if after is None or after.is_hibernating:
            self._displaced.pop(before.database_id, None)
            return
        if before.is_hosted == after.is_hosted or {before.state, after.state} != {DatabaseState.ACTIVE}:
            return
        key = after.database_id
        self._displaced.pop(key, None)
        if after.is_hosted and key not in self._switching and self._mode(after) is not PlacementMode.SHARED:
            self._locations.displace(key)
        self._cooldown_ends[key] = boottime() + promotion.DATABASE_MOVE_COOLDOWN_SECONDS

    @contextlib.contextmanager
    def switching(self, entry: DatabaseEntry) -> Generator[None]:
        """Mark the block as an intended change of mode. If the database stays, others get their turn."""
        self._switching.add(key := entry.database_id)
        try:
            yield
        finally:
            self._switching.remove(key)
            retry_at = boottime() + SWITCH_RETRY_SECONDS
            self._cooldown_ends[key] = max(retry_at, self._cooldown_ends.get(key, 0.0))

    def has_contested_slot(self, entry: DatabaseEntry) -> bool:
        """Return whether a database has dedicated actors without being pinned, while others lack a slot."""
        is_crowded = 0 < self.slots < len(self._awake.entries_by_name)
        return is_crowded and not entry.is_hosted and self._mode(entry) is PlacementMode.AUTO

    @property
    def is_waiting(self) -> bool:
        """Whether the mere passing of time will change `wanted_modes`."""
        return any(at > boottime() for at in self._displaced.values())

    def wanted_modes(self) -> dict[str, PlacementMode]:
        """Return the modes that override the settings, by database name."""
        modes = self._modes_by_load()
        for key, due_at in [*self._displaced.items()]:
            entry = self._awake.find_by_id(key)
            if entry is None or not entry.is_hosted or self._mode(entry) is PlacementMode.SHARED:
                del self._displaced[key]
            elif self._mode(entry) is not PlacementMode.ISOLATED:
                modes[entry.name] = PlacementMode.AUTO if due_at > boottime() else PlacementMode.DEDICATED
        return modes

    def _modes_by_load(self) -> dict[str, PlacementMode]:
        """Promote the busiest hosted database. If no slot is free, first demote a much quieter one."""
        for name, rate in self._busy_tracker.persistently_busy_databases(boottime()):
            entry = self._awake.entries_by_name.get(name)
            if entry and entry.is_hosted and self._may_move(entry):
                if self._awake.dedicated_slot_count < self.slots:
                    return {name: PlacementMode.DEDICATED}
                quiet = promotion.database_to_move_to_shared_host(self._rates_of_dedicated_databases(), rate)
                return {quiet: PlacementMode.SHARED} if quiet else {}
        return {}

    def _mode(self, entry: DatabaseEntry) -> PlacementMode:
        return effective_placement_mode(entry.placement_mode, self._config)

    def _may_move(self, entry: DatabaseEntry) -> bool:
        is_cooling_down = self._cooldown_ends.get(entry.database_id, 0.0) > boottime()
        return self._mode(entry) is PlacementMode.AUTO and not is_cooling_down

    def _rates_of_dedicated_databases(self) -> dict[str, float]:
        """Return the queries per second of each dedicated database that may move into a host, as far as reported."""
        reports = (one.report for one in self._supervisors.values() if one.report)
        rates = {actor: rate for report in reports for actor, rate in report.busiest_actor_query_rates}
        entries = (self._awake.entries_by_name[name] for name in self._awake.databases_with_own_processes)
        return {
            entry.name: max(rates.get(one, 0.0) for one in entry.processes_by_actor)
            for entry in entries
            if self._may_move(entry) and entry.primary_process in rates
        }
