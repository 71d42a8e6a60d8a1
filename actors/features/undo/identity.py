"""Decides whether a row of the live database is still the row that a past state had under the same key.

A key shows that only with AUTOINCREMENT. Any other key can pass to a new row: SQLite reuses the highest rowids, and
applications reuse names. Such a row counts as the same while all its values are. Even then, a row that has little
besides a reference, such as a membership, can be a new row's twin, so its parents must be the same too.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Collection, Sequence
from functools import cache, partial
from typing import Any, Final, NamedTuple

import apsw

from raylite.actors.features.undo.compare import changed_positions, show_value
from raylite.actors.features.undo.schema import (
    END,
    START,
    Table,
    column_list,
    fold,
    read_foreign_keys,
    read_table,
    select,
)
from raylite.actors.sqlite.apsw_types import Row
from raylite.protocol.errors import UndoConflict
from raylite.protocol.sql.tokens import quote_identifier

FORK_ADVICE: Final = "Fork the earlier state, and copy its rows."
_SAMPLE_ROWS: Final = 1000
_MAX_REMEMBERED_PARENTS: Final = 100_000

Execute = Callable[[str, Sequence[Any]], list[Row]]
"""Returns the rows of a statement on the write connection."""


class _Reference(NamedTuple):
    """A foreign key that is part of a row's identity, with the positions of its values in the row and the parent."""

    parent: Table
    condition: str
    positions: tuple[int, ...]
    parent_positions: frozenset[int]


def describe_row(table: Table, row: Sequence[Any]) -> str:
    """Return a text such as "the row of 'users' with id = 2"."""
    key = zip(table.key, table.key_of(row), strict=True)
    return f"the row of {table.name!r} with " + ", ".join(
        f"{name} = {show_value(one)!r}" for name, one in key
    )


def read_distinct_columns(past: apsw.Connection, table: Table) -> set[int]:
    """Return the positions of the columns besides the key that tell a table's rows apart in both past states.

    Two states look alike after an UPDATE, and after a DELETE and an INSERT that reuses the key. But a new row would
    not have the old one's value in such a column, for example a name.
    """

    def is_distinct(schema: str, name: str) -> bool:
        sample = (
            f"SELECT a.{quote_identifier(name)} AS one FROM {schema}.{table.quoted} AS a LIMIT {_SAMPLE_ROWS}"
        )
        try:
            return bool(select(past, f"SELECT count(DISTINCT one) = max(2, count(*)) FROM ({sample})")[0][0])
        except apsw.SQLError:  # the mistake has altered an excluded table
            return False

    return {
        position
        for position, name in enumerate(table.columns)
        if name not in (*table.key, table.rowid) and is_distinct(START, name) and is_distinct(END, name)
    }


def keeps_most(distinct: set[int], changed: set[int]) -> bool:
    """Return whether most of a table's distinct columns are unchanged. One alone, such as a position, can be reused."""
    return len(distinct - changed) > len(distinct & changed)


def equal_to(columns: Sequence[str]) -> str:
    """Return a condition with one parameter for each column."""
    return " AND ".join(f"{quote_identifier(one)} = ?" for one in columns)


class Identities:
    """Compares rows of the live database with those of the schemas `START` and `END`.

    Create it before the undo writes. Compare with `END` before the writes, and with `START` after them.

    Args:
        live: The write connection.
        execute: Runs a repeated statement on it.
        past: The connection of the past states.
        written: The folded names of the tables that the undo writes.
    """

    def __init__(
        self, live: apsw.Connection, execute: Execute, past: apsw.Connection, written: Collection[str]
    ) -> None:
        self._live = live
        self._execute = execute
        self._past = past
        self._written = written
        states = (past, START), (past, END), (live, "main")
        self._counted = _read_tables_with_rising_counters(*states)
        # A counter can also go back and rise again. A restore, a rebuild and a write of `sqlite_sequence` can cause
        # that, and each changes the schema's version.
        self._versions = [select(one, f"PRAGMA {schema}.schema_version")[0][0] for one, schema in states]
        self._checked_parents: set[tuple[str, str, str, Row]] = set()
        self._foreign_keys = {schema: read_foreign_keys(past, schema) for schema in (START, END)}
        self.table = cache(self._read_table)
        self.references = cache(self._read_references)
        self._highest_unchanged = cache(self._find_highest_unchanged)
        self._distinct_columns = cache(partial(read_distinct_columns, past))
        self._selection = cache(lambda table: column_list(table.columns, "a."))
        self._live_selection = cache(self._select_remaining_columns)

    def has_counter(self, table: str) -> bool:
        """Return whether a table has AUTOINCREMENT, and no state has a lower counter than an earlier one."""
        return fold(table) in self._counted

    def has_permanent_keys(self, table: str, *, within_mistake: bool = False) -> bool:
        """Return whether SQLite cannot have given a key of this table to a second row."""
        return self.has_counter(table) and len({*self._versions[: 2 if within_mistake else 3]}) == 1

    def describe_doubt(self, table: str) -> str:
        """Return why a changed row of a table may not be the same row."""
        doubt = "may be another row with the same key"
        if self.has_counter(table) and not self.has_permanent_keys(table):
            return f"{doubt}, because a restore or a change of the schema can reset AUTOINCREMENT"
        return doubt

    def read_past(self, schema: str, table: Table, condition: str, values: Sequence[Any]) -> Row | None:
        """Return the first row of a past state that meets a condition."""
        return next(iter(self._past.execute(self._lookup(schema, table, condition), values).fetchall()), None)

    def count_past(self, schema: str, table: Table, condition: str, values: Sequence[Any]) -> int:
        """Return the number of rows of a past state that meet a condition."""
        sql = f"SELECT count(*) FROM {schema}.{table.quoted} WHERE {condition}"
        return int(select(self._past, sql, *values)[0][0])

    def read_live(self, table: Table, condition: str, values: Sequence[Any]) -> Row | None:
        """Return the first live row that meets a condition. A column that `table` has lost since reads as NULL."""
        sql = f"SELECT {self._live_selection(table)} FROM main.{table.quoted} AS a WHERE {condition} LIMIT 1"
        try:
            return next(iter(self._execute(sql, values)), None)
        except apsw.SQLError:
            reason = (
                f"the schema has changed since: the table {table.name!r} or its key was renamed or dropped"
            )
            raise UndoConflict(reason, table.name, FORK_ADVICE) from None

    def is_same(self, table: Table, past: Row, live: Row | None) -> bool:
        """Return whether the values of two rows allow them to be the same. The undo can give a row a new rowid."""
        if live is None:
            return False
        changed = {*changed_positions(past, live)} - ({0} if table.rowid else set())
        if not (changed and self.has_counter(table.name) and table.key_of(past) == table.key_of(live)):
            return not changed
        return self.has_permanent_keys(table.name) or keeps_most(self._distinct_columns(table), changed)

    def find_doubtful_ancestor(self, schema: str, table: Table, row: Row) -> tuple[Table, Row] | None:
        """Return a row from which a past row takes its identity, and which may have been replaced."""
        if len(self._checked_parents) > _MAX_REMEMBERED_PARENTS:
            self._checked_parents.clear()
        waiting = [(table, row)]
        while waiting:
            table, row = waiting.pop()
            for reference in self.references(schema, table.name):
                parent, condition, positions, _ = reference
                values = tuple(row[n] for n in positions)
                if (checked := (schema, parent.name, condition, values)) in self._checked_parents:
                    continue
                self._checked_parents.add(checked)
                past = self.read_past(schema, parent, condition, values)
                if past is None or (live := self.read_live(parent, condition, values)) is None:
                    continue
                if self.is_same(parent, past, live):
                    waiting.append((parent, past))
                elif self._may_be_replaced(schema, reference, past, live):
                    return parent, past
        return None

    def _may_be_replaced(self, schema: str, reference: _Reference, past: Row, live: Row) -> bool:
        """Return whether a changed parent has another key or one that SQLite can have reused, or other values."""
        table = reference.parent
        key = table.key_of(past)
        if key != table.key_of(live) or (
            table.is_keyed_by_rowid and key[0] > self._highest_unchanged(schema, table)
        ):
            return True
        distinct = self._distinct_columns(table) - reference.parent_positions
        return not keeps_most(distinct, {*changed_positions(past, live)})

    def _select_remaining_columns(self, table: Table) -> str:
        sql = "SELECT name FROM temp.pragma_table_xinfo(?, 'main')"
        remaining = {table.rowid, *(fold(name) for (name,) in select(self._live, sql, table.name))}
        return ", ".join(
            f"a.{quote_identifier(one)}" if fold(one) in remaining or one in table.key else "NULL"
            for one in table.columns
        )

    def _lookup(self, schema: str, table: Table, condition: str) -> str:
        return f"SELECT {self._selection(table)} FROM {schema}.{table.quoted} AS a WHERE {condition} LIMIT 1"

    def _read_table(self, schema: str, name: str) -> Table | None:
        sql = f"SELECT name, sql FROM {schema}.sqlite_schema WHERE type = 'table' AND name = ? COLLATE NOCASE"
        return next((read_table(self._past, schema, *one) for one in select(self._past, sql, name)), None)

    def _read_references(self, schema: str, name: str) -> list[_Reference]:
        """Return the foreign keys on which the identity of a table's rows depends.

        A row has an identity of its own with AUTOINCREMENT, or with a key that the application chose for it alone.
        """
        table = self.table(schema, name)
        if table is None or self.has_counter(name):
            return []
        columns = [*map(fold, table.columns)]

        found = []
        for key in self._foreign_keys[schema]:
            own, others = [*map(fold, key.child_columns)], [*map(fold, key.parent_columns)]
            parent = self.table(schema, key.parent) if key.child == table.name and all(others) else None
            if parent is None or not {*own} <= {*columns}:
                continue
            if self.has_permanent_keys(parent.name) and others == [*map(fold, parent.key)]:
                continue
            if table.is_keyed_by_rowid or not {*own}.isdisjoint(map(fold, table.key)):
                in_parent = frozenset(n for n, one in enumerate(parent.columns) if fold(one) in others)
                found.append(
                    _Reference(parent, equal_to(key.parent_columns), (*map(columns.index, own),), in_parent)
                )
        return found

    def _find_highest_unchanged(self, schema: str, table: Table) -> float:
        """Return the highest rowid whose row is unchanged. While that row existed, SQLite reused no lower one."""
        if schema == START and fold(table.name) in self._written:  # the undo may have put that row back
            return -math.inf
        order = f"ORDER BY {column_list(table.key)} DESC LIMIT {_SAMPLE_ROWS}"
        sql = f"SELECT {self._selection(table)} FROM {schema}.{table.quoted} AS a {order}"
        with contextlib.closing(self._past.execute(sql)) as cursor:
            for row in cursor:
                live = self.read_live(table, table.key_condition(), table.key_of(row))
                if self.is_same(table, row, live):
                    return int(table.key_of(row)[0])
        return -math.inf


def _read_tables_with_rising_counters(*states: tuple[apsw.Connection, str]) -> set[str]:
    """Return the tables with AUTOINCREMENT whose counter is in no state lower than in the one before."""
    counters: list[dict[str, int]] = []
    for connection, schema in states:
        if not select(connection, f"SELECT 1 FROM {schema}.sqlite_schema WHERE name = 'sqlite_sequence'"):
            return set()
        sql = f"SELECT CAST(name AS TEXT), CAST(seq AS INT) FROM {schema}.sqlite_sequence WHERE name NOT NULL"
        counters.append(dict(select(connection, sql)))
    return {
        fold(name)
        for name in counters[-1]
        if (values := [one.get(name) or 0 for one in counters]) == sorted(values)
    }
