"""Runs a stream's requests and cursors, and encodes their results."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Awaitable, Iterable, Sequence
from contextlib import ExitStack, aclosing
from functools import partial
from itertools import islice
from typing import Final

import apsw
import msgspec

from raylite.client.execution.cursors import RowBatch, ServerCursorReader
from raylite.gateway.hrana.batch import after_earlier_steps, run_statement, run_steps
from raylite.gateway.hrana.stream import Executed, Stream
from raylite.gateway.http.access import Access
from raylite.gateway.http.budget import Ticket
from raylite.gateway.http.error_text import error_details
from raylite.gateway.http.results import EncodedJson, dropped_rows_error, encode_in_parts, encode_results
from raylite.protocol import limits
from raylite.protocol.errors import (
    Error,
    LimitExceeded,
    Overloaded,
    ParameterError,
    StatementError,
    Unauthorized,
)
from raylite.protocol.hrana import messages as m
from raylite.protocol.hrana.values import TypedValue, encode_values
from raylite.protocol.query import Rows
from raylite.protocol.sql.description import parameter_names
from raylite.protocol.sql.splitting import split_sql_statements

Json = dict[str, object]

EXTENDED_CODES: Final = "extended-codes"
"""A last part of the URL that makes `code` SQLite's extended code, as older versions of `@libsql/client` do for a file.

Tools that are built on those versions test for such codes. Newer versions promise the primary code.
"""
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


def encode_step_error(error: Error, access: Access) -> Json:
    """Return Hrana's error with the kind of code that the request's URL asks for."""
    encoded = encode_error(error)
    if access.request.path_params.get("option") == EXTENDED_CODES:
        encoded["code"] = encoded.get("extended_code", encoded["code"])
    return encoded


def encode_rows(_: Rows, rows: RowBatch) -> list[list[TypedValue]]:
    """Convert some rows of a result to Hrana's values."""
    return [*map(encode_values, rows)]


class Pipeline:
    """Runs the requests of one pipeline on its stream."""

    def __init__(self, stream: Stream, access: Access) -> None:
        self._stream = stream
        self._access = access
        self._memory = access.ticket.memory
        self._body_bytes = self._memory.amount

    async def run(self, requests: Sequence[m.StreamRequest]) -> list[Json]:
        """Return the result of each request. A request that fails does not stop the later ones."""
        results = list[Json]()
        for request in requests:
            try:
                if not isinstance(request, m.Close):  # a client can always give up its stream
                    await self._access.before_step()
                self._stream.before_request(request, requests)
                results.append({"type": "ok", "response": await self._respond(request)})
            except Error as error:
                results.append(
                    {"type": "error", "error": self._encode(encode_step_error(error, self._access))}
                )
        return results

    async def _respond(self, request: m.StreamRequest) -> Json:
        stream = self._stream
        if stream.is_closed:
            raise ParameterError("the stream is closed")
        response: Json = {"type": request.__struct_config__.tag}
        if isinstance(request, m.Execute | m.RunBatch | m.RunSequence | m.Describe):
            self._check_memory()
        match request:
            case m.Execute(stmt):
                executed = await run_statement(stream, stmt, self._access)
                if stmt.want_rows is False:
                    executed.rows.rows.clear()
                (response["result"],) = await encode_statement_results(self._access.ticket, [executed.rows])
            case m.RunBatch(batch):
                response["result"] = await self._run_batch(batch.steps)
            case m.RunSequence():
                await self._run_sequence(stream.resolve_sql(request))
            case m.Describe():
                response["result"] = await self._describe(stream.resolve_sql(request))
            case m.StoreSql(sql_id, sql):
                stream.store_sql(sql_id, sql)
            case m.CloseSql(sql_id):
                stream.close_sql(sql_id)
            case m.GetAutocommit():
                response["is_autocommit"] = stream.report_autocommit()
            case m.Close():
                stream.close()
        return response

    async def _run_batch(self, steps: Sequence[m.Step]) -> Json:
        results: list[object] = [None] * len(steps)
        errors = results.copy()
        async with aclosing(
            run_steps(self._stream, steps, self._access, admit=self._check_memory)
        ) as outcomes:
            async for index, outcome in outcomes:
                if isinstance(outcome, Error):
                    errors[index] = self._encode(encode_step_error(outcome, self._access))
                    continue
                try:
                    encoded = await encode_statement_results(
                        self._access.ticket, [one.rows for one in outcome.values()]
                    )
                except Error as error:
                    # The step has succeeded, so the conditions of later ones would mislead.
                    raise after_earlier_steps(error, index) from None
                for finished, result in zip(outcome, encoded, strict=True):
                    results[finished] = result
        return {"step_results": results, "step_errors": errors}

    async def _run_sequence(self, script: str) -> None:
        def split() -> list[m.Step]:
            sqls = islice(split_sql_statements(script), limits.HRANA_STEPS + 1)
            return [m.Step(m.Stmt(sql, want_rows=False)) for sql in sqls]

        steps = await self._access.ticket.client.run(split, len(script))
        async with aclosing(run_steps(self._stream, steps, self._access)) as outcomes:
            async for index, outcome in outcomes:
                if isinstance(outcome, Error):
                    raise after_earlier_steps(outcome, index)

    async def _describe(self, sql: str) -> msgspec.Raw:
        found = await self._stream.describe(sql)
        names = await self._access.ticket.client.run(partial(parameter_names, sql), len(sql))
        return self._encode(
            {
                "params": [{"name": name} for name in names],
                "cols": m.encode_columns(found.columns, found.declared_types),
                "is_explain": found.is_explain,
                "is_readonly": found.is_readonly,
            }
        )

    def _encode(self, value: object) -> msgspec.Raw:
        encoded = _ENCODER.encode(value)
        self._memory.add(len(encoded))
        return msgspec.Raw(encoded)

    def _check_memory(self) -> None:
        """Raise if no further statement may run. The result of the last one that runs may exceed the limit."""
        if (size := self._memory.amount - self._body_bytes) > limits.HRANA_RESPONSE_BYTES:
            raise LimitExceeded("the response", size, limits.HRANA_RESPONSE_BYTES, "bytes")
        self._memory.grow(0)


def encode_statement_results(ticket: Ticket, results: Sequence[Rows]) -> Awaitable[list[EncodedJson]]:
    """Return Hrana's result for each statement of a query. See `encode_results` for the errors."""

    def build(index: int, rows: object) -> Json:
        one = results[index]
        return {"cols": m.encode_columns(one.columns, one.declared_types), "rows": rows, **_counters(one)}

    return encode_results(ticket, results, encode_rows, build)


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


async def stream_cursor(
    stream: Stream, steps: Sequence[m.Step], access: Access, tail: bytearray
) -> AsyncGenerator[bytes]:
    """Run a batch, and yield its entries. Further rows are fetched only when the caller has taken the earlier ones.

    An error of the last step goes to `tail`, to be sent together with the end of the body. `@libsql/hrana-client`
    rejects the step's promise at once, but its caller can handle that only after the end. Node reports a rejection as
    unhandled if it has to wait for the network in between.
    """
    try:
        async with aclosing(run_steps(stream, steps, access, uses_cursors=True)) as outcomes:
            async for index, outcome in outcomes:
                if isinstance(outcome, Error):
                    lines = encode_lines(
                        [{"type": "step_error", "step": index, "error": encode_step_error(outcome, access)}]
                    )
                    if index + 1 < len(steps):
                        yield lines
                    else:
                        tail.extend(lines)
                    continue
                try:
                    async with aclosing(_stream_results(stream, steps, outcome, access)) as entries:
                        async for lines in entries:
                            yield lines
                except (LimitExceeded, Overloaded, Unauthorized) as error:
                    dropped = dropped_rows_error(error, [one.rows for one in outcome.values()])
                    raise after_earlier_steps(dropped, index) from None
    except Error as error:
        yield encode_lines([{"type": "error", "error": encode_error(error)}])


async def _stream_results(
    stream: Stream, steps: Sequence[m.Step], results: dict[int, Executed], access: Access
) -> AsyncGenerator[bytes]:
    """Yield the entries of the steps that one query has run. Only a step that ran alone can have a server cursor."""
    indexes = [*results]
    executed = [*results.values()]
    ends = [encode_lines([{"type": "step_end", **_counters(one.rows)}]) for one in executed]

    def begin(at: int) -> bytes:
        columns = m.encode_columns(executed[at].rows.columns, executed[at].rows.declared_types)
        return encode_lines([{"type": "step_begin", "step": indexes[at], "cols": columns}])

    with ExitStack() as stack:
        reader = None
        if (answer := executed[0].partial_answer) is not None:
            session = stream.session
            memory = access.ticket.memory
            reader = ServerCursorReader(session.router, answer, session.seconds, asyncio.get_running_loop())
            stack.callback(reader.close)
            memory.grow(limits.CURSOR_BATCH_BYTES)  # the reader fetches one batch ahead
            stack.callback(memory.add, -limits.CURSOR_BATCH_BYTES)
        batches = [one.rows.rows for one in executed]
        at = 0
        unsent = begin(0)
        while True:
            async with aclosing(encode_in_parts(access.ticket, batches, _encode_row_entries)) as parts:
                async for lines in parts:
                    if lines is not None:
                        yield unsent + lines
                        unsent = b""
                        await access.check_again()
                    elif at + 1 < len(executed):
                        yield unsent + ends[at]
                        at += 1
                        unsent = begin(at)
            if reader is None or reader.is_complete:
                break
            await access.before_step()
            batch = await reader.next_batch()
            batches = [[] if steps[indexes[0]].stmt.want_rows is False else batch]
        yield unsent + ends[at]


def _encode_row_entries(_: int, rows: RowBatch) -> bytes:
    return encode_lines({"type": "row", "row": encode_values(row)} for row in rows)
