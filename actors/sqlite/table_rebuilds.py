"""Keeps the child rows of a table that a client rebuilds.

A rebuild switches foreign keys off, copies the table, drops it and renames the copy. With foreign keys on, the DROP
runs every ON DELETE action. The PRAGMA is often lost on the way: SQLite ignores it in a batch's transaction, and many
drivers send each statement on a new connection. This module applies it to the schema statement alone, so that
statements that change rows keep their constraints.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from itertools import islice
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.internal_sql import InternalSqlRunner
from raylite.actors.sqlite.pragmas import FOREIGN_KEYS_PRAGMA, SCHEMA_PRAGMA_DEFAULTS, is_pragma_value_on
from raylite.actors.sqlite.schema import configured
from raylite.protocol.query import Statement
from raylite.protocol.sql.tokens import first_word, tokens, unquote_token

_CONFIG_OPTIONS: Final = {
    FOREIGN_KEYS_PRAGMA: apsw.SQLITE_DBCONFIG_ENABLE_FKEY,
    "legacy_alter_table": apsw.SQLITE_DBCONFIG_LEGACY_ALTER_TABLE,
}
"""The options of `sqlite3_db_config` for `SCHEMA_PRAGMA_DEFAULTS`. Unlike a PRAGMA, they work in a transaction."""
_DRIZZLE_COPY_PREFIX: Final = "__new_"
_TABLE_EXISTS_SQL: Final = "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = ? COLLATE NOCASE"
_MAX_DROP_TABLE_TOKENS: Final = 7


class TableRebuilds:
    """Chooses the settings of each schema statement on the write connection."""

    def __init__(self, connection: Connection, internal: InternalSqlRunner) -> None:
        self._connection = connection
        self._internal = internal
        self._is_off_requested = False

    def start_query(self) -> None:
        """Forget the previous query's PRAGMAs."""
        self._is_off_requested = False

    def record_foreign_keys_pragma(self, value: str | None) -> None:
        """Record the value to which a statement has set `PRAGMA foreign_keys`, if it has."""
        if value is not None:
            self._is_off_requested = not is_pragma_value_on(value)

    @contextmanager
    def settings_for(self, statement: Statement) -> Generator[None]:
        """Change the connection's settings while the statement runs."""
        switched = set(statement.switched_pragmas)
        table = dropped_table(statement.sql)
        if table is not None and (self._is_off_requested or self._has_drizzle_copy(table)):
            switched.add(FOREIGN_KEYS_PRAGMA)
        options = {
            option: int(not SCHEMA_PRAGMA_DEFAULTS[name])
            for name, option in _CONFIG_OPTIONS.items()
            if name in switched
        }
        with configured(self._connection, options):
            yield

    def _has_drizzle_copy(self, table: str) -> bool:
        """Return whether Drizzle has created the table's replacement.

        This holds even if the PRAGMA went to another gateway, or if a migration has switched foreign keys on again
        after the first of several rebuilds, as Drizzle's do.
        """
        return bool(self._internal.execute_with_params(_TABLE_EXISTS_SQL, _DRIZZLE_COPY_PREFIX + table))


def dropped_table(sql: str) -> str | None:
    """Return the name in a DROP TABLE statement, or None for any other statement."""
    if first_word(sql) != "DROP":
        return None
    words = [*islice((one for one in tokens(sql) if one.text != ";"), _MAX_DROP_TABLE_TOKENS)]
    return unquote_token(words[-1]) if len(words) > 2 and words[1].text.upper() == "TABLE" else None
