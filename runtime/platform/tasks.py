"""Helpers for asyncio tasks."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine

SpawnTaskCallback = Callable[[Coroutine[object, object, None]], object]
"""Starts a background task of an actor. If the task fails, the actor crashes."""


async def wait_for_event(event: asyncio.Event, seconds: float | None) -> bool:
    """Wait until the event is set, for at most `seconds`. Return whether it is set."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
    return event.is_set()


async def cancel_and_wait(*tasks: asyncio.Task[object]) -> None:
    """Cancel the tasks, and wait until they have ended. Their results and errors are discarded."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
