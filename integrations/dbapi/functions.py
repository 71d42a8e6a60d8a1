"""The SQL functions that raylite provides, and that programs often register because many SQLite builds lack them."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from typing import Any, Final

_REGEXP_EXAMPLES: Final = {
    ("b", "abc"): True,
    ("B", "abc"): False,
    ("^b", "abc"): False,
    ("a.c$", "abc"): True,
}


def _is_regexp(function: Any) -> bool:
    return all(bool(function(*arguments)) == found for arguments, found in _REGEXP_EXAMPLES.items())


def _is_percentile(aggregate_class: Any) -> bool:
    aggregate = aggregate_class()
    for value in (30, 10, 20):
        aggregate.step(value, 25)
    return bool(aggregate.finalize() == 15)


def _is_uuid4(function: Any) -> bool:
    value = function()
    return bool(str(uuid.UUID(value, version=4)) == value)


_CHECKS_BY_NAME: Final[dict[str, Callable[[Any], bool]]] = {
    "regexp": _is_regexp,
    "percentile": _is_percentile,
    "uuid4": _is_uuid4,
}


def matches_built_in_function(name: str, function: object) -> bool:
    """Return whether raylite has a function of this name that gives the same results for a few examples."""
    check = _CHECKS_BY_NAME.get(name.lower())
    try:
        return check is not None and check(function)
    except Exception:  # noqa: BLE001 - the program's function expects other arguments
        return False
