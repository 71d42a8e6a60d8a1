"""Turns the difference between two past states into the writes that undo it. The write connection is not involved."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

import apsw
import msgspec

from raylite.actors.features.undo.compare import OLD, Change, Comparison, changed_positions, open_states
from raylite.actors.features.undo.schema import (
    Definition,
    Table,
    TableKind,
    fold,
    read_options,
    select,
    table_kind,
)
from raylite.actors.features.undo.triggers import Trigger, parse_trigger
from raylite.actors.sqlite.apsw_types import Row
from raylite.actors.sqlite.result_limits import estimate_row_bytes
from raylite.protocol.errors import ParameterError, UndoConflict
from raylite.protocol.features.undo import Difference, TableDifference
from raylite.protocol.sql.tokens import quote_identifier
from raylite.runtime.platform import operations
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

_BATCH_BYTES: Final = 4 << 20
_BATCH_ROWS: Final = 200
"""Where updates pass on unique values, the session extension needs quadratic time to find their order in a batch."""
REBUILD_INDEX_ADVICE: Final = "Leave the index out of the undo, and rebuild it afterwards."

RowChange = tuple[Row | None, Row | None]
"""The values that a row must have, and those that it gets. None stands for no row."""


class PastStates(NamedTuple):
    """The bookmarks and the files of two states of a database. `poll` raises to stop the work on them."""

    database_id: str
    start: str
    end: str
    start_file: Path
    end_file: Path
    poll: Callable[[], None]


class Batch(NamedTuple):
    """Some changes of one table, in the plan's file.

    Attributes:
        is_changeset: Whether they are a changeset of the session extension. Otherwise they are `RowChange`s.
        checks_whole_rows: Whether a later write to any column of a changed row is a conflict.
        newer_rowid: If the table's rowids mean nothing, the value above which they belong to later writes. Else None.
    """

    table: Table
    offset: int
    size_bytes: int
    is_changeset: bool
    checks_whole_rows: bool
    newer_rowid: int | None


@dataclass
class UndoPlan:
    """The writes that undo some changes.

    Attributes:
        path: The file that holds the batches.
        changes: Their effect.
        schema: The schema for which they were made.
        index_triggers: The definitions of the triggers that keep full-text indexes right meanwhile.
        indexes_to_verify: The indexes whose triggers read other tables, and so depend on the order of the writes.
    """

    path: Path
    changes: Difference
    schema: dict[tuple[str, str], Definition]
    batches: list[Batch] = field(default_factory=list)
    index_triggers: list[str] = field(default_factory=list)
    indexes_to_verify: list[Definition] = field(default_factory=list)

    def read_batches(self) -> Iterator[tuple[Batch, bytes]]:
        """Yield each batch with its content."""
        with translate_temp_file_os_errors(self.path), self.path.open("rb") as file:
            for batch in self.batches:
                file.seek(batch.offset)
                yield batch, file.read(batch.size_bytes)


def compare_states(states: PastStates, sample_rows: int) -> Difference:
    """Return the changes from the start to the end. Blocks."""
    with open_states(states.start_file, states.end_file, states.poll) as connection:
        comparison = Comparison(connection, sample_rows)
        tables, indexes = [], []
        for one in _tracked(states, comparison.tables):
            if found := comparison.compare_table(one.name):
                tables.append(found)
            elif comparison.has_index_changed(one):
                indexes.append(one.name)
        return Difference(states.start, states.end, comparison.compare_schemas(), (*tables,), (*indexes,))


def plan_undo(states: PastStates, exclude: Collection[str], sample_rows: int, path: Path) -> UndoPlan:
    """Write the changes that lead from the end back to the start into the file `path`. Blocks.

    Raises:
        UndoConflict: The schema differs, or a table that differs cannot be handled.
        ParameterError: `exclude` names a table that neither state has.
    """
    with (
        translate_temp_file_os_errors(path),
        open_states(states.end_file, states.start_file, states.poll) as connection,
        path.open("wb") as file,
    ):
        comparison = Comparison(connection, sample_rows)
        excluded = _check_exclusions(comparison, exclude)
        _check_schemas_match(comparison, excluded)
        writer = _BatchWriter(connection, comparison, file)
        tables: list[TableDifference] = []
        changed_indexes: list[Definition] = []
        for one in _tracked(states, [one for one in comparison.tables if fold(one.name) not in excluded]):
            try:
                found = comparison.compare_table(one.name, writer.add)
            except UnicodeDecodeError:
                reason = f"a changed row of {one.name!r} has text that is not valid UTF-8"
                raise UndoConflict(reason, one.name) from None
            writer.flush()
            if found and not found.key:
                reason = f"{one.name!r} has no primary key, and its columns hide the rowid"
                raise UndoConflict(reason, one.name)
            if found:
                tables.append(found)
            elif comparison.has_index_changed(one):
                changed_indexes.append(one)
        changes = Difference(states.end, states.start, tables=tuple(tables))
        plan = UndoPlan(path, changes, comparison.old_schema, writer.batches)
        _plan_index_maintenance(plan, comparison, changed_indexes, excluded)
        return plan


def _tracked(states: PastStates, tables: Collection[Definition]) -> Iterator[Definition]:
    with operations.track(states.database_id, "comparing", len(tables), "tables") as advance:
        for one in tables:
            states.poll()
            yield one
            advance(1)


def _check_exclusions(comparison: Comparison, exclude: Collection[str]) -> set[str]:
    known = {fold(one.table) for one in (comparison.old_schema | comparison.new_schema).values()}
    for name in exclude:
        if not name or fold(name) not in known:
            raise ParameterError(f"there is no table {name!r} to leave out of the undo")
    return {*map(fold, exclude)}


def _check_schemas_match(comparison: Comparison, excluded: Collection[str]) -> None:
    both = comparison.old_schema | comparison.new_schema
    for one in comparison.compare_schemas():
        if fold(table := both[one.kind, one.name].table) not in excluded:
            verb = {"created": "dropped", "dropped": "created"}.get(
                one.change, "changed"
            )  # compared backwards
            raise UndoConflict(
                f"the schema differs between the two points: the {one.kind} {one.name!r} was {verb}",
                table,
                "An undo reverses only changes of rows. Choose closer points, or restore or fork the earlier state.",
            )


def _plan_index_maintenance(
    plan: UndoPlan, comparison: Comparison, changed: Collection[Definition], excluded: Collection[str]
) -> None:
    """Choose the trigger statements that maintain the full-text indexes which store no text."""
    indexes = {
        fold(one.name): one
        for one in plan.schema.values()
        if one.kind == "table" and table_kind(one.sql) is TableKind.INDEX
    }
    written = {fold(one.table): one for one in plan.changes.tables}
    triggers = {
        one: trigger
        for one in plan.schema.values()
        if one.kind == "trigger" and (trigger := parse_trigger(one.sql).keeping(indexes)).steps
    }
    running = {
        one: kept
        for one, trigger in triggers.items()
        if fold(one.table) in written and (kept := trigger.keeping(indexes.keys() - {*excluded})).steps
    }
    plan.index_triggers = [trigger.definition for trigger in running.values()]
    for name, index in indexes.items():
        if name not in excluded and _depends_on_order_of_writes(index, running, written):
            plan.indexes_to_verify.append(index)
    for index in changed:
        if table_kind(index.sql) is TableKind.UNSUPPORTED:
            reason = f"the virtual table {index.name!r} has changed, and its kind is not supported"
            raise UndoConflict(reason, index.name)
        sources = {
            fold(one.table) for one, trigger in triggers.items() if trigger.keeping({fold(index.name)}).steps
        }
        if not sources.isdisjoint(written):
            plan.changes = msgspec.structs.replace(plan.changes, indexes=(*plan.changes.indexes, index.name))
        # An update that changes no value, or an `optimize`, rewrites the index but keeps its list of documents.
        elif sources.isdisjoint(excluded) and (
            not sources or comparison.has_index_changed(index, "_docsize")
        ):
            reason = f"the full-text index {index.name!r} has changed, but not through a trigger of a changed table"
            raise UndoConflict(reason, index.name, REBUILD_INDEX_ADVICE)


def _depends_on_order_of_writes(
    index: Definition, triggers: Mapping[Definition, Trigger], written: Mapping[str, TableDifference]
) -> bool:
    """Return whether an index must be verified after the undo. Raise if the triggers cannot be trusted with it."""
    first_triggers: dict[object, str] = {}
    reads_tables = False
    for one, trigger in triggers.items():
        table = written[fold(one.table)]
        counts = {"INSERT": table.inserted, "UPDATE": table.updated, "DELETE": table.deleted}
        steps = trigger.keeping({fold(index.name)}).steps
        if not (steps and counts[trigger.moment[1]]):
            continue
        # The undo runs temporary copies of the triggers, which SQLite may fire in another order.
        if (first := first_triggers.setdefault((table.table, trigger.moment), one.name)) != one.name:
            reason = (
                f"the triggers {first!r} and {one.name!r} write the index {index.name!r} in no defined order"
            )
            raise UndoConflict(reason, index.name, REBUILD_INDEX_ADVICE)
        reads_tables |= any(step.reads_tables for step in steps)
        if reads_tables and not read_options(index.sql)["content"]:
            reason = f"the trigger {one.name!r} fills the contentless index {index.name!r} from other rows"
            raise UndoConflict(reason, index.name, REBUILD_INDEX_ADVICE)
    return reads_tables


class _BatchWriter:
    """Appends changed rows to a file, in batches of one kind of change to one table."""

    def __init__(self, connection: apsw.Connection, comparison: Comparison, file: BinaryIO) -> None:
        self._connection = connection
        self._comparison = comparison
        self._file = file
        self._current: tuple[Table, Change] | None = None
        self._rows: list[RowChange] = []
        self._row_bytes = self._first_batch = 0
        self.batches: list[Batch] = []

    def add(self, table: Table, change: Change, old: Row | None, new: Row | None) -> None:
        is_full = self._row_bytes >= _BATCH_BYTES or len(self._rows) >= _BATCH_ROWS
        if is_full or self._current != (table, change):
            self.flush()
            if self._current != (table, change):
                self._current, self._first_batch = (table, change), len(self.batches)
        self._rows.append((old, new))
        self._row_bytes += estimate_row_bytes(old or ()) + estimate_row_bytes(new or ())

    def flush(self) -> None:
        if self._current is None or not self._rows:
            return
        table, change = self._current
        steps = self._comparison.steps_to_virtual_tables(table.name)
        # A rowid can be reused, and VACUUM renumbers the rows of a table without a primary key. And if a trigger
        # indexes only some rows, a merge of two writes could need an index entry that neither of them made.
        checks_whole_rows = any(step.is_conditional for step in steps) or (
            table.rowid in table.key and not steps and not table.is_virtual
        )
        # A changeset cannot carry a rowid that no column stands for.
        is_changeset = (
            table.is_plain and not checks_whole_rows and not (table.rowid and change is Change.INSERT)
        )
        newer_rowid = None
        if table.rowid and not (steps or table.is_virtual):
            sql = f"SELECT ifnull(max({quote_identifier(table.rowid)}), 0) FROM {OLD}.{table.quoted}"
            newer_rowid = select(self._connection, sql)[0][0]
        position = len(self.batches)
        if (
            change is Change.UPDATE
        ):  # `SET n = n - 1` on a unique column can be reversed only from its last row
            self._rows.reverse()
            position = self._first_batch
        data = self._encode_changeset(table) if is_changeset else msgspec.msgpack.encode(self._rows)
        batch = Batch(table, self._file.tell(), len(data), is_changeset, checks_whole_rows, newer_rowid)
        self.batches.insert(position, batch)
        self._file.write(data)
        self._rows, self._row_bytes = [], 0

    def _encode_changeset(self, table: Table) -> bytes:
        first = 1 if table.rowid else 0
        key = {table.columns.index(name) for name in table.key}
        positions = range(first, len(table.columns))
        builder = apsw.ChangesetBuilder()  # type: ignore[no-untyped-call]
        try:
            builder.schema(self._connection, OLD)
            for old, new in self._rows:
                if old is not None and new is not None:
                    changed = {*changed_positions(old, new)}
                    builder.add_update(
                        table.name,
                        False,
                        tuple(old[n] if n in changed or n in key else apsw.no_change for n in positions),
                        tuple(new[n] if n in changed else apsw.no_change for n in positions),
                    )
                elif old is not None:
                    builder.add_delete(table.name, False, old[first:])
                elif new is not None:
                    builder.add_insert(table.name, False, new[first:])
            return builder.output()
        finally:
            builder.close()
