"""Runs a stream's requests and cursors, and encodes their results."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing, closing
from functools import partial
from itertools import islice
from typing import Final

import apsw
import msgspec

from raylite.policies import limits
from raylite.policies.errors import Error, LimitExceeded, ParameterError, StatementError
from raylite.policies.hrana import messages as m
from raylite.policies.hrana.values import encode_values
from raylite.policies.query import Rows, Value
from raylite.policies.sql.description import parameter_names
from raylite.policies.sql.splitting import split_sql_statements
from raylite.router.execution.cursors import RowBatch, ServerCursorReader
from raylite.router.hrana.batch import after_earlier_steps, run_steps
from raylite.router.hrana.stream import Executed, Stream
from raylite.router.http.error_text import error_details
from raylite.router.http.reading import run_in_thread_if_large

Json = dict[str, object]

_BYTES_PER_VALUE: Final = 32
_ENCODER: Final = msgspec.json.Encoder()
_UNICODE_LINE_BREAKS: Final = {one.encode(): b"\\u%04x" % ord(one) for one in "\x85\u2028\u2029"}
"""JSON permits these in strings, but some drivers would split a cursor's line there."""


def encode_error(error: Error, bookmark: str = "") -> Json:
    """Return Hrana's error. Its code is SQLite's, or else the name of raylite's class, as in `TRANSACTION_LOST`."""
    details = error_details(error, bookmark)
    if isinstance(error, StatementError):
        code = apsw.mapping_result_codes.get(error.code & 0xFF, "SQLITE_ERROR")
        extended = apsw.mapping_extended_result_codes.get(error.code, code)
        return {"message": details.arguments[0], "code": code, "extended_code": extended, "raylite": details}
    code = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", details.name).upper()
    return {"message": str(details.to_error()), "code": code, "raylite": details}


def encoding_cost_bytes(rows: Sequence[Sequence[Value]]) -> int:
    """Estimate the size of some rows as JSON, from the last of them."""
    sample = rows[-1] if rows else ()
    sizes = (_BYTES_PER_VALUE + (len(one) if isinstance(one, str | bytes) else 0) for one in sample)
    return len(rows) * sum(sizes)


class ResponseBudget:
    """Limits the results that one pipeline holds in memory. The last result may exceed the limit."""

    def __init__(self) -> None:
        self._used_bytes = 0

    def encode(self, result: object) -> msgspec.Raw:
        """Encode a result, and count its size."""
        encoded = _ENCODER.encode(result)
        self._used_bytes += len(encoded)
        return msgspec.Raw(encoded)

    def check(self) -> None:
        """Raise `LimitExceeded` if no further statement may run."""
        if self._used_bytes > limits.HRANA_RESPONSE_BYTES:
            raise LimitExceeded("the response", self._used_bytes, limits.HRANA_RESPONSE_BYTES, "bytes")


async def respond(stream: Stream, request: m.StreamRequest, budget: ResponseBudget) -> Json:
    """Run one request of a pipeline, and return its response."""
    if stream.is_closed:
        raise ParameterError("the stream is closed")
    response: Json = {"type": request.__struct_config__.tag}
    match request:
        case m.Execute(stmt):
            budget.check()
            response["result"] = await _encode_result(await stream.execute(stream.bind(stmt)), stmt, budget)
        case m.RunBatch(batch):
            response["result"] = await _run_batch(stream, batch.steps, budget)
        case m.RunSequence():
            await _run_sequence(stream, stream.resolve_sql(request))
        case m.Describe():
            budget.check()
            response["result"] = budget.encode(await _describe(stream, stream.resolve_sql(request)))
        case m.StoreSql(sql_id, sql):
            stream.store_sql(sql_id, sql)
        case m.CloseSql(sql_id):
            stream.close_sql(sql_id)
        case m.GetAutocommit():
            response["is_autocommit"] = stream.report_autocommit()
        case m.Close():
            stream.close()
    return response


async def _run_batch(stream: Stream, steps: Sequence[m.Step], budget: ResponseBudget) -> Json:
    results: list[object] = [None] * len(steps)
    errors = results.copy()
    async for index, outcome in run_steps(stream, steps, admit=budget.check):
        if isinstance(outcome, Error):
            errors[index] = budget.encode(encode_error(outcome))
        else:
            results[index] = await _encode_result(outcome, steps[index].stmt, budget)
    return {"step_results": results, "step_errors": errors}


async def _run_sequence(stream: Stream, script: str) -> None:
    def split() -> list[m.Step]:
        return [m.Step(m.Stmt(sql)) for sql in islice(split_sql_statements(script), limits.HRANA_STEPS + 1)]

    async with aclosing(run_steps(stream, await run_in_thread_if_large(split, len(script)))) as outcomes:
        async for index, outcome in outcomes:
            if isinstance(outcome, Error):
                raise after_earlier_steps(outcome, index)


async def _describe(stream: Stream, sql: str) -> Json:
    found = await stream.describe(sql)
    return {
        "params": [{"name": name} for name in parameter_names(sql)],
        "cols": m.encode_columns(found.columns, found.declared_types),
        "is_explain": found.is_explain,
        "is_readonly": found.is_readonly,
    }


async def _encode_result(executed: Executed, stmt: m.Stmt, budget: ResponseBudget) -> msgspec.Raw:
    result = executed.rows
    rows = [] if stmt.want_rows is False else result.rows

    def encode() -> msgspec.Raw:
        columns = m.encode_columns(result.columns, result.declared_types)
        return budget.encode({"cols": columns, "rows": [*map(encode_values, rows)], **_counters(result)})

    return await run_in_thread_if_large(encode, encoding_cost_bytes(rows))


def _counters(result: Rows) -> Json:
    meta = result.meta
    return {
        "affected_row_count": meta.own_changes,
        "last_insert_rowid": str(meta.last_row_id) if meta.own_changes else None,
        "rows_read": meta.rows_read or 0,
        "rows_written": meta.rows_written or 0,
        "query_duration_ms": meta.duration_ms,
    }


def encode_lines(entries: Iterable[Json]) -> bytes:
    """Encode the entries of a cursor, one on each line."""
    lines = _ENCODER.encode_lines(entries)
    for raw, escaped in _UNICODE_LINE_BREAKS.items():
        lines = lines.replace(raw, escaped)
    return lines


async def stream_cursor(stream: Stream, steps: Sequence[m.Step]) -> AsyncGenerator[bytes]:
    """Run a batch, and yield its entries. Further rows are fetched only when the caller has taken the earlier ones."""
    try:
        async with aclosing(run_steps(stream, steps, uses_cursors=True)) as outcomes:
            async for index, outcome in outcomes:
                if isinstance(outcome, Error):
                    yield encode_lines(
                        [{"type": "step_error", "step": index, "error": encode_error(outcome)}]
                    )
                    continue
                result, encode = outcome.rows, partial(_encode_row_entries, steps[index].stmt)
                columns = m.encode_columns(result.columns, result.declared_types)
                lines = encode_lines([{"type": "step_begin", "step": index, "cols": columns}])
                lines += await encode(result.rows)
                if outcome.partial_answer is not None:
                    session, loop = stream.session, asyncio.get_running_loop()
                    reader = ServerCursorReader(session.router, outcome.partial_answer, session.seconds, loop)
                    with closing(reader):
                        while not reader.is_complete:
                            yield lines
                            lines = await encode(await reader.next_batch())
                yield lines + encode_lines([{"type": "step_end", **_counters(result)}])
    except Error as error:
        yield encode_lines([{"type": "error", "error": encode_error(error)}])


async def _encode_row_entries(stmt: m.Stmt, rows: RowBatch) -> bytes:
    if stmt.want_rows is False:
        return b""
    entries: Iterable[Json] = ({"type": "row", "row": encode_values(row)} for row in rows)
    return await run_in_thread_if_large(partial(encode_lines, entries), encoding_cost_bytes(rows))
