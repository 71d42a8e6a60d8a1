"""Split a CSV file into columns of text. An empty cell is NULL, and `""` is empty text, as in PostgreSQL."""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final, TextIO

import pyarrow as pa

from raylite.files.tables.arrow_batches import arrow_compute
from raylite.files.tables.csv_layout import CsvError, CsvLayout
from raylite.files.tables.options import quote_for_message
from raylite.files.tables.text_files import check_empty_row_limit
from raylite.files.tables.writers import needs_quotes
from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, ParameterError

_READ_BLOCK_CHARACTERS: Final = limits.TABLE_LOAD_CHUNK_BYTES // 2
_COLUMNS_PER_READ_SIZE_INCREASE: Final = 200
"""A block of CSV text grows by `_READ_BLOCK_CHARACTERS` for every this many columns in the file.

Wide files need larger blocks, because each column of a block has a fixed cost.
"""
_NO_QUOTES_ADVICE: Final = "If the file does not quote its fields, pass `quotes=False` or `--no-quotes`."
_QUOTING_ERROR_ADVICE: Final = (
    f'Enclose a field that contains a quote in quotes, and double the quote: "5"" disk". {_NO_QUOTES_ADVICE}'
)


class LineReader:
    """Reads a text file by lines of bounded length. `file_name` is the file's name in error messages."""

    def __init__(self, text: TextIO, file_name: str, skipped_lines: int) -> None:
        self._text_stream = text
        self.file_name = file_name
        for _ in islice(iter(self.next_line, ""), skipped_lines):
            pass

    def next_lines(self, characters: int) -> list[str]:
        """Read whole lines with a total length of about `characters`. Return none at the end of the file."""
        return io.StringIO(self._text_stream.read(characters) + self.next_line(), newline="").readlines()

    def next_line(self) -> str:
        """Read a line, or "" at the end."""
        line = self._text_stream.readline(limits.ROW_BYTES + 1)
        if len(line) > limits.ROW_BYTES:
            advice = "Check that the file is a CSV file."
            raise LimitExceeded(
                f"a line of {self.file_name}", len(line), limits.ROW_BYTES, "characters", advice
            )
        return line


class CsvCellReader:
    """Parses a CSV file into its header and then blocks of text cells. `lines` starts below the file's preamble.

    Attributes:
        empty_row_count: The number of rows so far that were skipped because all their cells are empty.
        is_every_field_quoted: Whether that holds so far. Such a file has no other way to write NULL than `""`.
    """

    def __init__(self, lines: LineReader, layout: CsvLayout) -> None:
        self._lines = lines
        self._layout = layout
        self._lines_consumed = layout.preamble_line_count
        self.empty_row_count = 0
        self.is_every_field_quoted = True
        may_lack_quoting = layout.uses_quotes is None and layout.delimiter == "\t"
        self._stray_quotes = _StrayQuoteCheck(layout) if may_lack_quoting else None

    def read_header(self) -> list[str]:
        lines = [self._lines.next_line()]
        try:
            cells = next(self._create_reader(lines))
        except CsvError as error:
            raise self._quoting_error(error, lines, 0) from None
        self._lines_consumed += len(lines)
        quoted = self._layout.find_quoted_cells(cells, "".join(lines))
        self.is_every_field_quoted = all(quoted) and not all(map(needs_quotes, cells))
        if any(quoted):
            self._stray_quotes = None
        return cells[: self._layout.column_count]

    def read_row_blocks(self) -> Iterator[list[Any]]:
        """Yield the CSV file's rows in blocks. A block has one Arrow array of text for each column."""
        width = self._layout.column_count
        row_count = 0
        while lines := self._lines.next_lines(
            _READ_BLOCK_CHARACTERS * (1 + width // _COLUMNS_PER_READ_SIZE_INCREASE)
        ):
            if cells := self._parse_block(lines):
                columns = [
                    _swap_null_and_empty(pa.array(cells[at::width], pa.string())) for at in range(width)
                ]
                row_count += len(columns[0])
                yield columns
            check_empty_row_limit(self._lines.file_name, self.empty_row_count, row_count)
        if self._stray_quotes:
            self._stray_quotes.raise_if_ambiguous(self._lines.file_name)

    def _parse_block(self, lines: list[str]) -> list[str | None]:
        """Return the cells of all rows that start in these lines, in one list.

        The parser gives "" for NULL, which is common. So the rare empty text is None here.
        """
        width = self._layout.column_count
        text = "".join(lines)
        checks_quotes = '"' in text and (self._stray_quotes is not None or '""' in text)
        block: list[str | None] = []
        count = len(lines)
        reader: Any = self._create_reader(lines)
        start = 0
        try:
            for cells in reader:
                end = reader.line_num
                if (
                    len(cells) != width
                    or not cells[0].strip()
                    or end - start > 1
                    or self.is_every_field_quoted
                    or (checks_quotes and '"' in lines[start])
                ):
                    block += self._check_row(cells, lines[start:end], self._lines_consumed + start + 1)
                else:
                    block += cells
                if end >= count:
                    break
                start = end
        except CsvError as error:
            raise self._quoting_error(error, lines, start) from None
        self._lines_consumed += len(lines)
        if self._stray_quotes:
            self._stray_quotes.comma_count += text.count(",")
        return block

    def _create_reader(self, lines: list[str]) -> Iterator[list[str]]:
        """Return a reader of these lines. If a quoted field continues beyond them, it appends the lines it needs."""

        def read_further_lines() -> Iterator[str]:
            size = 0
            while line := self._lines.next_line():
                if (size := size + len(line)) > limits.ROW_BYTES:
                    raise CsvError("row larger than field limit")
                lines.append(line)
                yield line

        return self._layout.create_reader(chain(lines, read_further_lines()))

    def _check_row(self, cells: list[str], lines: list[str], number: int) -> Sequence[str | None]:
        """Return the cells of a row that may be unusual, with None for each `""`. An empty row has no cells.

        Raise `ParameterError` if the row has too few fields, or extra fields that are not blank.
        """
        width = self._layout.column_count
        text = "".join(lines)
        has_quotes = '"' in text
        if self.is_every_field_quoted and (has_quotes or any(cells)):
            # Each field has its two quotes, and doubles those that it contains.
            self.is_every_field_quoted = text.count('"') == 2 * (len(cells) + "".join(cells).count('"'))
        if not any(map(str.strip, cells)) and (not has_quotes or self.is_every_field_quoted):
            self.empty_row_count += 1
            return ()
        if len(cells) != width and (len(cells) < width or any(map(str.strip, cells[width:]))):
            raise ParameterError(
                f"line {number} of {self._lines.file_name} "
                f"has {len(cells)} {'field' if len(cells) == 1 else 'fields'} "
                f"separated by {self._layout.delimiter!r}, but line "
                f"{self._layout.preamble_line_count + 1} has {width}: "
                f"{quote_for_message(text.rstrip())}",
                "Correct or remove that line. If the header or the delimiter is wrong, "
                "set `skip_lines=` or `delimiter=` (`--skip-lines`, `--delimiter`)."
                + " For a single column, name a delimiter that the file does not contain." * (width == 1)
                + f" {_NO_QUOTES_ADVICE}" * (has_quotes and self._layout.uses_quotes is None),
            )
        if has_quotes and self._stray_quotes and self._stray_quotes.is_disproved_by(cells, lines, number):
            self._stray_quotes = None
        if '""' in text and "" in cells:
            quoted = self._layout.find_quoted_cells(cells, text)
            return [None if quoted[at] and not cell else cell for at, cell in enumerate(cells[:width])]
        return cells[:width]

    def _quoting_error(self, error: Exception, lines: list[str], start: int) -> Exception:
        where = f"line {self._lines_consumed + start + 1} of {self._lines.file_name}"
        if "field limit" in str(error):
            size = max(sum(map(len, lines[start:])), limits.VALUE_BYTES + 1)
            advice = f"Store large values outside the database, or close the quote. {_NO_QUOTES_ADVICE}"
            return LimitExceeded(
                f"the row that starts in {where}", size, limits.VALUE_BYTES, "characters", advice
            )
        is_closed = "expected after" in str(error)
        problem = "has text after its closing quote" if is_closed else "is never closed"
        return ParameterError(
            f"a quoted field in {where} {problem}: {quote_for_message(lines[start])}",
            _QUOTING_ERROR_ADVICE
            if is_closed
            else f"Check that the file is complete. {_QUOTING_ERROR_ADVICE}",
        )


class _StrayQuoteCheck:
    """Finds quotes that may be part of the text, in a TSV file that has not yet shown that it quotes its fields.

    A TSV file often has no quoting. Two stray quotes would then join the rows between them, and a pair of
    quotes around a field would belong to the value.

    Attributes:
        comma_count: The commas outside quoted fields. A spreadsheet quotes every field of a TSV file that has one.
    """

    def __init__(self, layout: CsvLayout) -> None:
        self._layout = layout
        self.comma_count = 0
        self._doubtful_row: tuple[int, str] | None = None
        self._row_with_quoted_comma: tuple[int, str] | None = None

    def is_disproved_by(self, cells: list[str], lines: list[str], number: int) -> bool:
        """Return whether a row makes sense only with quoting. Otherwise remember it if it has two readings."""
        if any(line.count("\t") != len(cells) - 1 for line in lines if line.strip()):
            return True
        is_quoted = self._layout.find_quoted_cells(cells, "".join(lines))
        quoted = [cell for at, cell in enumerate(cells) if is_quoted[at] and cell]
        if any('"' in cell for cell in quoted) or (len(lines) > 1 and quoted == list(filter(None, cells))):
            return True
        if len(lines) > 1 or not all(map(needs_quotes, quoted)):
            self._doubtful_row = self._doubtful_row or (number, lines[0])
        elif commas := sum(cell.count(",") for cell in quoted):
            self.comma_count -= commas
            self._row_with_quoted_comma = self._row_with_quoted_comma or (number, lines[0])
        return False

    def raise_if_ambiguous(self, file: str) -> None:
        """Raise `ParameterError` if a row had two readings. Call this after the file's last row."""
        if row := self._doubtful_row or (self._row_with_quoted_comma if self.comma_count > 0 else None):
            raise ParameterError(
                f"the quotes in line {row[0]} of {file} can enclose a field or be part of the text: "
                f"{quote_for_message(row[1].rstrip())}",
                f"{_NO_QUOTES_ADVICE} Otherwise pass `quotes=True` or `--quotes`.",
            )


def _swap_null_and_empty(cells: Any) -> Any:
    is_empty = arrow_compute.equal(cells, "")
    if cells.null_count:
        is_empty = is_empty.fill_null(False)
        cells = cells.fill_null("")
    return arrow_compute.if_else(is_empty, None, cells) if is_empty.true_count else cells
