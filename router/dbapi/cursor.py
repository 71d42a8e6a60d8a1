"""The DB-API cursor."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final, Self, cast

from raylite.policies.query import Rows
from raylite.policies.sql.tokens import first_word, main_keyword
from raylite.router.dbapi import errors
from raylite.router.dbapi.parameters import Parameters
from raylite.router.dbapi.row import row_factory
from raylite.router.execution.cursors import Batch, LaterBatches
from raylite.router.execution.json_encoding import NotJson

if TYPE_CHECKING:
    from raylite.router.dbapi.connection import Connection

Column = tuple[str, None, None, None, None, None, None]
_COUNTED: Final = frozenset(("INSERT", "UPDATE", "DELETE", "REPLACE", "WITH"))


class Cursor(NotJson):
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
        "_closed",
        "_is_raw",
        "_later",
        "_next",
        "_rows",
        "arraysize",
        "connection",
        "description",
        "lastrowid",
        "row_factory",
        "rowcount",
    )

    def __init__(self, connection: Connection, sql: str = "", rows: Rows | None = None) -> None:
        self.connection, self.row_factory = connection, connection.row_factory
        self.arraysize, self.lastrowid = 1, cast("int | None", None)
        self._closed = False
        self._rows: Batch = []
        self._next: int = 0
        self._later: LaterBatches | None = None
        self._forget()
        if rows is not None:
            self._take(sql, rows, wrote=rows.meta.changed_db or not rows.columns)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        connection, index = self.connection, self._next
        if (
            index < len(self._rows)
            and not (self.row_factory or self._is_raw)
            and connection.text_factory is str
        ):
            connection.check_open()  # the usual case needs no list and no conversion
            if self._later is not None:
                self._later.note_use()
            self._next = index + 1
            return self._rows[index]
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
        self._begin()
        rows, wrote, self._later = self.connection.run_one(sql, parameters)
        self._take(sql, rows, wrote=wrote)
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
        self._begin()
        self.rowcount = self.connection.run_many(sql, parameters)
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
        self._begin()
        self.connection.run_script(sql)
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
        return self._fetch(max(0, self.arraysize if size is None else size))

    def fetchall(self) -> list[Any]:
        """Return a list of all remaining rows."""
        return self._fetch(None)

    def _fetch(self, count: int | None) -> list[Any]:
        self.connection.check_open()
        if self._closed:
            raise errors.ProgrammingError("cannot fetch rows, because the cursor is closed")
        if self._later is not None:
            self._buffer(count)
        found = self._rows[self._next : None if count is None else self._next + count]
        self._next += len(found)
        text, make = self.connection.text_factory, row_factory(self.row_factory)
        if text is not str or self._is_raw:
            found = _with_text(found, text, "latin-1" if self._is_raw else "utf-8")
        return found if make is None else [make(self, row) for row in found]

    def _buffer(self, count: int | None) -> None:
        """Fetch batches until `count` unread rows are in memory, or all rows for None."""
        while self._later is not None and (count is None or len(self._rows) - self._next < count):
            del self._rows[: self._next]
            self._next = 0
            try:
                self._rows += self.connection.next_batch(self._later)
            except BaseException:  # after an interrupt, the batch may be lost, so later fetches must fail
                self._later.close()
                raise
            if self._later.is_complete:
                self._later = None
        if self._later is not None:
            self._later.note_use()

    def close(self) -> None:
        """Close the cursor and release its rows. `description`, `rowcount` and `lastrowid` keep their values."""
        self._release()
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

    def _begin(self) -> None:
        if self._closed:
            raise errors.ProgrammingError("the cursor is closed. Nothing was run. Create a new cursor")
        self._forget()

    def _forget(self) -> None:
        self.description: tuple[Column, ...] | None = None
        self.rowcount = -1
        self._is_raw = self.connection.text_factory is not str  # the connection then asks for `raw_text`
        self._release()

    def _release(self) -> None:
        if self._later is not None:
            self._later.close()
        self._rows, self._next, self._later = [], 0, None

    def _take(self, sql: str, rows: Rows, *, wrote: bool) -> None:
        self._rows = rows.rows
        if rows.columns:
            self.description = tuple((name, None, None, None, None, None, None) for name in rows.columns)
        if wrote and first_word(sql) in _COUNTED:
            self.rowcount = rows.meta.own_changes
        if wrote and main_keyword(sql) in ("INSERT", "REPLACE"):
            self.lastrowid = rows.meta.last_row_id


def _with_text(rows: Batch, factory: Callable[[bytes], Any], encoding: str) -> Batch:
    """Apply a `text_factory`. `encoding` turns a value as it arrived into the bytes that the database holds."""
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
