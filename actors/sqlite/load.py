"""The engine's way with whole files, of SQL or SQLite's: all of one in a transaction, in bounded memory, or nothing."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection, viewed
from raylite.actors.sqlite.authorizer import USE_SAVEPOINT, USE_TRANSACTION
from raylite.actors.sqlite.connection import immutable, overwrite
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.errors import CAUGHT, translate
from raylite.actors.sqlite.execution import Execution
from raylite.actors.sqlite.file_transaction import FileTransaction
from raylite.actors.sqlite.functions import add_functions
from raylite.actors.sqlite.sql_text import Text, texts
from raylite.actors.storage.spool import translated
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.policies.errors import Error, NotAllowed, ParameterError, StatementError, Unreachable
from raylite.policies.transfer import Kind


class LoadingEngine(Engine):
    """A writer that also applies whole files."""

    def load(self, load: Load, seconds: float, refusal: Error | None = None) -> Execution:
        """Applies the file within `seconds`; nothing of it stays after an error. Its results are none.

        A SQLite file replaces a database that has nothing in it, page by page; it is examined first. It must have our
        page size.

        SQL runs in a `FileTransaction`. A ROLLBACK or savepoint is refused. An error of a statement says its line.
        """
        if self._commits.lost:
            return Execution([], False, self._lost_commit_error())
        if load.kind is Kind.SQLITE:
            return self._adopt(load, refusal)
        self._trace.start_loading(seconds, refusal, load.check)
        transaction = FileTransaction(self._connection, self._authorizer, self._internal)

        def before_statement(cursor: apsw.Cursor, sql: str, bindings: object) -> bool:
            may_run = self._trace.begin(cursor, sql, bindings)
            transaction.before_statement(cursor)
            return may_run

        self._connection.set_authorizer(transaction.authorize)
        self._cursor.set_exec_trace(before_statement)
        problem: Error | None = None
        text, changes = Text("", 1, 0), self._connection.total_changes()
        try:
            transaction.begin()
            for text in _texts(load.path):
                self._load(text)
                load.done, load.statements = text.end, self._trace.loaded
                load.check()
            text = Text("", 0, 0)
            transaction.commit()
            self._commits.settle()
            self._count(load, changes)
            self._trace.last_row_id = load.last_row_id
            self._publish_counters()
        except CAUGHT as caught:
            if self._commits.broken:
                raise
            problem = self._load_failed(caught, text)
        finally:
            self._connection.set_authorizer(self._authorizer)
            self._cursor.set_exec_trace(self._trace.begin)
        self._trace.end()
        self._internal.restore_settings()
        return Execution([], True, problem)

    def _adopt(self, load: Load, refusal: Error | None) -> Execution:
        try:
            if refusal is not None:
                raise refusal.with_traceback(None)
            if self._internal.number("SELECT count(*) FROM sqlite_schema"):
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
        load.changes = self._connection.total_changes() - changes_before
        load.rows_read = self._trace.scanned
        load.last_row_id = self._connection.last_insert_rowid()
        load.size_after = self._size.bytes_now()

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
        self._points.is_schema_checked = False
        self._internal.repeatable("SELECT 1")  # SQLite calls the WAL hook only when a statement ends well
        self._commits.settle()

    def _load(self, text: Text) -> None:
        self._run_script(text.sql)
        if not self._connection.in_transaction:
            raise Unreachable(
                "the import failed",
                "a statement in the file ended the transaction that the import runs in",
                "Remove that statement, then import the file again.",
            )

    def _load_failed(self, caught: Exception, text: Text) -> Error:
        """Takes all back; the error, with the line where there is one. text: with line 0 behind the last."""
        trace = self._trace
        at = trace.consumed if self._next_does_not_compile(caught) else trace.began
        error, refusal = self._error(caught), self._authorizer.refusal
        trace.drop()
        self._clean_up()
        self._commits.settle()
        return _located(refusal or error, text, at) if text.line else error


def opened(path: Path) -> apsw.Connection:
    """A whole database file that nobody writes, to be read from here on also if it is removed; raises `Unreachable`."""
    try:
        return apsw.Connection(*immutable(path))
    except apsw.Error as error:
        raise translate(error, str(path)) from error


def _texts(path: Path) -> Iterator[Text]:
    with translated(path), path.open("rb") as file:
        yield from texts(file)


def _located(error: Error, text: Text, at: int) -> Error:
    """The error of the statement that begins at this character, if it is one, with its line in the file."""
    rest = text.sql[at:]
    begin = len(text.sql) - len(rest.lstrip())
    where = f"line {text.line + text.sql.count(chr(10), 0, begin)} of the SQL file"
    if isinstance(error, StatementError) and "of the SQL file" not in error.message:
        return type(error)(f"{where}: {error.message}", error.code, error.offset)
    if isinstance(error, NotAllowed):
        instead = error.instead
        if instead in (USE_TRANSACTION, USE_SAVEPOINT):
            instead = "An import runs as one transaction, so the file cannot use ROLLBACK or savepoints."
        return NotAllowed(f"{where}: {error.what}", instead)
    return error


_WANTED: Final = (("page_size", PAGE_SIZE), ("encoding", "UTF-8"))
"""What connections that are open on the target, here and at replicas, cannot take another value of."""
_AS_SQL: Final = "Dump the file as SQL with `sqlite3 FILE .dump`, then import the dump."
IMPORT_INTACT: Final = "Import an intact copy, or salvage the data with `sqlite3 FILE .recover`."
_RESERVED_AT: Final = 20
_PROGRESS_STEPS: Final = 100_000


class Load:
    """One file to apply. check: asked now and then, may raise to end it. done, statements: how far it is.

    The rest is known when it was applied: rows changed and read, which are 0 of a SQLite file, for it goes by pages,
    the id of the row inserted last, and the size of the database in bytes. The database's thread writes all of these;
    any thread may read them.
    """

    def __init__(self, path: Path, kind: Kind, check: Callable[[], None]) -> None:
        self.path, self.kind, self.check = path, kind, check
        self.done = self.statements = 0
        self.changes = self.rows_read = self.last_row_id = self.size_after = 0


def adopt(load: Load, target: Connection, commits: Callable[[], object]) -> None:
    """Makes `target` what the file is, in one commit, which SQLite's WAL hook is told of with the next statement.

    After an error `target` is as it was. Raises `ParameterError` for a file that is damaged or not fit, APSW's errors,
    and what `load.check` does. Memory is bounded.
    """

    def watch(pages: int) -> None:
        load.done = PAGE_SIZE * pages
        load.check()

    # The file is our own copy. Of one that is opened to be read only, SQLite overlooks schemas that it cannot parse.
    source = apsw.Connection(str(load.path), flags=apsw.SQLITE_OPEN_READWRITE)
    try:
        _examine(load, source)
        overwrite(target, source, watch, commits)
        load.done = load.path.stat().st_size
    finally:
        source.close(True)


def _examine(load: Load, source: apsw.Connection) -> None:
    """Raises unless SQLite finds nothing wrong with the file. It trusts nothing in it meanwhile."""
    stopped: list[Error] = []

    def check() -> bool:
        try:
            load.check()
        except Error as error:  # a progress handler can only say stop: it is raised below
            stopped.append(error)
        return bool(stopped)

    with translated(load.path), load.path.open("rb") as file:
        if file.read(_RESERVED_AT + 1)[_RESERVED_AT:] != b"\0":
            raise ParameterError(
                "cannot import the SQLite file, because it reserves bytes in each page for an extension, "
                "such as encryption or checksums",
                _AS_SQL,
            )
    source.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
    source.config(apsw.SQLITE_DBCONFIG_TRUSTED_SCHEMA, 0)
    source.set_progress_handler(check, _PROGRESS_STEPS)
    add_functions(viewed(source))
    try:
        _judge(viewed(source))
    except (apsw.CorruptError, apsw.NotADBError) as error:
        raise ParameterError(f"the SQLite file is corrupt: {error}", IMPORT_INTACT) from error
    except apsw.InterruptError:
        raise stopped[0] from None
    finally:
        source.set_progress_handler(None)


def _judge(source: Connection) -> None:
    for name, wanted in _WANTED:
        [(found,)] = source.execute(f"PRAGMA {name}")
        if found != wanted:
            raise ParameterError(
                f"cannot import the SQLite file: its {name} is {found!r}, but raylite requires {wanted!r}",
                _AS_SQL,
            )
    problems = [str(row[0]) for row in source.execute("PRAGMA integrity_check(3)")]
    if problems != ["ok"]:
        # SQLite puts several problems into one row, after a heading such as "*** in database main ***".
        lines = [line for row in problems for line in row.splitlines() if not line.startswith("***")]
        raise ParameterError(
            f"the SQLite file is corrupt: it fails `PRAGMA integrity_check` (first problem: {lines[0]})",
            IMPORT_INTACT,
        )
