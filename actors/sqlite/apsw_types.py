"""Protocols for the parts of APSW that raylite uses. APSW's own stubs do not pass strict type checking.

Each method is APSW's method of the same name: https://rogerbinns.github.io/apsw/connection.html
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import apsw

from raylite.protocol.query import Value

Row = tuple[Value, ...]
ExecTraceCallback = Callable[[apsw.Cursor, str, object], bool]
"""Called with the cursor, SQL and bindings of a compiled statement before it runs. Returning False aborts it."""


class Cursor(Protocol):
    """A cursor. Iteration yields the rows of every statement in the SQL text."""

    def execute(
        self, statements: str, bindings: Sequence[Value] | None = None, *, can_cache: bool = True
    ) -> Cursor:
        """Run SQL until it produces a row or finishes."""

    def executemany(self, statements: str, sequenceofbindings: Iterable[Sequence[Value]]) -> Cursor:
        """Run SQL once for each sequence of bindings, in order."""

    def __iter__(self) -> Iterator[Row]: ...

    def set_exec_trace(self, callable: ExecTraceCallback | None) -> None:
        """Set the callback that runs before each statement."""

    def close(self, force: bool = False) -> None:
        """Reset the current statement. In autocommit mode, this commits what the statement wrote."""


class Connection(Protocol):
    """The parts of `apsw.Connection` that raylite uses.

    `system_errno` is the operating system's code for the last I/O error.
    """

    in_transaction: bool
    system_errno: int
    authorizer: apsw.Authorizer | None

    def cursor(self) -> Cursor:
        """Return a new cursor."""

    def execute(
        self, statements: str, bindings: Sequence[Value] | None = None, *, can_cache: bool = True
    ) -> Cursor:
        """Run SQL on a new cursor, and return that cursor."""

    def read(self, schema: str, which: int, offset: int, amount: int) -> tuple[bool, bytes]:
        """Read `amount` bytes at `offset` from the database file if `which` is 0, or from its WAL if it is 1.

        Return whether the whole range exists, and the bytes, padded with zeros if it does not.
        """

    def file_control(self, dbname: str, op: int, pointer: int) -> bool:
        """Run a SQLITE_FCNTL_* operation on the database file. `pointer` is the address of its argument."""

    def release_memory(self) -> None:
        """Free the cached pages that are not in use."""

    def backup(
        self, databasename: str, sourceconnection: apsw.Connection, sourcedatabasename: str
    ) -> apsw.Backup:
        """Start an incremental copy of another database over this one, as one transaction."""

    def interrupt(self) -> None:
        """Make the running statement fail at its next step. Thread-safe."""

    def changes(self) -> int:
        """Return the rows changed by the last INSERT, UPDATE or DELETE, excluding triggers and cascades."""

    def total_changes(self) -> int:
        """Return the rows changed since the connection was opened."""

    def last_insert_rowid(self) -> int:
        """Return the rowid of the last INSERT."""

    def set_last_insert_rowid(self, rowid: int) -> None:
        """Set the value that `last_insert_rowid` returns."""

    def status(self, op: int, reset: bool = False) -> tuple[int, int]:
        """Return the current and the highest value of a SQLITE_DBSTATUS_* counter."""

    def txn_state(self) -> int:
        """Return the SQLITE_TXN_* constant for the kind of transaction that is open."""

    def data_version(self) -> int:
        """Return a number that changes when this connection sees a new state of the database."""

    def trace_v2(
        self, mask: int, callback: Callable[[dict[str, Mapping[str, int]]], None] | None = None
    ) -> None:
        """Set the callback for SQLite's trace events."""

    def set_progress_handler(self, callable: Callable[[], bool] | None, nsteps: int = 100) -> None:
        """Set a callback that runs every `nsteps` steps. Returning True interrupts the statement."""

    def set_authorizer(self, callable: apsw.Authorizer | None) -> None:
        """Set the callback that authorizes a statement's actions during compilation."""

    def set_commit_hook(self, callable: Callable[[], bool] | None, *, id: object = None) -> None:
        """Set a callback that runs before each commit. Returning True rolls back. Each `id` has its own callback."""

    def preupdate_hook(self, callback: Callable[[apsw.PreUpdate], None] | None) -> None:
        """Set a callback that runs before each change of a row."""

    def set_wal_hook(self, callable: Callable[[apsw.Connection, str, int], int] | None) -> None:
        """Set a callback that receives the database name and the WAL's frame count after each commit."""

    def create_scalar_function(
        self, name: str, callable: Callable[..., Any] | None, numargs: int = -1, *, flags: int = 0
    ) -> None:
        """Register a scalar function. `flags` takes SQLITE_DETERMINISTIC and similar flags."""

    def create_aggregate_function(
        self, name: str, factory: Callable[[], Any] | None, numargs: int = -1
    ) -> None:
        """Register an aggregate function."""

    def create_module(self, name: str, datasource: None) -> None:
        """Remove a virtual table module by registering None under its name."""

    def load_extension(self, filename: str) -> None:
        """Load a shared library as a SQLite extension."""

    def set_busy_timeout(self, milliseconds: int) -> None:
        """Set how long to wait for a lock."""

    def config(self, op: int, *args: int) -> int:
        """Set a SQLITE_DBCONFIG_* option."""

    def limit(self, id: int, newval: int = -1) -> int:
        """Set a SQLITE_LIMIT_* limit and return its previous value."""

    def wal_checkpoint(
        self, dbname: str | None = None, mode: int = apsw.SQLITE_CHECKPOINT_PASSIVE
    ) -> tuple[int, int]:
        """Run a checkpoint. Return the frames in the WAL and the frames copied, or (-1, -1) if no WAL is open."""

    def close(self, force: bool = False) -> None:
        """Close the connection."""


def cast_to_typed_connection(connection: apsw.Connection) -> Connection:
    """Return an APSW connection typed as `Connection`."""
    return connection
