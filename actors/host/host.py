"""The host actor, which runs many primaries and replicas in one process (docs/internals/hosts.md)."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import islice
from operator import itemgetter
from typing import Final

import msgspec

from raylite.actors.host.followers import FollowerMonitor
from raylite.actors.host.guests import HostedActorSupervisor
from raylite.actors.host.load import MAX_REPORTED_IDLE_GUESTS, GuestActivityRanking
from raylite.actors.host.monitor import GuestStatusMonitor
from raylite.actors.host.uploads import flush_primaries_to_cold_storage
from raylite.actors.hosting import SharedProcessResources
from raylite.actors.primary.primary import Primary
from raylite.actors.primary.warm_file import check_readiness
from raylite.actors.process import DatabaseProcess
from raylite.actors.storage.disk_probe import DiskProbe
from raylite.policies.placement import hosts
from raylite.protocol import limits
from raylite.protocol.health import Readiness, Trouble
from raylite.protocol.hosting import (
    GUESTS_PER_MESSAGE,
    GuestListPage,
    HostActorAssignments,
    HostedActorBookmarkChanges,
    ProcessReport,
)
from raylite.protocol.status import ActorStatus, QueryInFlight
from raylite.protocol.system import PrimaryConfig, Settings
from raylite.runtime.platform import machine, threads
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import ActorEnvironment
from raylite.runtime.stream.group import LocalActorConnectionContext

FILE_DESCRIPTORS_PER_GUEST: Final = 16
"""File descriptors that are set aside for each guest with an open file."""
TOTAL_GUEST_BUFFER_BUDGET_BYTES: Final = 1 << 30
"""Memory that a host allows for all its guests' buffered log chunks, idempotency keys and bookmark histories."""
_MEMORY_RELEASE_INTERVAL_SECONDS: Final = 10.0
"""Shortest interval at which the memory of closed guests is returned to the operating system."""
_RESERVED_FILE_DESCRIPTORS: Final = 256
"""File descriptors that a host's process keeps for Ray and for connections."""


class Host(DatabaseProcess):
    """An actor that runs the primaries and replicas that the registry assigns to it, called its guests.

    It starts with none.

    Args:
        name: The actor's name.
        region: The region of this actor and of its guests.
        settings: The system's settings.
        environment: The actor's interface to the cluster.
        descriptors: How many file descriptors the guests may use. By default, nearly all of the process's.
    """

    def __init__(
        self, name: str, region: str, settings: Settings, environment: ActorEnvironment, descriptors: int = 0
    ) -> None:
        super().__init__(name, region, settings, environment)
        descriptors = (
            descriptors or machine.current_machine.file_descriptor_limit() - _RESERVED_FILE_DESCRIPTORS
        )
        self._open_capacity = max(
            1, min(settings.config.host_capacity, descriptors // FILE_DESCRIPTORS_PER_GUEST)
        )
        self.process_context = SharedProcessResources.for_host(self)
        self.process_context.sql_resources.connection_budget.max_databases = self._open_capacity
        self.guest_supervisor = HostedActorSupervisor(self, self.process_context)
        assert self.process_context.host_links is not None, "a host has links"
        self._sleep = self.guest_supervisor.sleep
        self._max_running = hosts.max_running_guests(self._open_capacity)
        self._sleep.set_limit(self._max_running)
        self._follower_monitor = FollowerMonitor(
            self,
            self.process_context.host_links,
            self._running_primaries,
            self._sleep.sleepers,
            self.guest_supervisor.repair_sleeper,
        )
        self._activity = self.guest_supervisor.activity
        self._status_monitor = GuestStatusMonitor()
        self._sleepers_bytes = 0  # as of the last refresh of the statuses, so that no guest counts twice
        self._disk_probe = DiskProbe(self.data_subdirectory(""))
        self._troubles: dict[Primary, Trouble] = {}
        self.process_context.assignment_check.report_now()
        self.spawn(self._follower_monitor.run())
        self.spawn(self._sleep.make_room())
        self.spawn(self._sleep.put_idle_to_sleep())
        self.spawn(self.guest_supervisor.upload_check.run())
        self.spawn(self._sleep.resume_due_sleepers())
        self.spawn(self.process_context.successor_watch.run(settings))
        self.spawn(self._refresh_statuses_periodically())
        self.spawn(self._release_memory_periodically())
        if not settings.simulated_region_names:
            self.spawn(environment.actor_client.standby.follow())

    async def apply_guest_assignments(self, change: HostActorAssignments) -> None:
        """Start and stop hosted primaries and replicas as the registry says.

        Returns once those that were closed have unlocked their directories.
        """
        await self.guest_supervisor.apply_assignments(change)

    async def apply_guest_list(self, page: GuestListPage) -> None:
        """Take a page of the complete list of this host's guests. See `HostedActorSupervisor.apply_list`."""
        self.guest_supervisor.apply_list(page)

    async def release_dormant_guests(self, version: int, actors: Sequence[str]) -> list[str]:
        """Close those of the primaries that are asleep, or unopened and uploaded, and return their names."""
        return await self.guest_supervisor.release_dormant_guests(version, actors)

    async def report(self, seconds: float, kept: Collection[str] = ()) -> ProcessReport:
        """Return early if the host needs its assignments, or cannot stop a guest. See `ActorService.report`."""
        await self.process_context.assignment_check.wait_until_report_is_due(seconds)
        guest_supervisor = self.guest_supervisor
        kept = frozenset(kept)
        idle, busy = self._activity.rank_idle_and_busy_guests(kept)
        self._apply_memory_budget()
        capacity = self._capacity
        return ProcessReport(
            self.environment.node().id,
            self.started_at,
            capacity,
            guest_supervisor.pending_assignments_request_id,
            tuple(guest_supervisor.guest_names_stuck_stopping),
            self._add_idle_sleepers(idle, kept, capacity),
            busy,
            await self._collect_troubles(),
            guests_in_use=tuple(one.name for one in islice(self._activity.active_guests, GUESTS_PER_MESSAGE)),
            primaries_to_confirm=dict(guest_supervisor.assignment_check.questions),
        )

    def _add_idle_sleepers(
        self, running: GuestActivityRanking, kept: Collection[str], capacity: int
    ) -> GuestActivityRanking:
        """If it is the running guests that crowd the host, they come first, because the registry evicts in order."""
        now, unopened = boottime(), self.guest_supervisor.unopened.values()
        idle = [
            *running,
            *self._sleep.sleepers.longest_idle(MAX_REPORTED_IDLE_GUESTS, kept),
            *islice(
                ((one.name, now - one.assigned_at) for one in unopened if one.name not in kept),
                MAX_REPORTED_IDLE_GUESTS,
            ),
        ]
        if capacity == hosts.MAX_GUESTS_PER_HOST or not hosts.guest_count_to_evict(
            len(self.guest_supervisor), capacity
        ):
            idle.sort(key=itemgetter(1), reverse=True)
        return tuple(idle[:MAX_REPORTED_IDLE_GUESTS])

    async def _collect_troubles(self) -> dict[str, Trouble]:
        """Ask the primaries that are in use or had trouble before. Another one is asked once it gets a query."""
        self._troubles = {
            one: trouble
            for one in dict.fromkeys((*self._troubles, *self._activity.active_guests))
            if isinstance(one, Primary) and (trouble := await one.trouble())
        }
        return {one.name: trouble for one, trouble in self._troubles.items()}

    async def node_health(self) -> tuple[str, None]:
        """Stand in for `Follower.node_health`, because a failing disk crashes or blocks the follower."""
        return await self._disk_probe.problem(), None

    async def readiness(self, config: PrimaryConfig) -> Readiness:
        """Return how well this node could run a primary."""
        return await check_readiness(self, self._disk_probe, config)

    async def poll_changed_log_positions(self, source: str, version: int) -> HostedActorBookmarkChanges:
        return self._activity.log_positions_changed_since(source, version)

    async def call_guest(self, actor: str, method: str, *arguments: object) -> object:
        return await self.guest_supervisor.call(actor, method, *arguments)

    def find_guest_connections(self, actor: str) -> LocalActorConnectionContext | None:
        return self.guest_supervisor.find_connections(actor)

    async def status(self) -> ActorStatus:
        """Return this host actor's status, with the totals and problems of its primaries and replicas."""
        own = ActorStatus(
            self.name,
            "host",
            self.region,
            os.getpid(),
            "serving",
            databases=len(self.guest_supervisor),
            capacity=self._capacity,
            database_bytes=self._sleepers_bytes,
            problems=(*self.listen_port_errors(), *self.guest_supervisor.problem_messages),
            work=msgspec.structs.replace(self.query_responder.overall_query_statistics),
        )
        return self._status_monitor.summarize_host_status(own)

    def log_summary(self, status: ActorStatus) -> None:
        super().log_summary(status)
        self._status_monitor.log_busiest_guests()

    async def busiest_guest_statuses(self, pattern: str) -> list[ActorStatus]:
        """Return the statuses of the busiest hosted primaries and replicas whose databases match `pattern`."""
        return await self._status_monitor.busiest_guest_statuses(
            self.guest_supervisor.running_guests(), pattern
        )

    async def list_running_queries(self) -> list[QueryInFlight]:
        """Return the queries in progress on all hosted primaries and replicas."""
        return [
            query
            for guest in self.guest_supervisor.running_guests()
            for query in await guest.list_running_queries()
        ]

    async def flush_to_cold_storage(self) -> dict[str, str]:
        """Upload the committed writes of all running primaries to cold storage, which has those of the sleepers.

        Returns the reason for each failure, by the primary's name.
        """
        return await flush_primaries_to_cold_storage(self._running_primaries())

    async def find_uploaded(self, names: Mapping[str, str], quiesces: bool) -> list[str]:
        """Answer the final upload for dormant primaries. See `HostedActorSupervisor.find_uploaded`."""
        return await self.guest_supervisor.find_uploaded(names, quiesces)

    async def describe(self) -> dict[str, object]:
        return {
            "name": self.name,
            "primaries": [*(one.name for one in self._running_primaries()), *self._sleep.sleepers],
        }

    async def drain(self, seconds: float, force: bool, hold_seconds: float) -> list[str]:
        self.guest_supervisor.rejects_queries_until = boottime() + hold_seconds
        found = await asyncio.gather(
            *(one.drain(seconds, force, hold_seconds) for one in self._running_primaries())
        )
        return [name for busy in found for name in busy]

    async def resume(self) -> None:
        self.guest_supervisor.rejects_queries_until = 0.0
        for one in self._running_primaries():
            await one.resume()

    def fence(self) -> None:
        """Make this host actor and all its primaries and replicas stop serving at once."""
        self.guest_supervisor.fence()
        super().fence()

    async def stop(self) -> None:
        """Stop the hosted primaries and replicas, and then this host actor.

        In this order, the primaries can still release their leases.
        """
        await self.guest_supervisor.stop()
        await super().stop()
        await self.process_context.stop()

    @property
    def _capacity(self) -> int:
        """How many guests fit. While sleep makes no room, the running primaries count, so that the registry evicts."""
        primaries = self.guest_supervisor.primary_count
        dormant = len(self._sleep.sleepers) + len(self.guest_supervisor.unopened)
        awake = primaries - dormant if self._sleep.is_stuck else 0
        max_awake = min(hosts.max_running_guests(self._open_capacity, awake), self._max_running)
        return hosts.max_guests_of_host(max_awake, primaries - awake)

    def _apply_memory_budget(self) -> None:
        """Run fewer guests while their buffers exceed the budget."""
        buffer_bytes = self._activity.buffer_bytes
        if buffer_bytes > TOTAL_GUEST_BUFFER_BUDGET_BYTES:  # act only on an exact count
            buffer_bytes = sum(one.memory_bytes for one in self.guest_supervisor.running_guests())
        self._max_running = hosts.max_running_guests(self._open_capacity)
        if buffer_bytes > TOTAL_GUEST_BUFFER_BUDGET_BYTES:
            fitting = len(self._sleep.running) * TOTAL_GUEST_BUFFER_BUDGET_BYTES // buffer_bytes
            self._max_running = max(1, min(self._max_running, fitting))
        self._sleep.set_limit(self._max_running)

    def _running_primaries(self) -> Iterator[Primary]:
        return (one for one in self.guest_supervisor.running_guests() if isinstance(one, Primary))

    async def _refresh_statuses_periodically(self) -> None:
        while True:
            await asyncio.sleep(limits.METRICS_SECONDS)
            await self._status_monitor.refresh_due_guest_statuses(self._activity.active_guests)
            self._sleepers_bytes = self._sleep.sleepers.database_bytes
            self._activity.find_quiet_guests()

    async def _release_memory_periodically(self) -> None:
        """Periodically return the memory of stopped and sleeping guests to the operating system.

        glibc keeps freed memory in the arena of the thread that allocated it. The next primary or replica may
        use another arena.
        """
        closed = 0
        while True:
            await asyncio.sleep(_MEMORY_RELEASE_INTERVAL_SECONDS)
            if closed != (count := self.guest_supervisor.stopped_guest_count + self._sleep.sleep_count):
                closed = count
                await threads.run_in_thread(machine.current_machine.release_free_heap_pages)
