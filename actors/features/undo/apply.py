"""Applies an `UndoPlan` to the live database, as a write job."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Sequence
from typing import Any, Final, cast

import apsw

from raylite.actors.features.undo.compare import connect_to_states
from raylite.actors.features.undo.foreign_keys import plan_foreign_key_checks
from raylite.actors.features.undo.identity import FORK_ADVICE, Identities
from raylite.actors.features.undo.indexes import (
    IndexCheck,
    index_conflict,
    read_content_tables,
)
from raylite.actors.features.undo.plan import UndoPlan
from raylite.actors.features.undo.rows import RowWriter
from raylite.actors.features.undo.schema import Definition, TableKind, fold, read_schema, select, table_kind
from raylite.actors.features.undo.triggers import parse_trigger
from raylite.actors.sqlite.apsw_types import Row
from raylite.actors.sqlite.authorizer import Authorizer
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.errors import sqlite_extended_result_code
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.sqlite.internal_sql import mark_as_cacheable_internal_sql
from raylite.actors.sqlite.schema import configured
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.actors.writer.history_job import HistoryJob
from raylite.protocol.errors import Interrupted, ParameterError, UndoConflict
from raylite.protocol.features.vectors import VECTOR_SCHEMA_OBJECT_PREFIX
from raylite.runtime.platform.machine import boottime, token_hex

_VECTOR_TRIGGERS_SQL: Final = (
    f"SELECT sql FROM sqlite_schema WHERE type = 'trigger' AND name GLOB '{VECTOR_SCHEMA_OBJECT_PREFIX}*'"
)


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
            if self._plan.rows.batches or self._plan.changed_indexes or self._plan.excluded_later:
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
        self._tables = plan.tables
        self._own_triggers: set[str] = set()
        self._client_rules = Authorizer()

    def run(self) -> None:
        states = self._plan.states
        with (
            self._without_side_effects(),
            connect_to_states(states.end_file, states.start_file, self._poll) as past,
        ):
            try:
                self._write_and_check(past)
            except UnicodeDecodeError:
                raise UndoConflict("a row that must be compared has text that is not valid UTF-8") from None
            except apsw.SQLError as error:  # such as a trigger's, or one that names a renamed column
                reason = f"the rows cannot be written and checked with today's schema ({error})"
                raise UndoConflict(reason, advice=FORK_ADVICE) from None

    def _write_and_check(self, past: apsw.Connection) -> None:
        connection, plan = self._connection, self._plan
        schema = read_schema(connection, "main")
        self._check_schema(schema)
        identities = Identities(connection, self._execute, past, self._tables)
        writers = [
            RowWriter(plan, one, identities, self._execute, self._poll) for one in self._tables.values()
        ]
        for writer in writers:
            writer.check_parents()
        indexes = [
            IndexCheck(connection, past if plan.schema.get(key) == one else None, one)
            for key, one in schema.items()
            if self._is_affected_index(one)
        ]
        prefix = f"undo_{token_hex(8)}_"  # a temporary table would hide a table of the same name
        replaced = {
            one for one in plan.replaced if not identities.has_permanent_keys(one, within_mistake=True)
        }
        keys = plan_foreign_key_checks(connection, self._tables, replaced, prefix)
        triggers = [
            *(parse_trigger(sql).definition for (sql,) in select(connection, _VECTOR_TRIGGERS_SQL)),
            *(one for key in keys for one in key.triggers()),
        ]
        self._own_triggers = {f"{prefix}{number}" for number in range(len(triggers))}
        triggers += [one.definition for one in plan.index_triggers]
        for key in keys:
            select(connection, f"CREATE TEMP TABLE {key.notes} AS {key.notes_query}")
        for number, definition in enumerate(triggers):
            select(connection, f"CREATE TEMP TRIGGER {prefix}{number} {definition}")
        try:
            for writer in writers:
                writer.write()
        except apsw.CorruptError as error:  # a trigger removes a document that its index does not have
            if not indexes or sqlite_extended_result_code(error) != apsw.SQLITE_CORRUPT_VTAB:
                raise
            raise index_conflict(*(one.index.name for one in indexes)) from None
        for number in range(len(triggers)):
            select(connection, f"DROP TRIGGER temp.{prefix}{number}")
        for key in keys:
            key.run(connection, identities, plan.excluded)
            select(connection, f"DROP TABLE temp.{key.notes}")
        for check in indexes:
            check.run(plan.reversals.get(fold(check.index.name)))

    def _is_affected_index(self, one: Definition) -> bool:
        """Return whether this is a full-text index without text that the mistake changed, or the undo can."""
        name = fold(one.name)
        if one.kind != "table" or name in self._plan.excluded or table_kind(one.sql) is not TableKind.INDEX:
            return False
        return (
            name in self._plan.changed_indexes
            or any(trigger.keeping({name}).steps for trigger in self._plan.index_triggers)
            or not read_content_tables(self._connection, one).isdisjoint(self._tables)
        )

    def _poll(self) -> None:
        self._engine.deadline.raise_if_expired_or_interrupted(boottime())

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

    def _check_schema(self, now: dict[tuple[str, str], Definition]) -> None:
        """Raise if a changed table or its triggers were altered later. Indexes and other tables do not matter."""
        then = self._plan.schema
        for name in self._plan.excluded_later:
            if not name or fold(name) not in {fold(one.table) for one in now.values()}:
                raise ParameterError(f"there is no table {name!r} to leave out of the undo")
        for key, one in (then | now).items():
            if one.kind != "index" and fold(one.table) in self._tables and then.get(key) != now.get(key):
                verb = "created" if key not in then else "dropped" if key not in now else "changed"
                raise UndoConflict(
                    f"the schema has changed since: the {one.kind} {one.name!r} was {verb}", one.table
                )

    def _execute(self, sql: str, params: Sequence[Any]) -> list[Row]:
        return list(self._engine.connection.execute(mark_as_cacheable_internal_sql(sql), params))
