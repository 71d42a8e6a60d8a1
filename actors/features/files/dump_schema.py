"""Carry out the statements with which SQL dumps restore SQLite's own tables.

A dump restores a virtual table as ordinary shadow tables plus a row that it inserts into `sqlite_schema`. The schema
table is never writable for a file's SQL. Instead, that one form of INSERT is parsed here, and the row is added only if
it is a single CREATE VIRTUAL TABLE that the authorizer permits. The table need not work: its index may be stale,
and its module or content may be missing, as in the database that was dumped.
"""

from __future__ import annotations

import re
from itertools import islice
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection, Row
from raylite.actors.sqlite.internal_sql import InternalSqlRunner
from raylite.actors.sqlite.schema import edit_schema
from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, NotAllowed, StatementError
from raylite.protocol.features.vector_guard import check_vector_object_access
from raylite.protocol.sql.tokens import TokenKind, tokens, unquote_token

_INSERT_INTO_SCHEMA_PATTERN: Final = re.compile(
    r"""INSERT\s+INTO\s+["']?sqlite_(?:schema|master)["']?\s*\(""", re.IGNORECASE
)
_SCHEMA_INSERT_TOKEN_TEMPLATE: Final = (
    "( type , name , tbl_name , rootpage , sql ) values ( ? , ? , ? , 0 , ? )"
)
_MAX_SCHEMA_INSERT_TOKENS: Final = 32
_CREATE_SQLITE_TABLE_PATTERN: Final = re.compile(
    r"""CREATE\s+TABLE\s+(?:IF\s+NOT\s+EXISTS\s+)?["'`\[]?sqlite_(sequence|stat[14])["'`\]]?\s*\(""",
    re.IGNORECASE,
)
_MISSING_SQLITE_SEQUENCE_PATTERN: Final = re.compile(
    r"no such table: (?:main\.)?sqlite_sequence", re.IGNORECASE
)
_DUMMY_AUTOINCREMENT_TABLE: Final = "_raylite_sequence"
_BAD_DUMP_ERRORS: Final = (apsw.SQLError, apsw.CorruptError, apsw.ConstraintError)


class DumpSchemaRestorer:
    """Carries out the statements of one SQL dump that restore virtual tables and SQLite's own tables."""

    def __init__(self, connection: Connection, internal: InternalSqlRunner) -> None:
        self._connection = connection
        self._internal_sql = internal
        self._pending_virtual_tables: list[tuple[str, str]] = []
        self._virtual_table_sql_bytes = 0
        self._last_queued_virtual_table: str | None = None

    def intercept_statement(self, word: str, sql: str) -> bool:
        """Handle a dump's statement in place of SQLite, if it restores a virtual table or one of SQLite's own tables.

        Return False if SQLite must run it. `word` is its first keyword.
        """
        if self._last_queued_virtual_table is not None:
            # Python's iterdump lists a virtual table's rows, although the shadow tables that follow contain them.
            if word == "INSERT" and _first_sql_tokens(sql, 3) == [
                "INSERT",
                "INTO",
                self._last_queued_virtual_table.upper(),
            ]:
                return True
            self._last_queued_virtual_table = None
        if word == "INSERT" and (found := _INSERT_INTO_SCHEMA_PATTERN.match(sql)):
            self._queue_virtual_table(sql[found.end() - 1 :])
            return True
        if word == "CREATE" and (found := _CREATE_SQLITE_TABLE_PATTERN.match(sql)):
            if found[1].lower() != "sequence":
                self._execute_with_authorizer("ANALYZE sqlite_schema")
            return True
        return False

    def create_sequence_table_if_missing(self, error: apsw.SQLError) -> bool:
        """Create `sqlite_sequence` if the error says that it is missing. Return whether to run the statement again.

        A database keeps that table after its last AUTOINCREMENT table is dropped, and so does the database's dump.
        """
        if not _MISSING_SQLITE_SEQUENCE_PATTERN.fullmatch(str(error)):
            return False
        self._execute_with_authorizer(
            f"CREATE TABLE {_DUMMY_AUTOINCREMENT_TABLE} (id INTEGER PRIMARY KEY AUTOINCREMENT)"
        )
        self._execute_with_authorizer(f"DROP TABLE {_DUMMY_AUTOINCREMENT_TABLE}")
        return True

    def add_pending_virtual_tables(self) -> None:
        """Add to the schema the virtual tables whose definitions have been read from the dump so far.

        Their shadow tables are read-only from then on.
        """
        pending = self._pending_virtual_tables
        self._pending_virtual_tables = []
        for name, sql in pending:
            check_vector_object_access(sql, readonly=False)
            try:
                self._execute_with_authorizer(f"EXPLAIN {sql}")
                insert = "INSERT INTO sqlite_schema VALUES ('table', ?1, ?1, 0, ?2)"
                edit_schema(self._connection, self._internal_sql, insert, name, sql)
            except _BAD_DUMP_ERRORS as error:  # the file is at fault, not the database
                raise StatementError(f"cannot restore the virtual table {name!r}: {error}") from error

    def _queue_virtual_table(self, row: str) -> None:
        """Parse a dump's INSERT into `sqlite_schema`, and queue the virtual table that it defines for creation.

        `row` is the statement from its column list on. Raise `NotAllowed` if it inserts anything else.
        """
        found = list(islice(tokens(row), _MAX_SCHEMA_INSERT_TOKENS))
        shape = " ".join("?" if one.kind is TokenKind.STRING else one.text.lower() for one in found)
        values = [unquote_token(one) for one in found if one.kind is TokenKind.STRING]
        if shape.removesuffix(" ;") == _SCHEMA_INSERT_TOKEN_TEMPLATE and len(values) == 4:
            kind, name, table, sql = values
            if kind == "table" and name == table and _creates_virtual_table(sql, name):
                self._virtual_table_sql_bytes += len(sql)
                if self._virtual_table_sql_bytes > limits.SCRIPT_BYTES:
                    what = "the size of the file's virtual table definitions"
                    raise LimitExceeded(what, self._virtual_table_sql_bytes, limits.SCRIPT_BYTES, "bytes")
                self._pending_virtual_tables.append((name, sql))
                self._last_queued_virtual_table = name
                return
        raise NotAllowed(
            "changing the table sqlite_schema",
            "A file may only add a virtual table to it, as the sqlite3 shell's .dump does. Use CREATE or ALTER.",
        )

    def _execute_with_authorizer(self, sql: str) -> list[Row]:
        """Run SQL under the authorizer. A virtual table compiles SQL of its own, which its arguments can influence."""
        return list(self._connection.execute(sql, can_cache=False))


def _creates_virtual_table(sql: str, name: str) -> bool:
    if len(sql.encode()) > limits.SQL_BYTES or any(one.text == ";" for one in tokens(sql)):
        return False
    head = list(islice(tokens(sql), 5))
    return (
        sql.startswith("CREATE VIRTUAL TABLE ")
        and len(head) == 5
        and (unquote_token(head[3]), head[4].text.upper()) == (name, "USING")
    )


def _first_sql_tokens(sql: str, count: int) -> list[str]:
    return [unquote_token(one).upper() for one in islice(tokens(sql), count)]
