"""Read a CSV or TSV file as batches. The cells wait in a temporary file until every column's type is known."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import pyarrow as pa

from raylite.actors.storage.spool import translated
from raylite.policies.errors import ParameterError
from raylite.policies.table_load import fold
from raylite.router.tables import csv_header, csv_layout
from raylite.router.tables.batches import Batch
from raylite.router.tables.csv_cells import CellReader, Lines
from raylite.router.tables.csv_layout import Layout
from raylite.router.tables.csv_separators import choose_notations
from raylite.router.tables.csv_types import ColumnProfile
from raylite.router.tables.options import ReadOptions, Wanted, shown
from raylite.router.tables.target import Target, check_column_count, check_column_names, listed
from raylite.router.tables.text_files import TextFile
from raylite.router.transfer.moving import Step

_TOTAL: Final = re.compile(r"\s*(?:(?:grand |sub)?totals?|sum|summe|gesamt)\s*:?\s*", re.IGNORECASE)


class CsvSource:
    """One CSV file. `notes` receives what was assumed about it."""

    def __init__(self, file: TextFile, target: Target, options: ReadOptions, notes: list[str]) -> None:
        self._file, self._target, self._options, self._notes = file, target, options, notes

    def batches(self, usual_delimiter: str, scratch: Path, report: Callable[[Step], None]) -> Iterator[Batch]:
        """Yield the rows. `scratch` is the path for the temporary file."""
        layout = self._detect_layout(usual_delimiter)
        with self._file.open() as text:
            reader = CellReader(Lines(text, self._file.name), layout)
            names = self._names(reader.header(), layout) if self._options.header else self._positions(layout)
            check_column_names(names)
            columns = [ColumnProfile(name, self._wanted(name), self._options.decimal) for name in names]
            last_row = _spool(reader, columns, scratch, self._file.report)
        self._notes += choose_notations(columns, layout.delimiter, self._options.decimal)
        if quoted := [names[at] for at in sorted(reader.quoted_columns)]:
            joined = f", and they join line {reader.first_joined_line} with the next" * bool(
                reader.first_joined_line
            )
            self._notes.append(
                f"Quotes were removed from fields of {listed(quoted)}{joined}. "
                "If the file does not quote its fields, pass `quotes=False` or `--no-quotes`."
            )
        if reader.empty_rows:
            self._notes.append(f"Empty rows were skipped: {reader.empty_rows:,}.")
        if total := next(filter(_TOTAL.fullmatch, last_row[:2]), ""):
            self._notes.append(
                f"The last row has {shown(total)}, so it may be a total. It was loaded like any row."
            )
        yield {column.name: column.convert(pa.nulls(0, pa.string())) for column in columns}
        with pa.OSFile(str(scratch), "rb") as source:
            for block in pa.ipc.open_stream(source):
                yield {
                    one.name: one.convert(cells) for one, cells in zip(columns, block.columns, strict=True)
                }
                report(Step("converting", source.tell(), source.size()))
        scratch.unlink()

    def _detect_layout(self, usual_delimiter: str) -> Layout:
        skipped = self._options.skip_lines or 0
        with self._file.open() as text:
            lines = Lines(text, self._file.name)
            lines.skip(skipped)
            sample = lines.sample()
        if self._options.skip_lines is None and self._options.delimiter is None:
            csv_header.refuse_printed_table(sample, self._file.name)
        layout = csv_layout.detect(sample, skipped, self._options, usual_delimiter, self._target)
        if not layout.width:
            raise ParameterError(
                f"there is nothing to load, because {self._file.name} has no header or rows"
                + (f" after line {skipped}" if skipped else "")
            )
        check_column_count(layout.width)
        if layout.rival:
            self._notes.append(
                f"Fields were split at {layout.delimiter!r}, although {layout.rival!r} also fits the first rows. "
                "Set the delimiter with `delimiter=` or `--delimiter`."
            )
        if title := "".join(sample[: layout.title_lines - skipped]).strip():
            self._notes.append(
                f"The table starts in line {layout.title_lines + 1}. The text above it was skipped: {shown(title)}."
            )
        return layout

    def _names(self, header: Sequence[str], layout: Layout) -> list[str]:
        """Return a distinct name for each column."""
        if self._options.skip_lines is None and not self._target.column(header[0].strip()):
            self._notes += csv_header.check(layout, self._file.name)
        given = [one.strip().lstrip("\ufeff") for one in header]
        reserved, taken = set(map(fold, given)), set[bytes]()
        names = []
        for position, (raw, trimmed) in enumerate(zip(header, given, strict=True), 1):
            name = raw if self._target.column(raw) else trimmed or f"column_{position}"
            while fold(name) in taken or (name not in (raw, trimmed) and fold(name) in reserved):
                name = f"{name}_{position}"
            if name not in (raw, trimmed):
                reason = f"repeats the name {shown(trimmed)}" if trimmed else "has no name"
                self._notes.append(f"Column {position} {reason}, so it was named {shown(name)}.")
            taken.add(fold(name))
            names.append(name)
        return names

    def _positions(self, layout: Layout) -> list[str]:
        """Return the names for a file without a header."""
        if not self._target.columns:
            return [f"column_{position}" for position in range(1, layout.width + 1)]
        names = [one.name for one in self._target.columns.values() if not one.is_generated]
        if len(names) != layout.width:
            raise ParameterError(
                f"{self._file.name} has {layout.width} columns, but table {shown(self._target.table)} has {len(names)}",
                "Add a header to the file, so that columns are matched by name.",
            )
        return names

    def _wanted(self, name: str) -> Wanted | None:
        return self._target.wanted(name, self._options) if self._target.takes(name) else Wanted.TEXT


def _spool(
    reader: CellReader, columns: Sequence[ColumnProfile], path: Path, report: Callable[[], None]
) -> list[str]:
    """Show every cell to its column's profile, and store the cells. Return the last row."""
    schema = pa.schema([(str(at), pa.string()) for at in range(len(columns))])
    block: list[Any] = []
    with translated(path):
        sink = pa.OSFile(str(path), "wb")
    with sink:
        writer = pa.ipc.new_stream(sink, schema)
        for block in reader.blocks():
            for column, cells in zip(columns, block, strict=True):
                column.observe(cells)
            with translated(path):  # an OSError of the reader is about the user's file instead
                writer.write_batch(pa.RecordBatch.from_arrays(block, schema=schema))
            report()
        with translated(path):
            writer.close()
    return [cells[-1].as_py() or "" for cells in block]
