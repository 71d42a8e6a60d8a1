"""APSW as the engine uses it, as ports: APSW's own stubs leave bindings and trace events open to strict checkers.

Every method is APSW's of the same name (https://rogerbinns.github.io/apsw/connection.html).
"""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any, Final, Protocol

import apsw
from apsw import sqlite_extra

from raylite.actors.sqlite import d1_rules
from raylite.actors.sqlite.authorizer import DEFAULTS, Authorizer
from raylite.policies import limits
from raylite.policies.query import Dialect, Value

Row = tuple[Value, ...]
ExecTrace = Callable[[apsw.Cursor, str, object], bool]
"""Called with the cursor, a statement's text and its bindings, compiled and not yet run; False stops it."""

STATEMENTS_KEPT: Final = 256
_OVERWRITE_PAGES: Final = 256


class Cursor(Protocol):
    """Runs SQL text; iterating goes on to the next row, over all statements of the text."""

    def execute(
        self, statements: str, bindings: Sequence[Value] | None = None, *, can_cache: bool = True
    ) -> Cursor:
        """Runs to the first row, or the end."""
        ...

    def executemany(self, statements: str, sequenceofbindings: Iterable[Sequence[Value]]) -> Cursor:
        """Runs it with each of these, in order, to its end if it returns no rows."""
        ...

    def __iter__(self) -> Iterator[Row]: ...

    def set_exec_trace(self, callable: ExecTrace | None) -> None:
        """Sets what is asked before each statement."""
        ...

    def close(self, force: bool = False) -> None:
        """Lets go of the statement under way; one that wrote is thereby committed."""
        ...


class Connection(Protocol):
    """One connection to SQLite. system_errno: the system's number of the last error of its files."""

    in_transaction: bool
    system_errno: int

    def cursor(self) -> Cursor:
        """A new cursor."""
        ...

    def execute(
        self, statements: str, bindings: Sequence[Value] | None = None, *, can_cache: bool = True
    ) -> Cursor:
        """`Cursor.execute` on a new cursor."""
        ...

    def serialize(self, name: str) -> bytes:
        """All pages of a database, in one snapshot."""
        ...

    def backup(
        self, databasename: str, sourceconnection: apsw.Connection, sourcedatabasename: str
    ) -> apsw.Backup:
        """Copies the pages of another database over this one, in steps; one transaction."""
        ...

    def interrupt(self) -> None:
        """Makes the statement under way fail at its next step. Thread-safe."""
        ...

    def changes(self) -> int:
        """Rows that the last INSERT, UPDATE or DELETE changed itself, without triggers and foreign key actions."""
        ...

    def total_changes(self) -> int:
        """Rows changed since the connection was opened."""
        ...

    def last_insert_rowid(self) -> int:
        """The rowid of the last INSERT."""
        ...

    def set_last_insert_rowid(self, rowid: int) -> None:
        """Has that be this one."""
        ...

    def status(self, op: int, reset: bool = False) -> tuple[int, int]:
        """The current and the highest value of one of SQLITE_DBSTATUS_*."""
        ...

    def data_version(self) -> int:
        """A number that changes when this connection sees another state of the database."""
        ...

    def trace_v2(
        self, mask: int, callback: Callable[[dict[str, Mapping[str, int]]], None] | None = None
    ) -> None:
        """Sets what gets SQLite's trace events."""
        ...

    def set_progress_handler(self, callable: Callable[[], bool] | None, nsteps: int = 100) -> None:
        """Sets what is asked every `nsteps` steps; True interrupts."""
        ...

    def set_authorizer(self, callable: apsw.Authorizer | None) -> None:
        """Sets what judges the actions of statements while they are compiled."""
        ...

    def set_commit_hook(self, callable: Callable[[], bool] | None) -> None:
        """Sets what is asked before each commit; True rolls it back."""
        ...

    def set_wal_hook(self, callable: Callable[[apsw.Connection, str, int], int] | None) -> None:
        """Sets what is told of each commit: the database's name, the frames in the WAL."""
        ...

    def create_scalar_function(
        self,
        name: str,
        callable: Callable[..., Any] | None,
        numargs: int = -1,
        *,
        flags: int = 0,
    ) -> None:
        """Adds a function of the values of one row. flags: SQLITE_DETERMINISTIC and the like."""
        ...

    def create_aggregate_function(
        self, name: str, factory: Callable[[], Any] | None, numargs: int = -1
    ) -> None:
        """Adds a function of the values of many rows."""
        ...

    def set_busy_timeout(self, milliseconds: int) -> None:
        """Sets how long a lock is waited for."""
        ...

    def config(self, op: int, *args: int) -> int:
        """Sets one of SQLITE_DBCONFIG_*."""
        ...

    def limit(self, id: int, newval: int = -1) -> int:
        """Sets one of SQLITE_LIMIT_*."""
        ...

    def wal_checkpoint(
        self, dbname: str | None = None, mode: int = apsw.SQLITE_CHECKPOINT_PASSIVE
    ) -> tuple[int, int]:
        """Runs a checkpoint: frames in the WAL, frames copied; (-1, -1) if SQLite knows no WAL yet."""
        ...

    def close(self, force: bool = False) -> None:
        """Closes the connection."""
        ...


_REGEXP: Final = sqlite_extra.path("regexp") if sqlite_extra.has("regexp") else None
"""SQLite's own REGEXP, whose time grows with the text alone, whatever the pattern."""


def connect(path: str, flags: int, *, guest: bool = False) -> Connection:
    """A connection with foreign keys on, the limits set, and no checkpoint at its close. It has REGEXP.

    flags: SQLITE_OPEN_*; guest: the process is not ours, and does not wait.
    """
    made = apsw.Connection(path, flags, statementcachesize=STATEMENTS_KEPT)
    if _REGEXP is not None:
        made.config(apsw.SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 1)
        made.load_extension(str(_REGEXP))
        made.config(apsw.SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 0)
    connection: Connection = made
    connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
    connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, 1)
    connection.limit(apsw.SQLITE_LIMIT_SQL_LENGTH, limits.SQL_BYTES)
    connection.limit(apsw.SQLITE_LIMIT_LENGTH, limits.ROW_BYTES)
    connection.limit(apsw.SQLITE_LIMIT_VARIABLE_NUMBER, limits.PARAMETERS)
    connection.limit(apsw.SQLITE_LIMIT_ATTACHED, 1)  # VACUUM's own
    connection.set_busy_timeout(0 if guest else int(limits.BUSY_SECONDS * 1000))
    return connection


def enforces_foreign_keys(connection: Connection) -> bool:
    """Return whether foreign keys are on."""
    return bool(connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, -1))


def enforce_foreign_keys(connection: Connection, enforced: bool) -> None:
    """Switch foreign keys on or off. Unlike the PRAGMA, this also works inside a transaction."""
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, int(enforced))


def viewed(connection: apsw.Connection) -> Connection:
    """The connection as this port, where both are needed."""
    return connection


def immutable(path: Path) -> tuple[str, int]:
    """Name and flags to open a whole database file by that nobody writes: no WAL, no lock."""
    return f"{path.absolute().as_uri()}?immutable=1", apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI


def overwrite(
    target: Connection, source: apsw.Connection, watch: Callable[[int], None], commits: Callable[[], object]
) -> None:
    """Makes one database what another is, in one commit, which SQLite's WAL hook is told of with the next statement.

    watch: told before each step how many pages are copied, may raise to end it; commits: called before the commit, of
    which SQLite's commit hook is not told. After an error `target` is as it was.
    """
    with target.backup("main", source, "main") as backup:
        backup.step(0)  # counts the pages
        while not backup.done:
            watch(backup.page_count - backup.remaining)
            if backup.remaining <= _OVERWRITE_PAGES:
                commits()
            backup.step(_OVERWRITE_PAGES)


def code_of(error: apsw.Error) -> int:
    """SQLite's extended result code; SQLITE_ERROR for what is APSW's own."""
    code: int = getattr(error, "extendedresult", apsw.SQLITE_ERROR)
    return code


def offset_of(error: apsw.Error) -> int:
    """Where in the statement's UTF-8 the error is, -1 if SQLite does not say."""
    offset: int = getattr(error, "error_offset", -1)
    return offset


_ATTEMPTS: Final = 3


_SECRET: Final = secrets.token_hex(8)
"""So nobody's text is the same as these."""
BEGIN: Final = f"BEGIN IMMEDIATE -- {_SECRET}"
COMMIT: Final = f"COMMIT -- {_SECRET}"
SAVEPOINT: Final = f"SAVEPOINT s_{_SECRET}"
RELEASE: Final = f"RELEASE s_{_SECRET}"
ROLLBACK_TO: Final = f"ROLLBACK TO s_{_SECRET}"
_PAGES: Final = f"PRAGMA page_count -- {_SECRET}"
_FREE_PAGES: Final = f"PRAGMA freelist_count -- {_SECRET}"
_SCHEMA: Final = f"SELECT 1 FROM sqlite_schema LIMIT 0 -- {_SECRET}"
_KEPT: Final = frozenset((BEGIN, COMMIT, SAVEPOINT, RELEASE, _PAGES, _FREE_PAGES, _SCHEMA))


class OwnStatements:
    """Runs the engine's own statements, which its authoriser lets pass, on its connection; errors are APSW's.

    Only texts with a secret are kept compiled: SQLite would run a user's identical text without asking the authoriser.
    """

    def __init__(self, connection: Connection, authorizer: Authorizer) -> None:
        self._connection, self._authorizer = connection, authorizer

    def once(self, sql: str) -> list[Row]:
        """The rows of the statement."""
        self._authorizer.own = True
        try:
            return list(self._connection.execute(sql, can_cache=sql in _KEPT))
        finally:
            self._authorizer.own = False

    def repeatable(self, sql: str) -> list[Row]:
        """`once`, for what may run twice: an `interrupt` that was meant for a query does not stop it."""
        for _ in range(_ATTEMPTS):
            try:
                return self.once(sql)
            except apsw.InterruptError:
                continue
        return self.once(sql)

    def read_schema(self) -> None:
        """Has SQLite read the schema if another connection has changed it, which it does not do for every PRAGMA."""
        self.repeatable(_SCHEMA)

    def number(self, sql: str) -> int:
        """The one integer that the statement gives."""
        value = self.repeatable(sql)[0][0]
        assert isinstance(value, int)
        return value

    def restore_settings(self) -> None:
        """Gives every setting that a PRAGMA may change its default."""
        for statement in DEFAULTS:
            self.repeatable(statement)


_WAL_HEADER: Final = 32
_FRAME_HEADER: Final = 24


class Size:
    """The size of one database, told without asking SQLite where that can be avoided.

    A writer notes its own commits; a reader looks whether another connection has committed.
    """

    def __init__(self, path: str, connection: Connection, own: OwnStatements, reader: bool) -> None:
        self._path, self._connection, self._own, self._reader = path, connection, own, reader
        self._wal: int | None = None
        self.page_bytes = own.number("PRAGMA page_size")
        self._pages = own.number(_PAGES)
        self._version = connection.data_version()

    def committed(self, frames: int) -> None:
        """Notes the size that the commit in the WAL's last frame, of so many, left: 1 us, a PRAGMA takes 10."""
        if self._wal is None:
            self._wal = os.open(f"{self._path}-wal", os.O_RDONLY | os.O_CLOEXEC)
        at = _WAL_HEADER + (frames - 1) * (_FRAME_HEADER + self.page_bytes) + 4
        self._pages = int.from_bytes(os.pread(self._wal, 4, at), "big")

    def bytes_now(self) -> int:
        """The size as this connection sees it."""
        if self._reader and self._connection.data_version() != self._version:
            with contextlib.suppress(
                apsw.Error
            ):  # the query is done and keeps its answer, with the older size
                self._pages = self._own.number(_PAGES)
                self._version = self._connection.data_version()
        return self._pages * self.page_bytes

    @property
    def known(self) -> int:
        """The same as of the last commit or query. Any thread may ask."""
        return self._pages * self.page_bytes

    def close(self) -> None:
        """Closes the WAL, of which it has read; again does nothing."""
        if self._wal is not None:
            os.close(self._wal)
            self._wal = None


_AS_EVER: Final = nullcontext()


class Dialects:
    """Whose rules hold on an engine's connection while a query runs: D1's for D1's queries, raylite's own for all else.

    The engine's own statements are among the latter.
    """

    def __init__(self, connection: Connection, authorizer: Authorizer, own: OwnStatements) -> None:
        self._connection, self._authorizer, self._own = connection, authorizer, own
        self._usual = {limit: connection.limit(limit) for limit in d1_rules.LIMITS}
        self._last = Dialect.RAYLITE

    def speaking(self, dialect: Dialect) -> AbstractContextManager[None]:
        """Within, a query of this dialect runs."""
        before, self._last = self._last, dialect
        return _AS_EVER if dialect is Dialect.RAYLITE else self._speaking_d1(before)

    @contextmanager
    def _speaking_d1(self, before: Dialect) -> Generator[None]:
        if before is not Dialect.D1:
            # Statements that are kept compiled were judged by other rules: SQLite compiles each again.
            self._connection.set_authorizer(self._authorizer)
        # SQLite applies its limits to a schema that it reads, too, and that may hold what only raylite's rules allow.
        self._own.read_schema()
        self._limit(d1_rules.LIMITS)
        self._authorizer.d1 = True
        try:
            yield
        finally:
            self._authorizer.d1 = False
            self._limit(self._usual)

    def lift(self, *, lifted: bool) -> None:
        """D1's limits are for the text of its queries. SQLite reads the schema anew while it changes that."""
        self._limit(self._usual if lifted else d1_rules.LIMITS)

    def _limit(self, given: dict[int, int]) -> None:
        for limit, value in given.items():
            self._connection.limit(limit, value)


class Measures:
    """What D1 tells of a statement: the size without free pages, and whether that, rows or the last rowid changed."""

    def __init__(self, connection: Connection, own: OwnStatements) -> None:
        self._connection, self._own = connection, own
        self._page_bytes = own.number("PRAGMA page_size")
        self._size = self._rowid = 0

    def restart(self) -> None:
        """A query begins: what was before counts as the state before its first statement."""
        self._size, self._rowid = self._bytes(), self._connection.last_insert_rowid()

    def take(self, changes: int, *, readonly: bool) -> tuple[int, bool]:
        """The size in bytes after a statement that changed so many rows, and whether it changed the database."""
        if readonly:
            return self._size, False
        size, rowid = self._bytes(), self._connection.last_insert_rowid()
        changed = changes != 0 or (size, rowid) != (self._size, self._rowid)
        self._size, self._rowid = size, rowid
        return size, changed

    def _bytes(self) -> int:
        return (self._own.number(_PAGES) - self._own.number(_FREE_PAGES)) * self._page_bytes
