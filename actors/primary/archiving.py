"""Keeps a primary's database in cold storage, and serves time travel, forks and verification from there.

Commits drive the uploads, after which the followers compact their logs. Once that is done, only the timers of the next
retention pass and of an hourly compaction request remain.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from raylite.actors.cold import pools, timeline
from raylite.actors.cold.access import ArchiveJobRunner, RevocableArchiveAccess
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.catch_up import read_entries
from raylite.actors.cold.fork import Forker
from raylite.actors.cold.manifest import SnapshotState
from raylite.actors.cold.past import (
    TimeTravelFileCache,
    compare_restore_with_live_file,
    copy_live_database,
    digest_pages,
)
from raylite.actors.cold.restore import restore
from raylite.actors.cold.rewind import rewind
from raylite.actors.cold.snapshot import FilePageSource, write_snapshot
from raylite.actors.cold.upload_schedule import UploadState
from raylite.actors.cold.uploader import Uploader, UploadProgress
from raylite.actors.features.extensions import READ_CONNECTION_EXTENSIONS
from raylite.actors.features.files.transfers import SnapshotWithLogPosition
from raylite.actors.primary.archive_maintenance import ArchiveMaintenance, MaintenanceProgress
from raylite.actors.primary.committed_log import CommittedLog
from raylite.actors.primary.scrubbing import Scrub, scrub
from raylite.actors.primary.templates import TemplateSnapshots
from raylite.actors.scheduler.cursors import Cursor
from raylite.actors.scheduler.past_read import run_time_travel_query
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.directory import new_scratch_folder_path
from raylite.actors.storage.files import RealFileSystem
from raylite.actors.storage.page_set import PageSet
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.actors.writer.jobs import InternalWriteJobRunner
from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import BookmarkError, Corrupt, Error, NotAllowed, Unreachable
from raylite.protocol.query import Query
from raylite.protocol.status import TimeSpan, Verified
from raylite.protocol.system import Settings
from raylite.runtime.platform import threads
from raylite.runtime.platform.machine import boottime, wall_seconds, wall_us
from raylite.runtime.platform.retry import back_off
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

ResultT = TypeVar("ResultT")

_LOG_COMPACTION_RETRY_BACKOFF_FACTOR: Final = 4
"""The factor by which the interval between repeats of a compaction request grows, up to an hour."""
_OPTIONAL_UPLOAD_SECONDS: Final = 5.0
"""Time without an upload after which a read of an archived state continues without the newer entries."""


class ArchiveResumePoint(msgspec.Struct, frozen=True, gc=False):
    """What a sleeping primary remembers of its archive, so that the upload of its next write is a single request."""

    uploads: UploadProgress
    maintenance: MaintenanceProgress

    @property
    def position(self) -> Bookmark:
        """The newest archived entry."""
        return self.uploads.position

    @property
    def due_at(self) -> float:
        """The `boottime` of the next inspection of the archive, or of the next retention pass."""
        return min(self.maintenance.next_state_read_at, self.maintenance.next_retention_at)


class ArchiveManager:
    """Uploads a primary's log to the database's archive in cold storage, and reads past states from there.

    Args:
        settings: The system's settings.
        database_id: The database's id.
        source: The committed log.
        directory: The primary's directory.
        past: The directory in which this node caches database files for time travel.
        clock_us: The clock that timestamps the log's entries, in Unix microseconds.
        defer: Do not contact cold storage until the first upload is due. A host actor may be opening
            hundreds of databases.
        replacement_error: Returns the error for writes if another system has taken over cold storage.
        owns_store: Returns whether this system has recently been confirmed as the owner of cold storage.
        on_compaction: Called with the entry up to which the followers are asked to compact their logs.
        upload_slots: Limits the concurrent uploads of the process.
        resumed: The result of `resume_point` before this primary slept.
    """

    def __init__(
        self,
        settings: Settings,
        database_id: str,
        source: CommittedLog,
        directory: Path,
        past: Path,
        clock_us: Callable[[], int] = wall_us,
        *,
        defer: bool = False,
        replacement_error: Callable[[], Error | None] = lambda: None,
        owns_store: Callable[[], bool],
        on_compaction: Callable[[Bookmark], None] = lambda _: None,
        upload_slots: asyncio.Semaphore | None = None,
        resumed: ArchiveResumePoint | None = None,
    ) -> None:
        self._on_compaction = on_compaction
        self._replacement_error = replacement_error
        self._committed_log = source
        self._primary_directory = directory
        self._get_time_us = clock_us
        self._database_id = database_id
        self._access = access = RevocableArchiveAccess(settings, database_id)
        self._past_state_directory = past
        self._config = settings.config
        self._repair_worker = ArchiveJobRunner(access, pools.create_archive_read_executor())
        self._read_worker = ArchiveJobRunner(access, pools.create_archive_read_executor())
        self._past_state_worker = ArchiveJobRunner(access, pools.create_historical_query_executor())
        self._uploader = Uploader(
            access.open_archive(),
            source,
            ArchiveJobRunner(access, pools.create_upload_executor()),
            self._on_uploaded,
            settings.config.upload_seconds,
            owns_store,
            upload_slots,
        )
        self._maintenance = ArchiveMaintenance(access, self._uploader, directory, settings)
        self._uploader.archive_watcher = self._maintenance
        self.templates = TemplateSnapshots(
            directory, source.newest_position, self.upload_log_briefly, self.read
        )
        self._forker = Forker()
        self._fork_worker = ArchiveJobRunner(access, pools.create_fork_executor())
        self._reported_log_bytes = 0
        self._backlog_timer: asyncio.TimerHandle | None = None
        self._compaction_timer: asyncio.TimerHandle | None = None
        self._is_compaction_scheduled = False
        if resumed is not None:
            self._uploader.continue_from(resumed.uploads)
            self._maintenance.continue_from(resumed.maintenance)
        self._update_upload_backlog()
        if defer:
            self._uploader.schedule.defer_reading_archive_state(boottime() + settings.config.upload_seconds)

    # Uploads

    def on_committed(self) -> None:
        """Schedule an update of the upload backlog after a commit. This runs on the write path, so it must be cheap."""
        if self._backlog_timer is None and not self._access.is_fenced:
            self._backlog_timer = asyncio.get_running_loop().call_later(
                limits.UPLOAD_BACKLOG_RECOUNT_SECONDS, self._update_upload_backlog
            )

    @property
    def write_rejection_error(self) -> Error | None:
        """The error that rejects writes if the system was replaced or the upload backlog is too large, or None."""
        return self._replacement_error() or self._uploader.schedule.backpressure_error

    def upload_state(self) -> UploadState:
        """Return the status of uploads to cold storage.

        If uploads have no problem, the failure reason reports any problem of snapshots or retention.
        """
        state = self._uploader.state()
        return (
            state
            if state.failure_reason
            else msgspec.structs.replace(state, failure_reason=self._maintenance.problem_message)
        )

    async def upload_log_through(self, position: Bookmark, seconds: float | None = None) -> None:
        """Return once everything up to the committed entry `position` is uploaded.

        Raises `Unreachable` after `seconds` without an upload. The default is `COLD_FLUSH_TIMEOUT_SECONDS`.
        """
        self._access.check_not_fenced()
        self._update_upload_backlog()
        await self._uploader.flush(
            position, limits.COLD_FLUSH_TIMEOUT_SECONDS if seconds is None else seconds
        )

    async def upload_log_briefly(self, position: Bookmark | None = None) -> None:
        """Upload the log up to `position` or to its end, but raise `Unreachable` soon if uploads fail."""
        await self.upload_log_through(
            position or self._committed_log.newest_position(), _OPTIONAL_UPLOAD_SECONDS
        )

    async def upload_for_sleep(self) -> None:
        """Upload the committed log now, and finish any merge or snapshot that is due. The caller sets a deadline.

        Raises `Unreachable` if uploads fail.
        """
        self._access.check_not_fenced()
        self._update_upload_backlog()
        position = self._committed_log.newest_position()
        await self._uploader.flush(position, _OPTIONAL_UPLOAD_SECONDS, inspects=False)
        await self._maintenance.finish_due_work()

    def resume_point(self) -> ArchiveResumePoint | None:
        """Return the state with which a primary can sleep, or None while the archive needs it."""
        uploads, maintenance = self._uploader.progress(), self._maintenance.progress()
        return ArchiveResumePoint(uploads, maintenance) if uploads and maintenance else None

    async def run(
        self,
        take_snapshot: Callable[[], Awaitable[SnapshotWithLogPosition]],
        jobs: InternalWriteJobRunner | None = None,
    ) -> None:
        """Upload and maintain the archive until cancelled.

        `take_snapshot` returns a snapshot of the live database. `jobs` runs the scrubs, and without it there are none.
        """
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._uploader.run())
                group.create_task(self._maintenance.run(partial(self._scrub, jobs) if jobs else None))
                if jobs:
                    snapshot = partial(self._maintenance.snapshot_for_forks, partial(self._scrub, jobs))
                    group.create_task(self.templates.run(snapshot))
                await self._run_archive_gap_repair_loop(take_snapshot)
        finally:
            self.fence()

    async def sweep(self, seconds: float) -> bool:
        """Run a retention sweep now. See `ArchiveMaintenance.sweep`."""
        return await self._maintenance.sweep(seconds)

    async def _scrub(self, jobs: InternalWriteJobRunner) -> Scrub:
        async with self.temporary_folder() as folder:
            done = await scrub(jobs, self._database_id, folder)
        await self.upload_log_through(done.end)
        return done

    def fence(self) -> None:
        """Block all further requests to cold storage, on every thread. Safe to repeat."""
        self._access.fence()
        for timer in (self._backlog_timer, self._compaction_timer):
            if timer is not None:
                timer.cancel()

    def _update_upload_backlog(self) -> None:
        """Tell the uploader how many bytes of log were committed since the last call."""
        if self._backlog_timer is not None:
            self._backlog_timer.cancel()
            self._backlog_timer = None
        committed = self._committed_log.bytes_committed_in_epoch()
        if committed > self._reported_log_bytes:
            self._uploader.on_bytes_committed(committed - self._reported_log_bytes)
            self._reported_log_bytes = committed

    # Log compaction

    def _on_uploaded(self, _: Bookmark) -> None:
        self._schedule_compaction_to_archived_entry()

    def _schedule_compaction_to_archived_entry(self) -> None:
        """Schedule the compaction of the followers' logs up to the newest archived entry.

        The delay lets an actor that is just starting from the archive still find the later entries.
        """
        held = self._uploader.schedule.archived_position
        if held is not None and not self._is_compaction_scheduled:
            self._is_compaction_scheduled = True
            self._set_compaction_timer(held, limits.LOG_COMPACTION_DELAY_SECONDS)

    def _set_compaction_timer(self, held: Bookmark, seconds: float) -> None:
        if self._compaction_timer is not None:
            self._compaction_timer.cancel()
        if not self._access.is_fenced:
            self._compaction_timer = asyncio.get_running_loop().call_later(
                seconds, self._request_log_compaction, held, seconds
            )

    def _request_log_compaction(self, held: Bookmark, waited_seconds: float) -> None:
        """Ask the followers to compact their logs, and repeat the request at growing intervals in case they miss it."""
        self._is_compaction_scheduled = False
        if self._uploader.schedule.is_archived(held):  # otherwise the archive has turned out to be corrupt
            self._on_compaction(held)
            self._committed_log.compact(held)
        if self._uploader.schedule.archived_position != held:
            self._schedule_compaction_to_archived_entry()
        else:
            longer = waited_seconds * _LOG_COMPACTION_RETRY_BACKOFF_FACTOR
            self._set_compaction_timer(held, min(longer, limits.COLD_MAINTENANCE_SECONDS))

    # Repairs

    async def find_diverged_archive_position(self) -> Bookmark | None:
        """Return the archive's newest entry if it is not in this primary's log, or else None.

        The archive can hold such a conflicting entry after a disk was cloned.
        """
        await self._uploader.archive_matches_own_log(
            await self._repair_worker.run_in_thread(self._access.open_archive().read_state)
        )
        return self._uploader.conflicting_archived_position

    async def resume_archive_from_live_snapshot(
        self, take_snapshot: Callable[[], Awaitable[SnapshotWithLogPosition]]
    ) -> None:
        """Upload a snapshot of the live database, and resume log uploads from there. Nothing is deleted.

        If the archive holds conflicting histories, a restore uses the one with the highest epoch. This
        primary's epoch must therefore exceed the epoch of any conflicting entry.
        """
        async with self.temporary_folder() as folder:
            taken = await take_snapshot()
            await threads.run_in_thread(copy_live_database, taken.snapshot, folder, self._database_id)
            write = partial(
                self._upload_snapshot_file, folder / "live", taken.bookmark, self._committed_log.epoch_table()
            )
            await self._repair_worker.run_in_thread(write)
        self._uploader.resume()

    async def _run_archive_gap_repair_loop(
        self, take_snapshot: Callable[[], Awaitable[SnapshotWithLogPosition]]
    ) -> None:
        """Upload a live snapshot whenever the archive lacks entries that the followers have already compacted."""
        backoff = Backoff(limits.COLD_SNAPSHOT_CHECK_SECONDS, limits.COLD_MAINTENANCE_SECONDS)
        failures = 0
        while True:
            await self._uploader.source_log_gap_event.wait()
            try:
                if await self.find_diverged_archive_position() is None:
                    await self.resume_archive_from_live_snapshot(take_snapshot)
                failures = 0
                self._maintenance.on_archive_repaired()
            except Error:  # the next upload fails too, and reports the reason
                await back_off(backoff, failures)
                failures += 1
            self._uploader.source_log_gap_event.clear()

    def _upload_snapshot_file(
        self, path: Path, position: Bookmark, epochs: tuple[tuple[int, int], ...]
    ) -> None:
        pages = path.stat().st_size // PAGE_SIZE
        state = SnapshotState(
            self._access.database_id, position, self._get_time_us(), pages, epoch_starts=epochs
        )
        with FilePageSource(path, state) as source:
            store = self._access.open_archive(marker_age_seconds=0.0).store
            write_snapshot(
                store,
                source,
                None,
            )

    # Reading. Each `goal` is a committed entry, which is uploaded first.

    async def bookmark_at_time(self, time_us: int) -> str:
        """Return the bookmark of the newest entry that is not later than `time_us`, in microseconds since 1970.

        Raises `ParameterError` if no such entry is kept, and `Unreachable` if the store fails.
        """
        try:
            await self.upload_log_briefly()
        except Unreachable:
            # Newer entries matter to an earlier time only if the clock was set back.
            if time_us >= self._uploader.last_archived_timestamp_us:
                await self.upload_log_through(self._committed_log.newest_position())
        found = await self._read_worker.run_in_thread(
            partial(timeline.restore_point_at_time, self._access.open_archive(), time_us, self._get_time_us())
        )
        return str(found.bookmark)

    async def restorable_range(self) -> TimeSpan:
        """Return the oldest and the newest state that can be restored from the archive."""
        await self.upload_log_through(self._committed_log.newest_position())
        found = await self._read_worker.run_in_thread(
            partial(timeline.restorable_range, self._access.open_archive())
        )
        oldest = found.oldest_restore_point
        newest = found.newest_restore_point
        return TimeSpan(str(oldest.bookmark), oldest.time_us, str(newest.bookmark), newest.time_us)

    async def read(self, job: Callable[[Archive], ResultT]) -> ResultT:
        """Call a blocking function with the archive, on a thread for reads of cold storage."""
        return await self._read_worker.run_in_thread(partial(job, self._access.open_archive()))

    async def run_on_past_states(self, job: Callable[[], ResultT]) -> ResultT:
        """Call a blocking function that reads the files of past states, on a thread for queries of the past."""
        return await self._past_state_worker.run_in_thread(job)

    async def query_past_state(
        self, query: Query, path: Path, deadline: float, cursor: Cursor | None = None
    ) -> ExecutionResult:
        """Run a query on the database file of a past state. Raises `NotAllowed` if the query would write."""
        execution = await self._past_state_worker.run_in_thread(
            lambda: run_time_travel_query(
                path, query, deadline - boottime(), self._config, READ_CONNECTION_EXTENSIONS, cursor
            )
        )
        if execution.needs_writer:
            raise NotAllowed(
                "writing to a past state of the database",
                "Write to the current database, without `at()` or `--at`, or fork the database at that point and write "
                "to the fork.",
            )
        return execution

    async def get_time_travel_database_file(self, goal: Bookmark) -> Path:
        """Return a cached file with the database as it was at the log position `goal`. Later calls may evict the file.

        Raises `BookmarkError` if that state is no longer kept, `StorageFull`, and what the store raises.
        """
        await self.upload_log_through(goal)
        archive = self._access.open_archive()
        return await self._read_worker.run_in_thread(
            lambda: self.open_past_cache().get_or_restore_file(archive, goal)
        )

    def open_past_cache(self) -> TimeTravelFileCache:
        """Return this node's cache of past states. Blocks."""
        return TimeTravelFileCache(self._past_state_directory, RealFileSystem(), wall_seconds)

    async def rewind(
        self, path: Path, goal: Bookmark, newer: Bookmark | None, held: PageSet | None = None
    ) -> PageSet:
        """Write the pages that changed after `goal` into a file in a temporary folder. See `cold.rewind.rewind`.

        `newer` is the last entry to undo, or None for the newest committed one.
        """
        last = newer or self._committed_log.newest_position()
        archive = self._access.open_archive()
        await self.upload_log_through(last)

        def download() -> PageSet:
            with translate_temp_file_os_errors(path):
                path.parent.mkdir(exist_ok=True)
                return rewind(archive, goal, last, RealFileSystem(), path, held)

        return await self._read_worker.run_in_thread(download)

    async def create_fork(self, fork_id: str, goal: Bookmark) -> int:
        """Create the archive of a new database, `fork_id`, from this database's state at the log position `goal`.

        Return that state's Unix time in microseconds. Safe to repeat.
        """
        await self.upload_log_through(goal)
        manifest = await self._fork_worker.run_in_thread(
            partial(self._forker.fork, self._access.open_archive(), fork_id, goal, boottime)
        )
        return manifest.snapshot_state.time_us

    async def compare_snapshot_with_archive(self, snapshot: Snapshot, goal: Bookmark) -> Verified | Corrupt:
        """Compare a snapshot of the live database at the log position `goal` with a restore from cold storage.

        The snapshot is copied and closed first, because cold storage can be slow.
        """
        self._access.check_not_fenced()
        async with self.temporary_folder() as folder:
            live = await threads.run_in_thread(copy_live_database, snapshot, folder, self._database_id)
            await self.upload_log_through(goal)
            try:
                return await self._past_state_worker.run_in_thread(
                    partial(
                        compare_restore_with_live_file,
                        self._access.open_archive(),
                        goal,
                        live,
                        READ_CONNECTION_EXTENSIONS,
                    )
                )
            except OSError:
                self._access.check_not_fenced()  # the next primary has removed the folder
                raise

    async def digest_snapshot(self, snapshot: Snapshot) -> str:
        """Return the digest of a snapshot's pages, and close the snapshot. This needs no cold storage."""

        def digest() -> str:
            return digest_pages(copy_live_database(snapshot, folder, self._database_id))

        async with self.temporary_folder() as folder:
            return await ArchiveJobRunner(self._access, pools.create_digest_executor()).run_in_thread(digest)

    async def read_compacted_entries(self, after: Bookmark, base: Bookmark) -> list[bytes]:
        """Return the next chunks for a replica that is behind `base`, where the followers' logs start, or none."""
        with contextlib.suppress(BookmarkError, Corrupt):
            return await self._read_worker.run_in_thread(
                lambda: read_entries(self._access.open_archive(), after, base)
            )
        return []

    async def digest_archived_state(self, goal: Bookmark) -> str:
        """Return the digest of the pages that cold storage has for a committed entry, or "" if it has expired."""

        def digest() -> str:
            folder.mkdir()
            restore(self._access.open_archive(), goal, RealFileSystem(), folder / "restored")
            return digest_pages(folder / "restored")

        await self.upload_log_through(goal)
        async with self.temporary_folder() as folder:
            try:
                return await self._past_state_worker.run_in_thread(digest)
            except BookmarkError:
                return ""

    @contextlib.asynccontextmanager
    async def temporary_folder(self) -> AsyncGenerator[Path]:
        """Yield the path for a temporary folder in the primary's directory, and remove the folder afterwards."""
        folder = new_scratch_folder_path(self._primary_directory)
        try:
            yield folder
        finally:
            await threads.run_in_thread(partial(shutil.rmtree, folder, ignore_errors=True))
