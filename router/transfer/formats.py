"""Chooses the format of an export, and refuses a file name that promises another format."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from raylite.policies.errors import ParameterError
from raylite.policies.transfer import Kind

_SQLITE: Final = {".db", ".db3", ".s3db", ".sl3", ".sqlite", ".sqlite3"}
_COMPRESSED: Final = {
    ".7z", ".br", ".bz2", ".gz", ".gzip", ".lz4", ".lzma", ".rar", ".tar", ".tgz", ".xz", ".zip", ".zst", ".zstd",
}  # fmt: skip
_UNSUPPORTED: Final = {
    ".arrow", ".avro", ".csv", ".duckdb", ".feather", ".html", ".json", ".jsonl", ".md", ".ndjson", ".ods", ".orc",
    ".parquet", ".pdf", ".pq", ".psv", ".tab", ".tsv", ".xls", ".xlsx", ".xml", ".yaml", ".yml",
}  # fmt: skip


def export_kind(path: Path, requested: str | None) -> Kind:
    """Return the requested format, or else the one that the suffix implies. Raise `ParameterError` if unsupported."""
    suffix = path.suffix.lower()
    if suffix in _COMPRESSED:
        raise ParameterError(
            f"cannot export to {path}: raylite does not write {suffix} files",
            "Export to a .sql or .db file and compress it, or use a pipe: `raylite export NAME --output - | gzip`.",
        )
    if requested is not None:
        try:
            return Kind(requested)
        except ValueError:
            raise ParameterError(f"the export format must be 'sql' or 'sqlite', not {requested!r}") from None
    if suffix in _UNSUPPORTED:
        raise ParameterError(
            f"cannot export to {path}: raylite does not write {suffix} files",
            "Use a name that ends in .sql for SQL, or in .db for a SQLite file.",
        )
    return Kind.SQLITE if suffix in _SQLITE else Kind.SQL
