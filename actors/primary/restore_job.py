"""The write job of a time-travel restore."""

from __future__ import annotations

from pathlib import Path

from raylite.actors.sqlite.snapshot import Snapshot
from raylite.actors.storage.page_set import PageSet
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.actors.writer.history_job import HistoryJob
from raylite.protocol.database_limits import database_full_error
from raylite.protocol.errors import Interrupted


class RestoreJob(HistoryJob):
    """Commits a past state. See `PrimaryDatabaseFile.restore_pages` and `HistoryJob` for the arguments."""

    def __init__(
        self, source: Path, pages: PageSet, snapshot: Snapshot, bookmark: str, key: bytes, since: str
    ) -> None:
        super().__init__(bookmark, key, since)
        self._source = source
        self._pages = pages
        self._snapshot = snapshot

    def write(self, file: PrimaryDatabaseFile, seconds: float) -> JobResult:
        if not self._snapshot.is_open:
            raise Interrupted("the restore")
        limit = file.engine.limits.max_bytes
        if limit and self._pages.page_count * PAGE_SIZE > max(limit, file.engine.last_known_database_bytes):
            raise database_full_error(limit)
        return file.restore_pages(self._source, self._pages, self._snapshot)[1]
