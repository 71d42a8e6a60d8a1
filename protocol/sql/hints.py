"""Guesses whether a query only reads and whether it is fast, to choose where it runs.

A wrong guess costs time, but cannot change a result.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final

from raylite.protocol import limits
from raylite.protocol.lru import BoundedStringKeyCache
from raylite.protocol.query import Mode, Query, Rows, Statement
from raylite.protocol.sql.fingerprints import fingerprint
from raylite.protocol.sql.tokens import first_word, statement_type_keyword

_POSSIBLY_READ_ONLY_QUERY_MODES: Final = (Mode.RUN, Mode.BATCH)
_READ_KEYWORDS: Final = frozenset({"SELECT", "VALUES", "EXPLAIN", "PRAGMA"})
_DML_KEYWORDS: Final = frozenset({"SELECT", "INSERT", "UPDATE", "DELETE", "REPLACE"})
_MAX_SCANNED_CHARACTERS: Final = 64 << 10
_COUNT_CALL_PATTERN: Final = re.compile(r"""\bcount["`\]]?\s*(?:\(|--|/\*)""", re.IGNORECASE)
"""Matches every call of count(), even with a quoted name or a comment after the name. A false match is harmless."""

_cached_statement_keyword: Final = lru_cache(limits.SQL_CACHE_ENTRIES // 4)(statement_type_keyword)


def looks_like_read(query: Query) -> bool:
    """Return whether the query should be tried on a read-only connection first. Only SQLite knows if it writes."""
    if query.transaction or query.mode not in _POSSIBLY_READ_ONLY_QUERY_MODES:
        return False
    for keyword in statement_keywords(query.statements):
        if keyword is not None and keyword not in _READ_KEYWORDS:
            return False
    return True


def statement_keywords(statements: Iterable[Statement]) -> list[str | None]:
    """Return the keyword of each statement, or None if finding it would block the event loop for long.

    A WITH clause takes a Python step for each parenthesis, so only the start of a query's SQL is scanned.
    """
    left = _MAX_SCANNED_CHARACTERS
    keywords = list[str | None]()
    for statement in statements:
        sql = statement.sql
        if len(sql) > left:
            word = first_word(sql[:left])
            keywords.append(word if word in _DML_KEYWORDS else None)
        elif len(sql) > limits.MAX_SQL_CHARACTERS_IN_STATS:
            keywords.append(statement_type_keyword(sql))
        else:
            keywords.append(_cached_statement_keyword(sql))
        left = max(0, left - len(sql))
    return keywords


class FastStatementCache:
    """Remembers which statements were fast when they last ran. Bounded and thread-safe.

    A statement that has not run yet is judged by earlier statements that differ from it only in their literals (its
    fingerprint).

    Args:
        capacity: The number of SQL texts and fingerprints to remember.
        exclude_counts: Never report a statement that calls count() as fast. SQLite counts the rows of a table in one
            step that cannot be interrupted.
    """

    def __init__(self, capacity: int = limits.SQL_CACHE_ENTRIES, *, exclude_counts: bool = False) -> None:
        self._verdicts: BoundedStringKeyCache[bool] = BoundedStringKeyCache(capacity)
        self._counts_are_slow = exclude_counts

    def is_fast(self, statements: Sequence[Statement]) -> bool:
        """Return whether each statement took less than `FAST_READ_THRESHOLD_MS` when it last ran.

        A new statement is judged by one that differs only in its literals, and otherwise counts as slow.
        """
        for statement in statements:
            fast = self._verdicts.get(statement.sql)
            if not (self._verdicts.get(fingerprint(statement.sql)) if fast is None else fast):
                return False
        return True

    def record_durations(self, statements: Sequence[Statement], results: Sequence[Rows]) -> None:
        """Remember each statement as fast or slow, from the duration in its entry of `results`.

        Statements beyond the end of `results` are ignored.
        """
        for statement, rows in zip(statements, results, strict=False):
            sql = statement.sql
            fast = rows.meta.duration_ms < limits.FAST_READ_THRESHOLD_MS
            if fast and self._verdicts.get(sql):
                continue  # The common case. If the entry is evicted, the next run restores it.
            if len(sql) <= limits.MAX_CACHED_SQL_CHARACTERS:
                self._cache_whether_sql_is_fast(
                    sql, fast=fast and not (self._counts_are_slow and _COUNT_CALL_PATTERN.search(sql))
                )

    def mark_slow(self, statements: Sequence[Statement]) -> None:
        """Treat these statements, and those that differ only in literals, as slow until a fast run is recorded."""
        for statement in statements:
            self._cache_whether_sql_is_fast(statement.sql, fast=False)

    def _cache_whether_sql_is_fast(self, sql: str, *, fast: bool) -> None:
        self._verdicts.put(fingerprint(sql), fast)
        self._verdicts.put(sql, fast)
