"""Watches the processes that run databases: hosts, and dedicated primaries and replicas.

A wrong verdict loses no data, because epochs fence a process that returns (docs/internals/failover.md).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from raylite.actors.process import DatabaseProcess
from raylite.actors.registry.catalogue.awake import primary_config
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.registry.supervision import restarts
from raylite.actors.registry.supervision.liveness import ActorFailure, FailureDetector
from raylite.actors.service.service import ActorService
from raylite.policies.backoff import Backoff
from raylite.policies.failover import CRASH_LOOP_RESTARTS, NodeState, judge_process
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry, DatabaseState
from raylite.protocol.errors import Error
from raylite.protocol.health import Fault, Trouble
from raylite.protocol.hosting import ProcessReport
from raylite.protocol.restarts import RestartCause
from raylite.protocol.system import PrimaryConfig, database_of_actor
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.cluster import Cluster

REPORT_LONG_POLL_SECONDS: Final = 1.0
_PROBE_INTERVAL_SECONDS: Final = 0.25
"""Interval between polls of a process whose report is overdue. Ray takes up to 2 s to fail a call to a dead one."""
_REPORT_OVERDUE_SECONDS: Final = 1.0
"""Time by which a host's report may be late before the host gets no new guests."""
_SUSPECTED_AFTER_SECONDS: Final = 3.0
"""Time for which a report may be overdue before its process is examined. Polls add load, so they then slow down."""
_MAX_CONCURRENT_EXAMINATIONS: Final = 256

Restart = Callable[["Supervisor", ActorFailure], Awaitable[bool]]
"""Gives the supervisor's actor a new process, and returns whether it has done so."""


class Supervision:
    """The supervisors by actor name, and what they share.

    Attributes:
        on_report: Called with each report.
        actors_to_leave_out: Returns the idle primaries and replicas that a process should not list for now.
    """

    def __init__(
        self,
        cluster: Cluster,
        detector: FailureDetector,
        locations: ActorLocations,
        check_lease: Callable[[], Awaitable[None]],
        queue: WorkQueue,
        on_report: Callable[[str, ProcessReport], None],
        actors_to_leave_out: Callable[[str], tuple[str, ...]],
        find_awake_database: Callable[[str], DatabaseEntry | None],
    ) -> None:
        self.find_awake_database = find_awake_database
        self.cluster = cluster
        self.detector = detector
        self.locations = locations
        self.check_lease = check_lease
        self.spawn = queue.spawn
        self.on_report = on_report
        self.actors_to_leave_out = actors_to_leave_out
        self.supervisors: dict[str, Supervisor] = {}
        self.examinations = queue.lane(
            "{} could not be restarted", self._examine, _MAX_CONCURRENT_EXAMINATIONS, Backoff(3.0, 3.0)
        )

    async def _examine(self, name: str) -> None:
        if supervisor := self.supervisors.get(name):
            await supervisor.restart_if_failed()

    def forget(self, name: str) -> None:
        """Stop supervising an actor, if it is supervised."""
        if supervisor := self.supervisors.pop(name, None):
            supervisor.has_ended.set()
        self.locations.nodes.pop(name, None)


class Supervisor:
    """Polls one process for its report, and has it restarted if it is dead or hangs. `Supervision.forget` ends that.

    Attributes:
        report: The last report, or None before the first.
        is_responding: Whether the reports arrive in time.
    """

    def __init__(self, name: str, supervision: Supervision, restart: Restart) -> None:
        self.name = name
        self._supervision = supervision
        self._locations = supervision.locations
        self._restart = restart
        self.report: ProcessReport | None = None
        self.is_responding = False
        self.has_ended = asyncio.Event()
        self._is_locating = False
        self._silent_seconds = 0.0
        self._restart_times: deque[float] = deque(maxlen=CRASH_LOOP_RESTARTS)
        self._stopped_since = 0.0
        supervision.supervisors[name] = self
        supervision.spawn(self._run())

    @property
    def node(self) -> str:
        """The node on which the actor runs or should start, or ""."""
        return self._locations.nodes.get(self.name, "")

    @property
    def fault(self) -> Trouble | None:
        """Why the process cannot run any database, although its node works."""
        if not self._locations.watch.states:
            return None
        ages = [boottime() - at for at in self._restart_times]
        return judge_process(self._silent_seconds, ages, has_responded=self.report is not None)

    def trouble_of(self, primary: str) -> Trouble | None:
        """Return why one of the process's primaries cannot serve. A silent process may still hold evidence."""
        own = self.report.troubles.get(primary) if self.report else None
        return own if own and own.fault is Fault.BLOCKED else self.fault or own

    async def _run(self) -> None:
        async with asyncio.TaskGroup() as group:
            work = group.create_task(self._supervise())
            await self.has_ended.wait()
            work.cancel()

    async def _supervise(self) -> None:
        while True:
            arrived: asyncio.Future[ProcessReport] = asyncio.get_running_loop().create_future()
            polling = asyncio.create_task(self._poll(arrived))
            try:
                await asyncio.wait([arrived], timeout=REPORT_LONG_POLL_SECONDS + _REPORT_OVERDUE_SECONDS)
                while not arrived.done():
                    self.is_responding = False
                    if not (await asyncio.wait([arrived], timeout=_SUSPECTED_AFTER_SECONDS))[0]:
                        self._supervision.examinations.add(self.name)
            finally:
                polling.cancel()
            self._accept(arrived.result())

    async def _fetch_report(self, seconds: float, timeout_seconds: float) -> ProcessReport:
        actor = self._supervision.cluster.actor_proxy(ActorService, self.name, seconds=timeout_seconds)
        return await actor.report(seconds, self._supervision.actors_to_leave_out(self.name))

    async def _poll(self, arrived: asyncio.Future[ProcessReport]) -> None:
        async def ask(seconds: float) -> None:
            with contextlib.suppress(Error):
                report = await self._fetch_report(seconds, limits.ACTOR_START_TIMEOUT_SECONDS)
                if not arrived.done():
                    arrived.set_result(report)

        seconds = REPORT_LONG_POLL_SECONDS if self.is_responding else 0.0
        eager_until = boottime() + seconds + _REPORT_OVERDUE_SECONDS + _SUSPECTED_AFTER_SECONDS
        while True:
            self._supervision.spawn(ask(seconds))
            pause = _PROBE_INTERVAL_SECONDS if boottime() < eager_until else REPORT_LONG_POLL_SECONDS
            await asyncio.sleep(seconds + pause)
            seconds = 0.0
            if not self._is_locating and (not self.node or self._locations.is_lost(self.name)):
                self._supervision.spawn(self._locate())
            # Only the intended pause counts, because the registry itself may have stalled.
            is_to_blame = self._locations.watch.has_quorum and not self._locations.is_lost(self.name)
            self._silent_seconds = self._silent_seconds + pause if is_to_blame else 0.0

    async def _locate(self) -> None:
        """Ask Ray where a silent process runs. It may have started, or restarted, on a node that is lost by now."""
        self._is_locating = True
        with contextlib.suppress(Error):
            node = (await self._supervision.cluster.actor_process_state(self.name)).node
            if node and not self.has_ended.is_set():
                self._locations.nodes[self.name] = node
        self._is_locating = False

    def _accept(self, report: ProcessReport) -> None:
        if self.report and self.report.started_at != report.started_at:
            self._restart_times.append(boottime())
        self.report, self.is_responding, self._silent_seconds = report, True, 0.0
        self._locations.nodes[self.name] = report.node
        self._stopped_since = (self._stopped_since or boottime()) if report.has_stopped else 0.0
        if self._has_long_stopped:
            self._supervision.examinations.add(self.name)
        if report.primaries_to_confirm:
            self._supervision.spawn(self._confirm_primaries(report.primaries_to_confirm))
        self._supervision.on_report(self.name, report)

    async def _confirm_primaries(self, actors: Mapping[int, str]) -> None:
        with contextlib.suppress(Error):  # the next report asks again
            await self._supervision.check_lease()
            configs = {number: self._find_assigned_primary(actor) for number, actor in actors.items()}
            await self._supervision.cluster.actor_proxy(DatabaseProcess, self.name).confirm_primaries(configs)

    def _find_assigned_primary(self, actor: str) -> PrimaryConfig | None:
        entry = self._supervision.find_awake_database(database_of_actor(actor))
        if entry and entry.state is DatabaseState.ACTIVE and entry.primary_process == self.name:
            return primary_config(entry)
        return None

    @property
    def _has_long_stopped(self) -> bool:
        """A primary stops for a move or a hibernation, which an earlier registry may have left unfinished."""
        return 0 < self._stopped_since < boottime() - 2 * self._locations.watch.lease_seconds

    async def restart_if_failed(self) -> None:
        """Wait until the process responds or has failed, and restart it in that case. Raises without Ray's head."""

        async def is_well() -> bool:
            return self.is_responding or self.has_ended.is_set()

        supervision = self._supervision
        failure: ActorFailure | None = None
        if self._has_long_stopped and self.is_responding:
            failure = ActorFailure(
                RestartCause.HUNG, await supervision.cluster.actor_process_state(self.name)
            )
        elif not await is_well():
            failure = await supervision.detector.wait_for_failure_or_recovery(self.name, is_well)
        if failure is None or self.has_ended.is_set():
            return
        self._locations.nodes[self.name] = failure.process_state.node or self.node
        if failure.is_node_lost and self._locations.state_of(self.name) is not NodeState.LOST:
            return  # others may reach the node, or it is only slow
        await supervision.check_lease()  # it may be the registry that is cut off
        if await self._restart(self, failure):
            self.is_responding, self._stopped_since = False, 0.0
            if self._locations.is_lost(self.name):
                self._locations.nodes[self.name] = ""
            detail = "the actor had no process" if failure.cause is RestartCause.CRASH else ""
            restarts.report_actor_restart(self.name, failure.cause, detail)
            supervision.detector.record_actor_replacement(self.name)
