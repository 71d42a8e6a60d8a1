"""Apply an uploaded file to a database in one transaction and in bounded memory."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import apsw

from raylite.actors.features.files.load_state import Load
from raylite.actors.features.files.sqlite_file import adopt
from raylite.actors.features.files.transaction import FileTransaction
from raylite.actors.features.vectors.extension import VectorEngine
from raylite.actors.sqlite.authorizer import USE_SAVEPOINT, USE_TRANSACTION
from raylite.actors.sqlite.connection import immutable, overwrite
from raylite.actors.sqlite.errors import CAUGHT, translate
from raylite.actors.sqlite.execution import Execution
from raylite.actors.sqlite.sql_text import FileStatement, file_statements
from raylite.actors.sqlite.statement_run import mark_changed
from raylite.actors.storage.spool import translated
from raylite.policies import limits
from raylite.policies.errors import Error, NotAllowed, ParameterError, StatementError
from raylite.policies.features.transfer import Kind
from raylite.policies.features.vectors import NOT_INTERNAL

_MESSAGE_CHARACTERS: Final = 400
_USER_OBJECTS: Final = f"SELECT count(*) FROM sqlite_schema WHERE name NOT GLOB 'sqlite_*' AND {NOT_INTERNAL}"


class LoadingEngine(VectorEngine):
    """A writer that also applies whole files."""

    def load(self, load: Load, seconds: float, refusal: Error | None = None) -> Execution:
        """Apply the file within `seconds`. After an error, the database is unchanged.

        A SQLite file replaces an empty database page by page. SQL runs in a `FileTransaction`.
        """
        if self._commits.lost:
            return Execution([], False, self._lost_commit_error())
        if load.kind is Kind.SQLITE:
            return self._adopt(load, refusal)
        if load.kind is Kind.ROWS:
            return self.load_table(load, seconds, refusal)
        return self._load_sql(load, seconds, refusal)

    def _load_sql(self, load: Load, seconds: float, refusal: Error | None) -> Execution:
        trace, connection = self._trace, self._connection
        trace.start_loading(seconds, refusal, load.check, keeps_results=load.keeps_results)
        self._points.is_schema_checked = False
        transaction = FileTransaction(
            connection, self._authorizer, self._internal, self._run_file_statement, trace.skip
        )

        def before_statement(cursor: apsw.Cursor, sql: str, bindings: object) -> bool:
            transaction.after_compile(cursor)
            return trace.begin(cursor, sql, bindings)

        connection.set_authorizer(transaction.authorize)
        self._cursor.set_exec_trace(before_statement)
        problem: Error | None = None
        line, changes = None, self._feed.store.total_changes()
        try:
            if refusal is not None:
                raise refusal.with_traceback(None)
            self._feed.refresh()
            self._feed.start_transaction()
            transaction.begin()
            for statement in _statements(load):
                line = statement.line
                self._execute_statement(transaction, statement)
                line, load.done, load.statements = None, statement.end, trace.loaded
                load.check()
            line = 0
            self._feed.flush()
            transaction.commit()
            if self._commits.settle():
                mark_changed(trace.done)
            self._count(load, changes)
            trace.last_row_id = load.last_row_id
            self._publish_counters()
        except CAUGHT as caught:
            if self._commits.broken:
                raise
            problem = self._authorizer.refusal or self._error(caught)
            if line is not None:
                problem = _located(
                    problem, f"line {line} of {load.name}" if line else f"at the end of {load.name}"
                )
            trace.drop()
            self._clean_up()
            self._commits.settle()
        finally:
            connection.set_authorizer(self._authorizer)
            self._cursor.set_exec_trace(trace.begin)
        trace.end()
        trace.done = []
        self._internal.restore_settings()
        return Execution([], True, problem)

    def _execute_statement(self, transaction: FileTransaction, statement: FileStatement) -> None:
        if statement.is_long:
            self._connection.limit(apsw.SQLITE_LIMIT_SQL_LENGTH, limits.FILE_INSERT_BYTES)
        try:
            if sql := statement.sql[statement.start :]:
                transaction.execute(sql)
        finally:
            if statement.is_long:
                self._connection.limit(apsw.SQLITE_LIMIT_SQL_LENGTH, limits.SQL_BYTES)
        if not self._connection.in_transaction:
            raise StatementError("the statement ended the transaction that the file runs in")

    def _adopt(self, load: Load, refusal: Error | None) -> Execution:
        try:
            if refusal is not None:
                raise refusal.with_traceback(None)
            if self._internal.number(_USER_OBJECTS):
                raise NotAllowed(
                    "importing a SQLite file into a database that is not empty",
                    "Import the file into a new database.",
                )
            adopt(load, self._connection, self._commits.begins)
            self._commit_told()
        except CAUGHT as caught:
            if self._commits.broken:
                raise
            self._clean_up()
            self._commits.settle()
            return Execution([], True, translate(caught, self._path))
        load.size_after = self._size.bytes_now()
        return Execution([], True)

    def _count(self, load: Load, changes_before: int) -> None:
        load.changes = self._feed.store.total_changes() - changes_before
        load.rows_read = self._trace.scanned
        load.last_row_id = self._connection.last_insert_rowid()
        load.size_after = self._size.bytes_now()
        load.results = [one.result(load.size_after) for one in self._trace.done]

    def replace(self, source: apsw.Connection) -> None:
        """Makes the database what the one there is, in one transaction; its commit was handed on then.

        Raises `StorageFull`, and whatever else SQLite says; nothing is changed then.
        """
        if self._commits.lost:
            raise self._lost_commit_error()
        try:
            overwrite(self._connection, source, lambda pages: None, self._commits.begins)
        except apsw.Error as error:
            self._clean_up()
            self._commits.settle()
            raise translate(error, self._path) from error
        self._commit_told()

    def _commit_told(self) -> None:
        self._feed.invalidate()
        self._points.is_schema_checked = False
        self._internal.repeatable("SELECT 1")  # SQLite calls the WAL hook only when a statement ends well
        self._commits.settle()
        self.find_vector_indexes()


def opened(path: Path) -> apsw.Connection:
    """A whole database file that nobody writes, to be read from here on also if it is removed; raises `Unreachable`."""
    try:
        return apsw.Connection(*immutable(path))
    except apsw.Error as error:
        raise translate(error, str(path)) from error


def _statements(load: Load) -> Iterator[FileStatement]:
    with translated(load.path), load.path.open("rb") as file:
        yield from file_statements(file, load.name)


def _located(error: Error, where: str) -> Error:
    """Prefix a statement's error with its place in the file."""
    if isinstance(error, StatementError):
        message = error.message
        if len(message) > _MESSAGE_CHARACTERS:  # SQLite quotes a whole token, such as an unclosed string
            message = f"{message[: _MESSAGE_CHARACTERS // 2]} ... {message[-_MESSAGE_CHARACTERS // 2 :]}"
        if "\N{NO-BREAK SPACE}" in message:
            message += ". The text has a no-break space (U+00A0), which SQLite reads as part of a name"
        return type(error)(f"{where}: {message}", error.code, error.offset)
    if isinstance(error, ParameterError):
        return ParameterError(f"{where}: {error.message}", error.advice)
    if isinstance(error, NotAllowed):
        instead = error.instead
        if instead in (USE_TRANSACTION, USE_SAVEPOINT):
            instead = "A file runs as one transaction, so it cannot use ROLLBACK or savepoints."
        return NotAllowed(f"{where}: {error.what}", instead)
    return error
