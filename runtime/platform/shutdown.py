"""Lets several callers stop one service, at any moment."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine


class RunOnceShutdown:
    """Runs a service's shutdown once for all callers. Cancelling a caller does not interrupt the shutdown."""

    def __init__(self) -> None:
        self._task: asyncio.Task[None] | None = None

    async def run(self, close: Callable[[], Coroutine[object, object, None]]) -> None:
        """Start `close` unless it is running or has succeeded, and wait for it. Raises what `close` raises."""
        task = self._task
        if task is None or (task.done() and (task.cancelled() or task.exception() is not None)):
            task = self._task = asyncio.get_running_loop().create_task(close())
        await asyncio.shield(task)
