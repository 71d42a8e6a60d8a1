"""A replica's local database: its directory, the file that one thread writes, and the connections that read it.

The file is a cache. A record beside it says which log entries it certainly contains, and the primary resends
the rest.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from raylite.actors.cold.catch_up import catch_up, catch_up_file_to_entry, open_archive
from raylite.actors.core import replica as core
from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.actors.core.replica import PublishToReaders
from raylite.actors.features.extensions import READ_CONNECTION_EXTENSIONS
from raylite.actors.replica.file import ReplicaFile
from raylite.actors.scheduler.read_pool import ReadOutcomeHandler, ReadPool, WriterChangeCounters
from raylite.actors.scheduler.workers import DatabaseWorkerThreads, SerialJobQueue
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.snapshot import OpenSnapshots, Snapshot, check_file_integrity_and_digest
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.generation import DatabaseFileGeneration, read_current_metadata
from raylite.actors.writer import result_expiry
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Error, StorageFull, Unreachable
from raylite.protocol.replication.messages import DatabaseCopyReply
from raylite.protocol.status import DatabaseFileCheck
from raylite.protocol.system import Settings
from raylite.runtime.platform import machine, threads
from raylite.runtime.platform.machine import boottime, wall_us

MAX_APPLY_ON_EVENT_LOOP_BYTES: Final = 64 << 10
"""The maximum bytes of log chunks that a hosted replica applies directly on the event loop.

Up to this size, applying them costs less than handing them to a thread.
"""

CheckPrimaryHasPosition = Callable[[Bookmark], Awaitable[Bookmark | None]]
"""A callback that checks whether the primary's log contains an entry that was restored from cold storage.

It returns None if so, and otherwise another entry to start from. A clone may have uploaded the missing entry.
"""
RequestCopy = Callable[[Bookmark], Awaitable[DatabaseCopyReply | None]]
"""A callback that asks the primary for the database, given the position of the replica's own file."""


class ReplicaDatabase:
    """A replica's local database, which is written and read concurrently. One thread writes the WAL and WAL-index.

    Attributes:
        disk_full_error: The error with which the disk last rejected a write, or None once it accepts writes again.
        is_closing: Whether the replica is stopping, so that no further changes are applied.
    """

    def __init__(
        self,
        database_id: str,
        database: str,
        settings: Settings,
        workers: DatabaseWorkerThreads,
        sink: ReadOutcomeHandler,
    ) -> None:
        self._workers = workers
        self._read_result_handler = sink
        self.disk_full_error: StorageFull | None = None
        self.is_closing = False
        self._database_id = database_id
        self._name = database
        self._settings = settings
        self._queue = SerialJobQueue(workers)
        self._directory: DatabaseDirectory | None = None
        self._file: ReplicaFile | None = None
        self._applier: FileChangeApplier | None = None
        self._open_snapshots = OpenSnapshots()
        self._read_pool: ReadPool | None = None
        self._next_checkpoint_at = 0.0

    @property
    def is_open(self) -> bool:
        return self._read_pool is not None and self._file is not None

    @property
    def can_serve_reads(self) -> bool:
        """Whether the database may serve reads.

        After a crash it must first complete any partly applied entries. If it started empty, it must first
        catch up with its primary.
        """
        return self._read_pool is not None and self._file is not None and self._file.can_serve_reads

    def set_catch_up_target(self, committed: Bookmark) -> None:
        """Set the primary's commit position that a new replica must reach before it serves reads.

        It is the position at the start of the replication stream. See `ReplicaFile.set_catch_up_target`.
        """
        if self._file is not None:
            self._file.set_catch_up_target(committed)

    @property
    def wal_bytes(self) -> int:
        """The size of the WAL, including entries that are not yet visible."""
        return self._file.wal_bytes if self._file else 0

    @property
    def blocked_wal_bytes(self) -> int:
        """The growth of the WAL since readers began to block checkpoints."""
        return self._file.wal_growth_since_checkpoint_blocked if self._file else 0

    @property
    def is_wal_over_limit(self) -> bool:
        """Whether the WAL has outgrown its limit while readers block checkpoints.

        Only the growth since checkpoints became blocked counts, because a single entry can be as large as the
        limit.
        """
        return self.blocked_wal_bytes > limits.MAX_REPLICA_WAL_BYTES

    async def open(
        self, root: Path, check: CheckPrimaryHasPosition, request_copy: RequestCopy | None = None
    ) -> Bookmark:
        """Lock the directory, open the database, and return the newest log entry that the file certainly holds.

        If the disk is full, wait for free space.
        """
        directory = self._directory = await DatabaseDirectory.lock_or_create_fallback_dir_async(
            root, self._settings.config.lease_seconds
        )
        file = self._file = await self._open_file(directory, check, request_copy)
        self._applier = FileChangeApplier(file)
        path = str(file.database_path)
        config = self._settings.config
        self._read_pool = ReadPool(
            self._name,
            path,
            config,
            self._workers,
            self,
            self._read_result_handler,
            on_primary=False,
            extensions=READ_CONNECTION_EXTENSIONS,
        )
        return file.stored_file_metadata.applied_position

    async def _open_file(
        self, directory: DatabaseDirectory, check: CheckPrimaryHasPosition, request_copy: RequestCopy | None
    ) -> ReplicaFile:
        copy = None
        # A file that was found corrupt may have been the primary's, so its successor comes from cold storage.
        if request_copy and not directory.is_database_file_invalidated():
            own = read_current_metadata(directory.path, self._database_id)
            copy = await request_copy(own.applied_position if own else empty_log_bookmark(self._database_id))
        while True:
            try:
                generation, has_advanced = await threads.await_thread_result(
                    self._queue.run(partial(self._load_file, directory, copy))
                )
                if has_advanced and (base := await check(generation.applied_position)):
                    generation = await threads.await_thread_result(
                        self._queue.run(partial(self._rebuild_file_at_position, directory, base))
                    )
                is_empty = not generation.applied_position.sequence
                opening = self._queue.run(partial(ReplicaFile, generation, catches_up=is_empty))
                file = await threads.await_thread_result(opening, discard=ReplicaFile.close)
            except StorageFull as error:
                self.disk_full_error = error
                await asyncio.sleep(limits.DISK_FULL_RETRY_SECONDS)
            else:
                self.disk_full_error = None
                return file

    def _load_file(
        self, directory: DatabaseDirectory, copy: DatabaseCopyReply | None
    ) -> tuple[DatabaseFileGeneration, bool]:
        """Return the primary's copy or else this replica's file, and whether cold storage has advanced that.

        Cold storage that is unreachable, denied or corrupt is ignored here, because the primary streams the
        missing log entries. That stream reports a problem if the followers lack those entries too.
        """
        if copy and copy.file:
            generation = DatabaseFileGeneration.create_with_content(
                directory, self._database_id, copy.position, copy.file
            )
            directory.write_idempotency_keys(
                copy.position, IdempotencyKeys.decode(copy.idempotency_keys, copy.position.sequence)
            )
            return generation, False
        generation = DatabaseFileGeneration.take_over_previous_file(directory, self._database_id)
        settings = self._settings
        before = generation.applied_position
        if settings.cold and not (copy and copy.position == before):
            try:
                archive = open_archive(settings, self._database_id)
                generation = catch_up(archive, generation)
            except StorageFull:
                raise
            except Error:
                generation = DatabaseFileGeneration.take_over_previous_file(directory, self._database_id)
                if generation.replay_target_position and not generation.applied_position.sequence:
                    # SQLite cannot open a download that has stopped before page 1.
                    generation = DatabaseFileGeneration.create_empty(directory, self._database_id, "")
        return generation, generation.applied_position != before

    def _rebuild_file_at_position(
        self, directory: DatabaseDirectory, base: Bookmark
    ) -> DatabaseFileGeneration:
        """Restore the database file from cold storage to `base`, the entry where the followers' logs begin.

        The file is left empty if cold storage fails.
        """
        settings = self._settings
        reason = "cold storage holds a different history of this database"
        generation = DatabaseFileGeneration.create_empty(directory, self._database_id, reason)
        try:
            return catch_up_file_to_entry(open_archive(settings, self._database_id), generation, base)
        except StorageFull:
            raise
        except Error:
            return DatabaseFileGeneration.create_empty(directory, self._database_id, reason)

    @property
    def temp_file_directory(self) -> Path:
        """The directory for the replica's temporary files, such as exports."""
        assert self._directory is not None, "it is claimed first"
        return self._directory.temp_file_folder

    async def take_snapshot(self) -> tuple[Snapshot, Bookmark]:
        """Return a read snapshot of the database, and the position of the last log entry that it includes.

        The two match, because the snapshot is taken on the one thread that makes entries visible.
        """
        file = self._file
        if file is None or self.is_closing:
            raise Unreachable(f"database {self._name!r}", "the replica is stopping")

        def take_snapshot() -> tuple[Snapshot, Bookmark]:
            snapshot = Snapshot(
                file.database_path,
                wal_bytes=lambda: file.wal_growth_since_checkpoint_blocked,
                most_wal_bytes=limits.MAX_REPLICA_WAL_BYTES // 2,
            )
            return self._open_snapshots.add(snapshot), file.max_visible_position

        return await threads.await_thread_result(
            self._queue.run(take_snapshot), discard=lambda found: found[0].close()
        )

    @property
    def read_pool(self) -> ReadPool:
        """The pool of read connections. The database must be open."""
        assert self._read_pool is not None, "an entry is shown only once the copy is open"
        return self._read_pool

    def wait_for_max_visible_position(self, _deadline: float) -> Bookmark:
        """Return a log position at or after the newest entry that a finished read can have seen.

        A replica need not wait, because it advances this position before it makes an entry visible.
        """
        assert self._file is not None, "the file is opened before the read pool"
        return self._file.max_visible_position

    def visible_position(self) -> Bookmark:
        """Return the position of the newest entry that every new read sees."""
        assert self._file is not None, "the file is opened before the read pool"
        return self._file.reader_visible_position

    def writer_change_counters(self) -> WriterChangeCounters:
        """Return zeros for SQLite's change counters and last rowid, because a replica forwards queries that use them.

        See `read_pool.DatabaseStateProvider`.
        """
        return 0, 0, 0

    def is_committing(self) -> bool:
        return False

    def needs_wal_restart(self) -> bool:
        """Return False: reads never pause for a WAL restart, because a replica's checkpoint waits for its readers.

        See `read_pool.DatabaseStateProvider`.
        """
        return False

    def apply_changes(self, changes: Sequence[ReplicaFileChange]) -> asyncio.Future[None] | None:
        """Apply log changes to the file, in order. Return None if they were applied now, or a future if queued.

        Changes are queued while the writer thread has work. A replica in a shared host actor also queues
        large changes. Changes are never rejected for overload, because the replica's in-memory log already
        includes them, and the primary limits the bytes in flight. For errors, see `FileChangeApplier.apply`.
        """
        workers = self._workers
        may_run_inline = workers.resources.allows_sql_on_event_loop or (
            workers.may_block_event_loop and _can_apply_on_event_loop(changes)
        )
        if self._queue or not may_run_inline:
            return self._queue.run(partial(self._initialized_change_applier.apply, changes))
        began = boottime()
        self._initialized_change_applier.apply(changes)
        workers.add_loop_blocked_time(boottime() - began)
        return None

    async def discard_unpublished_entries(self) -> Bookmark:
        """Discard the log entries that readers cannot see yet, and return the newest position that they see.

        Raises `Corrupt` if the database file is unusable.
        """
        return await self._queue.run(self._initialized_change_applier.discard_unpublished_entries)

    def resume_after_disk_full(self) -> None:
        """Accept log changes again after a full disk. They must follow the newest entry that readers see."""
        self._initialized_change_applier.resume_after_disk_full()
        self.disk_full_error = None

    @property
    def is_checkpoint_due(self) -> bool:
        """Whether the WAL is large enough for a checkpoint, and no checkpoint is running or has just ended."""
        return self.wal_bytes >= limits.WAL_CHECKPOINT_BYTES and boottime() >= self._next_checkpoint_at

    async def keep_file_recent(self) -> None:
        """Checkpoint at intervals, and return once the database file has every visible entry.

        A primary that takes the file discards the WAL, so the followers must not have compacted the entries in it.
        """
        file = self._file
        assert file is not None, "the file is open"
        while (applied := file.stored_file_metadata.applied_position) != file.reader_visible_position:
            await asyncio.sleep(limits.LOG_COMPACTION_DELAY_SECONDS / 3)
            if file.stored_file_metadata.applied_position == applied and not self.is_closing:
                await self.checkpoint(force=True)

    async def remove_old_data(self) -> None:
        """Call `ReplicaFile.remove_old_data` at intervals, and return once that has covered every visible entry."""
        while (file := self._file) is not None:
            position = file.reader_visible_position
            await asyncio.sleep(result_expiry.OLD_DATA_SECONDS)
            if self.is_closing:
                return
            with contextlib.suppress(StorageFull):
                is_done = await self._queue.run(partial(file.remove_old_data, position.sequence))
                if is_done and position == file.reader_visible_position:
                    return

    async def checkpoint(self, *, force: bool = False) -> None:
        """Checkpoint the WAL. If the disk is full, the WAL keeps growing and the checkpoint is retried later."""
        assert self._file is not None, "the file is open"
        self._next_checkpoint_at = math.inf
        began = boottime()
        try:
            await self._queue.run(partial(self._file.checkpoint_if_due, force=force))
            self._next_checkpoint_at = 2 * boottime() - began  # pause for as long as the checkpoint took
        except StorageFull:
            self._next_checkpoint_at = boottime() + limits.DISK_FULL_RETRY_SECONDS

    def write_heartbeat_for_local_readers(self) -> None:
        """Tell clients that read the replica's file directly that the replica is alive.

        They stop reading it after `IN_PROCESS_READ_HEARTBEAT_TIMEOUT_SECONDS` without a heartbeat.
        """
        if self._file is not None and not self.is_closing:
            self._file.write_heartbeat_for_local_readers()

    def mark_file_unusable(self) -> None:
        """Make the next process that opens this directory start with an empty database."""
        if self._file is not None:  # otherwise the directory may already belong to the next process
            self._file.mark_unusable()

    async def check_integrity(self, actor: str, region: str) -> DatabaseFileCheck:
        """Check the whole database file for corruption. Raise `Unreachable` if it is not open and consistent yet.

        New log entries wait meanwhile, so that the digest belongs to the reported bookmark.
        """
        file = self._file
        if file is None or self.is_closing or not file.is_consistent:
            raise Unreachable(actor, "the replica has not opened its database file yet")

        def check() -> DatabaseFileCheck:
            with contextlib.closing(
                Engine.open_replica_reader(
                    str(file.database_path), self._settings.config, READ_CONNECTION_EXTENSIONS
                )
            ) as engine:
                return check_file_integrity_and_digest(engine, actor, region, file.reader_visible_position)

        return await self._queue.run(check)

    def stop_reads(self) -> None:
        """Reject queued and later reads, and interrupt running reads."""
        if self._read_pool is not None:
            self._read_pool.stop()

    async def close(self) -> None:
        """Close the database once its running jobs have ended, and then unlock the directory."""
        self.is_closing = True
        if self._read_pool is not None:
            await self._read_pool.close()
        file = self._file
        self._file = None
        if file is not None:
            await self._queue.run(self._open_snapshots.close)
            await self._queue.run(file.close)
        await self._workers.stop()
        if self._directory is not None:
            self._directory.unlock()

    @property
    def _initialized_change_applier(self) -> FileChangeApplier:
        assert self._applier is not None, "the stream begins once the file is open"
        return self._applier


ReplicaFileChange = core.AppendChunksToWal | core.TruncateWalChunks | core.PublishToReaders


def _can_apply_on_event_loop(changes: Sequence[ReplicaFileChange]) -> bool:
    writes = [one for one in changes if isinstance(one, core.AppendChunksToWal)]
    return sum(one.size_bytes for write in writes for one in write.chunks) <= MAX_APPLY_ON_EVENT_LOOP_BYTES


class FileChangeApplier:
    """Applies the replication state machine's changes (write, truncate, publish) to a replica's database file.

    Only the file's writer thread may apply or discard changes.

    After the disk has rejected a change, all later changes are rejected too, until `resume_after_disk_full`.
    """

    def __init__(self, file: ReplicaFile) -> None:
        self._file = file
        self._disk_full_event = machine.current_machine.new_threading_event()

    def apply(self, changes: Sequence[ReplicaFileChange]) -> None:
        """Apply log changes to the database file in order, and stop at the first that fails.

        Raises:
            StorageFull: A change, in this call or an earlier one, did not fit on the disk.
            Corrupt: A change cannot be applied, or the file is unusable.
        """
        if self._disk_full_event.is_set():
            raise StorageFull(str(self._file.database_path), "an earlier log entry did not fit on the disk")
        try:
            for change in changes:
                self._apply_one_change(change)
        except StorageFull:
            self._disk_full_event.set()
            raise

    def discard_unpublished_entries(self) -> Bookmark:
        """Discard the log entries that readers cannot see yet, and return the newest position that they see.

        Raises `Corrupt` if the database file is unusable.
        """
        return self._file.discard_unpublished_entries()

    def resume_after_disk_full(self) -> None:
        """Accept log changes again after a full disk. They must follow the newest entry that readers see."""
        self._disk_full_event.clear()

    def _apply_one_change(self, change: ReplicaFileChange) -> None:
        match change:
            case core.AppendChunksToWal():
                self._file.append_log_chunks(change.chunks, change.encoded)
            case core.TruncateWalChunks():
                self._file.discard_log_chunks_after(change.position)
            case core.PublishToReaders():
                self._file.make_visible_to_readers(change.position)


class VisibleLogPositionTracker:
    """Tracks the newest entry that every reader of a replica sees, and lets reads wait for a bookmark.

    Attributes:
        lag_ms: The time from that entry's commit until it became visible, if known.
        on_position_advanced: Called after each entry becomes visible.
    """

    def __init__(self, position: Bookmark) -> None:
        self.position = position
        self.lag_ms: float | None = None
        self.on_position_advanced: Callable[[], None] | None = None
        self._lag_measured_at = 0.0
        self._next_advance_future: asyncio.Future[None] | None = None

    @property
    def recent_lag_ms(self) -> float | None:
        """The replication lag of the newest entry, or 0 if no entry has arrived within `METRICS_SECONDS`."""
        is_idle = self.lag_ms is not None and boottime() - self._lag_measured_at > limits.METRICS_SECONDS
        return 0.0 if is_idle else self.lag_ms

    def advance(self, publish: PublishToReaders) -> None:
        """Record that the log is visible up to the published entry, and wake the waiting reads."""
        if publish.position.sequence > self.position.sequence:
            self.position = publish.position
        if self._next_advance_future is not None:
            self._next_advance_future.set_result(None)
            self._next_advance_future = None
        if self.on_position_advanced is not None:
            self.on_position_advanced()
        if publish.commit_time_us:
            self.lag_ms = max(0, wall_us() - publish.commit_time_us) / 1000
            self._lag_measured_at = boottime()

    async def wait_for_bookmark(self, bookmark: Bookmark, can_serve: Callable[[], bool]) -> bool:
        """Wait until readers see the log up to the position `bookmark`, and `can_serve` returns True.

        Return False if that does not happen within `limits.BOOKMARK_WAIT_SECONDS`.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limits.BOOKMARK_WAIT_SECONDS):
                while not (self.has_reached_bookmark(bookmark) and can_serve()):
                    self._next_advance_future = (
                        self._next_advance_future or asyncio.get_running_loop().create_future()
                    )
                    await asyncio.shield(self._next_advance_future)
                return True
        return False

    def has_reached_bookmark(self, bookmark: Bookmark) -> bool:
        """Return whether the bookmark's entry is visible now."""
        return (bookmark.epoch, bookmark.sequence) <= (self.position.epoch, self.position.sequence)
