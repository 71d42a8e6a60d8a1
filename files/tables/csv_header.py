"""Find the header of a CSV file or an Excel sheet, and choose the column names.

A row is skipped as a title, or taken for the header, only if it cannot well be anything else.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from raylite.files.tables.notation import NULL_MARKER_PATTERN
from raylite.files.tables.options import TableLoadOptions, quote_for_message
from raylite.files.tables.target import TargetTable
from raylite.protocol.errors import ParameterError
from raylite.protocol.features.table_load import casefold_identifier

_DECIMAL_NUMBER_PATTERN: Final = re.compile(r"-?\d+[.,]\d+")
_YEAR_PATTERN: Final = re.compile(r"(?:1[89]|2[01])\d\d")
_NUMBER_PATTERN: Final = re.compile(r"[-+]?\d+(?:[.,]\d+)*")
_ANY_NUMBER_PATTERN: Final = re.compile(r"\s*[-+]?\d[\d.,]*(?:[eE][-+]\d+)?\s*")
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
_SENTENCE_PATTERN: Final = re.compile(r"\s*\S+\s+\S+\s+\S")
"""Text of at least three words."""


class SampleRow(NamedTuple):
    """One of the first rows of a file, which is not empty.

    Attributes:
        line_index: The number of lines above the row.
        line_count: The lines of the row, and of the rows of empty texts below it.
    """

    line_index: int
    cells: list[str]
    line_count: int = 1

    @property
    def filled_columns(self) -> set[int]:
        return {at for at, cell in enumerate(self.cells) if cell.strip()}

    @property
    def has_space_after_delimiters(self) -> bool:
        rest = [cell for cell in self.cells[1:] if cell]
        return bool(rest) and all(cell.startswith(" ") for cell in rest)

    def names_columns_of(self, target: TargetTable) -> bool:
        """Return whether every cell that is not blank is the name of a column of the table."""
        return all(target.column(cell) or target.column(cell.strip()) for cell in self.cells if cell.strip())


def is_number(cell: str) -> bool:
    """Return whether a cell looks like a number in any notation."""
    return _ANY_NUMBER_PATTERN.fullmatch(cell) is not None


def usual_width(rows: Sequence[SampleRow]) -> int:
    """Return the number of cells that the rows of the table have, whatever is above it."""
    return Counter(len(row.cells) for row in reversed(_lower_rows(rows))).most_common(1)[0][0]


def find_header(
    rows: Sequence[SampleRow],
    options: TableLoadOptions,
    target: TargetTable,
    file: str,
    notes: list[str],
) -> int:
    """Return the index in `rows` of the header, or 0 if there is none. A skipped title is quoted in `notes`.

    Raises:
        ParameterError: That row may be data or a title.
    """
    if options.skip_lines is not None or not options.header:
        return 0
    at = count_title_rows(rows, options, target)
    header = rows[at]
    if not header.names_columns_of(target):
        if at and _may_be_header_that_lacks_names(rows, at - 1):
            raise _doubtful_header_error(rows[at - 1], "may be a title or the header", file)
        if doubt := _find_doubt_about_header(rows[at:]):
            raise _doubtful_header_error(header, doubt, file)
    if at:
        title = " ".join(cell.strip() for row in rows[:at] for cell in row.cells if cell.strip())
        notes.append(
            f"The table starts in line {header.line_index + 1}, below the title {quote_for_message(title)}."
        )
    if header.cells in (body := [row.cells for row in rows[at + 1 :]]):
        notes.append(f"Row {body.index(header.cells) + 1} repeats the header, and was loaded like any row.")
    return at


def _doubtful_header_error(row: SampleRow, doubt: str, file: str) -> ParameterError:
    text = ", ".join(cell.strip() for cell in row.cells if cell.strip())
    return ParameterError(
        f"line {row.line_index + 1} of {file} {doubt}: {quote_for_message(text)}",
        f"If that line is the header, pass `skip_lines={row.line_index}` or `--skip-lines {row.line_index}`. "
        "If another is, pass the number of lines above it. "
        "If the file has no header, pass `header=False` or `--no-header`.",
    )


def _may_be_header_that_lacks_names(rows: Sequence[SampleRow], at: int) -> bool:
    """Return whether a row directly above the table could be a header that names more than a first column of many."""
    cells = rows[at].cells
    return (
        len(cells) >= usual_width(rows)
        and (len(cells) <= 2 or rows[at].filled_columns != {0})
        and not any(map(_SENTENCE_PATTERN.match, cells))
        and at + 1 not in _indexes_below_gaps(rows[: at + 3])
        and not cells[0].startswith("# ")
    )


def count_title_rows(rows: Sequence[SampleRow], options: TableLoadOptions, target: TargetTable) -> int:
    """Return the number of rows above the header that look like a title or comments. If in doubt, return 0."""
    if options.skip_lines is not None or not options.header:
        return 0
    width = usual_width(rows)
    columns = set[int]().union(*[row.filled_columns for row in _lower_rows(rows) if len(row.cells) == width])

    def is_prose(row: SampleRow) -> bool:
        return row.has_space_after_delimiters and not rows[-1].has_space_after_delimiters

    def is_comment(row: SampleRow) -> bool:
        return row.cells[0].startswith("#") and (len(row.cells) != width or is_prose(row))

    def spans_table(row: SampleRow) -> bool:  # pandas and R leave the name of the first column empty
        return row.filled_columns >= columns - {0} and max(row.filled_columns) < width and not is_comment(row)

    at = next((at for at, row in enumerate(rows) if spans_table(row)), 0)
    if not at or is_number(rows[at].cells[0]):
        return 0
    last_gap = max(_indexes_below_gaps(rows[: at + 2]) - {at + 1}, default=0)
    for number, row in enumerate(rows[:at]):
        is_sentence = is_prose(row) and len(row.cells) != width
        if len(row.filled_columns) > (2 if number < last_gap else 1) and not (is_comment(row) or is_sentence):
            return 0
    above = rows[at - 1]
    # A short line directly above rows of words can also be a header that lacks names.
    is_clear = (
        rows[at].names_columns_of(target)
        or _has_words_above_numbers(rows[at:])
        or last_gap == at
        or (is_comment(above) and len(above.cells) != width)
    )
    return at if is_clear and not rows[0].names_columns_of(target) else 0


def _lower_rows(rows: Sequence[SampleRow]) -> Sequence[SampleRow]:
    rows = [row for row in rows if not row.cells[0].startswith(("# ", "##")) and row.cells != ["#"]] or rows
    return rows[len(rows) // 2 :]


def _indexes_below_gaps(rows: Sequence[SampleRow]) -> set[int]:
    """Return the indexes of the rows below an empty line. Some files have one below every row, which means nothing."""
    steps = [below.line_index - above.line_index - above.line_count for above, below in pairwise(rows)]
    return {at for at, step in enumerate(steps, 1) if step > min(steps)}


def _has_words_above_numbers(rows: Sequence[SampleRow]) -> bool:
    """Return whether the first row has no numbers, and names a column that has only numbers."""
    names, columns = _names_and_columns(rows)
    return not any(map(is_number, names)) and any(
        name and not re.fullmatch(NULL_MARKER_PATTERN, name) and cells and all(map(is_number, cells))
        for name, cells in zip(names, columns, strict=True)
    )


def _names_and_columns(rows: Sequence[SampleRow]) -> tuple[list[str], list[list[str]]]:
    """Return the cells of the first row, and the cells below each that are not blank. Unused columns are left out."""
    used = sorted(set[int]().union(*[row.filled_columns for row in rows]) & set(range(len(rows[0].cells))))
    columns = [
        [row.cells[at].strip()[:_MAX_SAMPLED_CELL_CHARACTERS] for row in rows if at < len(row.cells)]
        for at in used
    ]
    return [one[0] for one in columns], [list(filter(None, one[1:])) for one in columns]


def _find_doubt_about_header(rows: Sequence[SampleRow]) -> str:
    """Return why the first row may not be the header, or "" if there is no reason."""
    names, _ = _names_and_columns(rows)
    if not _has_words_above_numbers(rows) and (doubt := _find_sign_of_data(rows)):
        return doubt
    if 2 * names[1:].count("") >= len(names):
        return f"names only {sum(map(bool, names))} of the {len(names)} columns"
    if len(rows) < 3 or any(map(is_number, rows[1].cells)):
        return ""
    if (
        (len(names) == 1 and 1 in _indexes_below_gaps(rows))
        or (rows[0].has_space_after_delimiters and not rows[1].has_space_after_delimiters)
        or (names[0].startswith("#") and names[0] != "#" and _has_words_above_numbers(rows[1:]))
    ):
        return "may be a title or the header"
    return ""


def _find_sign_of_data(rows: Sequence[SampleRow]) -> str:
    """Return why the first row may be data, or "" if there is no reason."""
    names, columns = _names_and_columns(rows)
    if (
        is_number(names[0])
        or any(map(_DECIMAL_NUMBER_PATTERN.fullmatch, names))
        or any(map(_header_cell_looks_like_data, names, columns))
    ):
        return "looks like data, not like column names"
    if rows[0].cells not in [row.cells for row in rows[1:]]:
        for name, cells in zip(names, columns, strict=True):
            if name in cells:
                return f"may be data, because {quote_for_message(name)} is also a value below it"
    return ""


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
    if len(last_row) > 2 and _SENTENCE_PATTERN.match(last_row[0]) and not any(map(str.strip, last_row[1:])):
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
    if _YEAR_PATTERN.fullmatch(name) and not all(map(_YEAR_PATTERN.fullmatch, cells)):
        return False  # a table with a column for each year
    form = _classify_cell_format(name)
    return bool(form) and 2 * sum(_classify_cell_format(cell) == form for cell in cells) > len(cells)


def _classify_cell_format(cell: str) -> str:
    """Return a cell's pattern, such as "email", or "0/0/0" for a date with slashes. Return "" for plain words."""
    if kind := _EMAIL_URL_BOOL_OR_UUID_PATTERN.fullmatch(cell):
        return kind.lastgroup or ""
    form, numbers = _NUMBER_PATTERN.subn("0", cell)
    return form if numbers else ""
