"""The write job of a time-travel restore."""

from __future__ import annotations

from pathlib import Path

import msgspec

from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.page_set import PageSet
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.actors.writer.jobs import InternalWriteJob
from raylite.protocol import limits
from raylite.protocol.database_limits import database_full_error
from raylite.protocol.errors import Error, Interrupted
from raylite.protocol.query import Rows, StatementMeta


class RestoreJob(InternalWriteJob):
    """Commits a past state. See `PrimaryDatabaseFile.restore_pages` for the arguments.

    Args:
        key: The restore's idempotency key, or b"".
        since: In a retry, a bookmark from before the first attempt. Otherwise "".

    Attributes:
        bookmark_before_restore: After the job has run, the bookmark from before the restore.
    """

    def __init__(
        self, source: Path, pages: PageSet, snapshot: Snapshot, bookmark: str, key: bytes, since: str
    ) -> None:
        super().__init__(limits.IMPORT_EXPORT_TIMEOUT_SECONDS, bookmark)
        self.query = msgspec.structs.replace(self.query, key=key, since=since)
        self._source = source
        self._pages = pages
        self._snapshot = snapshot
        self.bookmark_before_restore = ""

    def run(self, file: PrimaryDatabaseFile, seconds: float, refusal: Error | None) -> JobResult:
        """Restore the pages, unless the primary rejects writes with `refusal`. After an error, nothing has changed."""
        if (stored := file.find_result_by_idempotency_key(self.query)) is not None:
            if stored.execution_result.error is None:
                self.bookmark_before_restore = str(stored.execution_result.results[0].rows[0][0])
                return stored
            if self.query.since:  # a first attempt needs no old keys
                raise stored.execution_result.error
        if refusal is not None:
            raise refusal.with_traceback(None)
        if not self._snapshot.is_open:
            raise Interrupted("the restore")
        limit = file.engine.limits.max_bytes
        if limit and self._pages.page_count * PAGE_SIZE > max(limit, file.engine.last_known_database_bytes):
            raise database_full_error(limit)
        self.bookmark_before_restore = str(file.newest_entry_position)
        rows = Rows(("undo",), [(self.bookmark_before_restore,)], StatementMeta(0.0, 0, 0, True, 0, 0, 0))
        with file.store_query_outcomes_on_commit((self.query,), (ExecutionResult([rows], True),)):
            return file.restore_pages(self._source, self._pages, self._snapshot)[1]
