"""Run queries on one SQLite database in WAL mode, through one APSW connection.

A writer passes each commit to `on_commit` before the next statement runs. A reader is a read-only connection. Neither
checkpoints automatically. `synchronous` is off, because the followers provide durability and the file is a cache.

Errors are returned as values, together with the results that preceded them. A failed statement or batch leaves no
changes. The exceptions are OR FAIL and the earlier statements of a script, which are reported as `PartlyApplied`.
A PRAGMA setting lasts until its query or interactive transaction ends.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Row
from raylite.actors.sqlite.authorizer import changes_rows, keeps_compiled
from raylite.actors.sqlite.batching import BatchSink
from raylite.actors.sqlite.connection import (
    enforce_foreign_keys,
    enforces_foreign_keys,
)
from raylite.actors.sqlite.engine_base import EngineBase
from raylite.actors.sqlite.errors import CAUGHT, translate
from raylite.actors.sqlite.execution import Apart, Execution
from raylite.actors.sqlite.internal_sql import BEGIN, COMMIT, RELEASE, ROLLBACK_TO, SAVEPOINT
from raylite.actors.sqlite.pragmas import is_on
from raylite.actors.sqlite.statement_run import StatementRun, mark_changed
from raylite.actors.sqlite.undecoded_text import (
    Decode,
    as_raw_text,
    bytewise,
    can_wrap,
    replacing,
    unwrapped,
    wrapped,
)
from raylite.policies import limits
from raylite.policies.errors import (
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
from raylite.policies.query import Dialect, Mode, Query, Statement
from raylite.policies.sql.tokens import quoted
from raylite.policies.sql.validation import check, is_small

_FORWARDED_ERRORS: Final = (StatementError, NotAllowed, Unreachable)
"""Errors that a replica forwards, because they may be due to its stale or read-only copy."""


class Engine(EngineBase):
    """One connection, used by one thread unless a member says otherwise.

    Between calls, every commit has been delivered. Unless `is_open`, no transaction is open and all settings have their
    defaults.

    Attributes:
        under_way: The query of a group commit that is running.
        is_open: Whether an interactive transaction is open.
        on_loop: Whether the next query blocks an event loop.
    """

    under_way: Query | None = None
    is_open = on_loop = False
    _has_settings = _has_written = _has_savepoint = False
    _row_id = 0

    def execute(
        self,
        query: Query,
        seconds: float,
        refusal: Error | None = None,
        patience: float = math.inf,
        sink: BatchSink | None = None,
    ) -> Execution:
        """Run a query. Its commits have been delivered when this returns.

        Args:
            query: The query.
            seconds: Its timeout.
            refusal: The error to return if the query would write. Reads still run.
            patience: See `Tracer.start`.
            sink: See `Batcher`.
        """
        if self._commits.lost:
            return Execution([], False, self._lost_commit_error())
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
        trace.on_loop, self._batcher.sink = self.on_loop, sink
        trace.start(query.mode, seconds, query.number, refusal, patience, query.recalls)
        self._commits.holds = query.mode is not Mode.SCRIPT
        try:
            if query.dialect is Dialect.RAYLITE is self._d1_limits.last:  # saves three calls in a point read
                self._run(query)
            else:
                with self._d1_limits.enforce(query.dialect):
                    self._run(query)
        except CAUGHT as caught:
            if self._commits.broken:
                raise
            problem = self._failed(caught)
        trace.end()
        self._batcher.sink = None
        if trace.forward and query.only_reads and self._beside:
            trace.forward, problem = False, refusal
        if trace.wrote and not self.is_open and not (problem and query.transaction):
            self._publish_counters()
        self._has_settings = self._has_settings or self._authorizer.settings
        self._has_written = self.is_open and (self._has_written or trace.wrote)
        if self._has_settings and not self.is_open:
            self._internal.restore_settings()
            self._has_settings = False
        if trace.forward or trace.aside:
            self._commits.release(())
            return Execution([], trace.wrote, None, trace.forward, trace.aside)
        done, trace.done = trace.done, []  # results may be large, so do not retain them
        size = self._size.bytes_now()
        execution = Execution([one.result(size) for one in done], trace.wrote, problem)
        self._commits.release([execution])
        return execution

    def execute_group(self, queries: Sequence[Query], seconds: float) -> list[Execution]:
        """Run queries in order as one group commit, each with a timeout of `seconds`.

        The queries must be cacheable SQL, and none may be a script.

        Raises:
            Apart: A query failed, or would have failed if it had been committed separately. None took effect.
        """
        if self._commits.lost:
            raise Apart(None)
        ran: list[tuple[list[StatementRun], bool]] = []
        committed, held, row_id = False, 0, self._trace.last_row_id
        self._commits.holds = True
        try:
            self._internal.once(BEGIN)
            for query in queries:
                self.under_way = query
                check(query)
                self._trace.start(query.mode, seconds, query.number, recalls=query.recalls)
                with self._d1_limits.enforce(query.dialect):
                    self._run_within(query)
                if self._trace.wrote and self._connection.status(apsw.SQLITE_DBSTATUS_DEFERRED_FKS)[0]:
                    raise apsw.ConstraintError("a query in the group commit violates a deferred foreign key")
                held += self._trace.result_limits.bytes
                if held > limits.GROUP_COMMIT_BYTES:
                    raise LimitExceeded(
                        "the total size of a group commit's results", held, limits.GROUP_COMMIT_BYTES, "bytes"
                    )
                ran.append((self._trace.done, self._trace.wrote))
            self._internal.once(COMMIT)
            committed = True
        except CAUGHT:
            self._trace.drop()
            self._clean_up()
        self._trace.end()
        cause, self.under_way = self.under_way if len(ran) < len(queries) else None, None
        changed, size = self._commits.settle(), self._size.bytes_now()
        if not (committed or changed):
            self._trace.last_row_id = row_id  # the inserts were rolled back
            self._connection.set_last_insert_rowid(row_id)
            self._commits.release(())
            raise Apart(cause)
        self._publish_counters()
        executions: list[Execution] = []
        for done, wrote in ran:
            if changed:
                mark_changed(done)
            executions.append(Execution([one.result(size) for one in done], wrote))
        self._commits.release(executions)
        return executions

    def is_point_query(self, query: Query) -> bool:
        """Return whether the query is one statement that cannot take long. See `PointStatements`."""
        return self._has_usual_plan(query) and self._points.contains(query.statements[0])

    def learn_plan(self, query: Query) -> None:
        """Record for `is_point_query` that the query has just run without an error."""
        if self._has_usual_plan(query):
            self._points.learn(query.statements[0])

    def _has_usual_plan(self, query: Query) -> bool:
        """PRAGMA settings change the programs that SQLite compiles."""
        is_single = query.mode is Mode.RUN and len(query.statements) == 1 and not query.statements[0].tables
        return is_single and not self._has_settings

    def _run(self, query: Query) -> None:
        if query.transaction:
            self._run_inside(query)
            return
        if query.mode is Mode.SCRIPT:
            self._run_script(query.statements[0].sql)
            return
        is_batch = query.mode is not Mode.RUN or bool(query.statements[0].tables)
        if is_batch:
            self._internal.once("BEGIN" if self._reader else BEGIN)
        self._run_within(query)
        if is_batch:
            self._internal.once(COMMIT)
            if self._commits.settle():
                mark_changed(self._trace.done)

    def _run_inside(self, query: Query) -> None:
        """Run the next query of an interactive transaction. The first query opens the transaction."""
        if not query.step:
            self._row_id = self._trace.last_row_id
            self._internal.once(BEGIN)
            self.is_open = True
        if not self.is_open:
            raise TransactionLost(query.database, "the transaction had ended before this query arrived")
        if query.mode is Mode.ROLLBACK:
            self.roll_back()
        elif query.mode is Mode.COMMIT:
            self._trace.wrote = self._has_written
            self._internal.once(COMMIT)
            self.is_open = False
            self._commits.settle()
        elif self._may_keep_a_part(query):
            self._internal.once(SAVEPOINT)
            self._has_savepoint = True
            enforced = enforces_foreign_keys(self._connection)
            try:
                self._run_within(query)
            except CAUGHT:
                enforce_foreign_keys(self._connection, enforced)  # a savepoint does not restore settings
                raise
            self._internal.once(RELEASE)
            self._has_savepoint = False
        else:
            self._authorizer.savepoints = True
            self._run_within(query)
        mark_changed(self._trace.done)

    def _may_keep_a_part(self, query: Query) -> bool:
        """Return whether a failure could leave some changes, as with OR FAIL or several statements."""
        return query.mode is not Mode.RUN or changes_rows(query.statements[0].sql)

    def roll_back(self) -> None:
        """Roll back the interactive transaction, if one is open."""
        if self.is_open:
            self.is_open = self._points.is_schema_checked = False
            if self._connection.in_transaction:
                self._internal.repeatable("ROLLBACK")
            self._trace.last_row_id = self._row_id
            self._connection.set_last_insert_rowid(self._row_id)
            if self._has_settings:
                self._internal.restore_settings()
            self._has_settings = self._has_written = False

    def _run_within(self, query: Query) -> None:
        """Run the query's statements in the open transaction, or in autocommit mode if there is none."""
        if query.dialect is Dialect.D1:
            self._trace.measure(self._d1_metadata, self._d1_limits)
        if query.mode is Mode.MANY:
            self._run_many(query.statements[0])
            self._trace.row = 0  # a later failure is not caused by the last row
            return
        for statement in query.statements:
            if statement.is_own:
                self._trace.result_limits.apply_own_limits()
            if statement.batch_bytes and query.mode is Mode.RUN:
                self._trace.split = partial(self._batcher.first_batch, statement)
            try:
                if statement.raw_text:
                    self._run_raw_text(statement)
                elif statement.tables:
                    self._run_with_tables(statement)
                elif not self._trace.repeat(self._plain, statement):
                    self._run_one(statement)
            except UnicodeDecodeError:
                failed = self._trace.current
                if query.dialect is not Dialect.D1 or failed is None or not can_wrap(statement.sql):
                    raise
                self._trace.result_limits.discard(failed.rows)
                self._trace.drop()
                self._run_undecoded(statement, replacing)

    def _run_with_tables(self, statement: Statement) -> None:
        """Run a SELECT, and continue its result with whole tables. See `Statement.tables`."""

        def sources() -> Iterator[Iterable[Row]]:
            yield selected
            for table in statement.tables:
                yield [()]
                yield self._plain.execute(f"SELECT * FROM {quoted(table)}", can_cache=False)

        self._trace.text(statement.sql)
        selected = self._cursor.execute(statement.sql, statement.params, can_cache=False)
        self._trace.take(chain.from_iterable(sources()))
        self._trace.finish()

    def _run_raw_text(self, statement: Statement) -> None:
        if can_wrap(statement.sql):
            self._run_undecoded(statement, bytewise)
            return
        self._trace.split = None
        self._run_one(statement)
        run = self._trace.done[-1]
        run.rows = [*map(as_raw_text, run.rows)]

    def _run_undecoded(self, statement: Statement, decode: Decode) -> None:
        """Compile a SELECT for its checks and its columns, and then run a wrapped query in its place."""
        trace = self._trace

        def compile_only(cursor: apsw.Cursor, sql: str, bindings: object) -> bool:
            return trace.begin(cursor, sql, bindings) and not cursor.has_vdbe

        if self._reader:
            self._internal.read_schema()
        trace.text(statement.sql)
        probe = self._connection.cursor()
        probe.set_exec_trace(compile_only)
        try:
            probe.execute(statement.sql, statement.params, can_cache=False)
        except apsw.ExecTraceAbort:
            if trace.current is None:  # the query is forwarded or put aside
                raise
        if trace.current is not None:
            sql = wrapped(trace.current.compiled.sql, len(trace.current.compiled.columns))
            trace.take(unwrapped(self._plain.execute(sql, statement.params, can_cache=False), decode))
        trace.finish()

    def _run_many(self, statement: Statement) -> None:
        """Run a statement with each parameter row. The single result has no rows and sums the changes."""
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
        self._points.is_schema_checked = False  # a schema change is never a cached statement
        self._trace.text(sql)
        compiled = keeps_compiled(sql)
        if self._reader and not compiled:  # a PRAGMA, maybe
            self._internal.read_schema()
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
        self._points.is_schema_checked = False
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
        may_succeed_on_writer = isinstance(caught, apsw.Error) and isinstance(error, _FORWARDED_ERRORS)
        if self._reader and not self._authoritative and may_succeed_on_writer:
            self._trace.forward = True
        elif self._beside and isinstance(caught, apsw.ReadOnlyError):
            # A function or virtual table can write from within a statement that SQLite reports as read-only.
            self._trace.forward = True
        return self._with_kept(refusal or error)

    def _error(self, caught: Exception) -> Error:
        if isinstance(caught, apsw.InterruptError):
            return self._trace.deadline.error or Interrupted("the query")
        return translate(caught, self._path)

    def _next_does_not_compile(self, caught: Exception) -> bool:
        """Return whether the error came from compiling the script's next statement, by compiling it again."""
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

    def _with_kept(self, error: Error) -> Error | None:
        """Return the error, wrapped in `PartlyApplied` if part of the query was committed, or None if a batch was."""
        done = self._trace.done
        if self._trace.mode in (Mode.BATCH, Mode.MANY):
            if self._commits.settle():  # the error came after the commit
                mark_changed(done)
                return None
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
        """Roll back what the failed query left open, and make SQLite report any commit that the failure hid."""
        self._points.is_schema_checked = False
        for cursor in (self._cursor, self._plain):
            cursor.close(True)
        self._cursor, self._plain = self._new_cursor(), self._connection.cursor()
        is_there = self._connection.in_transaction
        if self.is_open and (self._trace.mode is Mode.COMMIT or not is_there):
            self.roll_back()  # after some errors SQLite has already rolled back
        elif self.is_open and self._has_savepoint:
            self._internal.repeatable(ROLLBACK_TO)
            self._internal.repeatable(RELEASE)
        elif is_there and not self.is_open:
            self._internal.repeatable("ROLLBACK")
        self._has_savepoint = False
        self._internal.repeatable("SELECT 1")  # SQLite calls the WAL hook only after a statement succeeds

    def _lost_commit_error(self) -> Error:
        return Unreachable(
            f"the database file {self._path}",
            "the primary no longer uses this file, because an earlier write could not be added to the log",
        )


def _never(_cursor: apsw.Cursor, _sql: str, _bindings: object) -> bool:
    return False
