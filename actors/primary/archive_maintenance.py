"""Checks a database's archive, merges its segments, takes snapshots and deletes expired history."""

from __future__ import annotations

import asyncio
import contextlib
import math
import shutil
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

import msgspec

from raylite.actors.cold import merge, pools
from raylite.actors.cold.access import ArchiveJobRunner, RevocableArchiveAccess, describe_error_for_status
from raylite.actors.cold.archive import Archive, ArchiveState
from raylite.actors.cold.expiry import has_pages_after, next_scrub_time
from raylite.actors.cold.manifest import SnapshotState
from raylite.actors.cold.names import SegmentName, SnapshotName, is_manifest
from raylite.actors.cold.restore import restore
from raylite.actors.cold.retention import RetentionPass
from raylite.actors.cold.schedule import start_delay_for_overdue_work
from raylite.actors.cold.snapshot import FilePageSource, ScrubResult
from raylite.actors.cold.uploader import Uploader
from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.actors.migrations.history_merge import HistoryMerge
from raylite.actors.primary.scrubbing import Scrub
from raylite.actors.storage.directory import new_scratch_folder_path
from raylite.actors.storage.files import RealFileSystem, translate_disk_full
from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.errors import Corrupt, Error, NotAllowed, StorageFull
from raylite.protocol.system import Settings
from raylite.runtime.platform import machine, threads
from raylite.runtime.platform.machine import boottime, wall_seconds
from raylite.runtime.platform.retry import back_off
from raylite.runtime.platform.tasks import wait_for_event

_RETENTION_PASS_TIME_FILE_NAME: Final = "swept"
"""The file in the primary's directory that holds the Unix time of the last retention pass."""
_WAKES_BEFORE_MERGE: Final = 8
"""The number of epochs whose segments are merged. Each wake uploads one, which the next download must read."""

ScrubAndUpload = Callable[[], Awaitable[Scrub]]
"""Scrubs the live database, and returns once the archive has the scrub's log entries."""


class MaintenanceProgress(msgspec.Struct, frozen=True, gc=False):
    """The uploads since the last inspection, and the `boottime` of the next inspection and retention pass."""

    small_segment_count: int
    uploaded_fill: float
    next_state_read_at: float
    next_retention_at: float


class ArchiveMaintenance:
    """Inspects a database's archive in cold storage, merges its segments, adds snapshots, and deletes old history.

    It counts the uploads to know when an inspection pays. Without uploads, only the daily retention pass runs. That
    pass first scrubs the database and takes a snapshot, if the last scrub is old and something has been written since.

    Attributes:
        problem_message: What is wrong with the archive, or "".
    """

    def __init__(
        self, access: RevocableArchiveAccess, uploader: Uploader, directory: Path, settings: Settings
    ) -> None:
        self.problem_message = ""
        self._access = access
        self._uploader = uploader
        self._primary_directory = directory
        self._retention_seconds = settings.retention_seconds
        self._snapshot_seconds = limits.UPLOAD_INTERVALS_BETWEEN_SNAPSHOTS * min(
            settings.config.upload_seconds, limits.COLD_SEGMENT_SECONDS
        )
        self._retry_seconds = settings.config.max_query_seconds
        self._history_merge = HistoryMerge(access, directory)
        self._small_segment_count = 0
        self._uploaded_fill = 0.0
        self._job_runner = ArchiveJobRunner(access, pools.create_maintenance_executor())
        self._snapshot_lock = asyncio.Lock()
        self._schedule_changed = asyncio.Event()
        self._is_waiting = asyncio.Event()
        self._is_working = False
        self._requested_sweep: asyncio.Future[str] | None = None
        self._next_retention_at = boottime() + limits.COLD_RETENTION_CHECK_SECONDS * (
            0.5 + 0.5 * machine.current_machine.random()
        )
        self._next_state_read_at = math.inf
        self._last_state_read_at = -math.inf
        self._last_retention_at = _read_last_retention_pass_time(directory / _RETENTION_PASS_TIME_FILE_NAME)
        self._is_retention_time_saved = True
        self._corrupt_object_names: tuple[str, ...] = ()
        self._gap_message = ""
        self._snapshot_error: Error | None = None
        self._retry_snapshot_at = 0.0
        self._last_verified_snapshot_name: SnapshotName | None = None
        self._schedule_retention_after_last_pass()

    def progress(self) -> MaintenanceProgress | None:
        """Return what `continue_from` needs, or None while work is due or running, or the archive has a problem."""
        if (
            self._is_busy
            or self.problem_message
            or self._snapshot_lock.locked()
            or self._history_merge.is_running
        ):
            return None
        return MaintenanceProgress(
            self._small_segment_count, self._uploaded_fill, self._next_state_read_at, self._next_retention_at
        )

    def continue_from(self, progress: MaintenanceProgress) -> None:
        """Keep counting after the primary has slept. Otherwise its segments would never be merged."""
        self._small_segment_count, self._uploaded_fill = progress.small_segment_count, progress.uploaded_fill
        self._next_retention_at = progress.next_retention_at
        self._schedule_archive_state_read(progress.next_state_read_at)

    async def finish_due_work(self) -> None:
        """Return once no inspection, merge, snapshot or retention pass is due or running."""
        while self._is_busy:
            self._is_waiting.clear()
            self._schedule_changed.set()
            await self._is_waiting.wait()

    @property
    def _is_busy(self) -> bool:
        return self._is_working or min(self._next_state_read_at, self._next_retention_at) <= boottime()

    def on_archive_state_read(self, held: ArchiveState | None) -> None:
        """Schedule the next snapshot check and retention pass, after the uploader has inspected the archive.

        Reusing the uploader's inspection saves a separate check each time the primary starts.
        """
        small = [*chain.from_iterable(merge.plan_merges(held.listed_segments if held else (), ()))]
        self._small_segment_count = len(small)
        if held is not None and (
            held.problems
            or held.needs_snapshot(least_seconds=self._snapshot_seconds)
            or self._small_segment_count >= limits.UPLOADS_BEFORE_MERGE
            or len({one.last_position.epoch for one in small}) >= _WAKES_BEFORE_MERGE
        ):
            self._schedule_archive_state_read(
                max(boottime(), self._last_state_read_at + limits.COLD_SNAPSHOT_CHECK_SECONDS)
            )
        # A new directory: assume no retention pass since the newest snapshot.
        if self._last_retention_at is None:
            first_us = (
                held.segment_chain.ranges[0].segment.last_timestamp_us
                if held and held.segment_chain.ranges
                else None
            )
            self._last_retention_at = (
                wall_seconds() if first_us is None else min(wall_seconds(), first_us / 1e6)
            )
            self._is_retention_time_saved = False
            self._schedule_retention_after_last_pass()
            self._schedule_changed.set()

    def on_segment_added(self, name: SegmentName, size_bytes: int) -> None:
        """Schedule an inspection: soon if the archive has grown enough that a merge or a snapshot may be due."""
        self._small_segment_count += merge.is_small(name, size_bytes)
        self._uploaded_fill += merge.fill(name, size_bytes)
        if self._small_segment_count >= limits.UPLOADS_BEFORE_MERGE:
            self._schedule_archive_state_read(boottime())
        elif self._uploaded_fill >= 0.5 or self.problem_message:
            self._schedule_archive_state_read(boottime() + limits.COLD_SNAPSHOT_CHECK_SECONDS)
        else:  # the archive may have lost an object
            self._schedule_archive_state_read(boottime() + limits.COLD_MAINTENANCE_SECONDS)

    def on_archive_repaired(self) -> None:
        """Clear the last snapshot error, now that a snapshot of the live database has repaired the archive."""
        self._snapshot_error = None
        self._schedule_archive_state_read(boottime() + limits.COLD_SNAPSHOT_CHECK_SECONDS)

    async def sweep(self, seconds: float) -> bool:
        """Run the retention pass now, and return whether it has ended within `seconds`. If not, call this again.

        Raises an `Error` if the pass has failed.
        """
        if self._requested_sweep is None:
            self._requested_sweep = asyncio.get_running_loop().create_future()
            self._next_retention_at = boottime()
            self._schedule_changed.set()
        sweep = self._requested_sweep
        await asyncio.wait([sweep], timeout=seconds)
        if sweep.done() and (problem := sweep.result()):
            raise Error(problem)
        return sweep.done()

    def _on_sweep_ended(self, problem: str) -> None:
        if self._requested_sweep is not None:
            self._requested_sweep.set_result(problem)
            self._requested_sweep = None

    async def run(self, scrub: ScrubAndUpload | None) -> None:
        """Inspect the archive, merge, take snapshots and delete expired history as each is due, until cancelled."""
        async with asyncio.TaskGroup() as group:
            await self._maintain(group, scrub)

    async def _maintain(self, group: asyncio.TaskGroup, scrub: ScrubAndUpload | None) -> None:
        backoff = Backoff(limits.COLD_STORAGE_FIRST_RETRY_SECONDS, limits.COLD_STORAGE_MAX_RETRY_SECONDS)
        failures = 0
        while True:
            self._is_working = False
            await self._wait_until_work_is_due()
            self._is_working = True
            self._next_state_read_at = math.inf
            self._last_state_read_at = boottime()
            self._small_segment_count, self._uploaded_fill = 0, 0.0
            runs_retention = boottime() >= self._next_retention_at
            lost_before = self._gap_message
            self._gap_message = ""
            try:
                is_own = await self._read_state_and_maintain_archive(scrub, runs_retention=runs_retention)
            except Error as error:
                self.problem_message = describe_error_for_status(error)
                self._on_sweep_ended(self.problem_message)
                await back_off(backoff, failures)
                failures += 1
                self._schedule_archive_state_read(boottime())
                continue
            failures = 0
            if runs_retention:
                self._on_sweep_ended(
                    self.problem_message if is_own else self._uploader.state().failure_reason
                )
                pause = limits.COLD_RETENTION_CHECK_SECONDS * (0.9 + 0.2 * machine.current_machine.random())
                if self.problem_message or not is_own:
                    pause = min(pause, limits.COLD_MAINTENANCE_SECONDS)
                elif not self._history_merge.is_running:
                    group.create_task(self._history_merge.run())
                self._next_retention_at = boottime() + pause
            if self._gap_message or not is_own:
                self._schedule_archive_state_read(boottime() + limits.COLD_SNAPSHOT_CHECK_SECONDS)
            # At first the uploader may be about to repair it.
            if self._gap_message and self._gap_message == lost_before:
                self._uploader.source_log_gap_event.set()

    def _schedule_archive_state_read(self, at: float) -> None:
        if at < self._next_state_read_at:
            self._next_state_read_at = at
            self._schedule_changed.set()

    def _schedule_retention_after_last_pass(self) -> None:
        if self._last_retention_at is not None:
            period = limits.COLD_RETENTION_CHECK_SECONDS
            left = period - abs(wall_seconds() - self._last_retention_at)
            delay = left if left > 0 else start_delay_for_overdue_work(-left, period)
            self._next_retention_at = min(self._next_retention_at, boottime() + delay)

    async def _wait_until_work_is_due(self) -> None:
        while True:
            self._schedule_changed.clear()
            if not self._is_retention_time_saved:
                self._is_retention_time_saved = True
                await threads.run_in_thread(
                    _write_last_retention_pass_time,
                    self._primary_directory / _RETENTION_PASS_TIME_FILE_NAME,
                    self._last_retention_at,
                )
            seconds = min(self._next_state_read_at, self._next_retention_at) - boottime()
            if seconds <= 0:
                return
            self._is_waiting.set()
            await wait_for_event(self._schedule_changed, max(seconds, 1e-6))

    async def _read_state_and_maintain_archive(
        self, scrub: ScrubAndUpload | None, *, runs_retention: bool
    ) -> bool:
        """Inspect the archive, then merge, take a snapshot and delete expired history if those are due.

        Return False, and change nothing, if the archive's newest entry is not in this primary's log.
        """
        # Never delete from another system's store.
        archive = self._access.open_archive(marker_age_seconds=0.0)
        async with self._snapshot_lock:
            held = await self._job_runner.run_in_thread(archive.read_state)
            if not await self._uploader.archive_matches_own_log(held):
                self.problem_message = ""  # the uploader reports it
                return False
            scrub_problem = ""
            if (
                runs_retention
                and scrub
                and held
                and not (held.first_segment_after_gap or self._snapshot_error)
            ):
                try:
                    held = await self._scrub_and_snapshot_if_due(archive, held, scrub)
                except Error as error:  # a full disk must not stop the deletion of older history
                    scrub_problem = (
                        f"deleted rows could not be overwritten: {describe_error_for_status(error)}"
                    )
            problem_message = await self._job_runner.run_in_thread(
                partial(self._merge_and_snapshot, archive, held)
            )
        problem_message = problem_message or scrub_problem
        if runs_retention:
            retention = RetentionPass(
                archive, wall_seconds, self._retention_seconds, self._last_verified_snapshot_name
            )
            report = await self._job_runner.run_in_thread(retention.delete_expired_history)
            self._last_retention_at = wall_seconds()
            self._is_retention_time_saved = False
            self._last_verified_snapshot_name = retention.last_verified_snapshot_name
            # A manifest cannot be written again.
            self._corrupt_object_names = tuple(
                name for name in report.corrupt_object_names if not is_manifest(name)
            )
            problem_message = problem_message or report.failure_reason
        self.problem_message = problem_message
        return True

    async def _scrub_and_snapshot_if_due(
        self, archive: Archive, held: ArchiveState, scrub: ScrubAndUpload
    ) -> ArchiveState | None:
        """Return the archive's state afterwards."""
        run = self._job_runner.run_in_thread
        if await run(partial(next_scrub_time, archive, held, self._retention_seconds)) > wall_seconds():
            return held
        await self._scrub_and_snapshot(archive, scrub, is_for_forks=False)
        return await run(archive.read_state)

    async def snapshot_for_forks(self, scrub: ScrubAndUpload) -> None:
        """Scrub the database and take a snapshot now, without waiting for a sweep. Raises the errors of either."""
        async with self._snapshot_lock:
            if self._snapshot_error is None:  # the inspections repeat that attempt
                archive = self._access.open_archive(marker_age_seconds=0.0)
                await self._scrub_and_snapshot(archive, scrub, is_for_forks=True)

    async def _scrub_and_snapshot(
        self, archive: Archive, scrub: ScrubAndUpload, *, is_for_forks: bool
    ) -> None:
        run = self._job_runner.run_in_thread
        done = await scrub()
        scrubbed = await run(archive.read_state)
        if scrubbed is None or not await self._uploader.archive_matches_own_log(scrubbed):
            raise Error("cold storage does not have this primary's log")
        scrubbed.check_no_gap()
        await run(partial(self._write_snapshot, archive, scrubbed, done, is_for_forks=is_for_forks))

    def _merge_and_snapshot(self, archive: Archive, held: ArchiveState | None) -> str:
        """Merge the newest segments, and take a snapshot if one is due. Describe any problem, or return "".

        The snapshot is built from the archive itself, so that the writer is not involved.
        """
        if held is None:
            had = self._uploader.schedule.archived_position is not None
            self._gap_message = "the database's snapshots are missing from cold storage" if had else ""
            return self._gap_message
        if held.first_segment_after_gap:
            self._gap_message = held.first_segment_after_gap
            return "; ".join(held.problems)
        problems = [*held.problems]
        needs_snapshot = held.needs_snapshot(least_seconds=self._snapshot_seconds)
        snapshots = {held.manifest.snapshot_state.bookmark}
        if needs_snapshot:
            snapshots.add(held.newest_restore_point.bookmark)
        try:
            # A corrupt segment needs a snapshot after it. If the archive cannot give one, the live database does.
            needs_snapshot |= bool(merge.merge_segments(archive, held.listed_segments, snapshots))
        except NotAllowed as error:  # a store that denies deletion still needs snapshots
            problems.append(describe_error_for_status(error))
        if needs_snapshot or self._corrupt_object_names or self._snapshot_error:
            if self._snapshot_error is not None and boottime() < self._retry_snapshot_at:
                self._gap_message = (
                    self._snapshot_error.summary if isinstance(self._snapshot_error, Corrupt) else ""
                )
                return describe_error_for_status(self._snapshot_error)
            self._write_snapshot(archive, held)
        return "; ".join(problems)

    def _write_snapshot(
        self, archive: Archive, held: ArchiveState, scrub: Scrub | None = None, *, is_for_forks: bool = False
    ) -> None:
        folder = new_scratch_folder_path(self._primary_directory)
        try:
            with translate_disk_full(folder):
                folder.mkdir()
            state = restore(
                archive, held.newest_restore_point.bookmark, RealFileSystem(), folder / "database"
            )
            keys = self._keys_for_retries(archive, held, state, is_scrubbed=scrub is not None)
            state = msgspec.structs.replace(state, encoded_idempotency_keys=keys.encode())
            if scrub is None:
                scrubbed = ScrubResult(held.manifest.scrubbed_sequence)
            else:
                is_clean = scrub.was_alone and not has_pages_after(archive, held, scrub.end.sequence)
                until = state.bookmark if is_clean and not keys.memory_bytes else scrub.start
                scrubbed = ScrubResult(until.sequence, is_clean, is_for_forks and is_clean)
            with FilePageSource(folder / "database", state) as pages:
                archive.upload_snapshot(pages, self._corrupt_object_names, scrubbed)
            self._corrupt_object_names = ()
            self._snapshot_error = None
        except (Corrupt, StorageFull) as error:  # the attempt was expensive, so do not repeat it soon
            self._snapshot_error = error
            self._retry_snapshot_at = boottime() + limits.COLD_MAINTENANCE_SECONDS
            raise
        finally:
            shutil.rmtree(folder, ignore_errors=True)

    def _keys_for_retries(
        self, archive: Archive, held: ArchiveState, state: SnapshotState, *, is_scrubbed: bool
    ) -> IdempotencyKeys:
        """Return the idempotency keys for a snapshot of `state`.

        Keys that no retry can need would be most of a small database's snapshot. After a scrub none of them may stay,
        because a stored result can hold deleted rows.
        """
        keys = IdempotencyKeys.decode(state.encoded_idempotency_keys, state.bookmark.sequence)
        previous, until_us = held.manifest.snapshot_state, state.time_us - int(self._retry_seconds * 1e6)
        sequence = previous.bookmark.sequence if previous.time_us < until_us else 0
        if not is_scrubbed:
            keys.expire_through(sequence)
            return keys
        last = archive.find_last_complete_entry(held.segment_chain.ranges, until_us)
        keys.expire_through(last.position.sequence if last else sequence, keep=0)
        return keys


def _read_last_retention_pass_time(path: Path) -> float | None:
    try:
        seconds = float(path.read_bytes())
    except (OSError, ValueError):
        return None
    return seconds if math.isfinite(seconds) else None


def _write_last_retention_pass_time(path: Path, seconds: float | None) -> None:
    with contextlib.suppress(OSError):  # without the file, the archive's age decides
        path.write_text(repr(seconds))
