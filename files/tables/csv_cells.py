"""Split a CSV file into columns of text. An empty cell is NULL, and `""` is empty text, as in PostgreSQL."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator, Sequence
from itertools import count, islice
from typing import Any, BinaryIO, Final, TextIO, cast

import pyarrow as pa
import pyarrow.csv

from raylite.files.tables.csv_layout import CsvError, CsvLayout
from raylite.files.tables.options import quote_for_message
from raylite.files.tables.text_files import check_empty_row_limit
from raylite.files.tables.writers import NEEDS_QUOTES_PATTERN
from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, ParameterError

_LAYOUT_DETECTION_CHARACTERS: Final = 64 << 10
_READ_BLOCK_CHARACTERS: Final = limits.TABLE_LOAD_CHUNK_BYTES // 2
_COLUMNS_PER_READ_SIZE_INCREASE: Final = 200
"""A block of CSV text grows by `_READ_BLOCK_CHARACTERS` for every this many columns in the file.

Wide files need larger blocks, because each column of a block has a fixed cost.
"""
_MAX_FIELDS_PER_ROW: Final = 1 << 20
"""The number of fields from which a row is refused unparsed, because each field takes memory even if it is empty."""
_MAX_ARROW_BLOCK_CHARACTERS: Final = 16 << 20
"""The size from which a block must end in a very long line, whose fields have to be counted before it is parsed."""
_LINE_PATTERN: Final = re.compile(r"[^\r\n]++(?:\r\n?|\n)?|\r\n?|\n")
_QUOTING_ERROR_ADVICE: Final = (
    'Enclose a field that contains a quote in quotes, and double the quote: "5"" disk". '
    "If the file does not quote its fields, pass `quotes=False` or `--no-quotes`."
)
_MAX_LINES_BEFORE_BLOCK_READS: Final = 100
"""The maximum number of lines to read one by one when a quoted field continues past the end of a block.

The rest is read in blocks.
"""


class LineReader:
    """Reads a text file by single lines or by blocks of lines. `file_name` is the file's name in error messages."""

    def __init__(self, text: TextIO, file_name: str) -> None:
        self._text_stream = text
        self.file_name = file_name
        self._pushback_buffer = io.StringIO(newline="")

    def skip_lines(self, count: int) -> None:
        """Read and discard the next `count` lines."""
        for _ in islice(iter(self.next_line, ""), count):
            pass

    def read_sample_lines(self) -> list[str]:
        """Read the first lines of the text, from which its layout is detected."""
        return _LINE_PATTERN.findall(self.next_block_of_lines(_LAYOUT_DETECTION_CHARACTERS))

    def next_block_of_lines(self, characters: int) -> str:
        """Read whole lines with a total length of about `characters`. Return "" at the end of the file."""
        return (
            self._pushback_buffer.read(characters) or self._text_stream.read(characters)
        ) + self.next_line()

    def next_lines_without_quotes(self) -> str:
        """Read a block of whole lines, and stop before the first line that contains a double quote.

        Later calls return that line and the rest of its block, one line at a time.
        """
        if line := self._pushback_buffer.readline():
            return line
        block = self.next_block_of_lines(_LAYOUT_DETECTION_CHARACTERS)
        if (quote := block.find('"')) < 0:
            return block
        end = 1 + max(block.rfind("\n", 0, quote), block.rfind("\r", 0, quote))
        self._pushback_buffer = io.StringIO(block[end:], newline="")
        return block[:end] or self.next_line()

    def next_line(self) -> str:
        """Read a line, or "" at the end."""
        line = self._pushback_buffer.readline() or self._text_stream.readline(limits.ROW_BYTES + 1)
        if len(line) > limits.ROW_BYTES:
            advice = "Check that the file is a CSV file."
            raise LimitExceeded(
                f"a line of {self.file_name}", len(line), limits.ROW_BYTES, "characters", advice
            )
        return line


class CsvCellReader:
    """Parses a CSV file into its header and then blocks of text cells.

    Attributes:
        empty_row_count: The number of rows so far that were skipped because all their cells are empty.
        quoted_column_indexes: The columns from whose fields quotes were removed. They are recorded for a
            warning, and only if it is uncertain whether the file uses quoting.
        is_every_field_quoted: Whether the header suggests that the file quotes every field, even a missing one.
        has_unquoted_empty_field: Whether a row so far had an empty field without quotes.
        empty_text_column_indexes: The columns that had `""` so far.
        first_multiline_row_line_number: Where the first row that spans several lines starts, or 0.
    """

    def __init__(self, lines: LineReader, layout: CsvLayout) -> None:
        self._lines = lines
        self._layout = layout
        self._lines_consumed = layout.preamble_line_count
        self.is_every_field_quoted = self.has_unquoted_empty_field = False
        self.empty_text_column_indexes: set[int] = set()
        self._parses_quotes = layout.uses_quotes is not False
        self._tracks_quoted_columns = layout.uses_quotes is None
        self.empty_row_count = self.first_multiline_row_line_number = self._parsed_row_count = 0
        self.quoted_column_indexes: set[int] = set()
        delimiter = re.escape(layout.delimiter)
        self._empty_row_pattern = re.compile(rf"\n(?>(?:[^\S\n]|{delimiter})*)\n")
        self._drop_separators = str.maketrans(dict.fromkeys(f" \t\r\n{layout.delimiter}"))
        lines.skip_lines(layout.preamble_line_count)

    def read_header(self) -> list[str]:
        for cells, text, _ in self._parse_lines([self._lines.next_line()]):
            quoted = self._find_quoted_cells(cells, text)
            names = cells[: self._layout.column_count]
            self.is_every_field_quoted = all(quoted[: len(names)]) and not all(
                map(NEEDS_QUOTES_PATTERN.search, names)
            )
            self._tracks_quoted_columns = self._tracks_quoted_columns and not any(quoted)
            return names
        return []

    def read_row_blocks(self) -> Iterator[list[Any]]:
        """Yield the CSV file's rows in blocks. A block has one Arrow array of text for each column."""
        while block := self._lines.next_block_of_lines(
            _READ_BLOCK_CHARACTERS * (1 + self._layout.column_count // _COLUMNS_PER_READ_SIZE_INCREASE)
        ):
            columns = [] if self._skip_block_of_empty_rows(block) else self._parse_with_arrow(block)
            if columns is None:
                rows = [
                    row
                    for parsed in self._parse_lines(_LINE_PATTERN.findall(block))
                    if (row := self._cells_to_row_values(*parsed))
                ]
                columns = [pa.array(column, pa.string()) for column in zip(*rows, strict=True)]
            if columns:
                self._parsed_row_count += len(columns[0])
                self.has_unquoted_empty_field |= any(one.null_count for one in columns)
                yield columns
            check_empty_row_limit(self._lines.file_name, self.empty_row_count, self._parsed_row_count)

    def _skip_block_of_empty_rows(self, block: str) -> bool:
        """Return whether a block has only empty rows. If so, add them to the count of skipped rows."""
        if block[:100].translate(self._drop_separators) or block.translate(self._drop_separators):
            return False
        lines = _count_lines(block)
        self.empty_row_count += lines
        self._lines_consumed += lines
        return True

    def _parse_with_arrow(self, block: str) -> list[Any] | None:
        """Parse a block of CSV text with Arrow, which is several times faster than Python's parser.

        Return None if the block has quotes or errors. Python's parser must then read it, because Arrow
        accepts an unclosed quote and reports no line numbers.
        """
        if (
            (self._parses_quotes and '"' in block)
            or len(block) > _MAX_ARROW_BLOCK_CHARACTERS
            or block[0] == "\ufeff"
            or self._layout.has_space_after_delimiter
        ):
            return None
        if "\r" in block:
            block = block.replace("\r\n", "\n").replace("\r", "\n")
        if self._empty_row_pattern.search(f"\n{block}" if block[-1] == "\n" else f"\n{block}\n"):
            return None
        data = block.encode()
        names = [str(at) for at in range(self._layout.column_count)]
        try:
            table = pyarrow.csv.read_csv(
                cast("BinaryIO", pa.BufferReader(data)),
                pyarrow.csv.ReadOptions(use_threads=False, block_size=len(data) + 1, column_names=names),
                pyarrow.csv.ParseOptions(delimiter=self._layout.delimiter, quote_char=False),
                pyarrow.csv.ConvertOptions(
                    column_types=dict.fromkeys(names, pa.string()), null_values=[""], strings_can_be_null=True
                ),
            )
        except pa.ArrowInvalid:
            return None
        self._lines_consumed += table.num_rows
        return [column.combine_chunks() for column in table.columns]

    def _parse_lines(self, lines: list[str]) -> Iterator[tuple[list[str], str, int]]:
        """Yield the cells, the text and the line number of each row that starts in these lines."""
        start = field_count = 0
        counted_row = -1

        def checked(line: str) -> str:
            """Return the last of `lines`, unless it gives its row too many fields."""
            nonlocal field_count, counted_row
            if counted_row != start:
                field_count = 0
                counted_row = start
            in_quotes = start < len(lines) - 1
            if ('"' in line) if in_quotes else (len(line) >= _MAX_FIELDS_PER_ROW or '"' in line):
                field_count += len(
                    self._layout.delimiter_offsets(line, _MAX_FIELDS_PER_ROW, starts_in_quotes=in_quotes)
                )
            if field_count >= _MAX_FIELDS_PER_ROW:
                raise ParameterError(
                    f"line {self._lines_consumed + 1} of {self._lines.file_name} has more than "
                    f"{_MAX_FIELDS_PER_ROW:,} fields separated by {self._layout.delimiter!r}",
                    "Correct or remove that line.",
                )
            return line

        def continued() -> Iterator[str]:
            # Only the last line of a block, and the lines after it, can be long.
            yield from lines[:-1]
            yield checked(lines[-1])
            size = 0
            for number in count():  # a quoted field continues beyond the block
                more = (
                    self._lines.next_line()
                    if number < _MAX_LINES_BEFORE_BLOCK_READS
                    else self._lines.next_lines_without_quotes()
                )
                if not more:
                    return
                if (size := size + len(more)) > limits.ROW_BYTES:
                    raise self._row_too_long_error(size, limits.ROW_BYTES)
                lines.append(more)
                yield checked(more)

        reader: Any = self._layout.create_reader(continued())
        while start < len(lines):
            line = self._lines_consumed + 1
            try:
                cells = next(reader)
            except CsvError as error:
                if "field limit" in str(error):
                    raise self._row_too_long_error(sum(map(len, lines[start:])), limits.VALUE_BYTES) from None
                is_closed = "expected after" in str(error)
                problem = "has text after its closing quote" if is_closed else "is never closed"
                raise ParameterError(
                    f"a quoted field in line {line} of {self._lines.file_name} "
                    f"{problem}: {quote_for_message(lines[start])}",
                    _QUOTING_ERROR_ADVICE
                    if is_closed
                    else f"Check that the file is complete. {_QUOTING_ERROR_ADVICE}",
                ) from None
            end = reader.line_num
            if end == start + 1:
                text = lines[start]
                self._lines_consumed += 1
            else:
                text = "".join(lines[start:end])
                self._lines_consumed += _count_lines(text)
                self.first_multiline_row_line_number = self.first_multiline_row_line_number or line
            yield cells, text, line
            start = end

    def _row_too_long_error(self, size: int, limit: int) -> LimitExceeded:
        return LimitExceeded(
            f"the row that starts in line {self._lines_consumed + 1} of {self._lines.file_name}",
            size,
            limit,
            "characters",
            "Store large values outside the database. If the row has no such value, look for a missing closing quote.",
        )

    def _cells_to_row_values(self, cells: list[str], text: str, line: int) -> Sequence[str | None] | None:
        """Return a CSV row's text values, with None for each NULL. Return None instead if the row is empty.

        Raise `ParameterError` if the row has too few fields, or extra fields that are not blank.
        """
        width = self._layout.column_count
        has_quotes = self._parses_quotes and '"' in text
        if not any(map(str.strip, cells)) and (not has_quotes or self.is_every_field_quoted):
            self.empty_row_count += 1
            return None
        if len(cells) != width and (len(cells) < width or any(map(str.strip, cells[width:]))):
            raise ParameterError(
                f"line {line} of {self._lines.file_name} "
                f"has {len(cells)} {'field' if len(cells) == 1 else 'fields'} "
                f"separated by {self._layout.delimiter!r}, but line "
                f"{self._layout.preamble_line_count + 1} has {width}: "
                f"{quote_for_message(text.rstrip())}",
                "Correct or remove that line. If the header or the delimiter is wrong, "
                "set `skip_lines=` or `delimiter=` (`--skip-lines`, `--delimiter`).",
            )
        if has_quotes and self._tracks_quoted_columns:
            quoted = self._find_quoted_cells(cells, text)
            self.quoted_column_indexes.update(at for at in range(width) if quoted[at] and cells[at])
        if has_quotes and '""' in text and "" in cells:
            quoted = self._find_quoted_cells(cells, text)
            self.empty_text_column_indexes.update(at for at in range(width) if quoted[at] and not cells[at])
            return [cell if cell or quoted[at] else None for at, cell in enumerate(cells[:width])]
        return [cell or None for cell in cells[:width]] if "" in cells else cells[:width]

    def _find_quoted_cells(self, cells: Sequence[str], text: str) -> list[bool]:
        """Return for each cell of a row whether it was quoted, which Python's CSV parser does not report."""
        found = []
        at = 0
        for cell in cells:
            while self._layout.has_space_after_delimiter and text.startswith(" ", at):
                at += 1
            found.append(self._parses_quotes and text.startswith('"', at))
            at += len(cell) + (cell.count('"') + 2 if found[-1] else 0) + 1
        return found


def _count_lines(text: str) -> int:
    return text.count("\n") + text.count("\r") - text.count("\r\n") + (text[-1] not in "\r\n")
