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
    ForeignKey,
    Table,
    column_list,
    fold,
    read_foreign_keys,
    read_table,
    select,
)
from raylite.actors.sqlite.apsw_types import Row
from raylite.protocol.sql.tokens import quote_identifier

_SAMPLE_ROWS: Final = 1000
_MAX_REMEMBERED_PARENTS: Final = 100_000

Execute = Callable[[str, Sequence[Any]], list[Row]]
"""Returns the rows of a statement on the write connection."""


class _Reference(NamedTuple):
    """A foreign key that is part of a row's identity. `positions` are those of its values in the row."""

    parent: Table
    condition: str
    positions: tuple[int, ...]


def describe_row(table: Table, row: Sequence[Any]) -> str:
    """Return a text such as "the row of 'users' with id = 2"."""
    key = zip(table.key, table.key_of(row), strict=True)
    return f"the row of {table.name!r} with " + ", ".join(
        f"{name} = {show_value(one)!r}" for name, one in key
    )


def read_distinct_columns(past: apsw.Connection, schema: str, table: Table) -> set[int]:
    """Return the positions of the columns besides the key that tell a table's rows apart, such as a name.

    Two states look alike after an UPDATE, and after a DELETE and an INSERT that reuses the key. But a new row would
    not have the old one's value in such a column.
    """
    sample = f"FROM {schema}.{table.quoted} LIMIT {_SAMPLE_ROWS}"
    is_distinct = "SELECT count(DISTINCT one) = count(*) FROM (SELECT {} AS one {})"
    return {
        position
        for position, name in enumerate(table.columns)
        if name not in (*table.key, table.rowid)
        and select(past, is_distinct.format(quote_identifier(name), sample))[0][0]
    }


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
        self._execute = execute
        self._past = past
        self._written = written
        self._permanent = _read_tables_with_permanent_keys((past, START), (past, END), (live, "main"))
        self._checked_parents: set[tuple[str, str, str, Row]] = set()
        self._foreign_keys = {schema: read_foreign_keys(past, schema) for schema in (START, END)}
        self.table = cache(self._read_table)
        self.references = cache(self._read_references)
        self._highest_unchanged = cache(self._find_highest_unchanged)
        self._distinct_columns = cache(partial(read_distinct_columns, past))
        self._selection = cache(lambda table: column_list(table.columns, "a."))

    def has_permanent_keys(self, table: str) -> bool:
        """Return whether SQLite has never given a key of this table to a second row."""
        return fold(table) in self._permanent

    def read_past(self, schema: str, table: Table, condition: str, values: Sequence[Any]) -> Row | None:
        """Return the first row of a past state that meets a condition."""
        return next(iter(self._past.execute(self._lookup(schema, table, condition), values).fetchall()), None)

    def read_live(self, table: Table, condition: str, values: Sequence[Any]) -> Row | None:
        """Return the first live row that meets a condition, in the columns that `table` had."""
        with contextlib.suppress(apsw.SQLError):  # a later change of the schema has removed one
            return next(iter(self._execute(self._lookup("main", table, condition), values)), None)
        return None

    def is_same(self, table: Table, past: Row, live: Row | None) -> bool:
        """Return whether the values of two rows allow them to be the same. The undo can give a row a new rowid."""
        if live is None:
            return False
        if self.has_permanent_keys(table.name):
            return table.key_of(past) == table.key_of(live)
        first = 1 if table.rowid else 0
        return not changed_positions(past[first:], live[first:])

    def find_doubtful_ancestor(self, schema: str, table: Table, row: Row) -> str:
        """Describe a row from which a past row takes its identity, and which may have been replaced. Else return ""."""
        if len(self._checked_parents) > _MAX_REMEMBERED_PARENTS:
            self._checked_parents.clear()
        waiting = [(table, row)]
        while waiting:
            table, row = waiting.pop()
            for parent, condition, positions in self.references(schema, table.name):
                values = tuple(row[n] for n in positions)
                if (checked := (schema, parent.name, condition, values)) in self._checked_parents:
                    continue
                self._checked_parents.add(checked)
                past = self.read_past(schema, parent, condition, values)
                if past is None or (live := self.read_live(parent, condition, values)) is None:
                    continue
                if self.is_same(parent, past, live):
                    waiting.append((parent, past))
                elif self._may_be_replaced(schema, parent, past, live):
                    return describe_row(parent, past)
        return ""

    def _may_be_replaced(self, schema: str, table: Table, past: Row, live: Row) -> bool:
        """Return whether SQLite can have reused a changed row's id, or nothing that told it apart is left."""
        if table.is_keyed_by_rowid and table.key_of(past)[0] > self._highest_unchanged(schema, table):
            return True
        return self._distinct_columns(schema, table) <= {*changed_positions(past, live)}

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
        if table is None or self.has_permanent_keys(name):
            return []
        columns = [*map(fold, table.columns)]

        def counts(key: ForeignKey) -> bool:
            own = {*map(fold, key.child_columns)}
            return (
                key.child == table.name
                and all(key.parent_columns)
                and not self.has_permanent_keys(key.parent)
                and own <= {*columns}
                and (table.is_keyed_by_rowid or not own.isdisjoint(map(fold, table.key)))
            )

        return [
            _Reference(
                parent,
                equal_to(key.parent_columns),
                tuple(columns.index(fold(one)) for one in key.child_columns),
            )
            for key in filter(counts, self._foreign_keys[schema])
            if (parent := self.table(schema, key.parent))
        ]

    def _find_highest_unchanged(self, schema: str, table: Table) -> float:
        """Return the highest rowid whose row is unchanged. While that row existed, SQLite reused no lower one."""
        if schema == START and fold(table.name) in self._written:  # the undo may have put that row back
            return -math.inf
        rows = f"SELECT {self._selection(table)} FROM {schema}.{table.quoted} AS a"
        with contextlib.closing(
            self._past.execute(f"{rows} ORDER BY {column_list(table.key)} DESC")
        ) as cursor:
            for row in cursor:
                if self.is_same(table, row, self.read_live(table, table.key_condition(), table.key_of(row))):
                    return int(table.key_of(row)[0])
        return -math.inf


def _read_tables_with_permanent_keys(*states: tuple[apsw.Connection, str]) -> set[str]:
    """Return the tables with AUTOINCREMENT whose counters have not gone back between these states.

    A restore or a rebuild can lower a counter, which later inserts raise again. Both change the schema's version.
    """
    if len({select(connection, f"PRAGMA {schema}.schema_version")[0] for connection, schema in states}) > 1:
        return set()
    counters: list[dict[str, int]] = []
    for connection, schema in states:
        if not select(connection, f"SELECT 1 FROM {schema}.sqlite_schema WHERE name = 'sqlite_sequence'"):
            return set()
        counters.append(
            dict(select(connection, f"SELECT name, CAST(seq AS INT) FROM {schema}.sqlite_sequence"))
        )
    connection, schema = states[0]
    tables = select(connection, f"SELECT name FROM {schema}.sqlite_schema WHERE type = 'table'")
    return {
        fold(name)
        for (name,) in tables
        if name in counters[-1] and (values := [one.get(name) or 0 for one in counters]) == sorted(values)
    }
