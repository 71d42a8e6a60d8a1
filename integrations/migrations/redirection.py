"""Leads the SQLAlchemy engines of a project to another database, so that their listeners and options apply there.

The listeners of this module stay registered, because SQLAlchemy cannot remove one safely while other threads connect.
They act only while a `Redirection` is applied.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, closing, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

import sqlalchemy
from sqlalchemy import event, exc
from sqlalchemy.pool import ConnectionPoolEntry

from raylite import dbapi
from raylite.client.sync import Database
from raylite.integrations.dbapi.sqlalchemy_dialect import RayliteDialect
from raylite.integrations.migrations.shared_transaction import SharedTransaction, SharingConnection
from raylite.policies.session import ALWAYS_PRIMARY
from raylite.protocol.errors import ParameterError

_current: Final[ContextVar[Redirection | None]] = ContextVar("raylite.redirection", default=None)
_applied: Final[list[Redirection]] = []
"""The redirections of all threads."""


class Redirection:
    """The connections that one run of a project's code opens.

    Those that ask for `source` reach `target` instead. Without a source, each reaches the database that it asks for,
    which shows what the source is. `on_connect` gets each new SQLAlchemy connection to the source.

    Attributes:
        sources: The name, URL or file that each DB-API connection has asked for.
        transactions: The `SharedTransaction` behind the connections to each source.
        refusal: The error that another thread got when it asked for the source.
    """

    def __init__(
        self,
        source: str | None,
        target: Database | None,
        on_connect: Callable[[sqlalchemy.Connection], object],
        *,
        is_dry_run: bool,
        source_id: str | None = None,
    ) -> None:
        self.refusal: ParameterError | None = None
        self._source_id = source_id
        self.sources: dict[object, str] = {}
        self.transactions: dict[str, SharedTransaction] = {}
        self._source = source
        self._target = target
        self._on_connect = on_connect
        self._is_dry_run = is_dry_run
        self._renewed: set[ConnectionPoolEntry] = set()
        self._cleanup = ExitStack()

    @contextmanager
    def applied(self) -> Generator[None]:
        """Redirect the block's connections. Afterwards, roll them back and remove them from their pools."""
        with self._cleanup:
            self._cleanup.callback(_current.reset, _current.set(self))
            _applied.append(self)
            self._cleanup.callback(_applied.remove, self)
            try:
                yield
            finally:
                for transaction in self.transactions.values():
                    transaction.roll_back()

    def source_of(self, connection: sqlalchemy.Connection) -> str | None:
        """Return the database that a connection has asked for, or None if this run has not opened it."""
        return None if connection.closed else self.sources.get(connection.connection.dbapi_connection)

    def connect(self, dialect: Any, *arguments: Any, **options: Any) -> Any:
        """Open a DB-API connection in place of `Dialect.connect`."""
        is_raylite = isinstance(dialect, RayliteDialect)
        source = self._identify(dialect, arguments, options)
        if source == self._source:
            if not is_raylite:  # its own method asks for temporary tables
                dialect._get_table_pragma = partial(RayliteDialect._get_table_pragma, dialect)
                self._cleanup.callback(vars(dialect).pop, "_get_table_pragma", None)
            connection = self._connect_sharing(source, {"name": self._target}, options)
        elif self._source is None and is_raylite:
            connection = self._connect_sharing(source, options, options)
        else:
            connection = type(dialect).connect(dialect, *arguments, **options)
        self.sources[connection] = source
        return connection

    def _identify(self, dialect: Any, arguments: Sequence[Any], options: dict[str, Any]) -> str:
        """Return the database that a connection asks for. Another name or URL of the source gives the source."""
        if not isinstance(dialect, RayliteDialect):
            return str(arguments[0])
        name = str(options["name"])
        if self._source is not None and self._source_id is not None and name != self._source:
            with closing(dbapi.connect(**options)) as connection:
                if connection._database_id == self._source_id:
                    return self._source
        return name

    def refuse_source(self, dialect: Any, arguments: Sequence[Any], options: dict[str, Any]) -> None:
        """Raise if another thread asks for the source. It may be a revision's, and must not change the template."""
        if self._identify(dialect, arguments, options) == self._source:
            self.refusal = ParameterError(
                "another thread cannot connect to the database of env.py while a tenant is migrated",
                "Use the database only on the revision's own thread.",
            )
            raise self.refusal

    def _connect_sharing(
        self, source: str, real_options: dict[str, Any], options: dict[str, Any]
    ) -> SharingConnection:
        if source not in self.transactions:
            real_options = {**real_options, "consistency": ALWAYS_PRIMARY, "seen": None}
            real = dbapi.connect(**real_options)
            self._cleanup.enter_context(closing(real))
            self._cleanup.enter_context(real._migrating())
            self.transactions[source] = SharedTransaction(real, is_dry_run=self._is_dry_run)
        modes = {name: options[name] for name in ("isolation_level", "autocommit") if name in options}
        return self.transactions[source].connect(**modes)

    def check_out(self, connection: object, entry: ConnectionPoolEntry) -> None:
        """Make a pool replace a connection from before this run, and discard a redirected one after it."""
        if connection in self.sources:
            if isinstance(connection, SharingConnection):
                self._cleanup.callback(entry.invalidate)
        elif entry not in self._renewed and _can_reopen(connection):
            self._renewed.add(entry)  # only once, because an engine's `creator` is not redirected
            raise exc.DisconnectionError

    def record_connection(self, connection: sqlalchemy.Connection) -> None:
        """Close a connection at the end, because the function that creates the `Config` cannot."""
        if (source := self.source_of(connection)) is not None and self._source in (None, source):
            self._cleanup.callback(connection.close)
            self._on_connect(connection)


def _connect(dialect: Any, *arguments: Any, **options: Any) -> Any:
    if (redirection := _current.get()) is None:
        for other in [*_applied]:
            other.refuse_source(dialect, arguments, options)
        return type(dialect).connect(dialect, *arguments, **options)
    return redirection.connect(dialect, *arguments, **options)


@event.listens_for(sqlalchemy.Engine, "do_connect")
def _before_connect(dialect: Any, *_: object) -> None:
    """Replace the dialect's method. Returning a connection would skip the project's listeners for this event."""
    if _applied and _can_redirect(dialect):
        dialect.connect = partial(_connect, dialect)


@event.listens_for(sqlalchemy.Pool, "checkout")
def _on_checkout(connection: object, entry: ConnectionPoolEntry, _: object) -> None:
    if (redirection := _current.get()) is not None:
        redirection.check_out(connection, entry)
    elif isinstance(connection, SharingConnection):  # another thread uses the same engine
        raise exc.DisconnectionError
    else:
        for other in [*_applied]:
            other.check_out(connection, entry)


@event.listens_for(sqlalchemy.Engine, "engine_connect")
def _on_engine_connect(connection: sqlalchemy.Connection) -> None:
    if (redirection := _current.get()) is not None:
        redirection.record_connection(connection)


def _can_reopen(connection: object) -> bool:
    """Return whether a connection could be redirected, and has no database in memory that would be lost."""
    if isinstance(connection, sqlite3.Connection):
        return bool(connection.execute("PRAGMA database_list").fetchall()[0][2])
    return isinstance(connection, dbapi.Connection)


def _can_redirect(dialect: sqlalchemy.Dialect) -> bool:
    return isinstance(dialect, RayliteDialect) or dialect.driver == "pysqlite"
