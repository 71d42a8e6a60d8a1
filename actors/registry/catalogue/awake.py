"""The catalogue's awake databases, in memory and indexed."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Generator
from typing import Final

from raylite.protocol.catalogue import DatabaseEntry, DatabaseState
from raylite.protocol.hosting import PrimaryOrReplicaConfig, is_host
from raylite.protocol.system import (
    PrimaryConfig,
    ReplicaConfig,
    database_of_actor,
    primary_actor_name,
    primary_or_replica_directory,
)

ENTRIES_PER_TURN: Final = 1000
"""The most databases that a task goes through without yielding. The catalogue's lease needs the same event loop."""


class AwakeDatabases:
    """An in-memory copy of the committed catalogue entries of the databases that are not hibernating.

    It saves frequent requests a catalogue read.

    Attributes:
        entries_by_name: The catalogue entries, by database name.
        databases_with_own_processes: The names of the active databases that have their own actors.
        hosted_database_count: The number of databases whose primaries run in shared host actors.
        listeners: Called after each change with the database's previous awake entry and its new one, which may
            hibernate. Either is None if there is none.
    """

    def __init__(self) -> None:
        self.entries_by_name: dict[str, DatabaseEntry] = {}
        self.databases_with_own_processes: dict[str, None] = {}
        self.hosted_database_count = 0
        self.listeners: list[Callable[[DatabaseEntry | None, DatabaseEntry | None], None]] = []
        self._names_by_id: dict[str, str] = {}
        self._actor_names_by_host: dict[str, dict[str, None]] = {}
        self._reserved_slots: Counter[str] = Counter()

    def update_entry(self, name: str, entry: DatabaseEntry | None) -> None:
        """Update the in-memory copy of a database's catalogue entry. None, or a hibernating entry, removes the copy."""
        former_name = self._names_by_id.get(entry.database_id, name) if entry else name
        if entry and name in self.entries_by_name and self._names_by_id.get(entry.database_id) != name:
            self.update_entry(name, None)  # another database had this name
        if (before := self.entries_by_name.pop(former_name, None)) is not None:
            del self._names_by_id[before.database_id]
            self.databases_with_own_processes.pop(former_name, None)
            self.hosted_database_count -= before.is_hosted
            for actor, host in before.hosts_by_actor.items():
                del self._actor_names_by_host[host][actor]
        if entry is not None and not entry.is_hibernating:
            self.entries_by_name[name] = entry
            self._names_by_id[entry.database_id] = name
            self.hosted_database_count += entry.is_hosted
            if entry.state is DatabaseState.ACTIVE and not entry.is_hosted:
                self.databases_with_own_processes[name] = None
            for actor, host in entry.hosts_by_actor.items():
                self._actor_names_by_host.setdefault(host, {})[actor] = None
        for listener in self.listeners:
            listener(before, entry)

    async def scan(self) -> AsyncIterator[DatabaseEntry]:
        """Yield the current entry of each name that is awake at the start and at its turn. Other tasks may run."""
        for number, name in enumerate([*self.entries_by_name], 1):
            if number % ENTRIES_PER_TURN == 0:
                await asyncio.sleep(0)
            if entry := self.entries_by_name.get(name):
                yield entry

    def find_by_id(self, database_id: str) -> DatabaseEntry | None:
        """Return the catalogue entry of the database with this id, or None if it is unknown or hibernating."""
        return self.entries_by_name.get(self._names_by_id.get(database_id, ""))

    def process_running(self, actor: str) -> str:
        """Return the name of the process that runs a primary or replica, or else the actor's own name."""
        entry = self.entries_by_name.get(database_of_actor(actor))
        return entry.process_of(actor) if entry else actor

    @property
    def non_empty_host_names(self) -> list[str]:
        """The names of the host actors that run at least one primary or replica."""
        return [host for host, guests in self._actor_names_by_host.items() if guests]

    def actors_assigned_to_host(self, host: str) -> list[str]:
        """Return the names of the primaries and replicas that are assigned to a host actor."""
        return [*self._actor_names_by_host.get(host, ())]

    def guests_of_host(self, host: str) -> list[tuple[DatabaseEntry, str]]:
        """Return the primaries and replicas assigned to a host actor, primaries first, each after its entry."""
        return [
            (self.entries_by_name[database_of_actor(one)], one)
            for one in sorted(self.actors_assigned_to_host(host))
        ]

    def used_and_reserved_slot_count(self, host: str) -> int:
        """Return the number of primaries and replicas that occupy or have reserved a slot in a host actor."""
        return len(self._actor_names_by_host.get(host, ())) + self._reserved_slots[host]

    @property
    def dedicated_slot_count(self) -> int:
        """The number of databases that have or have reserved dedicated processes."""
        reserved = sum(not is_host(process) for process in self._reserved_slots)
        return len(self.databases_with_own_processes) + reserved

    @contextlib.contextmanager
    def reserve_slot(self, process: str) -> Generator[None]:
        """Reserve a guest's place in a process during the block, which commits the placement."""
        self._reserved_slots[process] += 1
        try:
            yield
        finally:
            self._reserved_slots[process] -= 1
            if not self._reserved_slots[process]:
                del self._reserved_slots[process]


def primary_config(entry: DatabaseEntry, lock_seconds: float = 0.0) -> PrimaryConfig:
    """Return the configuration of a database's primary.

    `lock_seconds` is how long the primary may wait for its predecessor to unlock the database's directory.
    """
    assert entry.members is not None, "a database without members has no primary"
    directory = primary_or_replica_directory(entry.database_id, "primary")
    return PrimaryConfig(
        entry.database_id,
        entry.name,
        entry.members,
        entry.region,
        directory,
        lock_seconds,
        entry.allowed_regions,
        entry.limits,
    )


def primary_or_replica_config(entry: DatabaseEntry, actor: str) -> PrimaryOrReplicaConfig:
    """Return the configuration of a database's primary or replica."""
    if actor == primary_actor_name(entry.name):
        return primary_config(entry)
    region = region_of_replica(actor)
    return ReplicaConfig(
        entry.database_id,
        entry.name,
        region,
        primary_or_replica_directory(entry.database_id, f"replica-{region}"),
    )


def region_of_replica(replica: str) -> str:
    """Return the region in a replica's name."""
    return replica.rpartition(":")[2]
