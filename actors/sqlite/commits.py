"""Deliver SQLite's commits to the engine's `on_commit` callback."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import apsw

from raylite.actors.sqlite.execution import ExecutionResult

CommitCallback = Callable[[int, Sequence[ExecutionResult]], None]
"""A callback that receives the WAL's frame count at a commit, and the committed queries' results if they are known."""


class CommitNotifier:
    """Records each commit in SQLite's WAL hook, which must not do any work, and later passes it to `on_commit`.

    Attributes:
        defers_commit_callback: Whether the running query's commit is held until `deliver_deferred_commit`. Such a query
            commits at most once.
        is_commit_callback_unfinished: True while `on_commit` runs, and permanently if it raised.
        complete_commit: Called after each commit, before anything else. If it commits too, `on_commit` receives both
            commits as one.
        on_wal_frame_count_changed: Called with each commit's frame count before `on_commit`.
        started_commit_count: The number of commits that other connections may be able to see.
        finished_commit_count: How many of those were delivered or turned out to change nothing.
    """

    def __init__(self, on_commit: CommitCallback | None) -> None:
        self.is_commit_callback_unfinished = False
        self.started_commit_count = self.finished_commit_count = 0
        self.complete_commit: Callable[[], None] = lambda: None
        self.on_wal_frame_count_changed: Callable[[int], None] = lambda frames: None
        self._on_commit = on_commit
        self._pending_frame_count: int | None = None
        self._deferred_frame_count: int | None = None
        self.defers_commit_callback = False

    @property
    def has_undelivered_commit(self) -> bool:
        """Whether SQLite made a commit that the `on_commit` callback has not handled successfully.

        No further query may run in that case. The value is valid only between queries.
        """
        return self.is_commit_callback_unfinished or self._deferred_frame_count is not None

    def on_commit_start(self) -> bool:
        """Count a commit that is starting.

        This is SQLite's commit hook. From now on, other connections may see the commit before it is passed to
        `on_commit`.
        """
        self.started_commit_count += 1
        return False

    def on_wal_commit(self, _connection: apsw.Connection | None, _database: str, frames: int) -> int:
        """Record the WAL's frame count after a commit. This is SQLite's WAL hook."""
        self._pending_frame_count = frames
        return apsw.SQLITE_OK

    def deliver_pending_commit(self) -> bool:
        """Pass the commit that the WAL hook reported to `on_commit`.

        Return whether there was such a commit. If `defers_commit_callback` is set, the commit is kept for
        `deliver_deferred_commit` instead.
        """
        frames = self._pending_frame_count
        if frames is None:
            if self._deferred_frame_count is None:
                self.finished_commit_count = self.started_commit_count
            return False
        self.complete_commit()
        frames = self._pending_frame_count or frames
        self._pending_frame_count = None
        self.on_wal_frame_count_changed(frames)
        if self.defers_commit_callback:
            self._deferred_frame_count = frames
        else:
            self._call_commit_callback(frames, ())
            self.finished_commit_count = self.started_commit_count
        return True

    def deliver_deferred_commit(self, done: Sequence[ExecutionResult]) -> None:
        """Call `on_commit` for a commit that was held back until its queries' results were known, if there is one."""
        frames = self._deferred_frame_count
        self._deferred_frame_count = None
        self.defers_commit_callback = False
        if frames is not None:
            self._call_commit_callback(frames, done)
        self.finished_commit_count = self.started_commit_count

    def _call_commit_callback(self, frames: int, done: Sequence[ExecutionResult]) -> None:
        if self._on_commit is not None:
            self.is_commit_callback_unfinished = True
            self._on_commit(frames, done)
            self.is_commit_callback_unfinished = False
