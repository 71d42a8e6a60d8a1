"""Converts SQLite values to the text of a grid's cells, and typed text to values."""

from __future__ import annotations

import math
import re
from typing import Final

from raylite.protocol.query import Value

MAX_CELL_LENGTH: Final = 2000
"""The maximum number of characters or bytes that a cell shows. A longer value cannot be edited in a grid."""
CELL_INPUT_HINT: Final = "Type NULL for NULL and x'00ff' for a blob. Single quotes force text, as in 'NULL'."

_BLOB_LITERAL_PATTERN: Final = re.compile(r"[xX]'((?:[0-9a-fA-F]{2})*)'")
_STRING_LITERAL_PATTERN: Final = re.compile(r"'((?:[^']|'')*)'")
_INTEGER_LITERAL_PATTERN: Final = re.compile(r"-?(?:0|[1-9][0-9]{0,18})")
_REAL_LITERAL_PATTERN: Final = re.compile(
    r"-?(?:(?:0|[1-9][0-9]*)(?=[.eE])(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?|Inf)"
)
_SURROGATE_PATTERN: Final = re.compile("[\ud800-\udfff]")
_UNEDITABLE_CHARACTER_PATTERN: Final = re.compile("[\0\r\ud800-\udfff]")
"""Matches the characters that a browser's text field would change."""


def parse_cell_input(text: str, *, is_text: bool) -> Value:
    """Convert the text that a user typed in the web UI to a SQLite value.

    `is_text` says that the column has TEXT affinity. Numbers and empty input then stay text.
    """
    if text == "NULL" or not (text or is_text):
        return None
    if blob := _BLOB_LITERAL_PATTERN.fullmatch(text):
        return bytes.fromhex(blob[1])
    if quoted := _STRING_LITERAL_PATTERN.fullmatch(text):
        return quoted[1].replace("''", "'")
    if not is_text and _INTEGER_LITERAL_PATTERN.fullmatch(text) and -(1 << 63) <= int(text) < 1 << 63:
        return int(text)
    return float(text) if not is_text and _REAL_LITERAL_PATTERN.fullmatch(text) else text


def decode_stored_text(value: Value) -> Value:
    """Decode a text that has one character for each stored byte. Each invalid byte becomes a lone surrogate."""
    return value.encode("latin-1").decode(errors="surrogateescape") if isinstance(value, str) else value


def replace_invalid_text(text: str) -> str:
    """Return a text with U+FFFD for each lone surrogate."""
    return text if text.isascii() else _SURROGATE_PATTERN.sub("\N{REPLACEMENT CHARACTER}", text)


def format_value_for_grid(value: Value) -> str:
    """Return the text that a grid cell shows for a SQLite value.

    Numbers are sent to the browser as text too, because JavaScript rounds integers beyond 2^53.
    """
    if value is None:
        return "NULL"
    if isinstance(value, bytes):
        return f"x'{value.hex()}'" if len(value) <= MAX_CELL_LENGTH else f"x'{value[:32].hex()}…"
    if isinstance(value, str):
        shown = value if len(value) <= MAX_CELL_LENGTH else f"{value[:MAX_CELL_LENGTH]}…"
        return replace_invalid_text(shown)
    return repr(value).title() if math.isinf(value) else repr(value)


def mark_line_breaks(text: str) -> str:
    """Return a text as one line, with a sign for each line break."""
    return re.sub(r"\r\n|[\n\r\v\f\x85\u2028\u2029]", "↵", text)


def format_value_for_editing(value: Value, *, is_text: bool) -> str | None:
    """Return the text for editing a value in a grid cell, or None if a text field cannot hold the value.

    `parse_cell_input` turns the text back into exactly this value.
    """
    if isinstance(value, str | bytes) and len(value) > MAX_CELL_LENGTH:
        return None
    if not isinstance(value, str):
        return format_value_for_grid(value)
    if _UNEDITABLE_CHARACTER_PATTERN.search(value):
        return None
    return (
        value if parse_cell_input(value, is_text=is_text) == value else "'" + value.replace("'", "''") + "'"
    )


def value_type_name(value: Value) -> str:
    """Return the kind of a SQLite value: `null`, `number`, `text` or `blob`."""
    if value is None:
        return "null"
    return "text" if isinstance(value, str) else "blob" if isinstance(value, bytes) else "number"


def sqlite_value_sort_key(value: Value) -> tuple[int, int | float | str | bytes]:
    """Return a key that orders values as SQLite's BINARY collation does."""
    return ("null", "number", "text", "blob").index(value_type_name(value)), 0 if value is None else value
