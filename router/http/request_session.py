"""Runs one HTTP request's statements in a database session, and formats the results as Cloudflare D1 does."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from raylite.policies import limits
from raylite.policies.query import Answer, Dialect, Mode, Rows, Statement, Value
from raylite.policies.session import (
    ALWAYS_PRIMARY_SESSION_STATE,
    FIRST_PRIMARY,
    SessionState,
    initial_session_state,
)
from raylite.router.execution.results import TimedQueryResponse
from raylite.router.execution.session_order import SessionAsker
from raylite.router.http.ports import TargetDatabase
from raylite.router.http.requests import StatementGroup


class HttpRequestDatabaseSession:
    """The database session in which the statements of one HTTP request run.

    Args:
        target: The database.
        constraint: Where reads may start: at a bookmark or later, on the primary (`first-primary`), or
            on any replica (`first-unconstrained`). With None, all queries run on the primary.
        may_write: Whether the client is allowed to write.

    Raises:
        BookmarkError: The constraint is invalid.
    """

    def __init__(self, target: TargetDatabase, constraint: str | None, *, may_write: bool = True) -> None:
        self._has_session_header = constraint is not None
        self._session_query_executor = open_session(target, constraint, Dialect.D1, may_write=may_write)

    async def run(self, groups: Sequence[StatementGroup]) -> TimedQueryResponse:
        """Run the request's statements atomically, and return the response. If one fails, raise its error.

        A single statement runs without an explicit transaction, unless it may have SQLite's OR FAIL clause,
        which would keep its partial changes after an error.
        """
        statements = tuple([statement for group in groups for statement in group.statements])
        mode = (
            Mode.RUN if len(statements) == 1 and not _may_have_or_fail_clause(statements[0]) else Mode.BATCH
        )
        return await self._session_query_executor.run_query(mode, statements, None)

    @property
    def bookmark(self) -> str:
        """The bookmark to return to the HTTP client, or "" if the client sent no session header.

        A failed query also advances it. If the outcome of a write in the session is unknown, this is
        `first-primary`, so that the client's next request goes to the primary.
        """
        if not self._has_session_header:
            return ""
        return (
            FIRST_PRIMARY if self._session_query_executor.doubts else self._session_query_executor.state.text
        )


def open_session(
    target: TargetDatabase, constraint: str | None, dialect: Dialect, *, may_write: bool
) -> SessionAsker:
    """Open the database session in which one HTTP request's queries run, starting from the client's bookmark.

    See `HttpRequestDatabaseSession` for the arguments and errors.
    """
    seconds = min(limits.D1_REQUEST_SECONDS, target.router.config.max_query_seconds)
    state = _initial_session_state(constraint)
    return SessionAsker(target.router, target.database_id, seconds, state, dialect, only_reads=not may_write)


def _may_have_or_fail_clause(statement: Statement) -> bool:
    """Return whether the statement may use SQLite's OR FAIL conflict clause.

    After a failure, SQLite keeps the rows that such a statement has already changed, but Cloudflare D1 keeps none.
    """
    return "FAIL" in statement.sql.upper()


def _initial_session_state(constraint: str | None) -> SessionState:
    if constraint is None:
        return ALWAYS_PRIMARY_SESSION_STATE
    return initial_session_state(constraint.strip()) if constraint.strip() else initial_session_state()


ROWS_AND_COLUMNS_FORMAT: Final = "ROWS_AND_COLUMNS"

JsonValue = None | int | float | str | list[int] | msgspec.Raw
_JSON_TEXT_BY_BYTE_VALUE: Final = [b"%d," % one for one in range(256)]
_BLOB_TO_JSON_CHUNK_BYTES: Final = 64 << 10
_SKIP_VALUE_SIZING_ABOVE_BYTES: Final = 80_000


def estimate_response_bytes(asked: TimedQueryResponse) -> int:
    """Estimate the size of a query's JSON response.

    If the column names of all rows already exceed `_SKIP_VALUE_SIZING_ABOVE_BYTES`, the lengths of the
    values are not added.
    """
    results = asked.answer.results
    name_bytes = sum(len(one.rows) * sum([8 + len(name) for name in one.columns]) for one in results)
    if name_bytes > _SKIP_VALUE_SIZING_ABOVE_BYTES:
        return name_bytes
    return name_bytes + sum(
        len(value) for one in results for row in one.rows for value in row if isinstance(value, str | bytes)
    )


def format_d1_results(
    asked: TimedQueryResponse, groups: Sequence[StatementGroup], results_format: str
) -> list[dict[str, object]]:
    """Format a query's results as Cloudflare D1's JSON, with one result for each SQL string of the request.

    Each string is a group of statements. A result has the rows of the group's last statement, and the summed changes of
    all its statements.
    """
    formatted: list[dict[str, object]] = []
    begin = 0
    for one in groups:
        end = begin + len(one.statements)
        results = asked.answer.results[begin:end]
        meta = _format_d1_result_metadata(asked.answer, results, asked.attempts)
        formatted.append(
            {"success": True, "results": _format_d1_rows(results[-1], results_format), "meta": meta}
        )
        begin = end
    return formatted


def d1_error_response_body(text: str) -> dict[str, object]:
    """Return the response body for a failed statement or batch. Cloudflare's D1 binding reads only `error`."""
    return {"success": False, "error": text}


def _format_d1_rows(rows: Rows, results_format: str) -> object:
    cells = [[to_json_value(one) for one in row] for row in rows.rows]
    if results_format == ROWS_AND_COLUMNS_FORMAT:
        return {"columns": rows.columns, "rows": cells}
    return [dict(zip(rows.columns, row, strict=True)) for row in cells]


def to_json_value(value: Value) -> JsonValue:
    """Return a SQLite value in its JSON form, in which a blob is an array of byte values.

    A long blob is returned as pre-encoded JSON, because a Python list would need eight times the memory.
    """
    if not isinstance(value, bytes):
        return value
    if len(value) <= _BLOB_TO_JSON_CHUNK_BYTES:
        return list(value)
    text = bytearray(b"[")
    for at in range(0, len(value), _BLOB_TO_JSON_CHUNK_BYTES):
        text += b"".join(
            [_JSON_TEXT_BY_BYTE_VALUE[one] for one in value[at : at + _BLOB_TO_JSON_CHUNK_BYTES]]
        )
    text[-1:] = b"]"
    return msgspec.Raw(text)


def _format_d1_result_metadata(answer: Answer, results: Sequence[Rows], attempts: int) -> dict[str, object]:
    metas = [one.meta for one in results]
    duration = sum(one.duration_ms for one in metas)
    return {
        "served_by": answer.served_by,
        "served_by_region": answer.region.upper(),
        "served_by_primary": answer.primary,
        "timings": {"sql_duration_ms": duration},
        "duration": duration,
        "changes": sum(one.changes for one in metas),
        "last_row_id": metas[-1].last_row_id,
        "changed_db": any(one.changed_db for one in metas),
        "size_after": metas[-1].size_after,
        "rows_read": metas[-1].rows_read or 0,
        "rows_written": metas[-1].rows_written or 0,
        "total_attempts": attempts,
    }
