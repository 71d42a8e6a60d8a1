"""The SQLite resources that the guests of one host share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import islice
from typing import Final

from raylite.actors.features.calls.pool import FunctionPool
from raylite.actors.scheduler.fairness import Admission, FairSlots
from raylite.actors.scheduler.isolated import IsolatedReader
from raylite.actors.scheduler.memory import HostMemory
from raylite.actors.scheduler.thread_pool import ThreadPool
from raylite.policies import limits
from raylite.policies.config import Config

LONG_READS: Final = 64
"""Reads that may run until their timeouts in one host. Further reads get `SLOW_SECONDS`, then wait for a slot."""
FURTHER_LONG_READS: Final = 16
"""A guest that is running such a read starts another only while the host runs fewer than this."""
CHILDREN: Final = 4
"""Child processes for read-only tokens. Each takes about 25 MB."""
IDLE_SECONDS: Final = 2.0
"""A guest releases its caches and read connections after between one and two such periods without a job."""
_RELEASES_AT_ONCE: Final = 32
"""Idle guests that one turn of the event loop handles. Each takes about 0.2 ms."""


class SharedSqlite:
    """One for each host. All methods belong to the host's event loop.

    Args:
        name: The host's name.
        config: The system's settings.
        crash: Ends the host's process after a fault that belongs to no guest.

    Attributes:
        children: The child processes that are free. Only the holder of one of `child_slots` may take one.
        functions: The processes that run the functions of `Database.call`.
    """

    def __init__(self, name: str, config: Config, crash: Callable[[BaseException], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self.memory = HostMemory(config)
        self.threads = ThreadPool(name, config.host_capacity + LONG_READS, self.memory.check, crash)
        self.admission = Admission()
        self.long_reads = FairSlots(LONG_READS, FURTHER_LONG_READS)
        self.child_slots = FairSlots(CHILDREN, limits.ISOLATED_READERS)
        self._all_children = [IsolatedReader("", config, on_primary=False) for _ in range(CHILDREN)]
        self.children = [*self._all_children]
        self.functions = FunctionPool(config, limits.CALL_PROCESSES)
        self._active: dict[Callable[[], None], None] = {}
        self._cooling: dict[Callable[[], None], None] = {}
        self._timer: asyncio.TimerHandle | None = None

    def note_activity(self, on_idle: Callable[[], None]) -> None:
        """Call `on_idle` once this method has not been called with it for a while. It must not raise."""
        self._active[on_idle] = None
        self._cooling.pop(on_idle, None)
        if self._timer is None:
            self._timer = self._loop.call_later(IDLE_SECONDS, self._release_idle)

    def forget(self, on_idle: Callable[[], None]) -> None:
        """Undo `note_activity`."""
        self._active.pop(on_idle, None)
        self._cooling.pop(on_idle, None)

    async def stop(self) -> None:
        """Release everything. The guests have stopped, except for those that are stuck."""
        self._active.clear()
        self._cooling.clear()
        if self._timer is not None:
            self._timer.cancel()
        for child in self._all_children:
            child.close()
        await self.functions.stop()
        self.memory.close()
        await self.threads.stop()

    def _release_idle(self) -> None:
        for on_idle in [*islice(self._cooling, _RELEASES_AT_ONCE)]:
            self._cooling.pop(on_idle, None)
            on_idle()
        if self._cooling:
            self._timer = self._loop.call_later(0, self._release_idle)
            return
        self._cooling, self._active = self._active, {}
        self._timer = self._loop.call_later(IDLE_SECONDS, self._release_idle) if self._cooling else None
