"""Remember what is known about compiled statements, so that repeated SQL is not inspected again."""

from __future__ import annotations

from typing import Final

import apsw
import msgspec

from raylite.actors.sqlite.connection import STATEMENT_CACHE_SIZE
from raylite.protocol import limits

_MAX_DECLARED_TYPE_CHARACTERS: Final = 100
"""The length at which a declared type is cut off, because types do not count towards the size of a result."""


def column_names_and_types(cursor: apsw.Cursor) -> tuple[tuple[str, ...], tuple[str | None, ...]]:
    """Return the names and the declared types of a compiled statement's result columns."""
    described = cursor.get_description()
    types = [declared and declared[:_MAX_DECLARED_TYPE_CHARACTERS] for _, declared in described]
    return tuple([name for name, _ in described]), tuple(types)


class CompiledStatement(msgspec.Struct, frozen=True):
    """What is known about a statement once SQLite has compiled it.

    Attributes:
        sql: The statement's text.
        columns: The names of its result columns.
        readonly: Whether it leaves the database unchanged.
        changes_schema: Whether it is a schema statement.
        reads_rows: Whether it must read the rows that it returns or changes.
        change_count_covers_all_writes: Whether SQLite's change counter covers everything that it writes.
        total_column_name_length: The total length of the column names.
        declared_types: The declared types of its result columns.
    """

    sql: str
    columns: tuple[str, ...]
    readonly: bool
    changes_schema: bool
    reads_rows: bool
    change_count_covers_all_writes: bool
    total_column_name_length: int
    declared_types: tuple[str | None, ...] = ()

    def with_columns_of(self, cursor: apsw.Cursor) -> CompiledStatement:
        """Return a copy with the columns of the same statement after it was compiled again."""
        columns, declared_types = column_names_and_types(cursor)
        return msgspec.structs.replace(self, columns=columns, declared_types=declared_types)


class StatementCache(dict[str, CompiledStatement]):
    """Metadata of compiled statements, by SQL text.

    Each statement is also in APSW's statement cache, so it can run without APSW's execution trace.
    """

    def __init__(self, statements: int = STATEMENT_CACHE_SIZE) -> None:
        super().__init__()
        self._max_statements = statements // 2  # stay well within APSW's cache

    def add(self, sql: str, compiled: CompiledStatement) -> None:
        """Cache the metadata of a statement that APSW has just cached.

        Only statements that select or change rows are kept, up to a length of `limits.MAX_CACHED_SQL_CHARACTERS`.
        """
        # A REINDEX with nothing to do is read-only and has no columns, but may write the next time.
        is_plain = compiled.change_count_covers_all_writes and (compiled.columns or not compiled.readonly)
        if is_plain and len(sql) <= limits.MAX_CACHED_SQL_CHARACTERS:
            if len(self) >= self._max_statements:
                self.clear()
            self[sql] = compiled
