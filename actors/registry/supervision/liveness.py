"""Decides whether an unresponsive actor has failed or is only slow (docs/internals/failover.md#supervision).

One rule applies to every actor: an actor that is starting or making progress is not hung. Silence alone proves nothing
on a busy machine, where the observer may be the slow one, and where a replacement adds to the load. The evidence
therefore comes from the kernel of the actor's node, through a follower on that node.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from typing import Final, NamedTuple, TypeVar

from raylite.actors.follower.follower import Follower
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.restarts import RestartCause
from raylite.protocol.system import FollowerLocation
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.progress import LOOP_STALL_THRESHOLD_SECONDS, EventLoopHealth
from raylite.runtime.platform.tasks import cancel_and_wait
from raylite.runtime.ports.cluster import ActorProcessState, Cluster

ResultT = TypeVar("ResultT")

MAX_UNRESPONSIVE_CPU_SECONDS: Final = 5.0
"""CPU time that an actor's event loop may use without responding before the actor counts as hung.

Unlike elapsed time, CPU time does not depend on the machine's load.
"""
_LIVENESS_CHECK_PAUSE_SECONDS: Final = 0.5
"""Pause before the first check of an unresponsive actor. Later pauses grow, because checks add to the load."""
_MAX_LIVENESS_CHECK_PAUSE_SECONDS: Final = 5.0
_PROCESS_PROBE_TIMEOUT_SECONDS: Final = 2 * LOOP_STALL_THRESHOLD_SECONDS
"""Time that the followers on an unresponsive actor's node have to report the progress of that actor's process."""
_OTHER_NODE_PROBE_TIMEOUT_SECONDS: Final = 1.0
"""Timeout of a probe of a follower on another node than the unresponsive actor's.

A response shows that the probing process is neither slow nor cut off from the network.
"""
_MAX_OTHER_NODES_PROBED: Final = 5
_MAX_FAILURE_TIMEOUT_MULTIPLIER: Final = 8
_REPLACEMENT_BACKOFF_RESET_SECONDS: Final = 1800.0
"""Time without a replacement after which an actor's earlier replacements are forgotten."""


class ActorFailure(NamedTuple):
    """Why an actor must be replaced. The cause is `CRASH` if the actor has no process."""

    cause: RestartCause
    process_state: ActorProcessState

    @property
    def is_node_lost(self) -> bool:
        """Whether the failed actor's node is unreachable, so that its replacement must start on another node."""
        return self.cause is RestartCause.NODE_LOST


class FailureDetector:
    """Decides whether an unresponsive actor has failed or is only slow.

    Args:
        cluster: Locates actors and calls followers.
        sites: Returns where the followers run.
        limit_seconds: Time after which an actor that makes progress, but still does not work, has failed. Its node
            may lack something that the actor needs.
    """

    def __init__(
        self,
        cluster: Cluster,
        sites: Callable[[], Sequence[FollowerLocation]],
        limit_seconds: float = limits.ACTOR_START_TIMEOUT_SECONDS,
    ) -> None:
        self._cluster = cluster
        self._get_follower_locations = sites
        self._hang_limit_seconds = limit_seconds
        self._last_replacements: dict[str, tuple[int, float]] = {}
        """The backoff of each actor, and the time of its last replacement."""

    async def wait_for_failure_or_recovery(
        self, actor: str, works: Callable[[], Awaitable[object]]
    ) -> ActorFailure | None:
        """Wait until an unresponsive actor has failed or recovered. Return the failure, or None if it recovered.

        The health check `works` is called repeatedly, and a true result means that the actor has recovered.
        An `Error` from it counts as false.

        Raises:
            Unreachable: Ray's head does not respond, so no replacement could start.
        """
        responded = asyncio.Event()
        recovery = asyncio.create_task(_poll_until_true(works, responded))
        failure = asyncio.create_task(self._wait_for_failure(actor, responded))
        try:
            await asyncio.wait([recovery, failure], return_when=asyncio.FIRST_COMPLETED)
            return recovery.result() if recovery.done() else failure.result()
        finally:
            await cancel_and_wait(recovery, failure)

    def failure_timeout_multiplier(self, actor: str) -> int:
        """Return the multiplier of the timeouts after which an actor counts as failed. Recent replacements raise it."""
        factor, replaced_at = self._last_replacements.get(actor, (1, 0.0))
        return factor if boottime() - replaced_at < _REPLACEMENT_BACKOFF_RESET_SECONDS else 1

    def record_actor_replacement(self, actor: str) -> None:
        """Record that an actor was replaced, and double its failure timeouts, because it may only have been slow."""
        self._last_replacements = {
            name: one
            for name, one in self._last_replacements.items()
            if self.failure_timeout_multiplier(name) > 1
        }
        self._last_replacements[actor] = (
            min(2 * self.failure_timeout_multiplier(actor), _MAX_FAILURE_TIMEOUT_MULTIPLIER),
            boottime(),
        )

    async def _wait_for_failure(self, actor: str, responded: asyncio.Event) -> ActorFailure:
        watched = None
        since = boottime()
        silent_at_cpu = math.inf
        while True:
            await asyncio.sleep(
                min(
                    _LIVENESS_CHECK_PAUSE_SECONDS + (boottime() - since) / 4,
                    _MAX_LIVENESS_CHECK_PAUSE_SECONDS,
                )
            )
            process = await self._cluster.actor_process_state(actor)
            backoff = self.failure_timeout_multiplier(actor)
            if process == ActorProcessState():
                return ActorFailure(RestartCause.CRASH, process)
            if process != watched:  # it has started, or has been restarted
                watched = process
                since = boottime()
                silent_at_cpu = math.inf
            progress, is_node_lost = await self._probe_process_via_followers(process)
            seconds = (
                limits.PROCESS_START_TIMEOUT_SECONDS if process.is_starting else self._hang_limit_seconds
            )
            is_hung = boottime() - since >= seconds * backoff
            if progress is not None:
                silent_at_cpu = min(
                    math.inf if responded.is_set() else silent_at_cpu, progress.loop_thread_cpu_seconds
                )
                responded.clear()
                is_hung |= (
                    progress.is_stalled
                    or progress.loop_thread_cpu_seconds - silent_at_cpu
                    >= MAX_UNRESPONSIVE_CPU_SECONDS * backoff
                )
            if (is_hung or is_node_lost) and await self._cluster.actor_process_state(actor) == process:
                return ActorFailure(RestartCause.NODE_LOST if is_node_lost else RestartCause.HUNG, process)

    async def _probe_process_via_followers(
        self, process: ActorProcessState
    ) -> tuple[EventLoopHealth | None, bool]:
        """Ask the follower actors on a process's node whether that process's event loop makes progress.

        Return (health, is_node_lost). The health is None if no follower there responds. The node counts as
        lost if its followers do not respond while a follower on another node does.
        """
        sites = self._get_follower_locations()
        local = [site.follower for site in sites if site.node == process.node]
        if not local:
            return None, False
        if len(local) == len(sites):  # with one node, any follower will do, and its silence proves nothing
            local = [local[int(machine.current_machine.random() * len(local))]]
        others = [*{site.node: site.follower for site in sites if site.node != process.node}.values()]

        async def observe(name: str) -> EventLoopHealth:
            follower = self._cluster.actor_proxy(Follower, name, seconds=_PROCESS_PROBE_TIMEOUT_SECONDS)
            if process.is_starting:
                await follower.wait_until_started()
                return EventLoopHealth(is_stalled=False)
            return await follower.check_event_loop_health(process.pid)

        async def witness(name: str) -> bool:
            await self._cluster.actor_proxy(
                Follower, name, seconds=_OTHER_NODE_PROBE_TIMEOUT_SECONDS
            ).wait_until_started()
            return True

        progress, has_witness = await asyncio.gather(
            _first_successful_result(map(observe, local)),
            _first_successful_result(map(witness, others[:_MAX_OTHER_NODES_PROBED])),
        )
        return progress, progress is None and has_witness is not None


async def _poll_until_true(check: Callable[[], Awaitable[object]], responded: asyncio.Event) -> None:
    while True:
        with contextlib.suppress(Error):
            if await check():
                return
            responded.set()
        await asyncio.sleep(_LIVENESS_CHECK_PAUSE_SECONDS)


async def _first_successful_result(calls: Iterable[Coroutine[object, object, ResultT]]) -> ResultT | None:
    """Return the result of the first call that succeeds, or None if all raise an `Error`."""
    tasks = [asyncio.create_task(call) for call in calls]
    try:
        while pending := [task for task in tasks if not task.done()]:
            await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                if task.done() and not isinstance(task.exception(), Error):
                    return task.result()
        return None
    finally:
        await cancel_and_wait(*tasks)
