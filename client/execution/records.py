"""The rows that iteration over a `Result` yields: tuples whose values can also be looked up by column name."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, ClassVar, Final

from raylite.protocol.query import Value

_RECORD_CLASS_CACHE_SIZE: Final = 256
"""The size of the cache of `Record` subclasses, which has one subclass for each list of column names."""


class Record(tuple[Value, ...]):
    """One row of a `Result`. It is a tuple, and `record["name"]` and `dict(record)` work too, as with `sqlite3.Row`.

    If several columns share a name, the name selects the last of them, as in `Result.results`.
    """

    __slots__ = ()
    _fields: ClassVar[tuple[str, ...]] = ()
    """The column names. pandas and other libraries look for this attribute of named tuples."""
    _index_by_column_name: ClassVar[dict[str, int]] = {}

    def __getitem__(self, key: Any) -> Any:
        return tuple.__getitem__(self, self._index_by_column_name[key] if isinstance(key, str) else key)

    def __reduce__(self) -> tuple[Callable[..., Record], tuple[object, ...]]:
        return _record, (self._fields, tuple(self))

    def keys(self) -> list[str]:
        """Return the column names, in order."""
        return list(self._fields)


@lru_cache(_RECORD_CLASS_CACHE_SIZE)
def record_class_for_columns(columns: tuple[str, ...]) -> type[Record]:
    """Return the cached `Record` subclass for result rows with these column names.

    The names are stored once in the class, so that a row takes no more memory than a tuple.
    """
    positions = {name: position for position, name in enumerate(columns)}
    return type(
        "Record", (Record,), {"__slots__": (), "_fields": columns, "_index_by_column_name": positions}
    )


def _record(columns: tuple[str, ...], values: tuple[Value, ...]) -> Record:
    return record_class_for_columns(columns)(values)
