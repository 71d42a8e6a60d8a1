"""The limits that all live queries of one process share: the number of waiting long polls, and CPU time."""

from __future__ import annotations

import asyncio
import heapq
from typing import Final

from raylite.protocol import limits
from raylite.runtime.platform.machine import boottime

_TIMER_RESOLUTION_SECONDS: Final = 0.001


class LiveQueryCpuBudget:
    """Limits the CPU time of all live queries in one process, and counts their waiting polls.

    After a run, a query pauses until it has earned the CPU time that the run cost. The queries that pause at any moment
    earn `WATCH_CPU_SHARE` in equal parts, so a pause gets shorter as others end (processor sharing).

    Attributes:
        waiting_poll_count: The number of long polls that wait.
        paused_query_heap: A heap of the pauses, each with the virtual time at which it ends and a number that breaks
            ties.
    """

    def __init__(self) -> None:
        self.waiting_poll_count = 0
        self.paused_query_heap: list[tuple[float, int, asyncio.Event]] = []
        self._pause_heap_tiebreaker = 0
        self._credit_seconds_per_query = self._credit_updated_at = 0.0
        self._pause_end_timer: asyncio.TimerHandle | None = None

    async def pause_until_cpu_cost_repaid(self, cost_seconds: float) -> None:
        """Sleep until the live query's share of the CPU has made up for the `cost_seconds` that it just used.

        The cost counts even if the sleep is cancelled.
        """
        self._accrue_cpu_credit()
        self._pause_heap_tiebreaker += 1
        ended = asyncio.Event()
        heapq.heappush(
            self.paused_query_heap,
            (self._credit_seconds_per_query + cost_seconds, self._pause_heap_tiebreaker, ended),
        )
        self._resume_due_queries()
        await ended.wait()

    def _accrue_cpu_credit(self) -> None:
        """Credit each paused live query with its share of the CPU time since the last call.

        The shares are equal, so one counter, the virtual time, holds the credit of all of them.
        """
        now = boottime()
        if self.paused_query_heap:
            self._credit_seconds_per_query += (
                (now - self._credit_updated_at) * limits.WATCH_CPU_SHARE / len(self.paused_query_heap)
            )
        self._credit_updated_at = now

    def _resume_due_queries(self) -> None:
        self._accrue_cpu_credit()
        while self.paused_query_heap and self.paused_query_heap[0][0] <= self._credit_seconds_per_query:
            heapq.heappop(self.paused_query_heap)[2].set()
        if self._pause_end_timer is not None:
            self._pause_end_timer.cancel()
        if self.paused_query_heap:
            seconds = (
                (self.paused_query_heap[0][0] - self._credit_seconds_per_query)
                * len(self.paused_query_heap)
                / limits.WATCH_CPU_SHARE
            )
            self._pause_end_timer = asyncio.get_running_loop().call_later(
                max(seconds, _TIMER_RESOLUTION_SECONDS), self._resume_due_queries
            )
