"""Compares the rows of a table at two points in time."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raylite.protocol.errors import NotAllowed
from raylite.protocol.query import Value
from raylite.ui.table_sql import DatabaseOrPastState, describe_table, fetch_rows
from raylite.ui.values import format_value_for_grid

MAX_COMPARED_ROWS: Final = 50_000

_RowsByKey = dict[tuple[Value, ...], dict[str, Value]]


@dataclass(frozen=True)
class TableDifference:
    """The rows of a table that differ between two points in time.

    Attributes:
        columns: The names of the table's columns, at either time.
        rows: Each row starts with `deleted`, `added` or `changed`. A changed value reads `old → new`.
        is_partial: Whether only the first `MAX_COMPARED_ROWS` rows were compared.
    """

    columns: list[str]
    rows: list[list[Value]]
    is_partial: bool


def diff_table_versions(
    before: DatabaseOrPastState, after: DatabaseOrPastState, table: str
) -> TableDifference:
    """Return what has changed in a table. Rows are matched by rowid, or by primary key if they have no rowid."""
    (old_names, old) = _read_rows_by_primary_key(before, table)
    (new_names, new) = _read_rows_by_primary_key(after, table)
    names = [*dict.fromkeys((*new_names, *old_names))]
    is_old_cut = len(old) == MAX_COMPARED_ROWS
    is_new_cut = len(new) == MAX_COMPARED_ROWS
    # A row after the last common one may lie just beyond the part that was read from the other side.
    if is_new_cut:
        _drop_trailing_unmatched_rows(old, new)
    if is_old_cut:
        _drop_trailing_unmatched_rows(new, old)
    rows: list[list[Value]] = [
        ["deleted", *map(row.get, names)] for key, row in old.items() if key not in new
    ]
    rows += [["added", *map(row.get, names)] for key, row in new.items() if key not in old]
    rows += [
        ["changed", *(_format_old_and_new_value(row.get(name), new[key].get(name)) for name in names)]
        for key, row in old.items()
        if key in new and any(row.get(name) != new[key].get(name) for name in names)
    ]
    return TableDifference(names, rows, is_old_cut or is_new_cut)


def _read_rows_by_primary_key(source: DatabaseOrPastState, name: str) -> tuple[list[str], _RowsByKey]:
    table = describe_table(source, name)
    if not table.key_columns:
        raise NotAllowed(f"comparing {name!r}, whose rows have no key,", "Choose a different table.")
    names = [one.name for one in table.columns]
    split = len(table.key_columns)
    rows = fetch_rows(source, table.select_keys_and_values_sql(MAX_COMPARED_ROWS))
    return names, {tuple(row[:split]): dict(zip(names, row[split:], strict=True)) for row in rows}


def _drop_trailing_unmatched_rows(rows: _RowsByKey, other: _RowsByKey) -> None:
    while rows and next(reversed(rows)) not in other:
        rows.popitem()


def _format_old_and_new_value(old: Value, new: Value) -> Value:
    return new if old == new else f"{format_value_for_grid(old)} → {format_value_for_grid(new)}"
