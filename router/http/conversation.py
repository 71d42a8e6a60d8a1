"""Runs one request's statements in the session of its bookmark, and answers as D1's binding reads."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from raylite.policies import limits
from raylite.policies.query import Answer, Dialect, Mode, Rows, Statement, Value
from raylite.policies.session import FIRST_PRIMARY, PRIMARY_ONLY, SessionState, begin
from raylite.router.execution.results import Asked
from raylite.router.execution.session_order import SessionAsker
from raylite.router.http.ports import Target
from raylite.router.http.requests import Group


class Conversation:
    """One request's part in a session. constraint: its bookmark or D1's words, None if it has no session.

    may_write: whether its caller may.

    Raises `BookmarkError` for a constraint that is neither.
    """

    def __init__(self, target: Target, constraint: str | None, *, may_write: bool = True) -> None:
        self._has_session = constraint is not None
        self._asker = session_of(target, constraint, Dialect.D1, may_write=may_write)

    async def ask(self, groups: Sequence[Group]) -> Asked:
        """Runs all in one transaction, or a statement that is alone by itself; raises the query's error."""
        statements = tuple([statement for group in groups for statement in group.statements])
        mode = Mode.RUN if len(statements) == 1 and not _may_keep_rows(statements[0]) else Mode.BATCH
        return await self._asker.ask(mode, statements, None)

    @property
    def bookmark(self) -> str:
        """What the session has seen by now, errors included; "" without a session.

        Or what has its next request go to the primary, if nobody can say whether this one took effect.
        """
        if not self._has_session:
            return ""
        return FIRST_PRIMARY if self._asker.doubts else self._asker.state.text


def session_of(target: Target, constraint: str | None, dialect: Dialect, *, may_write: bool) -> SessionAsker:
    """Return the session of one request. See `Conversation` for the arguments and errors."""
    seconds = min(limits.D1_REQUEST_SECONDS, target.router.config.max_query_seconds)
    state = _state(constraint)
    return SessionAsker(target.router, target.database_id, seconds, state, dialect, only_reads=not may_write)


def _may_keep_rows(statement: Statement) -> bool:
    """Whether it may be OR FAIL, which keeps the rows before the one that fails: in D1 nothing of it stays."""
    return "FAIL" in statement.sql.upper()


def _state(constraint: str | None) -> SessionState:
    if constraint is None:
        return PRIMARY_ONLY
    return begin(constraint.strip()) if constraint.strip() else begin()


ROWS_AND_COLUMNS: Final = "ROWS_AND_COLUMNS"

Cell = None | int | float | str | list[int] | msgspec.Raw
_NUMBERS: Final = [b"%d," % one for one in range(256)]
_PART_BYTES: Final = 64 << 10
_MANY_BYTES: Final = 80_000


def weight(asked: Asked) -> int:
    """About how many bytes its answer has; much for many cells, which nobody looks at for this."""
    results = asked.answer.results
    named = sum(len(one.rows) * sum([8 + len(name) for name in one.columns]) for one in results)
    if named > _MANY_BYTES:
        return named
    return named + sum(
        len(value) for one in results for row in one.rows for value in row if isinstance(value, str | bytes)
    )


def entries(asked: Asked, groups: Sequence[Group], form: str) -> list[dict[str, object]]:
    """One success a group, with the rows of its last statement and the changes of all of them."""
    found: list[dict[str, object]] = []
    begin = 0
    for one in groups:
        end = begin + len(one.statements)
        results = asked.answer.results[begin:end]
        meta = _meta(asked.answer, results, asked.attempts)
        found.append({"success": True, "results": _results(results[-1], form), "meta": meta})
        begin = end
    return found


def failure(text: str) -> dict[str, object]:
    """A failure, of one statement or of all: the binding looks at `error` alone."""
    return {"success": False, "error": text}


def _results(rows: Rows, form: str) -> object:
    cells = [[cell(one) for one in row] for row in rows.rows]
    if form == ROWS_AND_COLUMNS:
        return {"columns": rows.columns, "rows": cells}
    return [dict(zip(rows.columns, row, strict=True)) for row in cells]


def cell(value: Value) -> Cell:
    """A blob is an array of numbers; as Python's a long one would take eight times its bytes."""
    if not isinstance(value, bytes):
        return value
    if len(value) <= _PART_BYTES:
        return list(value)
    text = bytearray(b"[")
    for at in range(0, len(value), _PART_BYTES):
        text += b"".join([_NUMBERS[one] for one in value[at : at + _PART_BYTES]])
    text[-1:] = b"]"
    return msgspec.Raw(text)


def _meta(answer: Answer, results: Sequence[Rows], attempts: int) -> dict[str, object]:
    each = [one.meta for one in results]
    duration = sum(one.duration_ms for one in each)
    return {
        "served_by": answer.served_by,
        "served_by_region": answer.region.upper(),
        "served_by_primary": answer.primary,
        "timings": {"sql_duration_ms": duration},
        "duration": duration,
        "changes": sum(one.changes for one in each),
        "last_row_id": each[-1].last_row_id,
        "changed_db": any(one.changed_db for one in each),
        "size_after": each[-1].size_after,
        "rows_read": each[-1].rows_read or 0,
        "rows_written": each[-1].rows_written or 0,
        "total_attempts": attempts,
    }
