"""The CSV and JSON rules that exports, downloads and the command line share."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from types import NoneType
from typing import Any

from raylite.protocol.query import Value


class CsvDialect:
    """Formats rows as CSV or TSV.

    As in PostgreSQL, NULL is an empty field and the empty text is quoted. Python 3.11's `csv` cannot do that.

    Args:
        delimiter: The character between fields.
        needs_quotes: Matches a text that must be quoted.
        format_blob: Returns the notation of a blob, which is never quoted.
        escape: Changes a text before it is quoted.
        null: The text for NULL.
    """

    def __init__(
        self,
        delimiter: str,
        needs_quotes: re.Pattern[str],
        format_blob: Callable[[bytes], str],
        *,
        escape: Callable[[str], str] | None = None,
        null: str = "",
    ) -> None:
        self.delimiter = delimiter
        self._needs_quotes = needs_quotes.search
        self._escape = escape
        null = _quote(null) if null and needs_quotes.search(null) else null
        self._formats: dict[type, Callable[[Any], str]] = {
            str: self._format_text,
            bytes: format_blob,
            NoneType: lambda _: null,
        }

    def format_row(self, row: Sequence[Value]) -> str:
        """Return the row without a line ending."""
        return self.delimiter.join(self._format_fields(row))

    def format_rows(self, rows: Sequence[Sequence[Value]]) -> Iterator[str]:
        """Return `format_row` of each row. Going by column takes fewer calls."""
        columns = map(self._format_fields, zip(*rows, strict=True))
        return map(self.delimiter.join, zip(*columns, strict=True))

    def format_quoted_row(self, row: Sequence[Value]) -> str:
        """Return the row with quotes around every field that is not empty."""
        fields = self._format_fields(row)
        return self.delimiter.join([one if one[:1] in ("", '"') else _quote(one) for one in fields])

    def _format_fields(self, values: Sequence[Value]) -> list[str]:
        formats = self._formats
        return [formats.get(type(one), str)(one) for one in values]

    def _format_text(self, text: str) -> str:
        if self._escape:
            text = self._escape(text)
        return _quote(text) if not text or self._needs_quotes(text) else text


def _quote(text: str) -> str:
    return '"' + text.replace('"', '""') + '"'


def format_json_infinity(value: float) -> str:
    """Return an infinite number as SQLite's JSON functions write it."""
    return "9e999" if value > 0 else "-9e999"


def deduplicate_column_names(names: Sequence[str]) -> list[str]:
    """Return the column names with repeats numbered (`id`, `id_2`), because JSON readers keep one value per key."""
    keys: dict[str, None] = {}
    given = set(names)
    for name in names:
        key = name
        number = 1
        while key in keys or (number > 1 and key in given):
            number += 1
            key = f"{name}_{number}"
        keys[key] = None
    return list(keys)
