"""Keeps one host running, with the guests that the catalogue assigns to it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from dataclasses import dataclass
from itertools import starmap
from typing import Final

from raylite.actors.host.host import Host
from raylite.actors.registry.catalogue.awake import AwakeDatabases, primary_or_replica_config
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.placement.supervisor import Supervision, Supervisor
from raylite.actors.registry.placement.versions import MessageVersionCounter
from raylite.actors.registry.supervision.liveness import ActorFailure
from raylite.policies.failover import NodeState
from raylite.policies.placement.actors import Wish, host_wish
from raylite.policies.placement.hosts import HostActorOccupancy, max_guests_of_host
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.health import Fault, Trouble
from raylite.protocol.hosting import (
    GUESTS_PER_MESSAGE,
    GuestListPage,
    HostActorAssignments,
    HostGroup,
    PrimaryOrReplicaConfig,
    ProcessReport,
)
from raylite.protocol.restarts import RestartCause

_SYNC_RETRY_SECONDS: Final = 0.25
_ACTOR_ASSIGNMENT_TIMEOUT_SECONDS: Final = 1.0
"""Time to wait for a host to start or stop its guests as assigned. A slower host applies the change later."""


@dataclass(frozen=True, slots=True)
class HostSupervisorDependencies:
    """What all `HostSupervisor` objects share. `on_capacity_change` is called when a host may have gained a slot."""

    supervision: Supervision
    awake: AwakeDatabases
    versions: MessageVersionCounter
    node_monitor: FollowerNodeMonitor
    on_capacity_change: Callable[[], None]


class HostSupervisor(Supervisor):
    """Supervises a host, and tells it which guests to run. An idle guest sends nothing, so it is not supervised.

    Attributes:
        is_retiring: Whether the host actor is empty and about to be killed.
        stuck_actors: The guests that cannot be stopped, for which the process is about to be replaced.
        has_applied_full_assignments: Whether the host actor has applied a complete list of its guests from
            this registry.
    """

    def __init__(
        self, name: str, node: str, context: HostSupervisorDependencies, *, is_running: bool = False
    ) -> None:
        super().__init__(name, context.supervision, self._restart_host)
        self.group = HostGroup.of_host(name)
        self._dependencies = context
        self._locations.nodes[name] = node
        self.is_retiring = False
        self.stuck_actors: tuple[str, ...] = ()
        self.has_applied_full_assignments = False
        self._cluster = context.supervision.cluster
        self._awake = context.awake
        self._was_running = is_running
        self._is_synced = False
        self._sync_request_id = self._incoming_primaries = 0
        self._sync_needed = asyncio.Event()
        self._replacement_lock = asyncio.Lock()

    @property
    def max_hosted_actors(self) -> int:
        """How many guests fit according to the last report, or 0 before the first."""
        if self.report is None:
            return 0
        return max(
            self.report.max_hosted_actors,
            max_guests_of_host(self.report.max_hosted_actors, self._incoming_primaries),
        )

    @contextlib.contextmanager
    def expect_unopened_primary(self) -> Generator[None]:
        """Count the capacity that such a guest adds, until the host has reported it."""
        self._incoming_primaries += 1
        try:
            yield
        finally:
            self._incoming_primaries -= 1

    @property
    def is_lost(self) -> bool:
        return self._locations.is_lost(self.name)

    @property
    def guests_to_move(self) -> list[str]:
        """The guests that must leave if this host has failed. A cut-off region's replicas stay, and serve it."""
        keeps_replicas = self._locations.is_lost_with_region(self.name)
        guests = self._awake.actors_assigned_to_host(self.name)
        return [one for one in guests if not (keeps_replicas and one.startswith("replica:"))]

    @property
    def _is_silent(self) -> bool:
        return self.is_lost or self.fault == Trouble(Fault.SILENT)

    @property
    def is_down(self) -> bool:
        """Whether the host serves no client. One that is only cut off from the registry still does."""
        state = self._locations.state_of(self.name)
        return state is NodeState.LOST or (state is not NodeState.CUT_OFF and self._is_silent)

    @property
    def is_out_of_order(self) -> bool:
        """Whether the host is silent or keeps crashing, so that a move cannot ask it anything."""
        return self.is_lost or self.fault is not None

    @property
    def is_stray(self) -> bool:
        """Whether a restart has put the host outside its region."""
        node = self._locations.live_node_of(self.name)
        return node is not None and node.region != self.group.region

    @property
    def is_draining(self) -> bool:
        """Whether the host actor runs on a draining node, and its guests have another node to move to."""
        monitor = self._dependencies.node_monitor
        return self.node in monitor.draining_node_ids and monitor.has_node_in(self.group.allowed_regions)

    @property
    def is_about_to_stop(self) -> bool:
        """Whether the host process is about to end, and so takes no new primaries or replicas."""
        return bool(self.stuck_actors) or self.is_draining or self._is_silent or self.is_retiring

    @property
    def is_available(self) -> bool:
        return self.is_responding and self._is_synced and not self.is_about_to_stop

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
        self,
        start: tuple[PrimaryOrReplicaConfig, ...] = (),
        stop: tuple[str, ...] = (),
        *,
        is_awaited: bool = True,
    ) -> None:
        """Tell the host actor which primaries and replicas to start and stop. Never raises.

        If the request fails, the host actor is later sent the complete list of its assignments.
        """
        if self._is_silent:
            self._request_assignment_sync()
            return
        change = HostActorAssignments(self._dependencies.versions.next_version(), start, stop, is_awaited)
        done = asyncio.Event()

        async def send() -> None:
            try:
                await self._cluster.actor_proxy(Host, self.name).apply_guest_assignments(change)
            except Error:
                self._request_assignment_sync()
            done.set()

        self._supervision.spawn(send())
        try:
            async with asyncio.timeout(_ACTOR_ASSIGNMENT_TIMEOUT_SECONDS):
                await done.wait()
        except TimeoutError:
            if stop:  # if the database returned here first, the host would keep the old guest
                self._request_assignment_sync()

    @contextlib.asynccontextmanager
    async def release_dormant_guests(self, actors: Sequence[str]) -> AsyncGenerator[Sequence[str]]:
        """Yield the primaries that `Host.release_dormant_guests` closes. The block commits their move.

        If that fails, or the host does not respond, its next complete list gives them back.
        """
        host = self._cluster.actor_proxy(Host, self.name)
        try:
            release = host.release_dormant_guests(self._dependencies.versions.next_version(), tuple(actors))
            yield await self._locations.unless_lost(self.name, release)
        except BaseException:
            self._request_assignment_sync()
            raise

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
                await self._supervision.check_lease()
                await self._send_complete_list(request)
            except Error:
                self._sync_needed.set()
                await asyncio.sleep(_SYNC_RETRY_SECONDS)
            else:
                self._is_synced = not self._sync_needed.is_set()
                self.has_applied_full_assignments = True
                self._dependencies.on_capacity_change()

    async def _send_complete_list(self, request_id: int) -> None:
        version = self._dependencies.versions.next_version()
        guests = self._awake.guests_of_host(self.name)
        host = self._cluster.actor_proxy(Host, self.name)
        for number, start in enumerate(range(0, max(len(guests), 1), GUESTS_PER_MESSAGE)):
            end = start + GUESTS_PER_MESSAGE
            configs = tuple(starmap(primary_or_replica_config, guests[start:end]))
            await host.apply_guest_list(
                GuestListPage(version, configs, request_id, number, end >= len(guests))
            )

    # Supervision

    async def _supervise(self) -> None:
        if not self._was_running:
            with contextlib.suppress(Error):  # the examination of the silent host tries again
                await self._cluster.start_process(self.name, host_wish(self.name, self.node))
        self._request_assignment_sync()  # an earlier registry may have left changes unsent
        async with asyncio.TaskGroup() as group:
            group.create_task(self._run_assignment_sync())
            await super()._supervise()

    def _accept(self, report: ProcessReport) -> None:
        if report.full_list_request_id:
            self._sync_request_id = report.full_list_request_id
            self._sync_needed.set()
        super()._accept(report)
        self._dependencies.on_capacity_change()

    async def refresh_load_report(self) -> None:
        """Fetch and handle the host actor's load report without waiting for the next poll. Never raises."""
        with contextlib.suppress(Error):
            report = await self._fetch_report(0.0, limits.LIVENESS_CHECK_TIMEOUT_SECONDS)
            if not self.has_ended.is_set():
                self._accept(report)

    async def stop(self) -> None:
        """Kill the host actor and stop supervising it. If that fails, raise an `Error` and keep supervising."""
        async with self._replacement_lock:
            await self._supervision.check_lease()
            await self._cluster.kill_actor(self.name)
            self._supervision.forget(self.name)

    async def replace_host(self) -> None:
        """Kill the host actor and start a new one. If its node works, it starts there, and its guests keep their files.

        Raises an `Error` if this registry has no lease, or if a request to the cluster fails.
        """
        async with self._replacement_lock:
            await self._supervision.check_lease()
            self.is_responding = False
            await self._cluster.kill_actor(self.name)
            await self._cluster.start_process(self.name, self._wish)

    @property
    def _wish(self) -> Wish:
        return self._locations.informed(host_wish(self.name, "" if self.is_lost else self.node))

    async def _restart_host(self, _: Supervisor, failure: ActorFailure) -> bool:
        # A host leaves a lost node only with the guests for which the failover has found no room.
        if self.is_retiring or (self.is_lost and not self.guests_to_move):
            return False
        if failure.cause is RestartCause.CRASH:  # no actor has the name
            async with self._replacement_lock:
                await self._cluster.start_process(self.name, self._wish)
        else:
            await self.replace_host()
        return True
