"""Deliver SQLite's commits to the engine's `on_commit` callback."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import apsw

from raylite.actors.sqlite.execution import Execution

OnCommit = Callable[[int, Sequence[Execution]], None]
"""Receives the WAL's frame count at a commit, and the outcomes of the committed queries if they are known."""


class Commits:
    """Defers each commit from SQLite's WAL hook, which must not do any work, until `on_commit` can be called.

    Attributes:
        holds: Whether the running query's commit is held until `release`. Such a query commits at most once.
        broken: True while `on_commit` runs, and permanently if it raised.
        noted: Called with each commit's frame count before `on_commit`.
        begun: The number of commits that other connections may be able to see.
        ended: How many of those were delivered or turned out to change nothing.
    """

    def __init__(self, on_commit: OnCommit | None) -> None:
        self.broken = False
        self.begun = self.ended = 0
        self.noted: Callable[[int], None] = lambda frames: None
        self._on_commit = on_commit
        self._reported: int | None = None
        self._held: int | None = None
        self.holds = False

    @property
    def lost(self) -> bool:
        """Whether a commit was never delivered, so that no query may follow. Valid between queries."""
        return self.broken or self._held is not None

    def begins(self) -> bool:
        """SQLite's commit hook. From here on, other connections may see the commit before it is delivered."""
        self.begun += 1
        return False

    def hook(self, _connection: apsw.Connection, _database: str, frames: int) -> int:
        """SQLite's WAL hook."""
        self._reported = frames
        return apsw.SQLITE_OK

    def settle(self) -> bool:
        """Deliver or hold the commit that the WAL hook reported. Return whether there was one."""
        frames, self._reported = self._reported, None
        if frames is None:
            if self._held is None:
                self.ended = self.begun
            return False
        self.noted(frames)
        if self.holds:
            self._held = frames
        else:
            self._deliver(frames, ())
            self.ended = self.begun
        return True

    def release(self, done: Sequence[Execution]) -> None:
        """Deliver the held commit, if any, with the outcomes of its queries."""
        frames, self._held, self.holds = self._held, None, False
        if frames is not None:
            self._deliver(frames, done)
        self.ended = self.begun

    def _deliver(self, frames: int, done: Sequence[Execution]) -> None:
        if self._on_commit is not None:
            self.broken = True
            self._on_commit(frames, done)
            self.broken = False
