"""Batches of SQLite values, the common form of every source of a table load, and their encoding for upload."""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import msgspec

from raylite.files.tables.conversion import ColumnConverter
from raylite.files.tables.options import (
    DECLARED_TYPE_BY_TYPE_OPTION,
    TableLoadOptions,
    TargetColumnType,
    quote_for_message,
)
from raylite.files.tables.target import TargetTable, check_column_names, format_name_list
from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, ParameterError
from raylite.protocol.features.table_load import ColumnType, RowChunk, casefold_identifier
from raylite.protocol.query import Value

MAX_INTEGER_EXACT_AS_REAL: Final = 1 << 53
"""Every integer up to this magnitude converts to a REAL exactly."""
INT64_RANGE: Final = range(-(1 << 63), 1 << 63)
HEX_BLOB_PREFIX: Final = "\\x"
"""The prefix of a BLOB's hexadecimal digits in text formats, as in PostgreSQL."""
_MAX_ENCODED_CHUNK_BYTES: Final = 4 * limits.TABLE_LOAD_CHUNK_BYTES


class ValueKinds(enum.Flag):
    """The set of SQLite storage classes that occur among a column's values.

    `LARGE_INTEGER` is an integer that a REAL cannot hold exactly.
    """

    NONE = 0
    INTEGER = enum.auto()
    LARGE_INTEGER = enum.auto()
    REAL = enum.auto()
    TEXT = enum.auto()
    BLOB = enum.auto()

    @property
    def column_type(self) -> ColumnType:
        """The column type to declare so that SQLite stores all of these kinds of values unchanged."""
        return _COLUMN_TYPE_BY_VALUE_KINDS.get(self, ColumnType.ANY)


_COLUMN_TYPE_BY_VALUE_KINDS: Final = {
    ValueKinds.INTEGER: ColumnType.INTEGER,
    ValueKinds.INTEGER | ValueKinds.LARGE_INTEGER: ColumnType.INTEGER,
    ValueKinds.INTEGER | ValueKinds.REAL: ColumnType.REAL,
    ValueKinds.REAL: ColumnType.REAL,
    ValueKinds.TEXT: ColumnType.TEXT,
    ValueKinds.BLOB: ColumnType.BLOB,
}
_VALUE_KINDS_NEEDING_NO_CONVERSION: Final = {
    TargetColumnType.INTEGER: ValueKinds.INTEGER | ValueKinds.LARGE_INTEGER,
    TargetColumnType.REAL: ValueKinds.INTEGER | ValueKinds.REAL,
    TargetColumnType.NUMERIC: ValueKinds.INTEGER | ValueKinds.LARGE_INTEGER | ValueKinds.REAL,
    TargetColumnType.TEXT: ValueKinds.INTEGER | ValueKinds.LARGE_INTEGER | ValueKinds.TEXT,
    TargetColumnType.BLOB: ValueKinds.BLOB,
    TargetColumnType.OTHER: ~ValueKinds.TEXT,
}
"""For each target column type, the kinds of values that SQLite stores correctly without a `ColumnConverter`."""
_VALUE_KIND_BY_PYTHON_TYPE: Final = {
    int: ValueKinds.INTEGER,
    float: ValueKinds.REAL,
    str: ValueKinds.TEXT,
    bytes: ValueKinds.BLOB,
}
SQLITE_VALUE_TYPES: Final = frozenset({*_VALUE_KIND_BY_PYTHON_TYPE, type(None)})


class ColumnValues(msgspec.Struct, frozen=True):
    """The values of one column in a batch.

    Attributes:
        decimal_separator: The decimal separator of numbers that are still text, if the source has found it out.
        row_indexes_using_default: The positions of the rows that get the column's default. Their values are None.
    """

    value_kinds: ValueKinds
    values: Sequence[Value]
    decimal_separator: str | None = None
    row_indexes_using_default: Sequence[int] = ()

    @classmethod
    def from_values(cls, values: Sequence[Value]) -> ColumnValues:
        """Build a column from SQLite values, and record which storage classes occur among them."""
        kinds = ValueKinds.NONE
        types = set(map(type, values))
        for python_type in types:
            kinds |= _VALUE_KIND_BY_PYTHON_TYPE.get(python_type, ValueKinds.NONE)
        if int in types and any(type(one) is int and abs(one) > MAX_INTEGER_EXACT_AS_REAL for one in values):
            kinds |= ValueKinds.LARGE_INTEGER
        return cls(kinds, values)

    def has_nul_character(self) -> bool:
        """Return whether any text value of the column contains a NUL character."""
        return ValueKinds.TEXT in self.value_kinds and "\0" in "".join(
            [one for one in self.values if type(one) is str]
        )


ColumnBatch = Mapping[str, ColumnValues]
"""Columns of equal length, by name. A batch without rows still declares its columns."""


class RowEncoder:
    """Converts batches of source rows to the target table's column types, and encodes them as chunks to upload.

    Attributes:
        encoded_row_count: The number of rows so far.
        value_kinds_by_column: The kinds of values in each column so far.
    """

    def __init__(self, target: TargetTable, options: TableLoadOptions | None = None) -> None:
        self.target_table = target
        self._load_options = options or TableLoadOptions()
        self._converters: dict[str, ColumnConverter | None] = {}
        self.encoded_row_count = 0
        self.value_kinds_by_column: dict[str, ValueKinds] = {}
        self._columns_with_nul: set[str] = set()

    @property
    def user_notes(self) -> dict[str, str]:
        """The warnings for the user about the values that were encoded so far.

        Each key names a column and a kind of problem, so that the same problem is reported only once.
        """
        converters = [one for one in self._converters.values() if one]
        notes = {f"{one.name} {kind}": note for one in converters for kind, note in one.user_notes.items()}
        for name, kinds in self.value_kinds_by_column.items():
            if ValueKinds.TEXT in kinds and kinds & (ValueKinds.INTEGER | ValueKinds.REAL):
                notes[f"{name} mixed"] = f"Column {quote_for_message(name)} has both numbers and text."
            if name in self._columns_with_nul:
                notes[f"{name} NUL"] = (
                    f"Column {quote_for_message(name)} has text with a NUL character, "
                    "where SQLite's text functions stop."
                )
        return notes

    def encode(self, batch: ColumnBatch) -> Iterator[bytes]:
        """Convert a batch of rows to the target column types, and yield encoded `RowChunk`s of bounded size.

        Raise `ParameterError` for a value that does not fit its column.
        """
        batch = {name: self._convert_column(name, column) for name, column in batch.items()}
        self.register_source_columns({name: column.value_kinds for name, column in batch.items()})
        self._columns_with_nul.update(name for name, column in batch.items() if column.has_nul_character())
        taken = {name: column for name, column in batch.items() if self.target_table.should_load_column(name)}
        if batch and not taken:
            raise ParameterError(
                f"the source has only generated columns of {quote_for_message(self.target_table.table_name)}"
            )
        values: list[Value] = [None] * sum(len(column.values) for column in taken.values())
        absent: list[int] = []
        for position, column in enumerate(taken.values()):
            values[position :: len(taken)] = column.values
            absent += [row * len(taken) + position for row in column.row_indexes_using_default]
        if values:
            yield from self._encode_chunks(tuple(taken), values, absent)

    def register_source_columns(self, kinds: Mapping[str, ValueKinds]) -> None:
        """Register the source's columns, and record which SQLite storage classes occur in each column."""
        if new := [name for name in kinds if name not in self.value_kinds_by_column]:
            check_column_names([*self.value_kinds_by_column, *new])
        for name, found in kinds.items():
            self.value_kinds_by_column[name] = self.value_kinds_by_column.get(name, ValueKinds.NONE) | found

    def column_types(self) -> dict[str, ColumnType]:
        """Return the type of each column for a new table.

        Raise `ParameterError` if there are no columns, or if the `types` option names an unknown column.
        """
        if not self.value_kinds_by_column and not self.target_table.columns:
            raise ParameterError(
                f"cannot create table {quote_for_message(self.target_table.table_name)}, "
                "because the source has no columns",
                "Create the table first if the source can be empty.",
            )
        known = {*map(casefold_identifier, self.value_kinds_by_column), *self.target_table.columns}
        for name in self._load_options.types:
            if casefold_identifier(name) not in known:
                raise ParameterError(
                    f"a type was given for {quote_for_message(name)}, "
                    f"but the source's columns are {format_name_list([*self.value_kinds_by_column])}"
                )
        return {
            name: DECLARED_TYPE_BY_TYPE_OPTION[chosen]
            if (chosen := self._load_options.requested_column_type(name))
            else kinds.column_type
            for name, kinds in self.value_kinds_by_column.items()
            if self.target_table.should_load_column(name)
        }

    def _convert_column(self, name: str, column: ColumnValues) -> ColumnValues:
        if name not in self._converters:
            check_column_names([name])
            wanted = (
                self.target_table.target_type_for_column(name, self._load_options)
                if self.target_table.should_load_column(name)
                else None
            )
            self._converters[name] = ColumnConverter(name, wanted, self._load_options) if wanted else None
        converter = self._converters[name]
        if converter is None:
            return column
        if column.value_kinds not in _VALUE_KINDS_NEEDING_NO_CONVERSION.get(
            converter.target_type, ValueKinds.NONE
        ):
            decimal = column.decimal_separator or self._load_options.decimal
            values = converter.convert(column.values, self.encoded_row_count + 1, decimal)
            if values is not column.values:
                kinds = ColumnValues.from_values(values).value_kinds
                column = ColumnValues(
                    kinds, values, row_indexes_using_default=column.row_indexes_using_default
                )
        existing = self.target_table.column(name)
        if ValueKinds.TEXT in column.value_kinds and existing and existing.converts_numeric_text:
            converter.refuse_numeric_text(column.values)
        return column

    def _encode_chunks(
        self, columns: tuple[str, ...], values: list[Value], absent: list[int]
    ) -> Iterator[bytes]:
        encoded_row_count = len(values) // len(columns)
        try:
            encoded: bytes | None = msgspec.msgpack.encode(RowChunk(columns, values, absent))
        except UnicodeEncodeError:
            encoded = None  # the halves find the row
        if encoded_row_count > 1 and (encoded is None or len(encoded) > _MAX_ENCODED_CHUNK_BYTES):
            del encoded
            middle = encoded_row_count // 2 * len(columns)
            yield from self._encode_chunks(columns, values[:middle], [at for at in absent if at < middle])
            yield from self._encode_chunks(
                columns, values[middle:], [at - middle for at in absent if at >= middle]
            )
            return
        if encoded is None:
            raise ParameterError(
                f"row {self.encoded_row_count + 1} has text with half of a Unicode surrogate pair"
            )
        if len(encoded) > limits.VALUE_BYTES:
            advice = "Store large values outside the database."
            raise LimitExceeded(
                f"row {self.encoded_row_count + 1}", len(encoded), limits.VALUE_BYTES, "bytes", advice
            )
        self.encoded_row_count += encoded_row_count
        yield encoded
