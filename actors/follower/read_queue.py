"""Decides which requests for log chunks a follower's disk serves next, and drops those that nobody awaits."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from raylite.protocol import limits
from raylite.protocol.replication.messages import ReadPriority
from raylite.runtime.platform.tasks import SpawnTaskCallback
from raylite.runtime.stream.connection import Connection

MAX_RUNNING_READS: Final = 4
MAX_WAITING_READS: Final = 4096
"""The limit for each priority."""


@dataclass(frozen=True, slots=True)
class _WaitingRead:
    caller: Connection | None
    run: Callable[[], Awaitable[None]]
    reject: Callable[[], None]
    expiry: asyncio.TimerHandle

    @property
    def is_abandoned(self) -> bool:
        return self.caller is not None and not self.caller.is_open


class ReadQueue:
    """Runs a few reads at a time, by priority and then in order of arrival.

    A read starts within `LOG_READ_QUEUE_SECONDS` or not at all. That is well before its caller's timeout, so an
    overloaded disk still spends its time on replies that will be used.
    """

    def __init__(self, spawn: SpawnTaskCallback) -> None:
        self._spawn = spawn
        self._queues = {priority: deque[_WaitingRead]() for priority in ReadPriority}
        self._worker_count = 0

    def submit(
        self,
        priority: ReadPriority,
        caller: Connection | None,
        run: Callable[[], Awaitable[None]],
        reject: Callable[[], None],
    ) -> None:
        """Call either `run` or `reject`, once. `caller` is None for a request that came as an actor call."""
        queue = self._queues[priority]
        if len(queue) >= MAX_WAITING_READS:
            reject()
            return

        def expire() -> None:
            queue.remove(read)
            reject()

        expiry = asyncio.get_running_loop().call_later(limits.LOG_READ_QUEUE_SECONDS, expire)
        read = _WaitingRead(caller, run, reject, expiry)
        queue.append(read)
        if self._worker_count < MAX_RUNNING_READS:
            self._worker_count += 1
            self._spawn(self._work())

    async def _work(self) -> None:
        try:
            while queue := next(filter(None, self._queues.values()), None):
                read = queue.popleft()
                read.expiry.cancel()
                if read.is_abandoned:
                    read.reject()
                else:
                    await read.run()
        finally:
            self._worker_count -= 1
