"""Detects the format of the source of a table load, and reads its rows as batches. All functions here block."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pyarrow as pa

from raylite.files.signatures import SIGNATURE_BYTES, Content, decode_head, identify_format
from raylite.files.tables.arrow_batches import ArrowToSqliteConverter
from raylite.files.tables.batches import ColumnBatch
from raylite.files.tables.csv_batches import CsvBatchReader
from raylite.files.tables.formats import Format, choose_load_format, is_named_as_workbook
from raylite.files.tables.json_batches import read_json_batches
from raylite.files.tables.options import TableLoadOptions
from raylite.files.tables.target import TargetTable
from raylite.files.tables.text_files import TextFile
from raylite.files.transfers import Step
from raylite.protocol.errors import ParameterError
from raylite.protocol.errors.extras import require_extra

_USE_DATABASE_IMPORT_ADVICE: Final = (
    "Import it with `import_file`, or with `raylite import` without `--table`."
)
_DELIMITED_LINE_PATTERN: Final = re.compile(
    r"\s*+(?!/[/*])(?=[^\r\n]*[,;\t|])[^\0-\x08\r\n{\[]++(?:[\r\n]|\Z)"
)
"""Matches a first line that has a delimiter, and is neither binary data nor damaged JSON."""
_FORMATS_BY_CONTENT: Final[dict[Content | None, tuple[Format, ...]]] = {
    Content.PARQUET: (Format.PARQUET,),
    Content.ZIP: (Format.XLSX,),
    Content.JSON: (Format.JSON, Format.JSONL),
}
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

    `report` receives progress and may raise. `user_notes` collects messages on how the source was read.
    """

    def __init__(
        self, target: TargetTable, options: TableLoadOptions, report: Callable[[Step], None]
    ) -> None:
        self._target = target
        self._load_options = options
        self._on_progress = report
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
        file = TextFile(
            path,
            name,
            self._load_options.encoding,
            lambda done: self._on_progress(Step("reading", done, size)),
        )
        named = choose_load_format(Path(name), self._load_options.kind)
        found = self._check_content(file, named)
        self._reject_inapplicable_options(
            found, f"a {found} file" if found is not Format.XLSX else "an xlsx file"
        )
        if found in (Format.PARQUET, Format.XLSX):
            read = self._read_parquet if found is Format.PARQUET else self._read_xlsx
            return read(path, name, lambda part: self._on_progress(Step("reading", int(part * size), size)))
        if found in (Format.JSON, Format.JSONL):
            is_document = found is Format.JSON
            return read_json_batches(
                file, self._target, self._load_options, self.user_notes, is_document=is_document
            )
        require_extra("reading a CSV file", "files", "clevercsv")
        source = CsvBatchReader(file, self._target, self._load_options, self.user_notes)
        return source.read_batches(named, scratch, self._on_progress)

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

    def _check_content(self, file: TextFile, named: Format | None) -> Format:
        """Return the format to read a file in. Raise `ParameterError` if its content has another than `named`."""
        name = file.display_name
        head = file.read_first_bytes(SIGNATURE_BYTES)
        signature = identify_format(head)
        options = self._load_options
        insists_on_csv = named in (Format.CSV, Format.TSV) and (options.kind or options.skip_lines)
        if signature and not signature.is_certain and insists_on_csv:
            signature = None
        if signature is None:
            if named not in (None, Format.CSV, Format.TSV) and _DELIMITED_LINE_PATTERN.match(
                decode_head(head)
            ):
                raise ParameterError(f"{name} looks like CSV or TSV, not {named}", _kind_advice(Format.CSV))
            found = named or Format.CSV
        else:
            formats = _FORMATS_BY_CONTENT.get(signature.content)
            if formats is None:
                advice = signature.advice or _USE_DATABASE_IMPORT_ADVICE
                raise ParameterError(
                    f"cannot load {name} into a table, because it {signature.verdict}",
                    advice
                    if signature.is_certain
                    else f"{advice} If it is CSV, pass `kind='csv'` or `--format csv`.",
                )
            found = named or formats[0]
            if found not in formats:
                unpack = "Unpack an archive first. " if signature.content is Content.ZIP else ""
                raise ParameterError(
                    f"{name} {signature.verdict}, not {named}", unpack + _kind_advice(formats[0])
                )
            if found in (Format.PARQUET, Format.XLSX) and file.is_compressed():
                raise ParameterError(f"{name} {signature.verdict} inside a gzip file", "Unpack it first.")
        if named is None and found is not Format.XLSX and is_named_as_workbook(Path(name)):
            self.user_notes.append(f"{name} is not a workbook, despite its name. It was read as {found}.")
        return found

    def _read_parquet(self, path: Path, name: str, advance: Callable[[float], None]) -> Iterator[ColumnBatch]:
        # Only this format needs the memory and time of the import.
        from raylite.files.tables.parquet_batches import ParquetBatchReader  # noqa: PLC0415

        return self._yield_then_collect_user_notes(
            ParquetBatchReader(path, name, self._arrow_converter, advance).read_batches()
        )

    def _read_xlsx(self, path: Path, name: str, advance: Callable[[float], None]) -> Iterator[ColumnBatch]:
        require_extra("reading an Excel workbook", "files", "openpyxl")
        from raylite.files.tables.xlsx_batches import XlsxSource  # noqa: PLC0415 - as for Parquet

        return XlsxSource(path, name, self._target, self._load_options, self.user_notes).read_batches(advance)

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


def _kind_advice(found: Format) -> str:
    return f"To read it as {found}, pass `kind='{found}'` or `--format {found}`."
