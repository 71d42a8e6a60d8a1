"""SQLAlchemy dialects for `raylite:///NAME`: the SQLite dialect on `raylite.dbapi` (docs/guides/sqlalchemy.md).

A transaction begins with its first write, as in Python's `sqlite3`.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from sqlalchemy import exc, pool, util
from sqlalchemy.dialects.sqlite.base import SQLiteDialect, SQLiteExecutionContext
from sqlalchemy.engine import URL, Connection, Engine

from raylite import dbapi
from raylite.client.execution.cursors import RowBatch, ServerCursorReader
from raylite.client.sync import Transaction
from raylite.integrations.dbapi.errors import needs_new_connection
from raylite.integrations.dbapi.user import User
from raylite.policies.session import FIRST_PRIMARY
from raylite.protocol import limits
from raylite.protocol.features.vectors import is_vector_index_object
from raylite.protocol.query import Answer, Mode, Statement
from raylite.protocol.sql.tokens import first_word
from raylite.runtime.platform.executor import ConcurrencyLimitedExecutor, DaemonThreadPoolExecutor

if TYPE_CHECKING:
    from sqlalchemy.engine.interfaces import ConnectArgsType, DBAPIConnection, DBAPIModule, IsolationLevel
    from sqlalchemy.pool import PoolProxiedConnection

ResultT = TypeVar("ResultT")
_URL_OPTION_PARSERS: Final[dict[str, Callable[[Any], object]]] = {
    "region": str,
    "create": util.asbool,
    "placement": str,
    "consistency": str,
    "timeout": float,
    "transaction_seconds": float,
    "check_same_thread": util.asbool,
    "cached_statements": int,
    "uri": util.asbool,
    "detect_types": int,
}
"""The options in the URL's query string, which are arguments of `raylite.dbapi.connect`."""
_USER_OPTION: Final = "_raylite_user"
_SCHEMES_BY_DRIVER: Final = {"http": "http", "https": "https", "aiohttp": "http", "aiohttps": "https"}
_THREADS: Final = DaemonThreadPoolExecutor(sys.maxsize, "raylite.dbapi", idle_seconds=1.0)
"""The threads of all async connections. Each uses one at most, so the engines' pools limit their number.

With a limit here, the statements that wait for a transaction could take the thread that it needs for its commit.
"""


def get_bookmark(source: Any) -> str:
    """Return a bookmark that includes everything that a connection has read and committed.

    Pass it as `execution_options(bookmark=...)` in any process, and those queries see at least that state.

    Args:
        source: A SQLAlchemy connection, session or engine, with or without asyncio. It may already be closed.

    Returns:
        The bookmark, or `""` if the engine has run no query. It is `"first-primary"` while the outcome of a write
        through an engine with the option `bookmark` is unknown.
    """
    engine = (source.get_bind() if hasattr(source, "get_bind") else source).engine
    user: User | None = engine.get_execution_options().get(_USER_OPTION)
    if user and FIRST_PRIMARY in (user.start, user.next_bookmark):
        return FIRST_PRIMARY
    dialect: RayliteDialect = engine.dialect
    return dialect._shared_bookmark.bookmark


def _apply_options(connection: dbapi.Connection, options: Mapping[str, Any], sql: str = "") -> None:
    connection._serve(options.get(_USER_OPTION))
    if bookmark := options.get("bookmark"):
        connection._see_untrusted(str(bookmark))
    connection.read_only = bool(options.get("raylite_read_only"))
    may_begin = not (connection.in_transaction or connection.isolation_level is None)
    if connection.read_only and may_begin and first_word(sql) != "BEGIN":
        connection.execute("BEGIN")  # it sends nothing


def _clear_options(pooled: PoolProxiedConnection) -> None:
    """The next user of a pooled connection may bypass SQLAlchemy's execution, as with `raw_connection`."""
    if isinstance(connection := getattr(pooled, "dbapi_connection", None), dbapi.Connection):
        _apply_options(connection, {})
        connection._enter_scope(None)


class _ExecutionContext(SQLiteExecutionContext):
    def pre_exec(self) -> None:
        _apply_options(cast("dbapi.Cursor", self.cursor).connection, self.execution_options, self.statement)


class RayliteDialect(SQLiteDialect):
    """SQLAlchemy's SQLite dialect for raylite.

    An engine's connections share a bookmark, so each sees the data that the others have read or written.
    """

    driver = "raylite"
    supports_statement_cache = True
    execution_ctx_cls = _ExecutionContext
    returns_native_bytes = True
    insertmanyvalues_max_parameters = limits.PARAMETERS

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._shared_bookmark = dbapi.Seen()

    @classmethod
    def import_dbapi(cls) -> DBAPIModule:
        return cast("DBAPIModule", dbapi)

    @classmethod
    def get_pool_class(cls, url: URL) -> type[pool.Pool]:
        """Return a pool class that reuses connections, because each connection caches which statements write."""
        return pool.QueuePool

    def create_connect_args(self, url: URL) -> ConnectArgsType:
        """Convert `raylite:///NAME?region=weur` or `raylite+http://:TOKEN@HOST/db/NAME` to `connect`'s arguments."""
        scheme = _SCHEMES_BY_DRIVER.get(url.drivername.partition("+")[2])
        has_stray_host = not scheme and (url.port or (url.database and url.host))
        # SQLAlchemy hides only the password when it prints a URL, so a token must not be the user.
        has_stray_login = (url.username and not url.password) or (url.password and not scheme)
        if set(url.query) - set(_URL_OPTION_PARSERS) or has_stray_login or has_stray_host:
            raise exc.ArgumentError(  # it does not quote the URL, because a malformed one can have a token anywhere
                "This is not a valid raylite URL. Use raylite:///NAME, or raylite+http://:TOKEN@HOST:PORT/db/NAME with "
                f"an optional token. The supported query parameters are {', '.join(_URL_OPTION_PARSERS)}."
            )
        if scheme:
            target: str | None = str(URL.create(scheme, None, None, url.host, url.port, url.database))
        else:
            target = url.database or url.host or None
        options: dict[str, Any] = {
            "name": target,
            "seen": self._shared_bookmark,
            "consistency": FIRST_PRIMARY,
        }
        if url.password:
            options["token"] = str(url.password)
        for name, value in url.query.items():
            options[name] = _URL_OPTION_PARSERS[name](value)
        return [], options

    def on_connect(self) -> Callable[[Any], None]:
        """Make a new connection read from the primary until SQLAlchemy begins a transaction on it."""
        return lambda connection: connection._enter_scope(None)

    def set_engine_execution_options(self, engine: Engine, opts: Mapping[str, Any]) -> None:
        """Take an engine with a bookmark, even an empty one, for one user's."""
        super().set_engine_execution_options(engine, opts)
        if "bookmark" in opts:
            engine.update_execution_options(**{_USER_OPTION: User(str(opts["bookmark"] or ""))})

    def do_ping(self, dbapi_connection: DBAPIConnection) -> bool:
        """Test a pooled connection. Its next user is not known yet, so nobody's write in doubt may fail the test."""
        mine = cast("dbapi.Connection", dbapi_connection)
        mine._serve(User())
        scope, mine._scope = mine._scope, object()  # a replica may answer the test
        try:
            return super().do_ping(dbapi_connection)
        finally:
            mine._scope = scope
            mine._serve(None)

    def is_disconnect(self, e: Exception, connection: Any, cursor: Any) -> bool:
        """Return whether an error means that the database was recreated or has lost data that was already read.

        If so, clear the shared bookmark, so that new connections start without it.
        """
        if not needs_new_connection(e):
            return False
        self._shared_bookmark.bookmark = ""
        return True

    # Transactions, as Python's `sqlite3` has them

    def get_isolation_level_values(self, dbapi_connection: DBAPIConnection) -> Any:
        """Return the two levels: autocommit, and transactions that are serializable from their first write."""
        return ["SERIALIZABLE", "AUTOCOMMIT"]

    def get_isolation_level(self, dbapi_connection: DBAPIConnection) -> Any:
        mine = cast("dbapi.Connection", dbapi_connection)
        return "AUTOCOMMIT" if mine.isolation_level is None else "SERIALIZABLE"

    def set_isolation_level(self, dbapi_connection: DBAPIConnection, level: IsolationLevel) -> None:
        cast("dbapi.Connection", dbapi_connection).isolation_level = None if level == "AUTOCOMMIT" else ""

    def detect_autocommit_setting(self, dbapi_conn: DBAPIConnection) -> bool:
        """Return whether each statement commits separately, so that there is nothing to roll back."""
        return cast("dbapi.Connection", dbapi_conn).isolation_level is None

    def do_begin(self, dbapi_connection: PoolProxiedConnection) -> None:
        """Begin a transaction so that its first read sees the newest committed state.

        Programs update the rows that they have read, so that read must not be stale. In autocommit mode, each
        statement is a transaction, so every read goes to the primary.
        """
        mine = cast("dbapi.Connection", dbapi_connection.dbapi_connection)
        mine._enter_scope(None if mine.isolation_level is None else object())

    def do_commit(self, dbapi_connection: PoolProxiedConnection) -> None:
        """Commit, and roll back after a failure, because SQLAlchemy then reuses the connection as if it were idle."""
        try:
            dbapi_connection.commit()
        except BaseException:
            dbapi_connection.rollback()
            raise
        finally:
            _clear_options(dbapi_connection)

    def do_rollback(self, dbapi_connection: PoolProxiedConnection) -> None:
        super().do_rollback(dbapi_connection)  # type: ignore[no-untyped-call]  # SQLAlchemy's
        _clear_options(dbapi_connection)

    def do_close(self, dbapi_connection: DBAPIConnection) -> None:
        """Close the connection without warning about uncommitted writes.

        SQLAlchemy discards writes on purpose when, for example, a task is cancelled.
        """
        with suppress(dbapi.ProgrammingError):  # already closed
            dbapi_connection.rollback()
        dbapi_connection.close()

    def do_savepoint(self, connection: Connection, name: str) -> None:
        """Create a savepoint inside the transaction, and begin the transaction if it has not written yet.

        Otherwise the savepoint would start its own transaction and commit on release. In autocommit mode it still does.
        """
        mine = cast("dbapi.Connection", connection.connection.dbapi_connection)
        _apply_options(mine, connection.get_execution_options())
        if not (mine.in_transaction or mine.isolation_level is None):
            mine.execute("BEGIN")
        super().do_savepoint(connection, name)  # type: ignore[no-untyped-call]  # SQLAlchemy's

    # Reflection: one schema, and no temporary tables

    def _get_server_version_info(self, connection: Any) -> tuple[int, ...]:
        return dbapi.sqlite_version_info

    def get_schema_names(self, connection: Connection, **kw: Any) -> list[str]:
        """Return `["main"]`, because a raylite database has only that schema."""
        return ["main"]

    def get_temp_table_names(  # type: ignore[override] # SQLite's differs from the base
        self, connection: Any, sqlite_include_internal: Any = False, **kw: Any
    ) -> list[str]:
        """Return no names, because a temporary table would exist on only one connection of one primary or replica."""
        return []

    def get_temp_view_names(  # type: ignore[override] # SQLite's differs from the base
        self, connection: Any, sqlite_include_internal: Any = False, **kw: Any
    ) -> list[str]:
        """Return no names, because temporary views are not supported."""
        return []

    def get_table_names(self, *arguments: Any, **options: Any) -> list[str]:
        """Return the table names, except those of vector indexes, which a generated migration would otherwise drop."""
        names = super().get_table_names(*arguments, **options)  # type: ignore[no-untyped-call]
        return [one for one in names if not is_vector_index_object(one)]

    def get_indexes(self, *arguments: Any, **options: Any) -> list[Any]:
        """Return a table's indexes, except the SQLite index that belongs to a vector index."""
        indexes = super().get_indexes(*arguments, **options)  # type: ignore[no-untyped-call]
        return [one for one in indexes if not is_vector_index_object(one["name"] or "")]

    def _get_table_pragma(
        self, connection: Any, pragma: Any, table_name: Any, schema: Any = None
    ) -> Sequence[Any]:
        """Run a table PRAGMA. The inherited method also queries temporary tables, which raylite rejects."""
        rows = connection.exec_driver_sql(
            f"SELECT * FROM pragma_{pragma}(?, ?)", (table_name, schema or "main")
        )
        return cast("Sequence[Any]", rows.fetchall())


def _run_on_thread(thread: Executor | None, work: Callable[..., ResultT], *arguments: Any) -> ResultT:
    """Run a function on a thread and return its result, without blocking the event loop of SQLAlchemy's greenlet."""
    if not util.concurrency.in_greenlet():  # an unclosed connection is being garbage collected
        return work(*arguments)
    running = asyncio.get_running_loop().run_in_executor(thread, partial(work, *arguments))
    return util.await_only(running)


class _AsyncCursor(dbapi.Cursor):
    """A cursor for SQLAlchemy's asyncio mode, whose `close` does not block the event loop."""

    __slots__ = ()

    async def _async_soft_close(self) -> None:
        """Fetch all rows, because SQLAlchemy reads them outside its greenlet, where waiting would block the loop."""
        if self._reader is not None:
            await util.greenlet_spawn(self._fill_row_buffer, None)


class _AsyncConnection(dbapi.Connection):
    """A DB-API connection for SQLAlchemy's asyncio mode, which waits without blocking the event loop.

    Its calls run in order, each on a thread that the connection holds only for that call.
    """

    __slots__ = ("_thread",)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._thread = ConcurrencyLimitedExecutor(_THREADS)

    def cursor(self, factory: Callable[[dbapi.Connection], dbapi.Cursor] = _AsyncCursor) -> dbapi.Cursor:
        """Create a cursor, by default one that suits SQLAlchemy's asyncio mode."""
        return super().cursor(factory)

    def _run_statements(self, texts: list[Statement], mode: Mode, word: str) -> Answer:
        return _run_on_thread(self._thread, super()._run_statements, texts, mode, word)

    def _executemany_in_own_transaction(self, texts: Iterator[Statement], word: str) -> int:
        return _run_on_thread(self._thread, super()._executemany_in_own_transaction, texts, word)

    def _see_untrusted(self, bookmark: str) -> None:
        """Check a bookmark on the connection's thread."""
        _run_on_thread(self._thread, super()._see_untrusted, bookmark)

    def _next_batch(self, later: ServerCursorReader) -> RowBatch:
        """Fetch the next rows of a large result on the connection's thread."""
        return _run_on_thread(self._thread, super()._next_batch, later)

    def _end_transaction(self, end: Callable[[Transaction], object], since: object = None) -> None:
        # A rollback does not block, and must not queue behind the statement that it interrupts.
        if end is Transaction.rollback:
            super()._end_transaction(end, since)
        else:
            _run_on_thread(self._thread, super()._end_transaction, end)


class AsyncRayliteDialect(RayliteDialect):
    """The asynchronous dialect, for `create_async_engine("raylite+aio:///NAME")`."""

    driver = "aio"
    is_async = True
    supports_statement_cache = True

    @classmethod
    def get_pool_class(cls, url: URL) -> type[pool.Pool]:
        """Return a pool class that reuses connections, and waits for a free one without blocking the event loop."""
        return pool.AsyncAdaptedQueuePool

    def connect(self, *arguments: Any, **options: Any) -> Any:
        """Open a connection without blocking the event loop. The arguments are those of `dbapi.connect`."""
        return _run_on_thread(None, lambda: dbapi.connect(*arguments, factory=_AsyncConnection, **options))

    def get_driver_connection(self, connection: DBAPIConnection) -> Any:
        """Return the connection itself, because no adapter wraps it."""
        return connection
