"""A primary's time travel: reads, restores, undos and forks of earlier states, and verification of cold storage."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncGenerator, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from raylite.actors.cold.fork import fork_start_position
from raylite.actors.cold.past import copy_live_database
from raylite.actors.features.files.imports import take_snapshot
from raylite.actors.features.files.transfers import SnapshotWithLogPosition
from raylite.actors.features.undo.apply import UndoJob
from raylite.actors.features.undo.log import find_commit_after, has_at_most_one_commit, list_commits
from raylite.actors.features.undo.plan import PastStates, compare_states, plan_undo
from raylite.actors.primary.archiving import ArchiveManager
from raylite.actors.primary.opening import StartupRequestGate
from raylite.actors.primary.restore_job import RestoreJob
from raylite.actors.scheduler.cursors import Cursor
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.storage.fork_clones import ForkClones
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.catalogue import Fork
from raylite.protocol.errors import (
    Corrupt,
    DatabaseNotFound,
    Error,
    Interrupted,
    LimitExceeded,
    NotAllowed,
    NotPrimary,
    Unreachable,
)
from raylite.protocol.features.undo import CommitPage, Difference, Undone
from raylite.protocol.query import Query
from raylite.protocol.status import Restored, TimeSpan, Verified
from raylite.runtime.platform import threads
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

_SNAPSHOT_WAIT_SECONDS: Final = 1.0
"""Time that a read of the past waits for the writer, which the reader's own transaction may hold."""


class TimeTravel:
    """Serves reads, restores and forks of the past states of one primary's database.

    Each request is a `StartupRequestGate.repeatable_request`, so the next primary continues it after a move.

    Args:
        database: The database's name.
        database_id: Its id.
        opening: Admits requests, and runs write jobs.
        cold: Whether the system has cold storage.
        archive: Returns the archive, or None before the primary is open.
        fork_clones: Stores the files of forks on this node.
        size_bytes: Returns the size of the live database.
    """

    def __init__(
        self,
        database: str,
        database_id: str,
        opening: StartupRequestGate,
        *,
        cold: bool,
        archive: Callable[[], ArchiveManager | None],
        fork_clones: ForkClones,
        size_bytes: Callable[[], int],
    ) -> None:
        self._name = database
        self._database_id = database_id
        self._has_cold_storage = cold
        self._startup_gate = opening
        self._get_archive = archive
        self._fork_clones = fork_clones
        self._get_size_bytes = size_bytes
        self._live_copy_lock = asyncio.Lock()

    def require_matching_database_id(self, database_id: str) -> TimeTravel:
        """Check the database id and return `self`. Raise `DatabaseNotFound` if the id is another database's."""
        if database_id != self._database_id:
            raise DatabaseNotFound(self._name, self._database_id)
        return self

    async def query_past_state(
        self, query: Query, cursor: Cursor | None = None
    ) -> tuple[ExecutionResult, Bookmark]:
        """Run a query on the past state at the bookmark `query.at`. Return the result and the parsed bookmark.

        Raises `BookmarkError` if that state is no longer kept, and `NotAllowed` if the query would write.
        """
        async with self._startup_gate.repeatable_request(0.0):
            with self._startup_gate.track_as_query_in_flight(query.database, query.at):
                goal = Bookmark.parse(query.at)
                deadline = boottime() + query.seconds
                archive = self._require_archive_manager()
                path = await self._get_past_file(goal, deadline)
                execution = await archive.query_past_state(query, path, deadline, cursor)
                # The copy may have inherited a fault of the live file.
                if isinstance(execution.error, Corrupt):
                    await threads.run_in_thread(partial(path.unlink, missing_ok=True))
                    await archive.get_time_travel_database_file(goal)
                return execution, goal

    async def _get_past_file(self, goal: Bookmark, deadline: float) -> Path:
        """Return the cached file of a past state. A later request may evict it."""
        archive = self._require_archive_manager()
        return await self._rewind_live_copy(goal, deadline) or await archive.get_time_travel_database_file(
            goal
        )

    async def _rewind_live_copy(self, goal: Bookmark, deadline: float) -> Path | None:
        """Return a cached file of a past state, built from a copy of the live file, or None if that does not work.

        The work outlasts a query's timeout, so that a retry finds the file.
        """
        if self._get_size_bytes() < limits.MIN_BYTES_TO_REWIND_LIVE_COPY:
            return None
        archive = self._require_archive_manager()
        cache = await threads.run_in_thread(archive.open_past_cache)
        if path := await threads.run_in_thread(cache.find, self._database_id, goal):
            return path
        try:
            await archive.upload_log_briefly()  # a rewind needs the newest entries, and a download does not
        except Unreachable:
            return None
        async with self._live_copy_lock, archive.temporary_folder() as folder:
            if path := await threads.run_in_thread(cache.find, self._database_id, goal):
                return path
            if boottime() >= deadline:
                raise Unreachable(
                    f"database {self._name!r}", "the query timed out behind other reads of the past"
                )
            try:
                await threads.run_in_thread(cache.make_room, self._get_size_bytes())
                taken = await take_snapshot(
                    self._startup_gate, self._database_id, str(goal), _SNAPSHOT_WAIT_SECONDS
                )
                copy = await threads.run_in_thread(
                    copy_live_database, taken.snapshot, folder, self._database_id
                )
                await archive.upload_log_briefly(taken.bookmark)
            except Error:
                return None
            await archive.rewind(copy, goal, taken.bookmark)
            with contextlib.suppress(OSError):  # the cache may be on another disk
                path = await threads.run_in_thread(cache.add, self._database_id, goal, copy)
        return path

    async def bookmark_at_time(self, time_us: int) -> str:
        """Return the bookmark of the database's state at a Unix time in microseconds.

        See `ArchiveManager.bookmark_at_time`.
        """
        async with self._startup_gate.repeatable_request():
            return await self._require_archive_manager().bookmark_at_time(time_us)

    async def restorable_range(self) -> TimeSpan:
        """Return the oldest and the newest state that time travel can read."""
        async with self._startup_gate.repeatable_request():
            return await self._require_archive_manager().restorable_range()

    async def restore(self, bookmark: str, key: bytes = b"", since: str = "") -> Restored:
        """Restore the database to its state at a bookmark, as one new log entry. See `RestoreJob` for the arguments.

        Raises the same errors as any other write.
        """
        async with contextlib.AsyncExitStack() as stack:
            async with self._startup_gate.repeatable_request():
                archive = self._require_archive_manager()
                goal = Bookmark.parse(bookmark)
                path = await stack.enter_async_context(archive.temporary_folder()) / "pages"
                with self._startup_gate.track_as_query_in_flight(self._database_id, bookmark):
                    # The snapshot keeps the WAL from restarting, so most pages are downloaded before it is taken.
                    pages = await archive.rewind(path, goal, None)
                    taken = await take_snapshot(self._startup_gate, self._database_id, bookmark)
                    stack.callback(taken.snapshot.close)
                    pages = await archive.rewind(path, goal, taken.bookmark, pages)
            job = RestoreJob(path, pages, taken.snapshot, bookmark, key, since)
            _, position = await self._startup_gate.run(self._database_id, job)
        return Restored(str(position), job.previous_bookmark)

    async def list_commits(self, since: str, since_us: int, until: str, limit: int) -> CommitPage:
        """Return the newest commits in a range of the history. See `operations.ListCommits`."""
        async with self._startup_gate.repeatable_request():
            archive = self._require_archive_manager()
            with self._startup_gate.track_as_query_in_flight(self._database_id, max(since, until)):
                last = Bookmark.parse(until or (await archive.restorable_range()).newest)
                await archive.upload_log_through(last)
                first = Bookmark.parse(since) if since else None
                return await archive.read(lambda one: list_commits(one, first, since_us, last, limit))

    async def diff(self, start: str, end: str, rows: int) -> Difference:
        """Compare the states at two bookmarks, with a sample of `rows` rows for each kind of change to a table."""
        async with self._startup_gate.repeatable_request():
            archive = self._require_archive_manager()
            async with archive.temporary_folder() as folder, self._hold_states(start, end, folder) as states:
                return await archive.run_on_past_states(partial(compare_states, states, rows))

    async def undo(
        self, start: str, end: str, exclude: Sequence[str], rows: int, dry_run: bool, key: bytes, since: str
    ) -> Undone:
        """Reverse the changes between two bookmarks, as one new log entry. See `operations.Undo` and `HistoryJob`.

        Other writes wait only while the changed rows are written. Raises `UndoConflict`, and the errors of any write.
        """
        async with contextlib.AsyncExitStack() as stack:
            async with self._startup_gate.repeatable_request():
                archive = self._require_archive_manager()
                folder = await stack.enter_async_context(archive.temporary_folder())
                async with self._hold_states(start, end, folder) as states:
                    is_one_commit = await archive.read(lambda one: has_at_most_one_commit(one, start, end))
                    plan = await archive.run_on_past_states(
                        partial(plan_undo, states, is_one_commit, exclude, rows, folder / "plan")
                    )
            job = UndoJob(plan, dry_run, key, since)
            result, position = await self._startup_gate.run(self._database_id, job)
        if result.execution_result.error is not None:
            raise result.execution_result.error
        bookmark = str(result.newest_seen_log_position)
        if job.is_repeat:  # later writes may have followed, which a reversal of this undo must not include
            async with self._startup_gate.repeatable_request():
                await archive.upload_log_through(position)
                bookmark = await archive.read(
                    lambda one: find_commit_after(one, job.previous_bookmark, position)
                )
        return Undone(bookmark, job.previous_bookmark, plan.changes)

    @contextlib.asynccontextmanager
    async def _hold_states(self, start: str, end: str, folder: Path) -> AsyncGenerator[PastStates]:
        """Yield the files of two past states, linked into `folder` so that the cache cannot evict them.

        A thread that still works on them stops when the block ends.
        """
        began = boottime()
        limit = limits.IMPORT_EXPORT_TIMEOUT_SECONDS
        has_ended = False

        def poll() -> None:
            if has_ended:
                raise Interrupted("the comparison")
            if (took := round(boottime() - began)) > limit:
                raise LimitExceeded(
                    "the comparison's run time", took, limit, "seconds", "Fork the earlier state."
                )

        def hold(cached: Path, link: Path) -> Path:
            with translate_temp_file_os_errors(folder):
                folder.mkdir(exist_ok=True)
            try:
                os.link(cached, link)
            except OSError:  # the cache may be on another disk
                return cached
            return link

        with self._startup_gate.track_as_query_in_flight(self._database_id, max(start, end)):
            files = []
            for name, bookmark in (("start", start), ("end", end)):
                cached = await self._get_past_file(Bookmark.parse(bookmark), began + limit)
                files.append(await threads.run_in_thread(hold, cached, folder / name))
            try:
                yield PastStates(self._database_id, start, end, files[0], files[1], poll)
            finally:
                has_ended = True

    async def fork(self, fork_id: str, bookmark: str) -> Fork:
        """Create a fork's first snapshot in cold storage, at a bookmark or, for "", at the current state.

        The live file is also cloned into the directory that the fork's primary would use on this node.

        Raises:
            BookmarkError: That state is no longer kept.
            Unreachable: Cold storage is unavailable.
        """
        async with self._startup_gate.repeatable_request():
            with self._startup_gate.track_as_query_in_flight(self._database_id, bookmark):
                if not bookmark:
                    await self._require_archive_manager().templates.prepare_fork()
                taken = await take_snapshot(self._startup_gate, self._database_id, bookmark)
                goal = Bookmark.parse(bookmark) if bookmark else taken.bookmark
                try:
                    if (
                        goal.digest == taken.bookmark.digest
                        or self._get_size_bytes() >= limits.MIN_BYTES_TO_REWIND_LIVE_COPY
                    ):
                        await self._clone_database_file_for_fork(fork_id, goal, taken)
                finally:
                    taken.snapshot.close()  # before cold storage is asked, which may take long
                time_us = await self._require_archive_manager().create_fork(fork_id, goal)
        return Fork(self._name, str(goal), time_us)

    async def _clone_database_file_for_fork(
        self, fork_id: str, goal: Bookmark, taken: SnapshotWithLogPosition
    ) -> None:
        """Clone the snapshot for the fork's primary.

        A primary that finds no complete clone builds its file from cold storage.
        """
        archive = self._require_archive_manager()
        base = fork_start_position(fork_id, goal)
        with contextlib.suppress(Error, OSError):
            async with archive.temporary_folder() as folder:
                copy = await threads.run_in_thread(
                    copy_live_database, taken.snapshot, folder, self._database_id
                )
                if goal.digest != taken.bookmark.digest:
                    await archive.upload_log_briefly(taken.bookmark)
                    await archive.rewind(copy, goal, taken.bookmark)
                await threads.run_in_thread(self._fork_clones.add, fork_id, base, copy)

    async def take_current_snapshot(self) -> SnapshotWithLogPosition:
        """Return a snapshot of the database's current state, once that state is committed. The caller closes it."""
        await self._startup_gate.wait_until_primary_is_open()
        return await take_snapshot(self._startup_gate, self._database_id, "")

    async def verify_restore(self) -> Verified:
        """Compare the whole database with a restore from cold storage at the same entry.

        See `cold.past.compare_restore_with_live_file`.

        If the primary's own file turns out to be corrupt, the primary discards it.
        """
        async with self._startup_gate.repeatable_request():
            taken = await take_snapshot(self._startup_gate, self._database_id, "")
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
        archive = self._get_archive()
        if archive is not None:
            return archive
        if not self._has_cold_storage:
            raise NotAllowed(
                "using time travel, fork or verify without cold storage",
                "Restart raylite with cold storage: on a cluster node, pass a directory or URL to `raylite up --cold` "
                "or `raylite.init(cold=...)`.",
            )
        raise NotPrimary(self._name, 0)
