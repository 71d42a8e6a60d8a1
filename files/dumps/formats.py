"""Choose the format of an export from its name, and recognize the format of an import from its content."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import msgspec

from raylite.files.signatures import Content, decode_head, identify_format
from raylite.protocol.errors import ParameterError
from raylite.protocol.features.transfer import TransferFormat
from raylite.protocol.sql.tokens import first_word, is_empty_sql

_SQLITE_SUFFIXES: Final = {".db", ".db3", ".s3db", ".sl3", ".sqlite", ".sqlite3"}
_GZIP_SUFFIXES: Final = {".gz", ".gzip"}
_UNSUPPORTED_EXPORT_SUFFIXES: Final = {
    ".arrow", ".avro", ".csv", ".duckdb", ".feather", ".html", ".json", ".jsonl", ".md", ".ndjson", ".ods", ".orc",
    ".parquet", ".pdf", ".pq", ".psv", ".tab", ".tsv", ".xls", ".xlsx", ".xml", ".yaml", ".yml",
}  # fmt: skip
_UNSUPPORTED_COMPRESSION_SUFFIXES: Final = {
    ".7z", ".br", ".bz2", ".lz4", ".lzma", ".rar", ".tar", ".tgz", ".xz", ".zip", ".zst", ".zstd",
}  # fmt: skip

_CONTENT_PATTERN_BY_FILE_FORMAT: Final = {
    "JSON": re.compile(r"\s*[\[{]"),
    "CSV": re.compile(r"[^\r\n]*,"),
    "TSV": re.compile(r"[^\r\n]*\t"),
    "CSV with semicolons": re.compile(r"[^\r\n]*;[^\r\n;]*[^\s;][ ]*[\r\n]"),
}
_CSV_HEADER_PATTERN: Final = re.compile(r"\w+,")
_TABULAR_FORMAT_BY_SUFFIX: Final = {".csv": "CSV", ".tsv": "TSV"}
_SQL_STATEMENT_START_KEYWORDS: Final = {
    "ALTER", "ANALYZE", "ATTACH", "BEGIN", "COMMIT", "CREATE", "DELETE", "DETACH", "DROP", "END", "EXPLAIN", "INSERT",
    "PRAGMA", "REINDEX", "RELEASE", "REPLACE", "ROLLBACK", "SAVEPOINT", "SELECT", "UPDATE", "VACUUM", "VALUES", "WITH",
}  # fmt: skip
_LOAD_INTO_TABLE_ADVICE: Final = (
    "Load it into a table with `raylite import NAME FILE --table TABLE`, "
    "or with `db.load(table, path)` in Python."
)
_ZIP_ADVICE: Final = (
    "Unpack an archive first; raylite decompresses only gzip. "
    "Load an .xlsx file into a table with `--table TABLE`, or with `db.load(table, path)` in Python."
)


class DumpSelection(msgspec.Struct, frozen=True):
    """The parts of a database to dump.

    Attributes:
        tables: Only these tables, with their indexes and triggers. If it is empty, all tables and views.
        includes_schema: Whether to write the CREATE statements.
        includes_rows: Whether to write the rows.
    """

    tables: tuple[str, ...] = ()
    includes_schema: bool = True
    includes_rows: bool = True

    def includes_table(self, table: str) -> bool:
        """Return whether the table is selected. Names are case-insensitive."""
        return not self.tables or table.lower() in [one.lower() for one in self.tables]


def has_gzip_suffix(path: Path) -> bool:
    """Return whether a file name has a gzip suffix."""
    return path.suffix.lower() in _GZIP_SUFFIXES


def choose_database_export_format(path: Path, requested: str | None) -> TransferFormat:
    """Return the export format: `requested` if it is given, or else the one that the path's suffix implies.

    Raise `ParameterError` for a format other than SQL or SQLite, or a compression other than gzip.
    """
    suffix = (Path(path.stem) if has_gzip_suffix(path) else path).suffix.lower()
    if suffix in _UNSUPPORTED_COMPRESSION_SUFFIXES:
        raise ParameterError(
            f"cannot export to {path}: raylite does not write {suffix} files",
            "Use a name that ends in .gz, or a pipe: `raylite export NAME --output - | zstd`.",
        )
    if requested in (TransferFormat.SQL, TransferFormat.SQLITE):
        return TransferFormat(requested)
    if requested is not None:
        raise ParameterError(
            f"the export format must be 'sql' or 'sqlite', not {requested!r}",
            "A single table can also be exported as 'csv', 'tsv', 'json', 'jsonl' or 'parquet'.",
        )
    if suffix in _UNSUPPORTED_EXPORT_SUFFIXES:
        raise ParameterError(
            f"cannot export to {path}: raylite does not write {suffix} files of a whole database",
            "Use a name that ends in .sql for SQL, or in .db for a SQLite file.",
        )
    return TransferFormat.SQLITE if suffix in _SQLITE_SUFFIXES else TransferFormat.SQL


def detect_import_format(name: str, head: bytes) -> TransferFormat:
    """Detect from a file's first bytes, `head`, whether it is a SQLite database or SQL text.

    Raise `ParameterError` if it has another format, such as an archive or CSV.
    """
    signature = identify_format(head)
    if signature and signature.content is Content.SQLITE:
        return TransferFormat.SQLITE
    if signature and signature.content is not Content.SQL:
        advice = _ZIP_ADVICE if signature.content is Content.ZIP else _LOAD_INTO_TABLE_ADVICE
        raise ParameterError(f"{name} {signature.verdict}, not SQL", signature.advice or advice)
    if found := _guess_tabular_file_format(name, decode_head(head)):
        raise ParameterError(f"{name} looks like {found}, not SQL", _LOAD_INTO_TABLE_ADVICE)
    return TransferFormat.SQL


def _guess_tabular_file_format(name: str, text: str) -> str | None:
    """Guess a file's tabular format, such as CSV or JSON, from its name and the start of its text.

    Return None if the file may be SQL, so that SQLite reports any misspelled keyword.
    """
    has_keyword = first_word(text) in _SQL_STATEMENT_START_KEYWORDS and not _CSV_HEADER_PATTERN.match(text)
    if has_keyword or is_empty_sql(text) or text.lstrip().startswith(("--", "/*")):
        return None
    suffix = Path(name).suffix.lower()
    if suffix == ".sql":
        return None
    guesses = (found for found, pattern in _CONTENT_PATTERN_BY_FILE_FORMAT.items() if pattern.match(text))
    return _TABULAR_FORMAT_BY_SUFFIX.get(suffix) or next(guesses, None)
