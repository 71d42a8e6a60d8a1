"""Which names databases and regions may have.

Both become parts of actor names, directories and command lines, so they hold nothing that any of these reads as
syntax. Names of databases that begin with `_` are the system's own, as `_registry` is.
"""

from __future__ import annotations

import re

from raylite.policies.errors import InvalidName
from raylite.policies.name_rules import broken_rule

REGION_CHARACTERS = 63
"""Ray's own limit for the value of a node label."""

_REGION = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_.-]*[A-Za-z0-9])?")


def database_name(text: str) -> str:
    """`text`, if a user's database may have that name; else raises `InvalidName`."""
    if rule := broken_rule(text):
        raise InvalidName(text[:80], rule)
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
