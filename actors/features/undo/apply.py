"""Applies an `UndoPlan` to the live database, as a write job."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Sequence
from typing import Any, Final, cast

import apsw
import msgspec

from raylite.actors.features.undo.compare import changed_positions, show_value
from raylite.actors.features.undo.foreign_keys import read_foreign_keys
from raylite.actors.features.undo.plan import REBUILD_INDEX_ADVICE, Batch, RowChange, UndoPlan
from raylite.actors.features.undo.schema import (
    Definition,
    Table,
    column_list,
    fold,
    join_balanced,
    read_schema,
    select,
)
from raylite.actors.features.undo.triggers import parse_trigger
from raylite.actors.sqlite.apsw_types import Row
from raylite.actors.sqlite.authorizer import Authorizer
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.errors import sqlite_extended_result_code
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.sqlite.internal_sql import mark_as_cacheable_internal_sql
from raylite.actors.sqlite.schema import configured, virtual_table_module
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.actors.writer.history_job import HistoryJob
from raylite.protocol.errors import Error, Interrupted, UndoConflict
from raylite.protocol.features.vectors import VECTOR_SCHEMA_OBJECT_PREFIX
from raylite.protocol.sql.tokens import quote_identifier
from raylite.runtime.platform.machine import boottime, token_hex

_VECTOR_TRIGGERS_SQL: Final = (
    f"SELECT sql FROM sqlite_schema WHERE type = 'trigger' AND name GLOB '{VECTOR_SCHEMA_OBJECT_PREFIX}*'"
)
_CHANGED: Final = "was changed by a later write"
_DELETED: Final = "was deleted by a later write"
_TAKEN: Final = "exists again, because of a later write or an earlier undo"
_VIOLATES: Final = "would violate a constraint, such as UNIQUE, because of other writes"
_CAUSES: Final = {
    apsw.SQLITE_CHANGESET_DATA: _CHANGED,
    apsw.SQLITE_CHANGESET_NOTFOUND: _DELETED,
    apsw.SQLITE_CHANGESET_CONFLICT: _TAKEN,
}


class UndoJob(HistoryJob):
    """Applies a plan in one transaction. With `dry_run`, it then rolls the transaction back.

    See `HistoryJob` for the other arguments.
    """

    def __init__(self, plan: UndoPlan, dry_run: bool, key: bytes, since: str) -> None:
        super().__init__(plan.changes.start, key, since)
        self._plan = plan
        self._is_dry_run = dry_run

    def write(self, file: PrimaryDatabaseFile, seconds: float) -> JobResult:
        rehearsed = Interrupted("the preview of an undo")

        def apply() -> None:
            file.engine.query_tracer.raise_if_writes_are_refused()
            if self._plan.batches:
                _Applier(file.engine, self._plan).run()
            if self._is_dry_run:
                raise rehearsed

        def run(engine: Engine) -> ExecutionResult:
            execution = engine.call_in_write_transaction(apply, seconds)
            return ExecutionResult([], False) if execution.error is rehearsed else execution

        return file.run_on_write_connection(run)


class _Applier:
    """Applies a plan inside the engine's open transaction. If it raises, the rollback removes its temporary objects."""

    def __init__(self, engine: Engine, plan: UndoPlan) -> None:
        self._engine = engine
        self._connection = cast("apsw.Connection", engine.connection)
        self._plan = plan
        self._tables = {fold(one.table) for one in plan.changes.tables}
        self._tables_with_new_rowids: set[str] = set()
        self._own_triggers: set[str] = set()
        self._client_rules = Authorizer()

    def run(self) -> None:
        connection = self._connection
        with self._without_side_effects():
            self._check_schema()
            prefix = f"undo_{token_hex(8)}_"  # a temporary table would hide a table of the same name
            keys = read_foreign_keys(connection, self._tables, prefix)
            triggers = [
                *(parse_trigger(sql).definition for (sql,) in select(connection, _VECTOR_TRIGGERS_SQL)),
                *(one for key in keys for one in key.triggers()),
            ]
            self._own_triggers = {f"{prefix}{number}" for number in range(len(triggers))}
            triggers += self._plan.index_triggers
            for key in keys:
                select(connection, f"CREATE TEMP TABLE {key.notes} AS {key.notes_query}")
            for number, definition in enumerate(triggers):
                select(connection, f"CREATE TEMP TRIGGER {prefix}{number} {definition}")
            for batch, data in self._plan.read_batches():
                self._engine.deadline.raise_if_expired_or_interrupted(boottime())
                self._apply_batch(batch, data)
            for key in keys:
                key.check(connection)
            for index in self._plan.indexes_to_verify:
                self._verify_index(index)
            for number in range(len(triggers)):
                select(connection, f"DROP TRIGGER temp.{prefix}{number}")
            for key in keys:
                select(connection, f"DROP TABLE temp.{key.notes}")

    @contextlib.contextmanager
    def _without_side_effects(self) -> Generator[None]:
        """Switch off foreign keys, all triggers but temporary ones, and most rules for clients' SQL."""
        connection, tracer = self._engine.connection, self._engine.query_tracer
        options = {apsw.SQLITE_DBCONFIG_ENABLE_FKEY: 0, apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER: 0}
        with contextlib.ExitStack() as restore:
            restore.callback(connection.set_last_insert_rowid, connection.last_insert_rowid())
            restore.callback(tracer.set_scanned_row_counting, True)
            restore.callback(connection.set_authorizer, connection.authorizer)  # this expires all statements
            restore.enter_context(configured(connection, options))
            tracer.set_scanned_row_counting(False)
            connection.set_authorizer(self._authorize)
            yield

    def _authorize(
        self, action: int, first: str | None, second: str | None, database: str | None, source: str | None
    ) -> int:
        """Apply the rules for clients to the triggers, views and expressions that a client wrote."""
        is_from_client = source is not None and source not in self._own_triggers
        if is_from_client or action in (apsw.SQLITE_FUNCTION, apsw.SQLITE_PRAGMA):
            self._client_rules.last_refusal_error = None
            decision = self._client_rules(action, first, second, database, source)
            if refusal := self._client_rules.last_refusal_error:
                raise refusal
            return decision
        return apsw.SQLITE_OK

    def _check_schema(self) -> None:
        """Raise if a changed table or its triggers were altered later. Indexes and other tables do not matter."""
        then, now = self._plan.schema, read_schema(self._connection, "main")
        for key, one in (then | now).items():
            if one.kind != "index" and fold(one.table) in self._tables and then.get(key) != now.get(key):
                verb = "created" if key not in then else "dropped" if key not in now else "changed"
                raise UndoConflict(
                    f"the schema has changed since: the {one.kind} {one.name!r} was {verb}", one.table
                )

    def _apply_batch(self, batch: Batch, data: bytes) -> None:
        table = batch.table

        def refuse(cause: int, change: apsw.TableChange) -> int:
            row = (*[None] * bool(table.rowid), *(change.old or change.new or ()))
            raise _conflict(table, row, _CAUSES.get(cause, _VIOLATES))

        try:
            if batch.is_changeset:
                flags = apsw.SQLITE_CHANGESETAPPLY_NOSAVEPOINT
                apsw.Changeset.apply(data, self._connection, conflict=refuse, flags=flags)
                return
            for old, new in cast("list[RowChange]", msgspec.msgpack.decode(data)):
                try:
                    self._write_row(batch, old, new)
                except apsw.ConstraintError:
                    raise _conflict(table, old or new or (), _VIOLATES) from None
                except UnicodeDecodeError:  # the plan has no such text
                    raise _conflict(table, old or new or (), _CHANGED) from None
        except apsw.CorruptError as error:
            if sqlite_extended_result_code(error) != apsw.SQLITE_CORRUPT_VTAB:
                raise
            reason = f"a full-text index of {table.name!r} does not match the rows"
            raise UndoConflict(reason, table.name, "Rebuild the index first.") from None

    def _write_row(self, batch: Batch, old: Row | None, new: Row | None) -> None:
        """Check and write a row that a changeset cannot carry."""
        table = batch.table
        key = table.key_of(old or new or ())
        target, where = f"main.{table.quoted}", f"WHERE {table.key_condition()}"
        found = self._execute(f"SELECT {column_list(table.columns)} FROM {target} {where}", key)
        # OR ABORT would also override the conflict clauses in triggers.
        abort = "OR ABORT" if table.has_conflict_clause else ""
        if old is None:
            assert new is not None, "a change has a row"
            first = 1 if self._needs_new_rowid(batch, new, bool(found)) else 0
            columns = table.columns[first:]
            values = f"({column_list(columns)}) VALUES ({', '.join('?' * len(columns))})"
            self._execute(f"INSERT {abort} INTO {target} {values}", new[first:])
            return
        if not found:
            raise _conflict(table, old, _DELETED)
        ignored = {0} if table.rowid and table.rowid not in table.key else set()
        written = {*range(len(old))} if new is None else {*changed_positions(old, new)}
        later = {*changed_positions(old, found[0])} - ignored
        if later and (batch.checks_whole_rows or later & written):
            raise _conflict(table, old, _CHANGED)
        if new is None:
            self._execute(f"DELETE FROM {target} {where}", key)
            return
        positions = sorted(written - ignored)
        assignments = ", ".join(f"{quote_identifier(table.columns[n])} = ?" for n in positions)
        self._execute(
            f"UPDATE {abort} {target} SET {assignments} {where}", (*(new[n] for n in positions), *key)
        )

    def _needs_new_rowid(self, batch: Batch, row: Row, is_key_taken: bool) -> bool:
        """Return whether a later row has the rowid of a row to put back. Raise if the two cannot both be kept."""
        table = batch.table
        is_keyed_by_rowid = table.rowid in table.key
        if is_key_taken and (batch.newer_rowid is None or not is_keyed_by_rowid):
            raise _conflict(table, row, _TAKEN)
        if batch.newer_rowid is None:
            return False
        rows = f"SELECT 1 FROM main.{table.quoted} WHERE {quote_identifier(table.rowid)}"
        if not is_keyed_by_rowid:
            return bool(self._execute(f"{rows} = ?", row[:1]))
        if is_key_taken and table.name not in self._tables_with_new_rowids:
            # No key would stop a second undo from adding the rows again. The first row tells, and costs one scan.
            self._tables_with_new_rowids.add(table.name)
            is_same = join_balanced("AND", [f"{quote_identifier(one)} IS ?" for one in table.columns[1:]])
            checks = (("=", row[0]), (">", batch.newer_rowid))
            if any(self._execute(f"{rows} {op} ? AND {is_same} LIMIT 1", (n, *row[1:])) for op, n in checks):
                raise _conflict(table, row, _TAKEN)
        return is_key_taken

    def _verify_index(self, index: Definition) -> None:
        name = quote_identifier(index.name)
        column, value = (", rank", ", 1") if virtual_table_module(index.sql) == "fts5" else ("", "")
        try:
            select(self._connection, f"INSERT INTO {name} ({name}{column}) VALUES ('integrity-check'{value})")
        except apsw.CorruptError:
            reason = f"the triggers of the full-text index {index.name!r} would not keep it right"
            raise UndoConflict(reason, index.name, REBUILD_INDEX_ADVICE) from None

    def _execute(self, sql: str, params: Sequence[Any]) -> list[Row]:
        return list(self._engine.connection.execute(mark_as_cacheable_internal_sql(sql), params))


def _conflict(table: Table, row: Sequence[Any], cause: str) -> Error:
    key = zip(table.key, table.key_of(row), strict=True)
    shown = ", ".join(f"{name} = {show_value(value)!r}" for name, value in key)
    return UndoConflict(f"the row of {table.name!r} with {shown} {cause}", table.name)
