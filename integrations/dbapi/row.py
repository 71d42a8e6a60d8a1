"""The rows that a DB-API cursor can return instead of tuples."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

from raylite.protocol.query import Value

RowFactory = Callable[[Any, tuple[Value, ...]], Any]


class _CursorWithDescription(Protocol):
    """The interface that `Row` needs from a cursor: its column descriptions."""

    @property
    def description(self) -> Sequence[Sequence[Any]] | None: ...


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

    def __init__(self, cursor: _CursorWithDescription, values_: tuple[Value, ...]) -> None:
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
    """Return the given row factory, but replace `sqlite3.Row` with raylite's `Row`.

    `sqlite3.Row` accepts only the cursors of `sqlite3`.
    """
    return Row if wanted is sqlite3.Row else wanted
