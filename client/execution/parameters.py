"""Validation and conversion of SQL, bound values and timeouts, before anything is sent."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import chain
from typing import Any, Final, TypeVar

from raylite.client.execution.conversion import Bindable, to_sqlite_value, type_name
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import LimitExceeded, ParameterError
from raylite.protocol.query import Mode, Query, RayliteGeneratedSql, Statement, Value
from raylite.protocol.sql.tokens import TokenKind, tokens_of_kinds
from raylite.protocol.sql.validation import validate_query

StatementT = TypeVar("StatementT")
Parameters = Sequence[Bindable] | Mapping[str, Bindable]
"""The values for a statement: a sequence for `?`, or a mapping for `:name`, `@name` and `$name`."""
_DIRECTLY_BINDABLE_TYPES: Final = frozenset({int, float, str, bytes, type(None)})
_PARAMETER_NAME_CACHE_SIZE: Final = 16
"""The number of statements whose parameter names are cached, so that `executemany` parses its SQL only once."""


def to_sqlite_values(given: Iterable[object]) -> tuple[Value, ...]:
    """Convert bound values to SQLite's types. Raise `ParameterError` for an unsupported type."""
    return tuple([to_sqlite_value(one, position) for position, one in enumerate(given, 1)])


def bind_statement(sql: str, params: Parameters) -> Statement:
    """Return a validated statement with its values converted to SQLite's types."""
    if params.__class__ is not tuple and params.__class__ is not list:
        params = _order_parameter_values(build_validated_statement(Mode.RUN, sql).sql, params)
    return build_validated_statement(Mode.RUN, sql, to_sqlite_values(params))


def build_validated_statement(mode: Mode, sql: object, params: tuple[Value, ...] = ()) -> Statement:
    """Build and validate a `Statement` from one SQL statement or a script.

    Raise the same errors as the server would.
    """
    if not isinstance(sql, str):
        raise ParameterError(f"the SQL must be a str, not {type_name(sql)}")
    statement = (
        Statement(str(sql), params, is_own=True)
        if sql.__class__ is RayliteGeneratedSql
        else Statement(sql, params)
    )
    validate_query(Query("", mode, (statement,), "", 0.0))
    return statement


def _order_parameter_values(sql: str, params: Any) -> tuple[Any, ...]:
    """Return the values of a sequence, a NumPy row or a mapping in the order of the statement's parameters."""
    if isinstance(params, Mapping):
        names = _parameter_names(sql)
        try:
            return tuple([params[name] for name in names])
        except KeyError as error:
            raise ParameterError(f"no value was given for the parameter {error}") from None
    if isinstance(params, Sequence) and not isinstance(params, str | bytes | bytearray | memoryview):
        return tuple(params)
    numpy = sys.modules.get("numpy")
    if numpy and (isinstance(params, numpy.void) or (isinstance(params, numpy.ndarray) and params.ndim)):
        return tuple(params)
    raise ParameterError(
        f"the parameters must be a sequence of values or a mapping, not {type_name(params)}",
        "For a single value, write `(value,)` or `[value]`.",
    )


@lru_cache(_PARAMETER_NAME_CACHE_SIZE)
def _parameter_names(sql: str) -> tuple[str, ...]:
    """Return the names of the parameters in the order of their first use, which is how SQLite numbers them."""
    markers = dict.fromkeys(text for _, text, _ in tokens_of_kinds(sql, TokenKind.PARAMETER))
    if any(marker.startswith("?") for marker in markers):
        raise ParameterError(
            "a mapping cannot supply the value for a `?` parameter",
            "Pass a sequence, or use `:name` parameters.",
        )
    return tuple(marker[1:] for marker in markers)


def build_executemany_statement(sql: str, rows: Iterable[object]) -> Statement:
    """Build the statement for an `executemany`, with one row of values for each execution.

    Invalid SQL text or values raise the same errors as on the server. An empty `rows` raises no error
    here, but the caller must not send that statement, because the server rejects it.
    """
    text = build_validated_statement(Mode.RUN, sql).sql
    given = list[tuple[Value, ...]]()
    for row in rows:
        try:
            given.append(row if row.__class__ is tuple else _order_parameter_values(text, row))
        except ParameterError as error:
            raise _add_row_number_to_error(len(given) + 1, error) from None
    if not _DIRECTLY_BINDABLE_TYPES.issuperset(map(type, chain.from_iterable(given))):
        for at, row in enumerate(given):
            try:
                given[at] = to_sqlite_values(row)
            except ParameterError as error:
                raise _add_row_number_to_error(at + 1, error) from None
    statement = Statement(text, (), tuple(given))
    if given:
        validate_query(Query("", Mode.MANY, (statement,), "", 0.0))
    return statement


def _add_row_number_to_error(number: int, error: ParameterError) -> ParameterError:
    return ParameterError(f"row {number}: {error.message}", error.advice)


def resolve_timeout_seconds(timeout: object, default: float, config: Config) -> float:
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


def validate_statement_iterable(statements: Iterable[StatementT]) -> Iterable[StatementT]:
    """Return `statements` if it is an iterable of statements, as a batch requires.

    Raise `ParameterError` for anything else, such as a single statement.
    """
    if isinstance(statements, str) or not isinstance(statements, Iterable):
        raise ParameterError(
            f"a batch must be a list of statements, not {type_name(statements)}",
            "To run an SQL script, use `exec`.",
        )
    return statements


def validate_batch_size(texts: Sequence[Statement]) -> tuple[Statement, ...]:
    """Return the statements of a batch as a tuple.

    Raise `ParameterError` if the batch is empty, and `LimitExceeded` if it has too many statements.
    """
    if not texts:
        raise ParameterError("the batch contains no statements")
    if len(texts) > limits.BATCH_STATEMENTS:
        raise LimitExceeded("the batch", len(texts), limits.BATCH_STATEMENTS, "statements")
    return tuple(texts)
