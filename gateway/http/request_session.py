"""Runs one HTTP request's statements in a database session, and formats the results as Cloudflare D1 does."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import accumulate, pairwise, repeat
from typing import Final

import msgspec

from raylite.client.execution.cursors import RowBatch
from raylite.client.execution.results import TimedQueryResponse
from raylite.client.execution.session_order import SessionExecutor
from raylite.gateway.http.access import Access
from raylite.gateway.http.budget import Ticket
from raylite.gateway.http.ports import TargetDatabase
from raylite.gateway.http.requests import StatementGroup
from raylite.gateway.http.results import (
    EncodedJson,
    dropped_rows_error,
    encode_results,
    has_blobs,
    run_within_share,
)
from raylite.policies.session import (
    ALWAYS_PRIMARY_SESSION_STATE,
    FIRST_PRIMARY,
    SessionState,
    initial_session_state,
)
from raylite.protocol import limits
from raylite.protocol.errors import DatabaseNotFound, LimitExceeded
from raylite.protocol.query import Answer, Dialect, Mode, Rows, Statement, Value

_MAX_RENAMES_PER_REQUEST: Final = 5
_JSON_BYTES_PER_BLOB_BYTE: Final = 4


class HttpRequestDatabaseSession:
    """The database session in which the statements of one HTTP request run.

    Args:
        target: The database.
        constraint: Where reads may start: at a bookmark or later, on the primary (`first-primary`), or
            on any replica (`first-unconstrained`). With None, all queries run on the primary.
        may_write: Whether the client is allowed to write.
        find_renamed: Returns the database under its new name if it has been renamed, and otherwise None.

    Raises:
        BookmarkError: The constraint is invalid.
    """

    def __init__(
        self,
        target: TargetDatabase,
        constraint: str | None,
        *,
        may_write: bool = True,
        find_renamed: Callable[[TargetDatabase], Awaitable[TargetDatabase | None]] | None = None,
    ) -> None:
        self._has_session_header = constraint is not None
        self._target = target
        self._find_renamed = find_renamed
        self._open = partial(open_session, constraint=constraint, dialect=Dialect.D1, may_write=may_write)
        self._session_executor = self._open(target)

    async def run(self, groups: Sequence[StatementGroup], access: Access) -> TimedQueryResponse:
        """Run the request's statements atomically, and return the response. If one fails, raise its error.

        Also raise the errors of `run_within_share`.
        """
        statements = tuple([statement for group in groups for statement in group.statements])
        responses: list[TimedQueryResponse] = []

        async def run(seconds: float) -> Answer:
            responses.append(await self._run_under_any_name(statements, seconds))
            return responses[-1].answer

        await run_within_share(access, run, self._session_executor.seconds, _JSON_BYTES_PER_BLOB_BYTE)
        return responses[-1]

    async def _run_under_any_name(
        self, statements: tuple[Statement, ...], seconds: float
    ) -> TimedQueryResponse:
        mode = Mode.RUN if len(statements) == 1 else Mode.BATCH
        for _ in range(_MAX_RENAMES_PER_REQUEST):
            try:
                return await self._session_executor.run_query(mode, statements, seconds)
            except DatabaseNotFound:  # nothing has run, because a write in doubt raises `OutcomeUnknown`
                if not self._find_renamed or (renamed := await self._find_renamed(self._target)) is None:
                    raise
            self._target = renamed
            self._session_executor = self._open(renamed)
        return await self._session_executor.run_query(mode, statements, seconds)

    @property
    def bookmark(self) -> str:
        """The bookmark to return to the HTTP client, or "" if the client sent no session header.

        A failed query also advances it. If the outcome of a write in the session is unknown, this is
        `first-primary`, so that the client's next request goes to the primary.
        """
        if not self._has_session_header:
            return ""
        return FIRST_PRIMARY if self._session_executor.doubts else self._session_executor.state.text


def open_session(
    target: TargetDatabase, constraint: str | None, dialect: Dialect, *, may_write: bool
) -> SessionExecutor:
    """Open the database session in which one HTTP request's queries run, starting from the client's bookmark.

    See `HttpRequestDatabaseSession` for the arguments and errors.
    """
    seconds = min(limits.D1_REQUEST_SECONDS, target.router.config.max_query_seconds)
    state = _initial_session_state(constraint)
    return SessionExecutor(
        target.router, target.database_id, seconds, state, dialect, only_reads=not may_write
    )


def _initial_session_state(constraint: str | None) -> SessionState:
    if constraint is None:
        return ALWAYS_PRIMARY_SESSION_STATE
    return initial_session_state(constraint.strip()) if constraint.strip() else initial_session_state()


ROWS_AND_COLUMNS_FORMAT: Final = "ROWS_AND_COLUMNS"

JsonValue = None | int | float | str | list[int] | msgspec.Raw
_JSON_TEXT_BY_BYTE_VALUE: Final = [b"%d," % one for one in range(256)]
_BLOB_TO_JSON_CHUNK_BYTES: Final = 64 << 10


async def encode_d1_results(
    ticket: Ticket,
    asked: TimedQueryResponse,
    groups: Sequence[StatementGroup],
    results_format: str,
    **extra_fields: object,
) -> list[EncodedJson]:
    """Encode a query's results as Cloudflare D1's JSON, with one result for each SQL string of the request.

    Each string is a group of statements. A result has the rows of the group's last statement, and the summed changes of
    all its statements. Raise the errors of `encode_results`.
    """
    results = asked.answer.results
    has_arrays = results_format == ROWS_AND_COLUMNS_FORMAT
    ends = [*accumulate(len(one.statements) for one in groups)]
    first_by_last = {end - 1: begin for begin, end in pairwise([0, *ends])}
    for index, one in enumerate(results):
        if index not in first_by_last:
            one.rows.clear()
    names = 0 if has_arrays else sum([len(one.rows) * sum(map(len, one.columns)) for one in results])
    if names > limits.D1_RESULT_BYTES:  # each row's object repeats them
        what = "the size of the column names in the result's rows"
        raise dropped_rows_error(LimitExceeded(what, names, limits.D1_RESULT_BYTES, "bytes"), results)

    def convert(result: Rows, rows: RowBatch) -> Sequence[object]:
        cells: Sequence[Sequence[object]] = (
            [[*map(to_json_value, row)] for row in rows] if has_blobs(rows) else rows
        )
        return cells if has_arrays else [*map(dict, map(zip, repeat(result.columns), cells))]

    def build(index: int, rows: object) -> object:
        if index not in first_by_last:
            return None
        meta = _format_d1_result_metadata(
            asked.answer, results[first_by_last[index] : index + 1], asked.attempts
        )
        table = {"columns": results[index].columns, "rows": rows} if has_arrays else rows
        return {"success": True, "results": table, "meta": meta, **extra_fields}

    encoded = await encode_results(ticket, results, convert, build)
    return [encoded[index] for index in first_by_last]


def d1_error_response_body(text: str) -> dict[str, object]:
    """Return the response body for a failed statement or batch. Cloudflare's D1 binding reads only `error`."""
    return {"success": False, "error": text}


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
