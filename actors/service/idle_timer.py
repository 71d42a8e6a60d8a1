"""Tracks how long an actor has been idle, which decides when it hibernates."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator

from raylite.actors.platform.machine import boottime
from raylite.policies.query import Query


class IdleTimer:
    """Measures the time since an actor last had work.

    Attributes:
        queries: The queries in progress with their arrival times, keyed by `id()`.
        holds: Callbacks that return whether an import, export or cursor is open, which keeps the actor busy.
    """

    def __init__(self, clock: Callable[[], float] = boottime) -> None:
        self._clock, self._last, self._busy = clock, clock(), 0
        self.queries: dict[int, tuple[Query, float]] = {}
        self.holds: list[Callable[[], bool]] = []

    @property
    def seconds(self) -> float:
        """The idle time, which is 0.0 while work is in progress."""
        return 0.0 if self._busy or any(hold() for hold in self.holds) else self._clock() - self._last

    def end(self) -> None:
        """Reset the idle time to zero."""
        self._last = self._clock()

    @contextlib.contextmanager
    def ended(self, query: Query) -> Generator[None]:
        """Count the actor as busy with the query until the block exits."""
        self.add(1)
        self.queries[id(query)] = query, self._clock()
        try:
            yield
        finally:
            self.queries.pop(id(query), None)  # A nested block may have removed it.
            self.add(-1)

    def add(self, count: int) -> None:
        """Add `count` to the number of operations in progress, and reset the idle time. `count` may be negative."""
        self._busy += count
        self._last = self._clock()
