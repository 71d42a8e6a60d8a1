"""Convert Arrow data and pandas data frames to batches of SQLite values."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute

from raylite.policies import limits
from raylite.policies.errors import ParameterError
from raylite.router.tables.batches import EXACT_INTEGER, INTEGERS, PLAIN_TYPES, Batch, Kinds, Values
from raylite.router.tables.options import shown
from raylite.router.tables.target import check_column_names

if TYPE_CHECKING:
    import pandas as pd

compute: Any = (
    pyarrow.compute
)  # its functions are generated, and their stubs accept few of the types that they do

_LEAST_ROWS: Final = 16
_REAL_DIGITS: Final = 15
_INTEGER_DIGITS: Final = 18
_PER_SECOND: Final = {"s": 1.0, "ms": 1e3, "us": 1e6, "ns": 1e9}
_TRAILING_ZEROS: Final = r"(\.\d*[1-9])0+$|\.0+$"


def rows_at_a_time(rows: int, columns: int, size_bytes: int) -> int:
    """Return how many rows of such data to convert at a time."""
    by_size = limits.LOAD_CHUNK_BYTES * rows // max(1, size_bytes)
    return max(_LEAST_ROWS, min(limits.LOAD_CHUNK_VALUES // max(1, columns), by_size))


def from_arrow(data: pa.RecordBatch | pa.Table) -> Iterator[Batch]:
    """Yield the rows in batches of bounded size, and at least one batch."""
    names = data.schema.names
    check_column_names(names)
    step = rows_at_a_time(data.num_rows, len(names), data.nbytes)
    for start in range(0, max(1, data.num_rows), step):
        columns = data.slice(start, step).columns
        yield {name: _converted(name, column) for name, column in zip(names, columns, strict=True)}


def from_schema(schema: pa.Schema) -> Iterator[Batch]:
    """Yield a batch without rows. `Schema.empty_table` would import pandas, which takes tens of megabytes."""
    return from_arrow(pa.RecordBatch.from_arrays([pa.nulls(0, one.type) for one in schema], schema=schema))


def from_pandas(frame: pd.DataFrame) -> Iterator[Batch]:
    """Yield the rows in batches of bounded size, and at least one batch. Named index levels become columns."""
    levels = [
        at for at, name in enumerate(frame.index.names) if name is not None and name not in frame.columns
    ]
    names = [str(frame.index.names[at]) for at in levels] + [_label(one) for one in frame.columns]
    check_column_names(names)
    sample = frame.iloc[:100]
    step = rows_at_a_time(len(sample), len(names), int(sample.memory_usage(deep=True).sum()))
    for start in range(0, max(1, len(frame)), step):
        part = frame.iloc[start : start + step]
        columns = [part.index.get_level_values(at).to_series() for at in levels]
        columns += [column for _, column in part.items()]
        yield {name: _from_series(name, column) for name, column in zip(names, columns, strict=True)}


def _label(name: object) -> str:
    return "_".join(str(one) for one in name if one != "") if isinstance(name, tuple) else str(name)


def _from_series(name: str, series: pd.Series[Any]) -> Values:
    if series.dtype == object:  # Arrow refuses a mix of types, or converts it silently; SQLite can keep it
        values = series.where(series.notna(), None).tolist()
        types = set(map(type, values))
        if types <= PLAIN_TYPES and all(one in INTEGERS for one in values if type(one) is int):
            return Values.of(values)
        if types <= {dict, list, type(None)}:
            return _as_json(name, values)
        groups = _positions_by_type(values)
        if len(groups) > 1:
            kinds = Kinds.NONE
            for positions in groups:
                part = _from_series(name, series.iloc[positions])
                kinds |= part.kinds
                for at, value in zip(positions, part.values, strict=True):
                    values[at] = value
            return Values(kinds, values)
    try:
        return _converted(name, pa.array(series, from_pandas=True))
    except (pa.ArrowException, OverflowError, TypeError) as error:
        raise _unconvertible(name, error) from error


def _positions_by_type(values: list[Any]) -> list[list[int]]:
    """Group the values other than None. Times with a zone and times without one count as two types."""
    groups: dict[tuple[type, bool], list[int]] = {}
    for at, value in enumerate(values):
        if value is not None:
            groups.setdefault((type(value), getattr(value, "tzinfo", None) is None), []).append(at)
    return list(groups.values())


def _converted(name: str, column: Any) -> Values:
    try:
        return _convert(name, column)
    except (pa.ArrowException, UnicodeDecodeError, OverflowError) as error:
        raise _unconvertible(name, error) from error


def _convert(name: str, column: Any) -> Values:  # noqa: PLR0912 - one branch for each family of types
    kind = column.type
    if isinstance(kind, pa.BaseExtensionType):
        if kind.extension_name == "arrow.uuid":
            return Values(Kinds.TEXT, [None if one is None else str(one) for one in column.to_pylist()])
        if len(getattr(kind, "shape", ())) == 1 and _is_vector(kind.storage_type):
            return _convert(name, column.cast(kind.storage_type))
        if pa.types.is_nested(kind.storage_type):  # a tensor, for example
            return _as_json(name, column.to_pylist())
        if kind.extension_name.startswith("arrow."):
            return _convert(name, column.cast(kind.storage_type))
    elif pa.types.is_dictionary(kind):
        return _convert(name, column.cast(kind.value_type))
    elif pa.types.is_null(kind):
        return Values(Kinds.NONE, [None] * len(column))
    elif pa.types.is_integer(kind) or pa.types.is_boolean(kind):
        return integers(column.cast(pa.int64()))
    elif pa.types.is_floating(kind):
        return Values(Kinds.REAL, column.cast(pa.float64()).to_pylist())
    elif kind in (pa.string(), pa.large_string(), pa.string_view()):
        return Values(Kinds.TEXT, column.to_pylist())
    elif kind in (pa.binary(), pa.large_binary(), pa.binary_view()) or pa.types.is_fixed_size_binary(kind):
        return Values(Kinds.BLOB, column.to_pylist())
    elif pa.types.is_decimal(kind):
        return _convert(name, _from_decimal(column))
    elif pa.types.is_duration(kind):
        ticks = column.cast(pa.int64()).cast(pa.float64(), safe=False)
        return _convert(name, compute.divide(ticks, _PER_SECOND[kind.unit]))
    elif pa.types.is_date(kind) or pa.types.is_time(kind) or pa.types.is_timestamp(kind):
        return _convert(name, _from_time(column))
    elif _is_vector(kind):
        return Values(Kinds.BLOB, [_packed(one.values) for one in column])
    elif pa.types.is_nested(kind):
        return _as_json(name, column.to_pylist(maps_as_pydicts="strict"))
    raise _unconvertible(name, f"SQLite has no equivalent of {kind}")


def _is_vector(kind: Any) -> bool:
    is_list = pa.types.is_list(kind) or pa.types.is_large_list(kind) or pa.types.is_fixed_size_list(kind)
    return is_list and kind.value_type == pa.float32()


def _packed(elements: Any) -> bytes | None:
    """Return the blob that `bind` makes of the same float32 array. A missing element becomes NaN."""
    return None if elements is None else elements.to_numpy(zero_copy_only=False).tobytes()


def integers(column: Any) -> Values:
    """Convert an array of 64-bit integers."""
    is_large = any(abs(one or 0) > EXACT_INTEGER for one in compute.min_max(column).as_py().values())
    return Values(Kinds.INTEGER | Kinds.LARGE if is_large else Kinds.INTEGER, column.to_pylist())


def _from_decimal(column: Any) -> Any:
    """Return a number if that keeps all digits that the type can have, and otherwise text."""
    if column.type.scale == 0 and column.type.precision <= _INTEGER_DIGITS:
        return column.cast(pa.int64())
    text = column.cast(pa.string())  # Arrow's direct cast to a double can be off by one bit
    return text.cast(pa.float64()) if column.type.precision <= _REAL_DIGITS else text


def _from_time(column: Any) -> Any:
    """Return text that SQLite's date functions understand. A time with a zone is given in UTC."""
    has_zone = pa.types.is_timestamp(column.type) and column.type.tz is not None
    if has_zone:
        column = column.cast(pa.timestamp(column.type.unit))
    text = compute.replace_substring_regex(column.cast(pa.string()), _TRAILING_ZEROS, r"\1")
    return compute.binary_join_element_wise(text, "+00:00", "") if has_zone else text


def _as_json(name: str, values: list[Any]) -> Values:
    try:
        return Values(Kinds.TEXT, [None if one is None else _JSON.encode(one).decode() for one in values])
    except (TypeError, UnicodeError, RecursionError) as error:
        raise _unconvertible(name, error) from error


def _plain(value: Any) -> object:
    """Convert NumPy values and pandas timestamps, which msgspec does not know."""
    for method in ("tolist", "isoformat"):
        if hasattr(value, method):
            return getattr(value, method)()
    raise TypeError(f"JSON has no equivalent of {type(value).__name__}")


_JSON: Final = msgspec.json.Encoder(enc_hook=_plain, decimal_format="number")


def _unconvertible(name: str, reason: object) -> ParameterError:
    return ParameterError(
        f"column {shown(name)} cannot be stored in SQLite: {shown(str(reason))}",
        "Convert the column to 64-bit integers, floats, text or bytes first.",
    )
