"""Parses the statements that control transactions, which a DB-API connection must track."""

from __future__ import annotations

import re
from typing import Final

from raylite.integrations.dbapi import errors
from raylite.protocol.sql.tokens import BLANK_OR_SEMICOLONS_PATTERN

_WORD_PATTERN: Final = r"[\"'`\[]?(\w+)[\"'`\]]?"
_LEADING_WORDS_PATTERN: Final = re.compile(
    rf"{BLANK_OR_SEMICOLONS_PATTERN}(?:{_WORD_PATTERN})?"
    + 3 * rf"(?:{BLANK_OR_SEMICOLONS_PATTERN}{_WORD_PATTERN})?"
)
_TRANSACTION_CONTROL_PATTERN: Final = re.compile(
    rf"{BLANK_OR_SEMICOLONS_PATTERN}(?:BEGIN(?:{BLANK_OR_SEMICOLONS_PATTERN}(?:DEFERRED|IMMEDIATE|EXCLUSIVE|READONLY))?|COMMIT|END|ROLLBACK)(?:{BLANK_OR_SEMICOLONS_PATTERN}TRANSACTION)?{BLANK_OR_SEMICOLONS_PATTERN}",
    re.IGNORECASE,
)


def leading_sql_words(sql: str) -> list[str]:
    """Return the first four words of an SQL statement in upper case, with "" for each missing word."""
    found = _LEADING_WORDS_PATTERN.match(sql)
    assert found is not None, "the pattern matches the empty string"
    return [one.upper() for one in found.groups(default="")]


def check_single_transaction_command(sql: str, keyword: str) -> None:
    """Raise `ProgrammingError` unless the text is nothing but one BEGIN, COMMIT or ROLLBACK."""
    if not _TRANSACTION_CONTROL_PATTERN.fullmatch(sql):
        raise errors.ProgrammingError(
            f"unexpected SQL after {keyword}. Nothing was run. Execute {keyword} as a separate statement"
        )


def normalize_isolation_level(wanted: object) -> str | None:
    """Validate and normalize a value of `isolation_level`, with the errors of `sqlite3`."""
    if wanted is None:
        return None
    if not isinstance(wanted, str):
        raise TypeError("isolation_level must be str or None")
    level = str.upper(wanted)
    if level not in ("", "DEFERRED", "IMMEDIATE", "EXCLUSIVE"):
        raise ValueError("isolation_level string must be '', 'DEFERRED', 'IMMEDIATE', or 'EXCLUSIVE'")
    return level
