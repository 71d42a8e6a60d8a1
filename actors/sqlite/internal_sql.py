"""The statements that the engine itself runs, which bypass the authorizer."""

from __future__ import annotations

import secrets
from typing import Final

import apsw

from raylite.actors.platform import machine
from raylite.actors.sqlite.apsw_types import Connection, Row
from raylite.actors.sqlite.authorizer import (
    RESET_SETTINGS,
    Authorizer,
)
from raylite.policies.query import Value

_ATTEMPTS: Final = 3
_MEMORY_PAUSE_SECONDS: Final = 0.05
_SECRET: Final = secrets.token_hex(8)
"""A random token that keeps a user's SQL from matching an internal statement in the statement cache."""
BEGIN: Final = f"BEGIN IMMEDIATE -- {_SECRET}"
COMMIT: Final = f"COMMIT -- {_SECRET}"
SAVEPOINT: Final = f"SAVEPOINT s_{_SECRET}"
RELEASE: Final = f"RELEASE s_{_SECRET}"
ROLLBACK_TO: Final = f"ROLLBACK TO s_{_SECRET}"
SUB_SAVEPOINT: Final = f"SAVEPOINT c_{_SECRET}"
SUB_RELEASE: Final = f"RELEASE c_{_SECRET}"
SUB_ROLLBACK_TO: Final = f"ROLLBACK TO c_{_SECRET}"
PAGE_COUNT: Final = f"PRAGMA page_count -- {_SECRET}"
FREELIST_COUNT: Final = f"PRAGMA freelist_count -- {_SECRET}"
SCHEMA_VERSION: Final = f"PRAGMA schema_version -- {_SECRET}"
_SCHEMA: Final = f"SELECT 1 FROM sqlite_schema LIMIT 0 -- {_SECRET}"
_CACHEABLE: Final = frozenset(
    (BEGIN, COMMIT, SAVEPOINT, RELEASE, PAGE_COUNT, FREELIST_COUNT, SCHEMA_VERSION, _SCHEMA)
) | {SUB_SAVEPOINT, SUB_RELEASE}


def cacheable(sql: str) -> str:
    """Return the SQL with a secret comment that no user can send, so that `InternalSql.execute_with` may cache it."""
    return f"{sql} -- {_SECRET}"


class InternalSql:
    """Runs internal statements on one connection. It raises APSW's errors.

    Only SQL that contains the secret is cached. SQLite does not authorize a cached statement again, so a user could
    otherwise bypass the authorizer by sending the same text.
    """

    def __init__(self, connection: Connection, authorizer: Authorizer) -> None:
        self._connection, self._authorizer = connection, authorizer

    def execute(self, sql: str) -> list[Row]:
        """Run a statement and return its rows."""
        self._authorizer.is_bypassed = True
        try:
            return list(self._connection.execute(sql, can_cache=sql in _CACHEABLE))
        finally:
            self._authorizer.is_bypassed = False

    def execute_with(self, sql: str, *params: Value) -> list[Row]:
        """Run a statement with parameters and return its rows. It is cached if it comes from `cacheable`."""
        self._authorizer.is_bypassed = True
        try:
            return list(self._connection.execute(sql, params, can_cache=sql.endswith(_SECRET)))
        finally:
            self._authorizer.is_bypassed = False

    def execute_idempotent(self, sql: str) -> list[Row]:
        """Run an idempotent statement, and retry it if an interrupt meant for a user's query stops it.

        It is also retried if another connection's statement has taken all of SQLite's heap for a moment.
        """
        for _ in range(_ATTEMPTS):
            try:
                return self.execute(sql)
            except apsw.InterruptError:
                continue
            except (apsw.NoMemError, MemoryError):
                machine.here.sleep(_MEMORY_PAUSE_SECONDS)
        return self.execute(sql)

    def opcodes(self, sql: str, params: Row) -> list[str]:
        """Return the opcodes of a statement that has already passed the authorizer, without running it."""
        self._authorizer.is_bypassed = True
        try:
            return [
                str(row[1]) for row in self._connection.execute(f"EXPLAIN {sql}", params, can_cache=False)
            ]
        finally:
            self._authorizer.is_bypassed = False

    def read_schema(self) -> None:
        """Reload the schema if another connection changed it. Some PRAGMAs do not do this themselves."""
        self.execute_idempotent(_SCHEMA)

    def select_integer(self, sql: str) -> int:
        """Run a statement and return the single integer that it selects."""
        value = self.execute_idempotent(sql)[0][0]
        assert isinstance(value, int)
        return value

    def restore_settings(self) -> None:
        """Reset every setting that a user's PRAGMA can change."""
        for statement in RESET_SETTINGS:
            self.execute_idempotent(statement)
