"""A primary's time travel: reads, restores and forks of earlier states, and verification of cold storage."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from contextlib import closing
from pathlib import Path

from raylite.actors.cold.fork import fork_start_position
from raylite.actors.features.files.imports import take_snapshot
from raylite.actors.features.files.transfers import SnapshotWithLogPosition
from raylite.actors.platform import threads
from raylite.actors.primary.archiving import ArchiveManager
from raylite.actors.primary.opening import StartupRequestGate
from raylite.actors.primary.restore_job import RestoreJob
from raylite.actors.scheduler.cursors import Cursor
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.catalogue import Fork
from raylite.policies.errors import Corrupt, DatabaseNotFound, Error, NotAllowed, NotPrimary
from raylite.policies.query import Query
from raylite.policies.status import Restored, TimeSpan, Verified


class TimeTravel:
    """Serves reads, restores and forks of the past states of one primary's database.

    Args:
        database: The database's name.
        database_id: Its id.
        opening: Admits requests, and runs write jobs.
        cold: Whether the system has cold storage.
        archive: Returns the archive, or None before the primary is open.
        primary_directory: Returns the directory that the primary of a database id would use on this node.
        spawn: Starts a background task.
    """

    def __init__(
        self,
        database: str,
        database_id: str,
        opening: StartupRequestGate,
        *,
        cold: bool,
        archive: Callable[[], ArchiveManager | None],
        primary_directory: Callable[[str], Path],
        spawn: Callable[[Coroutine[object, object, None]], object],
    ) -> None:
        self._database_name, self._database_id, self._has_cold_storage = database, database_id, cold
        self._startup_gate, self._get_archive_manager = opening, archive
        self._get_primary_directory, self._spawn_task = primary_directory, spawn

    def require_matching_database_id(self, database_id: str) -> TimeTravel:
        """Check the database id and return `self`. Raise `DatabaseNotFound` if the id is another database's."""
        if database_id != self._database_id:
            raise DatabaseNotFound(self._database_name, self._database_id)
        return self

    async def query_past_state(
        self, query: Query, cursor: Cursor | None = None
    ) -> tuple[ExecutionResult, Bookmark]:
        """Run a query on the past state at the bookmark `query.at`. Return the result and the parsed bookmark.

        Raises `BookmarkError` if that state is no longer kept, and `NotAllowed` if the query would write.
        """
        with self._startup_gate.track_as_query_in_flight(query.database, query.at):
            goal = Bookmark.parse(query.at)
            return await self._require_archive_manager().query_past_state(query, goal, cursor), goal

    async def bookmark_at_time(self, time_us: int) -> str:
        """Return the bookmark of the database's state at a Unix time in microseconds.

        See `ArchiveManager.bookmark_at_time`.
        """
        await self._startup_gate.wait_until_primary_is_open()
        return await self._require_archive_manager().bookmark_at_time(time_us)

    async def restorable_range(self) -> TimeSpan:
        """Return the oldest and the newest state that time travel can read."""
        await self._startup_gate.wait_until_primary_is_open()
        return await self._require_archive_manager().restorable_range()

    async def cache_past_state_file(self, bookmark: str) -> Path:
        """Return a cached file with the database's state at a bookmark.

        Raises `BookmarkError` if that state is no longer kept, `StorageFull`, and the errors of cold storage.
        """
        await self._startup_gate.wait_until_primary_is_open()
        with self._startup_gate.track_as_query_in_flight(self._database_id, bookmark):
            return await self._require_archive_manager().get_time_travel_database_file(
                Bookmark.parse(bookmark)
            )

    async def restore(self, bookmark: str) -> Restored:
        """Restore the database to its state at a bookmark, as one new log entry.

        Raises the same errors as any other write.
        """
        with closing(RestoreJob(await self.cache_past_state_file(bookmark), bookmark)) as job:
            _, position = await self._startup_gate.run(self._database_id, job)
            return Restored(str(position), job.bookmark_before_restore)

    async def fork(self, fork_id: str, bookmark: str) -> Fork:
        """Create a fork's first snapshot in cold storage, at a bookmark or, for "", at the current state.

        For the current state, the file is also cloned into the directory that the fork's primary would use on this
        node.

        Raises:
            BookmarkError: That state is no longer kept.
            Unreachable: Cold storage is unavailable.
        """
        await self._startup_gate.wait_until_primary_is_open()
        with self._startup_gate.track_as_query_in_flight(self._database_id, bookmark):
            taken = await take_snapshot(self._startup_gate, self._database_id, bookmark)
            goal = Bookmark.parse(bookmark) if bookmark else taken.bookmark
            try:
                if goal.digest == taken.bookmark.digest:
                    await self._clone_database_file_for_fork(fork_id, goal, taken.snapshot)
            finally:
                taken.snapshot.close()  # before cold storage is asked, which may take long
            time_us = await self._require_archive_manager().create_fork(fork_id, goal)
        return Fork(self._database_name, str(goal), time_us)

    async def _clone_database_file_for_fork(self, fork_id: str, goal: Bookmark, snapshot: Snapshot) -> None:
        """Clone the snapshot for the fork's primary, and remove the clone after a while if it is unused.

        A primary that finds no complete clone builds its file from cold storage.
        """
        primary_directory, base = self._get_primary_directory(fork_id), fork_start_position(fork_id, goal)
        self._spawn_task(_remove_unused_fork_file_later(primary_directory))
        with contextlib.suppress(Error, OSError):
            await threads.run_in_thread(
                DatabaseFileGeneration.prepopulate_with_database_file,
                primary_directory,
                fork_id,
                base,
                snapshot.copy_byte_for_byte,
            )

    async def take_current_snapshot(self) -> SnapshotWithLogPosition:
        """Return a snapshot of the database's current state, once that state is committed. The caller closes it."""
        await self._startup_gate.wait_until_primary_is_open()
        return await take_snapshot(self._startup_gate, self._database_id, "")

    async def verify_restore(self) -> Verified:
        """Compare the whole database with a restore from cold storage at the same entry.

        See `cold.past.compare_restore_with_live_file`.

        If the primary's own file turns out to be corrupt, the primary discards it.
        """
        taken = await self.take_current_snapshot()
        try:
            found = await self._require_archive_manager().compare_snapshot_with_archive(
                taken.snapshot, taken.bookmark
            )
        finally:
            taken.snapshot.close()
        if isinstance(found, Corrupt):
            self._startup_gate.report_corruption(found)
            raise found
        return found

    def _require_archive_manager(self) -> ArchiveManager:
        archive = self._get_archive_manager()
        if archive is not None:
            return archive
        if not self._has_cold_storage:
            raise NotAllowed(
                "using time travel, fork or verify without cold storage",
                "Restart raylite with cold storage: pass a directory or URL to `raylite up --cold` "
                "or `raylite.init(cold=...)`.",
            )
        raise NotPrimary(self._database_name, 0)


async def _remove_unused_fork_file_later(primary_directory: Path) -> None:
    await asyncio.sleep(limits.UNUSED_FORK_FILE_EXPIRY_SECONDS)
    with contextlib.suppress(OSError):
        await threads.run_in_thread(DatabaseFileGeneration.remove_unused_prepopulated_dir, primary_directory)
