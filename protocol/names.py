"""Validates the names of databases and regions.

Both become parts of actor names, paths and command lines, so they must not contain anything that these treat as syntax.
Database names that begin with `_`, such as `_registry`, are reserved for raylite.
"""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Final

from raylite.protocol.errors import InvalidName
from raylite.protocol.errors.name_rules import violated_name_rule

MAX_REGION_NAME_CHARACTERS = 63
"""The maximum length of a region's name, which is Ray's limit for the value of a node label."""

_REGION_NAME_PATTERN = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_.-]*[A-Za-z0-9])?")


def checked_database_name(text: str) -> str:
    """Return `text` if it is a valid name for a user's database. Otherwise raise `InvalidName`."""
    if rule := violated_name_rule(text):
        raise InvalidName(text[:80], rule)
    return text


def checked_region_name(text: str) -> str:
    """Return `text` if it is a valid region name by the rule for Ray's node labels. Otherwise raise `InvalidName`."""
    if not 0 < len(text) <= MAX_REGION_NAME_CHARACTERS:
        raise InvalidName(text[:80], f"a region name must have 1 to {MAX_REGION_NAME_CHARACTERS} characters")
    if _REGION_NAME_PATTERN.fullmatch(text) is None:
        rule = (
            "a region name can contain only ASCII letters, digits, '-', '_' and '.', "
            "and must start and end with a letter or digit"
        )
        raise InvalidName(text, rule)
    return text


_UUID_GROUP_OFFSETS: Final = (0, 8, 12, 16, 20, 32)


def format_database_uuid(database_id: str) -> str:
    """Format a database id as a UUID, as Cloudflare's routes show it."""
    return "-".join(database_id[begin:end] for begin, end in pairwise(_UUID_GROUP_OFFSETS))
