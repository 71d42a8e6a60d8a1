"""Read the statements that control transactions, with SQLite's own parser.

Every entry point carries these statements out itself, so the database's connection never sees them. A parser that
accepted more than SQLite would drop the text that it skipped, such as the statement after a missing semicolon.
"""

from __future__ import annotations

import enum
from contextlib import closing, suppress
from functools import lru_cache
from typing import Final, NamedTuple

import apsw

from raylite.protocol.errors import NotAllowed, StatementError
from raylite.protocol.sql.reader import TokenReader
from raylite.protocol.sql.tokens import first_word, is_empty_sql
from raylite.protocol.wording import shorten


class Action(enum.StrEnum):
    """What a statement does to the transaction."""

    BEGIN = "BEGIN"
    COMMIT = "COMMIT"
    ROLLBACK = "ROLLBACK"
    SAVEPOINT = "SAVEPOINT"
    RELEASE = "RELEASE"
    ROLLBACK_TO = "ROLLBACK TO"


class Control(NamedTuple):
    """A parsed statement. `savepoint` is the unquoted name, or None if the action concerns the whole transaction."""

    action: Action
    savepoint: str | None = None
    is_read_only: bool = False
    is_immediate: bool = False


COMMIT: Final = Control(Action.COMMIT)
ROLLBACK: Final = Control(Action.ROLLBACK)
_FIRST_WORDS: Final = frozenset({"BEGIN", "COMMIT", "END", "ROLLBACK", "SAVEPOINT", "RELEASE"})
_SAVEPOINT_ACTIONS: Final = {
    "BEGIN": Action.SAVEPOINT,
    "RELEASE": Action.RELEASE,
    "ROLLBACK": Action.ROLLBACK_TO,
}
_MAX_CACHED_CHARACTERS: Final = 100


def parse_control(sql: str) -> Control | None:
    """Parse a statement that controls a transaction, or return None for any other statement.

    The grammar is SQLite's, with libSQL's READONLY and CONCURRENT. A concurrent transaction queues for the writer like
    any other, and so never conflicts.

    Raises:
        StatementError: The statement is malformed.
        NotAllowed: Another statement follows it.
    """
    if first_word(sql) not in _FIRST_WORDS:
        return None
    return _parse_cached(sql) if len(sql) <= _MAX_CACHED_CHARACTERS else _parse(sql)


def _parse(sql: str) -> Control:
    reader = TokenReader(sql)
    start = reader.current.start
    is_read_only = is_immediate = False
    if reader.accept("BEGIN"):
        reader.accept("TRANSACTION")  # libSQL's drivers put the mode on either side of this word
        mode = reader.current
        if (is_read_only := reader.accept("READONLY")) or reader.accept("CONCURRENT"):
            sql = f"{sql[: mode.start]}DEFERRED{sql[mode.end :]}"
        is_immediate = reader.accept("IMMEDIATE") or reader.accept("EXCLUSIVE")
    return _compile(sql[start:])._replace(is_read_only=is_read_only, is_immediate=is_immediate)


_parse_cached: Final = lru_cache(64)(_parse)


def _compile(sql: str) -> Control:
    found: list[Control] = []

    def authorize(code: int, verb: str | None, name: str | None, *_: object) -> int:
        action = _SAVEPOINT_ACTIONS[verb or ""] if code == apsw.SQLITE_SAVEPOINT else Action(verb or "")
        found.append(Control(action, name))
        return apsw.SQLITE_OK

    def check_rest(_cursor: apsw.Cursor, compiled: str, _bindings: object) -> bool:
        if not is_empty_sql(sql[len(compiled) :]):
            action = found[0].action
            raise NotAllowed(f"other SQL after {action}", f"Run {action} as a separate statement.")
        return False

    with closing(apsw.Connection(":memory:")) as scratch, suppress(apsw.ExecTraceAbort):
        scratch.set_authorizer(authorize)
        scratch.set_exec_trace(check_rest)
        try:
            scratch.execute(sql)
        except (apsw.SQLError, ValueError) as error:  # APSW refuses a NUL and a lone surrogate
            raise StatementError(shorten(str(error))) from None
    return found[0]
