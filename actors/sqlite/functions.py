"""SQL functions that programs for SQLite bring along: Django's, and Airflow's `uuid4`.

Every connection of an actor has them, for a table's indexes and checks may call them. The first call imports Django.
"""

from __future__ import annotations

import importlib
import random
import re
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final
from uuid import uuid4

import apsw

from raylite.actors.platform.machine import token_hex, wall
from raylite.actors.sqlite.apsw_types import Connection, viewed
from raylite.policies import limits

_DJANGO: Final = {
    "django_date_extract": 2, "django_date_trunc": 4, "django_datetime_cast_date": 3, "django_datetime_cast_time": 3,
    "django_datetime_extract": 4, "django_datetime_trunc": 4, "django_time_extract": 2, "django_time_trunc": 4,
    "django_time_diff": 2, "django_timestamp_diff": 2, "django_format_dtdelta": 3, "bitxor": 2, "cot": 1, "lpad": 3,
    "md5": 1, "repeat": 2, "reverse": 1, "rpad": 3, "sha1": 1, "sha224": 1, "sha256": 1, "sha384": 1, "sha512": 1,
}  # fmt: skip
"""Its functions of one row that SQLite has not, and how many values each takes."""
_FOLDS: Final[dict[str, Callable[[Any, Any], Any]]] = {
    "any_value": lambda found, _: found,
    "bit_and": lambda found, value: found & value,
    "bit_or": lambda found, value: found | value,
    "bit_xor": lambda found, value: found ^ value,
}
"""Its aggregates that make one value of two."""
_GROWING: Final = frozenset(("lpad", "repeat", "rpad"))
"""Functions that make as much text as a number says: Python would take all memory that there is."""
_PURE: Final = apsw.SQLITE_DETERMINISTIC | apsw.SQLITE_INNOCUOUS
"""May be in a schema, also in one that somebody else has made."""
_ONLY_THERE: Final = re.compile(r"(?P<more>\\N\{[^}]*\}|\\.)|\{(?!\d*,?\d*\})|\[\[(?=:)", re.DOTALL)
"""Where a pattern means more to `regex` than to `re`: behind these braces errors that are let pass, and classes."""
_GROUPS: Final = re.compile(r"\\.|\[\^?\]?(?:\\.|[^\]\\])*\]|\(|(?P<end>\)\{?)", re.DOTALL)
"""Where groups begin and end, and what only looks so: what is escaped, or in a class."""
_INTEGERS: Final = range(-(1 << 63), 1 << 63)


class _Variance:
    """Of numbers, in one pass, without keeping them; NULL counts for nothing. sample: of these, not of all."""

    def __init__(self, *, sample: bool, root: bool) -> None:
        self._less, self._power = int(sample), 0.5 if root else 1.0
        self._count, self._mean, self._squares = 0, 0.0, 0.0

    def step(self, value: Any) -> None:
        """Takes one row's value."""
        if value is not None:
            number = float(_checked(float, value))
            self._count += 1
            apart = number - self._mean
            self._mean += apart / self._count
            self._squares += apart * (number - self._mean)

    def final(self) -> float | None:
        """What all of them come to."""
        count = self._count - self._less
        return (self._squares / count) ** self._power if count > 0 else None


class _Folded:
    """Each value put to what came of those before; NULL counts for nothing."""

    def __init__(self, fold: Callable[[Any, Any], Any]) -> None:
        self._fold = fold
        self._found: Any = None

    def step(self, value: Any) -> None:
        """Takes one row's value."""
        if value is not None:
            self._found = value if self._found is None else _checked(self._fold, self._found, value)

    def final(self) -> Any:
        """What all of them come to."""
        return self._found


def _uuid7() -> str:
    """Its digits: 48 bits of milliseconds, and chance (RFC 9562)."""
    number = (int(1000 * wall()) & (1 << 48) - 1) << 80 | int(token_hex(10), 16)
    return f"{number & ~(0xF << 76 | 3 << 62) | 7 << 76 | 2 << 62:032x}"


def add_functions(connection: Connection) -> None:
    """Gives them to the connection."""
    for name, count in _DJANGO.items():
        connection.create_scalar_function(name, partial(_call, name), count, flags=_PURE)
    connection.create_scalar_function("django_regexp", partial(_checked, _matches), 2, flags=_PURE)
    connection.create_scalar_function("rand", random.random, 0)
    connection.create_scalar_function("uuid4", lambda: str(uuid4()), 0)
    connection.create_scalar_function("uuidv4", lambda: uuid4().hex, 0)
    connection.create_scalar_function("uuidv7", _uuid7, 0)
    for name, fold in _FOLDS.items():
        connection.create_aggregate_function(name, partial(_Folded, fold), 1)
    for name, root in (("var", False), ("stddev", True)):
        for end, sample in (("pop", False), ("samp", True)):
            made = partial(_Variance, sample=sample, root=root)
            connection.create_aggregate_function(f"{name}_{end}", made, 1)


@cache
def _of_django() -> dict[str, Callable[..., Any]]:
    """By name, what it registers with a connection of `sqlite3`."""
    found = _Found()
    importlib.import_module("django.db.backends.sqlite3._functions").register(found)
    return found.functions


class _Found:
    """Stands for a connection of `sqlite3`."""

    def __init__(self) -> None:
        self.functions: dict[str, Callable[..., Any]] = {}

    def create_function(self, name: str, _count: int, function: Callable[..., Any], **_: object) -> None:
        """See `sqlite3.Connection`."""
        self.functions[name.lower()] = function

    def create_aggregate(self, *_: object) -> None:
        """Its aggregates keep every value: there are others here."""

    def execute(self, sql: str) -> Any:
        """See `sqlite3.Connection`: it asks what SQLite itself has."""
        return viewed(apsw.Connection(":memory:")).execute(sql)


def _call(name: str, *values: Any) -> Any:
    if name in _GROWING:
        count = max([one for one in values if isinstance(one, int)], default=0)
        longest = max([len(one) for one in values if isinstance(one, str | bytes)], default=0)
        if count * longest > limits.VALUE_BYTES:
            raise apsw.TooBigError("string or blob too big")
    return _checked(_as_django, name, *values)


def _as_django(name: str, *values: Any) -> Any:
    return _of_django()[name](*values)


def _matches(text: object, pattern: str | None) -> bool | None:
    """As Python's `re` has it, but for so long alone: some patterns would take for ever."""
    if text is None or pattern is None:
        return None
    if len(pattern) > limits.PATTERN_CHARACTERS:
        raise ValueError(f"a regular expression can have at most {limits.PATTERN_CHARACTERS} characters")
    if _counted_depth(pattern) > limits.PATTERN_DEPTH:
        raise ValueError(
            f"a regular expression can nest at most {limits.PATTERN_DEPTH} groups that have a repeat count"
        )
    re.compile(pattern)  # what is wrong for that is wrong here
    search: Callable[..., object] = importlib.import_module("regex").search
    same = _ONLY_THERE.sub(lambda found: found["more"] or f"{found[0][:-1]}\\{found[0][-1]}", pattern)
    return search(same, str(text), timeout=limits.PATTERN_SECONDS) is not None


def _counted_depth(pattern: str) -> int:
    """How many groups with a count, as `(…){2,9}`, are within each other: each repeats all that is in it."""
    depths = [0]
    for found in _GROUPS.finditer(pattern):
        if found[0] == "(":
            depths.append(0)
        elif found["end"] and len(depths) > 1:
            inner = depths.pop() + (found["end"] == "){")
            depths[-1] = max(depths[-1], inner)
    return max(depths)


def _checked(function: Callable[..., Any], *values: Any) -> Any:
    """What it returns, if SQLite has that; its exception is the statement's error."""
    try:
        result = function(*values)
    except Exception as error:
        raise apsw.SQLError(f"user-defined function raised exception: {error!r}") from error
    if result is None or isinstance(result, float | str | bytes):
        return result
    if isinstance(result, int) and result in _INTEGERS:
        return result
    raise apsw.SQLError(
        f"user-defined function returned a value of type {type(result).__name__} that SQLite cannot store"
    )
