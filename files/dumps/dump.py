"""Write a database as SQL that raylite and SQLite import, in the format of a Cloudflare D1 export.

The order is: PRAGMAs, tables, unique indexes, rows, `sqlite_sequence`, virtual tables, then views, triggers and the
other indexes. Tables and unique indexes precede all rows, because SQLite cannot insert a child row without them.

Whatever a database holds must import again. So a dump switches off a kind of constraint that its rows violate. A
virtual table is written as the sqlite3 shell writes it: its shadow tables, and a row for `sqlite_schema`.
A vector index is written last, as a row that asks the primary to build it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

import apsw
import msgspec

from raylite.actors.features.files.functions import register_functions_used_in_schemas
from raylite.actors.features.files.purge import purge_deleted_rows
from raylite.actors.features.vectors.files import remove_vector_indexes
from raylite.actors.sqlite.apsw_types import Connection, cast_to_typed_connection
from raylite.actors.sqlite.errors import translate_error
from raylite.actors.sqlite.schema import ROWID_ALIASES, can_open_virtual_table, virtual_table_module
from raylite.files.dumps.formats import DumpSelection
from raylite.files.dumps.literals import format_sql_literal, format_sql_text_literal
from raylite.protocol.errors import Interrupted, NotAllowed, ParameterError
from raylite.protocol.features.vectors import (
    INDEX_DDL_REQUESTS_SCHEMA_SQL,
    INDEX_DDL_REQUESTS_TABLE,
    VectorIndexRequest,
)
from raylite.protocol.query import Value
from raylite.protocol.sql.tokens import TokenKind, quote_identifier, tokens, tokens_of_kinds, unquote_token

_TABLE_DEFINITIONS_SQL: Final = (
    "SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND sql NOT NULL ORDER BY rowid"
)
_PRAGMA_TABLE_LIST_SQL: Final = "SELECT name, type, wr FROM temp.pragma_table_list WHERE schema = 'main'"
_INDEXES_TRIGGERS_VIEWS_SQL: Final = (
    "SELECT tbl_name, sql FROM sqlite_schema WHERE sql NOT NULL "
    "AND type IN ('index', 'trigger', 'view') ORDER BY type COLLATE NOCASE DESC, rowid"
)
_SQLITE_SEQUENCE_TABLE: Final = "sqlite_sequence"
_SQLITE_STAT1_TABLE: Final = "sqlite_stat1"
"""The only statistics table that is dumped. The others exist only in some builds of SQLite."""
_CREATE_UNIQUE_INDEX_PREFIX: Final = "CREATE UNIQUE INDEX"
_MIGRATION_TABLES: Final = ("d1_migrations", "d1_migrations_checksums")
"""A database that takes a dump without a schema has usually run the migrations itself, and so has these rows."""
_BUILT_IN_COLLATIONS: Final = ("BINARY", "NOCASE", "RTRIM")
_VM_STEPS_PER_PROGRESS_CALLBACK: Final = 100_000


class _DumpedTable(NamedTuple):
    """A table to include in an SQL dump. `sqlite_table_type` is `table`, `virtual` or `shadow`."""

    name: str
    sql: str
    sqlite_table_type: str
    has_rowid: bool

    @property
    def shadow_owner_or_own_name(self) -> str:
        """The name of the virtual table that owns this shadow table, or else this table's own name."""
        return self.name.rpartition("_")[0] if self.sqlite_table_type == "shadow" else self.name


def dump_database(
    database: Path, selection: DumpSelection, should_stop: Callable[[], bool] = lambda: False
) -> Iterator[str]:
    """Yield the SQL statements that recreate a database, each with its semicolon.

    This blocks the calling thread, and holds one row in memory at a time.

    Args:
        database: A disposable copy of the database file. This function changes it.
        selection: The tables to dump, and whether to include their schema and their rows.
        should_stop: Polled during long scans.

    Raises:
        ParameterError: A selected table does not exist.
        NotAllowed: The selection has the rows of a virtual table without its schema.
        Interrupted: `should_stop` returned True.
    """
    # A read-only connection would not evaluate CHECK constraints.
    opened = apsw.Connection(str(database), flags=apsw.SQLITE_OPEN_READWRITE)
    connection = cast_to_typed_connection(opened)
    try:
        register_functions_used_in_schemas(opened)
        connection.set_progress_handler(should_stop, _VM_STEPS_PER_PROGRESS_CALLBACK)
        indexes = remove_vector_indexes(connection) or []
        if selection.includes_rows:  # the dump has the shadow tables
            purge_deleted_rows(connection, selection.includes_table)
        yield from _dump_schema_and_rows(connection, selection)
        yield from _vector_index_statements(indexes, selection)
    except apsw.InterruptError as error:
        raise Interrupted("the export") from error
    except apsw.Error as error:
        raise translate_error(error, str(database)) from error
    finally:
        connection.close(True)


def _dump_schema_and_rows(connection: Connection, selection: DumpSelection) -> Iterator[str]:
    tables = _find_tables_to_dump(connection, selection)
    stored = [one for one in tables if one.sqlite_table_type != "virtual"]
    virtual = [one for one in tables if one.sqlite_table_type == "virtual"]
    others = [
        _terminate_with_semicolon(str(sql))
        for table, sql in connection.execute(_INDEXES_TRIGGERS_VIEWS_SQL)
        if selection.includes_schema and selection.includes_table(str(table))
    ]
    yield "PRAGMA defer_foreign_keys=TRUE;"
    if selection.includes_rows and _violates_foreign_keys(
        connection, stored, is_whole=selection.includes_schema
    ):
        yield "PRAGMA foreign_keys=OFF;"
    violates_checks = selection.includes_rows and any(
        _violates_check_constraint(connection, one) for one in stored
    )
    if violates_checks:
        yield "PRAGMA ignore_check_constraints=ON;"
    if selection.includes_schema and not selection.tables:
        for field in ("user_version", "application_id"):
            yield from (f"PRAGMA {field}={one!s};" for (one,) in connection.execute(f"PRAGMA {field}") if one)
    # Without rows, a virtual table creates its own shadow tables. That comes last, because it can need a view.
    created = [
        one for one in virtual if not selection.includes_rows and can_open_virtual_table(connection, one.name)
    ]
    if selection.includes_schema:
        yield from map(_create_table_sql, stored)
    yield from (one for one in others if one.startswith(_CREATE_UNIQUE_INDEX_PREFIX))
    if selection.includes_rows:
        for table in stored:
            # A full-text index can refer to the rowids of an ordinary table.
            yield from _dump_rows_as_inserts(
                connection,
                table,
                keeps_rowids=bool(virtual),
                skips_existing=table.name in _MIGRATION_TABLES and not selection.includes_schema,
            )
        yield from _dump_autoincrement_counters(connection, stored)
    if selection.includes_schema:
        yield from _virtual_table_statements([one for one in virtual if one not in created])
    if violates_checks:
        yield "PRAGMA ignore_check_constraints=OFF;"
    yield from (one for one in others if not one.startswith(_CREATE_UNIQUE_INDEX_PREFIX))
    if selection.includes_schema:
        yield from map(_create_table_sql, created)


def _find_tables_to_dump(connection: Connection, selection: DumpSelection) -> list[_DumpedTable]:
    kinds = {
        name: (str(kind), not without_rowid)
        for name, kind, without_rowid in connection.execute(_PRAGMA_TABLE_LIST_SQL)
    }
    tables = [
        _DumpedTable(str(name), _disable_unknown_collations(str(sql)), *kinds[name])
        for name, sql in connection.execute(_TABLE_DEFINITIONS_SQL)
    ]
    known = {one.name.lower() for one in tables}
    if missing := sorted(one for one in selection.tables if one.lower() not in known):
        raise ParameterError(f"there is no table {missing[0]!r} to export")
    selected = []
    for table in tables:
        if table.name.startswith("sqlite_") and not (
            table.name == _SQLITE_STAT1_TABLE and selection.includes_schema
        ):
            continue
        if table.sqlite_table_type == "shadow" and selection.includes_table(table.shadow_owner_or_own_name):
            if selection.includes_rows:  # otherwise CREATE VIRTUAL TABLE creates it
                selected.append(table)
        elif selection.includes_table(table.name):
            selected.append(table)
            if (
                table.sqlite_table_type == "virtual"
                and selection.includes_rows
                and not selection.includes_schema
            ):
                raise NotAllowed(
                    f"exporting the rows of the virtual table {table.name!r} without its schema",
                    "Include the schema, or select only ordinary tables.",
                )
    return selected


def _violates_foreign_keys(connection: Connection, tables: Sequence[_DumpedTable], *, is_whole: bool) -> bool:
    """Return whether importing the rows of `tables` would fail a foreign key check.

    With `is_whole`, assume that the importing database has no other tables. A foreign key to any other
    table is then a violation.
    """
    names = {one.name.lower() for one in tables}
    for table in tables:
        keys = connection.execute('SELECT "table" FROM temp.pragma_foreign_key_list(?)', (table.name,))
        parents = {str(parent).lower() for (parent,) in keys}
        if not parents or not list(
            connection.execute(f"SELECT 1 FROM {quote_identifier(table.name)} LIMIT 1")
        ):
            continue
        if is_whole and not parents <= names:
            return True
        try:
            if list(
                connection.execute("SELECT 1 FROM temp.pragma_foreign_key_check(?) LIMIT 1", (table.name,))
            ):
                return True
        except apsw.SQLError:  # the parent key has no unique index
            return True
    return False


def _violates_check_constraint(connection: Connection, table: _DumpedTable) -> bool:
    if "CHECK" not in table.sql.upper():
        return False
    try:
        problems = connection.execute(f"PRAGMA quick_check({apsw.format_sql_value(table.name)})")
        return any("CHECK constraint failed" in str(problem) for (problem,) in problems)
    except apsw.SQLError:  # the constraint's expression fails for a row
        return True


def _create_table_sql(table: _DumpedTable) -> str:
    if table.name == _SQLITE_STAT1_TABLE:
        return "ANALYZE sqlite_schema;"
    # As in the sqlite3 shell, a table with a quoted name is created only if it does not exist.
    if table.sql.startswith(('CREATE TABLE "', "CREATE TABLE '")):
        return _terminate_with_semicolon(
            f"CREATE TABLE IF NOT EXISTS {table.sql.removeprefix('CREATE TABLE ')}"
        )
    return _terminate_with_semicolon(table.sql)


def _disable_unknown_collations(sql: str) -> str:
    """Turn each collation of the application that wrote an imported file into a comment.

    SQLite can read a table with such a column, but cannot create it. No index uses the collation.
    """
    parts = []
    end = 0
    if "COLLATE" in sql.upper() and not virtual_table_module(sql):
        for word, name in pairwise(tokens(sql)):
            if word.text.upper() == "COLLATE" and unquote_token(name).upper() not in _BUILT_IN_COLLATIONS:
                parts += [sql[end : word.start], f"/* COLLATE {name.text.replace('*', '')} */"]
                end = name.end
    return "".join([*parts, sql[end:]])


def _terminate_with_semicolon(sql: str) -> str:
    """Return an SQL statement with a final semicolon that is outside any trailing comment.

    Carriage returns inside `--` comments become spaces, because they would end the comment on import.
    """
    for comment in tokens_of_kinds(sql, TokenKind.COMMENT) if "\r" in sql else ():
        if comment.text.startswith("--") and "\r" in (text := comment.text.rstrip("\r")):
            sql = sql[: comment.start] + text.replace("\r", " ") + sql[comment.start + len(text) :]
    return next((text for text in (f"{sql};", f"{sql}\n;", f"{sql}*/;") if apsw.complete(text)), f"{sql};")


def _virtual_table_statements(tables: Sequence[_DumpedTable]) -> Iterator[str]:
    if not tables:
        return
    yield "PRAGMA writable_schema=ON;"
    for table in tables:
        name = apsw.format_sql_value(table.name)
        sql = apsw.format_sql_value(table.sql)
        yield f"INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)VALUES('table',{name},{name},0,{sql});"
    yield "PRAGMA writable_schema=RESET;"


def _vector_index_statements(
    indexes: Sequence[VectorIndexRequest], selection: DumpSelection
) -> Iterator[str]:
    """Yield the SQL that makes raylite rebuild the vector indexes when the dump is imported.

    An index's trained model derives from the rows, so a dump without rows omits the model.
    """
    selected = [one for one in indexes if selection.includes_schema and selection.includes_table(one.table)]
    if selected:
        yield f"{INDEX_DDL_REQUESTS_SCHEMA_SQL};"
    for index in selected:
        values = msgspec.structs.astuple(index if selection.includes_rows else index.as_untrained_request())
        yield f"INSERT OR REPLACE INTO {INDEX_DDL_REQUESTS_TABLE} VALUES({','.join(map(format_sql_literal, values))});"


def _dump_autoincrement_counters(connection: Connection, tables: Sequence[_DumpedTable]) -> Iterator[str]:
    """Yield the SQL that restores the AUTOINCREMENT counters of these tables, and of no others."""
    if not list(connection.execute("SELECT 1 FROM sqlite_schema WHERE name = ?", (_SQLITE_SEQUENCE_TABLE,))):
        return
    selected = {one.name for one in tables}
    counters = [
        row
        for row in connection.execute(f"SELECT name, seq FROM {_SQLITE_SEQUENCE_TABLE}")
        if row[0] in selected
    ]
    if counters:
        counted_tables = ", ".join(format_sql_literal(name) for name, _ in counters)
        yield f"DELETE FROM {_SQLITE_SEQUENCE_TABLE} WHERE name IN ({counted_tables});"
    for name, counter in counters:
        yield (
            f'INSERT INTO "{_SQLITE_SEQUENCE_TABLE}" ("name","seq") '
            f"VALUES({format_sql_literal(name)},{format_sql_literal(counter)});"
        )


def _dump_rows_as_inserts(
    connection: Connection, table: _DumpedTable, *, keeps_rowids: bool, skips_existing: bool
) -> Iterator[str]:
    columns = list(
        connection.execute("SELECT name, hidden, pk FROM temp.pragma_table_xinfo(?)", (table.name,))
    )
    names = [str(name) for name, is_generated, _ in columns if not is_generated]
    if keeps_rowids and table.has_rowid and table.name != _SQLITE_STAT1_TABLE:
        index = "SELECT 1 FROM temp.pragma_index_list(?) WHERE origin = 'pk'"
        has_alias = any(is_key for *_, is_key in columns) and not list(
            connection.execute(index, (table.name,))
        )
        taken = {str(name).lower() for name, *_ in columns}
        names[:0] = [] if has_alias else [one for one in ROWID_ALIASES if one not in taken][:1]
    verb = "INSERT OR IGNORE" if skips_existing else "INSERT"
    insert = f"{verb} INTO {quote_identifier(table.name)} ({','.join(map(quote_identifier, names))}) VALUES("
    # Text is read as bytes, because it need not be valid UTF-8. A blob is read as hexadecimal text.
    values = ",".join(
        f"CASE typeof({name}) WHEN 'text' THEN CAST({name} AS BLOB) WHEN 'blob' THEN lower(hex({name})) ELSE {name} END"
        for name in map(quote_identifier, names)
    )
    for row in connection.execute(f"SELECT {values} FROM {quote_identifier(table.name)} NOT INDEXED"):
        yield f"{insert}{','.join(map(_dumped_value_to_sql_literal, row))});"


def _dumped_value_to_sql_literal(value: Value) -> str:
    """Format a value that the dump's SELECT returned as an SQL literal.

    That SELECT returns TEXT as `bytes`, because it need not be valid UTF-8, and a BLOB as a hex `str`.
    """
    if isinstance(value, bytes):
        return format_sql_text_literal(value)
    return f"X'{value}'" if isinstance(value, str) else format_sql_literal(value)
