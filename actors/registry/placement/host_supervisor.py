"""Keeps one host running, with the guests that the catalogue assigns to it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raylite.actors.host.host import Host
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.placement.versions import MessageVersionCounter
from raylite.actors.registry.supervision import restarts
from raylite.actors.registry.supervision.liveness import FailureDetector
from raylite.actors.service.service import SpawnTaskCallback
from raylite.policies.failover import NodeState
from raylite.policies.placement.hosts import HostActorOccupancy
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.health import Trouble
from raylite.protocol.hosting import (
    HostActorAssignments,
    HostActorLoadReport,
    HostGroup,
    PrimaryOrReplicaConfig,
)
from raylite.protocol.restarts import RestartCause
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster

HOST_REPORT_LONG_POLL_SECONDS: Final = 1.0
"""Duration of one long poll for a host's report."""
_HOST_PROBE_INTERVAL_SECONDS: Final = 0.25
"""Interval between polls of a host whose report is overdue. Ray takes up to 2 s to fail a call to a dead process."""
_HOST_REPORT_OVERDUE_SECONDS: Final = 1.0
"""Time by which a host's report may be late before the host gets no new guests."""
_HOST_SUSPECTED_AFTER_SECONDS: Final = 3.0
"""Time for which a host's report may be overdue before the host is suspected of having failed.

Polls add load, so they then slow to one a second.
"""
_ACTOR_ASSIGNMENT_TIMEOUT_SECONDS: Final = 1.0
"""Time to wait for a host to start or stop its guests as assigned. A slower host applies the change later."""


@dataclass(frozen=True, slots=True)
class HostSupervisorDependencies:
    """The dependencies and callbacks that all `HostSupervisor` objects share.

    Attributes:
        on_host_report: Called with each load report from a host actor.
        get_actors_that_failed_to_close: Returns a host actor's primaries and replicas that cannot be closed for now.
        on_host_capacity_change: Called when a host actor may have gained a free slot.
    """

    cluster: Cluster
    databases: DatabaseEntryStore
    message_version_counter: MessageVersionCounter
    follower_node_monitor: FollowerNodeMonitor
    failure_detector: FailureDetector
    locations: ActorLocations
    spawn_task: SpawnTaskCallback
    on_host_report: Callable[[HostSupervisor, HostActorLoadReport], None]
    get_actors_that_failed_to_close: Callable[[str], tuple[str, ...]]
    on_host_capacity_change: Callable[[], None]


class HostSupervisor:
    """Keeps one host actor running, with its guests: the primaries and replicas that share its process.

    Guests are not supervised individually, because an idle guest sends nothing.

    Attributes:
        is_retiring: Whether the host actor is empty and about to be killed.
        max_hosted_actors: How many guests fit according to the last report, or 0 before the first.
        busiest_actor_query_rates: The busiest guests in the last report, with their queries per second.
        troubles: The primaries that could not serve at the last report.
        stuck_actors: The guests that cannot be stopped, for which the process is about to be replaced.
        has_applied_full_assignments: Whether the host actor has applied a complete list of its guests from
            this registry.
    """

    def __init__(
        self, name: str, node: str, context: HostSupervisorDependencies, *, is_running: bool = False
    ) -> None:
        self.group = HostGroup.of_host(name)
        self.name = name
        self.region = self.group.region
        self._dependencies = context
        self.node = node
        self.is_retiring = False
        self.max_hosted_actors = 0
        self.stuck_actors: tuple[str, ...] = ()
        self.has_applied_full_assignments = False
        self.busiest_actor_query_rates: tuple[tuple[str, float], ...] = ()
        self.troubles: dict[str, Trouble] = {}
        self._cluster = context.cluster
        self._awake = context.databases.awake_databases
        self._is_responding = self._is_synced = False
        self._sync_request_id = 0
        self._sync_needed = asyncio.Event()
        self._replacement_lock = asyncio.Lock()
        self._may_have_moved = asyncio.Event()
        self._stop_event = asyncio.Event()
        self._start_requested = asyncio.Event()
        if is_running:
            self._start_requested.set()
        context.spawn_task(self._run())

    @property
    def node(self) -> str:
        """The node on which the host actor runs or should start, or ""."""
        return self._dependencies.locations.nodes.get(self.name, "")

    @node.setter
    def node(self, node: str) -> None:
        self._dependencies.locations.nodes[self.name] = node

    @property
    def is_lost(self) -> bool:
        return self._dependencies.locations.is_lost(self.name)

    @property
    def is_draining(self) -> bool:
        """Whether the host actor runs on a draining node, and its guests have another node to move to."""
        monitor = self._dependencies.follower_node_monitor
        return self.node in monitor.draining_node_ids and monitor.has_node_in(self.group.allowed_regions)

    @property
    def is_about_to_stop(self) -> bool:
        """Whether the host process is about to end, and so takes no new primaries or replicas."""
        return bool(self.stuck_actors) or self.is_draining or self.is_lost or self.is_retiring

    @property
    def is_available(self) -> bool:
        return self._is_responding and self._is_synced and not self.is_about_to_stop

    async def _run(self) -> None:
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(work)
                for work in (self._start_and_locate(), self._supervise(), self._run_assignment_sync())
            ]
            await self._stop_event.wait()
            for task in tasks:
                task.cancel()

    async def stop(self) -> None:
        """Kill the host actor and stop supervising it. If that fails, raise an `Error` and keep supervising."""
        async with self._replacement_lock:
            await self._dependencies.databases.catalogue.check_lease()
            await self._cluster.kill_actor(self.name)
            self._stop_event.set()

    @property
    def actor_count_and_capacity(self) -> HostActorOccupancy:
        """How many primaries and replicas the host actor has and can hold, for placement decisions.

        The capacity is given as 0 while the host actor is unavailable for new ones.
        """
        return HostActorOccupancy(
            self.name,
            self.node,
            self._awake.used_and_reserved_slot_count(self.name),
            self.max_hosted_actors if self.is_available else 0,
        )

    # Assignments

    async def send_actor_assignments(
        self, start: tuple[PrimaryOrReplicaConfig, ...] = (), stop: tuple[str, ...] = ()
    ) -> None:
        """Tell the host actor which primaries and replicas to start and stop. Never raises.

        If the request fails, the host actor is later sent the complete list of its assignments.
        """
        if self.is_lost:
            self._request_assignment_sync()
            return
        change = HostActorAssignments(self._dependencies.message_version_counter.next_version(), start, stop)
        done = asyncio.Event()

        async def send() -> None:
            try:
                await self._cluster.actor_proxy(Host, self.name).apply_guest_assignments(change)
            except Error:
                self._request_assignment_sync()
            done.set()

        self._dependencies.spawn_task(send())
        try:
            async with asyncio.timeout(_ACTOR_ASSIGNMENT_TIMEOUT_SECONDS):
                await done.wait()
        except TimeoutError:
            if stop:  # if the database returned here first, the host would keep the old guest
                self._request_assignment_sync()

    def _request_assignment_sync(self) -> None:
        self._is_synced = False
        self._sync_needed.set()

    async def _run_assignment_sync(self) -> None:
        while True:
            await self._sync_needed.wait()
            self._sync_needed.clear()
            request = self._sync_request_id
            try:
                # A deposed registry must not fill a restarted host with the guests of an earlier catalogue.
                await self._dependencies.databases.catalogue.check_lease()
                version = self._dependencies.message_version_counter.next_version()
                guests = self._awake.actor_configs_for_host(self.name)
                host = self._cluster.actor_proxy(Host, self.name)
                await host.apply_guest_assignments(HostActorAssignments(version, guests, (), True, request))
            except Error:
                self._sync_needed.set()
                await asyncio.sleep(_HOST_PROBE_INTERVAL_SECONDS)
            else:
                self._is_synced = not self._sync_needed.is_set()
                self.has_applied_full_assignments = True
                self._dependencies.on_host_capacity_change()

    # Supervision

    async def refresh_load_report(self) -> None:
        """Fetch and handle the host actor's load report without waiting for the next poll. Never raises."""
        with contextlib.suppress(Error):
            host = self._cluster.actor_proxy(Host, self.name, seconds=limits.LIVENESS_CHECK_TIMEOUT_SECONDS)
            self._handle_load_report(
                await host.report(0.0, self._dependencies.get_actors_that_failed_to_close(self.name))
            )

    async def refresh_host_node(self) -> None:
        """Set `node` to the node on which Ray runs the host actor. Raises an `Error` if the lookup fails."""
        self.node = (await self._cluster.actor_process_state(self.name)).node or self.node

    async def replace_host(self, *, elsewhere: bool = False) -> None:
        """Kill the host actor and start a new one, on the same node unless `elsewhere` is set.

        On the same node, its primaries and replicas keep their files. Raises an `Error` if this registry has
        no lease, or if a request to the cluster fails.
        """
        async with self._replacement_lock:
            # It may be the registry that is cut off.
            await self._dependencies.databases.catalogue.check_lease()
            self._is_responding = False
            await self._cluster.kill_actor(self.name)
            node, avoid = ("", self.node) if elsewhere else (self.node, "")
            await self._cluster.start_host(self.name, self.region, node, avoid, strictly=elsewhere)

    async def _start_and_locate(self) -> None:
        """Make the requests that need Ray's head, for which reports and assignments must not wait."""
        if not self._start_requested.is_set():
            with contextlib.suppress(Error):  # `_wait_for_next_load_report` tries again
                await self._cluster.start_host(self.name, self.region, self.node)
        self._start_requested.set()
        while True:
            await self._may_have_moved.wait()
            self._may_have_moved.clear()
            with contextlib.suppress(Error):
                await self.refresh_host_node()

    async def _supervise(self) -> None:
        await self._start_requested.wait()
        self._request_assignment_sync()  # an earlier registry may have left changes unsent
        while True:
            report = await self._wait_for_next_load_report()
            is_back = not self._is_responding
            self._handle_load_report(report)
            if is_back or report.full_list_request_id:
                self._may_have_moved.set()

    def _handle_load_report(self, report: HostActorLoadReport) -> None:
        self.max_hosted_actors = report.max_hosted_actors
        self.busiest_actor_query_rates = report.busiest_actor_query_rates
        self.troubles = report.troubles
        self._is_responding = True
        if report.full_list_request_id:
            self._sync_request_id = report.full_list_request_id
            self._sync_needed.set()
        self._dependencies.on_host_report(self, report)
        self._dependencies.on_host_capacity_change()

    async def _wait_for_next_load_report(self) -> HostActorLoadReport:
        """Poll the host actor until it returns a load report. Replace the actor meanwhile if it has failed."""
        arrived: asyncio.Future[HostActorLoadReport] = asyncio.get_running_loop().create_future()
        polling = asyncio.create_task(self._poll_for_load_report(arrived))
        try:
            await asyncio.wait(
                [arrived], timeout=HOST_REPORT_LONG_POLL_SECONDS + _HOST_REPORT_OVERDUE_SECONDS
            )
            while not arrived.done():
                self._is_responding = False
                await asyncio.wait([arrived], timeout=_HOST_SUSPECTED_AFTER_SECONDS)
                with contextlib.suppress(Error):
                    await self._replace_if_failed(arrived)
        finally:
            polling.cancel()
        return arrived.result()

    async def _poll_for_load_report(self, arrived: asyncio.Future[HostActorLoadReport]) -> None:
        async def ask(seconds: float) -> None:
            with contextlib.suppress(Error):
                host = self._cluster.actor_proxy(Host, self.name, seconds=limits.ACTOR_START_TIMEOUT_SECONDS)
                report = await host.report(
                    seconds, self._dependencies.get_actors_that_failed_to_close(self.name)
                )
                if not arrived.done():
                    arrived.set_result(report)

        seconds = HOST_REPORT_LONG_POLL_SECONDS if self._is_responding else 0.0
        eager_until = boottime() + seconds + _HOST_REPORT_OVERDUE_SECONDS + _HOST_SUSPECTED_AFTER_SECONDS
        while True:
            self._dependencies.spawn_task(ask(seconds))
            await asyncio.sleep(
                seconds + _HOST_PROBE_INTERVAL_SECONDS
                if boottime() < eager_until
                else HOST_REPORT_LONG_POLL_SECONDS
            )
            seconds = 0.0

    async def _replace_if_failed(self, arrived: asyncio.Future[HostActorLoadReport]) -> None:
        failure = await self._dependencies.failure_detector.wait_for_failure_or_recovery(
            self.name, lambda: asyncio.shield(arrived)
        )
        if failure is None or self.is_retiring:
            return
        self.node = failure.process_state.node or self.node
        if failure.cause is RestartCause.CRASH:  # no actor has the name
            async with self._replacement_lock:
                await self._cluster.start_host(self.name, self.region, self.node)
        elif not failure.is_node_lost or self._has_stranded_guests():
            log.write_log_event(log.LogEvent("state", f"replacing {self.name}, which does not respond"))
            await self.replace_host(elsewhere=failure.is_node_lost)
            restarts.report_actor_restart(self.name, failure.cause)
            self._dependencies.failure_detector.record_actor_replacement(self.name)

    def _has_stranded_guests(self) -> bool:
        """Return whether the node is lost, and the failover has found no room for some guests."""
        is_lost = self._dependencies.locations.state_of(self.name) is NodeState.LOST
        return is_lost and bool(self._awake.actors_assigned_to_host(self.name))
