"""Rejects queries that exceed a limit or that SQLite would misread.

A NUL ends SQL text early, and hides the rest of a value from SQLite's text functions. The Cloudflare D1 dialect permits
a NUL in a value. A lone surrogate has no UTF-8 encoding, and SQLite has no integer above 64 bits. SQLite stores a NaN
as NULL.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain
from operator import length_hint
from typing import Final

from raylite.protocol import limits
from raylite.protocol.errors import Invalid, LimitExceeded, ParameterError, StatementError
from raylite.protocol.query import Dialect, Mode, Query, Value

_MIN_SQLITE_INTEGER: Final = -(1 << 63)
_MAX_SQLITE_INTEGER: Final = (1 << 63) - 1
_MAX_PARAM_BYTES_IN_CACHED_STATEMENT: Final = 64 << 10
_ALWAYS_VALID_PARAMETER_TYPES: Final = frozenset({float, bool, type(None)})
_VALUES_PER_BULK_CHECK: Final = 16_384
"""A bulk check holds the GIL, so one check of millions of values would stall the event loop from any thread."""


def validate_query(query: Query) -> None:
    """Raise `Invalid` if the query exceeds a limit or has a value that SQLite cannot store."""
    count = len(query.statements)
    if query.mode is Mode.BATCH:
        if count > limits.BATCH_STATEMENTS:
            raise LimitExceeded(
                "the batch",
                count,
                limits.BATCH_STATEMENTS,
                "statements",
                "Split the batch into smaller batches.",
            )
    elif count != 1:
        raise StatementError(
            f"only a batch can have several SQL strings, but this request has {count} instead of one"
        )
    script = query.mode is Mode.SCRIPT
    limit = limits.SCRIPT_BYTES if script else limits.SQL_BYTES
    for statement in query.statements:
        sql = statement.sql
        size = len(sql) if sql.isascii() else _utf8_size(sql)
        if size < 0:
            raise StatementError(
                "the SQL cannot be encoded as UTF-8, because it contains a lone surrogate",
                1,
                _first_surrogate_index(sql),
            )
        if size > limit:
            advice = "Split the statement, or bind large values as parameters."
            if script:
                advice = (
                    "Split the script, or load it with `import_file()` in Python or `raylite import`. "
                    "For a remote system, add `--url`."
                )
            raise LimitExceeded("the length of the SQL", size, limit, "bytes", advice)
        if "\0" in sql:
            raise StatementError("the SQL contains a NUL character", 1, sql.index("\0"))
        if statement.params:
            _check_params(statement.params, query.dialect)
            if script:
                raise ParameterError("a script cannot have bound parameters")
        if query.mode is Mode.MANY:
            _check_parameter_rows(statement.rows, query.dialect)


def params_fit_statement_cache(params: Iterable[Value]) -> bool:
    """Return whether these parameters are small enough for the prepared statement to be cached.

    SQLite keeps the bound values in memory until the statement runs again.
    """
    for length in map(length_hint, params):  # noqa: SIM110 - a generator is slower, and every statement passes here
        if length > _MAX_PARAM_BYTES_IN_CACHED_STATEMENT:
            return False
    return True


def _check_parameter_rows(rows: Sequence[tuple[Value, ...]], dialect: Dialect) -> None:
    """Raise `Invalid` if the parameter rows of `run_many` are missing, exceed a limit or have a bad value.

    Numbers, NULLs and ASCII text are checked in bulk for speed. If that check fails, or there are other
    values, each row is checked separately.
    """
    if not rows:
        raise ParameterError("run_many() needs at least one row of parameters")
    if len(rows) > limits.MANY_ROWS:
        raise LimitExceeded("the number of parameter rows", len(rows), limits.MANY_ROWS, "rows")
    step = max(1, _VALUES_PER_BULK_CHECK // max(1, *map(len, rows)))
    for start in range(0, len(rows), step):
        if _are_usual_rows(block := rows[start : start + step]):
            continue
        for number, row in enumerate(block, start + 1):
            try:
                _check_params(row, dialect)
            except ParameterError as error:
                raise ParameterError(f"row {number}: {error.message}") from None


def _are_usual_rows(rows: Sequence[tuple[Value, ...]]) -> bool:
    """Return whether the rows have only numbers, NULLs and ASCII text, all within the limits."""
    texts: list[str] = []
    for value in chain.from_iterable(rows):
        if type(value) is str:
            texts.append(value)
        elif type(value) is int:
            if not _MIN_SQLITE_INTEGER <= value <= _MAX_SQLITE_INTEGER:
                return False
        elif type(value) not in _ALWAYS_VALID_PARAMETER_TYPES:
            return False
    text = "".join(texts)
    return (
        text.isascii()
        and "\0" not in text
        and len(text) <= limits.VALUE_BYTES
        and max(map(len, rows)) <= limits.PARAMETERS
    )


def _check_params(params: Sequence[Value], dialect: Dialect) -> None:
    if len(params) > limits.PARAMETERS:
        raise LimitExceeded("the number of bound parameters", len(params), limits.PARAMETERS, "parameters")
    for position, value in enumerate(params, 1):
        if type(value) is int and _MIN_SQLITE_INTEGER <= value <= _MAX_SQLITE_INTEGER:
            continue
        if value.__class__ not in _ALWAYS_VALID_PARAMETER_TYPES:
            problem = _error_if_invalid_value(value, position, dialect)
            if problem is not None:
                raise problem


def _error_if_invalid_value(value: object, position: int, dialect: Dialect) -> Invalid | None:
    where = f"parameter {position}"
    if isinstance(value, int):
        return (
            None
            if _MIN_SQLITE_INTEGER <= value <= _MAX_SQLITE_INTEGER
            else ParameterError(
                f"{where}: {_format_integer_for_error(value)} does not fit in a signed 64-bit integer"
            )
        )
    if isinstance(value, float):
        return None
    if isinstance(value, bytes):
        return _error_if_parameter_too_large(where, len(value))
    if not isinstance(value, str):
        kind = type(value).__name__
        return ParameterError(f"{where}: unsupported type {kind}; expected None, int, float, str or bytes")
    size = len(value) if value.isascii() else _utf8_size(value)
    if size < 0:
        return ParameterError(
            f"{where}: the lone surrogate at index {_first_surrogate_index(value)} cannot be encoded as UTF-8"
        )
    if "\0" in value and dialect is not Dialect.D1:
        at = value.index("\0")
        return ParameterError(
            f"{where}: the string contains a NUL character at index {at}, where SQLite's text functions would stop; "
            "bind the value as bytes instead"
        )
    return _error_if_parameter_too_large(where, size)


def _error_if_parameter_too_large(where: str, size: int) -> LimitExceeded | None:
    if size <= limits.VALUE_BYTES:
        return None
    return LimitExceeded(where, size, limits.VALUE_BYTES, "bytes", "Split the value across several rows.")


def _format_integer_for_error(value: int) -> str:
    return str(value) if abs(value) < 1 << 128 else f"an integer of {value.bit_length()} bits"


def _utf8_size(text: str) -> int:
    try:
        return len(text.encode())
    except UnicodeEncodeError:
        return -1


def _first_surrogate_index(text: str) -> int:
    return next(index for index, character in enumerate(text) if "\ud800" <= character <= "\udfff")
