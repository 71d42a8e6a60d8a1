"""Lets other processes of a node tell whether an actor's event loop runs, without the actor's help.

The loop wakes at a fixed interval. A loop that the kernel neither runs nor queues for a CPU for several intervals is
stopped, deadlocked or blocked on a disk. A loop that is only short of CPU time never looks like that.
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from raylite.actors.platform import machine

STALL_SECONDS: Final = 1.5
"""How long an event loop must go without running to count as hung."""
_TICK_SECONDS: Final = 0.5
_SAMPLE_COUNT: Final = 15
_THREAD_NAME: Final = "loop"


class Progress(NamedTuple):
    """Whether an event loop has not run for `STALL_SECONDS`, and the total CPU time that its thread has used."""

    is_stalled: bool
    cpu_seconds: float = 0.0


def make_loop_observable() -> None:
    """Let other processes detect with `observe_event_loop` whether the running event loop hangs.

    This names the loop's thread and wakes it periodically, for as long as the loop lives.
    """
    loop = asyncio.get_running_loop()
    machine.here.name_thread(_THREAD_NAME)

    def tick() -> None:
        loop.call_later(_TICK_SECONDS, tick)

    tick()


async def observe_event_loop(pid: int) -> Progress:
    """Return whether a process's event loop is stalled, after watching it for up to `STALL_SECONDS`."""
    first, cpu_seconds = machine.here.thread_usage(pid, _THREAD_NAME)
    if first is None:
        return Progress(False, cpu_seconds)
    for _ in range(_SAMPLE_COUNT):  # counted, so that a pause of the whole machine is no evidence
        await asyncio.sleep(STALL_SECONDS / _SAMPLE_COUNT)
        if machine.here.thread_usage(pid, _THREAD_NAME)[0] != first:
            return Progress(False, cpu_seconds)
    return Progress(True, cpu_seconds)
