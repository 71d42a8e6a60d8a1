"""Change a column's definition in place, and bring the stored rows and indexes in line with it."""

from __future__ import annotations

import re
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from typing import Final, cast

import apsw

from raylite.actors.features.alter_column.layout import check_can_change_in_place, read_layout
from raylite.actors.features.alter_column.syntax import ColumnChange, parse_column_change, replace_column
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.extension import EngineExtension
from raylite.actors.sqlite.internal_sql import SCHEMA_VERSION_SQL
from raylite.protocol.errors import ConstraintError
from raylite.protocol.features.vector_guard import check_vector_object_access
from raylite.protocol.sql.tokens import find_statement_end_offset, quote_identifier

_MAY_ALTER_COLUMN_PATTERN: Final = re.compile(r"alter\s*+(?:column|--|/\*)")
_COLUMN_SQL: Final = """SELECT t.rowid, CAST(t.sql AS TEXT), c.cid FROM sqlite_schema AS t, pragma_table_xinfo(?1) AS c
    WHERE CAST(t.type AS TEXT) LIKE 'table' AND CAST(t.name AS TEXT) = ?1 COLLATE NOCASE
    AND c.name = ?2 COLLATE NOCASE"""


class AlterColumn(EngineExtension):
    """Runs libSQL's ALTER COLUMN. The table is never dropped, so whatever refers to it stays as it is."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._internal_sql = engine.internal_sql_runner

    def translate_statement(self, sql: str) -> str:
        if (change := parse_column_change(sql)) is None:
            return sql
        check_vector_object_access(sql, readonly=False)
        return change.stock_sql

    def should_wrap_statement(self, sql: str) -> bool:
        return parse_column_change(sql) is not None

    def should_wrap_script_statements(self, sql: str) -> bool:
        return _MAY_ALTER_COLUMN_PATTERN.search(sql.lower()) is not None

    @contextmanager
    def wrap_statement(self, sql: str) -> Generator[None]:
        """Replace the definition, once SQLite has accepted the translated statement from this client."""
        yield
        change = parse_column_change(sql)
        assert change is not None
        found = self._internal_sql.execute_with_params(_COLUMN_SQL, change.table, change.column)
        schema_rowid, stored_sql, position = cast("tuple[int, str, int]", found[0])
        # SQLite ignores further statements in the schema of an imported file, so they must not run here either.
        old_sql = stored_sql[: find_statement_end_offset(stored_sql)]
        new_sql = replace_column(old_sql, position, change.definition)
        old, new = (read_layout(self._engine, one, change.table, change.column) for one in (old_sql, new_sql))
        check_can_change_in_place(old, new)

        if not new.is_virtual and (old.default, old.affinity) != (new.default, new.affinity):
            # A row that predates an ADD COLUMN stores no value for it, and would read as the new default.
            self._store_values_again(change, only_nulls=old.default is None)
        self._write_definition(schema_rowid, new_sql)
        affects_indexes = new.is_virtual or (old.affinity, old.collation) != (new.affinity, new.collation)
        if affects_indexes:
            # The UPDATE must find each row's entries under the new definition. It does not maintain the index of every
            # generated column that it computes again, hence the second REINDEX.
            reindex = f"REINDEX main.{quote_identifier(change.table)}"
            self._internal_sql.execute(reindex)
            if not new.is_virtual:
                self._store_values_again(change)
                self._internal_sql.execute(reindex)
        self._check_rows(change, "integrity_check" if affects_indexes else "quick_check")

    def _write_definition(self, schema_rowid: int, create_table: str) -> None:
        version = self._internal_sql.select_integer(SCHEMA_VERSION_SQL)
        with self._configured({apsw.SQLITE_DBCONFIG_DEFENSIVE: 0, apsw.SQLITE_DBCONFIG_WRITABLE_SCHEMA: 1}):
            update = "UPDATE sqlite_schema SET sql = ? WHERE rowid = ?"
            self._internal_sql.execute_with_params(update, create_table, schema_rowid)
            self._internal_sql.execute(f"PRAGMA schema_version = {version + 1}")
        self._internal_sql.reload_schema_if_changed()

    def _store_values_again(self, change: ColumnChange, *, only_nulls: bool = False) -> None:
        """Assign the column to itself, which applies its affinity. No trigger or foreign key action runs."""
        table, column = quote_identifier(change.table), quote_identifier(change.column)
        where = f"WHERE {column} IS NULL" if only_nulls else ""
        with (
            self._configured({apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER: 0, apsw.SQLITE_DBCONFIG_ENABLE_FKEY: 0}),
            ExitStack() as stack,
        ):
            for extension in self._engine.query_tracer.extensions:
                stack.enter_context(extension.ignore_unchanged_rows())
            # OR ABORT overrides a constraint's ON CONFLICT REPLACE, which would delete rows.
            self._internal_sql.execute(f"UPDATE OR ABORT {table} SET {column} = {column} {where}")

    def _check_rows(self, change: ColumnChange, pragma: str) -> None:
        """Raise unless the rows satisfy the definition. Otherwise an export could not be imported again."""
        problem = self._internal_sql.execute(f"PRAGMA main.{pragma}({quote_identifier(change.table)})")[0][0]
        if problem != "ok":
            raise ConstraintError(
                f"cannot alter {change.table}.{change.column}, because a row violates the new definition "
                f"({problem!s}). Update or delete such rows first",
                apsw.SQLITE_CONSTRAINT,
                -1,
            )

    @contextmanager
    def _configured(self, options: dict[int, int]) -> Generator[None]:
        config = self._engine.connection.config
        with ExitStack() as restore:
            for option, value in options.items():
                restore.callback(config, option, config(option, -1))
                config(option, value)
            yield
