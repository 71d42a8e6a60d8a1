"""The statements that the engine itself runs, which bypass the authorizer."""

from __future__ import annotations

import secrets
from typing import Final

import apsw

from raylite.actors.sqlite.apsw_types import Connection, Cursor, Row
from raylite.actors.sqlite.authorizer import RESET_PRAGMA_STATEMENTS, Authorizer
from raylite.protocol.query import Value
from raylite.runtime.platform import machine

_MAX_STATEMENT_ATTEMPTS: Final = 3
_OUT_OF_MEMORY_RETRY_SECONDS: Final = 0.05
_STATEMENT_CACHE_SECRET: Final = secrets.token_hex(8)
"""A random token that keeps a user's SQL from matching an internal statement in the statement cache."""
BEGIN_SQL: Final = f"BEGIN IMMEDIATE -- {_STATEMENT_CACHE_SECRET}"
BEGIN_READ_SQL: Final = f"BEGIN -- {_STATEMENT_CACHE_SECRET}"
COMMIT_SQL: Final = f"COMMIT -- {_STATEMENT_CACHE_SECRET}"
SAVEPOINT_SQL: Final = f"SAVEPOINT s_{_STATEMENT_CACHE_SECRET}"
RELEASE_SAVEPOINT_SQL: Final = f"RELEASE s_{_STATEMENT_CACHE_SECRET}"
ROLLBACK_TO_SAVEPOINT_SQL: Final = f"ROLLBACK TO s_{_STATEMENT_CACHE_SECRET}"
BEGIN_SUBTRANSACTION_SQL: Final = f"SAVEPOINT c_{_STATEMENT_CACHE_SECRET}"
RELEASE_SUBTRANSACTION_SQL: Final = f"RELEASE c_{_STATEMENT_CACHE_SECRET}"
ROLLBACK_SUBTRANSACTION_SQL: Final = f"ROLLBACK TO c_{_STATEMENT_CACHE_SECRET}"
PAGE_COUNT_SQL: Final = f"PRAGMA page_count -- {_STATEMENT_CACHE_SECRET}"
FREELIST_COUNT_SQL: Final = f"PRAGMA freelist_count -- {_STATEMENT_CACHE_SECRET}"
SCHEMA_VERSION_SQL: Final = f"PRAGMA schema_version -- {_STATEMENT_CACHE_SECRET}"
_RELOAD_SCHEMA_SQL: Final = f"SELECT 1 FROM sqlite_schema LIMIT 0 -- {_STATEMENT_CACHE_SECRET}"
_CACHEABLE_STATEMENTS: Final = frozenset(
    (
        BEGIN_SQL,
        BEGIN_READ_SQL,
        COMMIT_SQL,
        SAVEPOINT_SQL,
        RELEASE_SAVEPOINT_SQL,
        PAGE_COUNT_SQL,
        FREELIST_COUNT_SQL,
        SCHEMA_VERSION_SQL,
        _RELOAD_SCHEMA_SQL,
    )
) | {BEGIN_SUBTRANSACTION_SQL, RELEASE_SUBTRANSACTION_SQL}


def mark_as_cacheable_internal_sql(sql: str) -> str:
    """Add a secret comment to raylite's own SQL, so that it is safe to keep in the statement cache.

    A cached statement skips the authorizer, so no user must be able to send the same text.
    """
    return f"{sql} -- {_STATEMENT_CACHE_SECRET}"


class InternalSqlRunner:
    """Runs raylite's own statements on one connection, bypassing the authorizer. It raises APSW's errors.

    Only SQL with the secret comment from `mark_as_cacheable_internal_sql` is cached. SQLite does not authorize a cached
    statement again, so a user could otherwise bypass the authorizer by sending the same text.
    """

    def __init__(self, connection: Connection, authorizer: Authorizer) -> None:
        self._connection = connection
        self._authorizer = authorizer

    def execute(self, sql: str) -> list[Row]:
        self._authorizer.is_bypassed = True
        try:
            return list(self._connection.execute(sql, can_cache=sql in _CACHEABLE_STATEMENTS))
        finally:
            self._authorizer.is_bypassed = False

    def start(self, sql: str) -> Cursor:
        """Run a statement up to its first row. It holds its snapshot until the caller closes the cursor."""
        self._authorizer.is_bypassed = True
        try:
            return self._connection.execute(sql, can_cache=sql in _CACHEABLE_STATEMENTS)
        finally:
            self._authorizer.is_bypassed = False

    def execute_with_params(self, sql: str, *params: Value) -> list[Row]:
        """Run a statement with parameters, bypassing the authorizer, and return its rows.

        The compiled statement is cached only if `sql` was returned by `mark_as_cacheable_internal_sql`.
        """
        self._authorizer.is_bypassed = True
        try:
            return list(
                self._connection.execute(sql, params, can_cache=sql.endswith(_STATEMENT_CACHE_SECRET))
            )
        finally:
            self._authorizer.is_bypassed = False

    def execute_retrying_if_interrupted(self, sql: str) -> list[Row]:
        """Run an idempotent statement, and retry it if an interrupt meant for a user's query stops it.

        It is also retried if another connection's statement has taken all of SQLite's heap for a moment.
        """
        for _ in range(_MAX_STATEMENT_ATTEMPTS):
            try:
                return self.execute(sql)
            except apsw.InterruptError:
                continue
            except (apsw.NoMemError, MemoryError):
                machine.current_machine.sleep(_OUT_OF_MEMORY_RETRY_SECONDS)
        return self.execute(sql)

    def explain_opcodes(self, sql: str, params: Row) -> list[str]:
        """Return the opcodes of a statement that has already passed the authorizer, without running it."""
        self._authorizer.is_bypassed = True
        try:
            return [
                str(row[1]) for row in self._connection.execute(f"EXPLAIN {sql}", params, can_cache=False)
            ]
        finally:
            self._authorizer.is_bypassed = False

    def reload_schema_if_changed(self) -> None:
        """Read the schema now, instead of with the next statement, if it is missing or has an old cookie."""
        self.execute_retrying_if_interrupted(_RELOAD_SCHEMA_SQL)

    def select_integer(self, sql: str) -> int:
        value = self.execute_retrying_if_interrupted(sql)[0][0]
        assert isinstance(value, int)
        return value

    def reset_pragmas(self) -> None:
        """Reset every setting that a user's PRAGMA can change."""
        for statement in RESET_PRAGMA_STATEMENTS:
            self.execute_retrying_if_interrupted(statement)
