"""Finds one schema for the results of many databases. SQLite types each value, whereas Arrow types each column."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

import msgspec

from raylite.integrations.ray_data.partitions import ColumnKind, TypedResultColumn
from raylite.protocol.errors import Error, ParameterError, decode, encode
from raylite.protocol.query import Value

_COLUMN_KIND_BY_PYTHON_TYPE: Final = {
    int: ColumnKind.INTEGER,
    float: ColumnKind.REAL,
    str: ColumnKind.TEXT,
    bytes: ColumnKind.BLOB,
}
_MAX_INTEGER_EXACT_IN_FLOAT64: Final = 1 << 53
"""Every integer up to this magnitude converts to a REAL exactly."""
_MIXED_COLUMN_TYPES_ADVICE: Final = "Use CAST in the query to give the column a single type."


class ObservedColumnTypes(msgspec.Struct):
    """The value types found in one result column across databases.

    `example_database_by_kind` maps each type to a database that returned it. `database_with_large_integer` names a
    database with an integer beyond 2^53.
    """

    example_database_by_kind: dict[ColumnKind, str] = {}
    database_with_large_integer: str = ""


class FanOutSummary(msgspec.Struct):
    """The column types, row count and errors that a query produced on a group of databases.

    `encoded_errors_by_database` maps each failed database to its error, as serialized by `encode`.
    """

    columns: dict[str, ObservedColumnTypes] = {}
    rows: int = 0
    encoded_errors_by_database: dict[str, tuple[str, tuple[str | int | float, ...]]] = {}

    def record_row_count_and_types(
        self, database: str, names: Sequence[str], rows: Sequence[Sequence[Value]]
    ) -> None:
        """Add the row count and column types of one database's result to the summary."""
        self.rows += len(rows)
        for index, name in enumerate(names):
            column = self.columns.setdefault(name, ObservedColumnTypes())
            values = [row[index] for row in rows]
            types = set(map(type, values))
            for python_type, kind in _COLUMN_KIND_BY_PYTHON_TYPE.items():
                if python_type in types:
                    column.example_database_by_kind.setdefault(kind, database)
            if int in types and any(
                isinstance(one, int) and abs(one) > _MAX_INTEGER_EXACT_IN_FLOAT64 for one in values
            ):
                column.database_with_large_integer = database

    def add_failure(self, database: str, error: Error) -> None:
        """Record the error of one database."""
        self.encoded_errors_by_database[database] = encode(error)

    def merge(self, other: FanOutSummary) -> None:
        self.rows += other.rows
        self.encoded_errors_by_database |= other.encoded_errors_by_database
        for name, found in other.columns.items():
            column = self.columns.setdefault(name, ObservedColumnTypes())
            column.example_database_by_kind = found.example_database_by_kind | column.example_database_by_kind
            column.database_with_large_integer = (
                column.database_with_large_integer or found.database_with_large_integer
            )

    def decode_errors_by_database(self) -> dict[str, Error]:
        """Return the error of each failed database, ordered by name."""
        return {
            database: decode(*self.encoded_errors_by_database[database])
            for database in sorted(self.encoded_errors_by_database)
        }

    def infer_dataset_columns(self, database_column: str) -> tuple[TypedResultColumn, ...]:
        """Return the dataset's columns, starting with the one for the database's name.

        Raises:
            ParameterError: The query returns a column named `database_column`, or a column has no common type.
        """
        check_database_column_is_free(database_column, self.columns)
        columns = (
            TypedResultColumn(name, _common_column_kind(name, found)) for name, found in self.columns.items()
        )
        return (TypedResultColumn(database_column, ColumnKind.TEXT), *columns)


def check_database_column_is_free(database_column: str, names: Collection[str]) -> None:
    """Raise `ParameterError` if the query returns a column of that name."""
    if database_column in names:
        raise ParameterError(
            f"the query returns a column named {database_column!r}, which is reserved for the database's name",
            "Rename the column with AS, or choose another name with the `database_column` argument.",
        )


def check_distinct_column_names(names: Sequence[str]) -> None:
    """Raise `ParameterError` if two columns of a result have the same name."""
    if len(set(names)) < len(names):
        name = next(one for one in names if names.count(one) > 1)
        raise ParameterError(f"the query returns several columns named {name!r}", "Rename them with AS.")


def _common_column_kind(name: str, column: ObservedColumnTypes) -> ColumnKind:
    if len(column.example_database_by_kind) <= 1:
        return next(iter(column.example_database_by_kind), ColumnKind.NULL)
    if set(column.example_database_by_kind) != {ColumnKind.INTEGER, ColumnKind.REAL}:
        found = ", ".join(
            f"{kind} in {database!r}" for kind, database in sorted(column.example_database_by_kind.items())
        )
        raise ParameterError(
            f"column {name!r} has values of several types ({found})", _MIXED_COLUMN_TYPES_ADVICE
        )
    if column.database_with_large_integer:
        raise ParameterError(
            f"column {name!r} mixes REAL values (in "
            f"{column.example_database_by_kind[ColumnKind.REAL]!r}) with integers "
            f"that are too large to convert to REAL exactly (in {column.database_with_large_integer!r})",
            _MIXED_COLUMN_TYPES_ADVICE,
        )
    return ColumnKind.REAL
