"""Replaces a host that cannot stop a guest. Only the end of its process frees that guest's resources."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

import msgspec

from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.placement.host_supervisor import HostSupervisor
from raylite.actors.registry.placement.hosts import Destination, HostPool
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.moves import DatabaseMover
from raylite.actors.registry.placement.placer import Placer
from raylite.policies.backoff import Backoff
from raylite.policies.failover import Urgency
from raylite.policies.placement.hosts import effective_placement_mode
from raylite.protocol.config import Config
from raylite.protocol.errors import Error
from raylite.protocol.hosting import PlacementMode, ProcessReport
from raylite.protocol.system import database_of_actor, primary_actor_name
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.work_queue import WorkQueue

_EVACUATION_SECONDS: Final = 30.0
"""Time for the other guests to leave. Those that are left restart with the host."""
_POLL_SECONDS: Final = 0.25


class StuckHosts:
    """Gives a stuck guest's database dedicated actors, lets the `Placer` move the others out, and restarts the host."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        locations: ActorLocations,
        hosts: HostPool,
        mover: DatabaseMover,
        placer: Placer,
        config: Config,
        queue: WorkQueue,
    ) -> None:
        self._databases = databases
        self._locations = locations
        self._hosts = hosts
        self._mover = mover
        self._placer = placer
        self._config = config
        self._lane = queue.lane("{} could not be replaced", self._replace, 4, Backoff(1.0, 10.0))

    def on_host_report(self, host: HostSupervisor, report: ProcessReport) -> None:
        if report.actors_stuck_stopping and not host.stuck_actors:
            host.stuck_actors = report.actors_stuck_stopping
            self._lane.add(host.name)

    async def _replace(self, name: str) -> None:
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
        self._placer.reconsider()
        until = boottime() + _EVACUATION_SECONDS
        while (  # noqa: ASYNC110 - no event marks an empty host
            boottime() < until
            and self._databases.awake_databases.used_and_reserved_slot_count(name)
            and not self._placer.drain_problem(name)
            and await self._hosts.has_room_on_another_host(host)
        ):
            await asyncio.sleep(_POLL_SECONDS)
        await host.replace_host()
        host.stuck_actors = ()

    async def _pin_to_dedicated_actors(self, name: str, stuck: tuple[str, ...]) -> None:
        async with self._databases.lock_database_name(name):
            entry = await self._databases.get(name)
            if not effective_placement_mode(entry.placement_mode, self._config).is_dedicated:
                pinned = msgspec.structs.replace(entry, placement_mode=PlacementMode.DEDICATED.value)
                entry = await self._databases.commit_entry(pinned)
        if entry.is_hosted:
            actor = primary_actor_name(name)
            to = Destination(node=self._locations.node_of(entry, actor))
            await self._mover.move(entry, actor, to, Urgency.LOST if actor in stuck else Urgency.FAULT)
