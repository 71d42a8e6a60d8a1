"""Checkpoints the primary's WAL, and pauses writes while the WAL is too large."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from raylite.actors.core.leader import Leader
from raylite.actors.writer import result_expiry
from raylite.actors.writer.file import PrimaryDatabaseFile
from raylite.actors.writer.writer import Writer, WriterState
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Overloaded, StorageFull, Unreachable
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.tasks import SpawnTaskCallback


class OldDataDue(NamedTuple):
    """The `boottime` at which the stored results up to the entry `sequence` lose their rows."""

    at: float
    sequence: int

    @classmethod
    def from_now(cls, file: PrimaryDatabaseFile) -> OldDataDue:
        return cls(boottime() + result_expiry.OLD_DATA_SECONDS, file.newest_entry_position.sequence)


class Checkpointer:
    """Checkpoints a primary's WAL, but only while a quorum has committed every transaction in it.

    SQLite reuses the WAL from its start, so old frames could stay at its end for ever. Some minutes after a commit, a
    checkpoint therefore also truncates the WAL.

    Attributes:
        disk_full_error: The error of the last checkpoint if it ran out of disk space, or None.
        old_data_due: The next such truncation, or None if nothing is left for it.
    """

    def __init__(
        self,
        name: str,
        file: PrimaryDatabaseFile,
        writer: Writer,
        has_long_reads: Callable[[], bool],
        leader: Leader,
        spawn: SpawnTaskCallback,
        old_data_due: OldDataDue | None,
    ) -> None:
        self.disk_full_error: StorageFull | None = None
        self._name = name
        self._file = file
        self._writer = writer
        self._has_long_reads = has_long_reads
        self._leader_state = leader
        self._spawn_task = spawn
        self._is_running = self._is_requested = False
        self._old_data_sequence: int | None = None
        self.old_data_due = old_data_due
        if old_data_due is not None:
            spawn(self._remove_old_data())

    @property
    def is_idle(self) -> bool:
        """Whether no checkpoint is running, waiting or failing."""
        return not (self._is_running or self._is_requested or self.disk_full_error)

    def old_data_due_after_sleep(self) -> OldDataDue | None:
        """Return `old_data_due`, or None if the sleep's checkpoint has left nothing to resume the primary for."""
        file = self._file
        return self.old_data_due if self.old_data_due and (not file.has_engine or file.has_old_data) else None

    def wal_limit_error(self) -> StorageFull | Overloaded | None:
        """Return the error for writes while the WAL is too large and awaits a checkpoint, or None."""
        size = self._file.wal_bytes
        if size < limits.WAL_PAUSE_BYTES:
            return None
        bound = limits.WAL_SNAPSHOT_BYTES if self._has_long_reads() else self._file.wal_limit_bytes
        if size < bound:
            return None
        what = (
            f"writes to database {self._name!r} are paused until its WAL is checkpointed, "
            f"because the WAL has reached {bound:,} bytes"
        )
        return self.disk_full_error or Overloaded(what, bound)

    def request(self) -> None:
        """Have one checkpoint run soon, however small the WAL is."""
        self._is_requested = True
        self.start_if_due()

    def start_if_due(self) -> None:
        """Make a checkpoint the writer's next job, if the WAL is large and no entry waits for a quorum."""
        if self.old_data_due is None:
            self.old_data_due = OldDataDue.from_now(self._file)
            self._spawn_task(self._remove_old_data())
        if (
            self._file.wal_bytes < limits.WAL_CHECKPOINT_BYTES and not self._is_requested
        ) or self._is_running:
            return
        if (
            not self._leader_state.commit_index.uncommitted_chunk_count
            and self._writer.state is not WriterState.CLOSED
        ):
            self._is_running = True
            self._is_requested = False
            committed = self._leader_state.commit_position
            sequence, self._old_data_sequence = self._old_data_sequence, None
            job = (
                partial(self._file.checkpoint, committed)
                if sequence is None
                else partial(self._file.remove_old_data, committed, sequence)
            )
            self._spawn_task(self._await_checkpoint(self._writer.run_maintenance(job), committed))

    async def _remove_old_data(self) -> None:
        """Request `remove_old_data` at intervals, and return once nothing is left for it."""
        file = self._file
        while (due := self.old_data_due) is not None:
            await asyncio.sleep(due.at - boottime())
            # The job would reopen a closed file, whose WAL is empty.
            if self._writer.state is WriterState.CLOSED or not file.has_old_data:
                self.old_data_due = None
                return
            self._old_data_sequence = due.sequence
            self.old_data_due = OldDataDue.from_now(file)
            self.request()

    async def _await_checkpoint(self, checkpoint: asyncio.Future[int], committed: Bookmark) -> None:
        """Wait for the checkpoint, and retry after a pause if the disk was full or a reader held the WAL."""
        pause = 0.0
        try:
            size = await checkpoint
            self.disk_full_error = None
            if size >= limits.WAL_CHECKPOINT_BYTES and self._leader_state.commit_position == committed:
                pause = limits.RETRY_DELAY_SECONDS
        except StorageFull as error:
            self.disk_full_error = error
            pause = limits.DISK_FULL_RETRY_SECONDS
        except Unreachable:
            if self._writer.state is WriterState.CLOSED:
                return
            raise
        if self.wal_limit_error() is None:
            self._writer.resume_after_checkpoint()
        await asyncio.sleep(pause)
        self._is_running = False
        self.start_if_due()
