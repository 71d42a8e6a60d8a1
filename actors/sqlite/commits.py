"""Deliver SQLite's commits to the engine's `on_commit` callback."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import apsw

from raylite.actors.sqlite.execution import Execution

CommitCallback = Callable[[int, Sequence[Execution]], None]
"""A callback that receives the WAL's frame count at a commit, and the committed queries' results if they are known."""


class CommitNotifier:
    """Records each commit in SQLite's WAL hook, which must not do any work, and later passes it to `on_commit`.

    Attributes:
        is_holding_commit: Whether the running query's commit is held until `deliver_held_commit`. Such a query commits
            at most once.
        is_delivery_incomplete: True while `on_commit` runs, and permanently if it raised.
        on_frame_count: Called with each commit's frame count before `on_commit`.
        begun: The number of commits that other connections may be able to see.
        ended: How many of those were delivered or turned out to change nothing.
    """

    def __init__(self, on_commit: CommitCallback | None) -> None:
        self.is_delivery_incomplete = False
        self.begun = self.ended = 0
        self.on_frame_count: Callable[[int], None] = lambda frames: None
        self._on_commit = on_commit
        self._reported_frame_count: int | None = None
        self._held: int | None = None
        self.is_holding_commit = False

    @property
    def lost(self) -> bool:
        """Whether a commit never reached `on_commit`, so that no further query may run. Valid only between queries."""
        return self.is_delivery_incomplete or self._held is not None

    def on_commit_start(self) -> bool:
        """Count a commit that is starting.

        This is SQLite's commit hook. From now on, other connections may see the commit before it is passed to
        `on_commit`.
        """
        self.begun += 1
        return False

    def on_wal_commit(self, _connection: apsw.Connection, _database: str, frames: int) -> int:
        """Record the WAL's frame count after a commit. This is SQLite's WAL hook."""
        self._reported_frame_count = frames
        return apsw.SQLITE_OK

    def deliver_pending_commit(self) -> bool:
        """Pass the commit that the WAL hook reported to `on_commit`.

        Return whether there was such a commit. If `is_holding_commit` is set, the commit is kept for
        `deliver_held_commit` instead.
        """
        frames, self._reported_frame_count = self._reported_frame_count, None
        if frames is None:
            if self._held is None:
                self.ended = self.begun
            return False
        self.on_frame_count(frames)
        if self.is_holding_commit:
            self._held = frames
        else:
            self._deliver(frames, ())
            self.ended = self.begun
        return True

    def deliver_held_commit(self, done: Sequence[Execution]) -> None:
        """Pass the deferred commit, if there is one, to `on_commit` together with the results of its queries."""
        frames, self._held, self.is_holding_commit = self._held, None, False
        if frames is not None:
            self._deliver(frames, done)
        self.ended = self.begun

    def _deliver(self, frames: int, done: Sequence[Execution]) -> None:
        if self._on_commit is not None:
            self.is_delivery_incomplete = True
            self._on_commit(frames, done)
            self.is_delivery_incomplete = False
