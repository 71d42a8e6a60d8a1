"""Prints the difference between two states of a database."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from rich.console import Console
from rich.text import Text

from raylite.cli.printing.escaping import escape_control_characters
from raylite.client.features.undo.wording import (
    describe_counts,
    describe_omitted_rows,
    describe_schema_change,
)
from raylite.protocol.features.undo import Difference, RowDifference, ShownValue, TableDifference

_STYLES_BY_SIGN: Final = {"  -": "red", "  +": "green", "  ~": "yellow"}


def print_difference(difference: Difference, console: Console) -> None:
    """Print a line for each changed object, followed by its definitions or a sample of its rows."""
    for line in _lines(difference):
        style = _STYLES_BY_SIGN.get(line[:3], "" if line.startswith(" ") else "bold")
        console.print(Text(escape_control_characters(line), style), soft_wrap=True)


def _lines(difference: Difference) -> Iterator[str]:
    if not difference:
        yield "No differences."
    for change in difference.schema:
        yield describe_schema_change(change)
        for sign, sql in (("-", change.before), ("+", change.after)):
            if sql is not None:
                yield f"  {sign} {' '.join(sql.split())}"
    for table in difference.tables:
        yield f"{table.table}: {describe_counts(table)}"
        yield from (f"  {_describe_row(table, row)}" for row in table.rows)
        if omitted := describe_omitted_rows(table):
            yield f"  {omitted}"
    for name in difference.indexes:
        yield f"{name}: index changed"


def _describe_row(table: TableDifference, row: RowDifference) -> str:
    before, after = (
        dict(zip(table.columns, map(_format, one or ()), strict=False)) for one in (row.before, row.after)
    )
    if row.change != "updated":
        return ("- " if before else "+ ") + ", ".join(
            f"{name}={value}" for name, value in (before or after).items()
        )
    key = ", ".join(f"{name}={before[name]}" for name in table.key)
    return f"~ {key}: " + ", ".join(f"{name}={before[name]} -> {after[name]}" for name in row.changed)


def _format(value: ShownValue) -> str:
    return "NULL" if value is None else repr(value)
