"""Reads the foreign keys and unique keys of a table."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import groupby
from operator import itemgetter
from typing import Final

from raylite.protocol.query import Value
from raylite.ui.location import Condition, Location
from raylite.ui.table_sql import EXACT_OPERATOR, BoundSql, DatabaseOrPastState, fetch_rows
from raylite.ui.values import format_value_for_editing

# A REFERENCES clause can spell names in another case, and can omit the parent's primary key.
_FOREIGN_KEYS_SQL: Final = """SELECT f.id, coalesce(t.name, f."table"), f.on_delete, f."from", coalesce(
    (SELECT c.name FROM pragma_table_xinfo(t.name) AS c
    WHERE iif(f."to" IS NULL, c.pk = f.seq + 1, c.name = f."to" COLLATE NOCASE)), f."to")
FROM pragma_foreign_key_list(?) AS f
LEFT JOIN sqlite_schema AS t ON t.type = 'table' AND t.name = f."table" COLLATE NOCASE ORDER BY f.id DESC, f.seq"""
_UNIQUE_KEYS_SQL: Final = """SELECT i.name, c.name FROM pragma_index_list(?) AS i, pragma_index_info(i.name) AS c
WHERE i."unique" AND NOT i.partial AND i.origin != 'pk' ORDER BY i.name, c.seqno"""


@dataclass(frozen=True)
class ForeignKey:
    """A foreign key. `parent_columns` is incomplete if the key refers to a primary key that does not exist."""

    columns: tuple[str, ...]
    parent: str
    parent_columns: tuple[str, ...]
    on_delete: str

    def __str__(self) -> str:
        target = f"{self.parent}({', '.join(self.parent_columns)})" if self.parent_columns else self.parent
        return target if self.on_delete == "NO ACTION" else f"{target} ON DELETE {self.on_delete}"

    def parent_location(self, row: Mapping[str, Value], at: str = "") -> Location | None:
        """Return the location of the row that `row` refers to.

        Return None if the row refers to nothing, or if a filter cannot hold the key.
        """
        if len(self.columns) != len(self.parent_columns):
            return None
        conditions: list[Condition] = []
        for column, parent_column in zip(self.columns, self.parent_columns, strict=True):
            value = row.get(column)
            if value is None or (text := format_value_for_editing(value, is_text=False)) is None:
                return None
            conditions.append(Condition(parent_column, EXACT_OPERATOR, text))
        return Location("tables", self.parent, tuple(conditions), at)


def read_foreign_keys(source: DatabaseOrPastState, table: str) -> list[ForeignKey]:
    """Return the foreign keys of a table, in the order of their declaration."""
    found = fetch_rows(source, BoundSql(_FOREIGN_KEYS_SQL, (table,)))
    keys: list[ForeignKey] = []
    for (_, parent, on_delete), rows in groupby(found, itemgetter(0, 1, 2)):
        pairs = [row[3:] for row in rows]
        columns = tuple(str(column) for column, _ in pairs)
        targets = tuple(str(target) for _, target in pairs if target is not None)
        keys.append(ForeignKey(columns, str(parent), targets, str(on_delete)))
    return keys


def read_unique_keys(source: DatabaseOrPastState, table: str) -> list[tuple[str, ...]]:
    """Return the columns of each UNIQUE constraint or index, except for partial indexes and those on expressions."""
    found = fetch_rows(source, BoundSql(_UNIQUE_KEYS_SQL, (table,)))
    keys = ([column for _, column in rows] for _, rows in groupby(found, itemgetter(0)))
    return [*dict.fromkeys(tuple(map(str, key)) for key in keys if None not in key)]
