"""Repeats an attempt at fixed intervals, on the machine's clock."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import TypeVar

from raylite.protocol import limits
from raylite.runtime.platform.machine import boottime

ResultT = TypeVar("ResultT")


async def retry(
    attempt: Callable[[], Awaitable[ResultT]], patience: Mapping[type[Exception], float]
) -> ResultT:
    """Call `attempt` until it returns.

    Args:
        attempt: The work, which must be safe to repeat after the errors in `patience`.
        patience: For each class of error, the seconds from the start after which it is raised. The first class that
            matches counts. Any other error is raised at once.
    """
    began = boottime()
    while True:
        try:
            return await attempt()
        except tuple(patience) as error:
            if boottime() - began >= next(one for kind, one in patience.items() if isinstance(error, kind)):
                raise
        await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
