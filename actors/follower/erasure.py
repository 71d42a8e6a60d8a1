"""Removes the bytes of deleted databases and of compacted entries from a follower's journal."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from raylite.actors.follower.log_store import LogStore
from raylite.actors.follower.scrubbing import JournalScrubber
from raylite.actors.storage.node_files import list_discarded_journals
from raylite.runtime.platform import threads
from raylite.runtime.platform.machine import describe_exception
from raylite.runtime.platform.tasks import wait_for_event

JOURNAL_EXPIRY_SECONDS = 3600.0
"""Interval at which a follower replaces its newest journal file, and overwrites the entries of deleted databases."""
_ERASURE_WAIT_SECONDS: Final = 1.0
"""Time for which a request waits for an erasure, which then continues in the background."""


class JournalEraser:
    """Scrubs a deleted database from the journal: at once on request, and otherwise at the next periodic pass.

    Nothing is stored about a request. The journal records the deletion, and scrubbing is safe to repeat.

    Attributes:
        problems: Why the latest pass left data in some files.
    """

    def __init__(self, logs: LogStore, data_directory: Path) -> None:
        self.problems: list[str] = []
        self._logs = logs
        self._data_directory = data_directory
        self._scrubber = JournalScrubber(logs.journal)
        self._scrubber_lock = asyncio.Lock()
        self._requests: dict[str, asyncio.Event] = {}
        self._has_requests = asyncio.Event()
        self._erased: set[str] = set()
        self._expired: set[str] = set()

    async def erase(self, database: str) -> bool:
        """Start to erase a database whose deletion the journal has recorded. Return whether that has finished."""
        if database not in self._erased:
            attempt = self._requests.setdefault(database, asyncio.Event())
            self._has_requests.set()
            await wait_for_event(attempt, _ERASURE_WAIT_SECONDS)
        return database in self._erased

    async def serve_requests(self) -> None:
        """Erase the requested databases until cancelled. Requests that arrive during a pass share the next one."""
        while True:
            await self._has_requests.wait()
            self._has_requests.clear()
            databases = [*self._requests]
            if databases and await self._scrub(databases, is_erasure=True):
                self._erased.update(databases)
            for one in databases:
                self._requests.pop(one).set()

    async def expire_periodically(self) -> None:
        """Remove the entries that no log needs from the journal, until cancelled. An idle journal costs no I/O."""
        while True:
            await asyncio.sleep(JOURNAL_EXPIRY_SECONDS)
            self._logs.retire_newest_segment()
            databases = sorted(self._logs.deleted_database_ids - self._expired - self._erased)
            if databases and await self._scrub(databases, is_erasure=False):
                self._expired.update(databases)

    async def _scrub(self, databases: list[str], *, is_erasure: bool) -> bool:
        async with self._scrubber_lock:
            try:
                if is_erasure:
                    others = await threads.run_in_thread(list_discarded_journals, self._data_directory)
                    failures = await self._scrubber.scrub(databases, others)
                else:  # after a restart this covers every deleted database again, so it must not write again
                    failures = await self._scrubber.scrub(databases, trusts_zeros=True)
            except OSError as error:  # a directory cannot be listed
                failures = [describe_exception(error)]
        self.problems = [
            f"the follower cannot overwrite the entries of deleted databases in {one}. Repair or replace that disk. "
            "A file in a folder named `quarantine` or `aside-*` can be deleted instead"
            for one in failures
        ]
        return not failures
