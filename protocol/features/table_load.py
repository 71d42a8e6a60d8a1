"""The file that a client uploads to load rows into a table, and the tables in which Ray Data stages rows.

The file has any number of `RowChunk`s in MessagePack, each preceded by its length. It ends with a `BulkLoadTarget` that
is followed by its length, because the types of the columns are known only after the last row. Chunks hold plain SQLite
values, so the primary needs no library for the source's format.
"""

from __future__ import annotations

import enum
from typing import Final

import msgspec

from raylite.protocol.query import Value

CHUNK_LENGTH_FIELD_BYTES: Final = 4
STAGING_TABLE_PREFIX: Final = "_raylite_staging_"
STAGING_TABLE_COLUMNS_SQL: Final = (
    "(attempt TEXT NOT NULL, number INTEGER NOT NULL, written_at INTEGER NOT NULL DEFAULT (unixepoch()), "
    "chunk BLOB, PRIMARY KEY (attempt, number))"
)
STAGED_ROWS_LOADED_MARKER: Final = "committed"
"""The `attempt` value which marks that the rows in a Ray Data staging table were loaded into the target table."""


class ColumnType(enum.StrEnum):
    """The declared type of a column.

    A column of type ANY is declared without a type, so SQLite converts none of its values.
    """

    INTEGER = "INTEGER"
    REAL = "REAL"
    TEXT = "TEXT"
    BLOB = "BLOB"
    ANY = ""


class RowChunk(msgspec.Struct, frozen=True, array_like=True):
    """A batch of rows to load. `values` has one value for each of `columns`, row after row.

    `indexes_using_column_default` has the positions in `values` at which the column's default applies instead.
    """

    columns: tuple[str, ...]
    values: list[Value]
    indexes_using_column_default: list[int] = []


class StagingTableRowChunks(msgspec.Struct, frozen=True, array_like=True):
    """Batches of rows that Ray Data tasks have already written to a staging table.

    `chunk_counts_by_attempt` maps the id of each write attempt whose rows should be loaded to its number of batches.
    """

    table: str
    chunk_counts_by_attempt: dict[str, int]


class BulkLoadTarget(msgspec.Struct, frozen=True, array_like=True):
    """The table into which a bulk load inserts its rows. The table is created with `columns` if it does not exist."""

    table: str
    columns: dict[str, ColumnType]
    chunks_in_staging_table: StagingTableRowChunks | None = None


def casefold_identifier(name: str) -> bytes:
    """Return a key that is equal for identifiers that SQLite treats as equal. SQLite ignores the case of ASCII only."""
    return name.encode().lower()
