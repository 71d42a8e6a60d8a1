"""Passes new log pieces from the writer's thread to the event loop, with backpressure from the quorum."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from raylite.actors.core.entry_writer import NewChunk
from raylite.actors.core.leader import Leader
from raylite.actors.platform import machine
from raylite.policies import limits


class HandOver:
    """What the database's thread makes, on its way to the followers, no faster than it is confirmed.

    The loop takes it over before the results of the queries that made it.
    """

    def __init__(self, take: Callable[[Sequence[NewChunk]], None]) -> None:
        self._take, self._is_closed = take, False
        self._made: deque[Sequence[NewChunk]] = deque()
        self._flow = machine.here.event()
        self._flow.set()

    @property
    def would_block(self) -> bool:
        """Whether `put` would wait for the followers."""
        return not self._flow.is_set()

    def put(self, made: Sequence[NewChunk]) -> None:
        """New pieces, from the database's thread; it waits here while too much is unconfirmed."""
        if not self._is_closed:
            self._made.append(made)
            self._flow.wait(limits.CONFIRM_SECONDS)

    def regulate(self, leader: Leader | None) -> None:
        """A script or a large transaction makes pieces faster than a quorum stores them: then its thread waits."""
        if (
            leader
            and not self._is_closed
            and leader.window.end - leader.commit_index.agreed > limits.UNCOMMITTED_ENTRIES
        ):
            self._flow.clear()
        else:
            self._flow.set()

    def take_over(self) -> None:
        """What was made by now, on the loop; while the thread waits for followers also if that is nothing."""
        made: list[NewChunk] = []
        while self._made:
            made += self._made.popleft()
        if (made or not self._flow.is_set()) and not self._is_closed:
            self._take(made)

    def close(self) -> None:
        """Callers were told that nothing was applied, and this primary ends: what is made from here on never leaves."""
        self._is_closed = True
        self._flow.set()  # no confirmation will come, and `stop` waits for the thread
