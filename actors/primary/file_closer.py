"""Closes a hosted primary's file to make room, while the primary keeps its epoch, its lease and its route."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raylite.actors.primary.replicator import Replicator
from raylite.actors.scheduler.workers import DatabaseWorkerThreads
from raylite.actors.writer.file import PrimaryDatabaseFile
from raylite.actors.writer.writer import Writer, WriterState
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.tasks import SpawnTaskCallback


class FileCloser:
    """The `ConnectionOwner` of the write connection. The writer reopens the file for its next job.

    The file closes only with an empty WAL. SQLite would otherwise recover the WAL at the next open, which can revive a
    commit that failed, or silently drop the commits after a damaged frame.

    Args:
        is_in_use: Returns whether a query or a read-only transaction is in progress.
    """

    def __init__(
        self,
        file: PrimaryDatabaseFile,
        writer: Writer,
        workers: DatabaseWorkerThreads,
        replicator: Replicator,
        is_in_use: Callable[[], bool],
        spawn: SpawnTaskCallback,
    ) -> None:
        self._file = file
        self._writer = writer
        self._workers = workers
        self._replicator = replicator
        self._is_in_use = is_in_use
        self._spawn_task = spawn
        self._next_checkpoint_at = 0.0

    def release_caches(self) -> None:
        if self._writer.state is not WriterState.CLOSED and self._file.is_open:
            self._file.release_memory()

    def close_connections(self) -> None:
        if self._writer.state is WriterState.CLOSED or not self._file.is_open:
            return
        if (
            self._writer.state is not WriterState.IDLE
            or self._is_in_use()
            or self._file.has_open_snapshot
            or self._replicator.needs_wal
        ):
            self._workers.record_use()
        elif self._file.is_wal_empty:
            self._file.close()
        elif boottime() < self._next_checkpoint_at:
            self._workers.record_use()
        else:
            self._next_checkpoint_at = boottime() + limits.DISK_FULL_RETRY_SECONDS
            self._spawn_task(self._checkpoint_and_close())

    async def _checkpoint_and_close(self) -> None:
        committed = self._replicator.state_machine.commit_position
        assert committed is not None, "the takeover is complete"
        try:
            await self._writer.run_maintenance(partial(self._file.empty_wal, committed))
        except Error:
            self._workers.record_use()
            return
        if self._workers not in self._workers.resources.connection_budget:  # no query came meanwhile
            self._workers.close_connections()
        if not self._file.is_open:
            self._next_checkpoint_at = 0.0
