"""Passes new log chunks from the writer's thread to the event loop, with backpressure from the quorum."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from raylite.actors.core.entry_writer import NewChunk
from raylite.actors.core.leader import Leader
from raylite.actors.platform import machine
from raylite.policies import limits


class HandOver:
    """Carries new chunks from the writer's thread to the event loop, no faster than the followers commit them.

    The loop takes the chunks before it handles the results of the queries that created them.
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
        """Add new chunks, from the writer's thread. Blocks while too much of the log is uncommitted."""
        if not self._is_closed:
            self._made.append(made)
            self._flow.wait(limits.CONFIRM_SECONDS)

    def regulate(self, leader: Leader | None) -> None:
        """Block or unblock `put`. A script or a large transaction can create chunks faster than they commit."""
        if (
            leader
            and not self._is_closed
            and leader.window.end - leader.commit_index.quorum_ordinal > limits.UNCOMMITTED_ENTRIES
        ):
            self._flow.clear()
        else:
            self._flow.set()

    def take_over(self) -> None:
        """Deliver the waiting chunks, on the event loop. While `put` is blocked, deliver even an empty list."""
        made: list[NewChunk] = []
        while self._made:
            made += self._made.popleft()
        if (made or not self._flow.is_set()) and not self._is_closed:
            self._take(made)

    def close(self) -> None:
        """Discard all chunks from now on, because clients were told that their writes were not applied."""
        self._is_closed = True
        self._flow.set()  # nothing more will be committed, and `stop` waits for the thread
