"""Shortens SQL for statistics and logs. An ORM's statements differ after their column lists, so the lists go first."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from raylite.protocol import limits
from raylite.protocol.sql.fingerprints import SELECT_AND_DML_KEYWORDS, replace_literals_with_placeholders
from raylite.protocol.sql.redaction import OMISSION_COMMENT, redact
from raylite.protocol.sql.tokens import QUOTED_TEXT_OR_COMMENT_PATTERN, first_word

_MAX_READ_CHARACTERS: Final = 32_000
_MAX_NORMALIZED_CHARACTERS: Final = 6000
"""These two limits bound the time that a statement takes from its actor's event loop."""
_MAX_LISTS: Final = 32
_MAX_LOGGED_CHARACTERS: Final = 300
_OMITTED_ITEMS: Final = f", {OMISSION_COMMENT}"
"""A comment, so that SQLite can still plan most shortened statements."""
_OMITTED_TEXT: Final = " ... "
_LIST_BOUNDARY: Final = re.compile(
    rf"{QUOTED_TEXT_OR_COMMENT_PATTERN}|([(),;]|\b(?ai:SELECT|FROM|WHERE|BY|LIMIT|SET|VALUES|RETURNING|WINDOW)\b)"
)


def abbreviate(sql: str, length: int) -> str:
    """Return the SQL in at most `length` characters. The longest lists keep only their first and last items."""
    return _cut_middle(shorten_lists(sql[:_MAX_READ_CHARACTERS], length), length)


def text_for_statistics(sql: str) -> str:
    """Return the abbreviated SQL without its values. The catalogue stores it, and no erasure reaches its history."""
    return _text_for_statistics(_relevant_part(sql, limits.MAX_SQL_CHARACTERS_IN_STATS))


@lru_cache(128)
def _text_for_statistics(sql: str) -> str:
    length = limits.MAX_SQL_CHARACTERS_IN_STATS
    sql = shorten_lists(sql.strip(), length)[:_MAX_NORMALIZED_CHARACTERS]
    # The middle is cut last, because a cut inside a string would expose the rest of that string.
    return _cut_middle(redact(replace_literals_with_placeholders(sql)), length)


def text_for_log(sql: str) -> str:
    """Return a valid statement on one short line, without anything that could be a value."""
    if (keyword := first_word(sql)) not in SELECT_AND_DML_KEYWORDS:
        return f"{keyword[:_MAX_LOGGED_CHARACTERS]} ..."
    sql = redact(replace_literals_with_placeholders(_relevant_part(sql, _MAX_LOGGED_CHARACTERS)))
    return abbreviate(" ".join(sql.split()), _MAX_LOGGED_CHARACTERS)


def _relevant_part(sql: str, length: int) -> str:
    """Return what is worth reading. An INSERT or DDL statement names its table first, and can be very long."""
    has_clauses = len(sql) > length and first_word(sql) in ("SELECT", "WITH", "UPDATE", "DELETE")
    return sql[: _MAX_READ_CHARACTERS if has_clauses else length]


def shorten_lists(sql: str, length: int) -> str:
    """Leave out the inner items of the longest lists, until the SQL has `length` characters or no list is left."""
    excess = len(sql) - length
    if excess <= 0:
        return sql
    omitted: list[tuple[int, int]] = []
    for start, end in sorted(_inner_items_of_lists(sql), key=lambda span: span[0] - span[1])[:_MAX_LISTS]:
        if excess > 0 and not any(outer < start < outer_end for outer, outer_end in omitted):
            omitted.append((start, end))
            excess -= end - start - len(_OMITTED_ITEMS)
    for start, end in sorted(omitted, reverse=True):
        sql = sql[:start] + _OMITTED_ITEMS + sql[end:]
    return sql


def _inner_items_of_lists(sql: str) -> list[tuple[int, int]]:
    """Return the span from the first to the last comma of each list that is worth shortening."""
    ends: dict[int, int] = {}
    first_commas = [0]  # of the current list at each depth, or 0
    for found in _LIST_BOUNDARY.finditer(sql):
        boundary = found[1]
        if boundary == ",":
            first_commas[-1] = first_commas[-1] or found.start()
            ends[first_commas[-1]] = found.end()
        elif boundary == "(":
            first_commas.append(0)
        elif boundary == ")" and len(first_commas) > 1:
            first_commas.pop()
        elif boundary:
            first_commas[-1] = 0
    return [(start, end) for start, end in ends.items() if end - start > 4 * len(_OMITTED_ITEMS)]


def _cut_middle(text: str, length: int) -> str:
    half = (length - len(_OMITTED_TEXT)) // 2
    return text if len(text) <= length else text[:half] + _OMITTED_TEXT + text[-half:]
