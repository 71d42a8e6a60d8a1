"""The table that a load writes to, and the match between its columns and those of the source."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from raylite.files.tables.options import TableLoadOptions, TargetColumnType, quote_for_message
from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, ParameterError
from raylite.protocol.features import vectors
from raylite.protocol.features.table_load import ColumnType, casefold_identifier
from raylite.protocol.query import Value

DESCRIBE_COLUMNS_SQL: Final = f"""
    SELECT name, type, dflt_value IS NOT NULL, hidden, name IN (
        SELECT c.name FROM temp.pragma_index_list(?1) AS i, temp.pragma_index_info(i.name) AS c
        WHERE i.name GLOB '{vectors.VECTOR_SCHEMA_OBJECT_PREFIX}*_anchor'
    ) FROM temp.pragma_table_xinfo(?1) WHERE hidden != 1"""
_MAX_COLUMNS_IN_MESSAGE: Final = 12
_SQLITE_AFFINITY_RULES: Final = (
    (("INT",), ColumnType.INTEGER),
    (("CHAR", "CLOB", "TEXT"), ColumnType.TEXT),
    (("BLOB",), ColumnType.BLOB),
    (("REAL", "FLOA", "DOUB"), ColumnType.REAL),
)
_DECLARED_TYPE_PATTERNS: Final = (
    (re.compile(r"(?<!PO)INT(?!ERVAL)"), TargetColumnType.INTEGER),
    (re.compile(r"CHAR|CLOB|TEXT"), TargetColumnType.TEXT),
    (re.compile(r"BLOB|BINARY|BYTEA"), TargetColumnType.BLOB),
    (re.compile(r"REAL|FLOA|DOUB"), TargetColumnType.REAL),
    (re.compile(r"BOOL"), TargetColumnType.BOOLEAN),
    (re.compile(r"\b(?:DEC|DECIMAL|NUMERIC|NUMBER|MONEY)\b"), TargetColumnType.NUMERIC),
    (re.compile(r"^(?!ANY$)."), TargetColumnType.OTHER),
)
"""Patterns that map a column's declared SQL type to the `TargetColumnType` that loaded values are converted to.

The first match counts, as in SQLite's rules of affinity.
"""


class Column(msgspec.Struct, frozen=True):
    """A column of an existing table."""

    name: str
    declared_type: str
    has_default: bool
    is_generated: bool
    has_vector_index: bool

    @property
    def target_type(self) -> TargetColumnType | None:
        """The type that loaded values are converted to, or None if the column has no declared type or is ANY."""
        if self.has_vector_index:
            return TargetColumnType.VECTOR
        return next(
            (kind for pattern, kind in _DECLARED_TYPE_PATTERNS if pattern.search(self.declared_type.upper())),
            None,
        )

    @property
    def converts_numeric_text(self) -> bool:
        """Whether SQLite stores text that looks like a number as a number in this column."""
        has_type = self.declared_type.upper() not in ("", "ANY")
        return has_type and self.affinity not in (ColumnType.TEXT, ColumnType.BLOB)

    @property
    def affinity(self) -> ColumnType | None:
        """The column's SQLite type affinity.

        None if the column has no declared type, or has NUMERIC affinity, as a DATE column does.
        """
        declared = self.declared_type.upper()
        return next(
            (kind for words, kind in _SQLITE_AFFINITY_RULES if any(one in declared for one in words)), None
        )


class TargetTable:
    """The table that data is loaded into or exported from, and its columns.

    `columns` is empty if the table does not exist yet.
    """

    def __init__(self, table: str, described: Iterable[Sequence[Value]]) -> None:
        """Build the table's columns from `described`, the result rows of `DESCRIBE_COLUMNS_SQL`."""
        self.table_name = table
        self.columns = {
            casefold_identifier(str(name)): Column(str(name), str(declared), *map(bool, flags))
            for name, declared, *flags in described
        }

    def column(self, name: str) -> Column | None:
        """Return the column of this name, or None if there is none."""
        return self.columns.get(casefold_identifier(name))

    def target_type_for_column(self, name: str, options: TableLoadOptions) -> TargetColumnType | None:
        """Return the type that a source column must be converted to, or None if it is inferred from the values.

        The `types` option takes precedence over the column's declared type in the table.
        """
        column = self.column(name)
        return options.requested_column_type(name) or (column.target_type if column else None)

    def should_load_column(self, name: str) -> bool:
        """Return whether to load a column of the source. Only the table's generated columns are skipped.

        Raise `ParameterError` if the table exists and lacks the column.
        """
        if (column := self.column(name)) is not None:
            return not column.is_generated
        if self.columns:
            raise ParameterError(
                f"table {quote_for_message(self.table_name)} has no column {quote_for_message(name)}; its columns are "
                f"{format_name_list([one.name for one in self.columns.values()])}",
                "Add the column to the table, or rename or remove it in the source.",
            )
        return True


def check_table_name(table: object) -> None:
    """Raise `ParameterError` unless `table` is a valid table name."""
    if not isinstance(table, str) or not table or not _is_valid_unicode_without_nul(table):
        raise ParameterError(f"the table's name must be non-empty text without NUL characters, not {table!r}")


def check_column_count(count: int) -> None:
    """Raise `LimitExceeded` if `count` exceeds the maximum number of columns in a table."""
    if count > limits.MAX_TABLE_LOAD_COLUMNS:
        raise LimitExceeded(
            "the number of columns", count, limits.MAX_TABLE_LOAD_COLUMNS, "columns", "Load fewer columns."
        )


def check_column_names(names: Sequence[str]) -> None:
    """Raise an error if a column name is invalid or repeated, or if there are too many columns for one table."""
    check_column_count(len(names))
    seen: set[bytes] = set()
    for name in names:
        if not _is_valid_unicode_without_nul(name):
            raise ParameterError(
                f"the column name {quote_for_message(name)} has a NUL character or is not valid Unicode"
            )
        if casefold_identifier(name) in seen:
            raise ParameterError(
                f"the source has several columns named {quote_for_message(name)}; SQLite ignores the case of names",
                "Rename one of them.",
            )
        seen.add(casefold_identifier(name))


def format_name_list(names: Sequence[str]) -> str:
    """Format column names as a shortened, comma-separated list for use in a message."""
    return ", ".join(map(quote_for_message, names[:_MAX_COLUMNS_IN_MESSAGE])) + (
        ", ..." if len(names) > _MAX_COLUMNS_IN_MESSAGE else ""
    )


def _is_valid_unicode_without_nul(name: str) -> bool:
    return "\0" not in name and not any("\ud800" <= one <= "\udfff" for one in name)
