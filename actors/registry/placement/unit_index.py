"""Turns catalogue entries into the units that placement decides on, and groups the equal ones."""

from __future__ import annotations

from raylite.actors.registry.catalogue.awake import region_of_replica
from raylite.actors.registry.placement.reconciler import has_always_on_replicas
from raylite.policies.placement.hosts import effective_placement_mode
from raylite.policies.placement.units import Unit
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.config import Config
from raylite.protocol.system import primary_actor_name, replica_actor_name


class UnitIndex:
    """The running primaries and replicas, grouped so that an idle pass does not grow with the number of tenants.

    Attributes:
        actors_by_unit: The actors that have the same settings and run in the same process.
        lacking_replicas: The names of the hosted databases of which a listed replica has not started.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self.actors_by_unit: dict[Unit, dict[str, None]] = {}
        self.lacking_replicas: dict[str, None] = {}

    def units_of(self, entry: DatabaseEntry) -> dict[str, Unit]:
        """Return the unit of each actor that should be running, the primary first."""
        mode = effective_placement_mode(entry.placement_mode, self._config)
        primary, processes = primary_actor_name(entry.name), entry.processes_by_actor
        nearest_replica = processes.get(replica_actor_name(entry.name, entry.region))
        return {
            actor: Unit(
                actor == primary,
                entry.region if actor == primary else region_of_replica(actor),
                entry.allowed_regions,
                mode,
                process,
                not entry.is_hosted,
                nearest_replica if actor == primary else processes[primary],
            )
            for actor, process in processes.items()
        }

    def update(self, before: DatabaseEntry | None, after: DatabaseEntry | None) -> bool:
        """Replace a database's entry. Return whether it now has a unit that no database had."""
        old, new = (self.units_of(one) if one else {} for one in (before, after))
        is_new = any(unit not in self.actors_by_unit for unit in new.values())
        for actor, unit in old.items():
            del self.actors_by_unit[unit][actor]
            if not self.actors_by_unit[unit]:
                del self.actors_by_unit[unit]
        for actor, unit in new.items():
            self.actors_by_unit.setdefault(unit, {})[actor] = None
        if before:
            self.lacking_replicas.pop(before.name, None)
        if after and after.on_demand_regions and has_always_on_replicas(after):
            self.lacking_replicas[after.name] = None
        return is_new
