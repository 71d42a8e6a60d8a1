"""Validation and conversion of SQL, bound values and timeouts, before anything is sent."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final, cast

from raylite.policies import limits
from raylite.policies.config import Config
from raylite.policies.errors import (
    LimitExceeded,
    ParameterError,
)
from raylite.policies.query import Mode, Query, Statement, Value
from raylite.policies.validation import check

Bindable = None | bool | int | float | str | bytes | bytearray | memoryview
"""The types that `bind` accepts. SQLite has no booleans: True and False become 1 and 0."""
Parameters = Sequence[Bindable]
"""The values that `execute` accepts for a statement's parameters."""


def bound(sql: str, params: Parameters) -> Statement:
    """Validate a statement with its values and return it."""
    if not _is_row(params):
        raise ParameterError(
            f"the parameters must be a sequence of values, not {_type_name(params)}",
            "For a single value, write `(value,)` or `[value]`.",
        )
    return checked(Mode.RUN, sql, values(params))


def values(given: Sequence[Bindable]) -> tuple[Value, ...]:
    """Convert values to SQLite types. Raise `ParameterError` for an unsupported type."""
    return tuple([_value(position, one) for position, one in enumerate(given, 1)])


def checked(mode: Mode, sql: object, params: tuple[Value, ...] = ()) -> Statement:
    """Validate a statement or script and return it. Raise the same errors as the server would."""
    if not isinstance(sql, str):
        raise ParameterError(f"the SQL must be a str, not {_type_name(sql)}")
    statement = Statement(sql, params)
    check(Query("", mode, (statement,), "", 0.0))
    return statement


def _is_row(given: object) -> bool:
    return isinstance(given, Sequence) and not isinstance(given, str | bytes | bytearray | memoryview)


_PLAIN: Final = frozenset({int, float, str, bytes, type(None)})


def with_rows(sql: str, rows: Iterable[object]) -> Statement:
    """Validate a statement with many rows of values and return it. Raise the same errors as the server would."""
    text, given = checked(Mode.RUN, sql).sql, list[tuple[Value, ...]]()
    for number, row in enumerate(rows, 1):
        if not (row.__class__ is tuple or _is_row(row)):
            raise ParameterError(
                f"row {number}: each row of parameters must be a sequence of values, not {_type_name(row)}"
            )
        given.append(tuple(cast("Sequence[Value]", row)))
    if not _PLAIN.issuperset(map(type, chain.from_iterable(given))):
        for at, row in enumerate(given):
            try:
                given[at] = values(row)
            except ParameterError as error:
                raise ParameterError(f"row {at + 1}: {error.message}") from None
    statement = Statement(text, (), tuple(given))
    check(Query("", Mode.MANY, (statement,), "", 0.0))
    return statement


def seconds_of(timeout: object, default: float, config: Config) -> float:
    """Return a timeout in seconds, or `default` for None.

    Raises:
        ParameterError: The timeout is not a positive number.
        LimitExceeded: The timeout is greater than `config.max_query_seconds`.
    """
    if timeout is None:
        return default
    if isinstance(timeout, bool) or not isinstance(timeout, int | float) or not timeout > 0:
        raise ParameterError(f"the timeout must be a positive number of seconds, not {timeout!r}")
    if timeout > config.max_query_seconds:
        raise LimitExceeded(
            "the timeout argument", timeout, config.max_query_seconds, "seconds", "Use a shorter timeout."
        )
    return float(timeout)


def _value(position: int, value: Bindable) -> Value:
    match value:
        case None:
            return None
        case bool() | int():
            return int(value)  # exact: an IntEnum, too, travels as its number
        case float():
            return float(value)
        case str():
            return str.__str__(value)  # not `str(value)`, which for a mixed-in Enum is its name
        case bytes() | bytearray() | memoryview():
            return bytes(value)
        case _:
            raise ParameterError(
                f"parameter {position}: unsupported type {_type_name(value)}; "
                "expected None, bool, int, float, str or bytes"
            )


def _type_name(value: object) -> str:
    """Return the name of the value's type, with its module unless the type is built in."""
    kind = type(value)
    return f"{kind.__module__}.{kind.__name__}".removeprefix("builtins.")


def counted(texts: Sequence[Statement]) -> tuple[Statement, ...]:
    """Return the statements of a batch. Raise `ParameterError` for none, and `LimitExceeded` for too many."""
    if not texts:
        raise ParameterError("the batch contains no statements")
    if len(texts) > limits.BATCH_STATEMENTS:
        raise LimitExceeded("the batch", len(texts), limits.BATCH_STATEMENTS, "statements")
    return tuple(texts)
