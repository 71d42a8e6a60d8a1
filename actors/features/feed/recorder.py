"""Record the row and schema changes of one write connection in the change feed."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Final, cast

import apsw

from raylite.actors.features.feed.buffer import ChangeBuffer
from raylite.actors.features.feed.rows import RecordedTable
from raylite.actors.features.feed.store import FeedStore
from raylite.actors.features.feed.tables import FeedTables, Rename
from raylite.actors.platform import machine
from raylite.actors.sqlite.apsw_types import Connection, Row
from raylite.actors.sqlite.deadline import Deadline
from raylite.actors.sqlite.internal_sql import SCHEMA_VERSION, InternalSql
from raylite.policies import limits
from raylite.policies.errors import NotAllowed
from raylite.policies.features.feed import TRANSACTION_BYTES, Alteration, RowEntry, Settings, Table
from raylite.policies.sql.tokens import first_word, quoted

SCHEMA_WORDS: Final = ("CREATE", "ALTER", "DROP")
_NO_FEED: Final = Settings()


class Recorder:
    """Collects changes through SQLite's preupdate hook, and appends them to the feed before their transaction commits.

    The engine calls `refresh` before it runs statements. After them it calls `flush`, or rolls them back and calls
    `discard`. Nothing is pending between queries, so savepoints need no further care. If a write path forgets to
    flush, a commit hook rolls its transaction back rather than leave a gap.

    Attributes:
        may_be_on: False if the feed is known to have no tables. The connection then has none of the hooks.
        store: The feed's tables.
    """

    def __init__(self, path: str, connection: Connection, internal: InternalSql, deadline: Deadline) -> None:
        self._connection, self._internal, self._deadline = connection, internal, deadline
        self.may_be_on = True
        self.store, self._schema = FeedStore(connection, internal), FeedTables(internal)
        self._buffer = ChangeBuffer(Path(path).parent)
        self._failure: Exception | None = None
        self._transaction = b""
        self._settings = _NO_FEED
        self._tables: dict[str, RecordedTable] = {}
        self._unread_insert: tuple[RecordedTable, Row, int] | None = None
        self._schema_version: int | None = None
        self._has_hooks = False

    def invalidate(self) -> None:
        """Make `refresh` read the settings again, because they may have changed without the schema."""
        self.may_be_on, self._schema_version = True, None

    def refresh(self) -> bool:
        """Read the settings again if a rollback has changed the schema. Return whether the feed is on."""
        if self.may_be_on and (version := self._internal.number(SCHEMA_VERSION)) != self._schema_version:
            self._use(self.store.read_settings() or _NO_FEED, version)
        return self.may_be_on

    def start_transaction(self) -> None:
        """Make the next changes a new transaction for consumers, even if they share a commit with earlier ones."""
        self._transaction = b""

    def flush(self) -> None:
        """Append the pending changes to the feed. After an error, the caller must roll back their statements."""
        if self._failure is not None:
            raise self._failure
        self._read_insert()
        if self._buffer:
            self._transaction = self._transaction or machine.here.token(TRANSACTION_BYTES)
            self.store.append(self._transaction, self._timed_parts(), self._settings)
            self._buffer.clear()

    def discard(self) -> None:
        """Forget the pending changes, because their statements were rolled back."""
        self._failure = self._unread_insert = None
        self._buffer.clear()

    def watching(self, sql: str) -> contextlib.AbstractContextManager[None]:
        """Return a context in which to run one statement. If that changes a recorded table, the change is recorded."""
        if self.may_be_on and first_word(sql) in SCHEMA_WORDS:
            return self._watching_schema(sql)
        return contextlib.nullcontext()

    def alter(self, alteration: Alteration) -> None:
        """Change the settings within the open transaction, and apply the retention limits in full."""
        self.invalidate()
        before = self.store.read_settings()
        settings, gaps = self._schema.altered(before or _NO_FEED, alteration)
        if settings == (before or _NO_FEED) and alteration.keep_bytes is alteration.keep_seconds is None:
            return
        if before is None:
            self.store.create()
        transaction = machine.here.token(TRANSACTION_BYTES)
        # Trim first, because a database at its size limit has no room for another row.
        self.store.append(transaction, [], settings, limits.DATABASE_BYTES)
        self.store.write_settings(settings)
        for gap in gaps:
            self._buffer.add(gap)
        # Even an empty row matters. A restore to an earlier state removes it, and so invalidates later snapshots.
        parts = self._buffer.parts() if gaps else [(b"", False)]
        self.store.append(transaction, parts, settings, limits.DATABASE_BYTES)
        self._buffer.clear()

    def _timed_parts(self) -> Iterator[tuple[bytes, bool]]:
        """Yield the pending parts within the query's timeout. SQLite checks it only during long statements."""
        for number, part in enumerate(self._buffer.parts()):
            if number:
                self._deadline.check(machine.boottime())
            yield part

    @contextlib.contextmanager
    def _watching_schema(self, sql: str) -> Generator[None]:
        self._read_insert()
        before = self._schema.names() if first_word(sql) == "ALTER" else None
        yield
        rename = None
        if before is not None and len(gone := before - (after := self._schema.names())) == 1:
            rename = Rename(gone.pop(), (after - before).pop())
        settings, entries = self._schema.followed(self._settings, sql.strip(), rename)
        if settings != self._settings:
            self.store.write_settings(settings)
        self._use(settings, self._internal.number(SCHEMA_VERSION))
        for entry in entries:
            self._buffer.add(entry)
            if entry.old is None and entry.new is not None:
                self._add_rows(entry.new)

    def _add_rows(self, table: Table) -> None:
        """Record the rows with which a table joins the feed, after CREATE TABLE AS or a rename."""
        try:
            for row in self._connection.execute(f"SELECT * FROM {quoted(table.name)}", can_cache=False):
                self._buffer.add(RowEntry(None, row), table)
        except UnicodeDecodeError:
            raise _invalid_text(table) from None

    def _use(self, settings: Settings, schema_version: int) -> None:
        is_on, connection = bool(settings.tables or settings.absent), self._connection
        if is_on != self._has_hooks:
            connection.preupdate_hook(self._on_row if is_on else None)
            connection.set_commit_hook(self._has_pending if is_on else None, id=Recorder)
            connection.create_scalar_function("total_changes", self.store.total_changes, 0)
            # This expires the compiled statements. Without a hook, SQLite compiles DELETE to clear a table at once.
            connection.set_authorizer(connection.authorizer)
            self._has_hooks = is_on
        known = {one.table.sql: one for one in self._tables.values()}
        self._tables = {
            one.name: known.get(one.sql) or RecordedTable(one, self._internal) for one in settings.tables
        }
        self._settings, self._schema_version, self.may_be_on = settings, schema_version, is_on

    def _on_row(self, update: apsw.PreUpdate) -> None:
        """SQLite's preupdate hook. It cannot fail its statement, so `flush` raises the error."""
        found = self._tables.get(update.table_name)
        if found is None or self._failure is not None or update.database_name != "main":
            return
        try:
            self._read_insert()
            old, new = cast("Row | None", update.old), cast("Row | None", update.new)
            if old is None and new is not None and found.may_lack_defaults(new):
                self._unread_insert = found, new, update.rowid_new
            else:
                self._buffer.add(RowEntry(found.corrected(old), found.corrected(new)), found.table)
        except UnicodeDecodeError:
            self._failure = _invalid_text(found.table)
        except Exception as error:  # noqa: BLE001 - raised by `flush`
            self._failure = error

    def _read_insert(self) -> None:
        """Record the last insert, if its values could not be trusted until the row was stored."""
        if self._unread_insert is not None:
            table, row, rowid = self._unread_insert
            self._buffer.add(RowEntry(None, table.stored_row(row, rowid)), table.table)
            self._unread_insert = None

    def _has_pending(self) -> bool:
        """SQLite's commit hook. Returning True rolls the transaction back."""
        return bool(self._buffer) or self._failure is not None or self._unread_insert is not None


def _invalid_text(table: Table) -> NotAllowed:
    return NotAllowed(
        f"text that is not valid UTF-8 in the change feed of table {table.name!r}",
        "Store such values as BLOB. To repair existing rows, call `disable_changes()` first.",
    )
