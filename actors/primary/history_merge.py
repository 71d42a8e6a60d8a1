"""Gradually merges the log segments before a database's newest snapshot, which earlier releases never merged."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from raylite.actors.cold import pools
from raylite.actors.cold.access import ArchiveJobRunner, RevocableArchiveAccess
from raylite.actors.cold.merge import merge_history_page
from raylite.protocol.bookmark import Bookmark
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
