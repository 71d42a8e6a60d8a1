"""The base of the write jobs that bring back data from a database's history."""

from __future__ import annotations

import msgspec

from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.actors.writer.jobs import InternalWriteJob
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.query import Rows, StatementMeta


class HistoryJob(InternalWriteJob):
    """A write that takes effect at most once for its idempotency key, and remembers the state that it replaced.

    Args:
        bookmark: A position that the database's log must contain.
        key: The idempotency key, or b"".
        since: In a retry, a bookmark from before the first attempt. Otherwise "".

    Attributes:
        previous_bookmark: After the job has run, the bookmark from just before the write.
        is_repeat: Whether an earlier attempt had made the write.
    """

    def __init__(self, bookmark: str, key: bytes, since: str) -> None:
        super().__init__(limits.IMPORT_EXPORT_TIMEOUT_SECONDS, bookmark)
        self.query = msgspec.structs.replace(self.query, key=key, since=since)
        self.previous_bookmark = ""
        self.is_repeat = False

    def run(self, file: PrimaryDatabaseFile, seconds: float, refusal: Error | None) -> JobResult:
        """Write, unless the primary rejects writes with `refusal`. After an error, nothing has changed."""
        if (stored := file.find_result_by_idempotency_key(self.query)) is not None:
            if stored.execution_result.error is None:
                self.previous_bookmark = str(stored.execution_result.results[0].rows[0][0])
                self.is_repeat = True
                return stored
            if self.query.since:  # a first attempt needs no old keys
                raise stored.execution_result.error
        if refusal is not None:
            raise refusal.with_traceback(None)
        self.previous_bookmark = str(file.newest_entry_position)
        rows = Rows(("undo",), [(self.previous_bookmark,)], StatementMeta(0.0, 0, 0, True, 0, 0, 0))
        with file.store_query_outcomes_on_commit((self.query,), (ExecutionResult([rows], True),)):
            return self.write(file, seconds)

    def write(self, file: PrimaryDatabaseFile, seconds: float) -> JobResult:
        """Make the write, as at most one log entry."""
        raise NotImplementedError
