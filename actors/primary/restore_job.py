"""The write job of a time-travel restore."""

from __future__ import annotations

from pathlib import Path

from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.page_set import PageSet
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.actors.writer.jobs import InternalWriteJob
from raylite.policies import limits
from raylite.policies.database_limits import database_full_error
from raylite.policies.errors import (
    Error,
    Interrupted,
)


class RestoreJob(InternalWriteJob):
    """Commits a past state. See `PrimaryDatabaseFile.restore_pages` for the arguments.

    Attributes:
        bookmark_before_restore: After the job has run, the bookmark from before the restore.
    """

    def __init__(self, source: Path, pages: PageSet, snapshot: Snapshot, bookmark: str) -> None:
        super().__init__(limits.IMPORT_EXPORT_TIMEOUT_SECONDS, bookmark)
        self._source, self._pages, self._snapshot = source, pages, snapshot
        self.bookmark_before_restore = ""

    def run(self, file: PrimaryDatabaseFile, seconds: float, refusal: Error | None) -> JobResult:
        """Restore the pages, unless the primary rejects writes with `refusal`. After an error, nothing has changed."""
        if refusal is not None:
            raise refusal.with_traceback(None)
        if not self._snapshot.is_open:
            raise Interrupted("the restore")
        limit = file.engine.size_limit.max_bytes
        if limit and self._pages.page_count * PAGE_SIZE > max(limit, file.engine.last_known_database_bytes):
            raise database_full_error(limit)
        before, result = file.restore_pages(self._source, self._pages, self._snapshot)
        self.bookmark_before_restore = str(before)
        return result
