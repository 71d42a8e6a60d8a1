"""Find the delimiter and the header of a CSV file, from its first lines."""

from __future__ import annotations

import contextlib
import csv
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from importlib.util import find_spec, module_from_spec
from typing import Any, Final, NamedTuple

from raylite.files.tables.notation import NULL_MARKER_PATTERN
from raylite.files.tables.options import TableLoadOptions
from raylite.files.tables.target import TargetTable
from raylite.protocol import limits
from raylite.protocol.errors import ParameterError

CANDIDATE_DELIMITERS: Final = ",;\t|"
_MAX_SAMPLE_ROWS: Final = 200
_MAX_TITLE_ROWS_ABOVE_HEADER: Final = 30
_MAX_SAMPLED_CELLS_PER_ROW: Final = 1 << 15
"""The maximum number of cells to sample from one row, which is more than a spreadsheet has columns.

Further cells would not change the layout.
"""
_COMMA_OUTSIDE_NUMBER_PATTERN: Final = re.compile(r"(?<!\d),|,(?!\d)")
_EXCEL_SEP_DIRECTIVE_PATTERN: Final = re.compile(r'"?sep=([ -!#-~\t])"?\s*', re.IGNORECASE)
_NUMBER_PATTERN: Final = re.compile(r"\s*[-+]?\d[\d.,]*\s*")


def _load_private_csv_module_copy() -> Any:
    """Load a separate copy of Python's `_csv` module with a higher field size limit.

    The application's own limit stays unchanged.
    """
    spec = find_spec("_csv")
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    module.field_size_limit(limits.VALUE_BYTES)
    return module


_csv_module_copy: Final = _load_private_csv_module_copy()
CsvError: Final[type[csv.Error]] = _csv_module_copy.Error


class CsvLayout(NamedTuple):
    """How a CSV file is laid out.

    Attributes:
        has_space_after_delimiter: A space follows each delimiter.
        preamble_line_count: The number of lines above the header, or above the first row if there is no header.
        column_count: The number of columns. Trailing columns without a name or values are not counted.
        uses_quotes: Whether quotes enclose fields. None assumes that they do, although many TSV files have no quoting.
        sample_rows: The first rows, from the header on.
        runner_up_delimiter: Another delimiter that fits the first rows as well, or "".
    """

    delimiter: str
    has_space_after_delimiter: bool = False
    preamble_line_count: int = 0
    column_count: int = 0
    uses_quotes: bool | None = True
    sample_rows: Sequence[Sequence[str]] = ()
    runner_up_delimiter: str = ""

    def create_reader(self, lines: Iterable[str], *, strict: bool = True) -> Iterator[list[str]]:
        """Return a CSV reader over the lines. It never reads beyond the end of the row that it returns."""
        rows: Iterator[list[str]] = _csv_module_copy.reader(
            lines,
            delimiter=self.delimiter,
            skipinitialspace=self.has_space_after_delimiter,
            strict=strict,
            quoting=csv.QUOTE_NONE if self.uses_quotes is False else csv.QUOTE_MINIMAL,
        )
        return rows

    def delimiter_offsets(self, line: str, limit: int, *, starts_in_quotes: bool = False) -> list[int]:
        """Return the offsets of the first `limit` delimiters of a line that are outside quotes.

        Unlike the CSV reader, this needs no memory for the remaining fields.
        """
        delimiter = re.escape(self.delimiter)
        in_quotes = r'(?>(?:[^"]++|"")*)"?+'
        spaces = " *+" * self.has_space_after_delimiter
        unquoted = f"[^{delimiter}]*+{delimiter}"
        field = re.compile(spaces + f'(?>(?:"{in_quotes})?)' * (self.uses_quotes is not False) + unquoted)
        found = (re.compile(in_quotes + unquoted) if starts_in_quotes else field).match(line)
        offsets: list[int] = []
        while found and len(offsets) < limit:
            offsets.append(found.end() - 1)
            found = field.match(line, found.end())
        return offsets


class _SampleRow(NamedTuple):
    line_index: int
    cells: list[str]

    @property
    def non_empty_columns(self) -> set[int]:
        return {at for at, cell in enumerate(self.cells) if cell.strip()}

    @property
    def has_number(self) -> bool:
        return any(map(is_number, self.cells))


class _DelimiterCandidate(NamedTuple):
    """A possible CSV delimiter, with the layout that it produces and measures of how well it fits.

    Candidates are ranked by whether the header names the target table's columns, then by the fraction of
    rows that fit the header's width, and then by the fewest quotes left inside cells.
    """

    layout: CsvLayout
    header_matches_target_table: bool = False
    fraction_of_rows_fitting_header: float = 0
    stray_quote_count: int = 0

    @property
    def score(self) -> tuple[float, ...]:
        return self.header_matches_target_table, self.fraction_of_rows_fitting_header, -self.stray_quote_count


def is_number(cell: str) -> bool:
    """Return whether a cell looks like a number in any notation."""
    return _NUMBER_PATTERN.fullmatch(cell) is not None


def detect_layout(
    lines: Sequence[str], skipped: int, options: TableLoadOptions, usual: str, target: TargetTable
) -> CsvLayout:
    """Detect the delimiter, the header line and the number of columns of a CSV file from a sample of its lines.

    `skipped` is the number of lines before the sample, and `usual` is the default delimiter of the file's format.

    Raises:
        ParameterError: Two delimiters fit equally well.
    """
    delimiters = options.delimiter or usual + CANDIDATE_DELIMITERS.replace(usual, "")
    if lines and (hint := _EXCEL_SEP_DIRECTIVE_PATTERN.fullmatch(lines[0])):
        lines = lines[1:]
        skipped = skipped + 1
        delimiters = options.delimiter or hint[1]
    candidates = [_evaluate_delimiter(lines, delimiter, options, target) for delimiter in delimiters]
    merit = max(one.score for one in candidates)
    tied = [one.layout for one in candidates if one.score == merit]
    # Commas are common within the fields of a TSV file, and tabs are rare within any field.
    if delimiters[0] == "\t" and candidates[0].layout.column_count > 1:
        best = candidates[0].layout
    elif delimiters[0] == "\t" and _may_be_single_column(max(candidates, key=lambda one: one.score), lines):
        rival = tied[0].delimiter if tied[0].column_count > 1 else ""
        best = candidates[0].layout._replace(runner_up_delimiter=rival)
    else:
        best = (
            tied[0]
            if len(tied) == 1 or tied[0].column_count < 2
            else _break_delimiter_tie(tied, options, target)
        )
    return best._replace(preamble_line_count=skipped + best.preamble_line_count)


def _may_be_single_column(rival: _DelimiterCandidate, lines: Sequence[str]) -> bool:
    """Return whether a TSV file without tabs has one column, although the delimiter of `rival` splits its lines.

    That is so if the delimiter is punctuation, is missing from the first line, or fits few rows.
    """
    above = "".join(lines[: rival.layout.preamble_line_count]).lstrip().splitlines()
    has_name_above = bool(above) and all(one.strip() and not one.startswith("#") for one in above)
    return not rival.header_matches_target_table and (
        rival.layout.has_space_after_delimiter
        or has_name_above
        or rival.fraction_of_rows_fitting_header <= 0.5
    )


def _break_delimiter_tie(
    tied: Sequence[CsvLayout], options: TableLoadOptions, target: TargetTable
) -> CsvLayout:
    """Return the most plausible of several CSV layouts whose delimiters fit the sample rows equally well.

    Raise `ParameterError` if the best two are equally plausible.
    """
    columns = sum(not one.is_generated for one in target.columns.values())

    def merit(layout: CsvLayout) -> tuple[int, ...]:
        cells = [cell for row in layout.sample_rows[options.header :] for cell in row if "," in cell]
        has_decimal_commas = (
            options.decimal != "." and cells and not any(map(_COMMA_OUTSIDE_NUMBER_PATTERN.search, cells))
        )
        return (
            not options.header and layout.column_count == columns,
            layout.delimiter == "\t",
            layout.delimiter != "," and options.decimal == ",",
            layout.delimiter == ";" and bool(has_decimal_commas) and all(map(is_number, cells)),
            layout.column_count,
        )

    best, second, *_ = sorted(tied, key=merit, reverse=True)
    if merit(best) == merit(second):
        raise ParameterError(
            f"the delimiter is ambiguous: both {best.delimiter!r} and {second.delimiter!r} split each of the first "
            f"rows into {best.column_count} fields",
            "Set it with `delimiter=` or `--delimiter`.",
        )
    return best._replace(runner_up_delimiter=second.delimiter)


def _evaluate_delimiter(
    lines: Sequence[str], delimiter: str, options: TableLoadOptions, target: TargetTable
) -> _DelimiterCandidate:
    """Parse the sample lines with one delimiter, and return the resulting layout with its scores."""
    layout = CsvLayout(
        delimiter, uses_quotes=True if options.quotes is None and delimiter != "\t" else options.quotes
    )
    rows = _parse_sample_rows(lines, layout)
    if not rows:
        return _DelimiterCandidate(layout)
    at = _find_header_or_first_row(rows, options, target)
    rest = [cell for cell in rows[at].cells[1:] if cell]
    if delimiter != " " and rest and all(cell.startswith(" ") for cell in rest):
        layout = layout._replace(has_space_after_delimiter=True)
        rows = _parse_sample_rows(lines, layout) or rows
        at = _find_header_or_first_row(rows, options, target)
    header = rows[at]
    table = rows[at:]
    used = max(max(row.non_empty_columns) + 1 for row in table) if options.header else len(header.cells)
    width = min(used, len(header.cells))
    layout = layout._replace(
        preamble_line_count=header.line_index, column_count=width, sample_rows=[row.cells for row in table]
    )
    names_columns = options.header and _cells_are_target_column_names(header, target)
    if width < 2:
        return _DelimiterCandidate(layout, names_columns and at == 0 and len(target.columns) == 1)
    fitting = sum(width <= len(row.cells) and max(row.non_empty_columns) < width for row in table)
    stray_quotes = sum('"' in cell for row in table for cell in row.cells)
    return _DelimiterCandidate(layout, names_columns, fitting / len(rows), stray_quotes)


def _cells_are_target_column_names(row: _SampleRow, target: TargetTable) -> bool:
    return all(
        target.column(row.cells[at]) or target.column(row.cells[at].strip()) for at in row.non_empty_columns
    )


def _find_header_or_first_row(
    rows: Sequence[_SampleRow], options: TableLoadOptions, target: TargetTable
) -> int:
    """Return the index in `rows` of the CSV header, or of the first data row if there is no header."""
    if options.skip_lines is not None:
        return 0
    if not options.header:
        return next((at for at, row in enumerate(rows) if not row.cells[0].startswith("# ")), 0)
    if len(rows[0].non_empty_columns) == len(target.columns) and _cells_are_target_column_names(
        rows[0], target
    ):
        return 0
    comments = _count_comment_rows(rows)
    return comments + _count_title_rows(rows[comments:])


def _count_comment_rows(rows: Sequence[_SampleRow]) -> int:
    """Return the number of comment rows at the top of a CSV file, such as those that start with #.

    The last row that starts with # is not counted if it looks like the header.
    """
    marked = next((at for at, row in enumerate(rows) if not row.cells[0].startswith("#")), 0)
    if len(rows) < 2:
        return 0
    last = rows[max(0, marked - 1)]
    following = rows[max(1, marked)]
    is_prose = _has_space_after_delimiters(last) and not any(cell.startswith(" ") for cell in following.cells)
    is_complete = not any(re.fullmatch(NULL_MARKER_PATTERN, cell.strip()) for cell in following.cells[1:])
    heads_numbers = (
        is_complete and not following.has_number and any(row.has_number for row in rows[marked + 1 :])
    )
    if not marked:  # a title such as "Station Alpha, yearly mean"
        return int(is_prose and heads_numbers and len(last.cells) == len(following.cells))
    is_comment = len(last.cells) != len(following.cells) or (
        (is_prose and not is_number(following.cells[0]))
        or (heads_numbers and last.cells[0][1:2] in (" ", "#"))
    )
    return marked if is_comment else marked - 1


def _has_space_after_delimiters(row: _SampleRow) -> bool:
    return len(row.cells) > 1 and all(cell.startswith(" ") for cell in row.cells[1:])


def _parse_sample_rows(lines: Sequence[str], layout: CsvLayout) -> list[_SampleRow]:
    """Return the first rows that are not empty, each with the number of lines above it."""
    rows: list[_SampleRow] = []
    line = 0

    def shortened_lines() -> Iterator[str]:
        for at, text in enumerate(lines):
            if len(text) <= _MAX_SAMPLED_CELLS_PER_ROW:
                yield text
            elif layout.delimiter not in text and '"' not in text:  # one cell, whose start is enough
                yield text[:_MAX_SAMPLED_CELLS_PER_ROW]
            else:
                ends = layout.delimiter_offsets(text, _MAX_SAMPLED_CELLS_PER_ROW, starts_in_quotes=at > line)
                yield text[: ends[-1]] if len(ends) == _MAX_SAMPLED_CELLS_PER_ROW else text

    reader: Any = layout.create_reader(shortened_lines(), strict=False)
    with contextlib.suppress(CsvError):  # the error is reported, with its line, when the file is read
        for cells in reader:
            if any(map(str.strip, cells)):
                rows.append(_SampleRow(line, cells))
            if len(rows) == _MAX_SAMPLE_ROWS:
                break
            line = reader.line_num
    return rows


def _count_title_rows(rows: Sequence[_SampleRow]) -> int:
    """Return the number of rows above the CSV header that hold a title or caption. If in doubt, return 0."""
    body = rows[len(rows) // 2 :]
    [(width, _)] = Counter(len(row.cells) for row in reversed(body)).most_common(1)
    columns = set[int]().union(*[row.non_empty_columns for row in body if len(row.cells) == width])
    # pandas and R leave the name of the first column empty.
    spanning = (
        at
        for at, row in enumerate(rows[:_MAX_TITLE_ROWS_ABOVE_HEADER])
        if len(row.cells) == width and row.non_empty_columns >= columns - {0}
    )
    if not (header_at := next(spanning, 0)):
        return 0
    # A header can also name columns that have no values, and so can a row of group names above it.
    half = max(len(columns), len(rows[header_at].non_empty_columns)) // 2
    for at, row in enumerate(rows[:header_at]):
        is_comment = row.cells[0].startswith("#") and len(row.cells) != width
        is_apart = any(
            rows[later + 1].line_index > rows[later].line_index + 1
            for later in range(at, min(at + 5, len(rows) - 1))
        )
        if len(row.non_empty_columns) > max(2 if is_apart else 1, half) and not is_comment:
            return 0
    return header_at if _is_header_below_title(rows, header_at, len(columns)) else 0


def _is_header_below_title(rows: Sequence[_SampleRow], at: int, columns: int) -> bool:
    header = rows[at]
    above = rows[at - 1]
    if is_number(header.cells[0]):
        return False
    if not header.has_number and any(row.has_number for row in rows[at + 1 :]):
        return True
    # Without numbers below the header, a single column whose values contain the delimiter looks much the same.
    return header.line_index > above.line_index + 1 or (len(above.non_empty_columns) == 1 and columns > 2)
