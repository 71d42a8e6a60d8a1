"""SQL functions that applications normally register on their own connection: Django's, and Airflow's `uuid4`.

Every connection of an actor has them, because a table's indexes and checks may call them.
"""

from __future__ import annotations

import importlib
import random
import re
from collections.abc import Callable
from functools import partial
from typing import Any, Final
from uuid import uuid4

import apsw

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.django_functions import SCALAR_FUNCTIONS
from raylite.protocol import limits
from raylite.runtime.platform.machine import token_hex, wall_seconds

_REDUCERS_BY_AGGREGATE_NAME: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "any_value": lambda result, _: result,
    "bit_and": lambda result, value: result & value,
    "bit_or": lambda result, value: result | value,
    "bit_xor": lambda result, value: result ^ value,
}
"""Django's aggregate functions by name, each with the function that combines the result so far with the next value."""
_DETERMINISTIC_INNOCUOUS_FLAGS: Final = apsw.SQLITE_DETERMINISTIC | apsw.SQLITE_INNOCUOUS
"""Flags that allow a function in a schema, even in an untrusted one."""
_REGEX_SYNTAX_TO_ESCAPE_PATTERN: Final = re.compile(
    r"(?P<escape>\\N\{[^}]*\}|\\.)|\{(?!\d*,?\d*\})|\[\[(?=:)", re.DOTALL
)
"""Matches syntax that is literal in `re` but special in `regex`: the braces of fuzzy matching, and POSIX classes."""
_REGEX_GROUP_PATTERN: Final = re.compile(r"\\.|\[\^?\]?(?:\\.|[^\]\\])*\]|\(|(?P<end>\)\{?)", re.DOTALL)
"""Matches the parentheses of groups. It also consumes escapes and character classes, whose parentheses are literal."""
_INT64_RANGE: Final = range(-(1 << 63), 1 << 63)


class _VarianceAggregate:
    """A variance or standard deviation, computed in one pass and in constant memory. NULLs are ignored.

    Args:
        sample: Whether the values are a sample rather than the whole population.
        root: Whether to return the standard deviation.
    """

    def __init__(self, *, sample: bool, root: bool) -> None:
        self._bessel_correction = int(sample)
        self._exponent = 0.5 if root else 1.0
        self._count = 0
        self._mean = 0.0
        self._sum_of_squared_deviations = 0.0

    def step(self, value: Any) -> None:
        if value is not None:
            number = float(_call_raising_sqlite_errors(float, value))
            self._count += 1
            delta = number - self._mean
            self._mean += delta / self._count
            self._sum_of_squared_deviations += delta * (number - self._mean)

    def final(self) -> float | None:
        """Return the result, or None if there were too few values."""
        count = self._count - self._bessel_correction
        return (self._sum_of_squared_deviations / count) ** self._exponent if count > 0 else None


class _FoldingAggregate:
    """An aggregate that combines each value with the result so far. NULLs are ignored."""

    def __init__(self, fold: Callable[[Any, Any], Any]) -> None:
        self._fold_function = fold
        self._result: Any = None

    def step(self, value: Any) -> None:
        if value is not None:
            self._result = (
                value
                if self._result is None
                else _call_raising_sqlite_errors(self._fold_function, self._result, value)
            )

    def final(self) -> Any:
        """Return the result, or None if there was no value."""
        return self._result


def _uuid7() -> str:
    """Return a version 7 UUID in hex: 48 bits of milliseconds, followed by random bits (RFC 9562)."""
    number = (int(1000 * wall_seconds()) & (1 << 48) - 1) << 80 | int(token_hex(10), 16)
    return f"{number & ~(0xF << 76 | 3 << 62) | 7 << 76 | 2 << 62:032x}"


def register_sql_functions(connection: Connection) -> None:
    """Register all of this module's SQL functions on a connection."""
    for name, function in SCALAR_FUNCTIONS.items():
        connection.create_scalar_function(
            name,
            partial(_call_raising_sqlite_errors, function),
            function.argument_count,
            flags=_DETERMINISTIC_INNOCUOUS_FLAGS,
        )
    connection.create_scalar_function(
        "django_regexp",
        partial(_call_raising_sqlite_errors, _regexp_matches),
        2,
        flags=_DETERMINISTIC_INNOCUOUS_FLAGS,
    )
    connection.create_scalar_function("rand", random.random, 0)
    connection.create_scalar_function("uuid4", lambda: str(uuid4()), 0)
    connection.create_scalar_function("uuidv4", lambda: uuid4().hex, 0)
    connection.create_scalar_function("uuidv7", _uuid7, 0)
    for name, fold in _REDUCERS_BY_AGGREGATE_NAME.items():
        connection.create_aggregate_function(name, partial(_FoldingAggregate, fold), 1)
    for name, root in (("var", False), ("stddev", True)):
        for end, sample in (("pop", False), ("samp", True)):
            factory = partial(_VarianceAggregate, sample=sample, root=root)
            connection.create_aggregate_function(f"{name}_{end}", factory, 1)


def _regexp_matches(text: object, pattern: str | None) -> bool | None:
    """Return whether `pattern` occurs in `text`, as Python's `re.search` decides it.

    The search has a time limit, because some patterns would never finish.
    """
    if text is None or pattern is None:
        return None
    if len(pattern) > limits.MAX_REGEX_CHARACTERS:
        raise ValueError(f"a regular expression can have at most {limits.MAX_REGEX_CHARACTERS} characters")
    if _regex_repeat_nesting_depth(pattern) > limits.MAX_REGEX_NESTING_DEPTH:
        raise ValueError(
            f"a regular expression can nest at most {limits.MAX_REGEX_NESTING_DEPTH} groups that have a repeat count"
        )
    re.compile(pattern)  # reject the patterns that `re` rejects
    search: Callable[..., object] = importlib.import_module("regex").search
    escaped = _REGEX_SYNTAX_TO_ESCAPE_PATTERN.sub(
        lambda match: match["escape"] or f"{match[0][:-1]}\\{match[0][-1]}", pattern
    )
    return search(escaped, str(text), timeout=limits.PATTERN_SECONDS) is not None


def _regex_repeat_nesting_depth(pattern: str) -> int:
    """Return how deeply a regular expression nests groups that have a repeat count, such as `(…){2,9}`.

    Each level of nesting multiplies the size of the compiled pattern.
    """
    depths = [0]
    for match in _REGEX_GROUP_PATTERN.finditer(pattern):
        if match[0] == "(":
            depths.append(0)
        elif match["end"] and len(depths) > 1:
            inner = depths.pop() + (match["end"] == "){")
            depths[-1] = max(depths[-1], inner)
    return max(depths)


def _call_raising_sqlite_errors(function: Callable[..., Any], *values: Any) -> Any:
    """Call a Python function that implements a SQL function.

    Raise `apsw.SQLError` if it raises, or returns a value that SQLite cannot store.
    """
    try:
        result = function(*values)
    except apsw.TooBigError:
        raise
    except Exception as error:
        raise apsw.SQLError(f"user-defined function raised exception: {error!r}") from error
    if result is None or isinstance(result, float | str | bytes):
        return result
    if isinstance(result, int) and result in _INT64_RANGE:
        return result
    raise apsw.SQLError(
        f"user-defined function returned a value of type {type(result).__name__} that SQLite cannot store"
    )
