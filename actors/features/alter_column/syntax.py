"""Parse ALTER COLUMN, and edit the text of CREATE TABLE."""

from __future__ import annotations

from typing import NamedTuple

from raylite.protocol.sql.reader import TokenReader, UnexpectedToken
from raylite.protocol.sql.tokens import find_statement_end_offset, unquote_token


class ColumnChange(NamedTuple):
    """A parsed ALTER COLUMN.

    Attributes:
        column: The column's new name.
        definition: The column's new definition, including its name.
        stock_sql: An ALTER TABLE that SQLite knows, and that needs the same table, column and rights. It renames the
            column if necessary.
    """

    table: str
    column: str
    definition: str
    stock_sql: str


def parse_column_change(sql: str) -> ColumnChange | None:
    """Return None for any other statement, including a malformed one, whose error SQLite then reports."""
    reader = TokenReader(sql)
    try:
        reader.expect("ALTER", "TABLE")
        table = reader.read_object_name()
        reader.expect("ALTER", "COLUMN")
        old = reader.read_name()
        reader.expect("TO")
        definition = reader.read_list_item()
        new = TokenReader(definition).read_name()
        rest = reader.read_end()
    except UnexpectedToken:
        return None
    if find_statement_end_offset(f"{definition};") != len(definition) + 1:  # a quote is not closed
        return None
    if unquote_token(old) == unquote_token(new):
        action = f"ALTER COLUMN {old.text} DROP NOT NULL"
    else:
        action = f"RENAME COLUMN {old.text} TO {new.text}"
    stock_sql = f"{sql[: table.end]} {action}{rest}"
    return ColumnChange(unquote_token(table), unquote_token(new), definition, stock_sql)


def replace_column(create_table: str, position: int, definition: str) -> str:
    """Return a CREATE TABLE statement with another definition of the column at `position`."""
    reader = TokenReader(create_table)
    while not reader.accept("("):
        reader.read_object_name()
    for _ in range(position):
        reader.read_list_item()
        reader.expect(",")
    start = reader.current.start
    return create_table[:start] + definition + create_table[start + len(reader.read_list_item()) :]
