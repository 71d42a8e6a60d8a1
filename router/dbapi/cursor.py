"""A cursor of PEP 249, its rows and parameters. Rows come whole with the answer, so fetching asks nobody."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Self, cast

from raylite.policies.query import Rows, Statement, Value
from raylite.router.client.statements import Bindable, values
from raylite.router.dbapi import errors

if TYPE_CHECKING:
    from raylite.router.dbapi.connection import Connection

Parameters = Sequence[Any] | Mapping[str, Any]
"""Values for `?`, or by name for `:name`, `@name` and `$name`."""
RowFactory = Callable[[Any, tuple[Value, ...]], Any]
Column = tuple[str, None, None, None, None, None, None]
GAP: Final = r"(?>(?:[\s;\ufeff]|--[^\n]*(?:\n|$)|/\*(?>(?:[^*]|\*(?!/))*)(?:\*/|$))*)"
"""What stands between the words of a statement."""
_FIRST: Final = re.compile(rf"{GAP}(\w*)")
_COUNTED: Final = frozenset(("INSERT", "UPDATE", "DELETE", "REPLACE", "WITH"))
_QUOTED: Final = re.compile(
    r"""--[^\n]*|/\*.*?\*/|'[^']*'|"[^"]*"|`[^`]*`|\[[^]]*\]""", re.DOTALL
)  # a doubled quote inside ends one of these and begins the next
_PARAMETER: Final = re.compile(rf"{_QUOTED.pattern}|(?P<name>[:@$]\w+)|(?P<mark>\?\d*)", re.DOTALL)
_LIKE: Final = re.compile(
    rf"""{_QUOTED.pattern}|(?P<mark>\?\d*)|\b(?P<like>LIKE)\b(?P<begin>\s*(?:(?:lower|upper)\s*\(\s*)?)
    (?:(?P<pattern>\?(?!\d))|(?P<text>'(?:[^']|'')*'))?(?P<end>\s*\))?(?:\s*ESCAPE\s*'(?P<escape>.)')?
    (?P<more>\s*(?:\|\||ESCAPE\b))?""",
    re.DOTALL | re.IGNORECASE | re.VERBOSE,
)
_PLAIN: Final = frozenset((int, float, str, bytes, bool, type(None), bytearray, memoryview))
_INSERT: Final = re.compile(
    r"\s*(?:WITH\b.*\b)?(?:INSERT|REPLACE)(?:\s+OR\s+\w+)?\s+INTO\b", re.IGNORECASE | re.DOTALL
)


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
        if wrote and _INSERT.match(_QUOTED.sub(" ", sql)):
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


def first_word(sql: str) -> str:
    """The statement's first word, in capitals."""
    found = _FIRST.match(sql)
    return found[1].upper() if found else ""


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
    """NULL for each of its parameters."""
    found = [
        one["name"] or number
        for number, one in enumerate(_PARAMETER.finditer(sql))
        if one["name"] or one["mark"]
    ]
    return [None] * len({*found})


def _by_name(sql: str, parameters: Mapping[str, Any]) -> list[Any]:
    """In the order in which SQLite numbers them: that of each name's first place."""
    found: dict[str, Any] = {}
    for one in _PARAMETER.finditer(sql):
        if one["mark"] is not None:
            raise errors.ProgrammingError(
                f"Binding {len(found) + 1} ('{one[0]}') has no name, but you supplied a dictionary. Nothing was run"
            )
        if one["name"] is not None and one["name"] not in found:
            try:
                found[one["name"]] = parameters[one["name"][1:]]
            except KeyError:
                missing = f"You did not supply a value for binding parameter {one[0]}. Nothing was run"
                raise errors.ProgrammingError(missing) from None
    return list(found.values())


def _adapted(value: Any) -> Bindable:
    with suppress(sqlite3.ProgrammingError):  # it is refused with its place
        value = sqlite3.adapt(value, sqlite3.PrepareProtocol)
    return cast("Bindable", value)


def matching_case(statement: Statement) -> Statement:
    """The statement with GLOB for each LIKE, which thereby matches case; raises `NotSupportedError` if that cannot be.

    A pattern has to be a parameter or a text, or `lower` or `upper` of one.
    """
    if "LIKE" not in statement.sql.upper():
        return statement
    values_, at = [*statement.params], 0

    def replace(found: re.Match[str]) -> str:
        nonlocal at
        if found["mark"] and not statement.rows:
            at += 1
        if not found["like"]:
            return found[0]
        is_known = found["text"] or (found["pattern"] and at < len(values_))
        if found["more"] or not is_known or re.search(r"\?\d", _QUOTED.sub(" ", statement.sql)):
            raise errors.NotSupportedError(
                "with PRAGMA case_sensitive_like, a LIKE pattern must be a string literal or a single ? parameter, "
                "and the statement cannot use numbered parameters. Nothing was run"
            )
        if found["pattern"]:
            value = values_[at]
            values_[at] = None if value is None else _glob(str(value), found["escape"])
            at += 1
        pattern = found["pattern"] or _glob(found["text"], found["escape"])
        return f"GLOB{found['begin']}{pattern}{found['end'] or ''}"

    sql = _LIKE.sub(replace, statement.sql)
    return Statement(sql, tuple(values_), statement.rows)


def _glob(pattern: str, escape: str | None) -> str:
    """What GLOB takes for this pattern of LIKE."""
    made, characters = "", iter(pattern)
    for one in characters:
        literal = next(characters, "") if one == escape else one
        made += {"%": "*", "_": "?"}.get(one) or (f"[{literal}]" if literal in ("*", "?", "[") else literal)
    return made
