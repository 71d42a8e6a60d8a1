"""Read a CSV or TSV file as batches. The cells wait in a temporary file until every column's type is known."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pyarrow as pa

from raylite.files.tables import csv_header, csv_layout
from raylite.files.tables.arrow_batches import arrow_compute
from raylite.files.tables.batches import ColumnBatch
from raylite.files.tables.csv_cells import CsvCellReader, LineReader
from raylite.files.tables.csv_layout import CsvLayout
from raylite.files.tables.csv_types import ColumnProfile
from raylite.files.tables.formats import Format
from raylite.files.tables.options import TableLoadOptions, TargetColumnType
from raylite.files.tables.target import TargetTable, check_column_count, check_column_names
from raylite.files.tables.text_files import TextFile
from raylite.files.transfers import Step
from raylite.runtime.platform.executor import DaemonThreadPoolExecutor
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors


class CsvBatchReader:
    """Reads one CSV or TSV file as batches of rows.

    Messages that tell the user how the file was read are appended to `notes`.
    """

    def __init__(
        self, file: TextFile, target: TargetTable, options: TableLoadOptions, notes: list[str]
    ) -> None:
        self._file = file
        self._target = target
        self._load_options = options
        self._user_notes = notes

    def read_batches(
        self, named: Format | None, scratch: Path, report: Callable[[Step], None]
    ) -> Iterator[ColumnBatch]:
        """Yield the file's rows as batches of typed columns.

        `named` is the format that the file's name or the caller gave, if any. The cells are kept in a temporary
        file at `scratch` until the type of every column is known.
        """
        layout = self._detect_layout(named)
        with self._file.open() as text:
            reader = CsvCellReader(
                LineReader(text, self._file.display_name, layout.preamble_line_count), layout
            )
            if self._load_options.header:
                names = csv_header.column_names_from_header(
                    reader.read_header(), self._target, self._user_notes
                )
            else:
                names = csv_header.names_for_headerless_file(
                    layout.column_count, self._target, self._file.display_name
                )
            check_column_names(names)
            columns = [
                ColumnProfile(name, self._target_column_type(name), self._load_options.decimal)
                for name in names
            ]
            last_row = _profile_columns_and_spool_cells(reader, columns, scratch, self._file.report_progress)
        proven = {one.proven_separator(layout.delimiter) for one in columns} - {""}
        self._user_notes += [note for one in columns for note in one.choose_reading(layout.delimiter, proven)]
        if reader.empty_row_count:
            self._user_notes.append(f"Empty rows were skipped: {reader.empty_row_count:,}.")
        self._user_notes += csv_header.warnings_about_last_row(last_row)
        yield {column.name: column.convert_cells(pa.nulls(0, pa.string())) for column in columns}
        with pa.OSFile(str(scratch), "rb") as source:
            for block in pa.ipc.open_stream(source):
                cells = (
                    map(_nullify_empty_text, block.columns) if reader.is_every_field_quoted else block.columns
                )
                yield {one.name: one.convert_cells(part) for one, part in zip(columns, cells, strict=True)}
                report(Step("converting", source.tell(), source.size()))
        scratch.unlink()

    def _detect_layout(self, named: Format | None) -> CsvLayout:
        usual_delimiter = "\t" if named is Format.TSV else ","
        options = self._load_options
        name = self._file.display_name
        with self._file.open() as text:
            sample = LineReader(text, name, options.skip_lines or 0).next_lines(csv_layout.SAMPLE_CHARACTERS)
        if options.skip_lines is None and options.delimiter is None:
            csv_header.reject_pretty_printed_table(sample, name)
        layout = csv_layout.detect_layout(
            sample, usual_delimiter, options, self._target, name, self._user_notes
        )
        check_column_count(layout.column_count)
        if named and not self._load_options.delimiter and (layout.delimiter == "\t") != (named is Format.TSV):
            self._user_notes.append(
                f"{self._file.display_name} is not {named.upper()}: its fields were split at {layout.delimiter!r}."
            )
        return layout

    def _target_column_type(self, name: str) -> TargetColumnType | None:
        return (
            self._target.target_type_for_column(name, self._load_options)
            if self._target.should_load_column(name)
            else TargetColumnType.TEXT
        )


def _nullify_empty_text(cells: Any) -> Any:
    return arrow_compute.if_else(arrow_compute.equal(cells, ""), None, cells)


def _profile_columns_and_spool_cells(
    reader: CsvCellReader, columns: Sequence[ColumnProfile], path: Path, report: Callable[[], None]
) -> list[str]:
    """Pass every cell to its `ColumnProfile`, and store the cells in a temporary file. Return the last row.

    A second thread handles each block while this thread parses the next. Arrow releases the GIL for both.
    """
    schema = pa.schema([(str(at), pa.string()) for at in range(len(columns))])
    block: list[Any] = []
    with translate_temp_file_os_errors(path):
        sink = pa.OSFile(str(path), "wb")
    with sink, DaemonThreadPoolExecutor(1, "raylite-csv") as thread:
        writer = pa.ipc.new_stream(sink, schema)

        def profile_and_spool(block: list[Any]) -> None:
            for column, cells in zip(columns, block, strict=True):
                column.observe_cells(cells)
            # An OSError of the reader is about the user's file instead.
            with translate_temp_file_os_errors(path):
                writer.write_batch(pa.RecordBatch.from_arrays(block, schema=schema))

        pending: Future[None] | None = None
        try:
            for block in reader.read_row_blocks():
                if pending is not None:
                    pending.result()
                pending = thread.submit(profile_and_spool, block)
                report()
        finally:
            if pending is not None:
                pending.result()  # its error is about an earlier row than the reader's
        with translate_temp_file_os_errors(path):
            writer.close()
    return [cells[-1].as_py() or "" for cells in block]
