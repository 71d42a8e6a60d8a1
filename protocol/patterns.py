"""Patterns of database names, in the syntax of SQLite's GLOB. The empty pattern matches every name."""

from __future__ import annotations

import re
from fnmatch import fnmatchcase

from raylite.protocol.limits import NAME_CHARACTERS

_VALID_DATABASE_NAME_PART_REGEX = re.compile(rf"[A-Za-z0-9_-]{{1,{NAME_CHARACTERS}}}")
_MATCH_NOTHING_GLOB = "/"


def glob_for_names_containing(text: str) -> str:
    """Return a GLOB pattern that matches the database names that contain `text`.

    Wildcards in `text` have no special meaning.
    """
    if not text:
        return ""
    return f"*{text}*" if _VALID_DATABASE_NAME_PART_REGEX.fullmatch(text) else _MATCH_NOTHING_GLOB


def name_matches_glob(name: str, pattern: str) -> bool:
    """Return whether a database name matches a GLOB pattern. The empty pattern matches every name."""
    return not pattern or fnmatchcase(name, pattern.replace("[^", "[!"))
