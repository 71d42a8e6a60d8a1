"""Turns a request's JSON into SQL statements, with Cloudflare D1's rules for parameters and invalid requests."""

from __future__ import annotations

import gc
import re
import threading
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from itertools import islice
from typing import Final, TypeGuard

import msgspec

from raylite.actors.sqlite.authorizer import is_vacuum
from raylite.gateway.http.error_text import (
    NO_STATEMENT_MESSAGE,
    STATEMENT_TOO_LONG_MESSAGE,
    VACUUM_NOT_ALLOWED_MESSAGE,
    VALUE_TOO_BIG_MESSAGE,
    WRONG_PARAMETER_COUNT_MESSAGE,
    InvalidQueryRequest,
)
from raylite.protocol import limits
from raylite.protocol.query import Statement, Value
from raylite.protocol.sql.splitting import split_sql_statements
from raylite.protocol.sql.tokens import strip_trailing_comments

_VALID_BYTE_VALUES: Final = range(256)
_SURROGATE_PATTERN: Final = re.compile("[\ud800-\udfff]")
_HIGH_SURROGATE_ESCAPE: Final = rb"\\u[dD][89abAB][0-9a-fA-F]{2}"
_LOW_SURROGATE_ESCAPE: Final = rb"\\u[dD][c-fC-F][0-9a-fA-F]{2}"
_LONE_SURROGATE_ESCAPE: Final = re.compile(
    rb"%b(?!%b)|%b(?<!%b.{6})"
    % (_HIGH_SURROGATE_ESCAPE, _LOW_SURROGATE_ESCAPE, _LOW_SURROGATE_ESCAPE, _HIGH_SURROGATE_ESCAPE)
)
_SURROGATE_PAIR_BYTES: Final = 12
_SCAN_BLOCK_BYTES: Final = 64 << 10
_TOO_MANY_STATEMENTS_MESSAGE: Final = (
    f"the request has more than {limits.BATCH_STATEMENTS:,} statements. Nothing was run. "
    "Split it into smaller requests."
)
_UNSUPPORTED_PARAMETER_TYPE_MESSAGE: Final = (
    "a parameter has an unsupported type. Nothing was run. "
    "Use null, a boolean, a number, a string, or an array of integers from 0 to 255."
)


class SqlWithParams(msgspec.Struct):
    """One SQL string with its parameters, as a Cloudflare Worker's D1 database binding sends it."""

    sql: str
    params: list[object] | None = None


class StatementGroup(msgspec.Struct, frozen=True):
    """The statements into which one SQL string of a request is split.

    The last statement gets the string's parameters, and its rows are the result.
    """

    statements: tuple[Statement, ...]


_REQUEST_BODY_DECODER: Final = msgspec.json.Decoder(SqlWithParams | list[SqlWithParams])


def decode_query_request_body(body: bytes) -> tuple[list[StatementGroup], bool]:
    """Parse a JSON request body. Return its statement groups, and whether the body is a JSON array.

    Raises `InvalidQueryRequest` if the body is malformed, breaks Cloudflare D1's rules or exceeds a limit.
    """
    try:
        with pause_gc():
            sent_json: SqlWithParams | list[SqlWithParams] = _REQUEST_BODY_DECODER.decode(
                replace_lone_surrogate_escapes(body)
            )
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidQueryRequest(
            f"invalid request body: {error}. Nothing was run. "
            'Send a JSON object with "sql" and optional "params", or an array of such objects.'
        ) from error
    if isinstance(sent_json, SqlWithParams):
        return split_into_statement_groups([sent_json]), False
    return split_into_statement_groups(sent_json), True


_gc_pause_lock: Final = threading.Lock()
_gc_was_enabled_stack: Final[list[bool]] = []


@contextmanager
def pause_gc() -> Generator[None]:
    """Disable the garbage collector within the block. Several threads may use this at once.

    Decoding can create millions of small objects, and the collector would scan the heap after every few
    thousand.
    """
    with _gc_pause_lock:
        _gc_was_enabled_stack.append(gc.isenabled())
        gc.disable()
    try:
        yield
    finally:
        with _gc_pause_lock:
            was_enabled = _gc_was_enabled_stack.pop()
            if was_enabled and not _gc_was_enabled_stack:
                gc.enable()


def split_into_statement_groups(sent: Iterable[SqlWithParams]) -> list[StatementGroup]:
    """Split each SQL string of a request into its statements, and bind its parameters.

    As in Cloudflare D1, a string with only comments and whitespace gets no group.

    Raises:
        InvalidQueryRequest: The request has no statement, uses VACUUM, has an invalid parameter, or exceeds
            a limit.
    """
    entries = list(sent)
    groups = list[StatementGroup]()
    remaining = limits.BATCH_STATEMENTS
    if len(entries) > remaining:
        raise InvalidQueryRequest(_TOO_MANY_STATEMENTS_MESSAGE)
    for entry in entries:
        group = _split_into_statements(entry, remaining)
        if group is not None:
            groups.append(group)
            remaining -= len(group.statements)
    if not groups:
        raise InvalidQueryRequest(NO_STATEMENT_MESSAGE)
    return groups


def _split_into_statements(entry: SqlWithParams, max_statements: int) -> StatementGroup | None:
    sql = _replace_lone_surrogates(entry.sql)
    if len(sql.encode()) > limits.SQL_BYTES:  # check before splitting, which costs time for each statement
        raise InvalidQueryRequest(STATEMENT_TOO_LONG_MESSAGE)
    if len(entry.params or ()) > limits.PARAMETERS:
        raise InvalidQueryRequest(WRONG_PARAMETER_COUNT_MESSAGE)
    split = list(islice(split_sql_statements(sql), max_statements + 1))
    if len(split) > max_statements:
        raise InvalidQueryRequest(_TOO_MANY_STATEMENTS_MESSAGE)
    first, *rest = map(strip_trailing_comments, split or [""])
    if not first:
        return None
    sqls = [first, *[one.lstrip() for one in rest]]
    if any(len(one.encode()) > limits.D1_SQL_BYTES for one in sqls):
        raise InvalidQueryRequest(STATEMENT_TOO_LONG_MESSAGE)
    if any(map(is_vacuum, sqls)):
        raise InvalidQueryRequest(VACUUM_NOT_ALLOWED_MESSAGE)
    params = entry.params or []
    last = Statement(sqls[-1], tuple([_to_sqlite_value(one) for one in params]))
    return StatementGroup((*[Statement(one) for one in sqls[:-1]], last))


def _to_sqlite_value(value: object) -> Value:
    """Convert a JSON parameter to a SQLite value.

    A number is always REAL, because JavaScript has no other kind. An array of bytes is a blob.
    """
    match value:
        case None:
            return None
        case bool():
            return "true" if value else "false"
        case int() | float():
            return _json_number_to_real(value)
        case str():
            text = _replace_lone_surrogates(value)
            return _checked_parameter_size(text, len(text.encode()))
        case _:
            return _json_array_to_blob(value)


def _json_array_to_blob(value: object) -> Value:
    if not _is_list(value):
        raise InvalidQueryRequest(_UNSUPPORTED_PARAMETER_TYPE_MESSAGE)
    numbers = [one for one in value if type(one) is int and one in _VALID_BYTE_VALUES]
    if len(numbers) != len(value):
        raise InvalidQueryRequest(_UNSUPPORTED_PARAMETER_TYPE_MESSAGE)
    return _checked_parameter_size(bytes(numbers), len(value))


def _json_number_to_real(value: float) -> float:
    try:
        return float(value)
    except OverflowError as error:
        raise InvalidQueryRequest(
            "a numeric parameter is too large for a 64-bit float. Nothing was run."
        ) from error


def _replace_lone_surrogates(text: str) -> str:
    """Replace each lone surrogate with U+FFFD. JavaScript makes one when it cuts a string inside an emoji."""
    return text if text.isascii() else _SURROGATE_PATTERN.sub("\ufffd", text)


def replace_lone_surrogate_escapes(body: bytes) -> bytes | bytearray:
    """Replace each escaped lone surrogate in a JSON body with U+FFFD, because msgspec rejects lone surrogates."""
    if rb"\ud" not in body and rb"\uD" not in body:
        return body
    # With escaped backslashes spelled as numbers, each remaining backslash starts an escape.
    body = body.replace(rb"\\", rb"\u005c")
    replaced = bytearray(body)
    # One search of a large body would hold the GIL for seconds.
    for start in range(0, len(body), _SCAN_BLOCK_BYTES):
        stop = start + _SCAN_BLOCK_BYTES
        for found in _LONE_SURROGATE_ESCAPE.finditer(body, start, stop + _SURROGATE_PAIR_BYTES):
            if found.start() < stop:
                replaced[found.start() : found.end()] = rb"\ufffd"
    return replaced


def _checked_parameter_size(value: str | bytes, size: int) -> str | bytes:
    if size > limits.D1_VALUE_BYTES:
        raise InvalidQueryRequest(VALUE_TOO_BIG_MESSAGE)
    return value


def _is_list(value: object) -> TypeGuard[list[object]]:
    return isinstance(value, list)
