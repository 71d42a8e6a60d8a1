"""Works through the databases of a backup or a restore, so that one database's failure spares the others."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection
from typing import TypeVar

from raylite.actors.cold import copying, marker
from raylite.actors.cold.read_ahead import map_with_read_ahead
from raylite.actors.cold.store import Store
from raylite.protocol import limits
from raylite.protocol.errors import Corrupt, NotAllowed, Unreachable
from raylite.runtime.platform import machine

ResultT = TypeVar("ResultT")
ReportProgress = Callable[[str, int, int, int], None]
"""Receives the step, the numbers of finished and of all databases, and the copied bytes. Any thread can call it."""


class Transfer:
    """Copies from `source` to `target`, and reports the progress. Neither store decrypts."""

    def __init__(self, source: Store, target: Store, report_progress: ReportProgress) -> None:
        self.source = source
        self.target = target
        self._report_progress = report_progress
        self._lock = threading.Lock()
        self._progress = ("", 0, 0)
        self._copied_bytes = 0

    def copy(self, database_id: str, select: copying.Selection) -> None:
        copying.copy_archive(self.source, self.target, database_id, select, self.count_bytes)

    def for_each(
        self, step: str, database_ids: Collection[str], job: Callable[[str], ResultT]
    ) -> tuple[dict[str, ResultT], dict[str, str]]:
        """Run `job` for a few databases at a time. Return the results and the failures, both by database id.

        The failure of a whole store propagates.
        """
        results, failures = dict[str, ResultT](), dict[str, str]()

        def run(database_id: str) -> None:
            for _ in range(2):  # the first failure may have been a short outage
                try:
                    results[database_id] = job(database_id)
                except Corrupt as error:
                    failures[database_id] = error.summary
                    return
                except (NotAllowed, Unreachable) as error:
                    marker.read_store_owner(self.source)
                    self.target.now()  # this writes an object
                    failures[database_id] = error.summary
                    machine.current_machine.sleep(limits.RETRY_DELAY_SECONDS)
                else:
                    failures.pop(database_id, None)
                    return

        self._progress = (step, 0, len(database_ids))
        finished = map_with_read_ahead(run, database_ids, limits.BACKUP_CONCURRENT_DATABASES, retries=1)
        for count, _ in enumerate(finished, 1):
            self._progress = (step, count, len(database_ids))
            self.count_bytes(0)
        return results, failures

    def count_bytes(self, size: int) -> None:
        with self._lock:
            self._copied_bytes += size
        self._report_progress(*self._progress, self._copied_bytes)
