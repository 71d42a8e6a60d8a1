"""Converts a result to a pandas data frame or an Arrow table. No conversion rounds a value."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Final

from raylite.protocol.errors.extras import require_extra
from raylite.protocol.query import Value

if TYPE_CHECKING:
    import pandas
    import pyarrow

_MAX_EXACT_FLOAT_INTEGER: Final = 1 << 53
"""A float64 represents every integer up to this magnitude."""
_SQLITE_TYPE_NAMES: Final[dict[type, str]] = {int: "INTEGER", float: "REAL", str: "TEXT", bytes: "BLOB"}


def to_pandas(names: Sequence[str], rows: Sequence[Sequence[Value]]) -> pandas.DataFrame:
    """Convert a result's columns and rows to a pandas data frame. See `Result.to_pandas`."""
    require_extra("`to_pandas`", "pandas", "pandas")
    library = import_module("pandas")
    series = {}
    for position, values in enumerate(_transpose_to_columns(names, rows)):
        kind = _lossless_column_type(values)
        dtypes = {int: "Int64" if None in values else "int64", float: "float64", str: None}
        series[position] = library.Series(values, dtype=dtypes.get(kind, object))
    frame: pandas.DataFrame = library.DataFrame(series).set_axis(list(names), axis="columns")
    return frame


def to_arrow(names: Sequence[str], rows: Sequence[Sequence[Value]]) -> pyarrow.Table:
    """Convert a result's columns and rows to an Arrow table. See `Result.to_arrow`."""
    require_extra("`to_arrow`", "files", "pyarrow")
    library = import_module("pyarrow")
    types = {
        int: library.int64(),
        float: library.float64(),
        str: library.string(),
        bytes: library.binary(),
        type(None): library.null(),
    }
    arrays = []
    for name, values in zip(names, _transpose_to_columns(names, rows), strict=True):
        kind = _lossless_column_type(values)
        if kind is object:
            found = " and ".join(sorted(_SQLITE_TYPE_NAMES[one] for one in _non_null_types(values)))
            raise TypeError(
                f"Column {name!r} has {found} values, which no Arrow type can hold exactly. "
                "Use CAST in the query to give the column one type."
            )
        arrays.append(library.array(values, types[kind]))
    table: pyarrow.Table = library.Table.from_arrays(arrays, list(names))
    return table


def _transpose_to_columns(names: Sequence[str], rows: Sequence[Sequence[Value]]) -> list[list[Value]]:
    return [[row[position] for row in rows] for position in range(len(names))]


def _non_null_types(values: list[Value]) -> set[type]:
    return set(map(type, values)) - {type(None)}


def _lossless_column_type(values: list[Value]) -> type:
    """Return the Python type that can hold all non-NULL values of a column without loss.

    Return `NoneType` if there are no such values, and `object` if no single type can hold them.
    """
    types = _non_null_types(values)
    if types == {int, float} and all(
        abs(one) <= _MAX_EXACT_FLOAT_INTEGER for one in values if isinstance(one, int)
    ):
        return float
    return object if len(types) > 1 else next(iter(types), type(None))
