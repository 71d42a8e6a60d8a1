"""A Hrana stream: what a client sees as one SQLite connection, built from a session and its transactions."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from raylite.actors.sqlite.control import COMMIT, Action, Control, parse_control
from raylite.actors.sqlite.pragmas import is_pragma_value_on
from raylite.client.execution.parameters import build_validated_statement
from raylite.client.execution.read_transactions import ReadTransactionExecutor
from raylite.client.execution.results import response_or_raise
from raylite.client.execution.session_order import SessionExecutor
from raylite.client.execution.transactions import TransactionExecutor
from raylite.gateway.http.ports import TargetDatabase
from raylite.integrations.dbapi.pragmas import PragmaSettings, build_client_side_result, parse_if_pragma
from raylite.integrations.dbapi.savepoints import Savepoints
from raylite.policies.session import FIRST_PRIMARY, initial_session_state
from raylite.protocol import limits
from raylite.protocol.errors import (
    ConstraintError,
    LimitExceeded,
    NotAllowed,
    ParameterError,
    StatementError,
)
from raylite.protocol.hrana.messages import (
    Batch,
    Close,
    Execute,
    GetAutocommit,
    RunBatch,
    RunSequence,
    SqlText,
    Step,
    StreamRequest,
)
from raylite.protocol.query import Answer, Mode, Query, Rows, Statement
from raylite.protocol.sql.description import DESCRIBE_SQL, Description
from raylite.protocol.sql.hints import statement_keywords
from raylite.protocol.sql.tokens import first_word

READ_KEYWORDS: Final = frozenset({"SELECT", "VALUES", "EXPLAIN"})


class Executed(NamedTuple):
    """A statement's result. `partial_answer` is set if a cursor holds further rows."""

    rows: Rows
    partial_answer: Answer | None = None


NO_ROWS: Final = Executed(build_client_side_result())


async def _run_in_session(session: SessionExecutor, mode: Mode, statements: tuple[Statement, ...]) -> Answer:
    # `run_query` could read a replica's file in this process, where no client's SQL may run.
    reply = await session.run_in_session_order(Query, mode, statements, session.seconds, None)
    return response_or_raise(reply).answer


class _Transaction:
    """An interactive transaction, whose first statement takes the primary's writer, or a snapshot."""

    def __init__(self, executor: TransactionExecutor, pragmas: PragmaSettings) -> None:
        self._executor = executor
        self._unsent_pragmas = tuple(map(Statement, pragmas.changed_pragma_sql_by_name.values()))

    @property
    def was_rolled_back_on_conflict(self) -> bool:
        return self._executor.was_rolled_back_on_conflict

    def check_deferred_constraints(self) -> None:
        self._executor.check_deferred_constraints()

    async def run(self, mode: Mode, statements: tuple[Statement, ...]) -> Answer:
        if self._unsent_pragmas:
            await self._executor.run_query(Mode.BATCH, self._unsent_pragmas, None)
            self._unsent_pragmas = ()
        return (await self._executor.run_query(mode, statements, None)).answer

    async def commit(self) -> None:
        await self._executor.commit(None)

    def roll_back(self) -> None:
        self._executor.roll_back()


class Stream:
    """The state of one stream. It serves one request at a time.

    A lost transaction stays open, and fails every statement until COMMIT or ROLLBACK. Otherwise a client that missed
    the error would commit its remaining statements one by one. If SQLite itself has rolled back, as with
    `OR ROLLBACK`, the transaction also ends when the client asks whether it is open, or begins another.
    """

    def __init__(
        self,
        target: TargetDatabase,
        constraint: str,
        *,
        may_write: bool,
        anywhere: bool = False,
    ) -> None:
        self._takes_snapshots_anywhere = anywhere
        self.session = SessionExecutor(
            target.router,
            target.database_id,
            target.router.config.query_seconds,
            initial_session_state(constraint),
            only_reads=not may_write,
        )
        self.is_closed = False
        self._commit_error: ConstraintError | None = None
        self._may_write = may_write
        self._pragmas = PragmaSettings()
        self._savepoints = Savepoints()
        self._transaction: _Transaction | None = None
        self._stored_sql: dict[int, str] = {}

    @property
    def is_autocommit(self) -> bool:
        """Whether no transaction is open."""
        return self._transaction is None

    @property
    def bookmark(self) -> str:
        """The constraint with which a later stream continues this one's session, or ""."""
        return FIRST_PRIMARY if self.session.doubts else self.session.bookmark

    @property
    def stored_characters(self) -> int:
        """The total length of the stored SQL."""
        return sum(map(len, self._stored_sql.values()))

    def report_autocommit(self) -> bool:
        """Return `is_autocommit` for the client, which thereby learns of a rollback by SQLite."""
        if self._transaction is not None and self._transaction.was_rolled_back_on_conflict:
            self._roll_back()
        return self.is_autocommit

    def before_request(self, request: StreamRequest, pipeline: Sequence[StreamRequest]) -> None:
        """Prepare for a driver that closes the stream, but continues its connection on a new one.

        libSQL's Rust core, which the Python driver uses, sends COMMIT, `get_autocommit` and `close` together. After a
        failed COMMIT, its further statements would commit alone. So `close` fails with the same error, and the driver
        then keeps the stream. That would hide a script's transaction from the driver, so that one ends instead.
        The same driver does not know that SAVEPOINT begins a transaction, and closes the stream after it.
        """
        match pipeline, request:
            case [RunBatch(Batch([_])), GetAutocommit(), Close()], Close() if self._commit_error:
                raise self._commit_error.with_traceback(None)
            case [RunBatch(Batch([_, _, *_])), GetAutocommit(), Close()], GetAutocommit() if (
                self._commit_error
            ):
                self._roll_back()
            case [_, GetAutocommit(), Close()], RunBatch(Batch([step])) if (
                self.is_autocommit and first_word((step.stmt.sql or "")[: limits.SQL_BYTES]) == "SAVEPOINT"
            ):
                raise NotAllowed(
                    "SAVEPOINT outside a transaction with this driver",
                    "The driver would commit the later statements one by one. Run BEGIN first.",
                )
            case [_, Close()] | [_, GetAutocommit(), Close()], (
                Execute(text) | RunBatch(Batch([Step(text)])) | (RunSequence() as text)
            ):
                # drizzle-kit sends `foreign_keys` like this, and programs send other settings when they connect.
                name, value = parse_if_pragma((text.sql or "")[: limits.SQL_BYTES]) or ("", None)
                if name == "legacy_alter_table" and value is not None and is_pragma_value_on(value):
                    raise NotAllowed(
                        "PRAGMA legacy_alter_table on a stream that ends with it",
                        "Send it in one call with the statements that need it, such as `executeMultiple()`.",
                    )
            case _:
                pass

    def close(self) -> None:
        """End the stream, and roll back its transaction."""
        self.is_closed = True
        self._roll_back()

    def store_sql(self, sql_id: int, sql: str) -> None:
        """Keep SQL under an unused id."""
        if sql_id in self._stored_sql:
            raise ParameterError(f"the sql_id {sql_id} is already in use")
        size = len(sql) + self.stored_characters
        for used, limit, unit in (
            (len(self._stored_sql) + 1, limits.HRANA_STORED_STATEMENTS, "statements"),
            (size, limits.HRANA_STORED_CHARACTERS, "characters"),
        ):
            if used > limit:
                raise LimitExceeded("the stream's stored SQL", used, limit, unit, "Send `close_sql` first.")
        self._stored_sql[sql_id] = sql

    def close_sql(self, sql_id: int) -> None:
        """Forget stored SQL. An unknown id is no error."""
        self._stored_sql.pop(sql_id, None)

    def resolve_sql(self, text: SqlText) -> str:
        """Return the SQL that a request contains or refers to."""
        if text.sql is not None and text.sql_id is None:
            return text.sql
        if text.sql is None and text.sql_id in self._stored_sql:
            return self._stored_sql[text.sql_id]
        raise ParameterError("a statement needs either `sql`, or the `sql_id` of stored SQL")

    async def execute(self, statement: Statement) -> Executed:
        """Run one statement, which may begin or end a transaction."""
        self._commit_error = None
        if control := parse_control(statement.sql):
            if self._savepoints.commits(control):
                control = COMMIT
            if control.savepoint is None:
                await self._control_transaction(control)
            else:
                await self._run_savepoint_statement(statement, control)
            return NO_ROWS
        if rows := self._run_pragma(statement.sql, self._pragmas):
            return Executed(rows)
        answer = await self.run(Mode.RUN, (statement,))
        return Executed(answer.results[0], answer if answer.cursor else None)

    async def describe(self, sql: str) -> Description:
        """Compile a statement without running it."""
        build_validated_statement(Mode.RUN, sql)
        if parse_control(sql):
            return Description()
        if rows := self._run_pragma(sql, copy.copy(self._pragmas)):
            return Description(rows.columns)
        answer = await self.run(Mode.RUN, (Statement(DESCRIBE_SQL, (sql,), is_own=True),))
        return msgspec.json.decode(str(answer.results[0].rows[0][0]), type=Description)

    async def run(self, mode: Mode, statements: tuple[Statement, ...]) -> Answer:
        """Run statements atomically, in the open transaction if there is one."""
        if self._transaction is not None:
            return await self._transaction.run(mode, statements)
        if not self._needs_pragmas(statements):
            return await _run_in_session(self.session, mode, statements)
        # A setting lasts for one transaction.
        transaction = _Transaction(TransactionExecutor(self.session), self._pragmas)
        try:
            answer = await transaction.run(mode, statements)
            await transaction.commit()
        finally:
            transaction.roll_back()
        self._pragmas.on_transaction_end()
        return answer

    def _needs_pragmas(self, statements: Sequence[Statement]) -> bool:
        return bool(self._may_write and self._pragmas.changed_pragma_sql_by_name) and any(
            one not in (*READ_KEYWORDS, "VACUUM") for one in statement_keywords(statements)
        )

    def _run_pragma(self, sql: str, settings: PragmaSettings) -> Rows | None:
        pragma = parse_if_pragma(sql)
        if pragma is None or pragma[0] == "case_sensitive_like":  # only DB-API emulates it
            return None
        if pragma.name == "busy_timeout":  # a write waits for as long as a query may take
            return build_client_side_result("timeout", round(self.session.seconds * 1000))
        return settings.try_run_on_client(pragma, in_transaction=not self.is_autocommit)

    async def _run_savepoint_statement(self, statement: Statement, control: Control) -> None:
        if begins := self.is_autocommit and control.action is Action.SAVEPOINT:
            await self._control_transaction(Control(Action.BEGIN))
        try:
            await self.run(Mode.RUN, (statement,))
        except BaseException:
            if begins:
                self._roll_back()
            raise
        self._savepoints.record(control, began_transaction=begins)

    async def _control_transaction(self, control: Control) -> None:
        if control.action is Action.BEGIN:
            if not self.report_autocommit():
                raise StatementError("cannot start a transaction within a transaction")
            executor = (
                ReadTransactionExecutor(self.session, anywhere=self._takes_snapshots_anywhere)
                if control.is_read_only or not self._may_write
                else TransactionExecutor(self.session)
            )
            self._transaction = _Transaction(executor, self._pragmas)
            return
        transaction = self._transaction
        if transaction is None:
            raise StatementError(f"cannot {control.action.lower()} - no transaction is active")
        if control.action is Action.ROLLBACK:
            self._roll_back()
            return
        try:
            transaction.check_deferred_constraints()
        except ConstraintError as error:
            self._commit_error = error
            raise
        self._leave_transaction()
        await transaction.commit()

    def _roll_back(self) -> None:
        if self._transaction is not None:
            self._transaction.roll_back()
        self._leave_transaction()

    def _leave_transaction(self) -> None:
        self._transaction = None
        self._savepoints.clear()
        self._pragmas.on_transaction_end()
