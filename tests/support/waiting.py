"""Waits for a condition, with a deadline.

The system simulator has its own `until` in tests/simulation/system/helpers.py, because the pauses are part of its runs.
"""

import asyncio
import inspect
import time
from contextlib import suppress


def wait_until(condition, seconds=120, *, what="the condition", ignoring=()):
    """Return the first true result of `condition`. An exception of a type in `ignoring` counts as a false result."""
    start = time.monotonic()
    while True:
        with suppress(*ignoring):
            if result := condition():
                return result
        waited = time.monotonic() - start
        assert waited < seconds, f"timed out after {seconds} s waiting for {what}"
        time.sleep(_pause(waited))


async def until(condition, seconds=20):
    """Return the first true result of `condition`, which may be asynchronous. Raise TimeoutError at the deadline."""
    clock = asyncio.get_running_loop().time
    start = clock()
    async with asyncio.timeout(seconds):
        while True:
            result = condition()
            if inspect.isawaitable(result):
                result = await result
            if result:
                return result
            await asyncio.sleep(_pause(clock() - start))


def _pause(waited):
    """A short wait ends promptly, and a long one leaves the CPU to the system under test."""
    return min(0.001 + waited / 20, 0.2)
