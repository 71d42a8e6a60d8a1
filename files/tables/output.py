"""Writes the output file of a table export atomically: the file appears complete or not at all."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, Self

from raylite.files.local_files import ExportDestination, open_gzip_writer
from raylite.files.tables.formats import Format
from raylite.files.tables.target import TargetTable
from raylite.files.tables.writers import CsvWriter, JsonWriter, ParquetWriter, Rows, TableWriter
from raylite.protocol.features.table_load import ColumnType
from raylite.runtime.platform.stop import CancellationToken
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors


class TableExportFile:
    """Writes an exported table to a temporary file, and then moves it to its destination.

    Leaving the `with` block deletes any temporary file. All methods do blocking I/O.
    """

    _writer: TableWriter
    _temporary_file: BinaryIO

    def __init__(self, path: Path, table_format: Format, stop: CancellationToken) -> None:
        self._path = path
        self._format = table_format
        self._stop = stop
        self._open_files = contextlib.ExitStack()

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as undo:
            self._destination = undo.enter_context(ExportDestination(self._path, self._stop))
            self._temporary_path = self._destination.new_temporary_path()
            self._cleanup = undo.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        with self._cleanup, contextlib.suppress(OSError):  # files are open here only after an earlier error
            self._open_files.close()

    def start(self, table: TargetTable, columns: Sequence[str], escape_formulas: bool) -> None:
        """Create the temporary export file, and write any header that its format needs."""
        with translate_temp_file_os_errors(self._path):
            self._temporary_file = self._open_files.enter_context(self._temporary_path.open("xb"))
            file: BinaryIO = self._temporary_file
            if self._path.suffix.lower() == ".gz":
                file = self._open_files.enter_context(open_gzip_writer(file))
            if self._format is Format.PARQUET:
                found = {name: table.column(name) for name in columns}
                declared = {name: (one and one.affinity) or ColumnType.ANY for name, one in found.items()}
                spool = self._open_files.enter_context(
                    tempfile.TemporaryFile(dir=self._temporary_path.parent)  # noqa: SIM115
                )
                self._writer = ParquetWriter(file, declared, spool)
            elif self._format in (Format.JSON, Format.JSONL):
                self._writer = JsonWriter(file, columns, as_lines=self._format is Format.JSONL)
            else:
                self._writer = CsvWriter(
                    file, columns, "," if self._format is Format.CSV else "\t", escape_formulas
                )

    def write(self, rows: Rows) -> int:
        """Write rows, and return the size of the file so far."""
        with translate_temp_file_os_errors(self._path):
            self._writer.write(rows)
            return self._temporary_file.tell()

    def finish(self) -> int:
        """Complete the export file, and deliver it to the destination path or pipe. Return its size in bytes."""
        with translate_temp_file_os_errors(self._path):
            self._writer.finish(self._stop.raise_if_cancelled_or_expired)
            self._open_files.close()
        return self._destination.move_into_place(self._temporary_path)
