"""Which names databases and regions may have.

Both become parts of actor names, directories and command lines, so they hold nothing that any of these reads as
syntax. Names of databases that begin with `_` are the system's own, as `_registry` is.
"""

from __future__ import annotations

import re

from raylite.policies.errors import InvalidName
from raylite.policies.limits import NAME_CHARACTERS

REGION_CHARACTERS = 63
"""Ray's own limit for the value of a node label."""

_DATABASE = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]*")
_ID = re.compile(r"[0-9a-f]{32}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_REGION = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_.-]*[A-Za-z0-9])?")


def database_name(text: str) -> str:
    """`text`, if a user's database may have that name; else raises `InvalidName`."""
    if not 0 < len(text) <= NAME_CHARACTERS:
        raise InvalidName(text[:80], f"a database name must have 1 to {NAME_CHARACTERS} characters")
    if _DATABASE.fullmatch(text) is None:
        rule = (
            "a database name can contain only ASCII letters, digits, '-' and '_', "
            "and must start with a letter or digit"
        )
        raise InvalidName(text, rule)
    if _ID.fullmatch(text) is not None:
        raise InvalidName(
            text, "a database name must not look like a database id (32 hexadecimal digits or a UUID)"
        )
    return text


def region_name(text: str) -> str:
    """`text`, if a region may have that name, which is the rule of Ray's node labels; else raises `InvalidName`."""
    if not 0 < len(text) <= REGION_CHARACTERS:
        raise InvalidName(text[:80], f"a region name must have 1 to {REGION_CHARACTERS} characters")
    if _REGION.fullmatch(text) is None:
        rule = (
            "a region name can contain only ASCII letters, digits, '-', '_' and '.', "
            "and must start and end with a letter or digit"
        )
        raise InvalidName(text, rule)
    return text
