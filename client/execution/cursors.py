"""Reads a result of any size in batches, with or without asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Final, NoReturn

import msgspec

from raylite.client.execution.executors import QueryExecutor
from raylite.client.execution.iterators import AsyncioIterator, BlockingIterator
from raylite.client.execution.parameters import resolve_timeout_seconds
from raylite.client.execution.results import Meta, TimedQueryResponse
from raylite.protocol import limits
from raylite.protocol.cursor import CursorBatch
from raylite.protocol.errors import CursorLost, Error, NotAllowed, OutcomeUnknown, ParameterError
from raylite.protocol.query import Answer, Mode, Rows, Statement, Value
from raylite.router.background import background
from raylite.router.query.calling_thread import call_soon_unless_closed
from raylite.router.query.cursor import CursorBatchFetcher
from raylite.router.query.router import Router
from raylite.runtime.platform.signals import reraise_if_from_signal_handler

RowBatch = list[tuple[Value, ...]]

_ROW_BATCH_DECODER: Final = msgspec.msgpack.Decoder(RowBatch)


def with_server_cursor_enabled(statement: Statement) -> Statement:
    """Return a copy of the statement that asks the server to open a cursor if the result is large."""
    return msgspec.structs.replace(statement, batch_bytes=limits.CURSOR_BATCH_BYTES)


class ServerCursorReader:
    """Reads the row batches that follow a query's first response from a server-side cursor.

    Garbage collection closes the cursor.

    Any failure, even an interrupt, is final, because the batch that was in transit may be lost.

    Args:
        router: The database's router.
        answer: The first response, which names a cursor.
        seconds: The time limit for each batch.
        loop: The router's event loop.

    Attributes:
        is_complete: Whether the last batch was returned.
    """

    def __init__(
        self, router: Router, answer: Answer, seconds: float, loop: asyncio.AbstractEventLoop
    ) -> None:
        self._database_name = router.name
        self._batch_timeout_seconds = seconds
        self._loop = loop
        self._batch_fetcher = CursorBatchFetcher(router, answer.served_by, answer.cursor)
        self._error: Error | None = None
        self.is_complete = False
        call_soon_unless_closed(loop, self._batch_fetcher.start)

    def __del__(self) -> None:
        if hasattr(self, "_batch_fetcher"):  # an interrupt can leave the object half constructed
            self.close()

    def keep_cursor_alive(self) -> None:
        """Keep the cursor open, because the program is still reading an earlier batch."""
        self._batch_fetcher.was_read_since_lease_renewal = True

    def next_batch_blocking(self) -> RowBatch:
        """Wait on the calling thread for the next batch. The router must run on the background loop."""
        self._raise_if_failed()
        try:
            wait = self._batch_timeout_seconds + limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS
            return self._decode_batch(
                background.run(self._batch_fetcher.take_next_batch(self._batch_timeout_seconds), wait)
            )
        except BaseException as error:  # noqa: BLE001 - raised again
            self._close_and_raise(error)

    async def next_batch(self) -> RowBatch:
        """Wait for the next batch of rows, and return it."""
        self._raise_if_failed()
        try:
            return self._decode_batch(await self._batch_fetcher.take_next_batch(self._batch_timeout_seconds))
        except BaseException as error:  # noqa: BLE001 - raised again
            self._close_and_raise(error)

    def close(self) -> None:
        """Close the cursor without waiting for the server. Any thread may call this."""
        call_soon_unless_closed(self._loop, self._batch_fetcher.close)

    async def close_and_wait(self) -> None:
        """Close the server-side cursor, and wait briefly for the server to acknowledge that."""
        await asyncio.shield(self._batch_fetcher.close())

    def _raise_if_failed(self) -> None:
        if self._error is not None:
            raise self._error.with_traceback(None)

    def _decode_batch(self, batch: CursorBatch) -> RowBatch:
        try:
            rows = _ROW_BATCH_DECODER.decode(batch.encoded_rows)
        except ValueError as error:
            reraise_if_from_signal_handler(error)
            raise CursorLost(self._database_name, f"a batch of rows is damaged: {error}") from error
        self.is_complete = batch.is_last
        return rows

    def _close_and_raise(self, error: BaseException) -> NoReturn:
        self.is_complete = False
        self.close()
        if isinstance(error, OutcomeUnknown):  # the background loop has ended or is blocked
            self._error = CursorLost(self._database_name, error.reason)
            raise self._error from None
        self._error = (
            error if isinstance(error, Error) else CursorLost(self._database_name, "a fetch was interrupted")
        )
        raise error


class _RowStreamBase:
    """The state that `RowStream` and `AsyncRowStream` share."""

    def __init__(
        self, router: Router, asked: TimedQueryResponse, seconds: float, loop: asyncio.AbstractEventLoop
    ) -> None:
        answer = asked.answer
        first = asked.answer.results[0]
        self._cursor_reader = ServerCursorReader(router, answer, seconds, loop) if answer.cursor else None
        self._first_batch = first.rows
        self._is_closed = False
        empty = msgspec.structs.replace(answer, results=[Rows(first.columns, [], first.meta)])
        self.columns: tuple[str, ...] = first.columns
        self.meta: Meta = msgspec.structs.replace(asked, answer=empty).results()[0].meta

    def __repr__(self) -> str:
        return f"<{'closed ' if self._is_closed else ''}row stream with columns {self.columns!r}>"

    def __reduce__(self) -> NoReturn:
        raise NotAllowed(
            "pickling a row stream", "Pass the statement, and call `stream()` in the other process."
        )

    def _take_first_batch(self) -> RowBatch:
        if self._is_closed:
            raise ParameterError("cannot read rows, because the stream is closed", "Run the statement again.")
        first = self._first_batch
        self._first_batch = []
        return first

    def _iterate_rows_with_keepalive(self, batch: RowBatch) -> Iterator[tuple[Value, ...]]:
        for row in batch:
            self._note_use()
            yield row

    def _note_use(self) -> None:
        """Keep the cursor open, because the program is still reading a batch."""
        if self._cursor_reader is not None:
            self._cursor_reader.keep_cursor_alive()


class RowStream(_RowStreamBase, BlockingIterator):
    """An iterator over the batches of one result, created by `Statement.stream`.

    Each batch is a non-empty list of tuples. All batches come from one snapshot of the database. As a context manager,
    the stream is closed at the end of the block. Use a stream from one thread at a time.

    Attributes:
        columns: The names of the columns, in order. A name can occur more than once.
        meta: Metadata about the statement's execution, as of the first batch.
    """

    def __next__(self) -> RowBatch:
        if first := self._take_first_batch():
            return first
        if self._cursor_reader is None or self._cursor_reader.is_complete:
            raise StopIteration
        return self._cursor_reader.next_batch_blocking()

    def rows(self) -> Iterator[tuple[Value, ...]]:
        """Return an iterator over the single rows of the remaining batches."""
        for batch in self:
            yield from self._iterate_rows_with_keepalive(batch)

    def close(self) -> None:
        """Stop the statement and discard the unread rows. Do nothing if the stream is already closed."""
        self._first_batch = []
        self._is_closed = True
        if self._cursor_reader is not None:
            self._cursor_reader.close()


class AsyncRowStream(_RowStreamBase, AsyncioIterator):
    """The asyncio version of `RowStream`, for use with `async for` and `async with`.

    Attributes:
        columns: The names of the columns, in order. A name can occur more than once.
        meta: Metadata about the statement's execution, as of the first batch.
    """

    async def __anext__(self) -> RowBatch:
        if first := self._take_first_batch():
            return first
        if self._cursor_reader is None or self._cursor_reader.is_complete:
            raise StopAsyncIteration
        return await self._cursor_reader.next_batch()

    async def rows(self) -> AsyncIterator[tuple[Value, ...]]:
        """Return an asynchronous iterator over the single rows of the remaining batches."""
        async for batch in self:
            for row in self._iterate_rows_with_keepalive(batch):
                yield row

    async def close(self) -> None:
        """Stop the statement and discard the unread rows. See `RowStream.close`."""
        self._first_batch = []
        self._is_closed = True
        if self._cursor_reader is not None:
            await self._cursor_reader.close_and_wait()


async def open_row_stream(
    executor: QueryExecutor, statement: Statement, seconds: float | None
) -> AsyncRowStream:
    """Run a statement and return its rows in batches. `seconds` limits each batch, and None means the default."""
    batch_seconds = resolve_timeout_seconds(seconds, executor.config.query_seconds, executor.config)
    asked = await executor.run_query(Mode.RUN, (with_server_cursor_enabled(statement),), seconds)
    return AsyncRowStream(executor.router, asked, batch_seconds, asyncio.get_running_loop())
