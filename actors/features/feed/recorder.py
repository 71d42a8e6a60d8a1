"""Record the row and schema changes of one write connection in the change feed."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, cast

import apsw
import msgspec

from raylite.actors.features.feed.buffer import ChangeFeedBuffer
from raylite.actors.features.feed.rows import PreupdateRowCorrector
from raylite.actors.features.feed.store import ChangeFeedStore
from raylite.actors.features.feed.tables import FeedSettingsPlanner, TableRename
from raylite.actors.sqlite.apsw_types import Row
from raylite.actors.sqlite.engine import Engine, WriteTransactionBody
from raylite.actors.sqlite.extension import EngineExtension
from raylite.actors.sqlite.internal_sql import SCHEMA_VERSION_SQL
from raylite.protocol import limits
from raylite.protocol.errors import NotAllowed, ParameterError
from raylite.protocol.features.feed import (
    ALTER_FEED_SQL,
    TRANSACTION_ID_BYTES,
    FeedSettings,
    FeedSettingsChange,
    FeedTable,
    RowChangeEntry,
)
from raylite.protocol.query import Statement
from raylite.protocol.sql.tokens import first_word, quote_identifier
from raylite.runtime.platform import machine

_EMPTY_FEED_SETTINGS: Final = FeedSettings()


class ChangeFeedRecorder(EngineExtension):
    """Collects changes through SQLite's preupdate hook, and appends them to the feed before their transaction commits.

    Nothing is pending between queries, so savepoints need no further care. If a write path ever skips `after_write`, a
    commit hook rolls its transaction back rather than leave a gap.

    `needs_write_hooks` is False once the feed is known to have no tables. The connection then has neither hook.
    """

    def __init__(self, engine: Engine) -> None:
        self._connection = engine.connection
        self._internal_sql = engine.internal_sql_runner
        self._deadline = engine.deadline
        self._store = ChangeFeedStore(engine.connection, engine.internal_sql_runner)
        self._planner = FeedSettingsPlanner(engine.internal_sql_runner)
        engine.query_tracer.change_counter = self._store
        engine.extension_handlers_by_sql[ALTER_FEED_SQL] = self._create_settings_change_job
        self._buffer = ChangeFeedBuffer(Path(engine.path).parent)
        self._hook_error: Exception | None = None
        self._transaction_id = b""
        self._settings = _EMPTY_FEED_SETTINGS
        self._correctors: dict[str, PreupdateRowCorrector] = {}
        self._row_to_reread: tuple[PreupdateRowCorrector, Row, int] | None = None
        self._schema_version: int | None = None
        self._has_sqlite_hooks = False

    def on_database_opened(self) -> None:
        """Mark the cached change feed settings as stale, because the database was just opened or replaced.

        The settings can change without a schema change. `before_write` reads them again.
        """
        self.needs_write_hooks = True
        self._schema_version = None

    def before_write(self) -> None:
        """Read the change feed's settings again if the schema version has changed, as it can in a rollback."""
        if (
            self.needs_write_hooks
            and (version := self._internal_sql.select_integer(SCHEMA_VERSION_SQL)) != self._schema_version
        ):
            self._apply_feed_settings(self._store.read_settings() or _EMPTY_FEED_SETTINGS, version)

    def on_transaction_start(self) -> None:
        """Give the next changes a new transaction id in the feed, even if they share a commit with earlier ones."""
        self._transaction_id = b""

    def after_write(self) -> None:
        """Append the pending changes to the feed."""
        if self._hook_error is not None:
            raise self._hook_error
        if self._row_to_reread is not None:
            self._read_back_last_insert()
        if self._buffer:
            self._transaction_id = self._transaction_id or machine.current_machine.secure_random_bytes(
                TRANSACTION_ID_BYTES
            )
            self._store.append(
                self._transaction_id, self._iter_record_parts_within_deadline(), self._settings
            )
            self._buffer.clear()

    def after_rollback(self) -> None:
        """Forget the pending changes, because their statements were rolled back."""
        self._hook_error = self._row_to_reread = None
        self._buffer.clear()

    def is_deletion(self, statements: Sequence[Statement]) -> bool:
        """Return whether the statements change the feed's settings without enabling a table."""
        return all(
            one.sql == ALTER_FEED_SQL and not _decode_settings_change(one).tables_to_enable
            for one in statements
        )

    def should_wrap_statement(self, sql: str) -> bool:
        """Return whether the statement must run inside `wrap_statement`: a schema change while the feed is on."""
        return self.needs_write_hooks

    @contextlib.contextmanager
    def wrap_statement(self, sql: str) -> Generator[None]:
        """Return a context in which to run a schema statement, so that the change feed records its effect.

        On exit, it buffers an entry for each table of the feed that was created, altered or dropped.
        """
        self._read_back_last_insert()
        before = self._planner.table_names() if first_word(sql) == "ALTER" else None
        yield
        rename = None
        if before is not None and len(gone := before - (after := self._planner.table_names())) == 1:
            rename = TableRename(gone.pop(), (after - before).pop())
        settings, entries = self._planner.settings_after_schema_change(self._settings, sql.strip(), rename)
        if settings != self._settings:
            self._store.write_settings(settings)
        self._apply_feed_settings(settings, self._internal_sql.select_integer(SCHEMA_VERSION_SQL))
        for entry in entries:
            self._buffer.add(entry)
            if entry.old is None and entry.new is not None:
                self._record_existing_rows(entry.new)

    @contextlib.contextmanager
    def ignore_unchanged_rows(self) -> Generator[None]:
        def record_if_changed(update: apsw.PreUpdate) -> None:
            with contextlib.suppress(UnicodeDecodeError):  # `_on_row_change` reports it
                if update.table_name not in self._correctors or update.old == update.new:
                    return
            self._on_row_change(update)

        with contextlib.ExitStack() as restore:
            if self._has_sqlite_hooks:
                restore.callback(self._connection.preupdate_hook, self._on_row_change)
                self._connection.preupdate_hook(record_if_changed)
            yield

    def _create_settings_change_job(self, statement: Statement) -> WriteTransactionBody:
        return partial(self._change_feed_settings, _decode_settings_change(statement))

    def _change_feed_settings(self, alteration: FeedSettingsChange) -> None:
        """Change the feed's settings within the open transaction, and trim every row beyond the retention limits."""
        self.on_database_opened()
        before = self._store.read_settings()
        settings, gaps = self._planner.settings_after_alter_request(
            before or _EMPTY_FEED_SETTINGS, alteration
        )
        if (
            settings == (before or _EMPTY_FEED_SETTINGS)
            and alteration.keep_bytes is alteration.keep_seconds is None
        ):
            return
        if before is None:
            self._store.create_tables()
        transaction = machine.current_machine.secure_random_bytes(TRANSACTION_ID_BYTES)
        # Trim first, because a database at its size limit has no space for another row.
        self._store.append(transaction, [], settings, limits.DATABASE_BYTES)
        self._store.write_settings(settings)
        for gap in gaps:
            self._buffer.add(gap)
        # Even an empty row matters. A restore to an earlier state removes it, and so invalidates later snapshots.
        encoded_record_parts = self._buffer.encoded_record_parts() if gaps else [(b"", False)]
        self._store.append(transaction, encoded_record_parts, settings, limits.DATABASE_BYTES)
        self._buffer.clear()

    def _iter_record_parts_within_deadline(self) -> Iterator[tuple[bytes, bool]]:
        """Yield the buffered parts of change records, and raise if the query times out meanwhile.

        SQLite itself checks the timeout only during long statements.
        """
        for number, part in enumerate(self._buffer.encoded_record_parts()):
            if number:
                self._deadline.raise_if_expired_or_interrupted(machine.boottime())
            yield part

    def _record_existing_rows(self, table: FeedTable) -> None:
        """Record a table's existing rows as inserts when it joins the feed, after CREATE TABLE AS or a rename."""
        try:
            for row in self._connection.execute(
                f"SELECT * FROM {quote_identifier(table.name)}", can_cache=False
            ):
                self._buffer.add(RowChangeEntry(None, row), table)
        except UnicodeDecodeError:
            raise _invalid_utf8_error(table) from None

    def _apply_feed_settings(self, settings: FeedSettings, schema_version: int) -> None:
        is_on = bool(settings.tables or settings.absent)
        connection = self._connection
        if is_on != self._has_sqlite_hooks:
            connection.preupdate_hook(self._on_row_change if is_on else None)
            connection.set_commit_hook(self._has_pending_changes if is_on else None, id=ChangeFeedRecorder)
            connection.create_scalar_function("total_changes", self._store.total_changes, 0)
            # This expires the compiled statements. Without a hook, SQLite compiles DELETE to clear a table at once.
            connection.set_authorizer(connection.authorizer)
            self._has_sqlite_hooks = is_on
        known = {one.table.sql: one for one in self._correctors.values()}
        self._correctors = {
            one.name: known.get(one.sql) or PreupdateRowCorrector(one, self._internal_sql)
            for one in settings.tables
        }
        self._settings = settings
        self._schema_version = schema_version
        self.needs_write_hooks = is_on

    def _on_row_change(self, update: apsw.PreUpdate) -> None:
        """Buffer one row change for the change feed. This is SQLite's preupdate hook.

        The hook cannot fail its statement, so any error is saved, and `after_write` raises it.
        """
        recorded = self._correctors.get(update.table_name)
        if recorded is None or self._hook_error is not None or update.database_name != "main":
            return
        try:
            self._read_back_last_insert()
            old = cast("Row | None", update.old)
            new = cast("Row | None", update.new)
            if old is None and new is not None and recorded.may_lack_column_defaults(new):
                self._row_to_reread = recorded, new, update.rowid_new
            else:
                self._buffer.add(
                    RowChangeEntry(recorded.correct_row(old), recorded.correct_row(new)), recorded.table
                )
        except UnicodeDecodeError:
            self._hook_error = _invalid_utf8_error(recorded.table)
        except Exception as error:  # noqa: BLE001 - raised by `after_write`
            self._hook_error = error

    def _read_back_last_insert(self) -> None:
        """Read back and record the last inserted row, if the preupdate hook may have omitted its column defaults."""
        if self._row_to_reread is not None:
            table, row, rowid = self._row_to_reread
            self._buffer.add(RowChangeEntry(None, table.read_stored_row(row, rowid)), table.table)
            self._row_to_reread = None

    def _has_pending_changes(self) -> bool:
        """Return whether some row changes have not yet been appended to the feed.

        This is a commit hook, so True rolls the transaction back.
        """
        return bool(self._buffer) or self._hook_error is not None or self._row_to_reread is not None


def _decode_settings_change(statement: Statement) -> FeedSettingsChange:
    try:
        return msgspec.json.decode(str(*statement.params[:1]), type=FeedSettingsChange)
    except msgspec.DecodeError as error:
        raise ParameterError(f"the settings of the change feed are invalid: {error}") from None


def _invalid_utf8_error(table: FeedTable) -> NotAllowed:
    return NotAllowed(
        f"text that is not valid UTF-8 in the change feed of table {table.name!r}",
        "Store such values as BLOB. To repair existing rows, call `disable_changes()` first.",
    )
