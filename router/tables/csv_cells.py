"""Split a CSV file into columns of text. An empty cell is NULL, and `""` is empty text, as in PostgreSQL."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, BinaryIO, Final, TextIO, cast

import pyarrow as pa
import pyarrow.csv

from raylite.policies import limits
from raylite.policies.errors import LimitExceeded, ParameterError
from raylite.router.tables.csv_layout import CsvError, Layout
from raylite.router.tables.options import shown

_SAMPLE_CHARACTERS: Final = 64 << 10
_BLOCK_CHARACTERS: Final = limits.LOAD_CHUNK_BYTES // 2
_BLOCK_COLUMNS: Final = 200
"""Blocks are larger for each so many columns, because every column of a block has a fixed cost."""
_LINE: Final = re.compile(r"[^\r\n]*(?:\r\n?|\n)|[^\r\n]+")
_QUOTING: Final = 'Enclose a field that contains a quote in quotes, and double the quote: "5"" disk".'


class Lines:
    """The lines of a text, in blocks. `name` is what messages call the text."""

    def __init__(self, text: TextIO, name: str) -> None:
        self._text, self.name = text, name

    def skip(self, count: int) -> None:
        """Drop lines."""
        for _ in islice(iter(self.next_line, ""), count):
            pass

    def sample(self) -> list[str]:
        """Read the first lines."""
        return _LINE.findall(self.next_block(_SAMPLE_CHARACTERS))

    def next_block(self, characters: int) -> str:
        """Read whole lines of about this length, or "" at the end."""
        return self._text.read(characters) + self.next_line()

    def next_line(self) -> str:
        """Read a line, or "" at the end."""
        line = self._text.readline(limits.ROW_BYTES + 1)
        if len(line) > limits.ROW_BYTES:
            advice = "Check that the file is a CSV file."
            raise LimitExceeded(f"a line of {self.name}", len(line), limits.ROW_BYTES, "characters", advice)
        return line


class CellReader:
    """Reads the header and then the rows.

    Attributes:
        empty_rows: The number of rows so far that were skipped because all their cells are empty.
    """

    def __init__(self, lines: Lines, layout: Layout) -> None:
        self._lines, self._layout = lines, layout
        self._lines_before = layout.title_lines
        self._quotes_everything = False
        self.empty_rows = 0
        delimiter = re.escape(layout.delimiter)
        self._empty_row = re.compile(rf"\n(?>(?:[^\S\n]|{delimiter})*)\n")
        lines.skip(layout.title_lines)

    def header(self) -> list[str]:
        """Read the names of the columns."""
        for cells, text, _ in self._parse([self._lines.next_line()]):
            quoted = self._quoted(cells, text)
            self._quotes_everything = all(quoted[: self._layout.width])
            return cells[: self._layout.width]
        return []

    def blocks(self) -> Iterator[list[Any]]:
        """Yield the rows as one Arrow array of text for each column."""
        while block := self._lines.next_block(_BLOCK_CHARACTERS * (1 + self._layout.width // _BLOCK_COLUMNS)):
            columns = self._split_plain(block)
            if columns is None:
                rows = [row for parsed in self._parse(_LINE.findall(block)) if (row := self._row(*parsed))]
                columns = [pa.array(column, pa.string()) for column in zip(*rows, strict=True)]
            if columns:
                yield columns

    def _split_plain(self, block: str) -> list[Any] | None:
        """Parse a block with Arrow, which is several times faster, or return None if the block is not plain.

        Arrow accepts a quote that is never closed, and reports no line numbers.
        """
        if '"' in block or block[0] == "\ufeff" or self._layout.padded:
            return None
        if "\r" in block:
            block = block.replace("\r\n", "\n").replace("\r", "\n")
        if self._empty_row.search(f"\n{block}" if block[-1] == "\n" else f"\n{block}\n"):
            return None
        data, names = block.encode(), [str(at) for at in range(self._layout.width)]
        try:
            table = pyarrow.csv.read_csv(
                cast("BinaryIO", pa.BufferReader(data)),
                pyarrow.csv.ReadOptions(use_threads=False, block_size=len(data) + 1, column_names=names),
                pyarrow.csv.ParseOptions(delimiter=self._layout.delimiter),
                pyarrow.csv.ConvertOptions(
                    column_types=dict.fromkeys(names, pa.string()), null_values=[""], strings_can_be_null=True
                ),
            )
        except pa.ArrowInvalid:
            return None
        self._lines_before += table.num_rows
        return [column.combine_chunks() for column in table.columns]

    def _parse(self, lines: list[str]) -> Iterator[tuple[list[str], str, int]]:
        """Yield the cells, the text and the line number of each row that starts in these lines."""

        def continued() -> Iterator[str]:
            yield from lines
            while line := self._lines.next_line():  # a quoted field continues beyond the block
                lines.append(line)
                yield line

        reader: Any = self._layout.reader(continued())
        start = 0
        while start < len(lines):
            line = self._lines_before + 1
            try:
                cells = next(reader)
            except CsvError as error:
                is_closed = "expected after" in str(error)
                problem = "has text after its closing quote" if is_closed else "is never closed"
                raise ParameterError(
                    f"a quoted field in line {line} of {self._lines.name} {problem}: {shown(lines[start])}",
                    _QUOTING if is_closed else f"Check that the file is complete. {_QUOTING}",
                ) from None
            end = reader.line_num
            self._lines_before += end - start
            yield cells, lines[start] if end == start + 1 else "".join(lines[start:end]), line
            start = end

    def _row(self, cells: list[str], text: str, line: int) -> Sequence[str | None] | None:
        """Return the values of a row, or None for an empty row."""
        width = self._layout.width
        has_empty_text = '""' in text and "" in cells and not self._quotes_everything
        if (
            not has_empty_text
            and not any(map(str.strip, cells))
            and ('"' not in text or self._quotes_everything)
        ):
            self.empty_rows += 1
            return None
        if len(cells) != width and (len(cells) < width or any(map(str.strip, cells[width:]))):
            raise ParameterError(
                f"line {line} of {self._lines.name} has {len(cells)} {'field' if len(cells) == 1 else 'fields'} "
                f"separated by {self._layout.delimiter!r}, but line {self._layout.title_lines + 1} has {width}: "
                f"{shown(text.rstrip())}",
                "Correct or remove that line. If the header or the delimiter is wrong, "
                "set `skip_lines=` or `delimiter=` (`--skip-lines`, `--delimiter`).",
            )
        if has_empty_text:
            quoted = self._quoted(cells, text)
            return [cell if cell or quoted[at] else None for at, cell in enumerate(cells[:width])]
        return [cell or None for cell in cells[:width]] if "" in cells else cells[:width]

    def _quoted(self, cells: Sequence[str], text: str) -> list[bool]:
        """Return which cells were in quotes. Python's parser does not tell."""
        found, at = [], 0
        for cell in cells:
            while self._layout.padded and text.startswith(" ", at):
                at += 1
            found.append(text.startswith('"', at))
            at += len(cell) + (cell.count('"') + 2 if found[-1] else 0) + 1
        return found
