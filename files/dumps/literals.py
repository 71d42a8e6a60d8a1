"""Write values as SQL expressions that evaluate to exactly the same value and type."""

from __future__ import annotations

import math
from typing import Final

from raylite.protocol.query import Value

_MAX_ESCAPED_TEXT_CHARACTERS: Final = 1 << 20
"""The maximum length of a text value that is dumped with escaped line breaks.

Longer text is written in hexadecimal, to stay within the size limit of a value.
"""


def format_sql_literal(value: Value) -> str:
    """Format a SQLite value as a single-line SQL expression."""
    match value:
        case None:
            return "NULL"
        case int():
            return str(value)
        case float():
            return repr(value) if math.isfinite(value) else ("9e999" if value > 0 else "-9e999")
        case bytes():
            return f"X'{value.hex()}'"
        case str():
            return format_sql_text_literal(value.encode())


def format_sql_text_literal(data: bytes) -> str:
    """Return SQL for a TEXT value with these bytes, which need not be valid UTF-8."""
    try:
        value = data.decode()
    except UnicodeDecodeError:
        return _hex_text_literal(data)
    if "\0" in value:
        return _hex_text_literal(data)
    sql = "'" + value.replace("'", "''") + "'"
    for character, name in (("\n", "\\n"), ("\r", "\\r")):
        if character in value:
            if len(value) > _MAX_ESCAPED_TEXT_CHARACTERS:
                return _hex_text_literal(data)
            placeholder = _unused_line_break_placeholder(value, name)
            sql = f"replace({sql.replace(character, placeholder)},'{placeholder}',char({ord(character)}))"
    return sql


def _hex_text_literal(data: bytes) -> str:
    return f"CAST(X'{data.hex()}' AS TEXT)"


def _unused_line_break_placeholder(value: str, name: str) -> str:
    """Return a string, based on `name`, that stands for a line break in the SQL literal for `value`.

    It does not occur in `value` and cannot arise by substitution, so `replace()` restores the exact text.
    """
    placeholder = name
    number = 0
    while placeholder in value:
        placeholder = f"({name}{number})"
        number = number + 1
    return placeholder
