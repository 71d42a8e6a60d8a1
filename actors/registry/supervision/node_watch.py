"""Finds the nodes that are silent or cannot write, within a lease and without Ray's head."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from raylite.actors.follower.follower import Follower
from raylite.policies.failover import POLL_SECONDS, NodeReport, NodeState, count_silence
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.quorum import Members, is_quorum
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster
from raylite.runtime.stream.handshake import Endpoint

_ROUND_SECONDS: Final = 0.25
"""Time that a node has to respond. Rounds follow each other without a pause while a verdict is pending."""
_MAX_COUNTED_SECONDS: Final = 2 * _ROUND_SECONDS
"""The most silence that one round shows. In a longer round, the observer itself may be slow."""


@dataclass(slots=True)
class _Node:
    has_responded: bool = False
    silent_seconds: float = 0.0
    disk_problem: str = ""
    endpoint: Endpoint | None = None
    reached_from: set[str] = field(default_factory=set)
    is_journal_full: bool = False
    """What a witness last found while the node was silent."""


class NodeWatch:
    """Polls a follower on each storage node in rounds, and the node's other processes while that follower is late.

    A system of one node is not polled. A wrong verdict costs no data, because epochs fence the old primaries.

    Args:
        probes: Returns the followers and then the hosts of each node.
        members: Returns the catalogue's members. The observer has a quorum if their nodes respond.

    Attributes:
        states: The verdicts. A node that has never responded has none until it counts as lost.
        failed_at: When each node's last failure began. The standby's registry learns of it too, although it is younger.
    """

    def __init__(
        self,
        cluster: Cluster,
        probes: Callable[[], Mapping[str, Sequence[str]]],
        members: Callable[[], Members],
        lease_seconds: float,
    ) -> None:
        self._cluster = cluster
        self._get_probes = probes
        self._members = members
        self.lease_seconds = lease_seconds
        self._probes: Mapping[str, Sequence[str]] = {}
        self._nodes: dict[str, _Node] = {}
        self._heard: set[str] = set()
        self._calls: dict[tuple[str, str], asyncio.Task[None]] = {}
        self.reports: dict[str, NodeReport] = {}
        self.states: dict[str, NodeState] = {}
        self.failed_at: dict[str, float] = {}
        self.has_quorum = False
        self.changed = asyncio.Event()

    @property
    def endpoints(self) -> dict[str, Endpoint]:
        """Where each node's follower last listened."""
        return {name: node.endpoint for name, node in self._nodes.items() if node.endpoint}

    @property
    def problem_messages(self) -> list[str]:
        return [self._describe(node) for node in self.states if self.has_failed(node)]

    def _describe(self, node: str) -> str:
        state = self.states[node]
        return f"node {node[:8]} is {state}" + f": {self.reports[node].disk_problem}" * (
            state is NodeState.CANNOT_WRITE
        )

    def has_failed(self, node: str) -> bool:
        return self.states.get(node, NodeState.UP) is not NodeState.UP

    def is_on_silent_node(self, actor: str) -> bool:
        return any(actor in actors and self._is_silent(node) for node, actors in self._probes.items())

    def _is_silent(self, node: str) -> bool:
        return self._nodes[node].silent_seconds == math.inf

    def can_commit(self, members: Members) -> bool:
        """Return whether a quorum of these followers is on nodes that may be able to write."""
        working = NodeState.UP, NodeState.CUT_OFF
        return self._is_quorum([node for node, state in self.states.items() if state in working], members)

    def may_commit_elsewhere(self, members: Members) -> bool:
        """Like `can_commit`, but count every silent node, for an observer that may be the one that is cut off."""
        nodes = [node for node, state in self.states.items() if state is not NodeState.CANNOT_WRITE]
        return self._is_quorum(nodes, members)

    def _is_quorum(self, nodes: Collection[str], members: Members) -> bool:
        actors = {actor for node in nodes for actor in self._probes.get(node, ())}
        return is_quorum(members, (one for one in members.all_members if one.follower in actors))

    async def run(self) -> None:
        """Poll the nodes until cancelled."""
        try:
            while True:
                probes = self._get_probes()
                self._probes = probes if len(probes) > 1 else {}
                self._nodes = {name: self._nodes.get(name) or _Node() for name in self._probes}
                if self._nodes:
                    await self._poll()
                self._judge()
                if self.has_quorum and any(
                    node not in self._heard and not self._is_silent(node) for node in self._probes
                ):
                    continue
                await asyncio.sleep(POLL_SECONDS - _ROUND_SECONDS * bool(self._nodes))
        finally:
            for call in self._calls.values():
                call.cancel()

    async def _poll(self) -> None:
        for name, node in self._nodes.items():
            actors = self._probes[name]
            for actor in actors[:1] if actors[0] in self._heard else actors:
                self._call_once((name, actor), self._ask(name, node, actor))
            if node.endpoint and node.silent_seconds > 0:
                for other in (one for one in self._probes if one in self._heard):
                    self._call_once((name, other), self._ask_witness(node, node.endpoint, other))
        began = boottime()
        self._heard.clear()
        for _ in range(round(limits.PEER_UNRESPONSIVE_SECONDS / _ROUND_SECONDS)):
            await asyncio.sleep(_ROUND_SECONDS)
            if has_quorum := self._is_quorum(self._heard, self._members()):
                break
        self.has_quorum = has_quorum
        seconds = min(boottime() - began, _MAX_COUNTED_SECONDS) if has_quorum else boottime() - began
        for name, node in self._nodes.items():
            if name not in self._heard and not self._is_silent(name):
                node.silent_seconds = count_silence(node.silent_seconds, seconds, has_quorum=has_quorum)

    def _call_once(self, key: tuple[str, str], call: Coroutine[object, object, None]) -> None:
        if key in self._calls:
            call.close()
        else:
            self._calls[key] = asyncio.create_task(call)
            self._calls[key].add_done_callback(lambda _: self._calls.pop(key))

    def _proxy(self, actor: str) -> Follower:
        return self._cluster.actor_proxy(Follower, actor, seconds=limits.LIVENESS_CHECK_TIMEOUT_SECONDS)

    async def _ask(self, name: str, node: _Node, actor: str) -> None:
        with contextlib.suppress(Error):
            problem, endpoint = await self._proxy(actor).node_health()
            self._heard |= {name, actor}
            node.has_responded, node.silent_seconds = True, 0.0
            node.reached_from, node.is_journal_full = set(), False
            if endpoint or problem:  # a host's one byte can fit on a full disk
                node.disk_problem, node.endpoint = problem, endpoint or node.endpoint

    async def _ask_witness(self, node: _Node, endpoint: Endpoint, witness: str) -> None:
        with contextlib.suppress(Error):
            follower = self._proxy(self._probes[witness][0])
            if await follower.can_reach(endpoint):
                node.reached_from.add(witness)
                node.is_journal_full = await follower.is_journal_full_at(endpoint)
            else:
                node.reached_from.discard(witness)

    def _find_unusable_nodes(self) -> set[str]:
        """Return the nodes whose followers still grant leases, but help no primary to commit.

        Return none if the observer's own quorum needs one of them. The silent nodes may then be the ones that commit.
        """
        found = {
            name
            for name, node in self._nodes.items()
            if (node.disk_problem if name in self._heard else node.is_journal_full)
        }
        return found if self._is_quorum(self._heard - found, self._members()) else set()

    def _judge(self) -> None:
        before, self.states, self.reports = self.states, {}, {}
        unusable = self._find_unusable_nodes()
        for name, node in self._nodes.items():
            report = self.reports[name] = NodeReport(
                node.silent_seconds,
                not node.has_responded or len(self._probes[name]) == 1,
                self._is_quorum({name, *(node.reached_from & self._heard)} - unusable, self._members()),
                node.disk_problem,
            )
            state = report.state(self.lease_seconds)
            if state.is_silent:  # only a response ends this verdict
                node.silent_seconds = math.inf
            if node.has_responded or state is NodeState.LOST:
                self.states[name] = state
                if state is not before.get(name, state):
                    log.write_log_event(log.LogEvent("state", self._describe(name)))
        self.failed_at = {name: at for name, at in self.failed_at.items() if name in self._nodes}
        for name in filter(self.has_failed, self.states):
            if before.get(name, NodeState.UP) is NodeState.UP:
                self.failed_at[name] = boottime()
        if self.states != before:
            self.changed.set()
