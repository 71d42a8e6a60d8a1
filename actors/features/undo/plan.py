"""Turns the difference between two past states into the writes that undo it. The write connection is not involved."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Generator, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

import apsw
import msgspec

from raylite.actors.features.undo.compare import Change, Comparison, changed_positions, open_states
from raylite.actors.features.undo.identity import keeps_most, read_distinct_columns
from raylite.actors.features.undo.indexes import read_reversal
from raylite.actors.features.undo.schema import (
    Definition,
    Table,
    TableKind,
    fold,
    read_options,
    table_kind,
)
from raylite.actors.features.undo.triggers import Trigger, parse_trigger
from raylite.actors.sqlite.apsw_types import Row
from raylite.actors.sqlite.result_limits import estimate_row_bytes
from raylite.protocol.errors import UndoConflict
from raylite.protocol.features.undo import Difference, TableDifference
from raylite.runtime.platform import operations
from raylite.runtime.platform.transfer_files import translate_temp_file_os_errors

_BATCH_BYTES: Final = 1 << 20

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
    """The place in a `RowFile` of some changes of one kind to one table."""

    table: Table
    change: Change
    offset: int
    size_bytes: int


class RowFile:
    """A scratch file of changed rows, in batches."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.batches: list[Batch] = []

    @contextlib.contextmanager
    def writing(self) -> Generator[Callable[[Table, Change, Row | None, Row | None], None]]:
        """Replace the file's content. The block gets a function that adds a row."""
        self.batches = []
        rows: list[RowChange] = []
        current: tuple[Table, Change] | None = None
        row_bytes = 0

        def flush(file: BinaryIO) -> None:
            nonlocal row_bytes
            if current is not None:
                data = msgspec.msgpack.encode(rows)
                self.batches.append(Batch(*current, file.tell(), len(data)))
                file.write(data)
            rows.clear()
            row_bytes = 0

        def add(table: Table, change: Change, old: Row | None, new: Row | None) -> None:
            nonlocal current, row_bytes
            if row_bytes >= _BATCH_BYTES or current != (table, change):
                flush(file)
                current = table, change
            rows.append((old, new))
            row_bytes += estimate_row_bytes(old or ()) + estimate_row_bytes(new or ())

        with translate_temp_file_os_errors(self.path), self.path.open("wb") as file:
            yield add
            flush(file)

    def read(self, table: Table, change: Change) -> Iterator[list[RowChange]]:
        """Yield the batches of one kind of change to a table."""
        with translate_temp_file_os_errors(self.path), self.path.open("rb") as file:
            for batch in self.batches:
                if batch.change is change and batch.table.name == table.name:
                    file.seek(batch.offset)
                    yield msgspec.msgpack.decode(file.read(batch.size_bytes))


@dataclass
class UndoPlan:
    """The writes that undo some changes. Sets have folded names.

    Attributes:
        states: The states before and after the changes.
        rows: The rows to write.
        changes: Their effect.
        schema: The schema for which they were made.
        excluded: The tables to leave as they are.
        excluded_later: Those of them that neither state has, as the caller named them.
        replaced: The tables in which a row that seems updated may have been deleted, and its key given to another.
        copied: The tables from which triggers fill a virtual table that cannot be compared with them.
        with_fixed_rowids: The tables to whose hidden rowids another table may refer.
        index_triggers: The trigger statements that maintain the full-text indexes which store no text.
        changed_indexes: Those of these indexes whose changes the undo must reverse.
        reversals: For some of them, the result of `read_reversal`.
    """

    states: PastStates
    rows: RowFile
    changes: Difference
    schema: dict[tuple[str, str], Definition]
    excluded: set[str]
    excluded_later: list[str] = field(default_factory=list)
    replaced: set[str] = field(default_factory=set)
    copied: set[str] = field(default_factory=set)
    with_fixed_rowids: set[str] = field(default_factory=set)
    index_triggers: list[Trigger] = field(default_factory=list)
    changed_indexes: set[str] = field(default_factory=set)
    reversals: dict[str, int] = field(default_factory=dict)

    @property
    def tables(self) -> dict[str, Table]:
        """The tables to write."""
        return {fold(one.table.name): one.table for one in self.rows.batches}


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


def plan_undo(
    states: PastStates, is_one_commit: bool, exclude: Collection[str], sample_rows: int, path: Path
) -> UndoPlan:
    """Write the changes that lead from the end back to the start into the file `path`. Blocks.

    Raises:
        UndoConflict: The schema differs, or a table that differs cannot be handled.
    """
    with open_states(states.end_file, states.start_file, states.poll) as connection:
        comparison = Comparison(connection, sample_rows)
        excluded = {*map(fold, exclude)} - {""}
        _check_schemas_match(comparison, excluded)
        rows = RowFile(path)
        tables: list[TableDifference] = []
        indexes: list[Definition] = []
        updated_columns: dict[str, set[int]] = {}

        def note(table: Table, change: Change, old: Row | None, new: Row | None) -> None:
            add(table, change, old, new)
            if old and new:
                updated_columns.setdefault(fold(table.name), set()).update(changed_positions(old, new))

        with rows.writing() as add:
            for one in _tracked(states, [one for one in comparison.tables if fold(one.name) not in excluded]):
                try:
                    found = comparison.compare_table(one.name, note)
                except UnicodeDecodeError:
                    reason = f"a changed row of {one.name!r} has text that is not valid UTF-8"
                    raise UndoConflict(reason, one.name) from None
                if found and not found.key:
                    reason = f"{one.name!r} has no primary key, and its columns hide the rowid"
                    raise UndoConflict(reason, one.name)
                if found:
                    tables.append(found)
                elif comparison.has_index_changed(one):
                    indexes.append(one)
        changes = Difference(states.end, states.start, tables=tuple(tables))
        plan = UndoPlan(states, rows, changes, comparison.old_schema, excluded)
        plan.excluded_later = _find_unknown_tables(comparison, exclude)
        written = plan.tables
        plan.replaced = {
            name
            for name, positions in updated_columns.items()
            if not (is_one_commit and keeps_most(read_distinct_columns(connection, written[name]), positions))
        }
        triggers = [
            (fold(one.table), parse_trigger(one.sql)) for one in plan.schema.values() if one.kind == "trigger"
        ]
        _plan_copies(plan, triggers)
        _plan_indexes(plan, connection, triggers, indexes)
        return plan


def _tracked(states: PastStates, tables: Collection[Definition]) -> Iterator[Definition]:
    with operations.track(states.database_id, "comparing", len(tables), "tables") as advance:
        for one in tables:
            states.poll()
            yield one
            advance(1)


def _find_unknown_tables(comparison: Comparison, exclude: Collection[str]) -> list[str]:
    known = {fold(one.table) for one in (comparison.old_schema | comparison.new_schema).values()}
    return [name for name in exclude if not name or fold(name) not in known]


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


def _tables_of_kind(plan: UndoPlan, kind: TableKind) -> dict[str, Definition]:
    tables = (one for one in plan.schema.values() if one.kind == "table")
    return {fold(one.name): one for one in tables if table_kind(one.sql) is kind}


def _sources(triggers: Collection[tuple[str, Trigger]], target: str) -> set[str]:
    """Return the tables whose triggers write a table."""
    return {table for table, trigger in triggers if trigger.keeping({target}).steps}


def _plan_copies(plan: UndoPlan, triggers: Collection[tuple[str, Trigger]]) -> None:
    """Find the rows that must stay in step with a copy in another table, by their values or by their rowids."""
    written = plan.tables
    indexes = _tables_of_kind(plan, TableKind.INDEX)
    checked = {name for name, one in indexes.items() if read_options(one.sql)["content"]}
    for name in indexes.keys() - checked - plan.excluded:
        plan.copied |= _sources(triggers, name)
    for table, trigger in triggers:
        for step in trigger.steps:
            if step.names_rowid and step.target not in checked:
                plan.with_fixed_rowids |= {table, step.target}
    for name, one in _tables_of_kind(plan, TableKind.VIRTUAL).items():
        sources = _sources(triggers, name)
        plan.copied |= sources
        if name in written and not sources:  # only the application knows what its rowids stand for
            plan.with_fixed_rowids |= {*written}
        if name in written and sources & plan.excluded:
            reason = f"triggers fill {one.name!r} from {min(sources & plan.excluded)!r}, which is left out"
            raise UndoConflict(reason, one.name, "Leave both tables out of the undo, or neither.")


def _plan_indexes(
    plan: UndoPlan,
    connection: apsw.Connection,
    triggers: Collection[tuple[str, Trigger]],
    changed: Collection[Definition],
) -> None:
    """Choose the trigger statements that maintain the full-text indexes which store no text."""
    written = plan.tables
    indexes = _tables_of_kind(plan, TableKind.INDEX).keys() - plan.excluded
    plan.index_triggers = [
        kept for table, trigger in triggers if table in written and (kept := trigger.keeping(indexes)).steps
    ]
    for index in changed:
        if (name := fold(index.name)) not in indexes:
            reason = f"the virtual table {index.name!r} has changed, and its kind is not supported"
            raise UndoConflict(reason, index.name)
        sources = _sources(triggers, name)
        if not sources.isdisjoint(written):
            plan.changes = msgspec.structs.replace(plan.changes, indexes=(*plan.changes.indexes, index.name))
        elif sources & plan.excluded:
            continue
        plan.changed_indexes.add(name)
        if not read_options(index.sql)["content"]:  # its check needs this, and no write waits yet
            plan.reversals[name] = read_reversal(connection, index)
