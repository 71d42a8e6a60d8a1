"""The DB-API connection: one session, which begins and ends transactions as Python's `sqlite3` does."""

from __future__ import annotations

import importlib
import math
import sqlite3
import threading
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import contextmanager
from itertools import dropwhile
from types import TracebackType
from typing import Any, Final, NoReturn, Self, cast

import msgspec

from raylite.actors.sqlite.control import Action, Control, parse_control
from raylite.actors.sqlite.pragmas import parse_busy_timeout_ms
from raylite.client import known_databases
from raylite.client.execution.cursors import RowBatch, ServerCursorReader, with_server_cursor_enabled
from raylite.client.execution.json_encoding import NotJsonEncodable
from raylite.client.execution.long_transactions import LongTransactionExecutor
from raylite.client.execution.parameters import build_validated_statement
from raylite.client.execution.read_transactions import ReadTransactionExecutor
from raylite.client.execution.session_order import SessionExecutor
from raylite.client.sessions import AsyncSession, AsyncTransaction
from raylite.client.sync import Session, Transaction
from raylite.integrations.dbapi import errors
from raylite.integrations.dbapi.chunks import (
    add_applied_row_count_to_error,
    offset_row_numbers_in_errors,
    prefetch_executemany_chunks,
    split_executemany_rows,
)
from raylite.integrations.dbapi.functions import matches_built_in_function
from raylite.integrations.dbapi.like import rewrite_like_to_glob
from raylite.integrations.dbapi.parameters import Parameters, to_positional_values
from raylite.integrations.dbapi.pragmas import PragmaSettings, build_client_side_result, parse_if_pragma
from raylite.integrations.dbapi.row import RowFactory, row_factory
from raylite.integrations.dbapi.savepoints import Savepoints
from raylite.integrations.dbapi.seen import Seen
from raylite.integrations.dbapi.uncommitted import UncommittedWriteTracker
from raylite.integrations.dbapi.user import User
from raylite.policies.session import FIRST_PRIMARY, initial_session_state
from raylite.protocol import limits
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.errors import BookmarkError, DatabaseNotFound, NotAllowed, StatementError
from raylite.protocol.query import Answer, Mode, Rows, Statement
from raylite.protocol.sql.splitting import split_sql_statements
from raylite.protocol.sql.tokens import first_word, is_empty_sql, statement_type_keyword
from raylite.router.background import background
from raylite.router.query.router import Router

LEGACY_TRANSACTION_CONTROL: Final = -1
"""The default value of `Connection.autocommit`, with which `isolation_level` controls transactions."""
DEFAULT_TIMEOUT_SECONDS = float(f"{DEFAULT_CONFIG.query_seconds}")
"""The default of `timeout`, which means "use the `query_seconds` setting".

It is compared by identity, to distinguish it from an explicit `timeout=30.0`.
"""
_WHOLE_CONNECTION: Final = object()
_MIN_TIMEOUT_SECONDS: Final = 1.0
_PREVIOUS_COMMIT_FAILED_MESSAGE: Final = (
    "the previous commit raised an error, so this call was not run. Call rollback() to continue"
)
_IMPLICIT_BEGIN_KEYWORDS: Final = frozenset(("INSERT", "UPDATE", "DELETE", "REPLACE"))
"""The first keywords of the statements that implicitly begin a transaction, as in `sqlite3`."""


ColumnDescription = tuple[str, None, None, None, None, None, None]
_KEYWORDS_THAT_SET_ROWCOUNT: Final = frozenset(("INSERT", "UPDATE", "DELETE", "REPLACE", "WITH"))


class Cursor(NotJsonEncodable):
    """A DB-API cursor, which runs statements and holds the result of the latest statement.

    A small result arrives when the statement runs. A large result arrives in batches while its rows are fetched, so it
    needs little memory. All rows come from one snapshot, which later writes, commits and rollbacks do not affect. If
    the remaining rows are lost, for example in a failover, fetching raises `OperationalError`.

    A cursor is an iterator over its rows, and a context manager that closes the cursor on exit. Use a cursor from one
    thread at a time.

    Attributes:
        connection: The connection that created the cursor.
        description: A 7-tuple for each result column, or None if the statement has no result columns. The first item
            is the column's name, and the other items are None.
        rowcount: The number of rows that the latest `INSERT`, `UPDATE`, `DELETE` or `REPLACE` changed, excluding
            changes by triggers and foreign key actions. The value is -1 after any other statement.
        lastrowid: The rowid of the last row that `execute` inserted on this cursor, or None before the first insert.
        arraysize: The default number of rows for `fetchmany`. The initial value is 1.
        row_factory: The function that builds each row. The initial value is `Connection.row_factory`.
    """

    __slots__ = (
        "__weakref__",
        "_buffered_rows",
        "_closed",
        "_has_raw_text",
        "_next_row_index",
        "_reader",
        "arraysize",
        "connection",
        "description",
        "lastrowid",
        "row_factory",
        "rowcount",
    )

    def __init__(self, connection: Connection, sql: str = "", rows: Rows | None = None) -> None:
        self.connection = connection
        self.row_factory = connection.row_factory
        self.arraysize = 1
        self.lastrowid = cast("int | None", None)
        self._closed = False
        self._buffered_rows: RowBatch = []
        self._next_row_index: int = 0
        self._reader: ServerCursorReader | None = None
        self._reset_result()
        if rows is not None:
            self._set_result(sql, rows, wrote=rows.meta.changed_db or not rows.columns)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        connection = self.connection
        index = self._next_row_index
        if (
            index < len(self._buffered_rows)
            and not (self.row_factory or self._has_raw_text)
            and connection.text_factory is str
        ):
            connection._check_open()  # the usual case needs no list and no conversion
            if self._reader is not None:
                self._reader.keep_cursor_alive()
            self._next_row_index = index + 1
            return self._buffered_rows[index]
        found = self.fetchmany(1)
        if not found:
            raise StopIteration
        return found[0]

    def execute(self, sql: str, parameters: Parameters = ()) -> Self:
        """Run one SQL statement and return this cursor.

        Args:
            sql: The statement.
            parameters: A sequence of values for `?` placeholders, or a mapping for `:name`, `@name` and `$name`
                placeholders. Adapters that are registered with `sqlite3` are applied to the values.

        Raises:
            IntegrityError: The statement violated a constraint.
            ProgrammingError: The parameters are invalid, or the cursor or connection is closed.
            NotSupportedError: raylite does not permit the statement.
            DataError: The statement exceeded a size or time limit.
            OutcomeUnknown: A write may or may not have been committed.
            OperationalError: SQLite rejected the statement, the database is unavailable, or raylite rolled back the
                transaction. Check the error's `may_have_applied` attribute before you retry a write.

        Example:
            ```python
            from raylite import dbapi

            cursor = dbapi.connect("shop").cursor()
            cursor.execute("SELECT customer FROM orders WHERE qty > :least", {"least": 4})
            assert cursor.fetchall() == [("grace",)]
            ```
        """
        self._prepare_for_execute()
        rows, wrote, self._reader = self.connection._run_one(sql, parameters)
        self._set_result(sql, rows, wrote=wrote)
        return self

    def executemany(self, sql: str, parameters: Iterable[Parameters]) -> Self:
        """Run a write statement once for each set of parameters, and return this cursor.

        Any number of parameter sets is sent in chunks, and the output of `RETURNING` is discarded. After an error, the
        failed chunk is rolled back. If the call ran in a transaction that stays open, the earlier chunks remain in
        that transaction, and the error's `may_have_applied` attribute is true. With `autocommit=True` and no open
        transaction, all chunks are rolled back.

        In an open transaction, the sets of a generator are sent as they are produced. Otherwise the generator runs to
        its end before the transaction starts, and a temporary file holds the sets.

        Args:
            sql: The statement.
            parameters: One sequence or mapping of values for each execution.

        Raises:
            ProgrammingError: The statement is a `SELECT`.
            DatabaseError: The statement failed. See `Cursor.execute`.
        """
        self._prepare_for_execute()
        self.rowcount = self.connection._run_many(sql, parameters)
        return self

    def executescript(self, sql: str) -> Self:
        """Run an SQL script and return this cursor.

        In the default transaction mode, the open transaction is committed first. Unlike in `sqlite3`, the script then
        runs atomically. A script is not atomic if it contains `BEGIN` or `SAVEPOINT`, or if a `PRAGMA` follows a
        statement that is not a `PRAGMA`. If `autocommit` is False, the script becomes part of the current transaction.

        Args:
            sql: Statements separated by semicolons, without parameters.

        Raises:
            DatabaseError: A statement failed. The error's `may_have_applied` attribute is true if the script had
                already committed writes.
        """
        self._prepare_for_execute()
        self.connection._run_script(sql)
        return self

    def fetchone(self) -> Any:
        """Return the next row, or None if no rows remain. A row is a tuple unless `row_factory` is set."""
        found = self.fetchmany(1)
        return found[0] if found else None

    def fetchmany(self, size: int | None = None) -> list[Any]:
        """Return a list of the next rows. The list is empty if no rows remain.

        Args:
            size: The maximum number of rows. The default is `arraysize`.
        """
        return self._fetch_rows(max(0, self.arraysize if size is None else size))

    def fetchall(self) -> list[Any]:
        """Return a list of all remaining rows."""
        return self._fetch_rows(None)

    def _fetch_rows(self, count: int | None) -> list[Any]:
        self.connection._check_open()
        if self._closed:
            raise errors.ProgrammingError("cannot fetch rows, because the cursor is closed")
        if self._reader is not None:
            self._fill_row_buffer(count)
        found = self._buffered_rows[
            self._next_row_index : None if count is None else self._next_row_index + count
        ]
        self._next_row_index += len(found)
        text = self.connection.text_factory
        make = row_factory(self.row_factory)
        if text is not str or self._has_raw_text:
            found = _apply_text_factory(found, text, "latin-1" if self._has_raw_text else "utf-8")
        return found if make is None else [make(self, row) for row in found]

    def _fill_row_buffer(self, count: int | None) -> None:
        """Fetch batches until `count` unread rows are in memory, or all rows for None."""
        while self._reader is not None and (
            count is None or len(self._buffered_rows) - self._next_row_index < count
        ):
            del self._buffered_rows[: self._next_row_index]
            self._next_row_index = 0
            try:
                self._buffered_rows += self.connection._next_batch(self._reader)
            except BaseException:  # after an interrupt, the batch may be lost, so later fetches must fail
                self._reader.close()
                raise
            if self._reader.is_complete:
                self._reader = None
        if self._reader is not None:
            self._reader.keep_cursor_alive()

    def close(self) -> None:
        """Close the cursor and release its rows. `description`, `rowcount` and `lastrowid` keep their values."""
        self._discard_rows()
        self._closed = True

    def setinputsizes(self, sizes: object) -> None:
        """Do nothing. PEP 249 requires this method.

        Args:
            sizes: Ignored.
        """

    def setoutputsize(self, size: object, column: object = None) -> None:
        """Do nothing. PEP 249 requires this method.

        Args:
            size: Ignored.
            column: Ignored.
        """

    def _prepare_for_execute(self) -> None:
        if self._closed:
            raise errors.ProgrammingError("the cursor is closed. Nothing was run. Create a new cursor")
        self._reset_result()

    def _reset_result(self) -> None:
        self.description: tuple[ColumnDescription, ...] | None = None
        self.rowcount = -1
        # The connection then asks for `raw_text`.
        self._has_raw_text = self.connection.text_factory is not str
        self._discard_rows()

    def _discard_rows(self) -> None:
        if self._reader is not None:
            self._reader.close()
        self._buffered_rows = []
        self._next_row_index = 0
        self._reader = None

    def _set_result(self, sql: str, rows: Rows, *, wrote: bool) -> None:
        self._buffered_rows = rows.rows
        if rows.columns:
            self.description = tuple((name, None, None, None, None, None, None) for name in rows.columns)
        if wrote and first_word(sql) in _KEYWORDS_THAT_SET_ROWCOUNT:
            self.rowcount = rows.meta.own_changes
        if wrote and statement_type_keyword(sql) in ("INSERT", "REPLACE"):
            self.lastrowid = rows.meta.last_row_id


class Connection:
    """A DB-API connection, created by `raylite.dbapi.connect`. Threads may share a connection, but not a cursor.

    A read sees every acknowledged write, unless the connection's `consistency` permits replicas. As in `sqlite3`, a
    transaction starts by default at the first `INSERT`, `UPDATE`, `DELETE` or `REPLACE`, and lasts until `commit` or
    `rollback`. Other writes to the database wait during that time. By default, raylite rolls back a transaction after
    60 seconds in total or after 10 idle seconds. See `transaction_seconds`.

    As a context manager, the connection commits at the end of the block, or rolls back after an exception. The block
    does not close the connection. The exception classes of PEP 249 are also available as attributes.

    Attributes:
        timeout: The time limit for each statement, in seconds, including both waiting and execution. For a large
            result, the limit applies to each batch of rows.
        total_changes: The number of rows that the connection has inserted, updated or deleted.
        text_factory: A function that converts the UTF-8 bytes of each `TEXT` value. The default, `str`, decodes them.
            Any other function also receives text that is not valid UTF-8, except from `RETURNING`.
        is_current: Whether the connection was opened with `consistency="first-primary"`.
        read_only: Set it to True to make writes raise `OperationalError`. Each later transaction then reads one
            snapshot where the next read would run, at the primary or a replica, and blocks no writer.
    """

    # _savepoints: the open savepoints, if the first one started the transaction. Releasing that one commits.
    # _transaction_lock: guards `_transaction` and `_server_cursors`. It is never held while waiting for a statement,
    #     so a rollback can interrupt one.
    # _cursors: the server-side cursors that may be open.
    # _latest_request: identifies the latest request in a transaction.
    # _reconnect: opens another session. It is set until a statement has shown that the database still exists.
    # _scope: the request or transaction in which reads may use a replica. With None, they all go to the primary.
    # _commit_lock: held while a commit is in flight.
    # _last_commit_error: the error of the latest commit.
    # _resolved_unknown_writes: the value of `Seen.unsure` at the last query. A difference sends a query to the primary.

    Warning = errors.Warning
    Error = errors.Error
    InterfaceError = errors.InterfaceError
    DatabaseError = errors.DatabaseError
    DataError = errors.DataError
    OperationalError = errors.OperationalError
    IntegrityError = errors.IntegrityError
    InternalError = errors.InternalError
    ProgrammingError = errors.ProgrammingError
    NotSupportedError = errors.NotSupportedError

    __slots__ = (
        "__weakref__",
        "_autocommit",
        "_closed",
        "_commit_lock",
        "_handled_in_doubt",
        "_isolation_level",
        "_last_commit_error",
        "_latest_request_in_transaction",
        "_own_doubts",
        "_pragma_settings",
        "_reconnect",
        "_row_factory",
        "_savepoints",
        "_scope",
        "_server_cursors",
        "_session",
        "_shared_bookmark",
        "_transaction",
        "_transaction_lock",
        "_transaction_seconds",
        "_uncommitted",
        "_user",
        "is_current",
        "read_only",
        "text_factory",
        "timeout",
        "total_changes",
    )  # fmt: skip

    def __init__(
        self,
        session: Session,
        timeout: float = DEFAULT_TIMEOUT_SECONDS,
        seen: Seen | None = None,
        isolation_level: str | None = "",
        autocommit: bool | int = LEGACY_TRANSACTION_CONTROL,
    ) -> None:
        self.timeout = max(resolve_timeout(session, timeout), _MIN_TIMEOUT_SECONDS)
        self.total_changes = 0
        self.text_factory: Callable[[bytes], Any] = str
        self._session = session
        self._shared_bookmark = seen or Seen()
        self._handled_in_doubt = 0
        self._closed = False
        self._last_commit_error: BaseException | None = None
        self.is_current = self.read_only = False
        self._scope: object = _WHOLE_CONNECTION
        self._user: User | None = None
        self._pragma_settings = PragmaSettings()
        self._server_cursors: weakref.WeakSet[ServerCursorReader] = weakref.WeakSet()
        self._latest_request_in_transaction: object = None
        self._transaction: Transaction | None = None
        self._transaction_lock = threading.RLock()
        self._commit_lock = threading.RLock()
        self._uncommitted = UncommittedWriteTracker()
        self._savepoints = Savepoints()
        self._row_factory: RowFactory | None = None
        self._isolation_level = _normalize_isolation_level(isolation_level)
        self._autocommit = autocommit
        self._transaction_seconds: float | None = None
        self._reconnect: Callable[[], Session] | None = None

    def __repr__(self) -> str:
        state = ", closed" if self._closed else ", in a transaction" if self.in_transaction else ""
        return f"<connection to database {self._router.name!r}{state}>"

    def __reduce__(self) -> NoReturn:
        raise errors.NotSupportedError(
            "a DB-API connection cannot be pickled. Pass the raylite.Database, or a function that connects, and call "
            "dbapi.connect() in the other process"
        )

    @property
    def _database_id(self) -> str:
        return self._session._executor.database_id  # pyright: ignore[reportPrivateUsage]

    @property
    def _is_in_snapshot(self) -> bool:
        transaction = self._transaction
        return transaction is not None and isinstance(transaction._inner._executor, ReadTransactionExecutor)

    @property
    def _router(self) -> Router:
        return self._session._executor.router  # pyright: ignore[reportPrivateUsage]

    def __enter__(self) -> Self:
        self._check_open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is not None:
            self.rollback()
            return
        try:
            self.commit()
        except BaseException:
            self.rollback()
            raise

    @property
    def isolation_level(self) -> str | None:
        """How transactions start implicitly, as in `sqlite3`. It applies only if `autocommit` has its default value.

        With None, each statement is committed separately. Setting the attribute to None also commits any open
        transaction. The values `""`, `"DEFERRED"`, `"IMMEDIATE"` and `"EXCLUSIVE"` are equivalent: the first write
        starts a serializable transaction.
        """
        return self._isolation_level

    @isolation_level.setter
    def isolation_level(self, wanted: str | None) -> None:
        self._isolation_level = _normalize_isolation_level(wanted)
        if wanted is None:
            self._commit()

    @property
    def autocommit(self) -> bool | int:
        """The transaction mode: True, False or `LEGACY_TRANSACTION_CONTROL`, which defers to `isolation_level`.

        With True, each statement is committed separately. Setting the attribute to True also commits any open
        transaction. With False, any statement starts a transaction, so even a read blocks other writers until `commit`
        or `rollback`.
        """
        return self._autocommit

    @autocommit.setter
    def autocommit(self, wanted: bool | int) -> None:
        if wanted is True:
            self._commit()
        self._autocommit = wanted

    @property
    def transaction_seconds(self) -> float | None:
        """A longer time limit for later transactions, or None for the system's `transaction_seconds` setting.

        The setting `max_transaction_seconds` caps the value, so `math.inf` asks for that maximum. Such a transaction
        does not count as idle while this process is alive. `BEGIN READONLY` keeps the system's limits.
        """
        return self._transaction_seconds

    @transaction_seconds.setter
    def transaction_seconds(self, wanted: float | None) -> None:
        if not (wanted is None or (type(wanted) in (int, float) and wanted > 0)):
            raise errors.ProgrammingError(
                f"transaction_seconds must be a positive number or None, not {wanted!r}"
            )
        self._transaction_seconds = wanted

    @property
    def _has_confirmed_database(self) -> bool:
        """Whether this connection's own lookup or statement has shown that the database exists."""
        return self._reconnect is None

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open.

        As in `sqlite3`, the value stays true if `commit` fails because of a deferred foreign key.
        """
        return self._transaction is not None or isinstance(self._last_commit_error, errors.IntegrityError)

    @property
    def row_factory(self) -> RowFactory | None:
        """A function that builds each row from the cursor and a tuple of values, or None to return tuples.

        The setting applies to cursors that are created afterwards. If you assign `sqlite3.Row`, raylite uses its own
        compatible `Row` class instead.
        """
        return self._row_factory

    @row_factory.setter
    def row_factory(self, wanted: RowFactory | None) -> None:
        self._row_factory = row_factory(wanted)

    @property
    def bookmark(self) -> str:
        """The bookmark of the newest state that the connection has seen, or `""` if it has seen no state yet.

        Pass the bookmark as `consistency` to `raylite.dbapi.connect` to open another connection that sees at least this
        state.
        """
        return self._session.bookmark

    def cursor(self, factory: Callable[[Connection], Cursor] = Cursor) -> Cursor:
        """Create a cursor.

        Args:
            factory: A callable that takes the connection and returns a `Cursor`, such as a subclass of `Cursor`.

        Raises:
            ProgrammingError: The connection is closed.
        """
        self._check_open()
        return factory(self)

    def execute(self, sql: str, parameters: Parameters = ()) -> Cursor:
        """Run one statement on a new cursor and return the cursor. See `Cursor.execute`."""
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Iterable[Parameters]) -> Cursor:
        """Run a statement once for each set of parameters on a new cursor, and return the cursor.

        See `Cursor.executemany`.
        """
        return self.cursor().executemany(sql, parameters)

    def executescript(self, sql: str) -> Cursor:
        """Run an SQL script on a new cursor and return the cursor. See `Cursor.executescript`."""
        return self.cursor().executescript(sql)

    def batch(self, work: Iterable[tuple[str, Parameters]]) -> list[Cursor]:
        """Run several statements atomically in one request. This method is an extension to PEP 249.

        If a transaction is open or `autocommit` is False, the batch becomes part of the transaction. Otherwise, the
        batch is committed immediately.

        Args:
            work: The statements, as `(sql, parameters)` pairs.

        Returns:
            One cursor for each statement, holding the statement's rows.

        Raises:
            DatabaseError: A statement failed. See `Cursor.execute`.

        Example:
            ```python
            from raylite import dbapi

            connection = dbapi.connect("shop")
            update = ("UPDATE orders SET qty = ? WHERE customer = ?", (4, "ada"))
            _, total = connection.batch([update, ("SELECT sum(qty) FROM orders", ())])
            assert total.fetchone() == (9,)
            ```
        """
        with errors.translate_to_dbapi_errors():
            texts = [
                build_validated_statement(Mode.RUN, sql, to_positional_values(sql, parameters))
                for sql, parameters in work
            ]
        return [
            Cursor(self, text.sql, rows) for text, rows in zip(texts, self._run_batch(texts), strict=True)
        ]

    def commit(self) -> None:
        """Commit the open transaction. Do nothing if no transaction is open or `autocommit` is True.

        After an `IntegrityError` the transaction stays open, as in `sqlite3`. Correct the rows and commit again, or
        call `rollback`. After any other error, `commit` keeps failing until you call `rollback` or run another
        statement.

        Raises:
            IntegrityError: The transaction violates a deferred foreign key.
            OutcomeUnknown: The transaction may or may not have been committed.
            OperationalError: raylite has already rolled back the transaction, or the previous commit failed.
        """
        self._check_open()
        if self._autocommit is not True:
            self._commit_or_raise_earlier_failure()

    def rollback(self) -> None:
        """Roll back the open transaction. Do nothing if no transaction is open or `autocommit` is True."""
        self._check_open()
        if self._autocommit is not True or self._last_commit_error is not None:
            self._end_transaction(Transaction.rollback)

    def close(self) -> None:
        """Close the connection. Do nothing if the connection is already closed.

        Uncommitted writes are rolled back, with an `UncommittedWritesWarning`.
        """
        discards_writes = bool(self._uncommitted)
        if not self._closed:
            self._end_transaction(Transaction.rollback)
        self._closed = True
        with self._transaction_lock:
            for later in [*self._server_cursors]:
                later.close()
        if discards_writes:
            self._uncommitted.warn_discarded_writes()

    def iterdump(self, **options: Any) -> Iterator[str]:
        """Return an iterator over SQL statements that recreate the database, exactly as in `sqlite3`.

        The dump includes the connection's uncommitted writes. As in `sqlite3`, each table is read separately unless a
        transaction is open. Use `Database.export` for a snapshot of a database that other clients are changing.

        Args:
            **options: The options of `sqlite3.Connection.iterdump` in this version of Python, such as `filter`.

        Example:
            ```python
            from raylite import dbapi

            script = " ".join(dbapi.connect("shop").iterdump())
            assert "CREATE TABLE orders" in script
            ```
        """
        self._check_open()
        # The standard library's method calls this function, which needs only a DB-API connection.
        lines: Iterator[str] = importlib.import_module("sqlite3.dump")._iterdump(self, **options)
        return lines

    def create_function(self, name: str, narg: int, func: object, *, deterministic: bool = False) -> None:
        """Raise `NotSupportedError`, because SQL runs in another process and cannot call your Python functions.

        raylite has built-in functions named `regexp`, `percentile` and `uuid4`. For these names, `func` is tried on a
        few examples. If it gives the same results, the call succeeds, and SQL uses the built-in function.

        Args:
            name: The name of the SQL function.
            narg: Ignored.
            func: The function, or the class of an aggregate.
            deterministic: Ignored.

        Raises:
            NotSupportedError: raylite has no function that matches `name` and `func`.
        """
        if not matches_built_in_function(name, func):
            self._raise_not_supported()

    def _raise_not_supported(self, *_: Any, **__: Any) -> NoReturn:
        """Raise `NotSupportedError`, because this `sqlite3` method needs SQLite to run in the calling process."""
        raise errors.NotSupportedError(
            "this sqlite3 method is not supported, because raylite runs SQLite outside the client. Nothing was changed"
        )

    create_aggregate = create_function
    create_window_function = create_collation = set_authorizer = _raise_not_supported
    set_progress_handler = set_trace_callback = load_extension = enable_load_extension = _raise_not_supported
    blobopen = backup = serialize = deserialize = interrupt = getlimit = setlimit = _raise_not_supported

    # For cursors

    def _run_one(self, sql: str, parameters: Parameters) -> tuple[Rows, bool, ServerCursorReader | None]:
        """Run one statement.

        Return its first batch of rows, whether it wrote, and a reader for any further batches.
        """
        self._check_open()
        with errors.translate_to_dbapi_errors():
            text = build_validated_statement(Mode.RUN, sql, to_positional_values(sql, parameters))
            control = _parse_control(sql)
        if control:
            self._run_control(text, control)
        if control or is_empty_sql(sql):
            return build_client_side_result(), False, None
        if (rows := self._run_client_side_pragma(sql)) is not None:
            return rows, False, None
        word = first_word(sql)
        answer = self._run_statements(
            [text if word in _IMPLICIT_BEGIN_KEYWORDS else with_server_cursor_enabled(text)], Mode.RUN, word
        )
        later = None
        if answer.cursor:
            later = ServerCursorReader(self._router, answer, self.timeout, background.loop)
            with self._transaction_lock:
                self._server_cursors.add(later)
        return answer.results[0], answer.wrote, later

    def _next_batch(self, later: ServerCursorReader) -> RowBatch:
        """Wait for the next rows of a large result."""
        with errors.translate_to_dbapi_errors():
            return later.next_batch_blocking()

    def _run_many(self, sql: str, rows: Iterable[Parameters]) -> int:
        """Run a statement once for each row of values, and return the number of changed rows.

        See `Cursor.executemany` for what remains after an error.
        """
        self._check_open()
        word = first_word(sql)
        if word == "SELECT":
            raise errors.ProgrammingError("executemany() can only execute DML statements")
        texts = split_executemany_rows(sql, rows, lambda: self._transaction is not None)
        if self._transaction is not None:
            return self._run_executemany_chunks(texts, word)
        with prefetch_executemany_chunks(texts, to_end=not isinstance(rows, list | tuple)) as (
            texts,
            are_several,
        ):
            if not are_several or self.in_transaction or self._should_begin_transaction(word):
                return self._run_executemany_chunks(texts, word)
            return self._executemany_in_own_transaction(texts, word)

    def _executemany_in_own_transaction(self, texts: Iterator[Statement], word: str) -> int:
        """Run all chunks of an `executemany` in a private transaction, and commit it.

        Other threads do not share that transaction, because its rollback would undo their writes.
        """
        private = Connection(self._session, self.timeout, self._shared_bookmark)
        private._pragma_settings = self._pragma_settings
        private._transaction_seconds = self._transaction_seconds
        private.read_only = self.read_only
        private._user = self._user
        private._reconnect = self._reconnect
        with private:
            private._run_one("BEGIN", ())
            changes = private._run_executemany_chunks(texts, word, keeps_earlier=False)
        self.total_changes += private.total_changes
        return changes

    def _run_executemany_chunks(
        self, texts: Iterator[Statement], word: str, *, keeps_earlier: bool = True
    ) -> int:
        done = changes = 0
        try:
            for text in texts:
                self._check_open()
                with offset_row_numbers_in_errors(done):
                    changes += self._run_statements([text], Mode.MANY, word).results[0].meta.own_changes
                done += len(text.rows)
        except errors.Error as error:
            if done and keeps_earlier and self._transaction is not None:
                add_applied_row_count_to_error(error, done)
            raise
        return changes

    def _run_script(self, sql: object) -> None:
        """Run a script as `Cursor.executescript` describes. Leading PRAGMAs run before the transaction."""
        self._check_open()
        if not isinstance(sql, str):
            raise errors.ProgrammingError(
                f"the script must be a str, not {type(sql).__name__}. Nothing was run"
            )
        with errors.translate_to_dbapi_errors():
            texts = [build_validated_statement(Mode.RUN, one) for one in split_sql_statements(sql)]
        if self._autocommit == LEGACY_TRANSACTION_CONTROL:
            self._commit()
        is_batch = not any(
            first_word(one.sql) in ("BEGIN", "SAVEPOINT") or parse_if_pragma(one.sql)
            for one in dropwhile(lambda one: parse_if_pragma(one.sql), texts)
        )
        committed = uncommitted = False
        level = self._isolation_level
        if not is_batch:
            self._isolation_level = None  # only its own BEGIN begins a transaction
        try:
            for index, one in enumerate(texts):
                if is_batch and not parse_if_pragma(one.sql):
                    self._run_batch(texts[index:])
                    break
                rows, _, later = self._run_one(one.sql, ())
                while later is not None and not later.is_complete:  # a later row can fail the script
                    self._next_batch(later)
                uncommitted |= rows.meta.changed_db
                if self._transaction is None:
                    committed |= uncommitted and first_word(one.sql) != "ROLLBACK"
                    uncommitted = False
        except errors.Error as error:
            if committed:
                raise errors.partly_committed_script_error(error) from error.__cause__
            raise
        finally:
            self._isolation_level = level

    def _check_open(self) -> None:
        """Raise `ProgrammingError` if the connection is closed."""
        if self._closed:
            raise errors.ProgrammingError("the connection is closed. Nothing was run. Open a new connection")

    # Transactions

    @contextmanager
    def _migrating(self) -> Generator[None]:
        """Lengthen the time limits of transactions and statements for the block."""
        before = self._transaction_seconds, self.timeout
        self._transaction_seconds = math.inf
        longest = min(limits.MIGRATION_STATEMENT_SECONDS, self._router.config.max_query_seconds)
        self.timeout = max(self.timeout, longest)
        try:
            yield
        finally:
            self._transaction_seconds, self.timeout = before

    def _new_transaction(self, *, read_only: bool = False) -> Transaction:
        if self.read_only:
            return self._session.transaction(read_only=True, anywhere=True)
        if read_only or self._transaction_seconds is None:
            return self._session.transaction(read_only=read_only)
        executor = LongTransactionExecutor(self._session._inner._executor, self._transaction_seconds)
        return Transaction(AsyncTransaction(executor), self._session._seconds)

    def _commit_or_raise_earlier_failure(self) -> None:
        if self._last_commit_error is not None:
            unknown = getattr(self._last_commit_error, "may_have_applied", True)
            raise errors.OperationalError(
                _PREVIOUS_COMMIT_FAILED_MESSAGE, may_have_applied=unknown
            ) from self._last_commit_error
        self._commit()

    def _commit(self) -> None:
        self._end_transaction(lambda transaction: transaction.commit(timeout=self.timeout))

    def _end_transaction(self, end: Callable[[Transaction], object], since: object = None) -> None:
        """Commit or roll back the open transaction by calling `end` on it.

        `since` applies only to a rollback. It is the value of `_latest_request_in_transaction` that the
        caller set. If another thread has sent a request since then, the rollback is skipped.

        A commit that fails on the server ends the transaction. Only the server notices a deferred foreign key that
        another thread's running statement violates. Statements are then rejected until the program rolls back, because
        in `sqlite3` the transaction would still be open.
        """
        if end is not Transaction.rollback:
            with self._commit_lock:
                self._commit_open_transaction(end)
            return
        with self._transaction_lock:
            if since is not None and self._latest_request_in_transaction is not since:
                return
            transaction = self._take_and_clear_transaction()
            self._last_commit_error = None
        if transaction is not None:
            with errors.translate_to_dbapi_errors():
                end(transaction)

    def _commit_open_transaction(self, end: Callable[[Transaction], object]) -> None:
        with self._transaction_lock:
            self._check_deferred_constraints()
            transaction = self._take_and_clear_transaction()
        if transaction is None:
            return
        try:
            with self._updating_shared_bookmark():
                end(transaction)
        except BaseException as error:  # includes KeyboardInterrupt
            self._last_commit_error = error
            raise

    def _check_deferred_constraints(self) -> None:
        if (transaction := self._transaction) is not None:
            with errors.translate_to_dbapi_errors():
                transaction._inner._executor.check_deferred_constraints()  # pyright: ignore[reportPrivateUsage]

    def _take_and_clear_transaction(self) -> Transaction | None:
        transaction = self._transaction
        self._transaction = None
        self._savepoints.clear()
        self._uncommitted.clear()
        self._pragma_settings.on_transaction_end()
        return transaction

    def _serve(self, user: User | None) -> None:
        """Run later queries for this user, or for the program as a whole.

        The program's queries go to the primary after any write in doubt. A user's do so only after that user's own.
        """
        executor = self._session._inner._executor
        if user is self._user:
            return
        if self._user is None:
            self._own_doubts = executor.doubts
        self._user = user
        executor.doubts = user.doubts if user else self._own_doubts
        if not (self.is_current or executor.state.always_primary):
            executor.state = msgspec.structs.replace(executor.state, needs_primary=False)

    def _see_untrusted(self, bookmark: str) -> None:
        """Make later queries see a bookmark that may be forged or foreign, such as one from a cookie.

        A separate session tries it first, because a bad bookmark would break every connection that shares this one's.
        If it is bad, the next query goes to the primary, which is never too old.
        """
        if bookmark == FIRST_PRIMARY:
            self._session.see(FIRST_PRIMARY)
            return
        if bookmark <= max(self.bookmark, self._shared_bookmark.bookmark):
            return
        own = self._session._executor
        with errors.translate_to_dbapi_errors():
            if bookmark <= (newest := own.router.newest_seen_bookmark):
                self._session.see(newest)
                return
            try:
                executor = SessionExecutor(
                    own.router, own.database_id, self.timeout, initial_session_state(bookmark)
                )
                trial = Session(AsyncSession(executor), self.timeout)
                trial.execute("SELECT 1")
                self._session.see(trial.bookmark)
            except (BookmarkError, DatabaseNotFound):
                self._session.see(FIRST_PRIMARY)

    def _enter_scope(self, scope: object) -> None:
        """Run later queries as part of a framework's request or transaction, or with None outside any.

        The first query of a scope goes to the primary, and so does every query outside a scope. This applies only
        to a connection that was opened with `consistency="first-primary"`.
        """
        if self.is_current and scope is not self._scope:
            self._scope = scope
            if scope is not None:
                self._handled_in_doubt = -1

    @contextmanager
    def _updating_shared_bookmark(self) -> Generator[None]:
        """After the `with` block, advance the bookmark that this connection shares with other connections.

        Their later queries then see at least what this connection has seen. If the block raises
        `OutcomeUnknown`, their next queries go to the primary. raylite errors become DB-API errors.
        """
        is_gone = False
        try:
            with errors.translate_to_dbapi_errors():
                yield
            state = self._session._inner._executor.state
            if self._user and state.needs_primary == state.always_primary:  # an empty commit has asked nobody
                self._user.record(self.bookmark, may_have_written=False)
        except errors.OutcomeUnknown:
            if self._user:
                self._user.record("", may_have_written=True)
            self._shared_bookmark.unsure += 1
            raise
        except errors.Error as error:
            is_gone = isinstance(error.__cause__, DatabaseNotFound)
            raise
        finally:
            if not is_gone:  # a database that has taken the name would reject this bookmark
                self._shared_bookmark._note(self.bookmark)

    def _run_control(self, text: Statement, control: Control) -> None:
        action = control.action
        if control.savepoint is not None:
            begins = self._transaction is None and self._autocommit is not False
            if commits := self._savepoints.commits(control):
                self._check_deferred_constraints()  # a failure must keep the savepoint
            self._run_statements([text], Mode.RUN, action)
            self._savepoints.record(control, began_transaction=begins)
            if commits:
                self._commit()
        elif action is Action.BEGIN:
            if self._transaction is not None:
                raise errors.OperationalError("cannot start a transaction within a transaction")
            if control.is_read_only or control.is_immediate:
                word = "BEGIN READONLY" if control.is_read_only else "BEGIN"
                self._run_statements([Statement("SELECT 1")], Mode.RUN, word)
            else:
                self._clear_commit_error()
                with self._transaction_lock:  # the first statement begins it on the primary
                    self._transaction = self._transaction or self._new_transaction()
        elif not self.in_transaction:
            raise errors.OperationalError(f"cannot {action.lower()} - no transaction is active")
        elif action is Action.ROLLBACK:
            self._end_transaction(Transaction.rollback)
        else:
            self._commit_or_raise_earlier_failure()

    def _run_client_side_pragma(self, sql: str) -> Rows | None:
        """Run a PRAGMA that the client handles without asking the server. Return None for any other statement."""
        pragma = parse_if_pragma(sql)
        if pragma is None:
            return None
        if pragma.name != "busy_timeout":
            return self._pragma_settings.try_run_on_client(
                pragma, in_transaction=self._transaction is not None
            )
        if pragma.value is not None:
            self.timeout = max(_MIN_TIMEOUT_SECONDS, parse_busy_timeout_ms(pragma.value) / 1000)
        return build_client_side_result("timeout", round(self.timeout * 1000))

    def _should_begin_transaction(self, word: str) -> bool:
        """Return whether a statement with this first word begins a transaction."""
        if word in ("BEGIN", "BEGIN READONLY", "SAVEPOINT"):
            return True
        if self._autocommit == LEGACY_TRANSACTION_CONTROL:
            return self._isolation_level is not None and word in _IMPLICIT_BEGIN_KEYWORDS
        return not self._autocommit

    def _run_batch(self, texts: list[Statement]) -> list[Rows]:
        """Run statements in one transaction, and return their results. An empty batch sends no request."""
        self._check_open()
        return self._run_statements(texts, Mode.BATCH, "").results if texts else []

    def _run_statements(self, texts: list[Statement], mode: Mode, word: str) -> Answer:
        try:
            answer = self._send_statements(texts, mode, word)
        except errors.Error as error:
            if errors.needs_new_connection(error):
                known_databases.forget(self._router.name)
            if (
                self._user
                and isinstance(error.__cause__, StatementError)
                and word != "SELECT"
                and not self.read_only
            ):
                self._user.record(
                    self.bookmark, may_have_written=True
                )  # it may have met a row that replicas lack
            if self._reconnect is None or not isinstance(error.__cause__, DatabaseNotFound):
                raise
            with errors.translate_to_dbapi_errors():
                self._session = self._reconnect()
            if self._user:
                self._session._inner._executor.doubts = self._user.doubts
            self._session.see(FIRST_PRIMARY)
            with self._transaction_lock:
                self._transaction = self._transaction and self._new_transaction()
            self._reconnect = None
            return self._send_statements(texts, mode, word)
        self._reconnect = None
        return answer

    def _clear_commit_error(self) -> None:
        """Forget a failed commit, unless `sqlite3` would have kept its transaction open."""
        if isinstance(self._last_commit_error, errors.IntegrityError):
            raise errors.OperationalError(_PREVIOUS_COMMIT_FAILED_MESSAGE) from self._last_commit_error
        self._last_commit_error = None

    def _send_statements(self, texts: list[Statement], mode: Mode, word: str) -> Answer:
        if self.read_only and word in _IMPLICIT_BEGIN_KEYWORDS:  # a test's own transaction would accept it
            raise errors.OperationalError(
                "attempt to write, but the connection is read-only", sqlite3.SQLITE_READONLY
            )
        if self._pragma_settings.is_like_case_sensitive:
            texts = [rewrite_like_to_glob(one) for one in texts]
        texts = [*map(self._pragma_settings.with_sqlite_default, texts)]
        if self.text_factory is not str:
            texts = [msgspec.structs.replace(one, raw_text=True) for one in texts]
        with self._commit_lock:  # wait for another thread's commit, so that this query sees its writes
            self._clear_commit_error()
            alone = self._transaction is None and not self._should_begin_transaction(word)
        seen = self._shared_bookmark.bookmark
        unsure = max(0, self._handled_in_doubt) if self._user else self._shared_bookmark.unsure
        with self._updating_shared_bookmark():
            if seen > self.bookmark:
                self._session.see(seen)
            if unsure != self._handled_in_doubt or self._scope is None:
                self._session.see(FIRST_PRIMARY)
            if alone and not self._needs_own_transaction(word):
                answer = self._session._answer(texts, mode=mode, timeout=self.timeout)
            else:
                answer = self._run_in_transaction(texts, mode, word)
        self._handled_in_doubt = unsure
        self.total_changes += sum(one.meta.changes for one in answer.results)
        if self._user and answer.wrote:
            self._user.record(self.bookmark, may_have_written=True)
        return answer

    def _needs_own_transaction(self, word: str) -> bool:
        """Only a transaction can apply PRAGMA settings, or refuse every kind of write."""
        has_settings = bool(self._pragma_settings.changed_pragma_sql_by_name) and word != "VACUUM"
        return word != "SELECT" and (self.read_only or has_settings)

    def _run_in_transaction(self, texts: list[Statement], mode: Mode, word: str) -> Answer:
        """Run statements in the open transaction, or in a new one.

        The connection's PRAGMA settings are applied at the start of each transaction. With such settings, even
        a statement in autocommit mode needs a transaction, which other threads do not share.
        """
        with self._transaction_lock:
            transaction = self._transaction
            is_new = self._transaction is None
            is_own = is_new and not self._should_begin_transaction(word)
            if transaction is None:
                transaction = self._new_transaction(read_only=word == "BEGIN READONLY")
            if not is_own:
                self._transaction = transaction
            self._latest_request_in_transaction = mine = object()
            has_begun = transaction._inner._executor.has_begun
            settings = [] if has_begun else [*self._pragma_settings.changed_pragma_sql_by_name.values()]
        try:
            for text in settings:
                transaction._answer([Statement(text)], mode=Mode.RUN, timeout=self.timeout)
            answer = transaction._answer(texts, mode=mode, timeout=self.timeout)
            if is_own:
                transaction.commit(timeout=self.timeout)
            elif any(one.meta.changed_db for one in answer.results):
                with self._transaction_lock:
                    if self._transaction is transaction:  # another thread may have ended it
                        self._uncommitted.record_write()
        except BaseException:
            if is_own:
                transaction.rollback()
            elif is_new:  # the transaction is empty, and other writers would wait for it
                self._end_transaction(Transaction.rollback, mine)
            raise
        finally:
            if is_own:
                self._pragma_settings.on_transaction_end()
        return answer


def resolve_timeout(session: Session, timeout: float) -> float:
    """Return the timeout, or the session's default in place of `DEFAULT_TIMEOUT_SECONDS`."""
    return session._seconds if timeout is DEFAULT_TIMEOUT_SECONDS else timeout  # pyright: ignore[reportPrivateUsage]


def _normalize_isolation_level(wanted: object) -> str | None:
    """Validate and normalize a value of `isolation_level`, with the errors of `sqlite3`."""
    if wanted is None:
        return None
    if not isinstance(wanted, str):
        raise TypeError("isolation_level must be str or None")
    level = str.upper(wanted)
    if level not in ("", "DEFERRED", "IMMEDIATE", "EXCLUSIVE"):
        raise ValueError("isolation_level string must be '', 'DEFERRED', 'IMMEDIATE', or 'EXCLUSIVE'")
    return level


def _parse_control(sql: str) -> Control | None:
    try:
        return parse_control(sql)
    except NotAllowed as error:  # sqlite3 raises this class for a second statement
        raise errors.ProgrammingError(str(error)) from error


def _apply_text_factory(rows: RowBatch, factory: Callable[[bytes], Any], encoding: str) -> RowBatch:
    """Return the rows with a `text_factory` applied to each text value.

    `encoding` converts a received string back to the bytes that the database holds.
    """
    convert = bytes.decode if factory is str else factory
    try:
        return [
            tuple([convert(one.encode(encoding)) if isinstance(one, str) else one for one in row])
            for row in rows
        ]
    except UnicodeDecodeError as error:
        if factory is not str:
            raise
        raise errors.OperationalError(
            "the result contains text that is not valid UTF-8. Set text_factory"
        ) from error
