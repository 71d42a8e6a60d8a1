"""The stored format of the change feed, and its cursors (docs/internals/formats.md).

The feed is a table in the database itself, so it shares the database's transactions, replication and backups. Its
tables have SQLite's reserved prefix, which hides them from schema tools and keeps SQL from dropping or altering them.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

from raylite.protocol import limits
from raylite.protocol.errors import ChangeCursorError
from raylite.protocol.query import Value

FEED_TABLE_PREFIX: Final = "sqlite_raylite_"
CHANGES_TABLE: Final = f"{FEED_TABLE_PREFIX}changes"
SETTINGS_TABLE: Final = f"{FEED_TABLE_PREFIX}feed"
ALTER_FEED_SQL: Final = "ALTER CHANGE FEED ?"
"""The pseudo-SQL statement that changes the change feed's settings. Its parameter is a `FeedSettingsChange`.

The primary's writer handles the statement itself, and never passes it to SQLite.
"""

TRANSACTION_ID_BYTES: Final = 8
ROW_OVERHEAD_BYTES: Final = 32
"""The fixed overhead in bytes that is added to the size of each row of the change feed's table.

A row advances the feed's position by the size of its body plus this overhead.
"""
ALL_CHANGES_CONSUMED: Final = 0xFFFFFFFF
"""The value of `FeedCursor.changes_consumed_in_record` once all changes of the cursor's feed record are read.
"""

_CURSOR_PATTERN: Final = re.compile(r"([0-9a-f]{8})-([0-7][0-9a-f]{15})-([0-9a-f]{8})-([0-9a-f]{16})")


class FeedTable(msgspec.Struct, frozen=True):
    """The definition of a table. `types` are the declared types of `columns`, and `sql` is its CREATE statement."""

    name: str
    columns: list[str]
    types: list[str]
    primary_key: list[str]
    sql: str


class FeedSettings(msgspec.Struct, frozen=True):
    """The change feed's settings, which its settings table stores as JSON.

    Attributes:
        tables: The tables whose changes are recorded.
        absent: The former names of recorded tables. A table that takes such a name is recorded too.
        disabled: The tables whose recording was switched off. If one is enabled again, the feed gets a
            `RecordingGapEntry`, which tells consumers that changes are missing.
    """

    tables: tuple[FeedTable, ...] = ()
    absent: tuple[str, ...] = ()
    disabled: tuple[str, ...] = ()
    keep_seconds: float = limits.FEED_KEEP_SECONDS
    keep_bytes: int = limits.FEED_KEEP_BYTES


class FeedSettingsChange(msgspec.Struct, frozen=True):
    """A request, sent as JSON, to start or stop recording tables in the change feed.

    `keep_seconds` and `keep_bytes` set the feed's retention limits. None leaves a limit unchanged.
    """

    tables_to_enable: tuple[str, ...] = ()
    tables_to_disable: tuple[str, ...] = ()
    keep_seconds: float | None = None
    keep_bytes: int | None = None


class TableHeaderEntry(msgspec.Struct, array_like=True, tag=0):
    """A change feed item that names the table and columns of the `RowChangeEntry` items that follow it.

    It applies only within its own record, which is a list of items that are stored together.
    """

    table: str
    columns: list[str]


class RowChangeEntry(msgspec.Struct, array_like=True, tag=1, gc=False):
    """A change feed item with the values of a row before and after an insert, update or delete."""

    old: tuple[Value, ...] | None
    new: tuple[Value, ...] | None


class SchemaChangeEntry(msgspec.Struct, array_like=True, tag=2):
    """A change feed item with the definition of a table before and after the schema change `sql`."""

    old: FeedTable | None
    new: FeedTable | None
    sql: str


class RecordingGapEntry(msgspec.Struct, array_like=True, tag=3):
    """A change feed item which says that recording of a table has resumed. Changes made in the meantime are missing."""

    table: str


ChangeFeedEntry = TableHeaderEntry | RowChangeEntry | SchemaChangeEntry | RecordingGapEntry
"""One item of a change feed record, which is a MessagePack array of such items."""


class FeedCursor(msgspec.Struct, frozen=True):
    """A consumer's position in a database's change feed. The cursors of one database sort as text.

    The feed consists of records. Each is a list of changes, stored in one or more rows of the feed's table.

    Attributes:
        database_id_hash: A hash of the database's id, as in its bookmarks.
        position: The primary key of the last row of the record that the cursor points into.
        changes_consumed_in_record: How many changes of that record precede the cursor, or `ALL_CHANGES_CONSUMED`.
        transaction_id: The random id of the record's transaction. A restore reuses positions, but never
            these ids.
    """

    database_id_hash: bytes
    position: int
    changes_consumed_in_record: int
    transaction_id: bytes

    @classmethod
    def parse(cls, text: object) -> FeedCursor:
        """Parse the text form of a change feed cursor. Raise `ChangeCursorError` if it is malformed."""
        match = _CURSOR_PATTERN.fullmatch(text) if isinstance(text, str) else None
        if match is None:
            raise ChangeCursorError(
                str(text)[:80], "is malformed", "Pass the `cursor` of a change or a snapshot, unchanged."
            )
        history, position, count, transaction = match.groups()
        return cls(bytes.fromhex(history), int(position, 16), int(count, 16), bytes.fromhex(transaction))

    def __str__(self) -> str:
        return (
            f"{self.database_id_hash.hex()}-{self.position:016x}-"
            f"{self.changes_consumed_in_record:08x}-{self.transaction_id.hex()}"
        )


def casefold_table_name(name: str) -> bytes:
    """Return a key under which two table names are equal if SQLite treats them as equal."""
    return name.encode().lower()
