"""The time of one call, and the rate of many callers."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence

CALLS = 200

Once = Callable[[], Awaitable[object]]


async def median_ms(once: Once) -> float:
    """Return the median time of calls that run one after another."""
    taken: list[float] = []
    for _ in range(CALLS):
        began = time.perf_counter()
        await once()
        taken.append(1000 * (time.perf_counter() - began))
    return round(statistics.median(taken), 4)


async def per_second(callers: Sequence[Once], seconds: float) -> float:
    """Return the rate of all callers together, each of which calls without pause."""
    began, count = time.monotonic(), 0

    async def repeat(once: Once) -> None:
        nonlocal count
        while time.monotonic() < began + seconds:
            await once()
            count += 1

    await asyncio.gather(*map(repeat, callers))
    return round(count / (time.monotonic() - began), 1)
