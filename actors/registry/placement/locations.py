"""Remembers the node of each process and how the nodes have fared, so that no decision needs Ray's head."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Awaitable, Collection, Generator, Mapping
from typing import Final, TypeVar

from raylite.actors.follower.follower import Follower
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.supervision.node_watch import NodeWatch
from raylite.policies.failover import NodeReport, NodeState
from raylite.policies.placement import actors
from raylite.policies.placement.actors import Wish
from raylite.policies.placement.units import Standing
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.standby import NodeLosses
from raylite.protocol.system import Node, NodeSuitability, Settings
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster

ResultT = TypeVar("ResultT")

_LOSS_CHECK_SECONDS: Final = 0.1
_SUSPECT_SECONDS: Final = 60.0
"""Time for which a node on which a primary has failed is the last choice for others."""
_DISPLACED_SECONDS: Final = 12.0
"""Time after which a database gets its dedicated actors back. Until then, a failover or a drain needs the CPUs."""
_FORGET_LOSSES_SECONDS: Final = 2 * actors.MAX_PROBATION_SECONDS


class ActorLocations:
    """The last known nodes of the hosts, the dedicated actors, the registry, the standby and the routing actor.

    A stale location causes a needless failover, or leaves a failure to the slower supervision of single actors.

    Attributes:
        nodes: The node of each actor. Each `Supervisor` maintains the entry of its actor.
        failures: When a database recently failed on a node, by node and database.
        displaced: When each database that an outage or a move has put in a host gets dedicated actors, by id.
        registry_returns: How often a working registry has recently moved nearer to Ray's head.
    """

    def __init__(
        self, cluster: Cluster, monitor: FollowerNodeMonitor, watch: NodeWatch, settings: Settings
    ) -> None:
        self._cluster = cluster
        self._monitor = monitor
        self._is_one_machine = bool(settings.simulated_region_names)
        self.regions = settings.regions
        self.watch = watch
        self.nodes: dict[str, str] = {}
        self.failures: dict[tuple[str, str], float] = {}
        self.displaced: dict[str, float] = {}
        self.registry_returns = 0
        self._losses: Counter[str] = Counter()
        self._working_since: dict[str, float] = {}

    def displace(self, database_id: str) -> None:
        """Record that a database runs in a host, but is to get its dedicated actors back."""
        self.displaced[database_id] = boottime() + _DISPLACED_SECONDS

    def node_of(self, entry: DatabaseEntry, actor: str) -> str:
        """Return the node of a database's primary or replica, or "" if it is not known."""
        return self.nodes.get(entry.process_of(actor), "")

    def live_node_of(self, process: str) -> Node | None:
        """Return an actor's node. Return None if it is unknown or dead, or if one machine simulates the regions."""
        return (
            None if self._is_one_machine else self._monitor.last_live_nodes.get(self.nodes.get(process, ""))
        )

    @property
    def live_nodes(self) -> Collection[Node]:
        return self._monitor.last_live_nodes.values()

    @property
    def followers_by_node(self) -> dict[str, str]:
        """One follower on each storage node."""
        return {one.node: one.follower for one in self._monitor.follower_locations}

    async def look_up(self, actor: str) -> str:
        """Ask Ray's head for an actor's node, and return the last known one. Raises an `Error` without the head."""
        if node := (await self._cluster.actor_process_state(actor)).node:
            self.nodes[actor] = node
        return self.nodes.get(actor, "")

    async def is_head_up(self, nodes: Collection[str] = ()) -> bool:
        """Return whether Ray's head responds promptly to the registry, and to the `nodes` that are to start a process.

        A system of one node has nothing to do without it.
        """
        followers = [one for node, one in self.followers_by_node.items() if node in nodes]
        with contextlib.suppress(Error, TimeoutError):
            async with asyncio.timeout(limits.LIVENESS_CHECK_TIMEOUT_SECONDS):
                if self.watch.states:
                    pings = (self._cluster.actor_proxy(Follower, one).ping_head() for one in followers)
                    await asyncio.gather(self._cluster.draining_nodes(), *pings)
                return True
        return False

    async def is_in_outage(self, wish: Wish) -> bool:
        """Return whether a storage node that Ray still lists has failed, or Ray's head could not start an actor."""
        if any(map(self.watch.has_failed, self.watch.states)):
            return True
        nodes = actors.fitting_nodes(wish, await self.usable_nodes(), self.regions)
        return not await self.is_head_up({one.id for one in nodes})

    # The state of an actor's node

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

    def is_lost_with_region(self, process: str) -> bool:
        """Return whether an actor's node is silent but may return, and no other node of its region works steadily."""
        node = self.live_node_of(process)
        if node is None or not self.is_lost(process):
            return False
        live = self._monitor.last_live_nodes
        # The nodes of a region are not found silent, or found again, at the same moment.
        return all(
            report.silent_seconds >= self.watch.lease_seconds / 2 or self.has_recently_failed(other)
            for other, report in self.watch.reports.items()
            if other in live and live[other].region == node.region
        )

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

    # How the nodes have fared

    def record_failure(self, node: str, database: str) -> None:
        self.failures[node, database] = boottime()

    @contextlib.contextmanager
    def blame(self, node: str, database: str) -> Generator[None]:
        """Record a failure if the block raises an `Error`, so that the next attempt prefers another node."""
        try:
            yield
        except Error:
            self.record_failure(node, database)
            raise

    def review_nodes(self) -> None:
        """Count the nodes' losses, and forget old failures."""
        now = boottime()
        self.failures = {key: at for key, at in self.failures.items() if at > now - _SUSPECT_SECONDS}
        for node, state in self.watch.states.items():
            since = self._working_since.get(node)
            # The failure that has ended the previous registry may be over before this one has opened.
            has_failed = state is not NodeState.UP or self.watch.failed_at.get(node, -math.inf) > (
                now - _SUSPECT_SECONDS if since is None else since
            )
            if has_failed and (self._working_since.pop(node, None) is not None or node not in self._losses):
                self._losses[node] += 1
            if state is NodeState.UP:
                self._working_since.setdefault(node, now)
        live = self._monitor.last_live_nodes
        for node in [*self._losses, *self._working_since]:
            if live and node not in live and node not in self.watch.states:
                self._working_since.pop(node, None)
                del self._losses[node]
            elif now - self._working_since.get(node, now) > _FORGET_LOSSES_SECONDS:
                del self._losses[node]

    def losses_by_node(self) -> dict[str, NodeLosses]:
        worked = {node: boottime() - since for node, since in self._working_since.items()}
        return {node: NodeLosses(count, worked.get(node)) for node, count in self._losses.items()}

    def inherit_losses(self, losses_by_node: Mapping[str, NodeLosses]) -> None:
        """Continue the counts of the previous registry, which may have run on the node that keeps failing."""
        for node, losses in losses_by_node.items():
            self._losses[node] = losses.count
            if losses.working_seconds is not None:
                self._working_since[node] = boottime() - losses.working_seconds

    def _is_on_probation(self, node: str) -> bool:
        seconds = boottime() - self._working_since.get(node, math.inf)
        return seconds < actors.probation_seconds(self._losses[node])

    def has_recently_failed(self, node: str) -> bool:
        """Return whether a node that works now was silent, or could not write, within the last minute."""
        return (
            node in self._losses and boottime() - self._working_since.get(node, math.inf) < _SUSPECT_SECONDS
        )

    @property
    def suspect_nodes(self) -> set[str]:
        """The nodes that have recently failed, or on which a database has failed that has not failed elsewhere too."""
        nodes_by_database = Counter(database for _, database in self.failures)
        blamed = {node for node, database in self.failures if nodes_by_database[database] == 1}
        return blamed.union(filter(self._is_on_probation, self._losses))

    # Asking the policy

    async def usable_nodes(self) -> list[Node]:
        """Return the nodes for the policy to choose from, or none if one machine simulates the regions."""
        return [] if self._is_one_machine else [*await self._monitor.nodes_eligible_for_actors(cached=True)]

    async def healthy_nodes(self) -> list[Node]:
        """Return the storage nodes that are known to work. The list is empty in a system of one node."""
        nodes = await self.usable_nodes()
        return [one for one in nodes if self.watch.states.get(one.id) is NodeState.UP and not one.draining]

    async def settled_nodes(self) -> list[Node]:
        """Return the healthy nodes that have worked for long enough to take actors that serve well elsewhere."""
        nodes, suspect = await self.healthy_nodes(), self.suspect_nodes
        return [one for one in nodes if one.id not in suspect and not self._is_on_probation(one.id)]

    @property
    def draining_nodes(self) -> frozenset[str]:
        return self._monitor.draining_node_ids

    async def standings(self) -> dict[Node, Standing]:
        """Return the draining nodes, and those that may take actors. A follower shows that a node works."""
        held = self.followers_by_node
        settled, suspect = await self.settled_nodes(), self.suspect_nodes

        def standing(node: Node) -> Standing:
            if self.watch.has_failed(node.id):
                return Standing.FAILED
            if self._losses[node.id] > 1 and self._is_on_probation(node.id):
                return Standing.FLAPPING
            if node.id in suspect:
                return Standing.SUSPECT
            return Standing.SETTLED if node in settled else Standing.NEW

        usable = await self.usable_nodes()
        found = {
            one: standing(one)
            for one in usable
            if one.id in held and one.suitability < NodeSuitability.EXCLUDED
        }
        draining = (self._monitor.last_live_nodes[one] for one in sorted(self.draining_nodes) if usable)
        return found | dict.fromkeys(draining, Standing.DRAINING)

    def informed(self, wish: Wish) -> Wish:
        """Return the wish with the nodes that are known not to work."""
        return wish._replace(failed=wish.failed.union(filter(self.watch.has_failed, self.watch.states)))

    async def is_region_down(self, region: str) -> bool:
        """Return whether a region has nodes, and none of them works."""
        nodes = [one for one in await self.usable_nodes() if one.region == region]
        return bool(nodes) and all(self.watch.has_failed(one.id) for one in nodes)

    async def choose_node(self, wish: Wish) -> str:
        """Return one of the best nodes for an actor, or "" if one machine simulates the regions.

        Raises `Unreachable` if no permitted node exists.
        """
        if self._is_one_machine:
            return ""
        for best in actors.rank_nodes(self.informed(wish), await self.usable_nodes(), self.regions):
            return best[int(machine.current_machine.random() * len(best))].id
        raise Unreachable(f"the nodes in {', '.join(wish.within)}", "none of them runs a follower yet")
