"""The file formats for tables."""

from __future__ import annotations

import enum
from pathlib import Path
from typing import Final

from raylite.protocol.errors import ParameterError


class Format(enum.StrEnum):
    """A file format that holds one table."""

    CSV = "csv"
    TSV = "tsv"
    JSON = "json"
    JSONL = "jsonl"
    PARQUET = "parquet"
    XLSX = "xlsx"


EXPORT_FORMATS: Final = [one for one in Format if one is not Format.XLSX]

_FORMAT_BY_SUFFIX: Final = {
    ".csv": Format.CSV, ".tsv": Format.TSV, ".tab": Format.TSV, ".json": Format.JSON, ".jsonl": Format.JSONL,
    ".ndjson": Format.JSONL, ".parquet": Format.PARQUET, ".pq": Format.PARQUET,
}  # fmt: skip
_COMPRESSION_SUFFIXES: Final = {".7z", ".br", ".bz2", ".gzip", ".lz4", ".xz", ".zip", ".zst", ".zstd"}


def choose_load_format(path: Path, requested: str | None) -> Format | None:
    """Return the requested file format, or else the format that the file's name implies.

    None means that the format must be detected from the content.
    """
    if requested is None:
        return _FORMAT_BY_SUFFIX.get(_file_suffix_ignoring_gz(path))
    if requested not in list(Format):
        raise ParameterError(f"the format must be one of {', '.join(Format)}, not {requested!r}")
    return Format(requested)


def is_named_as_workbook(path: Path) -> bool:
    """Return whether a file's name says that it is a spreadsheet. Many programs give such names to text files."""
    return _file_suffix_ignoring_gz(path) in (".xlsx", ".xlsm", ".xls", ".ods")


def table_name_for_file(path: Path) -> str | None:
    """Return the file's name without its extensions, or None if they are not those of a table file."""
    if _file_suffix_ignoring_gz(path) not in (*_FORMAT_BY_SUFFIX, ".xlsx"):
        return None
    return Path(path.stem).stem if path.suffix.lower() == ".gz" else path.stem


def choose_export_format(
    path: Path, requested: str | None, *, schema: bool, data: bool, escape_formulas: bool
) -> Format | None:
    """Return the file format of a single-table export, or None for an export as SQL or as a SQLite file.

    Reject options that do not apply to the format.
    """
    suffix = _file_suffix_ignoring_gz(path)
    if (requested or suffix.removeprefix(".")) == Format.XLSX:
        raise ParameterError(
            f"cannot export to {path}: raylite does not write .xlsx files", "Export the table to a .csv file."
        )
    if requested is None:
        found = _FORMAT_BY_SUFFIX.get(suffix)
    else:
        found = (
            Format(requested) if requested in list(Format) and suffix not in _COMPRESSION_SUFFIXES else None
        )
    if found is Format.PARQUET and path.suffix.lower() == ".gz":
        raise ParameterError(
            f"cannot export to {path}: Parquet is already compressed", "Remove .gz from the name."
        )
    if escape_formulas and found not in (Format.CSV, Format.TSV):
        raise ParameterError("the option to escape formulas applies only to CSV and TSV exports")
    if found is not None and not (schema and data):
        raise ParameterError(
            "the `schema` and `data` options apply only to SQL exports",
            "Omit these options, or export to a .sql file.",
        )
    return found


def _file_suffix_ignoring_gz(path: Path) -> str:
    return Path(path.name.lower().removesuffix(".gz")).suffix
