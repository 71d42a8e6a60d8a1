"""The PEP 249 cursor, its rows and its parameters."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Self, cast

from raylite.policies import limits
from raylite.policies.query import Rows, Value
from raylite.policies.sql_tokens import TokenKind, first_word, main_keyword, tokens_of
from raylite.router.client.parameters import Bindable, values
from raylite.router.dbapi import errors

if TYPE_CHECKING:
    from raylite.router.dbapi.connection import Connection

Parameters = Sequence[Any] | Mapping[str, Any]
"""Values for `?`, or by name for `:name`, `@name` and `$name`."""
RowFactory = Callable[[Any, tuple[Value, ...]], Any]
Column = tuple[str, None, None, None, None, None, None]
_COUNTED: Final = frozenset(("INSERT", "UPDATE", "DELETE", "REPLACE", "WITH"))
_PLAIN: Final = frozenset((int, float, str, bytes, bool, type(None), bytearray, memoryview))


class Cursor:
    """A DB-API cursor, which runs statements and holds the result of the latest statement.

    The whole result arrives when the statement runs, so fetching rows sends no request. A cursor is an iterator over
    its rows, and a context manager that closes the cursor on exit. Use a cursor from one thread at a time.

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
        self._rows: list[tuple[Value, ...]] = []
        self._forget()
        if rows is not None:
            self._take(sql, rows, wrote=rows.meta.changed_db or not rows.columns)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[Row]:
        return self

    def __next__(self) -> Any:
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
        rows, wrote = self.connection.run_one(sql, parameters)
        self._take(sql, rows, wrote=wrote)
        return self

    def executemany(self, sql: str, parameters: Iterable[Parameters]) -> Self:
        """Run a write statement once for each set of parameters, and return this cursor.

        The parameter sets are sent in chunks of 100,000, and the output of `RETURNING` is discarded. After an error,
        the failed chunk is rolled back. If the call ran in a transaction that stays open, the earlier chunks remain in
        that transaction. With `autocommit=True` and no open transaction, all chunks are rolled back.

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
        count = self.arraysize if size is None else size
        return self._fetch(self._next + max(0, count))

    def fetchall(self) -> list[Any]:
        """Return a list of all remaining rows."""
        return self._fetch(None)

    def _fetch(self, end: int | None) -> list[Any]:
        found = self._left()[self._next : end]
        self._next += len(found)
        text, make = self.connection.text_factory, row_factory(self.row_factory)
        if text is not str:
            found = [
                tuple([text(one.encode()) if isinstance(one, str) else one for one in row]) for row in found
            ]
        return found if make is None else [make(self, row) for row in found]

    def close(self) -> None:
        """Close the cursor and release its rows. `description`, `rowcount` and `lastrowid` keep their values."""
        self._rows = []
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
        self._rows = []
        self._next = 0

    def _take(self, sql: str, rows: Rows, *, wrote: bool) -> None:
        self._rows = rows.rows
        if rows.columns:
            self.description = tuple((name, None, None, None, None, None, None) for name in rows.columns)
        if wrote and first_word(sql) in _COUNTED:
            self.rowcount = rows.meta.own_changes
        if wrote and main_keyword(sql) in ("INSERT", "REPLACE"):
            self.lastrowid = rows.meta.last_row_id

    def _left(self) -> list[tuple[Value, ...]]:
        self.connection.check_open()
        if self._closed:
            raise errors.ProgrammingError("cannot fetch rows, because the cursor is closed")
        return self._rows


class Row(Sequence[Value]):
    """A row whose values can be accessed by index or by case-insensitive column name, like `sqlite3.Row`.

    Example:
        ```python
        from raylite import dbapi

        connection = dbapi.connect("shop")
        connection.row_factory = dbapi.Row
        row = connection.execute("SELECT customer, qty FROM orders WHERE id = 1").fetchone()
        assert row["customer"] == row[0] == "ada"
        ```
    """

    __slots__ = ("_names", "_values")

    def __init__(self, cursor: Cursor, values_: tuple[Value, ...]) -> None:
        self._names = tuple(column[0] for column in cursor.description or ())
        self._values = values_

    def __getitem__(self, key: int | slice | str) -> Any:
        if not isinstance(key, str):
            return self._values[key]
        for name, value in zip(self._names, self._values, strict=True):
            if name.lower() == key.lower():
                return value
        raise IndexError("No item with that key")

    def __len__(self) -> int:
        return len(self._values)

    def __iter__(self) -> Iterator[Value]:
        return iter(self._values)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Row) and (self._names, self._values) == (other._names, other._values)

    def __hash__(self) -> int:
        return hash((self._names, self._values))

    def __repr__(self) -> str:
        return f"<row {dict(zip(self._names, self._values, strict=True))}>"

    def keys(self) -> list[str]:
        """Return the column names, in order."""
        return list(self._names)


def row_factory(wanted: Any) -> RowFactory | None:
    """The same, but `Row` for `sqlite3.Row`, which takes no cursor but its own."""
    return Row if wanted is sqlite3.Row else wanted


def bound(sql: str, parameters: object) -> tuple[Value, ...]:
    """The parameters as they travel; raises `ProgrammingError` if one is missing, or is nothing that SQLite has.

    What has a name in the text is found by that, if they are a mapping. Other types go through the adapters that were
    registered with `sqlite3`, which has some for dates.
    """
    if isinstance(parameters, Mapping):
        return bound("", _by_name(sql, cast("Mapping[str, Any]", parameters)))
    if isinstance(parameters, str | bytes) or not hasattr(parameters, "__getitem__"):
        kind = type(parameters).__name__
        raise errors.ProgrammingError(f"parameters are unsupported type: {kind}. Nothing was run")
    return values(
        [one if type(one) in _PLAIN else _adapted(one) for one in cast("Iterable[Any]", parameters)]
    )


def without_values(sql: str) -> list[None]:
    """Return a NULL for each parameter of the statement."""
    numbers: dict[str, int] = {}
    count = 0
    for _, text, _ in tokens_of(sql, TokenKind.PARAMETER):
        if text == "?":
            count += 1
        elif text.startswith("?"):
            count = max(count, min(int(text[1:10]), limits.PARAMETERS + 1))
        else:
            count = max(count, numbers.setdefault(text, count + 1))
    return [None] * count


def _by_name(sql: str, parameters: Mapping[str, Any]) -> list[Any]:
    """Return the values in the order in which their names first appear, which is how SQLite numbers them."""
    found: dict[str, Any] = {}
    for _, name, _ in tokens_of(sql, TokenKind.PARAMETER):
        if name.startswith("?"):
            raise errors.ProgrammingError(
                f"Binding {len(found) + 1} ('{name}') has no name, but you supplied a dictionary. Nothing was run"
            )
        if name not in found:
            try:
                found[name] = parameters[name[1:]]
            except KeyError:
                missing = f"You did not supply a value for binding parameter {name}. Nothing was run"
                raise errors.ProgrammingError(missing) from None
    return list(found.values())


def _adapted(value: Any) -> Bindable:
    with suppress(sqlite3.ProgrammingError):  # it is refused with its place
        value = sqlite3.adapt(value, sqlite3.PrepareProtocol)
    return cast("Bindable", value)
