"""Finds the nodes that are lost or have a full disk, within a lease and without Ray's head."""

from __future__ import annotations

import asyncio
import contextlib
import enum
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from raylite.actors.follower.follower import Follower
from raylite.actors.service.service import ActorService
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.runtime.platform import log
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.cluster import Cluster

_POLL_SECONDS: Final = 0.75
_FOLLOWER_LATE_SECONDS: Final = 0.25
"""Time after which the node's other processes are asked too."""
_WITNESSES: Final = 2
"""The other nodes that must respond before a node counts as lost. One of them may be the observer's own."""


class NodeState(enum.StrEnum):
    """What the last poll showed. A node that has never responded has no state, because it may still be starting."""

    UP = "up"
    FULL = "out of disk space"
    LOST = "lost"


class NodeWatch:
    """Polls a follower on each storage node. A system of one node is not polled.

    A node is lost if none of its followers and hosts responds, while other nodes respond to later requests. A wrong
    verdict costs a failover but no data, because epochs fence the old primaries.

    Args:
        cluster: Calls the actors.
        probes: Returns the followers and then the hosts of each node.
        lease_seconds: The time within which a loss is noticed. No successor could take over sooner.
    """

    def __init__(
        self, cluster: Cluster, probes: Callable[[], Mapping[str, Sequence[str]]], lease_seconds: float
    ) -> None:
        self._cluster = cluster
        self._probes = probes
        self._silence_seconds = lease_seconds - _POLL_SECONDS
        self.states: dict[str, NodeState] = {}
        self.changed = asyncio.Event()
        self._changed_at = 0.0

    @property
    def has_healthy_majority(self) -> bool:
        """Whether most nodes are up, and were polled since the last change. Disks often fill up together."""
        is_settled = boottime() - self._changed_at > _POLL_SECONDS + _FOLLOWER_LATE_SECONDS
        return is_settled and 2 * [*self.states.values()].count(NodeState.UP) > len(self.states)

    def has_failed(self, node: str) -> bool:
        return self.states.get(node) in (NodeState.LOST, NodeState.FULL)

    async def run(self) -> None:
        """Poll the nodes until cancelled."""
        tasks: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                tasks = {node: task for node, task in tasks.items() if not task.done()}
                for node in self._watched():
                    if node not in tasks:
                        tasks[node] = group.create_task(self._watch(node))
                await asyncio.sleep(_POLL_SECONDS)

    def _watched(self) -> Mapping[str, Sequence[str]]:
        probes = self._probes()
        return probes if len(probes) > 1 else {}

    async def _watch(self, node: str) -> None:
        while actors := self._watched().get(node):
            state = await self._poll(node, actors)
            before = self.states.get(node)
            if state and state is not before and (before or state is not NodeState.LOST):
                self.states[node] = state
                self._changed_at = boottime()
                self.changed.set()
                if before:
                    log.write_log_event(log.LogEvent("state", f"node {node[:8]} is {state}"))
            await asyncio.sleep(_POLL_SECONDS)
        self.states.pop(node, None)

    async def _poll(self, node: str, actors: Sequence[str]) -> NodeState | None:
        """Return the node's state, or None if the poll shows nothing new."""
        verdict: asyncio.Future[NodeState | None] = asyncio.get_running_loop().create_future()
        seconds = self._silence_seconds + limits.LIVENESS_CHECK_TIMEOUT_SECONDS
        witnesses: list[str] = []

        def decide(state: NodeState | None) -> None:
            if not verdict.done():
                verdict.set_result(state)

        async def ask_follower() -> None:
            with contextlib.suppress(Error):
                has_space = await self._cluster.actor_proxy(
                    Follower, actors[0], seconds=seconds
                ).has_disk_space()
                decide(NodeState.UP if has_space else NodeState.FULL)

        async def ask_neighbour(actor: str) -> None:
            if await self._responds(actor, seconds):
                decide(NodeState.UP if self.states.get(node) is NodeState.LOST else None)

        async def ask_witness(actor: str, needed: int) -> None:
            if await self._responds(actor, seconds):
                witnesses.append(actor)
                if len(witnesses) >= needed:
                    decide(NodeState.LOST)

        tasks = [asyncio.create_task(ask_follower())]
        try:
            await asyncio.wait([verdict], timeout=_FOLLOWER_LATE_SECONDS)
            if not verdict.done():
                tasks += [asyncio.create_task(ask_neighbour(actor)) for actor in actors[1:]]
                await asyncio.wait([verdict], timeout=self._silence_seconds - _FOLLOWER_LATE_SECONDS)
            # Without a second process, the silence of a follower that restarts would look the same.
            if not verdict.done() and len(actors) > 1 and self.states.get(node) is not NodeState.LOST:
                others = [found[0] for other, found in self._probes().items() if other != node]
                tasks += [
                    asyncio.create_task(ask_witness(one, min(_WITNESSES, len(others)))) for one in others
                ]
                await asyncio.wait([verdict], timeout=limits.LIVENESS_CHECK_TIMEOUT_SECONDS)
            return verdict.result() if verdict.done() else None
        finally:
            for task in tasks:
                task.cancel()

    async def _responds(self, actor: str, seconds: float) -> bool:
        try:
            await self._cluster.actor_proxy(ActorService, actor, seconds=seconds).endpoint()
        except Error:
            return False
        return True
