"""Remembers the node of each process, so that a failover need not ask Ray's head."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Generator
from typing import Final, TypeVar

from raylite.actors.registry.catalogue.awake import AwakeDatabases
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.supervision.node_watch import NodeWatch
from raylite.policies.failover import NodeReport, NodeState
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.hosting import is_primary_or_replica
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME, Node
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster

ResultT = TypeVar("ResultT")

_LOSS_CHECK_SECONDS: Final = 0.1
_REFRESH_SECONDS: Final = 1.0
_SUSPECT_SECONDS: Final = 60.0
"""Time for which a node on which a primary has failed is the last choice for others."""
_RECHECKS_PER_REFRESH: Final = 2
"""How many known locations are checked at a time, in turn. An actor can restart on another node."""


class ActorLocations:
    """The last known nodes of the hosts, the dedicated actors, the registry and the routing actor.

    A stale location causes a needless failover, or leaves a failure to the slower supervision of single actors.

    Attributes:
        nodes: The node of each actor. The supervisors of the hosts maintain their own entries.
        failures: For each suspect node, the databases that have recently failed there, with the times.
    """

    def __init__(
        self, cluster: Cluster, monitor: FollowerNodeMonitor, awake: AwakeDatabases, watch: NodeWatch
    ) -> None:
        self._cluster = cluster
        self._monitor = monitor
        self._awake = awake
        self.watch = watch
        self.nodes: dict[str, str] = {}
        self.failures: dict[str, dict[str, float]] = {}

    def node_of(self, entry: DatabaseEntry, actor: str) -> str:
        """Return the node of a database's primary or replica, or "" if it is not known."""
        return self.nodes.get(entry.hosts_by_actor.get(actor, actor), "")

    def record_failure(self, node: str, database: str) -> None:
        self.failures.setdefault(node, {})[database] = boottime()

    @contextlib.contextmanager
    def blame(self, node: str, database: str) -> Generator[None]:
        """Record a failure if the block raises an `Error`, so that the next attempt prefers another node."""
        try:
            yield
        except Error:
            self.record_failure(node, database)
            raise

    def is_dead(self, process: str) -> bool:
        """Return whether Ray no longer lists the node of an actor, so that it cannot return."""
        node = self.nodes.get(process, "")
        return bool(node and self.watch.states) and node not in self._monitor.last_live_nodes

    def report_of(self, process: str) -> NodeReport:
        found = self.watch.reports.get(self.nodes.get(process, ""), NodeReport())
        return NodeReport(math.inf) if self.is_dead(process) else found

    def state_of(self, process: str) -> NodeState:
        return self.report_of(process).state(self.watch.lease_seconds)

    def is_lost(self, process: str) -> bool:
        return self.state_of(process).is_silent

    def has_failed(self, process: str) -> bool:
        return self.state_of(process) is not NodeState.UP

    async def unless_lost(self, process: str, call: Awaitable[ResultT]) -> ResultT:
        """Await a call, but raise `Unreachable` once the node of `process` is lost.

        Use it while holding a database's lock, which the failover needs.
        """
        task = asyncio.ensure_future(call)
        try:
            while not (await asyncio.wait([task], timeout=_LOSS_CHECK_SECONDS))[0]:
                if self.is_lost(process):
                    raise Unreachable(process, "its node is lost")
            return task.result()
        finally:
            task.cancel()

    async def healthy_nodes(self) -> list[Node]:
        """Return the storage nodes that can take actors. The list is empty in a system of one node."""
        return [
            node
            for node in await self._monitor.nodes_eligible_for_actors(cached=True)
            if self.watch.states.get(node.id) is NodeState.UP and not node.draining
        ]

    async def look_up(self, actor: str) -> str:
        """Ask Ray's head for an actor's node, and return the last known one. Raises an `Error` without the head."""
        node = (await self._cluster.actor_process_state(actor)).node or self.nodes.get(actor, "")
        self.nodes.pop(actor, None)  # the actor that was checked longest ago comes first
        if node:
            self.nodes[actor] = node
        return node

    async def run(self) -> None:
        """Keep the locations current while the system has several nodes, until cancelled."""
        while True:
            oldest = boottime() - _SUSPECT_SECONDS
            self.failures = {node: at for node, at in self.failures.items() if max(at.values()) > oldest}
            if self.watch.states:
                with contextlib.suppress(Error):
                    await self._refresh()
            await asyncio.sleep(_REFRESH_SECONDS)

    async def _refresh(self) -> None:
        wanted = dict.fromkeys((REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME), "")
        for name in self._awake.databases_with_own_processes:
            wanted |= self._awake.entries_by_name[name].host_actor_by_primary_or_replica
        for actor in [one for one in self.nodes if is_primary_or_replica(one) and one not in wanted]:
            del self.nodes[actor]
        unknown = [one for one in wanted if one not in self.nodes or self.is_lost(one)]
        oldest = [one for one in self.nodes if one in wanted][:_RECHECKS_PER_REFRESH]
        for actor in (*unknown, *oldest):
            await self.look_up(actor)
