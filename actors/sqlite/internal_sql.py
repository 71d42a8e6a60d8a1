"""The statements that the engine itself runs, which bypass the authorizer."""

from __future__ import annotations

import secrets
from typing import Final

import apsw

from raylite.actors.platform import machine
from raylite.actors.sqlite.apsw_types import Connection, Row
from raylite.actors.sqlite.authorizer import (
    DEFAULTS,
    Authorizer,
)
from raylite.policies.query import Value

_ATTEMPTS: Final = 3
_MEMORY_PAUSE_SECONDS: Final = 0.05
_SECRET: Final = secrets.token_hex(8)
"""Keeps a user's SQL from matching an internal statement in the statement cache."""
BEGIN: Final = f"BEGIN IMMEDIATE -- {_SECRET}"
COMMIT: Final = f"COMMIT -- {_SECRET}"
SAVEPOINT: Final = f"SAVEPOINT s_{_SECRET}"
RELEASE: Final = f"RELEASE s_{_SECRET}"
ROLLBACK_TO: Final = f"ROLLBACK TO s_{_SECRET}"
CALL_SAVEPOINT: Final = f"SAVEPOINT c_{_SECRET}"
CALL_RELEASE: Final = f"RELEASE c_{_SECRET}"
CALL_ROLLBACK_TO: Final = f"ROLLBACK TO c_{_SECRET}"
PAGE_COUNT: Final = f"PRAGMA page_count -- {_SECRET}"
FREELIST_COUNT: Final = f"PRAGMA freelist_count -- {_SECRET}"
SCHEMA_VERSION: Final = f"PRAGMA schema_version -- {_SECRET}"
_SCHEMA: Final = f"SELECT 1 FROM sqlite_schema LIMIT 0 -- {_SECRET}"
_CACHEABLE: Final = frozenset(
    (BEGIN, COMMIT, SAVEPOINT, RELEASE, PAGE_COUNT, FREELIST_COUNT, SCHEMA_VERSION, _SCHEMA)
) | {CALL_SAVEPOINT, CALL_RELEASE}


def private(sql: str) -> str:
    """Return a text of the statement that no user can send, so that `InternalSql.bound` may cache it."""
    return f"{sql} -- {_SECRET}"


class InternalSql:
    """Runs internal statements on one connection. It raises APSW's errors.

    Only SQL that contains the secret is cached. SQLite does not authorize a cached statement again, so a user could
    otherwise bypass the authorizer by sending the same text.
    """

    def __init__(self, connection: Connection, authorizer: Authorizer) -> None:
        self._connection, self._authorizer = connection, authorizer

    def once(self, sql: str) -> list[Row]:
        """Run a statement and return its rows."""
        self._authorizer.own = True
        try:
            return list(self._connection.execute(sql, can_cache=sql in _CACHEABLE))
        finally:
            self._authorizer.own = False

    def bound(self, sql: str, *params: Value) -> list[Row]:
        """Run a statement with parameters and return its rows. It is cached if it comes from `private`."""
        self._authorizer.own = True
        try:
            return list(self._connection.execute(sql, params, can_cache=sql.endswith(_SECRET)))
        finally:
            self._authorizer.own = False

    def repeatable(self, sql: str) -> list[Row]:
        """Run an idempotent statement, and retry it if an interrupt meant for a user's query stops it.

        It is also retried if another connection's statement has taken all of SQLite's heap for a moment.
        """
        for _ in range(_ATTEMPTS):
            try:
                return self.once(sql)
            except apsw.InterruptError:
                continue
            except (apsw.NoMemError, MemoryError):
                machine.here.sleep(_MEMORY_PAUSE_SECONDS)
        return self.once(sql)

    def opcodes(self, sql: str, params: Row) -> list[str]:
        """Return the opcodes of a statement that has already passed the authorizer, without running it."""
        self._authorizer.own = True
        try:
            return [
                str(row[1]) for row in self._connection.execute(f"EXPLAIN {sql}", params, can_cache=False)
            ]
        finally:
            self._authorizer.own = False

    def read_schema(self) -> None:
        """Reload the schema if another connection changed it. Some PRAGMAs do not do this themselves."""
        self.repeatable(_SCHEMA)

    def number(self, sql: str) -> int:
        """Run a statement and return the single integer that it selects."""
        value = self.repeatable(sql)[0][0]
        assert isinstance(value, int)
        return value

    def restore_settings(self) -> None:
        """Reset every setting that a user's PRAGMA can change."""
        for statement in DEFAULTS:
            self.repeatable(statement)
