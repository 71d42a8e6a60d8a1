"""Patterns of database names, in the syntax of SQLite's GLOB. The empty pattern matches every name."""

from __future__ import annotations

import re
import string
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Final

from raylite.protocol.errors import ParameterError
from raylite.protocol.limits import NAME_CHARACTERS

_VALID_DATABASE_NAME_PART_REGEX = re.compile(rf"[A-Za-z0-9_-]{{1,{NAME_CHARACTERS}}}")
_MATCH_NOTHING_GLOB = "/"
_AND: Final = "&"
"""Joins two patterns that a name must both match. No name contains it, so a plain GLOB of the two matches nothing."""
_NAME_ALPHABET: Final = string.ascii_letters + string.digits + "_-"
_TOKEN_PATTERN_CHARACTERS: Final = 2 * NAME_CHARACTERS
_ELEMENT: Final = re.compile(r"[A-Za-z0-9_*?-]|\[\^?(?:[A-Za-z0-9]-[A-Za-z0-9]|[A-Za-z0-9_])+\]")
"""A character, a wildcard, or a set in a form that SQLite and `fnmatch` read alike."""


def is_glob_pattern(text: str) -> bool:
    """Return whether the text has a GLOB wildcard. A database's name or id never has one."""
    return "*" in text or "?" in text or "[" in text


def glob_for_names_containing(text: str) -> str:
    """Return a GLOB pattern that matches the database names that contain `text`.

    Wildcards in `text` have no special meaning.
    """
    if not text:
        return ""
    return f"*{text}*" if _VALID_DATABASE_NAME_PART_REGEX.fullmatch(text) else _MATCH_NOTHING_GLOB


def intersect_globs(token_pattern: str, pattern: str) -> str:
    """Return a pattern for the names that match both. Only `name_matches_glob` and `glob_sql_condition` read it."""
    return f"{token_pattern}{_AND}{pattern}" if token_pattern and pattern else token_pattern or pattern


def name_matches_glob(name: str, pattern: str) -> bool:
    """Return whether a database name matches a GLOB pattern. The empty pattern matches every name."""
    return not pattern or all(fnmatchcase(name, one.replace("[^", "[!")) for one in pattern.split(_AND, 1))


def glob_sql_condition(pattern: str) -> tuple[str, tuple[str, ...]]:
    """Return the SQL condition that the column `name` matches a pattern, and its parameters."""
    globs = () if pattern in ("", "*") else tuple(pattern.split(_AND, 1))
    return " AND ".join(["name GLOB ?"] * len(globs)) or "TRUE", globs


def is_token_pattern(text: str) -> bool:
    """Return whether a token can cover this pattern. A stray `*` in place of a name must not select every database."""
    return (
        is_glob_pattern(text)
        and bool(text.strip("*?"))
        and len(text) <= _TOKEN_PATTERN_CHARACTERS
        and not _ELEMENT.sub("", text)
        and all(low <= high for one in _ELEMENT.findall(text) for low, high in re.findall("(.)-(.)", one))
    )


def checked_token_pattern(text: str) -> str:
    """Return `text` if a token can cover this pattern. Otherwise raise `ParameterError`."""
    if not is_token_pattern(text):
        raise ParameterError(
            f"{text!r:.140} is not a valid pattern for a token",
            f"Use up to {_TOKEN_PATTERN_CHARACTERS} letters, digits, '-' and '_', "
            "with the wildcards *, ? and sets such as [a-z0-9]. For all databases, give no pattern.",
        )
    return text


def pattern_contains(outer: str, inner: str) -> bool:
    """Return True only if every name that matches `inner` also matches `outer`. Both must be patterns of tokens.

    Each `*` of `outer` must stand for whole elements of `inner`, and each other element for one that is no wider.
    The result is therefore False for a few pairs that do contain each other, such as `a?*` and `a*?`.
    """
    elements = [_characters_of(one) for one in _ELEMENT.findall(inner)]
    ends = {0}  # the numbers of elements of `inner` that the elements of `outer` so far can stand for
    for allowed in map(_characters_of, _ELEMENT.findall(outer)):
        if allowed is None:
            ends = set(range(min(ends), len(elements) + 1))
        else:
            ends = {
                index + 1
                for index, one in enumerate(elements)
                if index in ends and one is not None and one <= allowed
            }
        if not ends:
            return False
    return len(elements) in ends


@lru_cache(1024)
def _characters_of(element: str) -> frozenset[str] | None:
    """Return the characters that one element of a pattern matches, or None for `*`."""
    return (
        None
        if element == "*"
        else frozenset(one for one in _NAME_ALPHABET if name_matches_glob(one, element))
    )
