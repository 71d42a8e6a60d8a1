"""Estimate `rows_read` and `rows_written`, which the SQLite build in APSW does not count.

`rows_read` is a lower bound. It is the larger of:
- the rows visited by full table scans;
- the rows returned by a read with FROM, or changed by an UPDATE or DELETE with WHERE, and at least one for these.
It omits steps along an index and the rows that count(*) counts.

`rows_written` is the number of rows inserted, updated and deleted. It includes triggers and cascades, but not index
entries. It is 0 for a read, the usual number of schema rows for CREATE and DROP, and None for other schema statements
and PRAGMAs.
"""

from __future__ import annotations

import re
from typing import Final

from raylite.actors.sqlite.statement_cache import CompiledStatement

_FROM_KEYWORD_PATTERN: Final = re.compile(r"\bFROM\b", re.IGNORECASE)
_WRITE_WITH_WHERE_PATTERN: Final = re.compile(r"\s*(UPDATE|DELETE)\b.*\bWHERE\b", re.IGNORECASE | re.DOTALL)
_CREATE_OR_DROP_PATTERN: Final = re.compile(
    r"\s*(CREATE|DROP)\s+(?:UNIQUE\s+|VIRTUAL\s+)?(TABLE|VIEW|INDEX|TRIGGER)\b", re.IGNORECASE
)
_SCHEMA_ROW_COUNTS_BY_DDL_KIND: Final[dict[tuple[str, str], tuple[int, int]]] = {
    ("CREATE", "TABLE"): (1, 2),
    ("CREATE", "VIEW"): (1, 2),
    ("CREATE", "INDEX"): (2, 1),
    ("CREATE", "TRIGGER"): (0, 1),
    ("DROP", "TABLE"): (0, 0),
    ("DROP", "VIEW"): (0, 0),
    ("DROP", "INDEX"): (0, 0),
    ("DROP", "TRIGGER"): (0, 0),
}
"""How many rows of `sqlite_schema` each kind of CREATE and DROP statement usually reads and writes."""


def statement_reads_rows(sql: str, readonly: bool) -> bool:
    """Return whether a statement reads table rows: a read with FROM, or an UPDATE or DELETE with WHERE."""
    return bool(_FROM_KEYWORD_PATTERN.search(sql) if readonly else _WRITE_WITH_WHERE_PATTERN.match(sql))


def estimate_rows_read_and_written(
    compiled: CompiledStatement, scanned: int, returned: int, changes: int, own_changes: int
) -> tuple[int, int | None]:
    """Estimate how many rows a finished statement read, and how many it wrote (None if that is unknown).

    Args:
        compiled: The statement.
        scanned: The rows visited by full table scans.
        returned: The rows in its result.
        changes: The rows changed, including by triggers and cascades.
        own_changes: The rows changed by the statement itself.
    """
    if compiled.readonly:
        return max(1, scanned, returned) if compiled.reads_rows else 0, 0
    match = _CREATE_OR_DROP_PATTERN.match(compiled.sql) if compiled.changes_schema else None
    read, written = (
        (0, None) if match is None else _SCHEMA_ROW_COUNTS_BY_DDL_KIND[match[1].upper(), match[2].upper()]
    )
    if changes or compiled.change_count_covers_all_writes:
        written = changes
    return max(read, scanned, max(1, own_changes) if compiled.reads_rows else 0), written
