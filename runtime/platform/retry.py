"""Repeats an attempt that fails, on the machine's clock. Periodic work is a job of `work_queue.py`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import TypeVar

from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime

ResultT = TypeVar("ResultT")


async def retry(
    attempt: Callable[[], Awaitable[ResultT]],
    patience: Mapping[type[Exception], float],
    pause: Backoff | float = limits.RETRY_DELAY_SECONDS,
) -> ResultT:
    """Call `attempt` until it returns.

    Args:
        attempt: The work, which must be safe to repeat after the errors in `patience`.
        patience: For each class of error, the seconds from the start after which it is raised. The first class that
            matches counts. Any other error is raised at once.
        pause: The seconds between two attempts, or a backoff.
    """
    began, failures = boottime(), 0
    while True:
        try:
            return await attempt()
        except tuple(patience) as error:
            if boottime() - began >= next(one for kind, one in patience.items() if isinstance(error, kind)):
                raise
        await (back_off(pause, failures) if isinstance(pause, Backoff) else asyncio.sleep(pause))
        failures += 1


async def back_off(backoff: Backoff, attempt: int) -> None:
    """Sleep before a retry, in a loop that has its own logic. `attempt` is 0 after the first failure."""
    await asyncio.sleep(backoff.delay_seconds(attempt, machine.current_machine.random()))
