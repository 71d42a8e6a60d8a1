"""The rule for database names, which the advice of `DatabaseNotFound` quotes.

It is here so that the errors import no other policy. `protocol.names` validates names with it.
"""

from __future__ import annotations

import re
from typing import Final

NAME_CHARACTERS: Final = 64

_DATABASE_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]*")
_DATABASE_ID_PATTERN: Final = re.compile(
    r"[0-9a-f]{32}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE
)


def is_database_id(text: str) -> bool:
    """Return whether the text has the form of a database id."""
    return _DATABASE_ID_PATTERN.fullmatch(text) is not None


def violated_name_rule(text: str) -> str:
    """Return a description of the naming rule that a database name violates, or "" if the name is valid."""
    if not 0 < len(text) <= NAME_CHARACTERS:
        return f"a database name must have 1 to {NAME_CHARACTERS} characters"
    if _DATABASE_NAME_PATTERN.fullmatch(text) is None:
        return (
            "a database name can contain only ASCII letters, digits, '-' and '_', "
            "and must start with a letter or digit"
        )
    if is_database_id(text):
        return "a database name must not look like a database id (32 hexadecimal digits or a UUID)"
    return ""
