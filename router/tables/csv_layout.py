"""Find the delimiter and the header of a CSV file, from its first lines."""

from __future__ import annotations

import contextlib
import csv
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from importlib.util import find_spec, module_from_spec
from typing import Any, Final, NamedTuple

from raylite.policies import limits
from raylite.router.tables.options import ReadOptions

DELIMITERS: Final = ",;\t|"
_SAMPLE_ROWS: Final = 200
_TITLE_ROWS: Final = 30
_EXCEL_HINT: Final = re.compile(r'"?sep=([ -!#-~\t])"?\s*', re.IGNORECASE)
_NUMBER: Final = re.compile(r"\s*[-+]?\d[\d.,]*\s*")


def _private_csv_module() -> Any:
    """Load Python's CSV parser a second time, to raise its limit on fields without changing the application's."""
    spec = find_spec("_csv")
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    module.field_size_limit(limits.VALUE_BYTES)
    return module


_csv: Final = _private_csv_module()
CsvError: Final[type[csv.Error]] = _csv.Error


class Layout(NamedTuple):
    """How a CSV file is laid out.

    Attributes:
        padded: A space follows each delimiter.
        title_lines: The number of lines above the header, or above the first row if there is no header.
        width: The number of columns. Trailing columns without a name or values are not counted.
    """

    delimiter: str
    padded: bool = False
    title_lines: int = 0
    width: int = 0

    def reader(self, lines: Iterable[str], *, strict: bool = True) -> Iterator[list[str]]:
        """Parse lines. The result reads no further than the end of the row that it returns."""
        rows: Iterator[list[str]] = _csv.reader(
            lines, delimiter=self.delimiter, skipinitialspace=self.padded, strict=strict
        )
        return rows


class _Row(NamedTuple):
    line: int
    cells: list[str]

    @property
    def filled(self) -> set[int]:
        return {at for at, cell in enumerate(self.cells) if cell.strip()}

    @property
    def has_number(self) -> bool:
        return any(map(is_number, self.cells))


def is_number(cell: str) -> bool:
    """Return whether a cell looks like a number in any notation."""
    return _NUMBER.fullmatch(cell) is not None


def detect(lines: Sequence[str], skipped: int, options: ReadOptions, usual: str) -> Layout:
    """Return the layout. `lines` follow the `skipped` ones, and `usual` is the delimiter of the file's format."""
    delimiters = options.delimiter or usual + DELIMITERS.replace(usual, "")
    if lines and (hint := _EXCEL_HINT.fullmatch(lines[0])):
        lines, skipped, delimiters = lines[1:], skipped + 1, options.delimiter or hint[1]
    candidates = [_try(lines, delimiter, options) for delimiter in delimiters]
    # Commas are common within the fields of a TSV file, and tabs are rare within any field.
    is_tsv = delimiters[0] == "\t" and candidates[0][1].width > 1
    _, best = candidates[0] if is_tsv else max(candidates, key=lambda candidate: candidate[0])
    return best._replace(title_lines=skipped + best.title_lines)


def _try(lines: Sequence[str], delimiter: str, options: ReadOptions) -> tuple[tuple[float, ...], Layout]:
    """Return how well a delimiter fits, and the layout that follows from it."""
    layout, finds_title = Layout(delimiter), options.header and options.skip_lines is None
    rows = _sample(lines, layout)
    if not rows:
        return (0,), layout
    at = _header_position(rows) if finds_title else 0
    header = rows[at]
    rest = [cell for cell in header.cells[1:] if cell]
    if delimiter != " " and rest and all(cell.startswith(" ") for cell in rest):
        layout = layout._replace(padded=True)
        rows = _sample(lines, layout) or rows
        at = _header_position(rows) if finds_title else 0
        header = rows[at]
    used = max(max(row.filled) + 1 for row in rows[at:]) if options.header else len(header.cells)
    layout = layout._replace(title_lines=header.line, width=min(used, len(header.cells)))
    if layout.width < 2:
        return (0,), layout
    fitting = sum(layout.width <= len(row.cells) and max(row.filled) < layout.width for row in rows[at:])
    return (fitting / len(rows), layout.width), layout


def _sample(lines: Sequence[str], layout: Layout) -> list[_Row]:
    """Return the first rows that are not empty, each with the number of lines above it."""
    rows: list[_Row] = []
    reader: Any = layout.reader(lines, strict=False)
    line = 0
    with contextlib.suppress(CsvError):  # the error is reported, with its line, when the file is read
        for cells in reader:
            if any(map(str.strip, cells)):
                rows.append(_Row(line, cells))
            if len(rows) == _SAMPLE_ROWS:
                break
            line = reader.line_num
    return rows


def _header_position(rows: Sequence[_Row]) -> int:
    """Return the position of the header. It is the first row, unless the rows above another are clearly a title."""
    body = rows[len(rows) // 2 :]
    [(width, _)] = Counter(len(row.cells) for row in reversed(body)).most_common(1)
    columns = set[int]().union(*[row.filled for row in body if len(row.cells) == width])
    for at, row in enumerate(rows[:_TITLE_ROWS]):
        # pandas and R leave the name of the first column empty.
        if len(row.cells) == width and row.filled >= columns - {0}:
            return at if at and _follows_title(rows, at, len(columns)) else 0
        is_comment = row.cells[0].startswith("#") and len(row.cells) != width
        is_apart = any(
            rows[later + 1].line > rows[later].line + 1 for later in range(at, min(at + 5, len(rows) - 1))
        )
        if len(row.filled) > max(2 if is_apart else 1, len(columns) // 2) and not is_comment:
            return 0
    return 0


def _follows_title(rows: Sequence[_Row], at: int, columns: int) -> bool:
    header, above = rows[at], rows[at - 1]
    if is_number(header.cells[0]):
        return False
    if not header.has_number and any(row.has_number for row in rows[at + 1 :]):
        return True
    # Without numbers below the header, a single column whose values contain the delimiter looks much the same.
    return header.line > above.line + 1 or (len(above.filled) == 1 and columns > 2)
