"""Turns a request's JSON into statements, with D1's rules for parameters and for what is rejected before it runs."""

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
from raylite.actors.sqlite.sql_text import statements
from raylite.policies import limits
from raylite.policies.query import Statement, Value
from raylite.policies.sql.tokens import trimmed
from raylite.router.http.error_text import NO_STATEMENT, NO_VACUUM, TOO_BIG, TOO_LONG, WRONG_COUNT, Refused

_BYTE: Final = range(256)
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_HIGH_ESCAPE: Final = rb"\\u[dD][89abAB][0-9a-fA-F]{2}"
_LOW_ESCAPE: Final = rb"\\u[dD][c-fC-F][0-9a-fA-F]{2}"
_LONE_ESCAPE: Final = re.compile(
    rb"%b(?!%b)|%b(?<!%b.{6})" % (_HIGH_ESCAPE, _LOW_ESCAPE, _LOW_ESCAPE, _HIGH_ESCAPE)
)
_TOO_MANY: Final = (
    f"the request has more than {limits.BATCH_STATEMENTS:,} statements. Nothing was run. "
    "Split it into smaller requests."
)
_PARAMETER: Final = (
    "a parameter has an unsupported type. Nothing was run. "
    "Use null, a boolean, a number, a string, or an array of integers from 0 to 255."
)


class Entry(msgspec.Struct):
    """One prepared statement as the binding sends it."""

    sql: str
    params: list[object] | None = None


class Group(msgspec.Struct, frozen=True):
    """The statements of one `SqlEntry`.

    The last one gets the entry's parameters, and its rows are the result.
    """

    statements: tuple[Statement, ...]


_DECODER: Final = msgspec.json.Decoder(Entry | list[Entry])


def decoded(body: bytes) -> tuple[list[Group], bool]:
    """Return the statement groups of a request body, and whether the body is a JSON array.

    Raises `RefusedQuery`.
    """
    try:
        with uncollected():
            found: Entry | list[Entry] = _DECODER.decode(_without_lone_surrogates(body))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Refused(
            f"invalid request body: {error}. Nothing was run. "
            'Send a JSON object with "sql" and optional "params", or an array of such objects.'
        ) from error
    if isinstance(found, Entry):
        return groups_of([found]), False
    return groups_of(found), True


_uncollected: Final = threading.Lock()
_inside: Final[list[bool]] = []


@contextmanager
def uncollected() -> Generator[None]:
    """Disable the garbage collector within the block. Several threads may use this at once.

    Decoding can create millions of small objects, and the collector would scan the heap after every few
    thousand.
    """
    with _uncollected:
        _inside.append(gc.isenabled())
        gc.disable()
    try:
        yield
    finally:
        with _uncollected:
            was_enabled = _inside.pop()
            if was_enabled and not _inside:
                gc.enable()


def groups_of(sent: Iterable[Entry]) -> list[Group]:
    """Split each entry into its statements, and bind its parameters. Raises `RefusedQuery`.

    As in D1, an entry with only comments and whitespace gets no group, and a request with only such entries
    is refused.
    """
    entries, held, left = list(sent), list[Group](), limits.BATCH_STATEMENTS
    if len(entries) > left:
        raise Refused(_TOO_MANY)
    for entry in entries:
        group = _group(entry, left)
        if group is not None:
            held.append(group)
            left -= len(group.statements)
    if not held:
        raise Refused(NO_STATEMENT)
    return held


def _group(entry: Entry, most: int) -> Group | None:
    sql = _well_formed(entry.sql)
    if len(sql.encode()) > limits.SQL_BYTES:  # check before splitting, which costs time for each statement
        raise Refused(TOO_LONG)
    if len(entry.params or ()) > limits.PARAMETERS:
        raise Refused(WRONG_COUNT)
    cut = list(islice(statements(sql), most + 1))
    if len(cut) > most:
        raise Refused(_TOO_MANY)
    first, *rest = map(trimmed, cut or [""])
    if not first:
        return None
    texts = [first, *[one.lstrip() for one in rest]]
    if any(len(one.encode()) > limits.D1_SQL_BYTES for one in texts):
        raise Refused(TOO_LONG)
    if any(map(is_vacuum, texts)):
        raise Refused(NO_VACUUM)
    params = entry.params or []
    last = Statement(texts[-1], tuple([_value(one) for one in params]))
    return Group((*[Statement(one) for one in texts[:-1]], last))


def _value(value: object) -> Value:
    """Convert a JSON parameter to a SQLite value.

    A number is always REAL, because JavaScript has no other kind. An array of bytes is a blob.
    """
    match value:
        case None:
            return None
        case bool():
            return "true" if value else "false"
        case int() | float():
            return _real(value)
        case str():
            text = _well_formed(value)
            return _bounded(text, len(text.encode()))
        case _:
            return _blob(value)


def _blob(value: object) -> Value:
    if not _is_list(value):
        raise Refused(_PARAMETER)
    numbers = [one for one in value if type(one) is int and one in _BYTE]
    if len(numbers) != len(value):
        raise Refused(_PARAMETER)
    return _bounded(bytes(numbers), len(value))


def _real(value: float) -> float:
    try:
        return float(value)
    except OverflowError as error:
        raise Refused("a numeric parameter is too large for a 64-bit float. Nothing was run.") from error


def _well_formed(text: str) -> str:
    """Replace each lone surrogate with U+FFFD. JavaScript makes one when it cuts a string inside an emoji."""
    return text if text.isascii() else _SURROGATE.sub("\ufffd", text)


def _without_lone_surrogates(body: bytes) -> bytes:
    """Apply `_well_formed` to the escapes in JSON, because msgspec rejects a lone surrogate."""
    if rb"\ud" not in body and rb"\uD" not in body:
        return body
    # With escaped backslashes spelled as numbers, each remaining backslash starts an escape.
    return _LONE_ESCAPE.sub(rb"\\ufffd", body.replace(rb"\\", rb"\u005c"))


def _bounded(value: str | bytes, size: int) -> str | bytes:
    if size > limits.D1_VALUE_BYTES:
        raise Refused(TOO_BIG)
    return value


def _is_list(value: object) -> TypeGuard[list[object]]:
    return isinstance(value, list)
