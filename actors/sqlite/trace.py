"""Follow a query statement by statement through APSW's and SQLite's callbacks.

APSW calls `QueryTracer.before_statement` after it compiles a statement and before it runs it, also within a script.
That is where a statement can be rejected, and where the previous one is known to have finished.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import Final, Protocol, cast

import apsw
import msgspec

from raylite.actors.sqlite.apsw_types import Connection, Cursor, Row
from raylite.actors.sqlite.authorizer import (
    Authorizer,
    creates_or_drops_trigger,
    is_vacuum,
    may_use_statement_cache,
    statement_may_change_rows,
)
from raylite.actors.sqlite.commits import CommitNotifier
from raylite.actors.sqlite.connection import STATEMENT_CACHE_SIZE
from raylite.actors.sqlite.d1_limits import D1Limits
from raylite.actors.sqlite.d1_metadata import D1MetadataTracker
from raylite.actors.sqlite.deadline import QueryDeadline
from raylite.actors.sqlite.extension import EngineExtension
from raylite.actors.sqlite.result_limits import ResultSizeLimiter
from raylite.actors.sqlite.row_estimates import statement_reads_rows
from raylite.actors.sqlite.statement_cache import CompiledStatement, StatementCache, column_names_and_types
from raylite.actors.sqlite.statement_run import StatementRun
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import Error, NotAllowed, StatementError
from raylite.protocol.features.vector_guard import check_vector_object_access
from raylite.protocol.features.vectors import VECTOR_SCHEMA_OBJECT_PREFIX
from raylite.protocol.query import Dialect, Mode, Statement, Value
from raylite.protocol.sql.tokens import is_empty_sql
from raylite.protocol.sql.validation import params_fit_statement_cache
from raylite.runtime.platform.machine import boottime

_VM_STEPS_PER_PROGRESS_CALLBACK: Final = 100_000
"""SQLite steps between deadline checks, about a millisecond. Each check takes the GIL."""
_EVENT_LOOP_VM_STEPS_PER_CALLBACK: Final = 250
"""SQLite steps between deadline checks on an event loop. One step can be slow, such as a function of a long string."""
_PARAMETER_ROWS_PER_DEADLINE_CHECK: Final = 16
"""How many parameter rows of a `Mode.MANY` query (`executemany`) run between two deadline checks."""

_CHANGES_CALL_PATTERN: Final = re.compile(r"\bchanges\s*\(", re.IGNORECASE)
_PRIMARY_ONLY_SQL_PATTERN: Final = re.compile(
    r"\b(?:last_insert_rowid|changes|total_changes)\s*\(|'(?:localtime|utc)'", re.IGNORECASE
)
"""Matches SQL that only the primary can answer.

Such SQL calls `changes()`, `total_changes()` or `last_insert_rowid()`, or depends on the process's time zone.
"""
_TIME_ZONE_MODIFIERS: Final = frozenset(("localtime", "utc"))
_TIME_FUNCTION_PATTERN: Final = re.compile(
    r"\b(?:date|time|datetime|julianday|unixepoch|strftime)\s*\(", re.IGNORECASE
)
"""Matches calls of the date and time functions that can receive a time zone modifier as a parameter."""
_PLACEHOLDER_STATEMENT_RUN: Final = StatementRun(
    CompiledStatement("", (), False, False, False, True, 0), 0.0, 0
)
"""A dummy `StatementRun` that is shared by all statements of an import or other job that return no result.

Collecting metadata for each one would cost more than running it.
"""


class ChangeCounter(Protocol):
    """The source of SQL's `changes()` and `total_changes()`."""

    def changes(self) -> int:
        """Return the number of rows that the last write changed."""

    def total_changes(self) -> int:
        """Return the number of rows that were changed since the connection was opened."""


class QueryTracer:
    """Follows a connection's query through SQLite's callbacks, to collect its results and enforce its limits.

    Only the thread that uses the connection may call it. `is_remote` is True for a read connection whose
    database is written by another process.

    Attributes:
        can_forward: Whether the primary can run the query instead, as it must for SQL that depends on its process.
        finished_statements: The statements that have finished.
        wrote, needs_writer, sql_over_time_budget: See `ExecutionResult`.
        session_last_rowid_and_changes: The client session's `last_insert_rowid()` and `changes()`.
        parameter_row_number: The number of the current parameter row of an `executemany` query, or 0.
        last_row_id: The rowid of the last insert by any session.
        rows_changed_by_last_write: The write connection's `changes()`, which a read connection reports.
        change_counter: Counts the clients' changes on the write connection. An extension replaces it to
            hide its own writes.
        extensions: The engine's extensions.
        read_only_error: The error for statements that would write, or None. Any thread may set it at any time.
        before_script_statement: Called with each statement of a script or bulk job, before it runs.
        is_on_event_loop: Whether the next query blocks an event loop.
        first_row_batch_selector: Selects the rows of a read that go into the first response. A write is
            never split into batches, because the result that is stored for its retries must be complete.
        consumed_sql_characters: The length of the SQL text that belongs to statements that have started.
        bulk_job_statement_count, bulk_job_rows_scanned: The totals of a bulk job, such as an import.
    """

    def __init__(
        self,
        connection: Connection,
        authorizer: Authorizer,
        commits: CommitNotifier,
        config: Config,
        reader: bool,
        *,
        is_remote: bool = False,
        statements: int = STATEMENT_CACHE_SIZE,
    ) -> None:
        self._connection = connection
        self._authorizer = authorizer
        self._commits = commits
        self._is_read_connection = reader
        self.can_forward = is_remote
        self.extensions: Sequence[EngineExtension] = ()
        self.deadline = QueryDeadline(connection)
        self.result_limits = ResultSizeLimiter(connection, self.deadline, config)
        self._statement_cache = StatementCache(statements)
        self.rows_changed_by_last_write = 0
        self.change_counter: ChangeCounter = connection
        self._current_statement: StatementRun | None = None
        self._scanned_row_count = 0
        self._time_budget_ends_at = math.inf
        self.sql_over_time_budget = ""
        self._current_sql_text = ""
        self._current_sql_characters = 0
        self.query_mode = Mode.RUN
        self._is_script = self._lacks_session = False
        self._is_running_bulk_job = False
        self._keeps_bulk_job_results = False
        self._total_changes_before_bulk_job = 0
        self.bulk_job_statement_count = self.bulk_job_rows_scanned = self.last_row_id = 0
        self.session_last_rowid_and_changes: tuple[int, int] | None = None
        self.finished_statements: list[StatementRun] = []
        self.has_query_written = self.needs_writer = False
        self._write_refusal: Error | None = None
        self.read_only_error: Error | None = None
        self.before_script_statement: Callable[[str], None] = lambda sql: None
        self._d1_metadata: D1MetadataTracker | None = None
        self._d1_limits: D1Limits | None = None
        self._suspended_d1_limits: D1Limits | None = None
        self.consumed_sql_characters = self.parameter_row_number = 0
        self.set_scanned_row_counting(True)
        self._progress_handler_steps = 0
        self.is_on_event_loop = False
        self.first_row_batch_selector: Callable[[Iterator[Row], StatementRun], Iterator[Row]] | None = None

    def start_query(
        self,
        mode: Mode,
        seconds: float,
        number: int = 0,
        refusal: Error | None = None,
        budget_seconds: float = math.inf,
        recalls: tuple[int, int] | None = None,
        dialect: Dialect = Dialect.RAYLITE,
    ) -> None:
        """Reset the per-query state, and start the deadline of a new query.

        Args:
            mode: The kind of query, such as a single statement, a batch or a script.
            seconds: The query's timeout.
            number: The id by which the query can be cancelled.
            refusal: The error to raise instead of running a statement that is not read-only.
            budget_seconds: The run time after which a query that has not written is stopped, so that it can
                restart on another connection. This sets `sql_over_time_budget`. Scripts are exempt.
            recalls: The values that `last_insert_rowid()` and `changes()` have in the client's session.
            dialect: Without `recalls`, a query of D1's dialect sees the values of any client's latest write.
        """
        self._lacks_session = recalls is None and dialect is Dialect.RAYLITE
        if self._lacks_session:
            recalls = (0, 0)
        if recalls is not None:
            if self.session_last_rowid_and_changes is None:
                self.last_row_id = self._connection.last_insert_rowid()
            self._connection.set_last_insert_rowid(recalls[0])
        elif self.session_last_rowid_and_changes is not None:
            self._connection.set_last_insert_rowid(self.last_row_id)
        self.session_last_rowid_and_changes = recalls
        self._d1_metadata = self._suspended_d1_limits = self.first_row_batch_selector = None
        self.result_limits.reset_for_new_query()
        authorizer = self._authorizer
        authorizer.allows_vacuum = authorizer.allows_savepoints = False
        authorizer.saw_pragma_setting = authorizer.saw_schema_change = authorizer.saw_writing_pragma = False
        authorizer.last_refusal_error = None
        self._write_refusal = refusal
        self._current_statement = None
        self.parameter_row_number = 0
        now = boottime()
        self.deadline.start(now, seconds, number)
        self._time_budget_ends_at = math.inf if mode is Mode.SCRIPT else now + budget_seconds
        steps = (
            _EVENT_LOOP_VM_STEPS_PER_CALLBACK if self.is_on_event_loop else _VM_STEPS_PER_PROGRESS_CALLBACK
        )
        if steps != self._progress_handler_steps:
            self._progress_handler_steps = steps
            self._connection.set_progress_handler(self._sqlite_progress_handler, steps)
        self.sql_over_time_budget = ""
        self.query_mode = mode
        self._is_script = mode is Mode.SCRIPT
        self._is_running_bulk_job = False
        self.finished_statements = []
        self.has_query_written = self.needs_writer = False

    def enable_d1_limits_and_metadata(self, metadata: D1MetadataTracker, d1_limits: D1Limits) -> None:
        """Apply Cloudflare D1's result limits to the current query, and collect D1's metadata for its statements."""
        self._d1_metadata = metadata
        self._d1_limits = d1_limits
        self.result_limits.apply_d1_limits()
        metadata.start_query()

    def start_bulk_job(self, seconds: float, poll: Callable[[], None] | None, *, keeps_results: bool) -> None:
        """Start tracking a bulk job, such as an import, that runs many statements in one transaction.

        Unless `keeps_results` is set, its statements are only counted, and their rows are discarded.

        `seconds` is the timeout of the whole job. `poll` is called during long statements, and raises to abort
        the job.
        """
        self.start_query(Mode.SCRIPT, seconds)
        self._is_running_bulk_job = True
        self._total_changes_before_bulk_job = self.change_counter.total_changes()
        self.bulk_job_statement_count = 0
        self.bulk_job_rows_scanned = 0
        self._keeps_bulk_job_results = keeps_results
        self.deadline.raise_if_import_aborted = poll

    def record_emulated_statement(self, sql: str) -> None:
        """Record a successful, empty result for a statement that raylite handled without passing it to SQLite."""
        compiled = CompiledStatement(sql, (), True, False, False, True, 0)
        self._current_statement = StatementRun(compiled, boottime(), self._connection.total_changes())
        self._scanned_row_count = 0
        self.finish_statement()

    def end_query(self) -> None:
        """End the query and clear its deadline."""
        self.deadline.clear()
        self._current_sql_text = ""
        self._time_budget_ends_at = math.inf
        self.first_row_batch_selector = None

    def set_next_sql_text(self, sql: str) -> None:
        # The previous statement may have compiled others, which set these flags.
        self._authorizer.saw_schema_change = self._authorizer.saw_writing_pragma = False
        if self._suspended_d1_limits is not None:
            self._suspended_d1_limits.set_limits_suspended(is_suspended=False)
            self._suspended_d1_limits = None
        self._current_sql_text = sql
        self._current_sql_characters = len(sql)
        self.consumed_sql_characters = 0

    def sql_after_current_statement(self) -> str:
        """Return the SQL text that follows the statements that have started."""
        return self._current_sql_text[self.consumed_sql_characters :]

    def before_statement(self, cursor: apsw.Cursor, sql: str, bindings: object) -> bool:
        """Inspect a compiled statement, and return whether it may run. This is APSW's execution trace."""
        if self._current_statement is not None:
            self.finish_statement()
        self.consumed_sql_characters += len(sql)
        if not cursor.has_vdbe:
            return True
        now = boottime()
        self.deadline.raise_if_expired_or_interrupted(now)
        if self._is_script:
            self._start_script_statement(sql)
        authorizer = self._authorizer
        authorizer.last_refusal_error = None
        if authorizer.saw_schema_change or VECTOR_SCHEMA_OBJECT_PREFIX in sql.lower():
            self._run_vector_guard_and_compile_hooks(sql, cursor)
        columns, declared_types = column_names_and_types(cursor)
        if self._is_running_bulk_job and not (columns or self._keeps_bulk_job_results or is_vacuum(sql)):
            self._current_statement = _PLACEHOLDER_STATEMENT_RUN
            return True
        readonly = (
            cursor.is_readonly
            and not authorizer.saw_writing_pragma
            and (columns != () or not creates_or_drops_trigger(sql))
        )
        counts_changes = not authorizer.saw_schema_change and may_use_statement_cache(sql)
        names = sum(map(len, columns))
        compiled = CompiledStatement(
            sql,
            columns,
            readonly,
            authorizer.saw_schema_change,
            statement_reads_rows(sql, readonly),
            counts_changes,
            names,
            declared_types,
        )
        values = (
            cast("tuple[Value, ...]", bindings) if self.can_forward and isinstance(bindings, tuple) else ()
        )
        is_local = not _TIME_ZONE_MODIFIERS.isdisjoint(values) and _TIME_FUNCTION_PATTERN.search(sql)
        if self.can_forward and (is_local or _PRIMARY_ONLY_SQL_PATTERN.search(sql)):
            self.needs_writer = True
            return False
        if not readonly:
            if self._is_read_connection:
                self.needs_writer = True
                return False
            self.authorize_and_record_write()
            if is_vacuum(sql):
                self._authorize_vacuum()
        elif now > self._time_budget_ends_at and not self.has_query_written:
            self.sql_over_time_budget = sql
            return False
        if self.consumed_sql_characters != self._current_sql_characters and not self._is_script:
            self._check_single_statement()
        self._current_statement = StatementRun(compiled, now, self._connection.total_changes())
        if compiled.changes_schema and self._d1_metadata is not None and self._d1_limits is not None:
            self._suspended_d1_limits = self._d1_limits
            self._suspended_d1_limits.set_limits_suspended(is_suspended=True)
        authorizer.saw_schema_change = authorizer.saw_writing_pragma = authorizer.was_called_since_reset = (
            False
        )
        self.result_limits.account_for_columns(compiled)
        return True

    def _start_script_statement(self, sql: str) -> None:
        self.before_script_statement(sql)
        if self._is_running_bulk_job:
            self.raise_if_writes_are_refused()
        else:
            self.result_limits.count_script_statement_overhead()

    def raise_if_writes_are_refused(self) -> None:
        """Raise `read_only_error`, or the `refusal` error that `start_query` was given, if there is one."""
        if (refusal := self._write_refusal or self.read_only_error) is not None:
            # The error is shared between queries, so its traceback must not retain this one.
            raise refusal.with_traceback(None)

    def authorize_and_record_write(self) -> None:
        """Mark the current query as a write, or raise if writes are refused."""
        self.raise_if_writes_are_refused()
        self.has_query_written = True

    def collect_rows(self, cursor: Iterable[Row]) -> None:
        """Run the cursor to completion and collect its rows, within the result limits."""
        rows = iter(cursor)
        count_row_against_limits = self.result_limits.count_row_against_limits
        if (
            self.first_row_batch_selector is not None
            and self._current_statement is not None
            and self._current_statement.compiled_statement.readonly
        ):
            rows = self.first_row_batch_selector(rows, self._current_statement)
        try:
            for row in rows:
                if self._is_running_bulk_job and not self._keeps_bulk_job_results:
                    continue
                assert self._current_statement is not None, "a row arrived outside a statement"
                self._current_statement.rows.append(row)
                count_row_against_limits(row)
        except (UnicodeDecodeError, MemoryError):
            self._roll_back_statement(rows)
            raise
        finally:
            if self.result_limits.is_value_size_limit_lowered:
                self.result_limits.restore_value_size_limit()

    def cache_last_statement(self) -> None:
        """Cache the metadata of the statement that just finished, so that the same SQL is not inspected again."""
        self._statement_cache.add(self._current_sql_text, self.finished_statements[-1].compiled_statement)

    def run_cached_statement(self, cursor: Cursor, statement: Statement) -> bool:
        """Run a statement whose metadata is cached, without the checks of `before_statement`, and return True.

        Return False, without running it, if it is not cached or needs those checks this time.
        """
        cached = self._statement_cache.get(statement.sql)
        if cached is None or not params_fit_statement_cache(statement.params):
            return False
        if (
            self.can_forward
            and not _TIME_ZONE_MODIFIERS.isdisjoint(statement.params)
            and _TIME_FUNCTION_PATTERN.search(statement.sql)
        ):
            return False
        if self._suspended_d1_limits is not None:
            self._suspended_d1_limits.set_limits_suspended(is_suspended=False)
            self._suspended_d1_limits = None
        now = boottime()
        self.deadline.raise_if_expired_or_interrupted(now)
        if not cached.readonly:
            self.authorize_and_record_write()
        elif now > self._time_budget_ends_at:
            return False
        self._authorizer.was_called_since_reset = False
        self._current_statement = StatementRun(cached, now, self._connection.total_changes())
        if cached.columns:
            self.result_limits.account_for_columns(cached)
        self.collect_rows(cursor.execute(statement.sql, statement.params))
        self.finish_statement()
        if self._authorizer.was_called_since_reset:  # SQLite recompiled it, so the cached facts may be stale
            del self._statement_cache[statement.sql]
            self.refresh_result_column_names(statement)
        return True

    def run_remaining_parameter_rows(self, cursor: Cursor, statement: Statement) -> bool:
        """Run a statement with all its parameter rows after the first in one `executemany`, and return True.

        The first row must have just run. Return False, without running any, if the caller must run each row
        separately, for example because the statement returns rows.

        Scanned rows are not counted, because SQLite's profile callback takes longer than each run.
        """
        cached = self._statement_cache.get(statement.sql)
        first = self.finished_statements[0]
        connection = self._connection
        if cached is None or cached.readonly or cached.columns or self._d1_metadata is not None:
            return False
        if not params_fit_statement_cache(chain.from_iterable(statement.rows)):
            return False
        before = connection.total_changes()
        own = 0

        def remaining() -> Iterator[Row]:
            nonlocal own
            for self.parameter_row_number, row in enumerate(statement.rows[1:], 2):
                # SQLite clears a pending interrupt between two runs.
                if (
                    self.deadline.interruption_error
                    or not self.parameter_row_number % _PARAMETER_ROWS_PER_DEADLINE_CHECK
                ):
                    self.deadline.raise_if_expired_or_interrupted(boottime())
                    self.raise_if_writes_are_refused()
                yield row
                own += connection.changes()

        self.set_scanned_row_counting(False)
        try:
            self._current_statement = first  # attribute any error to a running statement
            cursor.executemany(statement.sql, remaining())
        finally:
            self.set_scanned_row_counting(True)
        self._current_statement = None
        first.duration_seconds = boottime() - first.started_at
        first.total_changed_rows += connection.total_changes() - before
        first.directly_changed_rows += own
        first.last_row_id = self.last_row_id = connection.last_insert_rowid()
        return True

    def refresh_result_column_names(self, statement: Statement) -> None:
        """Refresh the columns of the last statement if a schema change made SQLite recompile it.

        SQLite reports columns only before or during a run, so the statement is prepared again and aborted.
        """
        current = self.finished_statements[-1]
        if not (self._authorizer.was_called_since_reset and current.compiled_statement.columns):
            return

        def read_columns(cursor: apsw.Cursor, _current_sql_text: str, _bindings: object) -> bool:
            current.compiled_statement = current.compiled_statement.with_columns_of(cursor)
            return False

        cursor = self._connection.cursor()
        cursor.set_exec_trace(read_columns)
        with suppress(apsw.ExecTraceAbort):
            cursor.execute(
                statement.sql, statement.params, can_cache=params_fit_statement_cache(statement.params)
            )

    def finish_statement(self) -> None:
        """Record that the current statement succeeded."""
        current = self._current_statement
        self._current_statement = None
        if current is not None and self._is_running_bulk_job:
            self.bulk_job_statement_count += 1
            self.bulk_job_rows_scanned += self._scanned_row_count
            is_reported = (
                current.compiled_statement.columns
                or self.bulk_job_statement_count <= limits.FILE_RESULT_STATEMENTS
            )
            if not (self._keeps_bulk_job_results and is_reported):
                return
            if current.compiled_statement.columns:  # the number of the other reports is limited already
                self.result_limits.count_script_statement_overhead()
            # The text can be very long.
            current.compiled_statement = msgspec.structs.replace(current.compiled_statement, sql="")
        if current is None:
            raise StatementError("the query contains no SQL statement", 1, 0)
        current.duration_seconds = boottime() - current.started_at
        current.total_changed_rows = self._connection.total_changes() - current.total_changed_rows
        # If this statement changed nothing, changes() still reports an earlier one.
        current.directly_changed_rows = self._connection.changes() if current.total_changed_rows else 0
        current.last_row_id = self._connection.last_insert_rowid()
        if (
            self.session_last_rowid_and_changes is None
            or current.last_row_id != self.session_last_rowid_and_changes[0]
        ):
            self.last_row_id = current.last_row_id
        current.scanned_row_count = self._scanned_row_count
        current.changed_database = not self._is_read_connection and self._commits.deliver_pending_commit()
        if self._d1_metadata is not None:
            current.database_bytes_after, current.changed_database = (
                self._d1_metadata.measure_size_and_changed_flag(
                    current.total_changed_rows, readonly=current.compiled_statement.readonly
                )
            )
        self.finished_statements.append(current)

    def sql_last_insert_rowid_function(self) -> int:
        """Implement SQL's `last_insert_rowid()`. Without a session, the query itself must have inserted a row."""
        row_id = self._connection.last_insert_rowid()
        if not row_id and self._lacks_session:
            raise NotAllowed(
                "last_insert_rowid() without a session or an earlier INSERT in the same query",
                "Use the INSERT's `meta.last_row_id` or RETURNING, or send both statements in one batch, "
                "transaction or session.",
            )
        return row_id

    def sql_changes_function(self) -> int:
        """Implement SQL's `changes()`. Sessions share the connection, so each sees the count of its own last write.

        Inside a trigger, and after a write in the same query, this is SQLite's value.
        """
        if self._is_running_bulk_job:  # it keeps no record of most statements
            has_written = self.change_counter.total_changes() != self._total_changes_before_bulk_job
            return self.change_counter.changes() if has_written else 0
        current = self._current_statement
        wrote = any(
            statement_may_change_rows(one.compiled_statement.sql) and not one.compiled_statement.readonly
            for one in self.finished_statements
        )
        if (
            self.session_last_rowid_and_changes is None
            or wrote
            or current is None
            or not _CHANGES_CALL_PATTERN.search(current.compiled_statement.sql)
        ):
            return (
                self.rows_changed_by_last_write if self._is_read_connection else self.change_counter.changes()
            )
        if self._lacks_session:
            raise NotAllowed(
                "changes() without a session or an earlier write in the same query",
                "Use the write's `meta.changes`, or send both statements in one batch, transaction or session.",
            )
        return self.session_last_rowid_and_changes[1]

    def discard_current_statement(self) -> None:
        """Discard the current statement, which failed."""
        self._current_statement = None

    @property
    def current_statement(self) -> StatementRun | None:
        """The statement that has started and is not known to have finished."""
        return self._current_statement

    @property
    def is_running_bulk_job(self) -> bool:
        return self._is_running_bulk_job

    @property
    def has_time_budget(self) -> bool:
        """Whether the query has a time budget, after which it must restart on another connection."""
        return self._time_budget_ends_at < math.inf

    @property
    def has_current_statement(self) -> bool:
        """Whether a statement has started and is not known to have finished."""
        return self._current_statement is not None

    def _run_vector_guard_and_compile_hooks(self, sql: str, cursor: apsw.Cursor) -> None:
        """Reject a statement that misuses a vector index's internal objects, then tell the extensions about it.

        The check applies even if the engine has no extensions.
        """
        if VECTOR_SCHEMA_OBJECT_PREFIX in sql.lower():
            check_vector_object_access(sql, readonly=cursor.is_readonly)
        for extension in self.extensions:
            extension.on_statement_compiled(sql, cursor)

    def _roll_back_statement(self, rows: Iterator[Row]) -> None:
        self._connection.interrupt()
        try:
            next(rows, None)
        except apsw.InterruptError:
            return

    def _authorize_vacuum(self) -> None:
        # SQLite would compile a later statement while the authorizer still permits what VACUUM needs.
        ends_script = (
            self._is_script
            and not self._is_running_bulk_job
            and is_empty_sql(self.sql_after_current_statement())
        )
        if self.query_mode is not Mode.RUN and not ends_script:
            raise NotAllowed(
                "VACUUM before the end of a script" if self._is_script else "VACUUM in a batch",
                'Run it by itself: `db.execute("VACUUM")`, or `raylite execute NAME --command VACUUM`. '
                "For a remote system, add `--url`.",
            )
        self._authorizer.allows_vacuum = True
        self._commits.on_commit_start()  # VACUUM does not call the commit hook

    def _check_single_statement(self) -> None:
        rest = self.sql_after_current_statement()
        if self._sql_contains_statement(rest):
            instead = (
                "Send the statements one at a time. To send several together, use `batch()` or `exec()` in Python, "
                "or `raylite execute` without `--session` or `--at`. For a remote system, add `--url`."
            )
            raise NotAllowed("more than one statement in a query", instead)
        self._authorizer.last_refusal_error = None

    def _sql_contains_statement(self, sql: str) -> bool:
        cursor = self._connection.cursor()
        cursor.set_exec_trace(_exec_trace_rejecting_statements)
        try:
            cursor.execute(sql, can_cache=False)
        except apsw.Error:
            return True
        return False

    def _sqlite_progress_handler(self) -> bool:
        """Return whether to interrupt the running statement. This is SQLite's progress handler."""
        now = boottime()
        # SQLite also calls the handler after a statement has committed, and would then report it as interrupted.
        if (
            self._commits.finished_commit_count < self._commits.started_commit_count
            and not self._authorizer.allows_vacuum
        ):
            return False
        if self.deadline.should_stop(now):
            return True
        if (
            now > self._time_budget_ends_at
            and self._current_statement is not None
            and not self.has_query_written
        ):
            self.sql_over_time_budget = self._current_statement.compiled_statement.sql
            return True
        return False

    def set_scanned_row_counting(self, is_on: bool) -> None:
        """Switch the callback that counts scanned rows on or off."""
        self._connection.trace_v2(
            apsw.SQLITE_TRACE_PROFILE if is_on else 0, self._on_profile_event if is_on else None
        )

    def _on_profile_event(self, event: dict[str, Mapping[str, int]]) -> None:
        """Record the rows that a statement scanned. This profile callback costs about 2.5 us for each statement."""
        steps = event["stmt_status"]["SQLITE_STMTSTATUS_FULLSCAN_STEP"]
        self._scanned_row_count = steps + 1 if steps else 0


def _exec_trace_rejecting_statements(cursor: apsw.Cursor, _current_sql_text: str, _bindings: object) -> bool:
    return not cursor.has_vdbe
