"""Normalizes SQL, so that statements that differ only in their literals share statistics and hints."""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from raylite.protocol import limits
from raylite.protocol.sql.tokens import TokenKind, first_word, tokens_of_kinds

SELECT_AND_DML_KEYWORDS: Final = frozenset({"SELECT", "INSERT", "UPDATE", "DELETE", "REPLACE", "WITH"})


def replace_literals_with_placeholders(sql: str) -> str:
    """Return the SQL with `?` in place of each string, blob and number."""
    kept: list[str] = []
    offset = 0
    for _, text, start in tokens_of_kinds(sql, TokenKind.STRING, TokenKind.BLOB, TokenKind.NUMBER):
        kept.append(sql[offset:start])
        offset = start + len(text)
    return "?".join([*kept, sql[offset:]])


def fingerprint(sql: str) -> str:
    """Return the SQL with `?` for each literal, as a key under which similar statements are grouped.

    Only SELECT and DML statements of up to `MAX_SQL_CHARACTERS_IN_STATS` characters are changed. In other
    kinds of statement, such as a PRAGMA, a literal can decide what the statement does.
    """
    return sql if len(sql) > limits.MAX_SQL_CHARACTERS_IN_STATS else _cached_fingerprint(sql)


@lru_cache(limits.SQL_CACHE_ENTRIES // 4)
def _cached_fingerprint(sql: str) -> str:
    return replace_literals_with_placeholders(sql) if first_word(sql) in SELECT_AND_DML_KEYWORDS else sql
