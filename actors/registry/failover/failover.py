"""Collects the reports for `decide_failover`, and has its decisions carried out (docs/internals/failover.md)."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Mapping
from typing import Final

from raylite.actors.registry.catalogue.awake import ENTRIES_PER_TURN, primary_config, region_of_replica
from raylite.actors.registry.catalogue.databases import DatabaseEntryStore
from raylite.actors.registry.placement.hosts import Destination, HostPool
from raylite.actors.registry.placement.moves import DatabaseMover, in_batches
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.actors.registry.placement.supervisor import Supervision
from raylite.policies.backoff import Backoff
from raylite.policies.failover import (
    PROCESS_FAULTS,
    SLOW_STARTS,
    SUSPECT_DATABASE_SECONDS,
    Decision,
    NodeState,
    PrimaryReport,
    Urgency,
    decide_failover,
)
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Unreachable
from raylite.protocol.health import Fault, Readiness, Trouble
from raylite.protocol.hosting import is_primary_or_replica
from raylite.protocol.lru import BoundedStringKeyCache
from raylite.protocol.system import database_of_actor, primary_actor_name
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.work_queue import WorkQueue

_CHECK_SECONDS: Final = 0.5
_MAX_CONCURRENT_FAILOVERS: Final = 256
_MAX_CONCURRENT_FILE_SEARCHES: Final = 2
"""Limit on the downloading primaries for which every node is asked whether it has the file.

After the loss of a region there are hundreds, and the questions would take the CPUs that their downloads need.
"""
_MAX_CONCURRENT_PROCESS_STARTS: Final = 8
_MAX_SUSPECT_DATABASES: Final = 16_384


class Failover:
    """Moves the primaries that cannot serve into hosts that already run. Only isolated ones wait for Ray's head."""

    def __init__(
        self,
        databases: DatabaseEntryStore,
        supervision: Supervision,
        hosts: HostPool,
        reconciler: DatabaseActorReconciler,
        mover: DatabaseMover,
        publisher: RoutePublisher,
        queue: WorkQueue,
    ) -> None:
        self._databases = databases
        self._supervisors = supervision.supervisors
        self._locations = supervision.locations
        self._watch = supervision.locations.watch
        self._hosts = hosts
        self._reconciler = reconciler
        self._mover = mover
        self._publisher = publisher
        self._failing_since: dict[tuple[str, str], float] = {}
        self._left_failing_process = BoundedStringKeyCache[tuple[str, float]](_MAX_SUSPECT_DATABASES)
        self._process_starts = asyncio.Semaphore(_MAX_CONCURRENT_PROCESS_STARTS)
        failure, limit = "database {!r} could not fail over", _MAX_CONCURRENT_FAILOVERS
        self._lanes = {
            Urgency.LOST: queue.lane(failure, self._leave_lost_node, limit, Backoff(0.25, 2.0)),
            Urgency.FAULT: queue.lane(failure, self._leave_faulty_node, limit, Backoff(0.5, 10.0)),
        }
        self._failed_hosts = queue.lane(
            "the databases of {} could not fail over", self._leave_failed_host, limit, Backoff(0.25, 2.0)
        )
        self._file_searches = queue.lane(
            failure, self._leave_for_better_node, _MAX_CONCURRENT_FILE_SEARCHES, Backoff(10.0, 10.0)
        )
        self._replicas = queue.lane(
            "{} could not leave its node", self._move_replica, limit, Backoff(0.5, 10.0)
        )
        self._dead_hosts = queue.lane("{} could not be stopped", hosts.stop_if_empty, 4, Backoff(1.0, 10.0))

    async def run(self) -> None:
        """React to the reports until cancelled."""
        await self._hosts.wait_for_first_reports(_CHECK_SECONDS)
        while True:
            self._watch.changed.clear()
            self._locations.review_nodes()
            self._check()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_CHECK_SECONDS):
                    await self._watch.changed.wait()

    def _has_failed(self, process: str) -> bool:
        supervisor = self._supervisors.get(process)
        return self._locations.has_failed(process) or bool(supervisor and supervisor.fault)

    def _check(self) -> None:
        since, self._failing_since = self._failing_since, {}
        if not self._watch.has_quorum:
            return
        failed = [*filter(self._has_failed, self._locations.nodes | self._supervisors)]
        self._publisher.set_failed_replicas(frozenset(one for one in failed if one.startswith("replica:")))
        suspects = {(one, one) for one in failed if is_primary_or_replica(one)}
        for host in sorted({*failed}.intersection(self._hosts.host_names)):
            self._failing_since[host, host] = since.get((host, host), boottime())
            guests = self._databases.awake_databases.actors_assigned_to_host(host)
            if guests:
                self._failed_hosts.add(host)
            suspects.update(
                (one, host) for one in self._hosts[host].guests_to_move if one.startswith("replica:")
            )
            if not guests and self._locations.is_dead(host):  # on a silent node, it may return with its files
                self._dead_hosts.add(host)
        for name, supervisor in self._supervisors.items():
            suspects.update((one, name) for one in (supervisor.report.troubles if supervisor.report else ()))
        for actor, process in sorted(suspects):  # primaries first
            self._failing_since[actor, process] = since.get((actor, process), boottime())
            entry = self._databases.find_active_database(database_of_actor(actor))
            if actor.startswith("replica:"):
                self._replicas.add(actor)
            elif entry:
                self._schedule_failover(entry)

    def _schedule_failover(self, entry: DatabaseEntry) -> None:
        if decision := self._decide(entry, {}):
            lane = self._file_searches if self._only_lacks_file(entry) else self._lanes[decision.urgency]
            lane.add(entry.name)

    async def _leave_failed_host(self, name: str) -> None:
        """Move a failed host's primaries in batches, those in use first. The others then fail over one by one."""
        if name not in self._hosts.host_names:
            return
        host = self._hosts[name]
        # A region's nodes are not found lost at the same moment, so a primary may just have come from another host.
        reports = filter(None, (self._hosts[one].report for one in self._hosts.host_names))
        in_use = {actor for report in reports for actor in (*report.guests_in_use, *report.troubles)}
        decisions: dict[str, Decision] = {}

        async def choose_host(entry: DatabaseEntry) -> str:
            decision = self._decide(entry, None)
            # A primary that may still serve is checked, drained, and downloaded to its next node.
            if not (decision and decision.successor) or (
                decision.urgency is not Urgency.LOST and primary_actor_name(entry.name) in in_use
            ):
                return ""
            decisions[entry.name] = decision
            return self._hosts.destination(entry, decision.successor.host).host

        used, unused = list[str](), list[str]()
        for number, (entry, actor) in enumerate(self._databases.awake_databases.guests_of_host(name), 1):
            if number % ENTRIES_PER_TURN == 0:
                await asyncio.sleep(0)
            if actor != primary_actor_name(entry.name):
                continue
            if self._reconciler.has_only_hosted_primary(entry):
                (used if actor in in_use else unused).append(entry.name)
            else:
                self._schedule_failover(entry)
        for batch in (*in_batches(used), *in_batches(unused)):
            node, trouble = host.node, host.fault
            try:
                moved = await self._mover.move_together(host, batch, choose_host)
            finally:
                for entry in filter(None, map(self._databases.find_active_database, batch)):
                    if entry.primary_process == name:
                        self._schedule_failover(entry)
            if moved and trouble:
                self._locations.record_failure(node, moved[0].name)
            for entry in moved:
                self._record_failover(entry, node, trouble, entry.primary_process, decisions[entry.name])
            await asyncio.sleep(0)  # a batch that must still wait for its time has not yielded

    def _only_lacks_file(self, entry: DatabaseEntry) -> bool:
        return self._trouble(entry) == Trouble(Fault.REPLAYING) and not self._has_failed(
            entry.primary_process
        )

    def _trouble(self, entry: DatabaseEntry) -> Trouble | None:
        supervisor = self._supervisors.get(entry.primary_process)
        if supervisor is None:
            return None
        trouble = supervisor.trouble_of(primary_actor_name(entry.name))
        if trouble and trouble.fault in PROCESS_FAULTS:
            node, left_at = self._left_failing_process.get(entry.database_id, ("", -math.inf))
            if node != supervisor.node and boottime() - left_at < SUSPECT_DATABASE_SECONDS:
                return None
        return trouble

    def _decide(self, entry: DatabaseEntry, readiness: Mapping[str, Readiness] | None) -> Decision | None:
        """Decide among the nodes in `readiness`. With None, assume that the nodes of the replicas have the file."""
        actor, process = primary_actor_name(entry.name), entry.primary_process
        since = min(self._failing_since.get((one, process), math.inf) for one in (actor, process))
        if since == math.inf:
            return None
        report = PrimaryReport(
            self._locations.report_of(process),
            self._trouble(entry),
            boottime() - since,
            (readiness or {}).get(self._locations.node_of(entry, actor), Readiness.UNFIT),
            self._watch.can_commit(primary_config(entry).members),
        )
        return decide_failover(report, self._hosts.candidates(entry, readiness), self._watch.lease_seconds)

    async def _leave_lost_node(self, name: str) -> bool:
        entry = self._databases.find_active_database(name)
        decision = entry and self._decide(entry, None)
        return not (entry and decision and decision.urgency is Urgency.LOST) or await self._fail_over(
            entry, decision
        )

    async def _leave_faulty_node(self, name: str) -> bool:
        entry = self._databases.find_active_database(name)
        return entry is None or self._only_lacks_file(entry) or await self._leave_for_better_node(name)

    async def _leave_for_better_node(self, name: str) -> bool:
        entry = self._databases.find_active_database(name)
        if not (entry and self._decide(entry, {})):
            return True
        nodes = [node.id for node in await self._locations.healthy_nodes()]
        found = await asyncio.gather(
            *(self._hosts.ask_readiness(one, primary_config(entry)) for one in nodes)
        )
        decision = self._decide(entry, dict(zip(nodes, found, strict=True)))
        return not (decision and decision.urgency is Urgency.FAULT) or await self._fail_over(entry, decision)

    async def _fail_over(self, entry: DatabaseEntry, decision: Decision) -> bool:
        actor = primary_actor_name(entry.name)
        node, trouble = self._locations.node_of(entry, actor), self._trouble(entry)
        if decision.successor is None:
            if trouble and trouble.fault in SLOW_STARTS:
                return False
            raise Unreachable(actor, f"{decision.reason}, and no host on another node could serve it")
        if trouble:
            self._locations.record_failure(node, entry.name)
        has_process_failed = bool(trouble and trouble.fault in PROCESS_FAULTS)
        if has_process_failed:  # now, because the move raises if the database ends its next process too
            self._left_failing_process.put(entry.database_id, (node, boottime()))
        to = self._hosts.destination(entry, decision.successor.host)
        if not to.host:  # without the head, this fails while the old primary still runs
            await self._locations.look_up(actor)
        elif has_process_failed and not entry.is_hosted:
            new_process = Destination(node=self._hosts[to.host].node)  # it could end a host too
            to = new_process if await self._locations.is_head_up([new_process.node]) else to
        async with contextlib.nullcontext() if to.host else self._process_starts:
            has_moved = await self._mover.move(
                entry, actor, to, decision.urgency, lambda now: bool(self._decide(now, {}))
            )
        if has_moved:
            self._record_failover(entry, node, trouble, to.host or f"node {to.node[:8]}", decision)
        return has_moved

    def _record_failover(
        self, entry: DatabaseEntry, node: str, trouble: Trouble | None, target: str, decision: Decision
    ) -> None:
        if trouble and trouble.fault in PROCESS_FAULTS:
            self._left_failing_process.put(entry.database_id, (node, boottime()))
        text = f"to {target}, because {decision.reason}"
        log.write_log_event(log.event_of(primary_actor_name(entry.name), "failover", text))

    async def _move_replica(self, actor: str) -> None:
        """Take a replica off a failed node. A hosted one closes, and starts again elsewhere when it is needed."""
        entry = self._databases.find_active_database(name := database_of_actor(actor))
        if entry is None or not self._watch.can_commit(primary_config(entry).members):
            return
        if not entry.is_hosted:
            # Supervision replaces a silent one.
            is_down = await self._locations.is_region_down(region_of_replica(actor))
            if self._locations.state_of(actor) is NodeState.CANNOT_WRITE and not is_down:
                await self._mover.move(
                    entry, actor, Destination(), Urgency.PLANNED, lambda _: self._locations.has_failed(actor)
                )
            return
        async with self._databases.lock_database_name(name):
            entry = self._databases.find_active_database(name)
            if entry and self._has_failed(entry.hosts_by_actor.get(actor, "")):
                await self._reconciler.close_hosted_replica(entry, actor)
