"""Parses the statements that control transactions and savepoints, which a DB-API connection must track."""

from __future__ import annotations

import re
from typing import Final

from raylite.policies.sql.tokens import GAP
from raylite.router.dbapi import errors

_WORD: Final = r"[\"'`\[]?(\w+)[\"'`\]]?"
_WORDS: Final = re.compile(rf"{GAP}(?:{_WORD})?" + 3 * rf"(?:{GAP}{_WORD})?")
_CONTROL: Final = re.compile(
    rf"{GAP}(?:BEGIN(?:{GAP}(?:DEFERRED|IMMEDIATE|EXCLUSIVE))?|COMMIT|END|ROLLBACK)(?:{GAP}TRANSACTION)?{GAP}",
    re.IGNORECASE,
)
_SAVEPOINT: Final = re.compile(
    rf"{GAP}(?:SAVEPOINT|RELEASE(?:{GAP}SAVEPOINT\b)?){GAP}"
    r"""("(?:[^"]|"")*"|'(?:[^']|'')*'|`[^`]*`|\[[^\]]*\]|\w+)""",
    re.IGNORECASE,
)


def leading_words(sql: str) -> list[str]:
    """Return the first four words in upper case, with "" for each missing word."""
    found = _WORDS.match(sql)
    assert found is not None, "the pattern matches the empty string"
    return [one.upper() for one in found.groups(default="")]


def check_alone(sql: str, keyword: str) -> None:
    """Raise `ProgrammingError` unless the text is nothing but one BEGIN, COMMIT or ROLLBACK."""
    if not _CONTROL.fullmatch(sql):
        raise errors.ProgrammingError(
            f"unexpected SQL after {keyword}. Nothing was run. Execute {keyword} as a separate statement"
        )


def savepoint_name(sql: str) -> str:
    """Return the name in a SAVEPOINT or RELEASE statement in upper case, or ""."""
    found = _SAVEPOINT.match(sql)
    return found[1].strip("\"'`[]").upper() if found else ""


def isolation_level_of(wanted: object) -> str | None:
    """Validate and normalize a value of `isolation_level`, with the errors of `sqlite3`."""
    if wanted is None:
        return None
    if not isinstance(wanted, str):
        raise TypeError("isolation_level must be str or None")
    level = str.upper(wanted)
    if level not in ("", "DEFERRED", "IMMEDIATE", "EXCLUSIVE"):
        raise ValueError("isolation_level string must be '', 'DEFERRED', 'IMMEDIATE', or 'EXCLUSIVE'")
    return level
