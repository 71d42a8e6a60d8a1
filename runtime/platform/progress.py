"""Lets other processes of a node tell whether an actor's event loop runs, without the actor's help.

The loop wakes at a fixed interval. A loop that the kernel neither runs nor queues for a CPU for several intervals is
stopped, deadlocked or blocked on a disk. A loop that is only short of CPU time never looks like that.
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from raylite.runtime.platform import machine

LOOP_STALL_THRESHOLD_SECONDS: Final = 1.5
"""How long an event loop must go without running to count as hung."""
_EVENT_LOOP_WAKEUP_INTERVAL_SECONDS: Final = 0.5
_STALL_CHECK_SAMPLE_COUNT: Final = 15
_LOOP_THREAD_NAME: Final = "loop"


class EventLoopHealth(NamedTuple):
    """The result of checking whether another process's event loop hangs.

    Attributes:
        is_stalled: Whether the loop has not run for `LOOP_STALL_THRESHOLD_SECONDS`.
        loop_thread_cpu_seconds: The total CPU time that the loop's thread has used.
    """

    is_stalled: bool
    loop_thread_cpu_seconds: float = 0.0


def enable_loop_stall_detection() -> None:
    """Let other processes detect with `probe_event_loop_health` whether the running event loop hangs.

    This names the loop's thread and wakes it periodically, for as long as the loop lives.
    """
    loop = asyncio.get_running_loop()
    machine.current_machine.set_current_thread_name(_LOOP_THREAD_NAME)

    def tick() -> None:
        loop.call_later(_EVENT_LOOP_WAKEUP_INTERVAL_SECONDS, tick)

    tick()


async def probe_event_loop_health(pid: int) -> EventLoopHealth:
    """Return whether a process's event loop is stalled, after watching it for up to `LOOP_STALL_THRESHOLD_SECONDS`."""
    first, loop_thread_cpu_seconds = machine.current_machine.thread_cpu_usage(pid, _LOOP_THREAD_NAME)
    if first is None:
        return EventLoopHealth(False, loop_thread_cpu_seconds)
    for _ in range(_STALL_CHECK_SAMPLE_COUNT):  # counted, so that a pause of the whole machine is no evidence
        await asyncio.sleep(LOOP_STALL_THRESHOLD_SECONDS / _STALL_CHECK_SAMPLE_COUNT)
        if machine.current_machine.thread_cpu_usage(pid, _LOOP_THREAD_NAME)[0] != first:
            return EventLoopHealth(False, loop_thread_cpu_seconds)
    return EventLoopHealth(True, loop_thread_cpu_seconds)
