"""Change a column's definition in place, and bring the stored rows and indexes in line with it."""

from __future__ import annotations

import re
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from typing import Final, cast

import apsw

from raylite.actors.features.alter_column.dependents import (
    Dependents,
    full_text_error,
    readable_full_text_indexes,
)
from raylite.actors.features.alter_column.layout import check_can_change_in_place, read_layout
from raylite.actors.features.alter_column.syntax import ColumnChange, parse_column_change, replace_column
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.extension import EngineExtension
from raylite.actors.sqlite.schema import configured, edit_schema
from raylite.protocol.errors import ConstraintError
from raylite.protocol.features.vector_guard import check_vector_object_access
from raylite.protocol.sql.tokens import find_statement_end_offset, quote_identifier

_MAY_ALTER_COLUMN_PATTERN: Final = re.compile(r"alter\s*+(?:column|--|/\*)")
_COLUMN_SQL: Final = """SELECT t.rowid, CAST(t.name AS TEXT), CAST(t.sql AS TEXT), c.cid
    FROM sqlite_schema AS t, temp.pragma_table_xinfo(?1) AS c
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
        change = parse_column_change(sql)
        assert change is not None
        connection = self._engine.connection
        readable = readable_full_text_indexes(connection)
        yield
        if broken := set(readable) - set(readable_full_text_indexes(connection)):
            raise full_text_error(f"renaming this column of {change.table}", min(broken))
        found = self._internal_sql.execute_with_params(_COLUMN_SQL, change.table, change.column)
        schema_rowid, table, stored_sql, position = cast("tuple[int, str, str, int]", found[0])
        # SQLite ignores further statements in the schema of an imported file, so they must not run here either.
        old_sql = stored_sql[: find_statement_end_offset(stored_sql)]
        new_sql = replace_column(old_sql, position, change.definition)
        old, new = (read_layout(self._engine, one, change.table, change.column) for one in (old_sql, new_sql))
        check_can_change_in_place(old, new)

        affects_indexes = new.is_virtual or (old.affinity, old.collation) != (new.affinity, new.collation)
        dependents = Dependents(connection, table, change.column) if affects_indexes else None
        column = quote_identifier(change.column)
        as_real = f"iif(typeof({column}) = 'integer', CAST({column} AS REAL), {column})"
        if not new.is_virtual and (old.default, old.affinity) != (new.default, new.affinity):
            # A row that predates an ADD COLUMN stores no value for it, and would read as the new default.
            self._assign(change, column, f"{column} IS NULL" if old.default is None else "1")
            if (
                new.affinity == "REAL"
            ):  # it rounds a large integer when it reads it, unseen by the change feed
                self._assign(change, as_real, f"{column} != {as_real}")
        update = "UPDATE sqlite_schema SET sql = ? WHERE rowid = ?"
        edit_schema(connection, self._internal_sql, update, new_sql, schema_rowid)
        if affects_indexes:
            # The UPDATE must find each row's entries under the new definition. It does not maintain the index of every
            # generated column that it computes again, hence the second REINDEX.
            reindex = f"REINDEX main.{quote_identifier(change.table)}"
            self._internal_sql.execute(reindex)
            if not new.is_virtual:
                # A REAL column stores a whole number as an integer, and only its affinity restores the type.
                self._assign(change, as_real if old.affinity == "REAL" else column)
                self._internal_sql.execute(reindex)
        self._check_rows(change, "integrity_check" if affects_indexes else "quick_check")
        if dependents:
            dependents.check_unchanged()

    def _assign(self, change: ColumnChange, value: str, where: str = "1") -> None:
        """Store the column's values again, which applies its affinity. No trigger or foreign key action runs."""
        table, column = quote_identifier(change.table), quote_identifier(change.column)
        options = {apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER: 0, apsw.SQLITE_DBCONFIG_ENABLE_FKEY: 0}
        with configured(self._engine.connection, options), ExitStack() as stack:
            for extension in self._engine.query_tracer.extensions:
                stack.enter_context(extension.ignore_unchanged_rows())
            # OR ABORT overrides a constraint's ON CONFLICT REPLACE, which would delete rows.
            self._internal_sql.execute(f"UPDATE OR ABORT {table} SET {column} = {value} WHERE {where}")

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
