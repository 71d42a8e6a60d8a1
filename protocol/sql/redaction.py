"""Removes from SQL what could be a value, although it is not a literal.

SQLite reads a word in double quotes as a string if no column has that name. Without the schema, only the word's
position can show that it is a name.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import dropwhile
from typing import Final

from raylite.protocol.sql.fingerprints import SELECT_AND_DML_KEYWORDS
from raylite.protocol.sql.tokens import (
    Token,
    TokenKind,
    find_statement_end_offset,
    first_word,
    is_empty_sql,
    tokens,
)

OMISSION_COMMENT: Final = "/* ... */"
UI_QUERY_MARKER_COMMENT: Final = "/* raylite ui */ "
"""Marks the web UI's own queries. Only these two comments are kept."""

_QUERY_KEYWORDS: Final = SELECT_AND_DML_KEYWORDS | {"VALUES"}
_SUSPECT_TEXT: Final = re.compile(r'[";]|--|/\*')
_CLAUSES_OF_NAMES: Final = frozenset(("FROM", "JOIN", "INTO", "UPDATE", "WITH", "USING", "CONFLICT"))
_CLAUSES_OF_EXPRESSIONS: Final = frozenset(
    ("SELECT", "VALUES", "ON", "WHERE", "HAVING", "BY", "LIMIT", "SET", "RETURNING", "WINDOW", "WHEN")
)
_WORDS_BEFORE_NAME: Final = frozenset(
    (".", "AS", "COLLATE", "OVER", "TABLE", "INDEX", "VIEW", "TRIGGER", "EXISTS")
)
_WORDS_BEFORE_CONDITION: Final = frozenset(("WHERE", "ON", "HAVING", "AND", "OR", "("))
_WORDS_AFTER_SORT_KEY: Final = frozenset(
    ("", ";", ",", ")", "ASC", "DESC", "NULLS", "LIMIT", "HAVING", "ORDER")
)
_COMPARISON_WITH_CONSTANT: Final = re.compile(
    r"\s*(?:[=<>!]{1,2}|IS(?:\s+NOT)?|(?:NOT\s+)?(?:LIKE|GLOB|MATCH|BETWEEN|IN\s*\())\s*(?:[?:@$]|NULL\b)",
    re.IGNORECASE,
)


@lru_cache(128)
def redact(sql: str) -> str:
    """Return the first statement without comments, and with `?` for each double-quoted word that may be a string.

    The caller has replaced the literals. Later statements are left out, because they may never have been parsed.
    Outside queries, a bare word can be a value too, so the text ends before the first place for one.
    """
    is_query = first_word(sql) in _QUERY_KEYWORDS
    if is_query and not _SUSPECT_TEXT.search(sql):
        return sql
    found = [*dropwhile(lambda token: token.text == ";", tokens(sql))]
    ends = (";",) if is_query else (";", "(", "=", "DEFAULT")
    count = next((index for index, token in enumerate(found) if token.text.upper() in ends), len(found))
    kept = found[:count]
    names = {*_certain_names(sql, found[: count + 1])}
    parts = [UI_QUERY_MARKER_COMMENT] if sql.startswith(UI_QUERY_MARKER_COMMENT) else []
    end = kept[0].start if kept else 0
    for token in kept:
        gap = sql[end : token.start]
        if gap.strip() not in ("", OMISSION_COMMENT):
            gap = " "
        parts += gap, "?" if token.text[0] == '"' and token.text not in names else token.text
        end = token.end
    if count < len(found) and found[count].text != ";":
        parts.append(" ...")
    if not is_empty_sql(sql[find_statement_end_offset(sql, found[0].start if found else 0) or len(sql) :]):
        parts.append(f"; {OMISSION_COMMENT}")
    return "".join(parts)


def _certain_names(sql: str, statement: Sequence[Token]) -> Iterator[str]:
    """Yield the quoted words that stand where a string is invalid or, like a constant sort key, has no effect."""
    words = ["", *(token.text.upper() for token in statement), ""]
    clauses = [""]  # the current clause at each depth of parentheses
    for token, previous, word, following in zip(statement, words, words[1:], words[2:], strict=False):
        clause = clauses[-1]
        if word == "(":
            holds_arguments = clause in ("FROM", "JOIN") and previous not in ("FROM", "JOIN", ",", "(")
            clauses.append(clause if clause in _CLAUSES_OF_NAMES and not holds_arguments else "")
        elif word == ")" and len(clauses) > 1:
            clauses.pop()
        elif word in _CLAUSES_OF_EXPRESSIONS or _starts_clause_of_names(clause, previous, word):
            clauses[-1] = word
        elif token.kind is TokenKind.QUOTED_NAME and (
            clause in _CLAUSES_OF_NAMES
            or previous in _WORDS_BEFORE_NAME
            or following in (".", "(")
            or (clause == "SET" and previous in ("SET", ","))
            or (clause == "BY" and previous in ("BY", ",") and following in _WORDS_AFTER_SORT_KEY)
            or (previous in _WORDS_BEFORE_CONDITION and _COMPARISON_WITH_CONSTANT.match(sql, token.end))
        ):
            yield token.text


def _starts_clause_of_names(clause: str, previous: str, word: str) -> bool:
    """WITH and CONFLICT can also be the names of columns, and IS DISTINCT FROM is an operator."""
    if word == "WITH":
        return previous == "" or (previous == "(" and clause in _CLAUSES_OF_NAMES)
    if word == "CONFLICT":
        return previous == "ON"
    return word in _CLAUSES_OF_NAMES and (previous, word) != ("DISTINCT", "FROM")
