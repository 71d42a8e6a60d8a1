"""Checks a database's archive, takes snapshots and deletes expired history."""

from __future__ import annotations

import asyncio
import contextlib
import math
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from raylite.actors.cold import pools
from raylite.actors.cold.access import ArchiveJobRunner, RevocableArchiveAccess, describe_error_for_status
from raylite.actors.cold.archive import Archive, ArchiveState
from raylite.actors.cold.names import SnapshotName, is_manifest
from raylite.actors.cold.restore import restore
from raylite.actors.cold.retention import RetentionPass
from raylite.actors.cold.schedule import start_delay_for_overdue_work
from raylite.actors.cold.snapshot import FilePageSource, SnapshotUpload
from raylite.actors.cold.uploader import Uploader
from raylite.actors.storage.directory import new_scratch_folder_path
from raylite.actors.storage.files import RealFileSystem, translate_disk_full
from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.errors import Corrupt, Error, StorageFull
from raylite.runtime.platform import machine, threads
from raylite.runtime.platform.machine import boottime, wall_seconds

_RETENTION_PASS_TIME_FILE_NAME: Final = "swept"
"""The file in the primary's directory that holds the Unix time of the last retention pass."""
_MISSED_RETENTION_PASSES_UNTIL_OVERDUE: Final = 24
"""The number of missed retention passes after which a starting primary runs a pass without the usual delay.

Fewer missed passes can wait, because history expires a day at a time.
"""


class ArchiveMaintenance:
    """Inspects a database's archive in cold storage, adds snapshots to it, and deletes its expired history.

    While nothing is uploaded, only the periodic deletion (the retention pass) runs.

    Attributes:
        problem_message: What is wrong with the archive, or "".
    """

    def __init__(
        self, access: RevocableArchiveAccess, uploader: Uploader, directory: Path, retention_seconds: float
    ) -> None:
        self.problem_message = ""
        self._access = access
        self._uploader = uploader
        self._primary_directory = directory
        self._retention_seconds = retention_seconds
        self._job_runner = ArchiveJobRunner(access, pools.create_maintenance_executor())
        self._schedule_changed = asyncio.Event()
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
        self._expedite_overdue_retention_pass()

    def on_archive_state_read(self, held: ArchiveState | None) -> None:
        """Schedule the next snapshot check and retention pass, after the uploader has inspected the archive.

        Reusing the uploader's inspection saves a separate check each time the primary starts.
        """
        if held is not None and (held.problems or held.needs_snapshot()):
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
            self._expedite_overdue_retention_pass()
            self._schedule_changed.set()

    def on_segment_added(self) -> None:
        """Schedule a check of the archive, because it has grown since it was last inspected."""
        self._schedule_archive_state_read(boottime() + limits.COLD_SNAPSHOT_CHECK_SECONDS)

    def on_archive_repaired(self) -> None:
        """Clear the last snapshot error, now that a snapshot of the live database has repaired the archive."""
        self._snapshot_error = None

    async def run(self, on_retention: Callable[[], None]) -> None:
        """Inspect the archive, take snapshots and delete expired history as each becomes due, until cancelled.

        `on_retention` is called after each scheduled pass that looks for expired history.
        """
        backoff = Backoff(limits.COLD_STORAGE_FIRST_RETRY_SECONDS, limits.COLD_STORAGE_MAX_RETRY_SECONDS)
        failures = 0
        while True:
            await self._wait_until_work_is_due()
            self._next_state_read_at = math.inf
            self._last_state_read_at = boottime()
            runs_retention = boottime() >= self._next_retention_at
            lost_before = self._gap_message
            self._gap_message = ""
            try:
                is_own = await self._read_state_and_maintain_archive(runs_retention=runs_retention)
            except Error as error:
                self.problem_message = describe_error_for_status(error)
                await asyncio.sleep(backoff.delay_seconds(failures, machine.current_machine.random()))
                failures += 1
                self._schedule_archive_state_read(boottime())
                continue
            failures = 0
            if runs_retention:
                self._next_retention_at = boottime() + limits.COLD_RETENTION_CHECK_SECONDS * (
                    0.9 + 0.2 * machine.current_machine.random()
                )
                on_retention()
            if self._gap_message or not is_own:
                self.on_segment_added()
            # At first the uploader may be about to repair it.
            if self._gap_message and self._gap_message == lost_before:
                self._uploader.source_log_gap_event.set()

    def _schedule_archive_state_read(self, at: float) -> None:
        if at < self._next_state_read_at:
            self._next_state_read_at = at
            self._schedule_changed.set()

    def _expedite_overdue_retention_pass(self) -> None:
        period = _MISSED_RETENTION_PASSES_UNTIL_OVERDUE * limits.COLD_RETENTION_CHECK_SECONDS
        overdue = (
            -1.0
            if self._last_retention_at is None
            else abs(wall_seconds() - self._last_retention_at) - period
        )
        if overdue >= 0:
            self._next_retention_at = min(
                self._next_retention_at, boottime() + start_delay_for_overdue_work(overdue, period)
            )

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
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(seconds, 1e-6)):
                    await self._schedule_changed.wait()

    async def _read_state_and_maintain_archive(self, *, runs_retention: bool) -> bool:
        """Inspect the archive, then take a snapshot and delete expired history if those are due.

        Return False, and change nothing, if the archive's newest entry is not in this primary's log.
        """
        # Never delete from another system's store.
        archive = self._access.open_archive(marker_age_seconds=0.0)
        held = await self._job_runner.run_in_thread(archive.read_state)
        if not await self._uploader.archive_matches_own_log(held):
            self.problem_message = ""  # the uploader reports it
            return False
        problem_message = await self._job_runner.run_in_thread(partial(self._snapshot_if_due, archive, held))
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

    def _snapshot_if_due(self, archive: Archive, held: ArchiveState | None) -> str:
        """Take a snapshot if one is due. Return a description of any problem in the archive, or "".

        The snapshot is built from the archive itself, so that the writer is not involved.
        """
        if held is None:
            had = self._uploader.schedule.archived_position is not None
            self._gap_message = "the database's snapshots are missing from cold storage" if had else ""
            return self._gap_message
        if held.first_segment_after_gap:
            self._gap_message = held.first_segment_after_gap
        elif self._corrupt_object_names or held.needs_snapshot():
            if self._snapshot_error is not None and boottime() < self._retry_snapshot_at:
                self._gap_message = (
                    self._snapshot_error.summary if isinstance(self._snapshot_error, Corrupt) else ""
                )
                return describe_error_for_status(self._snapshot_error)
            self._write_snapshot(archive, held)
        return "; ".join(held.problems)

    def _write_snapshot(self, archive: Archive, held: ArchiveState) -> None:
        folder = new_scratch_folder_path(self._primary_directory)
        try:
            with translate_disk_full(folder):
                folder.mkdir()
            state = restore(
                archive, held.newest_restore_point.bookmark, RealFileSystem(), folder / "database"
            )
            with FilePageSource(folder / "database", state) as pages:
                archive.upload_snapshot(
                    pages,
                    SnapshotUpload(self._job_runner.new_upload_id(), self._job_runner.now),
                    self._corrupt_object_names,
                )
            self._corrupt_object_names = ()
            self._snapshot_error = None
        except (Corrupt, StorageFull) as error:  # the attempt was expensive, so do not repeat it soon
            self._snapshot_error = error
            self._retry_snapshot_at = boottime() + limits.COLD_RETENTION_CHECK_SECONDS
            raise
        finally:
            shutil.rmtree(folder, ignore_errors=True)


def _read_last_retention_pass_time(path: Path) -> float | None:
    try:
        seconds = float(path.read_bytes())
    except (OSError, ValueError):
        return None
    return seconds if math.isfinite(seconds) else None


def _write_last_retention_pass_time(path: Path, seconds: float | None) -> None:
    with contextlib.suppress(OSError):  # without the file, the archive's age decides
        path.write_text(repr(seconds))
