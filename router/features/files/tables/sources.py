"""Detects the format of the source of a table load, and reads its rows as batches. All functions here block."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pyarrow as pa

from raylite.policies.errors import ParameterError
from raylite.policies.errors.extras import require_extra
from raylite.router.features.files.tables.arrow_batches import ArrowToSqliteConverter
from raylite.router.features.files.tables.batches import ColumnBatch
from raylite.router.features.files.tables.csv_batches import CsvBatchReader
from raylite.router.features.files.tables.formats import Format, choose_load_format
from raylite.router.features.files.tables.json_batches import read_json_batches
from raylite.router.features.files.tables.options import TableLoadOptions
from raylite.router.features.files.tables.target import TargetTable
from raylite.router.features.files.tables.text_files import TextFile
from raylite.router.features.files.transfer.common import Step

_PARQUET_MAGIC: Final = b"PAR1"
_ZIP_MAGIC: Final = b"PK\x03\x04"
_SAVE_AS_XLSX_ADVICE: Final = "Save it as .xlsx without a password, or as CSV."
_UNPACK_ARCHIVE_ADVICE: Final = "Unpack it first. raylite reads plain and gzip files."
_USE_DATABASE_IMPORT_ADVICE: Final = (
    "Import it with `import_file`, or with `raylite import` without `--table`."
)
_UNSUPPORTED_FILE_SIGNATURES: Final = (
    ((b"\xd0\xcf\x11\xe0",), "an .xls file or an encrypted Excel workbook", _SAVE_AS_XLSX_ADVICE),
    ((b"\x28\xb5\x2f\xfd", b"\xfd7zXZ\0", b"BZh91AY", b"7z\xbc\xaf"), "compressed", _UNPACK_ARCHIVE_ADVICE),
    ((b"SQLite format 3\0",), "a SQLite database", _USE_DATABASE_IMPORT_ADVICE),
    (
        (b"PRAGMA ", b"BEGIN TRANSACTION;", b"CREATE TABLE ", b"INSERT INTO ", b"/* raylite"),
        "SQL",
        _USE_DATABASE_IMPORT_ADVICE,
    ),
    ((b"ARROW1",), "an Arrow file", "Pass `pyarrow.feather.read_table(path)` to `load`."),
    (
        (b"<?xml", b"<!DOCTYPE", b"<!doctype", b"<html"),
        "XML or HTML",
        "Check the download, or convert the file.",
    ),
    ((b"```",), "a Markdown code block", "Remove the lines with backticks."),
)
_APPLICABLE_FORMATS_BY_OPTION: Final = {
    "delimiter": (Format.CSV, Format.TSV),
    "quotes": (Format.CSV, Format.TSV),
    "header": (Format.CSV, Format.TSV, Format.XLSX),
    "skip_lines": (Format.CSV, Format.TSV, Format.XLSX),
    "key": (Format.JSON, Format.JSONL),
    "sheet": (Format.XLSX,),
}


class TableSourceReader:
    """Reads the source of `Database.load`, which is a file, a data frame or Arrow data, as batches of rows.

    `report` receives progress and may raise. `user_notes` collects the assumptions to tell the user about.
    """

    def __init__(
        self, target: TargetTable, options: TableLoadOptions, report: Callable[[Step], None]
    ) -> None:
        self._target_table, self._load_options, self._on_progress = target, options, report
        self._arrow_converter = ArrowToSqliteConverter(target, options)
        self.user_notes: list[str] = []

    def read_file(self, path: Path, name: str, scratch: Path) -> Iterator[ColumnBatch]:
        """Read a regular file in any supported table format, such as CSV or Parquet, as batches of rows.

        `name` is the path that the user gave, and `scratch` is a path for a temporary file.
        """
        try:
            size = path.stat().st_size
        except OSError as error:
            raise ParameterError(f"cannot read {name}: {error.strerror}") from error
        file = TextFile(path, name, lambda done: self._on_progress(Step("reading", done, size)))
        head = file.read_first_bytes()
        for starts, what, advice in _UNSUPPORTED_FILE_SIGNATURES:
            if head.startswith(starts):
                raise ParameterError(f"cannot load {name} into a table, because it is {what}", advice)
        found = choose_load_format(Path(name), self._load_options.kind) or _guess_format(head)
        if head.startswith(_ZIP_MAGIC) and found is not Format.XLSX:
            raise ParameterError(
                f"{name} is a ZIP archive or a spreadsheet, not {found}",
                "Unpack an archive first. For an Excel workbook, pass `kind='xlsx'` or `--format xlsx`.",
            )
        self._reject_inapplicable_options(
            found, f"a {found} file" if found is not Format.XLSX else "an xlsx file"
        )
        if found in (Format.PARQUET, Format.XLSX):
            read = self._read_parquet if found is Format.PARQUET else self._read_xlsx
            return read(path, name, lambda part: self._on_progress(Step("reading", int(part * size), size)))
        if head.startswith(_PARQUET_MAGIC) and b"\0" in head:
            raise ParameterError(f"{name} is a Parquet file, not {found}", "Pass `kind=` or `--format`.")
        file.choose_encoding(self._load_options.encoding, self.user_notes)
        if found in (Format.JSON, Format.JSONL):
            is_document = found is Format.JSON
            return read_json_batches(
                file, self._target_table, self._load_options, self.user_notes, is_document=is_document
            )
        source = CsvBatchReader(file, self._target_table, self._load_options, self.user_notes)
        return source.read_batches("\t" if found is Format.TSV else ",", scratch, self._on_progress)

    def read_in_memory_data(self, source: Any) -> Iterator[ColumnBatch]:
        """Return the rows of a pandas data frame or of Arrow data as batches."""
        self._reject_inapplicable_options(None, f"a {type(source).__name__}")
        pandas = sys.modules.get("pandas")
        if pandas is not None and isinstance(source, pandas.DataFrame):
            return self._yield_then_collect_user_notes(self._arrow_converter.batches_from_pandas(source))
        if isinstance(source, pa.Table | pa.RecordBatch):
            return self._yield_then_collect_user_notes(
                self._arrow_converter.batches_from_arrow_stream(source.schema, [source], source.num_rows)
            )
        if hasattr(source, "__arrow_c_stream__"):
            return self._yield_then_collect_user_notes(_read_arrow_stream(source, self._arrow_converter))
        is_dataset = type(source).__module__.startswith("ray.data")
        raise ParameterError(
            f"the source must be a path, a pandas DataFrame or Arrow data, not {type(source).__name__}",
            "Use `raylite.write_dataset` for a Ray Dataset."
            if is_dataset
            else "Pass a list of dictionaries as `pyarrow.Table.from_pylist(rows)`.",
        )

    def _read_parquet(self, path: Path, name: str, advance: Callable[[float], None]) -> Iterator[ColumnBatch]:
        # Only this format needs the memory and time of the import.
        from raylite.router.features.files.tables.parquet_batches import ParquetBatchReader  # noqa: PLC0415

        return self._yield_then_collect_user_notes(
            ParquetBatchReader(path, name, self._arrow_converter, advance).read_batches()
        )

    def _read_xlsx(self, path: Path, name: str, advance: Callable[[float], None]) -> Iterator[ColumnBatch]:
        require_extra("reading an Excel workbook", "files", "openpyxl")
        from raylite.router.features.files.tables.xlsx_batches import XlsxSource  # noqa: PLC0415 - as for Parquet

        return XlsxSource(path, name, self._target_table, self._load_options, self.user_notes).read_batches(
            advance
        )

    def _yield_then_collect_user_notes(self, batches: Iterator[ColumnBatch]) -> Iterator[ColumnBatch]:
        yield from batches
        self.user_notes += self._arrow_converter.user_notes.values()

    def _reject_inapplicable_options(self, found: Format | None, what: str) -> None:
        """Refuse an option that would have no effect on this source."""
        defaults = TableLoadOptions()
        for option, formats in _APPLICABLE_FORMATS_BY_OPTION.items():
            if found not in formats and getattr(self._load_options, option) != getattr(defaults, option):
                raise ParameterError(f"the option `{option}` applies to {', '.join(formats)}, not to {what}")


def _read_arrow_stream(source: Any, arrow: ArrowToSqliteConverter) -> Iterator[ColumnBatch]:
    try:
        reader = (
            source if isinstance(source, pa.RecordBatchReader) else pa.RecordBatchReader.from_stream(source)
        )
        yield from arrow.batches_from_arrow_stream(reader.schema, reader, None)
    except (pa.ArrowException, OSError) as error:
        raise ParameterError(f"cannot read the Arrow stream: {str(error)[:200]!r}") from error


def _guess_format(head: bytes) -> Format:
    """Guess a file's format from its first bytes, for a file whose name does not imply one."""
    if head.startswith(_PARQUET_MAGIC):
        return Format.PARQUET
    if head.startswith(_ZIP_MAGIC):
        return Format.XLSX
    start = b"".join(head.translate(None, b"\0\xef\xbb\xbf\xff\xfe").split())
    return Format.JSON if start.startswith((b'{"', b"[{", b"[]")) else Format.CSV
