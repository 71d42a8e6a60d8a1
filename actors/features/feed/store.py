"""Read, append to and trim the change feed's tables on the write connection."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Iterable
from typing import Final, cast

import apsw
import msgspec

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.connection import enforces_foreign_keys, set_foreign_key_enforcement
from raylite.actors.sqlite.internal_sql import InternalSqlRunner, mark_as_cacheable_internal_sql
from raylite.protocol import limits
from raylite.protocol.features.feed import (
    CHANGES_TABLE,
    FEED_TABLE_PREFIX,
    ROW_OVERHEAD_BYTES,
    SETTINGS_TABLE,
    TRANSACTION_ID_BYTES,
    FeedSettings,
)
from raylite.runtime.platform import machine

_CREATE_TABLES_SQL: Final = f"""
    CREATE TABLE {SETTINGS_TABLE} (settings TEXT);
    CREATE TABLE {CHANGES_TABLE} (
        position INTEGER PRIMARY KEY, txn BLOB, time_us INTEGER, continues INTEGER, body BLOB
    );
    INSERT INTO {SETTINGS_TABLE} VALUES ('{{}}');
    INSERT INTO {CHANGES_TABLE} VALUES (0, zeroblob({TRANSACTION_ID_BYTES}), 0, 0, NULL)
"""
_FEED_EXISTS_SQL: Final = f"SELECT 1 FROM sqlite_schema WHERE name = '{SETTINGS_TABLE}'"
_READ_SETTINGS_SQL: Final = f"SELECT settings FROM {SETTINGS_TABLE}"
_WRITE_SETTINGS_SQL: Final = f"UPDATE {SETTINGS_TABLE} SET settings = ?"
_FEED_POSITION_RANGE_SQL: Final = mark_as_cacheable_internal_sql(f"""
    SELECT anchor, (SELECT max(position) FROM {CHANGES_TABLE}),
        (SELECT time_us FROM {CHANGES_TABLE} WHERE position > anchor ORDER BY position LIMIT 1)
    FROM (SELECT min(position) AS anchor FROM {CHANGES_TABLE})
""")
_APPEND_CHANGE_SQL: Final = mark_as_cacheable_internal_sql(
    f"INSERT INTO {CHANGES_TABLE} VALUES (?, ?, ?, ?, ?)"
)
_LAST_TRIMMABLE_ROW_SQL: Final = mark_as_cacheable_internal_sql(f"""
    SELECT position FROM {CHANGES_TABLE} WHERE length(body) > 0 AND position < coalesce((
        SELECT min(position) FROM {CHANGES_TABLE}
        WHERE body IS NOT NULL AND (
            txn = ?1 OR position > ?2 OR (position - length(body) - {ROW_OVERHEAD_BYTES} >= ?3 AND time_us > ?4)
        )
    ), 1e19) ORDER BY position DESC LIMIT 1
""")
_RETENTION_SLACK_DIVISOR: Final = 16
_MAX_SECONDS_PAST_RETENTION: Final = 60.0
"""The longest time that a change may outlive the feed's retention period.

This slack makes trimming run in batches, so most writes do not pay for it.
"""


class ChangeFeedStore:
    """Reads and writes the change feed's tables.

    Every write must run inside a transaction. The methods raise APSW's errors.

    The first row of the changes table is the *anchor*: the newest trimmed row, without its body. It lets a consumer
    that has missed nothing continue, although the change at its cursor is gone.

    The feed's own writes do not show in `changes`, `total_changes` or the connection's last rowid.
    """

    def __init__(self, connection: Connection, internal: InternalSqlRunner) -> None:
        self._connection = connection
        self._internal_sql = internal
        self._own_change_count = self._last_user_change_count = 0
        self._total_changes_after_write = -1

    def changes(self) -> int:
        """Return SQLite's `changes()`, ignoring the statements that write the change feed's own tables."""
        connection = self._connection
        # The feed's last statement changes one row. Any later write changes the total, or else changes no row.
        if connection.total_changes() == self._total_changes_after_write and connection.changes() == 1:
            return self._last_user_change_count
        return connection.changes()

    def total_changes(self) -> int:
        """Return SQLite's `total_changes()`, not counting the writes to the change feed's own tables."""
        return self._connection.total_changes() - self._own_change_count

    def read_settings(self) -> FeedSettings | None:
        """Return the settings, or None if the database has no feed."""
        if not self._internal_sql.execute(_FEED_EXISTS_SQL):
            return None
        return msgspec.json.decode(
            str(self._internal_sql.execute(_READ_SETTINGS_SQL)[0][0]), type=FeedSettings
        )

    def create_tables(self) -> None:
        with self._hide_from_change_counters(), _temporarily_allow_schema_writes(self._connection):
            self._internal_sql.execute(_CREATE_TABLES_SQL)

    def write_settings(self, settings: FeedSettings) -> None:
        with self._hide_from_change_counters():
            self._internal_sql.execute_with_params(
                _WRITE_SETTINGS_SQL, msgspec.json.encode(settings).decode()
            )

    def append(
        self,
        transaction: bytes,
        parts: Iterable[tuple[bytes, bool]],
        settings: FeedSettings,
        trim_bytes: int = limits.FEED_EXTRA_TRIM_BYTES_PER_WRITE,
    ) -> None:
        """Append a transaction's changes to the feed, and delete older changes beyond the retention limits.

        Args:
            transaction: The id of the transaction. Its own changes are not deleted.
            parts: The encoded changes, each with a flag that is True if its record continues in the next part.
            settings: The retention limits.
            trim_bytes: The most bytes to delete beyond the number appended. This keeps a small write fast
                even if many changes have expired.
        """
        now_us = machine.wall_us()
        anchor, start, oldest_us = cast(
            "tuple[int, int, int | None]", self._internal_sql.execute_with_params(_FEED_POSITION_RANGE_SQL)[0]
        )
        with self._hide_from_change_counters():
            head = start
            for body, continues in parts:
                head += ROW_OVERHEAD_BYTES + len(body)
                self._internal_sql.execute_with_params(
                    _APPEND_CHANGE_SQL, head, transaction, now_us, continues, body
                )
            slack_seconds = min(settings.keep_seconds / _RETENTION_SLACK_DIVISOR, _MAX_SECONDS_PAST_RETENTION)
            expired_us = now_us - settings.keep_seconds * 1e6
            is_old = oldest_us is not None and oldest_us < expired_us - slack_seconds * 1e6
            if is_old or head - anchor > settings.keep_bytes:
                slack_bytes = min(
                    settings.keep_bytes // _RETENTION_SLACK_DIVISOR, limits.MAX_CHANGE_FEED_ROW_BYTES
                )
                furthest = anchor + head - start + trim_bytes
                self._trim_oldest_rows(
                    transaction, furthest, head - settings.keep_bytes + slack_bytes, expired_us
                )

    def _trim_oldest_rows(self, transaction: bytes, furthest: int, excess: int, expired_us: float) -> None:
        """Delete the oldest rows of the change feed that exceed its size limit or its age limit.

        Those are the rows that start before the byte position `excess`, or were written by the time
        `expired_us`. In any case, deletion stops at the position `furthest` and at the rows of `transaction`.
        """
        for (anchor,) in self._internal_sql.execute_with_params(
            _LAST_TRIMMABLE_ROW_SQL, transaction, furthest, excess, expired_us
        ):
            # A user's table can reference the feed. Its actions and triggers must not run without the authorizer.
            enforced = enforces_foreign_keys(self._connection)
            set_foreign_key_enforcement(self._connection, False)
            try:
                self._internal_sql.execute_with_params(
                    f"DELETE FROM {CHANGES_TABLE} WHERE position < ?", anchor
                )
                self._internal_sql.execute_with_params(
                    f"UPDATE {CHANGES_TABLE} SET body = NULL WHERE position = ?", anchor
                )
            finally:
                set_foreign_key_enforcement(self._connection, enforced)

    @contextlib.contextmanager
    def _hide_from_change_counters(self) -> Generator[None]:
        connection = self._connection
        row_id = connection.last_insert_rowid()
        changes = self.changes()
        total = connection.total_changes()
        try:
            yield
        finally:
            connection.set_last_insert_rowid(row_id)
            self._last_user_change_count = changes
            self._total_changes_after_write = connection.total_changes()
            self._own_change_count += self._total_changes_after_write - total


def drop_change_feed_tables(connection: Connection) -> None:
    """Erase the change feed's tables, if any, from a private copy of a database.

    If SQLite fails, APSW's exception is raised unchanged.
    """
    find = f"SELECT rowid FROM sqlite_schema WHERE type = 'table' AND lower(name) GLOB '{FEED_TABLE_PREFIX}*'"
    while found := list(connection.execute(find)):
        scratch = f"_raylite_{machine.token_hex(8)}"
        # SQLite does not drop a table with a reserved name.
        with _temporarily_allow_schema_writes(connection):
            connection.execute(
                "UPDATE sqlite_schema SET name = ?1, tbl_name = ?1, sql = ?2 WHERE rowid = ?3",
                (scratch, f"CREATE TABLE {scratch} (x)", found[0][0]),
            )
        list(
            connection.execute(f"PRAGMA writable_schema=RESET; PRAGMA secure_delete=ON; DROP TABLE {scratch}")
        )


@contextlib.contextmanager
def _temporarily_allow_schema_writes(connection: Connection) -> Generator[None]:
    defensive = connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, -1)
    connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 0)
    connection.config(apsw.SQLITE_DBCONFIG_WRITABLE_SCHEMA, 1)
    try:
        yield
    finally:
        connection.config(apsw.SQLITE_DBCONFIG_WRITABLE_SCHEMA, 0)
        connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, defensive)
