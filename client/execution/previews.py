"""Short views of a result, as text and as HTML. Their size does not depend on the size of the result."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from typing import Final

from raylite.protocol.query import Value
from raylite.protocol.wording import count_with_noun

_TEXT_PREVIEW_ROWS: Final = 3
_TEXT_PREVIEW_COLUMNS: Final = 8
_MAX_TEXT_CELL_CHARACTERS: Final = 24
_HTML_PREVIEW_ROWS: Final = 20
_HTML_PREVIEW_COLUMNS: Final = 50
_MAX_HTML_CELL_CHARACTERS: Final = 200

ResultRows = Sequence[Sequence[Value]]


def format_text_preview(columns: Sequence[str], rows: ResultRows, changes: int) -> str:
    """Format a result's size, first columns and first rows as one line of text."""
    if not columns:
        return _describe_row_and_change_counts(columns, rows, changes)
    shown = [_format_text_row(row) for row in rows[:_TEXT_PREVIEW_ROWS]] + ["..."] * (
        len(rows) > _TEXT_PREVIEW_ROWS
    )
    head = f"{_describe_row_and_change_counts(columns, rows, changes)}, columns {_format_text_row(columns)}"
    return f"{head}: {', '.join(shown)}" if shown else head


def format_html_preview(columns: Sequence[str], rows: ResultRows, changes: int) -> str:
    """Return a table of the first rows for a notebook, and the size of the result."""
    size = _describe_row_and_change_counts(columns, rows, changes)
    if not columns:
        return f"<p>{size}</p>"
    if len(rows) > _HTML_PREVIEW_ROWS:
        size += f"; the first {_HTML_PREVIEW_ROWS} are shown"
    body = "".join(_format_html_row("td", row) for row in rows[:_HTML_PREVIEW_ROWS])
    # The classes keep Jupyter from typesetting text between dollar signs as mathematics.
    return (
        f'<table class="tex2jax_ignore mathjax_ignore"><thead>{_format_html_row("th", columns)}</thead>'
        f"<tbody>{body}</tbody></table><p>{size}</p>"
    )


def _describe_row_and_change_counts(columns: Sequence[str], rows: ResultRows, changes: int) -> str:
    if not columns:
        return count_with_noun(changes, "change")
    return count_with_noun(len(rows), "row") + (f", {count_with_noun(changes, 'change')}" if changes else "")


def _format_text_row(row: Sequence[Value]) -> str:
    cells = [_format_text_cell(value) for value in row[:_TEXT_PREVIEW_COLUMNS]] + ["..."] * (
        len(row) > _TEXT_PREVIEW_COLUMNS
    )
    return f"({', '.join(cells)})"


def _format_text_cell(value: Value) -> str:
    if isinstance(value, str | bytes) and len(value) > _MAX_TEXT_CELL_CHARACTERS:
        return f"{value[:_MAX_TEXT_CELL_CHARACTERS]!r}..."
    return repr(value)


def _format_html_row(tag: str, row: Sequence[Value]) -> str:
    cells = [_format_html_cell(value) for value in row[:_HTML_PREVIEW_COLUMNS]] + ["…"] * (
        len(row) > _HTML_PREVIEW_COLUMNS
    )
    return f"<tr>{''.join(f'<{tag}>{cell}</{tag}>' for cell in cells)}</tr>"


def _format_html_cell(value: Value) -> str:
    match value:
        case None:
            return "<i>NULL</i>"
        case bytes():
            return f"<i>{count_with_noun(len(value), 'byte')}</i>"
        case str() if len(value) > _MAX_HTML_CELL_CHARACTERS:
            return f"{escape(value[:_MAX_HTML_CELL_CHARACTERS])}…"
        case _:
            return escape(str(value))
