"""Helpers for asyncio tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine

SpawnTaskCallback = Callable[[Coroutine[object, object, None]], object]
"""Starts a background task of an actor. If the task fails, the actor crashes."""


async def cancel_and_wait(*tasks: asyncio.Task[object]) -> None:
    """Cancel the tasks, and wait until they have ended. Their results and errors are discarded."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
