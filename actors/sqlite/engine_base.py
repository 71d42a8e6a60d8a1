"""Open, configure, inspect and close the connection of an `Engine`."""

from __future__ import annotations

import contextlib
import math
from pathlib import Path
from typing import Final, Self

import apsw

from raylite.actors.features.vectors.functions import VectorFunctions
from raylite.actors.sqlite.apsw_types import Cursor
from raylite.actors.sqlite.authorizer import Authorizer
from raylite.actors.sqlite.batching import Batcher
from raylite.actors.sqlite.commits import Commits, OnCommit
from raylite.actors.sqlite.connection import (
    HOSTED_STATEMENTS_KEPT,
    STATEMENTS_KEPT,
    connect,
    immutable,
)
from raylite.actors.sqlite.d1_limits import D1Limits
from raylite.actors.sqlite.d1_metadata import D1Metadata
from raylite.actors.sqlite.deadline import Deadline
from raylite.actors.sqlite.digest import digest
from raylite.actors.sqlite.errors import translate
from raylite.actors.sqlite.functions import add_functions
from raylite.actors.sqlite.internal_sql import InternalSql
from raylite.actors.sqlite.point_statements import PointStatements
from raylite.actors.sqlite.result_limits import ResultLimits
from raylite.actors.sqlite.size import DatabaseSize
from raylite.actors.sqlite.trace import Tracer
from raylite.policies import limits
from raylite.policies.config import DEFAULT_CONFIG, Config
from raylite.policies.errors import (
    Corrupt,
    Interrupted,
)

_ATTEMPTS: Final = 3


class EngineBase:
    """Everything that an `Engine` does apart from running queries."""

    def __init__(
        self,
        path: str,
        flags: int,
        on_commit: OnCommit | None,
        config: Config,
        *,
        reader: bool,
        authoritative: bool = False,
        beside: bool = False,
        guest: bool = False,
        hosted: bool = False,
    ) -> None:
        """Use `writer`, `reader`, `beside`, `guest` or `past`. A `hosted` connection keeps fewer statements."""
        self._path, self._reader, self._authoritative = path, reader, authoritative
        self._beside = beside
        self._counters = (0, 0, 0)
        statements = HOSTED_STATEMENTS_KEPT if hosted else STATEMENTS_KEPT
        self._authorizer = Authorizer()
        self._commits = Commits(on_commit)
        if not guest:
            apsw.hard_heap_limit(config.sqlite_heap_bytes)  # applies to the whole process
        try:
            self._connection = connect(path, flags, guest=guest, statements=statements)
        except (apsw.Error, MemoryError) as error:
            raise translate(error, path) from error
        try:
            if not guest:  # a guest forwards queries that need them to its replica
                add_functions(self._connection)
            self._internal = InternalSql(self._connection, self._authorizer)
            self._points = PointStatements(self._internal)
            self.vectors = VectorFunctions(self._connection, self._authorizer)
            self._trace = Tracer(
                self._connection,
                self._authorizer,
                self.vectors,
                self._commits,
                config,
                reader,
                elsewhere=reader and not authoritative,
                statements=statements,
            )
            if not guest:
                self._connection.create_scalar_function("changes", self._trace.changed, 0)
            if beside:
                self._connection.create_scalar_function("total_changes", lambda: self._counters[2], 0)
            self._cursor = self._new_cursor()
            self._plain = self._connection.cursor()  # has no execution trace; for cached statements
            self._set_up()
            self._batcher = Batcher(path, self._connection, self._authorizer, self._trace, self._size)
            self._d1_limits = D1Limits(self._connection, self._authorizer, self._internal)
            self._d1_metadata = D1Metadata(self._connection, self._internal)
        except (apsw.Error, MemoryError) as error:
            self._connection.close(True)  # the error's traceback would keep the file open
            raise translate(error, path) from error

    @classmethod
    def writer(
        cls,
        path: str,
        on_commit: OnCommit | None = None,
        config: Config = DEFAULT_CONFIG,
        *,
        hosted: bool = False,
    ) -> Self:
        """Open the only writer of an existing database. Raise `Corrupt` unless it is a database in WAL mode.

        `on_commit` is called once after each commit, outside SQLite. It receives the WAL's frame count and the outcomes
        of the committed queries, or no outcomes for a script. A statement that changes nothing does not commit. If
        `on_commit` raises, `execute` raises too and the engine becomes unusable.
        """
        return cls(path, apsw.SQLITE_OPEN_READWRITE, on_commit, config, reader=False, hosted=hosted)

    @classmethod
    def reader(cls, path: str, config: Config = DEFAULT_CONFIG) -> Self:
        """Open a read-only connection to a replica's copy. Queries that need the primary are forwarded."""
        return cls(path, apsw.SQLITE_OPEN_READONLY, None, config, reader=True)

    @classmethod
    def beside(cls, path: str, config: Config = DEFAULT_CONFIG) -> Self:
        """Open a read-only connection in the writer's process.

        A query that would write is forwarded, or rejected if it has `only_reads`. All other errors are final.
        """
        return cls(
            path, apsw.SQLITE_OPEN_READONLY, None, config, reader=True, authoritative=True, beside=True
        )

    @classmethod
    def guest(cls, path: str, config: Config = DEFAULT_CONFIG) -> Self:
        """Open a reader in an application's process. It sets no heap limit and does not wait for locks."""
        return cls(path, apsw.SQLITE_OPEN_READONLY, None, config, reader=True, guest=True)

    @classmethod
    def past(cls, path: Path, config: Config = DEFAULT_CONFIG) -> Self:
        """Open a database file that never changes, without a WAL or locks.

        A query that would write is forwarded. All other errors are final.
        """
        return cls(*immutable(path), None, config, reader=True, authoritative=True)

    @property
    def counters(self) -> tuple[int, int, int]:
        """The writer's `last_insert_rowid()`, `changes()` and `total_changes()` after its last write.

        Any thread may read this. It never reflects an open transaction.
        """
        return self._counters

    def set_counters(self, counters: tuple[int, int, int]) -> None:
        """Make SQL on a `beside` reader report the writer's `counters`. A query's `recalls` take precedence."""
        if counters is not self._counters:
            self._counters = counters
            self._trace.writer_changes = counters[1]
            self._trace.last_row_id = counters[0]
            self._connection.set_last_insert_rowid(counters[0])
            self._size.invalidate()

    def _publish_counters(self) -> None:
        connection = self._connection
        # As in SQLite and D1, the rowid of an insert that failed later still counts.
        row_id = connection.last_insert_rowid() if self._trace.recalls is None else self._trace.last_row_id
        self._counters = row_id, *self._change_counts()

    def _change_counts(self) -> tuple[int, int]:
        """Return the values of `changes()` and `total_changes()`."""
        return self._connection.changes(), self._connection.total_changes()

    def interrupt(self) -> None:
        """Make the running query, if any, fail with `Interrupted`. Any thread may call this."""
        with contextlib.suppress(apsw.ConnectionClosedError):
            self._trace.deadline.interrupt(Interrupted("the query"))

    @property
    def ends_at(self) -> float:
        """The `boottime` at which the running query times out. Any thread may read this.

        It is infinite between queries, and while a commit is being delivered, which can wait for the followers.
        """
        return math.inf if self._commits.broken else self._trace.deadline.ends_at

    def expire(self) -> None:
        """Make the running statement time out at SQLite's next step. Any thread may call this."""
        with contextlib.suppress(apsw.ConnectionClosedError):
            self._trace.deadline.expire()

    def checkpoint_passive(self) -> tuple[int, int]:
        """Run a passive checkpoint. Return the frames in the WAL and how many of them are checkpointed."""
        for _ in range(_ATTEMPTS):
            frames, copied = self._checkpoint()
            if frames >= 0:
                return frames, copied
            # SQLite opens the WAL on the first read.
            self._internal.number("SELECT count(*) FROM sqlite_schema")
        raise Corrupt("the database file", self._path, "SQLite cannot find the database's WAL file")

    @property
    def deadline(self) -> Deadline:
        """The deadline of the running query, through which any thread can pause or interrupt the query."""
        return self._trace.deadline

    @property
    def result_limits(self) -> ResultLimits:
        """The size of the running query's result so far, and its limits. Any thread may read this."""
        return self._trace.result_limits

    @property
    def commits(self) -> Commits:
        """The progress of this connection's commits. Any thread may read this."""
        return self._commits

    @property
    def lost_commit(self) -> bool:
        """Whether a commit could not be delivered. The engine then rejects every query."""
        return self._commits.lost

    @property
    def known_bytes(self) -> int:
        """The size of the database after the last commit or query. Any thread may read this."""
        return self._size.known

    @property
    def page_count(self) -> int:
        """The size of the database in pages."""
        return self._internal.number("PRAGMA page_count")

    def integrity_check(self) -> list[str]:
        """Return the problems that `PRAGMA integrity_check` finds. This reads the whole database."""
        try:
            found = [str(row[0]) for row in self._internal.repeatable("PRAGMA integrity_check")]
        except (apsw.CorruptError, apsw.NotADBError) as error:
            return [str(error)]
        except apsw.Error as error:
            raise translate(error, self._path) from error
        return [] if found == ["ok"] else found

    def digest(self) -> tuple[int, str]:
        """Return the page count and a digest of all pages of one snapshot."""
        try:
            return digest(self._connection, self._internal, self._size.page_bytes)
        except apsw.Error as error:
            raise translate(error, self._path) from error

    def release_memory(self) -> None:
        """Free the page cache, and close the descriptors that the next commit can open again."""
        self._connection.release_memory()
        self._size.close()

    def close(self) -> None:
        """Close the connection without a checkpoint, abandoning any running statement. Idempotent."""
        self._connection.close(True)
        self._size.close()

    def _checkpoint(self) -> tuple[int, int]:
        try:
            return self._connection.wal_checkpoint("main", apsw.SQLITE_CHECKPOINT_PASSIVE)
        except apsw.InterruptError:
            return -1, -1
        except apsw.Error as error:
            raise translate(error, self._path) from error

    def _set_up(self) -> None:
        connection = self._connection
        connection.set_authorizer(self._authorizer)
        self._internal.repeatable("PRAGMA synchronous=OFF")
        self._internal.repeatable(
            "PRAGMA wal_autocheckpoint=0"
        )  # this clears the WAL hook, so it comes first
        connection.set_commit_hook(self._commits.begins)
        connection.set_wal_hook(self._commits.hook)
        mode = self._internal.repeatable("PRAGMA journal_mode")
        if mode != [("wal",)] and not self._authoritative:
            connection.close(True)
            reason = f"the file's journal mode is {mode[0][0]!r}, not WAL as raylite requires"
            raise Corrupt("the database file", self._path, reason)
        self._size = DatabaseSize(self._path, connection, self._internal, self._reader)
        self._internal.repeatable(f"PRAGMA max_page_count={limits.DATABASE_BYTES // self._size.page_bytes}")
        self._commits.noted = self._size.committed

    def _new_cursor(self) -> Cursor:
        cursor = self._connection.cursor()
        cursor.set_exec_trace(self._trace.begin)
        return cursor
