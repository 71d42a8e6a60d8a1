"""Applies `decide_failover` to the registry itself. The standby reads the report, and acts without Ray's head."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec

from raylite.actors.host.host import Host
from raylite.actors.primary.warm_file import check_readiness
from raylite.actors.registry.catalogue.primary import CataloguePrimary
from raylite.actors.registry.placement.locations import ActorLocations
from raylite.actors.storage.disk_probe import DiskProbe
from raylite.policies.backoff import Backoff
from raylite.policies.failover import POLL_SECONDS, Candidate, NodeReport, PrimaryReport, decide_failover
from raylite.protocol import limits
from raylite.protocol.health import Readiness, Trouble
from raylite.protocol.hosting import is_host
from raylite.protocol.system import REGISTRY_ACTOR_NAME, PrimaryConfig
from raylite.runtime.platform import log, machine
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.work_queue import WorkQueue
from raylite.runtime.ports.cluster import Cluster

_STANDBY_FIRST_SECONDS: Final = 3.0
_BLIND_MOVE_SECONDS: Final = 20.0
"""Time before the registry tries a node that looks no better, since only its own may lack cold storage."""


class OwnHealth:
    """Restarts a registry that cannot serve on a node where it can, since the standby may have failed too."""

    def __init__(
        self, catalogue: CataloguePrimary, cluster: Cluster, locations: ActorLocations, queue: WorkQueue
    ) -> None:
        self._catalogue = catalogue
        self._cluster = cluster
        self._locations = locations
        self._watch = locations.watch
        self._disk = DiskProbe(catalogue.data_subdirectory(""))
        self._lane = queue.lane("the {} could not move", self._leave, 1, Backoff(2.0, 5.0))
        self.report = PrimaryReport(NodeReport(), None, 0.0)
        self._since = boottime()
        self._was_outage = False

    def _config(self) -> PrimaryConfig:
        return msgspec.structs.replace(self._catalogue.config, members=self._catalogue.members)

    async def run(self, waiting: Callable[[], Trouble | None]) -> None:
        """Keep `report` current until cancelled. `waiting` says why the catalogue's primary has not started."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            node = NodeReport(disk_problem=self._locations.report_of(REGISTRY_ACTOR_NAME).disk_problem)
            if not ((trouble := waiting() or await self._catalogue.trouble()) or node.disk_problem):
                self._start_over(node)
                continue
            began = boottime()
            readiness = await check_readiness(self._catalogue, self._disk, self._config())
            seconds = began - self._since - POLL_SECONDS
            can_commit = not node.disk_problem or self._watch.may_commit_elsewhere(self._catalogue.members)
            self.report = PrimaryReport(node, trouble, seconds, readiness, can_commit)
            if seconds >= _STANDBY_FIRST_SECONDS:
                self._lane.add(REGISTRY_ACTOR_NAME)

    def _start_over(self, node: NodeReport) -> None:
        self._since, self._was_outage, self.report = boottime(), False, PrimaryReport(node, None, 0.0)

    async def _leave(self, _: str) -> bool:
        if not decide_failover(self.report, (), self._watch.lease_seconds):
            return True
        own = (await self._cluster.actor_process_state(REGISTRY_ACTOR_NAME)).node
        nodes = {
            one: (await self._cluster.actor_process_state(one)).node
            for one in filter(is_host, await self._cluster.process_names())
        }
        hosts = [one for one, node in nodes.items() if node != own and not self._watch.has_failed(node)]
        heads = {one.id for one in await self._cluster.live_nodes() if one.head}
        # The order is random, because no registry knows of earlier attempts.
        hosts.sort(key=lambda one: (nodes[one] in heads, machine.current_machine.random()))
        calls = (
            self._cluster.actor_proxy(Host, one, seconds=limits.CONNECT_TIMEOUT_SECONDS).readiness(
                self._config()
            )
            for one in hosts
        )
        found = zip(hosts, await asyncio.gather(*calls, return_exceptions=True), strict=True)
        candidates = [Candidate(host, one) for host, one in found if isinstance(one, Readiness)]
        # The followers may have returned meanwhile.
        report = self.report._replace(
            readiness=await check_readiness(self._catalogue, self._disk, self._config())
        )
        if not any(one.readiness > Readiness.UNFIT for one in candidates):
            self._was_outage = True
        elif self._was_outage:  # time in which no node could serve does not count against this one
            self._start_over(report.node)
            return True
        decision = decide_failover(report, candidates, self._watch.lease_seconds)
        if not (decision and (to := decision.successor)):
            return decision is None
        if (
            to.readiness > report.readiness
            or report.node.disk_problem
            or report.seconds >= _BLIND_MOVE_SECONDS
        ):
            text = f"moving the registry to node {nodes[to.host][:8]}, because {decision.reason}"
            log.write_log_event(log.LogEvent("state", text))
            await self._cluster.move_registry(to.host, own, nodes[to.host])
        return False
