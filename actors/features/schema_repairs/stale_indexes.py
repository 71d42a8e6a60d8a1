"""Rebuild an index whose expression gets another meaning when a column is added, renamed or dropped.

While a table has no such column, SQLite reads `"active"` as a string, `true` as a constant and `oid` as the rowid. It
does not notice when that changes. Queries would then miss rows, or report a corrupt file and so restart the primary.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.extension import EngineExtension
from raylite.actors.sqlite.schema import ROWID_ALIASES, read_computed_indexes
from raylite.protocol.sql.reader import TokenReader, UnexpectedToken
from raylite.protocol.sql.tokens import quote_identifier, unquote_token

_BUILT_IN_NAMES: Final = ("true", "false", *ROWID_ALIASES)
_COLUMNS_SQL: Final = "SELECT name FROM temp.pragma_table_xinfo(?)"
_DEFINITIONS_SQL: Final = (
    "SELECT sql FROM sqlite_schema WHERE type != 'trigger' AND tbl_name = ? COLLATE NOCASE"
)


class StaleIndexes(EngineExtension):
    """Watches ALTER TABLE on the tables that have a computed index."""

    def __init__(self, engine: Engine) -> None:
        self._connection = engine.connection
        self._internal_sql = engine.internal_sql_runner

    def should_wrap_statement(self, sql: str) -> bool:
        table = _altered_table(sql)
        return table is not None and bool(read_computed_indexes(self._connection, table))

    def should_wrap_script_statements(self, sql: str) -> bool:
        return "alter" in sql.lower()

    @contextmanager
    def wrap_statement(self, sql: str) -> Generator[None]:
        table = _altered_table(sql)

        def read(select: str) -> set[str]:
            return {str(one).lower() for (one,) in self._internal_sql.execute_with_params(select, table)}

        columns, definitions = read(_COLUMNS_SQL), read(_DEFINITIONS_SQL)
        indexes = read_computed_indexes(self._connection, table)
        yield
        if any(
            name in _BUILT_IN_NAMES
            or (name not in columns and any(quote_identifier(name) in one for one in definitions))
            for name in columns ^ read(_COLUMNS_SQL)
        ):
            for index in indexes:
                self._internal_sql.execute(f"REINDEX main.{quote_identifier(index)}")


def _altered_table(sql: str) -> str | None:
    reader = TokenReader(sql)
    try:
        reader.expect("ALTER", "TABLE")
        return unquote_token(reader.read_object_name())
    except UnexpectedToken:
        return None
