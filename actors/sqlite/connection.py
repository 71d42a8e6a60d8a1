"""Open and configure APSW connections, and copy one database over another."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

import apsw
from apsw import sqlite_extra

from raylite.actors.sqlite.apsw_types import Connection
from raylite.protocol import limits

STATEMENT_CACHE_SIZE: Final = 256
_PAGES_PER_BACKUP_STEP: Final = 256
_REGEXP_EXTENSION_PATH: Final = sqlite_extra.path("regexp") if sqlite_extra.has("regexp") else None
"""SQLite's REGEXP extension. Its run time is linear in the text for every pattern."""


def connect(
    path: str, flags: int, *, waits_for_locks: bool = True, statements: int = STATEMENT_CACHE_SIZE
) -> Connection:
    """Open a connection with foreign keys, REGEXP and raylite's limits. Closing it does not checkpoint.

    Args:
        path: The database file.
        flags: SQLITE_OPEN_* flags.
        waits_for_locks: False in an application's process, whose event loop must not be blocked.
        statements: The size of the statement cache.
    """
    made = apsw.Connection(path, flags, statementcachesize=statements)
    load_regexp_extension(made)
    connection: Connection = made
    connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
    connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, 1)
    connection.limit(apsw.SQLITE_LIMIT_SQL_LENGTH, limits.SQL_BYTES)
    connection.limit(apsw.SQLITE_LIMIT_LENGTH, limits.ROW_BYTES)
    connection.limit(apsw.SQLITE_LIMIT_VARIABLE_NUMBER, limits.PARAMETERS)
    connection.limit(apsw.SQLITE_LIMIT_ATTACHED, 1)  # VACUUM's own
    connection.set_busy_timeout(int(limits.SQLITE_BUSY_TIMEOUT_SECONDS * 1000) if waits_for_locks else 0)
    return connection


def load_regexp_extension(connection: apsw.Connection) -> None:
    """Load the REGEXP extension, if APSW has it."""
    if _REGEXP_EXTENSION_PATH is not None:
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 1)
        connection.load_extension(str(_REGEXP_EXTENSION_PATH))
        connection.config(apsw.SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 0)


def heap_limit_bytes() -> int:
    """Return SQLite's heap limit in this process, or 0 if there is none."""
    return apsw.hard_heap_limit(-1)


def enforces_foreign_keys(connection: Connection) -> bool:
    """Return whether foreign keys are on."""
    return bool(connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, -1))


def set_foreign_key_enforcement(connection: Connection, enforced: bool) -> None:
    """Switch foreign keys on or off. Unlike the PRAGMA, this also works inside a transaction."""
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, int(enforced))


def immutable_uri_and_flags(path: Path) -> tuple[str, int]:
    """Return the URI and flags that open a file that never changes, without a WAL or locks."""
    return f"{path.absolute().as_uri()}?immutable=1", apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI


def overwrite_database(
    target: Connection, source: apsw.Connection, watch: Callable[[int], None], commits: Callable[[], object]
) -> None:
    """Replace the content of `target` with that of `source` in one commit. An error leaves `target` unchanged.

    SQLite calls the WAL hook for this commit only after the next statement.

    Args:
        target: The database to overwrite.
        source: The database to copy.
        watch: Receives the number of pages copied before each step. It may raise to abort the copy.
        commits: Called before the commit, because a backup bypasses SQLite's commit hook.
    """
    with target.backup("main", source, "main") as backup:
        backup.step(0)  # counts the pages
        while not backup.done:
            watch(backup.page_count - backup.remaining)
            if backup.remaining <= _PAGES_PER_BACKUP_STEP:
                commits()
            backup.step(_PAGES_PER_BACKUP_STEP)
