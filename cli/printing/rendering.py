"""Print query results as a table or in a plain format. `raylite execute` and the shell share this renderer.

No mode drops a column, and only vectors in a terminal are shortened. Rows are printed as they arrive, so a large
result needs little memory.
"""

from __future__ import annotations

import base64
import json
import math
import re
import shutil
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, zip_longest
from typing import IO, Final

from rich.cells import cell_len

from raylite.cli.printing.escaping import escape_control_characters, escape_json_for_terminal
from raylite.files.tables.row_text import CsvDialect, deduplicate_column_names, format_json_infinity
from raylite.protocol.query import Value

Row = Sequence[Value]

MAX_ROWS_SAMPLED_FOR_COLUMN_WIDTHS: Final = 1000
MAX_CHARS_SAMPLED_FOR_COLUMN_WIDTHS: Final = 1 << 22
"""The limit on the characters that are read to measure a table's column widths.

`MAX_ROWS_SAMPLED_FOR_COLUMN_WIDTHS` limits the rows.
"""
_MAX_PADDED_COLUMN_WIDTH: Final = 80
"""The maximum column width in a pipe. Longer values overflow, so that one huge value does not pad every row."""
_MIN_WRAPPED_COLUMN_WIDTH: Final = 12
"""The minimum width of a wrapped column. If the terminal is too narrow for it, each field gets its own line."""
_COLUMN_SEPARATOR: Final = " | "
_NULL_TEXT: Final = "NULL"
_VECTOR_BYTES: Final = range(36, (1 << 18) + 1, 4)
"""The sizes of the blobs that can be shown as vectors. A shorter blob, such as a UUID or a hash, may look like one."""
_MIN_VECTOR_MAGNITUDE: Final = 1e-9
_MAX_VECTOR_MAGNITUDE: Final = 1e6
_VECTOR_VALUES_SHOWN: Final = 3


@dataclass(frozen=True)
class _RenderOptions:
    columns: Sequence[str]
    shows_headers: bool
    terminal_width: int | None
    """The width of the terminal, or None for a pipe or file."""
    null_text: str | None
    list_mode_separator: str

    def format_cells(self, row: Row) -> list[str]:
        show = format_sqlite_value_for_terminal if self.terminal_width is None else format_value_or_vector
        if self.null_text is None:
            return [show(value) for value in row]
        return [self.null_text if value is None else show(value) for value in row]

    def format_list_field(self, value: Value) -> str:
        if isinstance(value, str):
            return value if self.terminal_width is None else escape_control_characters(value)
        return (self.null_text or "") if value is None else format_sqlite_value_for_terminal(value)


def print_query_result(
    columns: Sequence[str],
    rows: Iterable[Row],
    file: IO[str],
    mode: str = "table",
    *,
    headers: bool = True,
    null: str | None = None,
    separator: str = "|",
    width: int | None = None,
) -> int:
    """Print the result of one statement, and return the number of rows printed.

    The modes `table`, `line` and `markdown` are for people: they show NULL and escape control characters.
    `csv`, `tsv` and `list` are for programs: they escape control characters only in a terminal. The JSON
    modes use JSON's own escapes, so text always decodes to its original value.

    Args:
        columns: The column names, which may repeat. A statement without columns prints nothing.
        rows: The rows, each with its values in column order. The iterable is consumed once.
        file: Where to print.
        mode: A key of `OUTPUT_MODES`.
        headers: Whether `table`, `list`, `csv` and `tsv` start with the column names.
        null: The text for NULL, or None for the mode's default. The JSON modes ignore it.
        separator: The text between the values in the mode `list`.
        width: The width of the terminal. By default it is measured if the file is a terminal.
    """
    if not columns:
        return 0
    if width is None and file.isatty():
        width = shutil.get_terminal_size().columns
    count = 0

    def counting() -> Iterator[Row]:
        nonlocal count
        for row in rows:
            count += 1
            yield row

    try:
        for line in _RENDERERS_BY_OUTPUT_MODE[mode](
            _RenderOptions(columns, headers, width, null, separator), counting()
        ):
            file.write(f"{line}\n")
    finally:
        file.flush()
    return count


def format_sqlite_value_for_terminal(value: Value) -> str:
    """Format a SQLite value as one line of text for display. The text "NULL" is quoted to distinguish it from NULL."""
    if isinstance(value, str):
        return f"'{_NULL_TEXT}'" if value == _NULL_TEXT else escape_control_characters(value)
    if value is None:
        return _NULL_TEXT
    return f"X'{value.hex().upper()}'" if isinstance(value, bytes) else str(value)


def format_value_or_vector(value: Value) -> str:
    """Format a value for display. A blob that looks like a float32 vector shows its length and first numbers.

    A result has no column types, so the bytes decide. Other data, read as float32, has huge or mostly tiny numbers.
    """
    if isinstance(value, bytes) and len(value) in _VECTOR_BYTES and not value.isascii():
        numbers = struct.unpack(f"<{len(value) // 4}f", value)
        magnitudes = [abs(one) for one in numbers if one]
        tiny = sum(one < _MIN_VECTOR_MAGNITUDE for one in magnitudes)
        if 20 * tiny < len(magnitudes) and all(one < _MAX_VECTOR_MAGNITUDE for one in magnitudes):
            first = ", ".join(f"{one:.4g}" for one in numbers[:_VECTOR_VALUES_SHOWN])
            return f"vector({len(numbers)}) [{first}, ...]"
    return format_sqlite_value_for_terminal(value)


def _render_table(layout: _RenderOptions, rows: Iterator[Row]) -> Iterator[str]:
    names = [escape_control_characters(name) for name in layout.columns]
    sample = _sample_rows_for_widths(rows)
    texts = [layout.format_cells(row) for row in sample]
    measured = [names, *texts] if layout.shows_headers or not texts else texts
    widths = [max(1, *map(_display_width, column)) for column in zip(*measured, strict=True)]
    if layout.terminal_width is None:
        widths = [min(width, _MAX_PADDED_COLUMN_WIDTH) for width in widths]
    elif fitted := _fit_column_widths(widths, layout.terminal_width):
        widths = fitted
    elif sample:
        yield from _render_line_mode(layout, chain(sample, rows))
        return
    is_numeric = [_is_numeric_column(row[index] for row in sample) for index in range(len(names))]
    if layout.shows_headers:
        yield from _render_table_row(names, widths, is_numeric, layout.terminal_width)
        yield "-+-".join("-" * width for width in widths)
    for cells in chain(texts, map(layout.format_cells, rows)):
        yield from _render_table_row(cells, widths, is_numeric, layout.terminal_width)


def _sample_rows_for_widths(rows: Iterator[Row]) -> list[Row]:
    sample: list[Row] = []
    characters = 0
    for row in rows:
        sample.append(row)
        characters += sum(len(value) for value in row if isinstance(value, str | bytes))
        if (
            len(sample) >= MAX_ROWS_SAMPLED_FOR_COLUMN_WIDTHS
            or characters >= MAX_CHARS_SAMPLED_FOR_COLUMN_WIDTHS
        ):
            break
    return sample


def _is_numeric_column(values: Iterable[Value]) -> bool:
    present = [value for value in values if value is not None]
    return bool(present) and all(isinstance(value, int | float) for value in present)


def _fit_column_widths(widths: list[int], terminal: int) -> list[int] | None:
    """Narrow the widest columns until the table fits. Return None if they would become too narrow."""
    available = terminal - len(_COLUMN_SEPARATOR) * (len(widths) - 1)
    for limit in range(max(available, _MIN_WRAPPED_COLUMN_WIDTH), _MIN_WRAPPED_COLUMN_WIDTH - 1, -1):
        narrowed = [min(width, limit) for width in widths]
        if sum(narrowed) <= available:
            return narrowed
    return None


def _render_table_row(
    cells: Sequence[str], widths: Sequence[int], is_numeric: Sequence[bool], terminal: int | None
) -> Iterator[str]:
    """Yield a table row as one line, or as several if it is too wide for the terminal."""
    line = _align_cells(cells, widths, is_numeric)
    if terminal is None or _display_width(line) <= terminal:
        yield line
        return
    for parts in zip_longest(*map(_wrap_cell, cells, widths), fillvalue=""):
        yield _align_cells(parts, widths, is_numeric)


def _align_cells(cells: Sequence[str], widths: Sequence[int], is_numeric: Sequence[bool]) -> str:
    padded = []
    for text, width, to_right in zip(cells, widths, is_numeric, strict=True):
        padding = " " * (width - _display_width(text))
        padded.append(padding + text if to_right else text + padding)
    if not is_numeric[-1]:
        padded[-1] = cells[-1]
    return _COLUMN_SEPARATOR.join(padded)


def _wrap_cell(text: str, width: int) -> Iterator[str]:
    """Split a text into lines, after a space where possible. No character is dropped."""
    start = 0
    while start < len(text):
        part = text[start : start + width]
        while len(part) > 1 and _display_width(part) > width:
            part = part[:-1]
        if start + len(part) < len(text) and " " in part:
            part = part[: part.rindex(" ") + 1]
        yield part
        start += len(part)


def _display_width(text: str) -> int:
    return len(text) if text.isascii() else cell_len(text)


def _render_line_mode(layout: _RenderOptions, rows: Iterator[Row]) -> Iterator[str]:
    names = [escape_control_characters(name) for name in layout.columns]
    widest = min(max(map(_display_width, names)), _MAX_PADDED_COLUMN_WIDTH)
    labels = [" " * (widest - _display_width(name)) + name for name in names]
    for index, row in enumerate(rows):
        if index:
            yield ""
        for label, text in zip(labels, layout.format_cells(row), strict=True):
            yield f"{label} = {text}"


def _render_list_mode(layout: _RenderOptions, rows: Iterator[Row]) -> Iterator[str]:
    for row in chain([layout.columns] if layout.shows_headers else [], rows):
        yield layout.list_mode_separator.join(map(layout.format_list_field, row))


_MARKDOWN_SPECIAL_CHAR_REGEX: Final = re.compile(r"[\\`*\[\]<&|~]|(?<![^\W_])_|_(?![^\W_])")


def _render_markdown(layout: _RenderOptions, rows: Iterator[Row]) -> Iterator[str]:
    def line(cells: Iterable[str]) -> str:
        return (
            "| "
            + _COLUMN_SEPARATOR.join(_MARKDOWN_SPECIAL_CHAR_REGEX.sub(r"\\\g<0>", text) for text in cells)
            + " |"
        )

    yield line(map(escape_control_characters, layout.columns))
    yield line("---" for _ in layout.columns)
    for row in rows:
        yield line(layout.format_cells(row))


def _render_delimited(delimiter: str, layout: _RenderOptions, rows: Iterator[Row]) -> Iterator[str]:
    dialect = CsvDialect(
        delimiter,
        re.compile(f'[{delimiter}"\r\n]'),
        format_sqlite_value_for_terminal,
        escape=None if layout.terminal_width is None else escape_control_characters,
        null=layout.null_text or "",
    )
    for row in chain([layout.columns] if layout.shows_headers else [], rows):
        yield dialect.format_row(row)


def _render_json_lines(layout: _RenderOptions, rows: Iterator[Row]) -> Iterator[str]:
    keys = [f"{sqlite_value_to_json(name)}: " for name in deduplicate_column_names(layout.columns)]
    for row in rows:
        yield (
            "{"
            + ", ".join(key + sqlite_value_to_json(value) for key, value in zip(keys, row, strict=True))
            + "}"
        )


def _render_json(layout: _RenderOptions, rows: Iterator[Row]) -> Iterator[str]:
    objects = _render_json_lines(layout, rows)
    previous = f"[{next(objects, '')}"
    for one in objects:
        yield f"{previous},"
        previous = f" {one}"
    yield f"{previous}]"


_encode_json: Final = json.JSONEncoder(ensure_ascii=False).encode


def sqlite_value_to_json(value: Value) -> str:
    """Encode a SQLite value as JSON text, with control characters escaped for a terminal.

    A blob becomes a base64 string, and an infinite number becomes 9e999 or -9e999.
    """
    if isinstance(value, str):
        return escape_json_for_terminal(_encode_json(value))
    if isinstance(value, bytes):
        return f'"{base64.b64encode(value).decode()}"'
    if isinstance(value, float) and math.isinf(value):
        return format_json_infinity(value)
    return "null" if value is None else str(value)


_RENDERERS_BY_OUTPUT_MODE: Final[dict[str, Callable[[_RenderOptions, Iterator[Row]], Iterator[str]]]] = {
    "table": _render_table,
    "line": _render_line_mode,
    "list": _render_list_mode,
    "markdown": _render_markdown,
    "csv": partial(_render_delimited, ","),
    "tsv": partial(_render_delimited, "\t"),
    "json": _render_json,
    "jsonl": _render_json_lines,
}
OUTPUT_MODES: Final = {
    "table": "Aligned columns. Long values are folded in a terminal, and stay on one line in a pipe. "
    "A terminal shows only the start of a vector: select hex(COLUMN) to see its bytes.",
    "line": "One line for each value, and an empty line between rows.",
    "list": "Values between | characters, without quotes. NULL is an empty field.",
    "markdown": "A Markdown table.",
    "csv": 'Comma-separated values. NULL is an empty field, and the empty text is "".',
    "tsv": "Like csv, with tabs between the fields.",
    "json": "A JSON array of objects. Blobs are in base64, and repeated column names are numbered (id, id_2).",
    "jsonl": "Like json, with one object on each line and no array.",
}
"""The help text of each output format for query results, by the format's name."""
