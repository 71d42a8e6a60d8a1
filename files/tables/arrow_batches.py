"""Convert Arrow data and pandas data frames to batches of SQLite values."""

from __future__ import annotations

import datetime as dt
import itertools
import re
from collections.abc import Iterable, Iterator
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute

from raylite.files.tables.arrow_nested import nested_to_python
from raylite.files.tables.arrow_sizes import (
    PLAIN_TYPE_BY_ARROW_VIEW_TYPE,
    leaf_arrays,
    rows_per_batch,
    split_into_size_limited_slices,
)
from raylite.files.tables.batches import (
    INT64_RANGE,
    MAX_INTEGER_EXACT_AS_REAL,
    SQLITE_VALUE_TYPES,
    ColumnBatch,
    ColumnValues,
    ValueKinds,
)
from raylite.files.tables.conversion import refuse_nan
from raylite.files.tables.notation import MAX_EXACT_REAL_DIGITS
from raylite.files.tables.options import (
    TableLoadOptions,
    TargetColumnType,
    column_type_option_hint,
    quote_for_message,
)
from raylite.files.tables.saved_index import SavedPandasIndex, name_index_column
from raylite.files.tables.target import TargetTable, check_column_names
from raylite.protocol.errors import ParameterError

if TYPE_CHECKING:
    import pandas as pd

# Its functions are generated, and their stubs accept few of the types that they do.
arrow_compute: Any = pyarrow.compute

_MAX_EXACT_INTEGER_DIGITS: Final = 18
_TIME_UNITS_PER_SECOND: Final = {"s": 1.0, "ms": 1e3, "us": 1e6, "ns": 1e9}
_TRAILING_ZEROS_PATTERN: Final = r"(\.\d*[1-9])0+$|\.0+$"
_JSON_NUMBER_ARRAY_PATTERN: Final = re.compile(r"\[[-+.,\denul]+\]")


class ArrowToSqliteConverter:
    """Converts Arrow data or a pandas data frame to batches of SQLite values, for loading into a table.

    Attributes:
        user_notes: Messages for the user about how each column was stored, as the keys of a dict.
    """

    def __init__(self, target: TargetTable, options: TableLoadOptions) -> None:
        self._target = target
        self.load_options = options
        self.user_notes: dict[str, str] = {}

    def batches_from_arrow_stream(
        self, schema: pa.Schema, parts: Iterable[pa.RecordBatch | pa.Table], rows: int | None
    ) -> Iterator[ColumnBatch]:
        """Convert Arrow record batches to size-limited batches of SQLite values, and yield at least one.

        `rows` is the length of the whole source, if known.
        """
        check_column_names(schema.names)
        index = SavedPandasIndex(schema, rows, self._target, option=self.load_options.index)
        kept = [one for one in schema.names if not index.drops(one)]
        for field in map(schema.field, kept):
            if _has_periods(field):
                raise _unconvertible_column_error(field.name, "SQLite has no equivalent of pandas' periods")
        # `Schema.empty_table` would import pandas, which takes tens of megabytes.
        empty = pa.RecordBatch.from_arrays([pa.nulls(0, one.type) for one in schema], schema=schema)
        yield from index.name_index_columns(
            batch
            for data in itertools.chain([empty], parts)
            for batch in batches_from_arrow(data.select(kept), self)
        )

    def batches_from_pandas(self, frame: pd.DataFrame) -> Iterator[ColumnBatch]:
        """Convert a data frame to size-limited batches of SQLite values, and yield at least one.

        The levels of the index become columns, unless it only numbers the rows.
        """
        labels = [_pandas_label_to_column_name(one) for one in frame.columns]
        is_row_number = frame.index.name is None and frame.index.dtype.kind in "iu"
        is_wanted = not is_row_number if self.load_options.index is None else self.load_options.index
        levels = [
            at
            for at, name in enumerate(frame.index.names if is_wanted else ())
            if name is None
            or not (
                name in frame.columns and frame.index.get_level_values(at).equals(frame.set_index(name).index)
            )
        ]
        names = [
            name_index_column(frame.index.names[at], at, frame.index.nlevels, labels, self._target)
            for at in levels
        ]
        names += labels
        check_column_names(names)
        sample = frame.iloc[:100]
        step = rows_per_batch(
            len(sample), len(names), sum(_series_size_bytes(one) for _, one in sample.items())
        )
        for start in range(0, max(1, len(frame)), step):
            part = frame.iloc[start : start + step]
            columns = [part.index.get_level_values(at).to_series() for at in levels]
            columns += [column for _, column in part.items()]
            yield {
                name: self._convert_pandas_series(name, one) for name, one in zip(names, columns, strict=True)
            }

    def add_user_note(self, column: str, text: str) -> None:
        """Record a message about a column, to show to the user after the load.

        `text` continues a sentence that starts with the column's name.
        """
        note = f"Column {quote_for_message(column)} {text}"
        self.user_notes[note] = note

    def _convert_pandas_series(self, name: str, series: pd.Series[Any]) -> ColumnValues:
        categories = series.cat.categories if series.dtype == "category" else None
        if categories is not None and categories.dtype == object and categories.inferred_type != "string":
            series = series.astype(object)
        # Arrow refuses a mix of types, or converts it silently; SQLite can keep it.
        if series.dtype == object:
            values = series.where(series.notna(), None).tolist()
            types = set(map(type, values))
            if types <= SQLITE_VALUE_TYPES and all(one in INT64_RANGE for one in values if type(one) is int):
                return ColumnValues.from_values(values)
            if all(one is None or _is_collection_of_objects(one) for one in values):
                return self._convert_to_json_text(name, values)
            groups = _group_row_indexes_by_value_type(values)
            if len(groups) > 1:
                kinds = ValueKinds.NONE
                for positions in groups:
                    part = self._convert_pandas_series(name, series.iloc[positions])
                    kinds |= part.value_kinds
                    for at, value in zip(positions, part.values, strict=True):
                        values[at] = value
                return ColumnValues(kinds, values)
            first = values[groups[0][0]]
            if isinstance(first, dt.time) and first.tzinfo is not None:  # Arrow would drop the zone
                return ColumnValues(
                    ValueKinds.TEXT, [one and _zoned_time_to_text(name, one) for one in values]
                )
            if hasattr(first, "unit"):  # Arrow would drop the nanoseconds of a Timestamp or Timedelta
                series = series.infer_objects()
        try:
            return self.convert_column(name, pa.array(series, from_pandas=True))
        except (pa.ArrowException, OverflowError, TypeError) as error:
            raise _unconvertible_column_error(name, error) from error

    def convert_column(self, name: str, column: Any) -> ColumnValues:
        """Convert one Arrow array to a column of SQLite values.

        Raise `ParameterError` if SQLite cannot store its values.
        """
        try:
            return self._convert_by_arrow_type(name, column)
        except ParameterError:
            raise
        except (pa.ArrowException, ValueError, OverflowError) as error:
            raise _unconvertible_column_error(name, error) from error
        except KeyError as error:
            raise _unconvertible_column_error(
                name, "a map has the same key twice, which JSON cannot hold"
            ) from error

    def _convert_by_arrow_type(self, name: str, column: Any) -> ColumnValues:  # noqa: PLR0912 - one branch for each family of types
        kind = column.type
        if isinstance(kind, pa.BaseExtensionType):
            if kind.extension_name == "arrow.uuid":
                return ColumnValues(
                    ValueKinds.TEXT, [None if one is None else str(one) for one in column.to_pylist()]
                )
            if len(getattr(kind, "shape", ())) == 1 and _is_float32_list_type(kind.storage_type):
                return self._convert_by_arrow_type(name, column.cast(kind.storage_type))
            if pa.types.is_nested(kind.storage_type):  # a tensor, for example
                return self._convert_to_json_text(name, nested_to_python(column))
            if kind.extension_name.startswith("arrow."):
                return self._convert_by_arrow_type(name, column.cast(kind.storage_type))
        elif pa.types.is_dictionary(kind):
            return self._convert_by_arrow_type(name, _decode_dictionary_array(column))
        elif pa.types.is_run_end_encoded(kind):
            return self._convert_by_arrow_type(name, arrow_compute.run_end_decode(column))
        elif pa.types.is_null(kind):
            return ColumnValues(ValueKinds.NONE, [None] * len(column))
        elif pa.types.is_integer(kind) or pa.types.is_boolean(kind):
            return convert_int64_array(column.cast(pa.int64()))
        elif pa.types.is_floating(kind):
            reals = column.cast(pa.float64())
            if arrow_compute.any(is_nan := arrow_compute.is_nan(reals)).as_py():
                reals = arrow_compute.if_else(is_nan, None, reals)
                refuse_nan(name, self.load_options)
            return ColumnValues(ValueKinds.REAL, reals.to_pylist())
        elif kind in (pa.string(), pa.large_string(), pa.string_view()):
            return ColumnValues(ValueKinds.TEXT, column.to_pylist())
        elif kind in (pa.binary(), pa.large_binary(), pa.binary_view()) or pa.types.is_fixed_size_binary(
            kind
        ):
            return ColumnValues(ValueKinds.BLOB, column.to_pylist())
        elif pa.types.is_decimal(kind):
            return self._convert_decimal_column(name, column)
        elif pa.types.is_duration(kind):
            self.add_user_note(name, "has durations, which were stored in seconds.")
            ticks = column.cast(pa.int64()).cast(pa.float64(), safe=False)
            return self._convert_by_arrow_type(
                name, arrow_compute.divide(ticks, _TIME_UNITS_PER_SECOND[kind.unit])
            )
        elif pa.types.is_date(kind) or pa.types.is_time(kind) or pa.types.is_timestamp(kind):
            if getattr(kind, "tz", None) not in (None, "UTC", "Etc/UTC", "+00:00"):
                self.add_user_note(name, "has times in another zone, which were stored in UTC.")
            return self._convert_by_arrow_type(name, _times_to_text(name, column))
        elif (
            _is_float32_list_type(kind)
            and self._target.target_type_for_column(name, self.load_options) is not TargetColumnType.TEXT
        ):
            if any(one.null_count for one in leaf_arrays(column)):
                self.load_options.refuse_loss(
                    name, "has vectors with missing elements", "store NaN for them", "VECTOR"
                )
            return ColumnValues(ValueKinds.BLOB, [_float32_array_to_blob(one.values) for one in column])
        elif pa.types.is_nested(kind):
            return self._convert_to_json_text(name, nested_to_python(column))
        raise _unconvertible_column_error(name, f"SQLite has no equivalent of {kind}")

    def _convert_decimal_column(self, name: str, column: Any) -> ColumnValues:
        """Convert a decimal column to numbers if SQLite can keep its full precision, and otherwise to text."""
        kind = column.type
        wanted = self._target.target_type_for_column(name, self.load_options)
        text = column.cast(pa.string())  # Arrow's direct cast to a double can be off by one bit
        if kind.scale == 0 and kind.precision <= _MAX_EXACT_INTEGER_DIGITS:
            return convert_int64_array(text.cast(pa.int64()))
        if kind.precision <= MAX_EXACT_REAL_DIGITS and wanted is not TargetColumnType.TEXT:
            return ColumnValues(ValueKinds.REAL, text.cast(pa.float64()).to_pylist())
        plain = [f"{Decimal(one):f}" if one and "E" in one else one for one in text.to_pylist()]
        if wanted is None:
            self.add_user_note(
                name,
                "has decimals that can have more digits than SQLite's numbers, so they were stored as text. "
                f"To store numbers, pass {column_type_option_hint(name, 'REAL' if kind.scale > 0 else 'INTEGER')}.",
            )
        elif self.load_options.decimal == "," and wanted in (
            TargetColumnType.INTEGER,
            TargetColumnType.REAL,
            TargetColumnType.NUMERIC,
        ):
            plain = [one and one.replace(".", ",") for one in plain]  # as the column's converter will read it
        return ColumnValues(ValueKinds.TEXT, plain)

    def _convert_to_json_text(self, name: str, values: list[Any]) -> ColumnValues:
        try:
            texts = [None if one is None else _JSON_ENCODER.encode(one).decode() for one in values]
        except (TypeError, UnicodeError, RecursionError) as error:
            raise _unconvertible_column_error(name, error) from error
        first = next((one for one in texts if one not in (None, "[]")), None)
        if (
            first
            and self._target.target_type_for_column(name, self.load_options) is not TargetColumnType.VECTOR
        ):
            if _JSON_NUMBER_ARRAY_PATTERN.fullmatch(first) and "." in first:
                self.add_user_note(
                    name,
                    "has lists of numbers other than float32, which were stored as JSON text. For vector search, "
                    f'convert them with `astype("float32")`, or pass {column_type_option_hint(name, "VECTOR")}.',
                )
            else:
                self.add_user_note(name, "has nested values, which were stored as JSON text.")
        return ColumnValues(ValueKinds.TEXT, texts)


def batches_from_arrow(
    data: pa.RecordBatch | pa.Table, source: ArrowToSqliteConverter | None = None
) -> Iterator[ColumnBatch]:
    """Convert Arrow data to size-limited batches of SQLite values, and yield at least one batch.

    `source` supplies the target table and the load options. The default assumes a new table.
    """
    source = source or ArrowToSqliteConverter(TargetTable("", []), TableLoadOptions())
    for part in split_into_size_limited_slices(data):
        yield {
            name: source.convert_column(name, one)
            for name, one in zip(data.schema.names, part.columns, strict=True)
        }


def _pandas_label_to_column_name(name: object) -> str:
    return "_".join(str(one) for one in name if one != "") if isinstance(name, tuple) else str(name)


def _series_size_bytes(series: pd.Series[Any]) -> int:
    decoded = series.astype(object) if series.dtype == "category" else series
    return int(decoded.memory_usage(index=False, deep=True))


def _is_collection_of_objects(value: Any) -> bool:
    """Return whether a value is a Python collection, other than a tuple or array that holds a float32 vector."""
    if type(value) in (dict, list):
        return True
    if not (
        isinstance(value, tuple | set | frozenset)
        or (getattr(value, "ndim", 0) > 0 and value.dtype == object)
    ):
        return False
    return not any(getattr(one, "dtype", None) == "float32" and not one.ndim for one in value)


def _zoned_time_to_text(name: str, time: dt.time) -> str:
    """Format a time of day with its offset from UTC, as SQLite's date functions read it."""
    if time.utcoffset() is None:
        raise ParameterError(
            f"column {quote_for_message(name)} has the time {time} in the zone {quote_for_message(str(time.tzinfo))}, "
            "whose offset from UTC depends on the date",
            "Add a date, use a fixed offset, or remove the zone.",
        )
    plain = time.replace(tzinfo=None).isoformat()
    return (plain.rstrip("0") if time.microsecond else plain) + time.isoformat().removeprefix(plain)


def _group_row_indexes_by_value_type(values: list[Any]) -> list[list[int]]:
    """Return the positions of the non-None values, grouped by type and time zone."""
    groups: dict[tuple[type, str], list[int]] = {}
    for at, value in enumerate(values):
        if value is not None:
            groups.setdefault((type(value), str(getattr(value, "tzinfo", None))), []).append(at)
    return list(groups.values())


def _decode_dictionary_array(column: Any) -> Any:
    """Convert a dictionary-encoded Arrow array to a plain array.

    Arrow's own cast fails if the values are lists, or are the string or binary views that Polars writes.
    """
    kind: Any = PLAIN_TYPE_BY_ARROW_VIEW_TYPE.get(column.type.value_type, column.type.value_type)
    chunks: Any = column.chunks if isinstance(column, pa.ChunkedArray) else [column]
    return pa.chunked_array([one.dictionary.cast(kind).take(one.indices) for one in chunks], kind)


def _has_periods(field: Any) -> bool:
    """Return whether a field holds pandas' periods, which look like integers until pandas registers their type."""
    kind = field.type
    return (
        (field.metadata or {}).get(b"ARROW:extension:name") == b"pandas.period"
        or getattr(kind, "extension_name", "") == "pandas.period"
        or any(_has_periods(kind.field(at)) for at in range(kind.num_fields))
    )


def _is_float32_list_type(kind: Any) -> bool:
    is_list = pa.types.is_list(kind) or pa.types.is_large_list(kind) or pa.types.is_fixed_size_list(kind)
    return is_list and kind.value_type == pa.float32()


def _float32_array_to_blob(elements: Any) -> bytes | None:
    """Pack an Arrow array of float32 values into a BLOB, in the same format as `Statement.bind`.

    A missing element becomes NaN.
    """
    return None if elements is None else elements.to_numpy(zero_copy_only=False).tobytes()


def convert_int64_array(column: Any) -> ColumnValues:
    """Convert an Arrow array of 64-bit integers to a column of SQLite values."""
    is_large = any(
        abs(one or 0) > MAX_INTEGER_EXACT_AS_REAL for one in arrow_compute.min_max(column).as_py().values()
    )
    return ColumnValues(
        ValueKinds.INTEGER | ValueKinds.LARGE_INTEGER if is_large else ValueKinds.INTEGER, column.to_pylist()
    )


def _times_to_text(name: str, column: Any) -> Any:
    """Convert a column of dates or times to text for SQLite's date functions. Times with a zone become UTC."""
    has_zone = pa.types.is_timestamp(column.type) and column.type.tz is not None
    if has_zone:
        column = column.cast(pa.timestamp(column.type.unit))
    text = normalize_time_text(name, column.cast(pa.string()))
    return arrow_compute.binary_join_element_wise(text, "+00:00", "") if has_zone else text


def normalize_time_text(name: str, times: Any) -> Any:
    """Strip trailing zeros from times that Arrow formatted as text. Raise `ParameterError` if one is out of range."""
    if arrow_compute.any(arrow_compute.starts_with(times, "<")).as_py():
        # Arrow writes a message in place of the date.
        raise _unconvertible_column_error(name, "a date or time is out of range")
    return arrow_compute.replace_substring_regex(times, _TRAILING_ZEROS_PATTERN, r"\1")


def _to_json_compatible(value: Any) -> object:
    """Convert a NumPy value or pandas timestamp, which msgspec cannot encode, to a value that JSON can hold."""
    if type(value).__name__ in ("NAType", "NaTType"):
        return None
    for method in ("tolist", "isoformat"):
        if hasattr(value, method):
            return getattr(value, method)()
    raise TypeError(f"JSON has no equivalent of {type(value).__name__}")


_JSON_ENCODER: Final = msgspec.json.Encoder(enc_hook=_to_json_compatible, decimal_format="number")


def _unconvertible_column_error(name: str, reason: object) -> ParameterError:
    return ParameterError(
        f"column {quote_for_message(name)} cannot be stored in SQLite: {quote_for_message(str(reason))}",
        "Convert the column to 64-bit integers, floats, text or bytes first.",
    )
