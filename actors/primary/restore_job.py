"""Replaces the content of the primary's database with another SQLite file, for a time-travel restore."""

from __future__ import annotations

import threading
from pathlib import Path

from raylite.actors.features.files.load import open_immutable_database
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.actors.writer.jobs import InternalWriteJob
from raylite.policies import limits
from raylite.policies.errors import (
    Error,
    Interrupted,
)


class RestoreJob(InternalWriteJob):
    """The write job of a time-travel restore. It replaces the database's content with the SQLite file at `path`.

    The file is opened at once, so it may be removed while the job is queued.

    Attributes:
        bookmark_before_restore: After the job has run, the bookmark from before the restore.
    """

    def __init__(self, path: Path, bookmark: str) -> None:
        """Open the SQLite file to restore from. Raises `Unreachable` if the file has already been removed."""
        self._source_connection = open_immutable_database(path)
        super().__init__(limits.IMPORT_EXPORT_TIMEOUT_SECONDS, bookmark)
        self._source_connection_lock = threading.Lock()  # never waited for
        self._is_closed = False
        self.bookmark_before_restore = ""

    def close(self) -> None:
        """Close the source file. If `run` is still using the file, as after a stop, `run` closes it when it ends."""
        self._is_closed = True
        if self._source_connection_lock.acquire(blocking=False):
            self._source_connection.close()

    def run(self, file: PrimaryDatabaseFile, seconds: float, refusal: Error | None) -> JobResult:
        """Replace the database's content with the source file's.

        `refusal` is the error with which the primary currently rejects writes, or None. This raises that error,
        if there is one, or SQLite's error. Nothing has changed in either case.
        """
        if refusal is not None:
            raise refusal.with_traceback(None)
        if not self._source_connection_lock.acquire(blocking=False):
            raise Interrupted("the restore")
        try:
            before, result = file.replace_database_content(self._source_connection)
        finally:
            self._source_connection_lock.release()
            if self._is_closed:
                self.close()
        self.bookmark_before_restore = str(before)
        return result
