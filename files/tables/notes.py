"""Warnings about columns that are loaded unchanged, but that SQLite will probably not treat as the user expects."""

from __future__ import annotations

import re
from typing import Final

from raylite.files.tables.notation import parse_hex_blob
from raylite.files.tables.options import column_type_option_hint, quote_for_message

_NON_ISO_DATE_PATTERN: Final = re.compile(
    r"(?:\d\d?[./-]\d\d?[./-]\d{4}|\d{4}/\d\d?/\d\d?|\d\d?[ -][A-Z][a-z]{2}[ -]\d{4})\b"
)
_PADDED_BASE64_PATTERN: Final = re.compile(r"(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)")


def non_iso_date_warning(column: str, value: object) -> str:
    """Return a warning for the user if the value is a date in a format that SQLite cannot parse, or else ""."""
    if not (isinstance(value, str) and _NON_ISO_DATE_PATTERN.match(value)):
        return ""
    return (
        f"Column {quote_for_message(column)} keeps dates such as {quote_for_message(value)} as they are written. "
        "SQLite's date functions and sorting need YYYY-MM-DD."
    )


def hex_or_base64_text_warning(column: str, value: object) -> str:
    """Return a warning for the user if the value is text that looks like an encoded BLOB, or else ""."""
    if not (
        isinstance(value, str)
        and (parse_hex_blob(value) is not None or _PADDED_BASE64_PATTERN.fullmatch(value))
    ):
        return ""
    return (
        f"Column {quote_for_message(column)} keeps text such as {quote_for_message(value)} as it is written. "
        f"To decode BLOBs, pass {column_type_option_hint(column, 'BLOB')}."
    )


def boolean_text_warning(column: str, value: object) -> str:
    """Return a warning for the user if the value is a boolean word, which SQLite treats as text, or else ""."""
    if not (isinstance(value, str) and value.lower() in ("true", "false")):
        return ""
    return (
        f"Column {quote_for_message(column)} keeps {quote_for_message(value)} as text. "
        f"To store 1 and 0, pass {column_type_option_hint(column, 'BOOLEAN')}."
    )
