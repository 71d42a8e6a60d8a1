"""Recognize the source of a load, and read it as batches. Everything here blocks."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pyarrow as pa

from raylite.policies.errors import ParameterError
from raylite.router.tables.arrow_batches import from_arrow, from_pandas, from_schema, rows_at_a_time
from raylite.router.tables.batches import Batch
from raylite.router.tables.csv_batches import CsvSource
from raylite.router.tables.formats import Format, load_format
from raylite.router.tables.json_batches import json_batches
from raylite.router.tables.options import ReadOptions
from raylite.router.tables.target import Target
from raylite.router.tables.text_files import TextFile
from raylite.router.transfer.moving import Step

_PARQUET: Final = b"PAR1"
_PARQUET_BUFFER_BYTES: Final = 64 << 10
_SAVE_AS_CSV: Final = "Save the sheet as CSV, or pass `pandas.read_excel(path)` to `load`."
_UNPACK: Final = "Unpack it first. raylite reads plain and gzip files."
_IMPORT: Final = "Import it with `import_file`, or with `raylite import` without `--table`."
_OTHER_FILES: Final = (
    ((b"PK\x03\x04",), "a ZIP archive or a spreadsheet", f"{_SAVE_AS_CSV} Unpack an archive first."),
    ((b"\xd0\xcf\x11\xe0",), "an Excel workbook", _SAVE_AS_CSV),
    ((b"\x28\xb5\x2f\xfd", b"\xfd7zXZ\0", b"BZh91AY", b"7z\xbc\xaf"), "compressed", _UNPACK),
    ((b"SQLite format 3\0",), "a SQLite database", _IMPORT),
    ((b"PRAGMA ", b"BEGIN TRANSACTION;", b"CREATE TABLE ", b"INSERT INTO ", b"/* raylite"), "SQL", _IMPORT),
    ((b"ARROW1",), "an Arrow file", "Pass `pyarrow.feather.read_table(path)` to `load`."),
    (
        (b"<?xml", b"<!DOCTYPE", b"<!doctype", b"<html"),
        "XML or HTML",
        "Check the download, or convert the file.",
    ),
    ((b"```",), "a Markdown code block", "Remove the lines with backticks."),
)


class Reading:
    """One pass over a source. `report` receives progress and may raise. `notes` collects what was assumed."""

    def __init__(self, target: Target, options: ReadOptions, report: Callable[[Step], None]) -> None:
        self._target, self._options, self._report = target, options, report
        self.notes: list[str] = []

    def from_file(self, path: Path, name: str, scratch: Path) -> Iterator[Batch]:
        """Read a regular file. `name` is the path that the caller gave, and `scratch` a path for a temporary file."""
        try:
            size = path.stat().st_size
        except OSError as error:
            raise ParameterError(f"cannot read {name}: {error.strerror}") from error
        file = TextFile(path, name, lambda done: self._report(Step("reading", done, size)))
        head = file.head()
        for starts, what, advice in _OTHER_FILES:
            if head.startswith(starts):
                raise ParameterError(f"cannot load {name} into a table, because it is {what}", advice)
        found = load_format(Path(name), self._options.kind) or _format_of(head)
        if found not in (Format.CSV, Format.TSV):
            self._refuse_csv_options(f"a {found} file")
        if found is Format.PARQUET:
            return self._from_parquet(path, name, size)
        if head.startswith(_PARQUET) and b"\0" in head:
            raise ParameterError(f"{name} is a Parquet file, not {found}", "Pass `kind=` or `--format`.")
        file.choose_encoding(self._options.encoding, self.notes)
        if found in (Format.JSON, Format.JSONL):
            is_document = found is Format.JSON
            return json_batches(file, self._target, self._options, self.notes, is_document=is_document)
        source = CsvSource(file, self._target, self._options, self.notes)
        return source.batches("\t" if found is Format.TSV else ",", scratch, self._report)

    def from_object(self, source: Any) -> Iterator[Batch]:
        """Read a data frame or Arrow data."""
        self._refuse_csv_options(f"a {type(source).__name__}")
        pandas = sys.modules.get("pandas")
        if pandas is not None and isinstance(source, pandas.DataFrame):
            return from_pandas(source)
        if isinstance(source, pa.Table | pa.RecordBatch):
            return from_arrow(source)
        if hasattr(source, "__arrow_c_stream__"):
            return _from_stream(source)
        is_dataset = type(source).__module__.startswith("ray.data")
        raise ParameterError(
            f"the source must be a path, a pandas DataFrame or Arrow data, not {type(source).__name__}",
            "Use `raylite.write_dataset` for a Ray Dataset."
            if is_dataset
            else "Pass a list of dictionaries as `pyarrow.Table.from_pylist(rows)`.",
        )

    def _from_parquet(self, path: Path, name: str, size: int) -> Iterator[Batch]:
        import pyarrow.parquet  # noqa: PLC0415 - only this format needs the memory and time of the import

        try:
            with pa.OSFile(str(path), "rb") as source:
                file = pyarrow.parquet.ParquetFile(
                    source, buffer_size=_PARQUET_BUFFER_BYTES, pre_buffer=False
                )
                yield from from_schema(file.schema_arrow)
                done = 0
                for number in range(file.num_row_groups):
                    group = file.metadata.row_group(number)
                    step = rows_at_a_time(group.num_rows, group.num_columns, group.total_byte_size)
                    for batch in file.iter_batches(step, row_groups=[number], use_threads=False):
                        yield from from_arrow(batch)
                        done += batch.num_rows
                        self._report(
                            Step("reading", size * done // max(done, file.metadata.num_rows, 1), size)
                        )
        except (pa.ArrowException, OSError) as error:
            reason = " ".join(str(error).split())[:200]
            raise ParameterError(f"cannot read {name} as a Parquet file: {reason!r}") from error

    def _refuse_csv_options(self, what: str) -> None:
        if self._options.has_csv_options:
            raise ParameterError(
                f"the options `delimiter`, `decimal`, `header` and `skip_lines` apply to CSV and TSV, not to {what}"
            )


def _from_stream(source: Any) -> Iterator[Batch]:
    try:
        reader = (
            source if isinstance(source, pa.RecordBatchReader) else pa.RecordBatchReader.from_stream(source)
        )
        yield from from_schema(reader.schema)
        for batch in reader:
            yield from from_arrow(batch)
    except (pa.ArrowException, OSError) as error:
        raise ParameterError(f"cannot read the Arrow stream: {str(error)[:200]!r}") from error


def _format_of(head: bytes) -> Format:
    """Return the format of a file whose name does not tell."""
    if head.startswith(_PARQUET):
        return Format.PARQUET
    start = b"".join(head.translate(None, b"\0\xef\xbb\xbf\xff\xfe").split())
    return Format.JSON if start.startswith((b'{"', b"[{", b"[]")) else Format.CSV
