"""Find the delimiter and the header of a CSV file, from its first lines."""

from __future__ import annotations

import contextlib
import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from importlib.util import find_spec, module_from_spec
from typing import Any, Final, NamedTuple

from raylite.files.tables import csv_header
from raylite.files.tables.csv_header import SampleRow
from raylite.files.tables.options import TableLoadOptions
from raylite.files.tables.target import TargetTable
from raylite.protocol import limits
from raylite.protocol.errors import ParameterError

_CANDIDATE_DELIMITERS: Final = ",;\t|"
_MAX_SAMPLE_ROWS: Final = 200
_MAX_SAMPLED_CELLS_PER_ROW: Final = 1 << 15
"""More than a spreadsheet has columns. Further cells would not change the layout."""
SAMPLE_CHARACTERS: Final = 64 << 10
"""The length of the text at the start of a file from which its layout is found."""
_SET_DELIMITER_ADVICE: Final = "Set it with `delimiter=` or `--delimiter`."
_EXCEL_SEP_DIRECTIVE_PATTERN: Final = re.compile(r'"?sep=([ -!#-~\t])"?\s*', re.IGNORECASE)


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
        uses_quotes: Whether quotes enclose fields. With None they do, unless that is ambiguous.
    """

    delimiter: str
    has_space_after_delimiter: bool = False
    preamble_line_count: int = 0
    column_count: int = 0
    uses_quotes: bool | None = None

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

    def find_quoted_cells(self, cells: Sequence[str], text: str) -> list[bool]:
        """Return for each cell of the row `text` whether it was quoted, which Python's CSV parser does not report."""
        found = []
        at = 0
        for cell in cells:
            while self.has_space_after_delimiter and text.startswith(" ", at):
                at += 1
            found.append(self.uses_quotes is not False and text.startswith('"', at))
            at += len(cell) + (cell.count('"') + 2 if found[-1] else 0) + 1
        return found


def detect_layout(
    lines: Sequence[str],
    usual: str,
    options: TableLoadOptions,
    target: TargetTable,
    file: str,
    notes: list[str],
) -> CsvLayout:
    """Find the delimiter, the header line and the number of columns of a CSV file.

    `lines` are the first lines that `skip_lines` leaves, and `usual` is the delimiter of the file's format.

    Raises:
        ParameterError: The file is empty, or its delimiter or header is ambiguous.
    """
    skipped = options.skip_lines or 0
    delimiter = options.delimiter
    if lines and (hint := _EXCEL_SEP_DIRECTIVE_PATTERN.fullmatch(lines[0])):
        lines = lines[1:]
        skipped += 1
        delimiter = delimiter or hint[1]
    layout = CsvLayout(
        delimiter or _choose_delimiter(lines, usual, options, target), uses_quotes=options.quotes
    )
    rows = _parse_sample_rows(lines, layout, skipped)
    if not rows:
        raise ParameterError(
            f"there is nothing to load, because {file} has no header or rows"
            + (f" after line {skipped}" if skipped else "")
        )
    at = csv_header.find_header(rows, options, target, file, notes)
    top = rows[at].line_index
    if layout.delimiter != " " and rows[at].has_space_after_delimiters:
        if usual == "\t" and layout.delimiter != usual and delimiter is None:
            raise ParameterError(
                f"the delimiter is ambiguous: {file} has no tabs, and {layout.delimiter!r} may be punctuation",
                _SET_DELIMITER_ADVICE,
            )
        layout = layout._replace(has_space_after_delimiter=True)
    table = _parse_sample_rows(lines[top - skipped :], layout, top) or rows[at:]
    width = len(table[0].cells)
    if options.header:
        width = min(width, max(max(row.filled_columns) + 1 for row in table))
    return layout._replace(preamble_line_count=top, column_count=width)


def _choose_delimiter(
    lines: Sequence[str], usual: str, options: TableLoadOptions, target: TargetTable
) -> str:
    """Return the delimiter of a file. Raise `ParameterError` if two split the table equally well."""
    samples = {
        one: rows
        for one in dict.fromkeys(usual + _CANDIDATE_DELIMITERS)
        if (rows := _parse_sample_rows(lines, CsvLayout(one, uses_quotes=options.quotes)))
    }
    for one, rows in samples.items():
        if options.header and rows[0].names_columns_of(target):
            return one
    candidates = [
        one for one, rows in samples.items() if len(rows[0].cells) > 1 or csv_header.usual_width(rows) > 1
    ]
    if len(candidates) < 2 or candidates[0] == "\t" == usual:
        return candidates[0] if candidates else usual
    best = _most_consistent_delimiter(lines, candidates, options)
    top = samples[best][csv_header.count_title_rows(samples[best], options, target)].line_index
    tables = {one: [row.cells for row in samples[one] if row.line_index >= top] for one in candidates}
    quotes = {one: sum('"' in cell for row in rows for cell in row) for one, rows in tables.items()}
    even = [
        one
        for one, rows in tables.items()
        if len(set(map(len, rows))) == 1 and len(rows[0]) > 1 and quotes[one] == min(quotes.values())
    ]
    if len(even) < 2:
        return even[0] if even else best
    if "\t" in even:  # tabs are rare within a field
        return "\t"
    if even == [",", ";"] and options.decimal != ".":
        with_commas = [cell for row in tables[";"][options.header :] for cell in row if "," in cell]
        if options.decimal == "," or (with_commas and all(map(csv_header.is_number, with_commas))):
            return ";"
    raise ParameterError(
        f"the delimiter is ambiguous: both {even[0]!r} and {even[1]!r} split the first rows evenly",
        _SET_DELIMITER_ADVICE,
    )


def _most_consistent_delimiter(
    lines: Sequence[str], candidates: Sequence[str], options: TableLoadOptions
) -> str:
    """Return the candidate that CleverCSV rates highest, by the shapes of the rows and the types of the cells."""
    from clevercsv.consistency import ConsistencyDetector  # noqa: PLC0415 - most files have one candidate
    from clevercsv.dialect import SimpleDialect  # noqa: PLC0415

    sample = "".join([line for line in lines if line.strip()][:_MAX_SAMPLE_ROWS])
    dialects = {one: SimpleDialect(one, "" if options.quotes is False else '"', "") for one in candidates}
    scores = ConsistencyDetector().compute_consistency_scores(
        sample[:SAMPLE_CHARACTERS].replace("\0", ""), list(dialects.values())
    )
    return max(candidates, key=lambda one: scores[dialects[one]].Q or 0)


def _parse_sample_rows(lines: Sequence[str], layout: CsvLayout, skipped: int = 0) -> list[SampleRow]:
    """Return the first rows that are not empty. `skipped` is the number of lines above `lines`."""
    rows: list[SampleRow] = []
    line = 0
    reader: Any = layout.create_reader(lines, strict=False)
    with contextlib.suppress(CsvError):  # the error is reported, with its line, when the file is read
        for cells in reader:
            line_count = reader.line_num - line
            if any(map(str.strip, cells)):
                rows.append(SampleRow(skipped + line, cells[:_MAX_SAMPLED_CELLS_PER_ROW], line_count))
            elif rows and '"' in lines[line]:  # a row of empty texts is no gap
                rows[-1] = rows[-1]._replace(line_count=rows[-1].line_count + line_count)
            if len(rows) == _MAX_SAMPLE_ROWS:
                break
            line = reader.line_num
    return rows
