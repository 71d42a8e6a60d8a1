"""Compares the files of two states of a database, row by row, in bounded memory.

The session extension has a comparison too, but it keeps every changed row in memory. It also skips rows with NULL in
their key, and misses a change that a column's collation hides.
"""

from __future__ import annotations

import contextlib
import enum
import math
from collections.abc import Callable, Generator, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import apsw

from raylite.actors.features.undo.schema import (
    NEW,
    OLD,
    Definition,
    Table,
    TableKind,
    column_list,
    fold,
    join_balanced,
    read_schema,
    read_shadow_tables,
    read_table,
    select,
    table_kind,
)
from raylite.actors.sqlite.apsw_types import Row
from raylite.actors.sqlite.connection import immutable_uri_and_flags, load_regexp_extension
from raylite.actors.sqlite.errors import translate_error
from raylite.protocol.errors import Error, NotAllowed
from raylite.protocol.features.undo import RowDifference, SchemaDifference, ShownValue, TableDifference
from raylite.protocol.query import Value
from raylite.protocol.sql.tokens import quote_identifier

_VM_STEPS_PER_POLL: Final = 100_000
_SHOWN_VALUE_CHARACTERS: Final = 200
_SHOWN_SQL_CHARACTERS: Final = 4000
_SAMPLE_CHARACTERS: Final = 1 << 20
"""The size of all tables' samples, beyond which rows are only counted."""


class Change(enum.Enum):
    """What happens to a row. In this order, a row frees its unique values before another one takes them."""

    DELETE = enum.auto()
    UPDATE = enum.auto()
    INSERT = enum.auto()


class TablePair(NamedTuple):
    """A table in the two states. Either is None if the table does not exist then."""

    old: Table | None
    new: Table | None

    @property
    def columns(self) -> tuple[str, ...]:
        """The columns to compare, which both states have."""
        tables = [one for one in self if one is not None]
        return tuple(name for name in tables[-1].columns if name in tables[0].columns)


RowSink = Callable[[Table, Change, Row | None, Row | None], None]
"""Receives a changed row's values in the old and the new state."""


@contextlib.contextmanager
def connect_to_states(old: Path, new: Path, poll: Callable[[], None]) -> Generator[apsw.Connection]:
    """Open two files that never change, as the schemas `OLD` and `NEW`. `poll` raises to stop a statement."""

    def should_stop() -> bool:
        poll()
        return False

    with contextlib.closing(apsw.Connection(*immutable_uri_and_flags(old))) as connection:
        load_regexp_extension(connection)
        select(connection, f"ATTACH ? AS {NEW}", immutable_uri_and_flags(new)[0])
        connection.set_progress_handler(should_stop, _VM_STEPS_PER_POLL)
        yield connection


@contextlib.contextmanager
def open_states(old: Path, new: Path, poll: Callable[[], None]) -> Generator[apsw.Connection]:
    """Like `connect_to_states`, for a block that uses no other connection. It raises raylite's errors."""
    try:
        with connect_to_states(old, new, poll) as connection:
            yield connection
    except UnicodeDecodeError:
        raise NotAllowed(
            "comparing a schema whose names are not valid UTF-8", "Export both states."
        ) from None
    except (apsw.Error, MemoryError) as error:
        if isinstance(error.__context__, Error):
            raise error.__context__ from None
        raise translate_error(error, str(old)) from error


class Comparison:
    """Finds the changes that lead from the schema `OLD` of a connection to the schema `NEW`.

    Attributes:
        old_schema, new_schema: The users' objects in each state.
        tables: The definition of each table of either state.
    """

    def __init__(self, connection: apsw.Connection, sample_rows: int) -> None:
        self._connection = connection
        self._sample_rows = sample_rows
        self._sample_characters_left = _SAMPLE_CHARACTERS
        self.old_schema = read_schema(connection, OLD)
        self.new_schema = read_schema(connection, NEW)
        both = self.old_schema | self.new_schema
        self.tables = sorted(one for one in both.values() if one.kind == "table")
        self._shadows = read_shadow_tables(connection, NEW)

    def compare_schemas(self) -> tuple[SchemaDifference, ...]:
        """Return the objects whose definitions differ."""

        def shown(one: Definition | None) -> str | None:
            return None if one is None else _cut(one.sql, _SHOWN_SQL_CHARACTERS)

        return tuple(
            SchemaDifference(*key, shown(old), shown(new))
            for key in sorted(self.old_schema | self.new_schema)
            if (old := self.old_schema.get(key)) != (new := self.new_schema.get(key))
        )

    def has_index_changed(self, definition: Definition) -> bool:
        """Return whether the storage differs of a virtual table that has no rows to compare."""
        key = definition.kind, definition.name
        if table_kind(definition.sql) not in (TableKind.INDEX, TableKind.UNSUPPORTED):
            return False
        if self.old_schema.get(key) != self.new_schema.get(key):
            return False  # the schema's difference has it
        for name in self._shadows.get(fold(definition.name), ()):
            pair = TablePair(*(read_table(self._connection, schema, name, "") for schema in (OLD, NEW)))
            for change in Change:
                if (rows := _changed_rows_sql(pair, change)) and select(
                    self._connection, f"SELECT 1 {rows} LIMIT 1"
                ):
                    return True
        return False

    def compare_table(self, name: str, sink: RowSink | None = None) -> TableDifference | None:
        """Count and sample a table's changed rows, and pass all of them to `sink`. Return None if there are none.

        With `sink`, a new rowid alone changes a row, and text that is not valid UTF-8 raises `UnicodeDecodeError`.
        """
        pair = self._read_pair(name)
        if (table := pair.new or pair.old) is None:
            return None
        counts: dict[Change, int] = {}
        sample: list[RowDifference] = []
        for change in Change:
            counts[change] = 0
            if not (rows_sql := _changed_rows_sql(pair, change, compares_rowids=sink is not None)):
                continue
            is_complete = bool(table.key)
            try:
                for old, new in self._read_changed_rows(pair, change, rows_sql) if table.key else ():
                    if counts[change] < self._sample_rows and self._sample_characters_left > 0:
                        sample.append(self._show_row(pair.columns, old, new))
                    elif sink is None:
                        is_complete = False
                        break
                    if sink is not None:
                        sink(table, change, old, new)
                    counts[change] += 1
            except UnicodeDecodeError:
                if sink is not None:
                    raise
                is_complete = False
            if not is_complete:
                counts[change] = select(self._connection, f"SELECT count(*) {rows_sql}")[0][0]
        if not any(counts.values()):
            return None
        inserted, updated, deleted = counts[Change.INSERT], counts[Change.UPDATE], counts[Change.DELETE]
        key = table.key if {*table.key} <= {*pair.columns} else ()
        return TableDifference(name, inserted, updated, deleted, pair.columns, key, tuple(sample))

    def _read_pair(self, name: str) -> TablePair:
        def read(by_rowid: bool) -> TablePair:
            return TablePair(
                *(
                    read_table(self._connection, schema, name, found.sql, by_rowid=by_rowid)
                    if found and table_kind(found.sql) in (TableKind.ORDINARY, TableKind.VIRTUAL)
                    else None
                    for schema, found in (
                        (OLD, self.old_schema.get(("table", name))),
                        (NEW, self.new_schema.get(("table", name))),
                    )
                )
            )

        pair = read(by_rowid=False)
        # A key with NULL identifies no row.
        has_null = any(self._has_null_key(schema, one) for schema, one in zip((OLD, NEW), pair, strict=True))
        return read(by_rowid=True) if has_null else pair

    def _has_null_key(self, schema: str, table: Table | None) -> bool:
        if table is None or not table.rowid or table.rowid in table.key:
            return False
        has_null = " OR ".join(f"{quote_identifier(name)} IS NULL" for name in table.key)
        return bool(
            select(self._connection, f"SELECT 1 FROM {schema}.{table.quoted} WHERE {has_null} LIMIT 1")
        )

    def _read_changed_rows(
        self, pair: TablePair, change: Change, rows_sql: str
    ) -> Iterator[tuple[Row | None, Row | None]]:
        """Yield the old and new values. They take separate statements, because a result has at most 2,000 columns."""
        table = pair.new if change is Change.INSERT else pair.old
        assert table is not None, "the table has changed rows"
        columns = column_list(pair.columns, "a.") or "NULL"
        if change is not Change.UPDATE:
            for row in self._connection.execute(f"SELECT {columns} {rows_sql}"):
                yield (None, row) if change is Change.INSERT else (row, None)
            return
        lookup = f"SELECT {columns} FROM {NEW}.{table.quoted} AS a WHERE {table.key_condition()}"
        positions = [pair.columns.index(name) for name in table.key]
        for row in self._connection.execute(f"SELECT {columns} {rows_sql}"):
            yield row, self._connection.execute(lookup, [row[n] for n in positions]).fetchall()[0]

    def _show_row(self, columns: Sequence[str], old: Row | None, new: Row | None) -> RowDifference:
        before, after = (None if row is None else tuple(map(show_value, row)) for row in (old, new))
        changed = tuple(columns[n] for n in changed_positions(old, new)) if old and new else ()
        self._sample_characters_left -= len(repr((before, after, changed)))
        return RowDifference(before, after, changed)


def _changed_rows_sql(pair: TablePair, change: Change, *, compares_rowids: bool = False) -> str:
    """Return the FROM and WHERE clauses that select the rows with this change as `a`, or "" if there can be none."""
    own, other = (NEW, OLD) if change is Change.INSERT else (OLD, NEW)
    table, other_table = pair[::-1] if change is Change.INSERT else pair
    if table is None:
        return ""
    source = f"FROM {own}.{table.quoted} AS a"
    if other_table is None or (table.key, table.key_collations) != (
        other_table.key,
        other_table.key_collations,
    ):
        return "" if change is Change.UPDATE else source

    def differs(name: str) -> str:
        column = quote_identifier(name)
        types = f" OR typeof(a.{column}) != typeof(b.{column})" if name in table.untyped else ""
        return f"(a.{column} IS NOT b.{column} COLLATE BINARY{types})"

    other_source = f"{other}.{table.quoted}"
    if not table.key:  # only whole rows can be compared
        values = ", ".join(f"{quote_identifier(name)} COLLATE BINARY" for name in pair.columns)
        difference = " EXCEPT ".join(
            f"SELECT {values}, count(*) FROM {schema}.{table.quoted} GROUP BY {values}"
            for schema in (own, other)
        )
        return "" if change is Change.UPDATE else f"FROM ({difference})"
    matches = table.key_condition([f"a.{quote_identifier(name)}" for name in table.key], "b.")
    matches += f" AND NOT {join_balanced('OR', [*map(differs, table.key)])}"
    if change is not Change.UPDATE:
        return f"{source} WHERE NOT EXISTS (SELECT 1 FROM {other_source} AS b WHERE {matches})"
    ignored = table.key if compares_rowids else (*table.key, table.rowid)
    others = [differs(name) for name in pair.columns if name not in ignored]
    return (
        f"{source} CROSS JOIN {other_source} AS b ON {matches} WHERE {join_balanced('OR', others)}"
        if others
        else ""
    )


def changed_positions(old: Sequence[Any], new: Sequence[Any]) -> list[int]:
    """Return the positions at which two rows differ in value or type."""
    return [n for n, (a, b) in enumerate(zip(old, new, strict=True)) if type(a) is not type(b) or a != b]


def show_value(value: Value) -> ShownValue:
    """Return a short form of a value that JSON can carry."""
    if isinstance(value, bytes):
        return _cut(apsw.format_sql_value(value[:_SHOWN_VALUE_CHARACTERS]), _SHOWN_VALUE_CHARACTERS)
    if isinstance(value, float) and math.isinf(value):
        return apsw.format_sql_value(value)
    return _cut(value, _SHOWN_VALUE_CHARACTERS) if isinstance(value, str) else value


def _cut(text: str, characters: int) -> str:
    return text if len(text) <= characters else f"{text[:characters]}…"
