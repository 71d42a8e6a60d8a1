"""Read a CSV or TSV file as batches. The cells wait in a temporary file until every column's type is known."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa

from raylite.actors.platform.transfer_files import translate_file_errors
from raylite.policies.errors import ParameterError
from raylite.router.features.files.tables import csv_header, csv_layout
from raylite.router.features.files.tables.batches import ColumnBatch
from raylite.router.features.files.tables.csv_cells import CellReader, LineReader
from raylite.router.features.files.tables.csv_layout import CsvLayout
from raylite.router.features.files.tables.csv_separators import choose_notations
from raylite.router.features.files.tables.csv_types import ColumnProfile
from raylite.router.features.files.tables.options import ReadOptions, TargetType, excerpt
from raylite.router.features.files.tables.target import (
    TargetTable,
    check_column_count,
    check_column_names,
    format_name_list,
)
from raylite.router.features.files.tables.text_files import TextFile
from raylite.router.features.files.transfer.common import Step


class CsvSource:
    """Reads one CSV or TSV file as batches of rows.

    Messages that tell the user what was assumed about the file are appended to `notes`.
    """

    def __init__(self, file: TextFile, target: TargetTable, options: ReadOptions, notes: list[str]) -> None:
        self._file, self._target, self._options, self._notes = file, target, options, notes

    def batches(
        self, usual_delimiter: str, scratch: Path, report: Callable[[Step], None]
    ) -> Iterator[ColumnBatch]:
        """Yield the file's rows as batches of typed columns. `scratch` is the path for the temporary file."""
        layout = self._detect_layout(usual_delimiter)
        with self._file.open() as text:
            reader = CellReader(LineReader(text, self._file.name), layout)
            if self._options.header:
                names = self._names(reader.header(), layout)
            else:
                names = csv_header.positional_names(layout.width, self._target, self._file.name)
            check_column_names(names)
            columns = [ColumnProfile(name, self._target_type(name), self._options.decimal) for name in names]
            last_row = _profile_and_spool_cells(reader, columns, scratch, self._file.report)
        self._notes += choose_notations(columns, layout.delimiter, self._options.decimal)
        if quoted := [names[at] for at in sorted(reader.quoted_columns)]:
            line = reader.first_multiline_row_line
            joined = f", and they join line {line} with the next" if line else ""
            self._notes.append(
                f"Quotes were removed from fields of {format_name_list(quoted)}{joined}. "
                "If the file does not quote its fields, pass `quotes=False` or `--no-quotes`."
            )
        if reader.empty_row_count:
            self._notes.append(f"Empty rows were skipped: {reader.empty_row_count:,}.")
        self._notes += csv_header.total_row_notes(last_row)
        yield {column.name: column.convert(pa.nulls(0, pa.string())) for column in columns}
        with pa.OSFile(str(scratch), "rb") as source:
            for block in pa.ipc.open_stream(source):
                yield {
                    one.name: one.convert(cells) for one, cells in zip(columns, block.columns, strict=True)
                }
                report(Step("converting", source.tell(), source.size()))
        scratch.unlink()

    def _detect_layout(self, usual_delimiter: str) -> CsvLayout:
        skipped = self._options.skip_lines or 0
        with self._file.open() as text:
            lines = LineReader(text, self._file.name)
            lines.skip(skipped)
            sample = lines.sample()
        if self._options.skip_lines is None and self._options.delimiter is None:
            csv_header.refuse_printed_table(sample, self._file.name)
        layout = csv_layout.detect_layout(sample, skipped, self._options, usual_delimiter, self._target)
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
                f"The table starts in line {layout.title_lines + 1}. The text above it was skipped: {excerpt(title)}."
            )
        return layout

    def _names(self, header: Sequence[str], layout: CsvLayout) -> list[str]:
        """Return a distinct name for each column."""
        if self._options.skip_lines is None and not self._target.column(header[0].strip()):
            self._notes += csv_header.check(layout, self._file.name)
        return csv_header.column_names(header, self._target, self._notes)

    def _target_type(self, name: str) -> TargetType | None:
        return self._target.wanted(name, self._options) if self._target.takes(name) else TargetType.TEXT


def _profile_and_spool_cells(
    reader: CellReader, columns: Sequence[ColumnProfile], path: Path, report: Callable[[], None]
) -> list[str]:
    """Pass every cell to its `ColumnProfile`, and store the cells in a temporary file. Return the last row."""
    schema = pa.schema([(str(at), pa.string()) for at in range(len(columns))])
    block: list[Any] = []
    with translate_file_errors(path):
        sink = pa.OSFile(str(path), "wb")
    with sink:
        writer = pa.ipc.new_stream(sink, schema)
        for block in reader.blocks():
            for column, cells in zip(columns, block, strict=True):
                column.observe(cells)
            with translate_file_errors(path):  # an OSError of the reader is about the user's file instead
                writer.write_batch(pa.RecordBatch.from_arrays(block, schema=schema))
            report()
        with translate_file_errors(path):
            writer.close()
    return [cells[-1].as_py() or "" for cells in block]
