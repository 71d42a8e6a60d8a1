"""Drop a virtual table that cannot be opened, such as an imported table of SpatiaLite or sqlite-vec."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.extension import EngineExtension
from raylite.actors.sqlite.schema import can_open_virtual_table, edit_schema
from raylite.actors.sqlite.table_drops import dropped_table

_IS_VIRTUAL_TABLE_SQL: Final = "type = 'table' AND NOT rootpage AND name = ? COLLATE NOCASE"
_REPLACE_MODULE_SQL: Final = f"""UPDATE sqlite_schema
    SET sql = format('CREATE VIRTUAL TABLE "%w" USING fts3tokenize', name) WHERE {_IS_VIRTUAL_TABLE_SQL}"""


class UnusableTables(EngineExtension):
    """Gives such a table a module that stores nothing, so that the client's own DROP TABLE succeeds.

    The tables in which the real module kept its data remain, as ordinary tables.
    """

    def __init__(self, engine: Engine) -> None:
        self._connection = engine.connection
        self._internal_sql = engine.internal_sql_runner

    def should_wrap_statement(self, sql: str) -> bool:
        if (name := dropped_table(sql)) is None:
            return False
        select = f"SELECT 1 FROM sqlite_schema WHERE {_IS_VIRTUAL_TABLE_SQL}"
        is_virtual = bool(self._internal_sql.execute_with_params(select, name))
        return is_virtual and not can_open_virtual_table(self._connection, name)

    def should_wrap_script_statements(self, sql: str) -> bool:
        return "drop" in sql.lower()

    @contextmanager
    def wrap_statement(self, sql: str) -> Generator[None]:
        name = dropped_table(sql)
        select = f"SELECT sql FROM sqlite_schema WHERE {_IS_VIRTUAL_TABLE_SQL}"
        [(definition,)] = self._internal_sql.execute_with_params(select, name)
        edit_schema(self._connection, self._internal_sql, _REPLACE_MODULE_SQL, name)
        yield
        if self._internal_sql.execute_with_params(select, name):  # IF EXISTS, in another schema
            restore = f"UPDATE sqlite_schema SET sql = ? WHERE {_IS_VIRTUAL_TABLE_SQL}"
            edit_schema(self._connection, self._internal_sql, restore, definition, name)
