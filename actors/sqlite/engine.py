"""One SQLite database in WAL mode through one APSW connection, used from one thread.

The writer hands every commit on, frame count of the WAL and all, before the next statement runs; the reader is a read-
only connection beside the process that writes the file. Neither ever checkpoints by itself. `synchronous=OFF`:
durability is the followers', the file is a cache.

Errors are values here: statements of a script before the one that failed stay committed, and an error may tell what it
has seen as much as rows do. After an error nothing of the statement (RUN, SCRIPT) or of the whole batch stays; where
SQLite itself keeps a part (OR FAIL), or a script kept statements before, the error is a `PartlyApplied`. What a PRAGMA
sets holds until its query ends, or the transaction that it is a part of.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Sequence
from hashlib import blake2b
from pathlib import Path
from typing import Final, Self

import apsw
import msgspec

from raylite.actors.machine import boottime
from raylite.actors.sqlite.authorizer import Authorizer, changes_rows, keeps_compiled
from raylite.actors.sqlite.connection import (
    BEGIN,
    COMMIT,
    RELEASE,
    ROLLBACK_TO,
    SAVEPOINT,
    Cursor,
    Dialects,
    Measures,
    OwnStatements,
    Size,
    connect,
    enforce_foreign_keys,
    enforces_foreign_keys,
    immutable,
)
from raylite.actors.sqlite.errors import CAUGHT, translate
from raylite.actors.sqlite.functions import add_functions
from raylite.actors.sqlite.pragmas import is_on
from raylite.actors.sqlite.trace import Traced, Tracer, mark_changed
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.policies import limits
from raylite.policies.config import DEFAULT_CONFIG, Config
from raylite.policies.errors import (
    Corrupt,
    Error,
    Interrupted,
    Invalid,
    LimitExceeded,
    NotAllowed,
    ParameterError,
    PartlyApplied,
    StatementError,
    TransactionLost,
    Unreachable,
)
from raylite.policies.query import Dialect, Mode, Query, Rows, Statement, check, is_small

_ATTEMPTS: Final = 3
_PRIMARY_JUDGES: Final = (StatementError, NotAllowed, Unreachable)
"""A reader's failures that may come from its state or its being read-only, not from the query alone."""


class Execution(msgspec.Struct, frozen=True):
    """What a query did. results: one `Rows` for each statement that ended well, none for a batch that failed.

    wrote: a statement was not read-only; error: why the rest did not run; forward (a reader's alone): the text did
    not compile here or is not read-only, so the primary must judge all of it; aside: text of the statement that has
    read for too long, so all of it is for a connection that nobody waits for. Then nothing else here counts.
    """

    results: list[Rows]
    wrote: bool
    error: Error | None = None
    forward: bool = False
    aside: str = ""


class Apart(Exception):
    """Queries cannot share one transaction, if there is a `query` for the sake of that one; none of them has run.

    broke: it has broken a constraint, and so may another one with that text, or not.
    """

    def __init__(self, query: Query | None, *, broke: bool = False) -> None:
        super().__init__("run each by itself")
        self.query, self.broke = query, broke


class Engine:
    """One connection. All but `interrupt` belongs to one thread. under_way: of those that run together; is_open:
    whether a transaction that a caller has begun goes on with its next query; on_loop: whether an event loop waits.

    Invariant: between two calls no other transaction is open, nor has a setting another value than its default without
    one, and every commit was handed on.
    """

    def __init__(
        self,
        path: str,
        flags: int,
        on_commit: OnCommit | None,
        config: Config,
        *,
        reader: bool,
        judges: bool = False,
        beside: bool = False,
        guest: bool = False,
    ) -> None:
        """Use `writer`, `reader`, `beside`, `guest` or `past`."""
        self._path, self._reader, self._judges = path, reader, judges
        self._beside = beside
        self._counters = (0, 0, 0)
        self.under_way: Query | None = None
        self.is_open = self._has_settings = self._has_written = self._has_savepoint = self.on_loop = False
        self._row_id = 0
        self._authorizer = Authorizer()
        self._commits = Commits(on_commit)
        if not guest:
            apsw.hard_heap_limit(config.sqlite_heap_bytes)  # applies to the whole process
        try:
            self._connection = connect(path, flags, guest=guest)
            if not guest:  # what such a one cannot run is asked of its replica
                add_functions(self._connection)
            self._own = OwnStatements(self._connection, self._authorizer)
            self._trace = Tracer(
                self._connection,
                self._authorizer,
                self._commits,
                config,
                reader,
                elsewhere=reader and not judges,
            )
            if not guest:
                self._connection.create_scalar_function("changes", self._trace.changed, 0)
            if beside:
                self._connection.create_scalar_function("total_changes", lambda: self._counters[2], 0)
            self._cursor = self._new_cursor()
            self._plain = self._connection.cursor()  # for statements that were judged just before
            self._set_up()
            self._dialects = Dialects(self._connection, self._authorizer, self._own)
            self._measures = Measures(self._connection, self._own)
        except apsw.Error as error:
            raise translate(error, path) from error

    @classmethod
    def writer(cls, path: str, on_commit: OnCommit | None = None, config: Config = DEFAULT_CONFIG) -> Self:
        """The one writer of an existing database in WAL mode; raises `Corrupt` if it is none.

        on_commit is called once after each commit, outside SQLite, with the frames that the WAL holds up to it, and
        with what the queries did that are all of it, none of a SCRIPT; a statement that changes nothing makes no
        commit. If it raises, so does `execute`, and the engine is done for.
        """
        return cls(path, apsw.SQLITE_OPEN_READWRITE, on_commit, config, reader=False)

    @classmethod
    def reader(cls, path: str, config: Config = DEFAULT_CONFIG) -> Self:
        """A read-only connection to a database in WAL mode that this process, or another, keeps open and writes."""
        return cls(path, apsw.SQLITE_OPEN_READONLY, None, config, reader=True)

    @classmethod
    def beside(cls, path: str, config: Config = DEFAULT_CONFIG) -> Self:
        """Open a read-only connection in the writer's process.

        A query that would write is forwarded, or rejected if it has `only_reads`. All other errors are final.
        """
        return cls(path, apsw.SQLITE_OPEN_READONLY, None, config, reader=True, judges=True, beside=True)

    @classmethod
    def guest(cls, path: str, config: Config = DEFAULT_CONFIG) -> Self:
        """A reader in a process that is not ours: it sets no limit to what that one does, and waits for no lock."""
        return cls(path, apsw.SQLITE_OPEN_READONLY, None, config, reader=True, guest=True)

    @classmethod
    def past(cls, path: Path, config: Config = DEFAULT_CONFIG) -> Self:
        """A reader of a whole database file that nobody writes, ever: it needs no WAL, and takes no lock.

        It forwards what is not read-only; what does not compile has no other judge.
        """
        return cls(*immutable(path), None, config, reader=True, judges=True)

    def execute(
        self, query: Query, seconds: float, refusal: Error | None = None, patience: float = math.inf
    ) -> Execution:
        """Runs the query within `seconds` and says what it did; each commit was handed on when this returns.

        refusal: why nothing may be written now; what only reads runs all the same. patience: see `Tracer.start`.
        """
        if self._commits.lost:
            return Execution([], False, self._given_up())
        try:
            check(query)
        except Invalid as error:
            return Execution([], False, error)
        trace, problem = self._trace, None
        if query.only_reads:
            refusal = StatementError(
                "attempt to write, but this client has read-only access to the database",
                apsw.SQLITE_READONLY,
                -1,
            )
        trace.on_loop = self.on_loop
        trace.start(query.mode, seconds, query.number, refusal, patience, query.recalls)
        self._commits.holds = query.mode is not Mode.SCRIPT
        try:
            with self._dialects.speaking(query.dialect):
                self._run(query)
        except CAUGHT as caught:
            if self._commits.broken:
                raise
            problem = self._failed(caught)
        trace.end()
        if trace.forward and query.only_reads and self._beside:
            trace.forward, problem = False, refusal
        if trace.wrote and not self.is_open and (problem is None or isinstance(problem, PartlyApplied)):
            self._publish_counters()
        self._has_settings = self._has_settings or self._authorizer.settings
        self._has_written = self.is_open and (self._has_written or trace.wrote)
        if self._has_settings and not self.is_open:
            self._own.restore_settings()
            self._has_settings = False
        if trace.forward or trace.aside:
            self._commits.release(())
            return Execution([], trace.wrote, None, trace.forward, trace.aside)
        done, trace.done = trace.done, []  # once: results may be large
        size = self._size.bytes_now()
        execution = Execution([one.result(size) for one in done], trace.wrote, problem)
        self._commits.release([execution])
        return execution

    def execute_together(
        self, queries: Sequence[Query], seconds: float, until: float = math.inf
    ) -> list[Execution]:
        """Runs them in one transaction, one after the other, each within `seconds`, and says what each did.

        until: once the clock of `boottime` shows this none begins any more, and that is nobody's fault.

        This is for queries that end well: any error, and what would be one for a query by itself, raises `Apart`. No
        SCRIPT can be among them, and no text that is not kept compiled.
        """
        if self._commits.lost:
            raise Apart(None)
        ran: list[tuple[list[Traced], bool]] = []
        committed, held, row_id, broke = False, 0, self._trace.last_row_id, False
        self._commits.holds, self._trace.on_loop = True, self.on_loop
        try:
            self._own.once(BEGIN)
            for query in queries:
                self.under_way = query if boottime() < until else None
                if self.under_way is None:
                    raise Interrupted("the group commit")
                check(query)
                self._trace.start(query.mode, seconds, query.number, recalls=query.recalls)
                with self._dialects.speaking(query.dialect):
                    self._run_within(query)
                if self._trace.wrote and self._connection.status(apsw.SQLITE_DBSTATUS_DEFERRED_FKS)[0]:
                    raise apsw.ConstraintError("a query in the group commit violates a deferred foreign key")
                held += self._trace.bytes
                if held > limits.TOGETHER_BYTES:
                    raise LimitExceeded(
                        "the total size of a group commit's results", held, limits.TOGETHER_BYTES, "bytes"
                    )
                ran.append((self._trace.done, self._trace.wrote))
            self._own.once(COMMIT)
            committed = True
        except CAUGHT as caught:
            broke = isinstance(caught, apsw.ConstraintError)
            self._trace.drop()
            self._clean_up()
        self._trace.end()
        cause, self.under_way = self.under_way if len(ran) < len(queries) else None, None
        changed, size = self._commits.settle(), self._size.bytes_now()
        if not (committed or changed):
            self._trace.last_row_id = row_id  # of a row that is not there any more
            self._connection.set_last_insert_rowid(row_id)
            self._commits.release(())
            raise Apart(cause, broke=broke)
        self._publish_counters()
        executions: list[Execution] = []
        for done, wrote in ran:
            if changed:
                mark_changed(done)
            executions.append(Execution([one.result(size) for one in done], wrote))
        self._commits.release(executions)
        return executions

    @property
    def counters(self) -> tuple[int, int, int]:
        """The writer's `last_insert_rowid()`, `changes()` and `total_changes()` after its last committed write.

        Any thread may read this. It never reflects an open transaction.
        """
        return self._counters

    def set_counters(self, counters: tuple[int, int, int]) -> None:
        """Make SQL on a `beside` reader report the writer's `counters`. A query's `recalls` take precedence."""
        if counters is not self._counters:
            self._counters = counters
            self._trace.writer_changes = counters[1]
            self.set_last_row_id(counters[0])

    def _publish_counters(self) -> None:
        self._counters = self._trace.last_row_id, self._connection.changes(), self._connection.total_changes()

    @property
    def last_row_id(self) -> int:
        """Of the row inserted last, as of the last statement that others may see. Callable from any thread."""
        return self._row_id if self.is_open else self._trace.last_row_id

    def set_last_row_id(self, row_id: int) -> None:
        """Has what comes next find that one, though the row was inserted elsewhere."""
        self._trace.last_row_id = row_id
        self._connection.set_last_insert_rowid(row_id)

    def interrupt(self) -> None:
        """Stops the query under way, if there is one; it ends with `Interrupted`. Callable from any thread."""
        with contextlib.suppress(apsw.ConnectionClosedError):
            self._trace.stop()

    @property
    def ends_at(self) -> float:
        """See `Tracer.ends_at`; a commit that is being handed on may take as long as followers do."""
        return math.inf if self._commits.broken else self._trace.ends_at

    def expire(self) -> None:
        """Ends the statement whose time is over, as far as SQLite can: it looks between two steps alone."""
        with contextlib.suppress(apsw.ConnectionClosedError):
            self._trace.expire()

    def checkpoint_passive(self) -> tuple[int, int]:
        """Copies what no reader holds back from the WAL into the file: frames in the WAL, and of these copied."""
        for _ in range(_ATTEMPTS):
            frames, copied = self._checkpoint()
            if frames >= 0:
                return frames, copied
            # SQLite knows no WAL before its first read.
            self._own.number("SELECT count(*) FROM sqlite_schema")
        raise Corrupt("the database file", self._path, "SQLite cannot find the database's WAL file")

    @property
    def commits(self) -> Commits:
        """What other connections may see of this one's commits. Any thread may ask."""
        return self._commits

    @property
    def lost_commit(self) -> bool:
        """Whether a commit could not be handed on; then nothing runs any more."""
        return self._commits.lost

    @property
    def known_bytes(self) -> int:
        """The size of the database as of the last commit or query. Any thread may ask."""
        return self._size.known

    @property
    def page_count(self) -> int:
        """The size of the database in pages."""
        return self._own.number("PRAGMA page_count")

    def integrity_check(self) -> list[str]:
        """What `PRAGMA integrity_check` finds wrong; empty if nothing. Reads the whole database."""
        try:
            found = [str(row[0]) for row in self._own.repeatable("PRAGMA integrity_check")]
        except (apsw.CorruptError, apsw.NotADBError) as error:
            return [str(error)]
        except apsw.Error as error:
            raise translate(error, self._path) from error
        return [] if found == ["ok"] else found

    def digest(self) -> tuple[int, str]:
        """How many pages the database has, and a digest of all their bytes, of one snapshot. Holds all in memory."""
        heap_bytes = apsw.hard_heap_limit(0)
        try:
            image = self._connection.serialize("main")
        finally:
            apsw.hard_heap_limit(heap_bytes)
        return len(image) // self._size.page_bytes, blake2b(image, digest_size=16).hexdigest()

    def close(self) -> None:
        """Closes the connection without a checkpoint; what runs is given up. Closing again does nothing."""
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
        self._own.repeatable("PRAGMA synchronous=OFF")
        self._own.repeatable(f"PRAGMA max_page_count={limits.DATABASE_BYTES // PAGE_SIZE}")
        self._own.repeatable("PRAGMA wal_autocheckpoint=0")  # removes the hook: before it is set
        connection.set_commit_hook(self._commits.begins)
        connection.set_wal_hook(self._commits.hook)
        mode = self._own.repeatable("PRAGMA journal_mode")
        if mode != [("wal",)] and not self._judges:
            connection.close(True)
            reason = f"the file's journal mode is {mode[0][0]!r}, not WAL as raylite requires"
            raise Corrupt("the database file", self._path, reason)
        self._size = Size(self._path, connection, self._own, self._reader)
        self._commits.noted = self._size.committed

    def _new_cursor(self) -> Cursor:
        cursor = self._connection.cursor()
        cursor.set_exec_trace(self._trace.begin)
        return cursor

    def _run(self, query: Query) -> None:
        if query.transaction:
            self._run_inside(query)
            return
        if query.mode is Mode.SCRIPT:
            self._run_script(query.statements[0].sql)
            return
        is_batch = query.mode is not Mode.RUN
        if is_batch:
            self._own.once("BEGIN" if self._reader else BEGIN)
        self._run_within(query)
        if is_batch:
            self._own.once(COMMIT)
            if self._commits.settle():
                mark_changed(self._trace.done)

    def _run_inside(self, query: Query) -> None:
        """The next query of a transaction that its caller opens with the first one, and ends."""
        if not query.step:
            self._row_id = self._trace.last_row_id
            self._own.once(BEGIN)
            self.is_open = True
        if not self.is_open:
            raise TransactionLost(query.database, "the transaction had ended before this query arrived")
        if query.mode is Mode.ROLLBACK:
            self.roll_back()
        elif query.mode is Mode.COMMIT:
            self._trace.wrote = self._has_written
            self._own.once(COMMIT)
            self.is_open = False
            self._commits.settle()
        elif self._may_keep_a_part(query):
            self._own.once(SAVEPOINT)
            self._has_savepoint = True
            enforced = enforces_foreign_keys(self._connection)
            try:
                self._run_within(query)
            except CAUGHT:
                enforce_foreign_keys(self._connection, enforced)  # a savepoint does not restore settings
                raise
            self._own.once(RELEASE)
            self._has_savepoint = False
        else:
            self._authorizer.savepoints = True
            self._run_within(query)
        mark_changed(self._trace.done)

    def _may_keep_a_part(self, query: Query) -> bool:
        """Whether something of it may stay when it fails: after OR FAIL, or of several. Savepoints are left alone."""
        return query.mode is not Mode.RUN or changes_rows(query.statements[0].sql)

    def roll_back(self) -> None:
        """Ends the transaction that a caller has opened, if there is one: nothing of it was ever there."""
        if self.is_open:
            self.is_open = False
            if self._connection.in_transaction:
                self._own.repeatable("ROLLBACK")
            self._trace.last_row_id = self._row_id
            self._connection.set_last_insert_rowid(self._row_id)
            if self._has_settings:
                self._own.restore_settings()
            self._has_settings = self._has_written = False

    def _run_within(self, query: Query) -> None:
        """Runs the statements of a RUN or BATCH in the transaction that is open, or each by itself."""
        if query.dialect is Dialect.D1:
            self._trace.measure(self._measures, self._dialects)
        if query.mode is Mode.MANY:
            self._run_many(query.statements[0])
            self._trace.row = 0  # what fails from here on is not the fault of the last
            return
        for statement in query.statements:
            if not self._trace.repeat(self._plain, statement):
                self._run_one(statement)

    def _run_many(self, statement: Statement) -> None:
        """Runs it with each row of values: one result, without rows, that has the changes of all."""
        done = self._trace.done
        for number, row in enumerate(statement.rows):
            self._trace.row = number + 1
            one = Statement(statement.sql, row)
            if not self._trace.repeat(self._plain, one):
                self._run_one(one)
            done[0].rows.clear()
            if number:
                done[0].add(done.pop())
            elif self._trace.repeat_all(self._plain, statement):
                return

    def _run_one(self, statement: Statement) -> None:
        sql, params = statement.sql, statement.params
        self._trace.text(sql)
        compiled = keeps_compiled(sql)
        if self._reader and not compiled:  # a PRAGMA, maybe
            self._own.read_schema()
        kept, before = compiled and is_small(params), len(self._trace.done)
        self._authorizer.foreign_keys = None
        self._trace.take(self._cursor.execute(sql, params, can_cache=kept))
        if self.is_open:
            self._apply_foreign_keys_pragma()
        # A comment that follows the statement has ended it already.
        if self._trace.running or len(self._trace.done) == before:
            self._trace.finish()
        if compiled:
            self._trace.describe(statement)
        if kept:
            self._trace.remember()

    def _apply_foreign_keys_pragma(self) -> None:
        """Apply the statement that just ran if it set `foreign_keys`, which SQLite ignores inside a transaction."""
        value = self._authorizer.foreign_keys
        if value is None or is_on(value) == enforces_foreign_keys(self._connection):
            return
        if not is_on(value) and (self._has_written or self._trace.wrote):
            raise NotAllowed(
                "PRAGMA foreign_keys=OFF after a write in the same transaction",
                "Foreign keys are still on. Run the PRAGMA before the first write.",
            )
        enforce_foreign_keys(self._connection, is_on(value))

    def _run_script(self, sql: str) -> None:
        self._trace.text(sql)
        self._trace.take(self._cursor.execute(sql, can_cache=False))
        if self._trace.running:
            self._trace.finish()

    def _failed(self, caught: Exception) -> Error | None:
        if self._trace.mode is Mode.SCRIPT and self._next_does_not_compile(caught):
            self._trace.finish()
        error, refusal = self._error(caught), self._authorizer.refusal
        if self._trace.row and isinstance(error, StatementError | ParameterError):
            error = type(error)(f"row {self._trace.row}: {error.message}", *error.args[1:])
        self._trace.drop()
        self._clean_up()
        others_judge = isinstance(caught, apsw.Error) and isinstance(error, _PRIMARY_JUDGES)
        if self._reader and not self._judges and others_judge:
            self._trace.forward = True
        elif self._beside and isinstance(caught, apsw.ReadOnlyError):
            # A function or virtual table can write from within a statement that SQLite reports as read-only.
            self._trace.forward = True
        return self._with_kept(refusal or error)

    def _error(self, caught: Exception) -> Error:
        if isinstance(caught, apsw.InterruptError):
            return self._trace.stopped()
        return translate(caught, self._path)

    def _next_does_not_compile(self, caught: Exception) -> bool:
        """Whether the failure is that of the statement behind the one that ran: compiling that alone tells."""
        rest = self._trace.rest()
        if not self._trace.running or not isinstance(caught, apsw.Error) or not rest.strip():
            return False
        cursor = self._connection.cursor()
        cursor.set_exec_trace(_never)
        try:
            cursor.execute(rest, can_cache=False)
        except apsw.Error as error:
            return type(error) is type(caught) and str(error) == str(caught)
        return False

    def _with_kept(self, error: Error) -> Error:
        """The error, or a `PartlyApplied` of it if something of the query was committed all the same."""
        done = self._trace.done
        if self._trace.mode in (Mode.BATCH, Mode.MANY):
            done.clear()
            return error
        if self._commits.settle():
            kept = "The rows written before the failing row were committed, as OR FAIL specifies."
        elif any(one.changed for one in done):
            kept = f"Statement {len(done) + 1} failed. The statements before it were committed."
        else:
            return error
        return PartlyApplied(type(error).__name__, error.summary, kept)

    def _clean_up(self) -> None:
        """Ends what the failed query left open, and makes SQLite report a commit that its failure hid."""
        for cursor in (self._cursor, self._plain):
            cursor.close(True)
        self._cursor, self._plain = self._new_cursor(), self._connection.cursor()
        is_there = self._connection.in_transaction
        if self.is_open and (self._trace.mode is Mode.COMMIT or not is_there):
            self.roll_back()  # there are errors for which SQLite itself has done so
        elif self.is_open and self._has_savepoint:
            self._own.repeatable(ROLLBACK_TO)
            self._own.repeatable(RELEASE)
        elif is_there and not self.is_open:
            self._own.repeatable("ROLLBACK")
        self._has_savepoint = False
        self._own.repeatable("SELECT 1")  # SQLite calls the WAL hook only when a statement ends well

    def _given_up(self) -> Error:
        return Unreachable(
            f"the database file {self._path}",
            "the primary no longer uses this file, because an earlier write could not be added to the log",
        )


def _never(_cursor: apsw.Cursor, _sql: str, _bindings: object) -> bool:
    return False


OnCommit = Callable[[int, Sequence[Execution]], None]
"""Takes a commit: frames in the WAL up to it, and what the queries did that made it, if that is known."""


class Commits:
    """What SQLite has committed and `on_commit` has not taken yet: SQLite tells of each in a hook, which may do
    nothing.

    holds: what runs now holds its commit, of which it makes one at most, until `release`.
    broken: `on_commit` has raised, so a commit is lost to it. noted: called with the frames of each commit first.
    begun, ended: commits that other connections may see, and how many of these were handed on or came to nothing.
    """

    def __init__(self, on_commit: OnCommit | None) -> None:
        self.broken = False
        self.begun = self.ended = 0
        self.noted: Callable[[int], None] = lambda frames: None
        self._on_commit = on_commit
        self._told: int | None = None
        self._held: int | None = None
        self.holds = False

    @property
    def lost(self) -> bool:
        """Whether there is a commit, between two queries, that was not handed on: nothing may follow it."""
        return self.broken or self._held is not None

    def begins(self) -> bool:
        """SQLite's commit hook: other connections may see the next commit from now on, before it is handed on."""
        self.begun += 1
        return False

    def hook(self, _connection: apsw.Connection, _database: str, frames: int) -> int:
        """SQLite's WAL hook."""
        self._told = frames
        return apsw.SQLITE_OK

    def settle(self) -> bool:
        """Hands on what the hook was told, unless it is held; whether there was anything."""
        frames, self._told = self._told, None
        if frames is None:
            if self._held is None:
                self.ended = self.begun
            return False
        self.noted(frames)
        if self.holds:
            self._held = frames
        else:
            self._hand_on(frames, ())
            self.ended = self.begun
        return True

    def release(self, done: Sequence[Execution]) -> None:
        """What began is over, and has done this: hands on what was held."""
        frames, self._held, self.holds = self._held, None, False
        if frames is not None:
            self._hand_on(frames, done)
        self.ended = self.begun

    def _hand_on(self, frames: int, done: Sequence[Execution]) -> None:
        if self._on_commit is not None:
            self.broken = True
            self._on_commit(frames, done)
            self.broken = False
