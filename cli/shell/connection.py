"""The shell's connection to one database: its statements, the state of its transaction, and cancellation."""

from __future__ import annotations

import enum
from collections.abc import Generator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from typing import Final, cast

from raylite.actors.sqlite.control import COMMIT, Action, Control, parse_control
from raylite.client.execution.session_order import SessionExecutor
from raylite.client.sync import Database
from raylite.integrations.dbapi import errors as dbapi_errors
from raylite.integrations.dbapi.connection import Connection, Cursor
from raylite.policies.session import ALWAYS_PRIMARY
from raylite.protocol.errors import Error, StatementError, TransactionLost
from raylite.protocol.query import Answer, RayliteGeneratedSql, Value, error_from_failure
from raylite.protocol.sql.tokens import statement_type_keyword
from raylite.router.query import calling_thread
from raylite.runtime.platform.machine import boottime

_NON_WRITING_KEYWORDS: Final = frozenset({"SELECT", "VALUES", "EXPLAIN", "BEGIN", "SAVEPOINT", "ROLLBACK"})
_COMMIT_KEYWORDS: Final = frozenset({"COMMIT", "END", "RELEASE"})


class TransactionState(enum.Enum):
    """The state of the shell's transaction: none (autocommit), open, or lost.

    A lost transaction was rolled back by raylite. Statements then fail until the user enters ROLLBACK.
    """

    NONE = enum.auto()
    OPEN = enum.auto()
    LOST = enum.auto()


class InterruptOutcome(enum.Enum):
    """What became of the command that Ctrl-C interrupted. Each value is the message for the user."""

    CANCELLED = "Cancelled."
    ROLLED_BACK = "Cancelled. The statement changed nothing."
    COMMITTED = "The statement finished before it could be cancelled. Its changes were committed."
    ONLY_OUTPUT_CANCELLED = "The statement had already finished. Only its output was cancelled."
    UNKNOWN = "Interrupted. The write may or may not have been committed. Check before you run it again."


class ShellConnection:
    """A DB-API connection in which only BEGIN or SAVEPOINT starts a transaction, as in the `sqlite3` shell.

    After raylite has rolled a transaction back, every statement fails until the user ends the transaction. Otherwise
    the remaining statements of a pasted transaction would be committed one by one.

    Attributes:
        database: The database.
        transaction_lost_error: Why raylite rolled back the transaction that the user has not ended yet, if it is known.
    """

    def __init__(self, database: Database) -> None:
        self.database = database
        session = database.with_session(ALWAYS_PRIMARY)
        self._session_executor = cast("SessionExecutor", session._executor)
        self._connection = Connection(session, isolation_level=None)
        self.transaction_lost_error: TransactionLost | None = None
        self._transaction_started_at: float | None = None
        self._transaction_idle_since = 0.0
        self._interrupted_outcome = InterruptOutcome.CANCELLED

    @property
    def transaction_state(self) -> TransactionState:
        """Whether the shell has no transaction, an open one, or a lost one that raylite has rolled back.

        A transaction past its time limit counts as lost even before the primary reports the rollback.
        """
        if self._transaction_started_at is None:
            return TransactionState.NONE
        return (
            TransactionState.LOST
            if self.transaction_lost_error or self.seconds_until_automatic_rollback <= 0
            else TransactionState.OPEN
        )

    @property
    def seconds_until_automatic_rollback(self) -> float:
        """The time until the primary rolls the open transaction back, if no further statement runs."""
        config = self._session_executor.config
        idle_until = self._transaction_idle_since + config.transaction_idle_seconds
        return (
            min(idle_until, (self._transaction_started_at or 0.0) + config.transaction_seconds) - boottime()
        )

    @property
    def statement_timeout_seconds(self) -> float:
        """The time limit for each statement, in seconds."""
        return self._connection.timeout

    @statement_timeout_seconds.setter
    def statement_timeout_seconds(self, seconds: float) -> None:
        self._connection.timeout = min(max(seconds, 1.0), self._session_executor.config.max_query_seconds)

    @contextmanager
    def execute(self, sql: str, parameters: Sequence[Value] = ()) -> Generator[Cursor]:
        """Run a statement, and yield its DB-API cursor for the `with` block.

        DB-API errors from running the statement or fetching its rows are converted to `raylite.Error`.
        """
        keyword = statement_type_keyword(sql)
        if (lost := self.transaction_lost_error) is not None and keyword != "ROLLBACK":
            if parse_control(sql) == COMMIT:
                self.roll_back()
            raise lost.with_traceback(None)
        if keyword == "BEGIN" and parse_control(sql) == Control(Action.BEGIN):
            sql = "BEGIN IMMEDIATE"  # the prompt counts the time limits from now on
        commits = (
            keyword in _COMMIT_KEYWORDS
            if self._transaction_started_at is not None
            else keyword not in _NON_WRITING_KEYWORDS
        )
        try:
            with self._connection.cursor() as cursor:
                with self.record_outcome_on_interrupt(InterruptOutcome.UNKNOWN) if commits else nullcontext():
                    cursor.execute(sql, parameters)
                with (
                    nullcontext()
                    if keyword in _NON_WRITING_KEYWORDS
                    else self.record_outcome_on_interrupt(InterruptOutcome.ONLY_OUTPUT_CANCELLED)
                ):
                    yield cursor
        except dbapi_errors.Error as error:
            cause = error.__cause__ if isinstance(error.__cause__, Error) else StatementError(error.message)
            if isinstance(cause, TransactionLost):
                self.transaction_lost_error = cause
            raise cause from None
        finally:
            self._update_transaction_state()

    def fetch_rows(self, sql: str, *parameters: Value) -> list[tuple[Value, ...]]:
        """Run a query that the shell itself needs, such as the one for `.tables`, and return all its rows."""
        with self.execute(RayliteGeneratedSql(sql), parameters) as cursor:
            return cursor.fetchall()

    @contextmanager
    def record_outcome_on_interrupt(self, outcome: InterruptOutcome) -> Generator[None]:
        """If Ctrl-C interrupts the `with` block, record what to tell the user about the statement, such as "cancelled".

        `await_cancellation` reports this `outcome` later.
        """
        self._session_executor.cancelled_query_reply = None
        try:
            with calling_thread.writes_on_event_loop():
                yield
        except KeyboardInterrupt:
            self._interrupted_outcome = outcome
            raise

    def detect_lost_transaction(self) -> None:
        """After an error, run a trivial query to detect whether the open transaction was rolled back."""
        if self._transaction_started_at is not None and self.transaction_lost_error is None:
            with suppress(Error):
                self.fetch_rows("SELECT 1")

    def await_cancellation(self) -> InterruptOutcome:
        """After Ctrl-C, wait until the server has stopped the statement, and return the statement's outcome.

        A second Ctrl-C ends the wait.
        """
        outcome = self._interrupted_outcome
        self._interrupted_outcome = InterruptOutcome.CANCELLED
        try:
            with suppress(Error):
                # A session's next query waits for the outcome of the previous one.
                self.fetch_rows("SELECT 1")
        except KeyboardInterrupt:
            return outcome
        return self._outcome_of_interrupted_write() if outcome is InterruptOutcome.UNKNOWN else outcome

    def _outcome_of_interrupted_write(self) -> InterruptOutcome:
        reply = self._session_executor.cancelled_query_reply
        if reply is None or not reply.done() or reply.cancelled():
            return InterruptOutcome.UNKNOWN
        failure = reply.exception()
        if failure is None:
            if isinstance(answer := reply.result().answer, Answer):
                return InterruptOutcome.COMMITTED
            failure = error_from_failure(answer)
        is_known = isinstance(failure, Error) and not failure.may_have_applied
        return InterruptOutcome.ROLLED_BACK if is_known else InterruptOutcome.UNKNOWN

    def roll_back(self) -> None:
        """Roll back the transaction, if there is one."""
        self._connection.rollback()
        self._update_transaction_state()

    def _update_transaction_state(self) -> None:
        self._transaction_idle_since = boottime()
        if not self._connection.in_transaction:
            self._transaction_started_at = self.transaction_lost_error = None
        elif self._transaction_started_at is None:
            self._transaction_started_at = self._transaction_idle_since
