"""Write rows as CSV, TSV, JSON, JSON Lines or Parquet. Everything here blocks."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from typing import Any, BinaryIO, Final, Protocol

import msgspec

from raylite.files.tables.batches import HEX_BLOB_PREFIX, ColumnValues, ValueKinds
from raylite.files.tables.options import quote_for_message
from raylite.files.tables.row_text import CsvDialect, format_json_infinity
from raylite.protocol.errors import ParameterError
from raylite.protocol.features.table_load import CHUNK_LENGTH_FIELD_BYTES, ColumnType
from raylite.protocol.query import Value

Rows = Sequence[Sequence[Value]]

_NEEDS_QUOTES_PATTERN: Final = re.compile(r'[,;|"\s\ufeff](?:(?<=[,;\t|"\r\n])|(?<=^.)|(?<=\s)$)')
"""Finds a quote, a line break, any delimiter that a reader might detect, or a space at either end of a CSV field.

A search is several times faster if the pattern begins with one class of characters.
"""
_SPREADSHEET_FORMULA_PATTERN: Final = re.compile(r"\s*[=+\-@＝＋－＠]|[\t\r\n]")
_THOUSANDS_PATTERN: Final = re.compile(r"-?[1-9]\d{0,2}\.\d{3}")
_ROW_GROUP_BYTES: Final = 16 << 20


def needs_quotes(text: str) -> bool:
    """Return whether an export to CSV would quote this text."""
    return not text or bool(_NEEDS_QUOTES_PATTERN.search(text))


class TableWriter(Protocol):
    """Writes one table to a file."""

    def write(self, rows: Rows) -> None:
        """Write the next rows."""

    def finish(self, check: Callable[[], None]) -> None:
        """Complete the file after the last row. `check` is polled during long work, and may raise to stop it."""


class _PaddedReal(float):
    """Prints 1.234 as 1.2340, in which no reader takes the point for a thousands separator."""

    def __str__(self) -> str:
        return f"{self:.4f}"


class CsvWriter:
    """Writes a table as CSV or TSV. NULL becomes an empty field, and empty text becomes `""`."""

    def __init__(self, file: BinaryIO, columns: Sequence[str], delimiter: str, escape_formulas: bool) -> None:
        self._file = file
        escape = _escape_formula if escape_formulas else None
        self._dialect = CsvDialect(delimiter, _NEEDS_QUOTES_PATTERN, _format_blob, escape=escape)
        self.write([columns])

    def write(self, rows: Rows) -> None:
        delimiter = self._dialect.delimiter
        lines = map(self._format_tsv_row, rows) if delimiter == "\t" else self._dialect.format_rows(rows)
        # Readers skip a row in which every field is empty.
        text = "".join([f"{line}\n" if line.strip(delimiter) else f'""{line}\n' for line in lines])
        self._file.write(text.encode())

    def _format_tsv_row(self, row: Sequence[Value]) -> str:
        """Format a row so that it has one reading, although TSV has no standard for quotes or numbers."""
        row = [
            _PaddedReal(one) if type(one) is float and _THOUSANDS_PATTERN.fullmatch(str(one)) else one
            for one in row
        ]
        line = self._dialect.format_row(row)
        if "\n" in line or "\r" in line:  # a single pair of quotes could be stray
            line = self._dialect.format_quoted_row(row)
        return line

    def finish(self, check: Callable[[], None]) -> None:
        """Do nothing, because a CSV file has no trailer."""


def _escape_formula(text: str) -> str:
    return f"'{text}" if _SPREADSHEET_FORMULA_PATTERN.match(text) else text


def _format_blob(value: bytes) -> str:
    return HEX_BLOB_PREFIX + value.hex()


class JsonWriter:
    """Writes a table as a JSON array with one object for each row, or as JSON Lines if `as_lines` is set."""

    def __init__(self, file: BinaryIO, columns: Sequence[str], *, as_lines: bool) -> None:
        self._file = file
        self._column_names = columns
        self._as_lines = as_lines
        self._has_written_rows = False

    def write(self, rows: Rows) -> None:
        objects = [dict(zip(self._column_names, map(_to_json_value, row), strict=True)) for row in rows]
        if self._as_lines:
            self._file.write(msgspec.json.Encoder().encode_lines(objects))
        elif objects:
            self._file.write(b",\n" if self._has_written_rows else b"[\n")
            self._file.write(b",\n".join(map(msgspec.json.encode, objects)))
            self._has_written_rows = True

    def finish(self, check: Callable[[], None]) -> None:
        """Write the end of the JSON array, if the file is one."""
        if not self._as_lines:
            self._file.write(b"\n]\n" if self._has_written_rows else b"[]\n")


def _to_json_value(value: Value) -> object:
    if isinstance(value, bytes):
        return _format_blob(value)
    if isinstance(value, float) and math.isinf(value):
        return msgspec.Raw(format_json_infinity(value))
    return value


class ParquetWriter:
    """Writes a table as Parquet.

    A Parquet column has one type, but the types in a SQLite column are known only after its last row.
    The rows are therefore kept in the temporary file `spool` until `finish`.

    `columns` has the type to use for each column that turns out to hold only NULL.
    """

    def __init__(self, file: BinaryIO, columns: dict[str, ColumnType], spool: BinaryIO) -> None:
        self._file = file
        self._declared_types = columns
        self._spool = spool
        self._kinds = dict.fromkeys(columns, ValueKinds.NONE)

    def write(self, rows: Rows) -> None:
        """Append rows to the spool file, and record the types of their values."""
        if not rows:
            return
        columns = list(zip(*rows, strict=True))
        for name, values in zip(self._declared_types, columns, strict=True):
            kinds = self._kinds[name] = self._kinds[name] | ColumnValues.from_values(values).value_kinds
            if kinds and kinds.column_type is ColumnType.ANY:
                found = [f"{one.name}".replace("LARGE_INTEGER", "INTEGER beyond 2^53") for one in kinds]
                raise ParameterError(
                    f"column {quote_for_message(name)} has values of several types ({', '.join(found)}), "
                    "but a Parquet column has one type",
                    "Export a view that uses CAST, or export as CSV or JSON.",
                )
        encoded = msgspec.msgpack.encode(columns)
        self._spool.writelines((len(encoded).to_bytes(CHUNK_LENGTH_FIELD_BYTES), encoded))

    def finish(self, check: Callable[[], None]) -> None:
        """Choose each column's type, and write the spooled rows as Parquet."""
        import pyarrow as pa  # noqa: PLC0415 - the other formats work without the extra
        import pyarrow.parquet  # noqa: PLC0415

        types: dict[ColumnType, Any] = {
            ColumnType.INTEGER: pa.int64(), ColumnType.REAL: pa.float64(), ColumnType.BLOB: pa.binary(),
        }  # fmt: skip
        chosen = {
            name: self._kinds[name].column_type or declared for name, declared in self._declared_types.items()
        }
        schema = pa.schema([(name, types.get(kind, pa.string())) for name, kind in chosen.items()])
        end = self._spool.tell()
        self._spool.seek(0)
        with pyarrow.parquet.ParquetWriter(self._file, schema) as writer:
            while self._spool.tell() < end:
                group = []
                group_end = min(end, self._spool.tell() + _ROW_GROUP_BYTES)
                while self._spool.tell() < group_end:
                    check()
                    length = int.from_bytes(self._spool.read(CHUNK_LENGTH_FIELD_BYTES))
                    group.append(
                        pa.record_batch(msgspec.msgpack.decode(self._spool.read(length)), schema=schema)
                    )
                writer.write_table(pa.Table.from_batches(group))
