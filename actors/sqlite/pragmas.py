"""Read PRAGMA statements and their values with SQLite's own parser, on a scratch in-memory connection."""

from __future__ import annotations

from contextlib import closing
from functools import lru_cache
from typing import Final, NamedTuple

import apsw

FOREIGN_KEYS_PRAGMA: Final = "foreign_keys"
DEFER_FOREIGN_KEYS_PRAGMA: Final = "defer_foreign_keys"


class Pragma(NamedTuple):
    """A parsed PRAGMA. The name is in lower case. The value is unquoted, or None if there is none."""

    name: str
    value: str | None


def parse_pragma(sql: str) -> Pragma | None:
    """Parse `sql` without running it. Return None unless it is exactly one PRAGMA on the main database."""
    found: list[Pragma] = []

    def authorize(
        action: int, name: str | None, value: str | None, database: str | None, _trigger: str | None
    ) -> int:
        if action != apsw.SQLITE_PRAGMA or database not in (None, "main"):
            return apsw.SQLITE_DENY
        found.append(Pragma((name or "").lower(), value))
        return apsw.SQLITE_IGNORE

    compiled = 0

    def allow_first(cursor: apsw.Cursor, _sql: str, _bindings: object) -> bool:
        # Some statements, such as VACUUM, compile without a call to the authorizer.
        nonlocal compiled
        compiled += cursor.has_vdbe
        return compiled == len(found) <= 1

    with closing(apsw.Connection(":memory:")) as scratch:
        scratch.set_authorizer(authorize)
        scratch.set_exec_trace(allow_first)
        try:
            scratch.execute(sql).fetchall()
        except apsw.Error:
            return None
    return found[0] if found else None


def is_pragma_value_on(value: str) -> bool:
    """Return the boolean that SQLite reads from a PRAGMA's value. For example, `00`, `-1` and `nope` are off."""
    return bool(_set_and_read_pragma(FOREIGN_KEYS_PRAGMA, value))


def parse_busy_timeout_ms(value: str) -> int:
    """Return the number that SQLite reads from a value of `PRAGMA busy_timeout`."""
    return _set_and_read_pragma("busy_timeout", value)


@lru_cache(maxsize=16)
def _set_and_read_pragma(name: str, value: str) -> int:
    with closing(apsw.Connection(":memory:")) as scratch:
        scratch.pragma(name, value)
        return int(scratch.pragma(name))
