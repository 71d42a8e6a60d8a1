"""Encodes query results as JSON in small parts, within the client's share of the gateway's memory and time."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from itertools import chain
from operator import length_hint
from sys import getsizeof
from time import monotonic
from typing import Final, NamedTuple, TypeVar

import msgspec
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from raylite.client.execution.cursors import RowBatch
from raylite.gateway.http.access import Access
from raylite.gateway.http.budget import Ticket, ticket_of
from raylite.protocol.errors import Error, LimitExceeded, OutcomeUnknown, Overloaded
from raylite.protocol.query import Answer, Failure, Rows, Value

_PART_VALUES: Final = 4096
_PART_BYTES: Final = 64 << 10
"""The most values, and the most bytes of text and blobs, in a part of several rows. It takes about a millisecond."""
_BYTES_PER_VALUE: Final = 56
"""The memory of a Python value and of the reference to it, without the content of a text or blob."""
_COPIES_OF_CONTENT: Final = 2
_SHORT_VALUE_BYTES: Final = 32
_NAME_BYTES_PER_VALUE: Final = _PART_BYTES // _PART_VALUES
"""The length of column names that counts as one value."""
_JSON_BYTES_PER_VALUE: Final = 40
BASE64_BYTES_PER_BYTE: Final = 4 / 3
_CONTENT_TYPE: Final = (b"content-type", b"application/json")
_PLACEHOLDER: Final = b"\0"
"""Marks the place of `JsonParts` in encoded JSON, which otherwise escapes this byte."""

Part = bytes | memoryview
_AnswerT = TypeVar("_AnswerT", bound=Answer | Failure)


class JsonParts:
    """Encoded JSON that stays in parts, because joining them would need their memory twice."""

    def __init__(self, parts: list[Part]) -> None:
        self.parts = parts


EncodedJson = msgspec.Raw | JsonParts


class RowRange(NamedTuple):
    """Some rows of one result, with the size of their text and blobs."""

    start: int
    stop: int
    content_bytes: int


class _ResultMemory(NamedTuple):
    """The memory of a query's results in bytes. `encode_in_parts` frees only `rows`."""

    rows: int = 0
    columns: int = 0
    json: int = 0


class _ReservedRows(list[tuple[Value, ...]]):
    """The rows of a query's first result, with the reserved memory and the measured ranges of all its results."""

    memory: _ResultMemory
    ranges: list[list[RowRange]]


async def run_within_share(
    access: Access,
    run: Callable[[float], Awaitable[_AnswerT]],
    seconds: float,
    json_bytes_per_blob_byte: float = 0.0,
    *,
    may_repeat: bool = True,
) -> _AnswerT:
    """Run a query, and reserve the memory that `encode_results` or `encode_in_parts` needs for its results.

    A read's results that do not fit the client's share are discarded. The read waits for their size, and runs again.

    Args:
        access: The request's access.
        run: Runs the query within the given seconds.
        seconds: The time for all runs and waits.
        json_bytes_per_blob_byte: The size in JSON of a blob's byte, or 0 if the request keeps no JSON.
        may_repeat: Whether the query may run again if it has written nothing.

    Raises:
        Error: The errors of `run` and of `encode_results`, or `Unauthorized` if the access ended during a wait.
    """
    ticket = access.ticket
    deadline = monotonic() + seconds
    reserved = 0
    try:
        while isinstance(answer := await run(seconds), Answer):
            results = answer.results
            if is_small([one.rows for one in results], count_columns(results)):
                break
            ranges = [[*_measure(one.rows)] for one in results]
            needed = _estimate_memory(results, ranges, json_bytes_per_blob_byte)
            size = sum(needed)
            try:
                if size > reserved:
                    ticket.memory.grow(size - reserved)
            except (LimitExceeded, Overloaded) as error:
                refusal = dropped_rows_error(error, results)
                for one in results:  # reference cycles could keep the answer until a full collection
                    one.rows.clear()
                results.clear()
                if isinstance(error, LimitExceeded) or not may_repeat or answer.wrote or answer.cursor:
                    raise refusal from None
            else:
                reserved = max(0, reserved - size)
                rows = _ReservedRows(results[0].rows)
                rows.memory, rows.ranges = needed, ranges
                results[0].rows.clear()
                results[0] = msgspec.structs.replace(results[0], rows=rows)
                break
            ticket.memory.add(-reserved)
            reserved = 0
            try:
                async with asyncio.timeout(deadline - monotonic()):
                    await ticket.client.reserve(ticket.memory, size)
            except TimeoutError:
                raise refusal from None
            reserved = size
            await access.check_again()
            seconds = max(0.001, deadline - monotonic())
    finally:
        if reserved:
            ticket.memory.add(-reserved)
    return answer


def is_reserved(results: Sequence[Rows]) -> bool:
    """Return whether `run_within_share` has found these results too large for one step, and reserved their memory."""
    return bool(results) and type(results[0].rows) is _ReservedRows


def _estimate_memory(
    results: Sequence[Rows], ranges: list[list[RowRange]], json_bytes_per_blob_byte: float
) -> _ResultMemory:
    batches = [one.rows for one in results]
    columns = count_columns(results)
    objects = _count_objects(batches)
    content_bytes = sum(one.content_bytes for one in chain.from_iterable(ranges))
    json_bytes = 0
    if json_bytes_per_blob_byte:
        values = chain.from_iterable(chain.from_iterable(one for one in batches if has_blobs(one)))
        blob_bytes = sum([len(one) for one in values if type(one) is bytes])
        json_bytes = _JSON_BYTES_PER_VALUE * (columns + objects) + content_bytes
        json_bytes += int((json_bytes_per_blob_byte - 1) * blob_bytes)
    return _ResultMemory(
        _BYTES_PER_VALUE * objects + _COPIES_OF_CONTENT * content_bytes,
        _BYTES_PER_VALUE * columns,
        json_bytes,
    )


def has_blobs(rows: RowBatch) -> bool:
    """Return whether any value is a blob."""
    return bytes in set(map(type, chain.from_iterable(rows)))


def count_columns(results: Sequence[Rows]) -> int:
    """Return the number of values that the results' columns count as, with the length of their names."""
    count = length = 0
    for one in results:
        count += len(one.columns)
        length += sum(map(len, one.columns))
    return max(count, length // _NAME_BYTES_PER_VALUE)


def encode_json(content: object) -> list[Part]:
    """Encode content that may contain `JsonParts`, and return the parts of the whole."""
    nested: list[JsonParts] = []

    def mark(value: JsonParts) -> msgspec.Raw:
        nested.append(value)
        return msgspec.Raw(_PLACEHOLDER)

    encoded = msgspec.json.encode(content, enc_hook=mark)
    if not nested:
        return [encoded]
    first, *others = encoded.split(_PLACEHOLDER)
    return [
        first,
        *chain.from_iterable((*one.parts, after) for one, after in zip(nested, others, strict=True)),
    ]


class JsonResponse(Response):
    """A JSON response whose content may contain `JsonParts`. It frees each part once that is sent."""

    media_type = "application/json"

    def __init__(self, content: object, status: int = 200, headers: Mapping[str, str] | None = None) -> None:
        self._parts = deque(encode_json(content))
        self.status_code = status
        self.background = None
        self.raw_headers = [(b"content-length", b"%d" % sum(map(len, self._parts))), _CONTENT_TYPE]
        for name, value in headers.items() if headers else ():
            self.raw_headers.append((name.lower().encode("latin-1"), value.encode("latin-1")))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await send(
                {"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers}
            )
            while True:
                body, freed_bytes = self._take_block()
                await send({"type": "http.response.body", "body": body, "more_body": bool(self._parts)})
                if not self._parts:
                    return
                ticket_of(scope).memory.add(-freed_bytes)
        finally:
            self._parts.clear()

    def _take_block(self) -> tuple[bytes, int]:
        """Remove the next bytes to send. Also return the size of the parts that end in them, and so are freed."""
        if len(self._parts) == 1 and len(self._parts[0]) <= _PART_BYTES:
            return bytes(self._parts.pop()), 0  # the end of the request frees the last part
        block: list[Part] = []
        room = _PART_BYTES
        freed_bytes = 0
        while self._parts and room:
            part = self._parts.popleft()
            if len(part) > room:
                view = memoryview(part)
                self._parts.appendleft(view[room:])
                part = view[:room]
            else:
                freed_bytes += memoryview(memoryview(part).obj).nbytes
            block.append(part)
            room -= len(part)
        return b"".join(block), freed_bytes


async def encode_results(
    ticket: Ticket,
    results: Sequence[Rows],
    convert: Callable[[Rows, RowBatch], Sequence[object]],
    build: Callable[[int, object], object],
) -> list[EncodedJson]:
    """Return the JSON of each result of one query. It counts as the request's memory. Large results lose their rows.

    A small result is never refused, so a write that returns few rows always reports its success.

    Args:
        ticket: The request's ticket.
        results: The results.
        convert: Returns the JSON values for some rows of a result.
        build: Returns the JSON value for the result with this index, given the value for its rows.

    Raises:
        LimitExceeded, Overloaded: The results do not fit the client's share, and the query changed nothing.
        OutcomeUnknown: They do not fit, and the query changed something.
    """
    batches = [one.rows for one in results]
    column_count = count_columns(results)
    encoded: list[EncodedJson] = []
    if is_small(batches, column_count):
        for one in results:
            small = msgspec.json.encode(build(len(encoded), convert(one, one.rows)))
            ticket.memory.add(len(small))
            encoded.append(msgspec.Raw(small))
        return encoded

    parts: list[Part] = []
    first = batches[0]
    reserved = first.memory if type(first) is _ReservedRows else _ResultMemory()
    spare = reserved.json
    before = ticket.memory.amount - sum(reserved)

    def grow(size_bytes: int) -> None:
        nonlocal spare
        if size_bytes > spare:
            ticket.memory.grow(size_bytes - spare)
        spare = max(0, spare - size_bytes)

    def encode(index: int, rows: RowBatch) -> bytes:
        return msgspec.json.encode(convert(results[index], rows))

    try:
        async with aclosing(encode_in_parts(ticket, batches, encode, column_count)) as arrays:
            async for array in arrays:
                if array is not None:
                    grow(len(array))
                    parts += (b"," if parts else b"[", memoryview(array)[1:-1])
                    continue
                is_short = sum(map(len, parts)) <= _PART_BYTES
                rows = (
                    msgspec.Raw(b"".join(parts or [b"["]) + b"]") if is_short else JsonParts([*parts, b"]"])
                )
                whole = encode_json(build(len(encoded), rows))
                grow(sum(map(len, whole)) - sum(map(len, parts)))
                encoded.append(JsonParts(whole) if len(whole) > 1 else msgspec.Raw(whole[0]))
                parts.clear()
    except (LimitExceeded, Overloaded) as error:
        parts.clear()  # the error's traceback refers to these
        encoded.clear()
        ticket.memory.add(before - ticket.memory.amount)
        raise dropped_rows_error(error, results) from None
    ticket.memory.add(-spare - reserved.columns)
    return encoded


def dropped_rows_error(error: Error, results: Sequence[Rows]) -> Error:
    """Return the error for results that the gateway refuses. After a write, it must not say that nothing has run."""
    if any(one.meta.changed_db or one.meta.changes for one in results):
        return OutcomeUnknown("the gateway", f"the rows of a write were dropped, because {error.summary}")
    return error


async def encode_in_parts(
    ticket: Ticket,
    batches: Sequence[RowBatch],
    encode: Callable[[int, RowBatch], bytes],
    column_count: int = 0,
) -> AsyncGenerator[bytes | None]:
    """Yield `encode(index, rows)` for the parts of each batch, and None after each batch.

    Unless they are few, the rows and `column_count` names count as the request's memory meanwhile, and the batches are
    then emptied. Raise the errors of `Hold.grow` and `Client.pause`.
    """
    if is_small(batches, column_count):
        for index, rows in enumerate(batches):
            if rows:
                yield encode(index, rows)
            yield None
        return
    client = ticket.client
    memory = ticket.memory
    reserved = batches[0] if batches and type(batches[0]) is _ReservedRows else None
    held = 0 if reserved is None else reserved.memory.rows

    def hold(size_bytes: int) -> None:
        nonlocal held
        memory.grow(size_bytes)
        held += size_bytes

    async def count() -> list[list[RowRange]]:
        hold(_BYTES_PER_VALUE * (column_count + _count_objects(batches)))
        ranges: list[list[RowRange]] = []
        for rows in batches:  # no pause comes before all rows are counted, or they would wait uncounted
            ranges.append([])
            for one in _measure(rows):
                hold(_COPIES_OF_CONTENT * one.content_bytes)
                ranges[-1].append(one)
                if len(ranges[-1]) % 16 == 0:
                    await asyncio.sleep(0)
        return ranges

    try:
        ranges = await count() if reserved is None else reserved.ranges
        for index, rows in enumerate(batches):  # the caller may have emptied some
            for start, stop, content_bytes in _split(rows, ranges[index] if rows else ()):
                await client.pause()
                yield await client.run(partial(encode, index, rows[start:stop]), content_bytes)
            await client.pause()
            yield None
    finally:
        memory.add(-held)
        for rows in batches:  # otherwise reference cycles could keep them until a full collection
            rows.clear()


def is_small(batches: Sequence[RowBatch], column_count: int) -> bool:
    """Return whether results can be encoded in one step. `column_count` comes from `count_columns`."""
    objects = column_count
    size = 0
    for rows in batches:
        if type(rows) is _ReservedRows:
            return False
        if rows:
            objects += len(rows) + sum(map(len, rows))
            if objects > _PART_VALUES:
                return False
            size += _content_bytes(rows)
    return objects <= _PART_VALUES and size <= _PART_BYTES


def _count_objects(batches: Sequence[RowBatch]) -> int:
    """Return the number of rows and values."""
    return sum(map(len, batches)) + sum(map(len, chain.from_iterable(batches)))


def _content_bytes(rows: RowBatch) -> int:
    """Return the memory of the texts and blobs. A character takes up to 4 bytes, which matters only in long texts."""
    size = sum(map(length_hint, chain.from_iterable(rows)))
    if rows and size > _SHORT_VALUE_BYTES * len(rows) * len(rows[0]):
        texts = [one for one in chain.from_iterable(rows) if type(one) is str and not one.isascii()]
        size += sum(map(getsizeof, texts)) - sum(map(len, texts))
    return size


def _measure(rows: RowBatch) -> Iterator[RowRange]:
    """Divide rows into ranges that have a single row, or at most the values of a part."""
    step = max(1, _PART_VALUES // max(1, max(map(len, rows), default=1)))
    for start in range(0, len(rows), step):
        stop = min(start + step, len(rows))
        yield RowRange(start, stop, _content_bytes(rows[start:stop]))


def _split(rows: RowBatch, measured: Sequence[RowRange]) -> Iterator[RowRange]:
    """Divide the ranges further, until each has a single row, or at most the bytes of a part."""
    for one in measured:
        start, stop, size = one
        if size > _PART_BYTES:
            size = 0
            for at in range(start, stop):
                row_bytes = _content_bytes(rows[at : at + 1])
                if size and size + row_bytes > _PART_BYTES:
                    yield RowRange(start, at, size)
                    start = at
                    size = 0
                size += row_bytes
        yield RowRange(start, stop, size)
