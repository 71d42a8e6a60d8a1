"""What the live queries of one process share: a limit on waiters and a share of the CPU."""

from __future__ import annotations

from dataclasses import dataclass

from raylite.policies import limits


@dataclass(slots=True)
class WatchBudget:
    """The load of the live queries in a dedicated actor, or in all guests of a host.

    Attributes:
        waiters: The number of long polls that wait.
        busy_queries: The number of distinct queries that are queued, running or pausing.
    """

    waiters: int = 0
    busy_queries: int = 0

    def pause_seconds(self, cost_seconds: float) -> float:
        """Return the pause after a run that gives each busy query an equal part of `WATCH_CPU_SHARE`."""
        return cost_seconds * (self.busy_queries / limits.WATCH_CPU_SHARE - 1)
