"""Gradually merges the log segments before a database's newest snapshot, which formats before 6 left unmerged."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from raylite.actors.cold import pools
from raylite.actors.cold.access import ArchiveJobRunner, RevocableArchiveAccess
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.merge import merge_segments
from raylite.actors.cold.store import PAGE_OBJECTS
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Error
from raylite.runtime.platform import log, machine, threads

_MAX_PAUSE_SECONDS: Final = 60.0


class HistoryMerge:
    """Walks through the archived log once. A file records how far, and without it the walk starts again."""

    def __init__(self, access: RevocableArchiveAccess, directory: Path) -> None:
        self.is_running = False
        self._access = access
        self._directory = directory

    async def run(self) -> None:
        """Merge up to the newest snapshot. After a failure, the next call continues."""
        self.is_running = True
        runner = ArchiveJobRunner(self._access, pools.create_history_merge_executor())
        path = self._directory / "merged"
        position = None
        with suppress(OSError, ValueError, Error):
            position = Bookmark.parse(await threads.run_in_thread(path.read_text))
        try:
            while position := await runner.run_in_thread(partial(self._merge_page, position)):
                with suppress(OSError):
                    await threads.run_in_thread(path.write_text, str(position))
        except Error as error:
            self._report(error.summary)
        finally:
            self.is_running = False

    def _merge_page(self, since: Bookmark | None) -> Bookmark | None:
        began = machine.boottime()
        position, problems = merge_history_page(self._access.open_archive(), since)
        if problems:
            self._report(problems[0])
        # The pause holds the process's only thread for this work, which leaves most of the time to queries.
        machine.current_machine.sleep(min(2 * (machine.boottime() - began), _MAX_PAUSE_SECONDS))
        return position

    def _report(self, problem: str) -> None:
        text = (
            f"Old log segments of the database with id {self._access.database_id} were not merged: {problem}"
        )
        log.write_log_event(log.LogEvent("problem", text))


def merge_history_page(archive: Archive, since: Bookmark | None) -> tuple[Bookmark | None, list[str]]:
    """Merge a page of the segments between `since` and the newest snapshot.

    Return where to continue, or None if nothing follows `since`, and the descriptions of corrupt segments.
    """
    snapshots = [name for name, _ in archive.list_snapshots()]
    since = since or empty_log_bookmark(archive.database_id)
    if not snapshots or snapshots[-1].end_position_sort_key[:2] <= (since.epoch, since.sequence):
        return None, []
    end = snapshots[-1]
    page = [
        one
        for one in archive.list_segments(since, since)
        if one[0].ends_with_complete_entry and one[0].end_position_sort_key <= end.end_position_sort_key
    ][:PAGE_OBJECTS]
    if not page or (last := page[-1][0].last_position) <= since:
        return end.bookmark, []
    return last, merge_segments(archive, page, {last, *(one.bookmark for one in snapshots)})
