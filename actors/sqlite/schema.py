"""Inspect and edit a schema in ways that SQLite has no statement for.

A client's table or view can take the name of a table-valued function, such as `pragma_table_list`. raylite's own SQL
therefore names those functions in the `temp` schema, where no client can create anything.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from contextlib import ExitStack, contextmanager, suppress
from typing import Final, cast

import apsw

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.errors import sqlite_extended_result_code
from raylite.actors.sqlite.internal_sql import SCHEMA_VERSION_SQL, InternalSqlRunner
from raylite.protocol.query import Value
from raylite.protocol.sql.tokens import quote_identifier, tokens, unquote_token

ROWID_ALIASES: Final = ("rowid", "_rowid_", "oid")
_DEFINITIONS_SQL: Final = """SELECT CAST(name AS BLOB), CAST(sql AS BLOB) FROM sqlite_schema
    WHERE CAST(type AS TEXT) LIKE ? AND sql NOT NULL"""
_COMPUTED_INDEXES_SQL: Final = """SELECT i.name FROM sqlite_schema AS t, temp.pragma_index_list(t.name) AS i
    WHERE t.type = 'table' AND t.rootpage AND (?1 IS NULL OR t.name = ?1 COLLATE NOCASE) AND (i.partial OR EXISTS (
        SELECT 1 FROM temp.pragma_index_info(i.name)
        WHERE cid = -2 OR cid IN (SELECT cid FROM temp.pragma_table_xinfo(t.name) WHERE hidden = 2)))"""


def virtual_table_module(sql: str) -> str:
    """Return the module of a CREATE VIRTUAL TABLE statement in lower case, or "" for any other statement."""
    previous = ""
    for position, token in enumerate(tokens(sql)):
        if previous == "USING":
            return unquote_token(token).lower()
        previous = token.text.upper()
        if position == 1 and previous != "VIRTUAL":
            break
    return ""


def read_definitions(connection: Connection, kind: str) -> dict[str, str]:
    """Return the SQL of each table or index by its name.

    An imported schema need not be valid UTF-8. An object with such a name is left out, because no SQL can name it.
    """
    found = {}
    for name, sql in cast(
        "Iterable[tuple[bytes, bytes]]", connection.execute(_DEFINITIONS_SQL, (kind,), can_cache=False)
    ):
        with suppress(UnicodeDecodeError):
            found[name.decode()] = sql.decode(errors="replace")
    return found


def read_virtual_tables(connection: Connection) -> dict[str, str]:
    """Return the module of each virtual table, by the table's name."""
    tables = read_definitions(connection, "table")
    return {name: module for name, sql in tables.items() if (module := virtual_table_module(sql))}


def can_open_virtual_table(connection: Connection, name: str) -> bool:
    """Return False if the table's module is missing, or fails to connect to the table."""
    try:
        list(connection.execute(f"PRAGMA table_info({quote_identifier(name)})", can_cache=False))
    except apsw.SQLError:
        return False
    except apsw.CorruptError as error:
        if sqlite_extended_result_code(error) != apsw.SQLITE_CORRUPT_VTAB:
            raise
        return False
    return True


def read_computed_indexes(connection: Connection, table: str | None = None) -> list[str]:
    """Return the indexes that depend on an expression: their own, their condition or a virtual column's."""
    return [
        cast("str", one) for (one,) in connection.execute(_COMPUTED_INDEXES_SQL, (table,), can_cache=False)
    ]


@contextmanager
def configured(connection: Connection, options: dict[int, int]) -> Generator[None]:
    """Change options of `sqlite3_db_config` for a block. Unlike PRAGMAs, they work in a transaction."""
    with ExitStack() as restore:
        for option, value in options.items():
            restore.callback(connection.config, option, connection.config(option, -1))
            connection.config(option, value)
        yield


def increment_schema_cookie(connection: Connection, internal: InternalSqlRunner) -> None:
    """Make every connection read the schema again. This also expires the statements of `connection`."""
    cookie = internal.select_integer(SCHEMA_VERSION_SQL)
    with configured(connection, {apsw.SQLITE_DBCONFIG_DEFENSIVE: 0}):
        internal.execute_retrying_if_interrupted(f"PRAGMA schema_version = {cookie + 1}")


def edit_schema(connection: Connection, internal: InternalSqlRunner, sql: str, *params: Value) -> None:
    """Run a statement that writes `sqlite_schema`, and make every connection read the schema again."""
    with configured(connection, {apsw.SQLITE_DBCONFIG_DEFENSIVE: 0, apsw.SQLITE_DBCONFIG_WRITABLE_SCHEMA: 1}):
        internal.execute_with_params(sql, *params)
        increment_schema_cookie(connection, internal)
    internal.reload_schema_if_changed()
