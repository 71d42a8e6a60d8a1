"""Chooses the column names of a CSV file or an Excel sheet.

A first row that holds data is refused, because a load would lose it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from raylite.files.tables.csv_layout import CsvLayout, is_number
from raylite.files.tables.options import quote_for_message
from raylite.files.tables.target import TargetTable
from raylite.protocol.errors import ParameterError
from raylite.protocol.features.table_load import casefold_identifier

_DECIMAL_NUMBER_PATTERN: Final = re.compile(r"-?\d+[.,]\d+")
_YEAR_PATTERN: Final = re.compile(r"(?:1[89]|2[01])\d\d")
_NUMBER_PATTERN: Final = re.compile(r"[-+]?\d+(?:[.,]\d+)*")
_EMAIL_URL_BOOL_OR_UUID_PATTERN: Final = re.compile(
    r"(?P<email>\S+@\S+\.\w+)|(?P<url>https?://\S+)|(?P<boolean>true|false)"
    r"|(?P<uuid>[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})",
    re.IGNORECASE,
)
_MAX_SAMPLED_CELL_CHARACTERS: Final = 200
_HORIZONTAL_RULE_PATTERN: Final = re.compile(r"-{2,}|-+(?:\+-+)+|\|(?: *:?-{3,}:? *\|)+")
_NAME_EQUALS_VALUE_LINE_PATTERN: Final = re.compile(r" *[^,;\t|=]+ = ")
_TOTALS_ROW_LABEL_PATTERN: Final = re.compile(
    r"\s*(?:(?:grand |sub)?totals?|sum|summe|gesamt)\s*:?\s*", re.IGNORECASE
)
_NO_HEADER_ADVICE: Final = "If the file has no header, pass `header=False` or `--no-header`."
_TITLE_ADVICE: Final = (
    "If it is a title, pass the number of lines above the header as `skip_lines=N` or `--skip-lines N`."
)
_FOOTNOTE_PATTERN: Final = re.compile(r"\s*\S+\s+\S+\s+\S")
"""Text of at least three words."""


def check_header_is_not_data(layout: CsvLayout, target: TargetTable, file: str) -> list[str]:
    """Raise `ParameterError` if the header row looks like data. If it may be data or a title, return a warning."""
    header, *rows = (
        [cell.strip()[:_MAX_SAMPLED_CELL_CHARACTERS] for cell in row[: layout.column_count]]
        for row in layout.sample_rows
    )
    columns = [[row[at] for row in rows if at < len(row) and row[at]] for at in range(len(header))]
    alike = [
        name for name, cells in zip(header, columns, strict=True) if _header_cell_looks_like_data(name, cells)
    ]
    line = layout.preamble_line_count + 1
    text = quote_for_message(layout.delimiter.join(header))
    may_be_title = 2 * header[1:].count("") >= len(header)
    if (
        is_number(header[0])
        or any(map(_DECIMAL_NUMBER_PATTERN.fullmatch, header))
        or not _are_years_or_ascending_numbers(alike)
    ):
        raise ParameterError(
            f"line {line} of {file} looks like data, not like column names: {text}",
            (f"{_TITLE_ADVICE} " if may_be_title else "")
            + f"{_NO_HEADER_ADVICE} If that line is the header, "
            f"pass `skip_lines={layout.preamble_line_count}` or `--skip-lines {layout.preamble_line_count}`.",
        )
    if may_be_title:
        few_names = f"names only {sum(map(bool, header))} of the {len(header)} columns"
        if target.columns and header[0] and not target.column(layout.sample_rows[0][0]):
            raise ParameterError(
                f"line {line} of {file} {few_names}, and table {quote_for_message(target.table_name)} "
                f"has other names: {text}",
                f"{_TITLE_ADVICE} {_NO_HEADER_ADVICE}",
            )
        return [
            f"Line {line} was read as the header, although it {few_names}. {_TITLE_ADVICE} {_NO_HEADER_ADVICE}"
        ]
    if header in rows:
        return [f"Row {rows.index(header) + 1} repeats the header, and was loaded like any row."]
    if doubtful := alike or [name for name, cells in zip(header, columns, strict=True) if name in cells]:
        return [
            f"Line {line} was read as the header, although {quote_for_message(doubtful[0])} "
            f"looks like a value. {_NO_HEADER_ADVICE}"
        ]
    return []


def column_names_from_header(header: Sequence[str], target: TargetTable, notes: list[str]) -> list[str]:
    """Return a distinct name for each column of a header. A message about each generated name is added to `notes`."""
    given = [one.strip().lstrip("\ufeff") for one in header]
    reserved = set(map(casefold_identifier, given))
    taken = set[bytes]()
    names = []
    for position, (raw, trimmed) in enumerate(zip(header, given, strict=True), 1):
        name = raw if target.column(raw) else trimmed or f"column_{position}"
        while casefold_identifier(name) in taken or (
            name not in (raw, trimmed) and casefold_identifier(name) in reserved
        ):
            name = f"{name}_{position}"
        if name not in (raw, trimmed):
            reason = f"repeats the name {quote_for_message(trimmed)}" if trimmed else "has no name"
            notes.append(f"Column {position} {reason}, so it was named {quote_for_message(name)}.")
        taken.add(casefold_identifier(name))
        names.append(name)
    return names


def names_for_headerless_file(width: int, target: TargetTable, file: str) -> list[str]:
    """Return the column names for a file without a header: those of the table, or else `column_1` and so on."""
    if not target.columns:
        return [f"column_{position}" for position in range(1, width + 1)]
    names = [one.name for one in target.columns.values() if not one.is_generated]
    if len(names) != width:
        raise ParameterError(
            f"{file} has {width} columns, but table {quote_for_message(target.table_name)} has {len(names)}",
            "Add a header to the file, so that columns are matched by name.",
        )
    return names


def warnings_about_last_row(last_row: Sequence[str]) -> list[str]:
    """Return a list with a warning if the file's last row looks like a total or a footnote, or else an empty list."""
    if total := next(filter(_TOTALS_ROW_LABEL_PATTERN.fullmatch, last_row[:2]), ""):
        return [
            f"The last row has {quote_for_message(total)}, so it may be a total. It was loaded like any row."
        ]
    if len(last_row) > 2 and _FOOTNOTE_PATTERN.match(last_row[0]) and not any(map(str.strip, last_row[1:])):
        return [
            f"The last row has only {quote_for_message(last_row[0])}, so it may be a footnote. "
            "It was loaded like any row."
        ]
    return []


def reject_pretty_printed_table(lines: Sequence[str], file: str) -> None:
    """Raise `ParameterError` if the file is CLI output in the mode `table`, `markdown` or `line`, rather than CSV."""
    filled = [line for line in lines[:4] if line.strip()]
    is_ruled = (
        len(lines) > 1
        and _HORIZONTAL_RULE_PATTERN.fullmatch(lines[1].strip())
        and lines[0].count("|") >= lines[1].count("+")
    )
    is_title = is_ruled and "|" not in lines[0] and any(set(",;\t") & set(line) for line in lines[2:3])
    if (is_ruled and not is_title) or (filled and all(map(_NAME_EQUALS_VALUE_LINE_PATTERN.match, filled))):
        raise ParameterError(
            f"cannot load {file}, because it is a table that was printed for reading",
            "Print it with `--mode csv` or `--mode json`. If it is CSV, set `delimiter=` or `--delimiter`.",
        )


def _header_cell_looks_like_data(name: str, cells: Sequence[str]) -> bool:
    """Return whether a header cell looks like data: it has the same pattern as most cells below it."""
    form = _classify_cell_format(name)
    return bool(form) and 2 * sum(_classify_cell_format(cell) == form for cell in cells) > len(cells)


def _classify_cell_format(cell: str) -> str:
    """Return a cell's pattern, such as "email", or "0/0/0" for a date with slashes. Return "" for plain words."""
    if kind := _EMAIL_URL_BOOL_OR_UUID_PATTERN.fullmatch(cell):
        return kind.lastgroup or ""
    form, numbers = _NUMBER_PATTERN.subn("0", cell)
    return form if numbers else ""


def _are_years_or_ascending_numbers(names: Sequence[str]) -> bool:
    """Return whether header cells are all years or ascending numbers, and so are plausible as column names."""
    if all(map(_YEAR_PATTERN.fullmatch, names)):
        return True
    is_series = len(names) > 2 and all(map(str.isdecimal, names))
    return is_series and all(int(one) < int(other) for one, other in pairwise(names))
