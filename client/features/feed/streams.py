"""The iterators over a change feed, with and without asyncio."""

from __future__ import annotations

import math
from collections import deque
from functools import partial
from typing import NoReturn

from raylite.client.execution.executors import QueryExecutor
from raylite.client.execution.iterators import AsyncioIterator, BlockingIterator, NextItemWaiter
from raylite.client.execution.parameters import resolve_timeout_seconds
from raylite.client.features.feed.reader import Change, FeedReader
from raylite.protocol.errors import NotAllowed, ParameterError
from raylite.router.background import run_read_only_coroutine


class _ChangeIteratorBase:
    """The state that `Changes` and `AsyncChanges` share. See `Database.changes` for the arguments."""

    def __init__(
        self,
        executor: QueryExecutor,
        after: str | None = None,
        *,
        follow: bool = True,
        idle_timeout: float | None = None,
        timeout: float | None = None,
    ) -> None:
        is_number = isinstance(idle_timeout, int | float) and not isinstance(idle_timeout, bool)
        if idle_timeout is not None and not (is_number and idle_timeout >= 0):
            raise ParameterError(f"idle_timeout must be None or a number of seconds, not {idle_timeout!r}")
        seconds = None if timeout is None else resolve_timeout_seconds(timeout, 0.0, executor.config)
        self._feed_reader = FeedReader(executor, after, follow=follow, seconds=seconds)
        self._database_name = executor.router.name
        self._idle_timeout_seconds = math.inf if idle_timeout is None else idle_timeout
        self._buffer: deque[Change] = deque()
        self._waiter = NextItemWaiter(
            "another thread or task is already waiting for this iterator's next change",
            "Call `changes()` once for each consumer.",
        )
        self.cursor = after

    def __repr__(self) -> str:
        return f"<{'closed ' if self._waiter.is_closed else ''}change feed of {self._database_name}>"

    def __reduce__(self) -> NoReturn:
        raise NotAllowed(
            "pickling an iterator over changes",
            "Pass the database and the cursor, and call `changes()` in the other process.",
        )

    @property
    def served_by(self) -> str:
        """The name of the primary or replica that served the latest read, or `""` before the first."""
        return self._feed_reader.served_by

    async def _fill_buffer_if_empty(self, seconds: float) -> None:
        """If no change is buffered, read more from the feed. Wait at most `seconds`, or until `close` is called."""
        if not self._buffer:
            await self._waiter.wait(partial(self._read_into_buffer, seconds))

    async def _read_into_buffer(self, seconds: float) -> None:
        self._buffer += await self._feed_reader.read(seconds)

    def _take_buffered_change(self) -> Change | None:
        if self._waiter.is_closed or not self._buffer:
            return None
        self.cursor = self._buffer[0].cursor
        return self._buffer.popleft()


class Changes(_ChangeIteratorBase, BlockingIterator):
    """An iterator over `Change` objects, created by `Database.changes`. Use it from one thread at a time.

    After an error or an `idle_timeout`, another loop over the same iterator continues where the last one stopped. The
    iterator holds nothing on the server, so it need not be closed.

    Attributes:
        cursor: The cursor of the last change that the iterator returned. Before the first, it is `after`.
    """

    def __next__(self) -> Change:
        if not (self._buffer or self._waiter.is_closed):
            run_read_only_coroutine(self._fill_buffer_if_empty(self._idle_timeout_seconds))
        if (change := self._take_buffered_change()) is None:
            raise StopIteration
        return change

    def close(self) -> None:
        """End the iteration, even if another thread is waiting for the next change. Safe to repeat."""
        self._waiter.close()


class AsyncChanges(_ChangeIteratorBase, AsyncioIterator):
    """The asyncio version of `Changes`, for use with `async for`. Cancelling a wait loses no change.

    Attributes:
        cursor: The cursor of the last change that the iterator returned. Before the first, it is `after`.
    """

    async def __anext__(self) -> Change:
        await self._fill_buffer_if_empty(self._idle_timeout_seconds)
        if (change := self._take_buffered_change()) is None:
            raise StopAsyncIteration
        return change

    async def _start(self) -> None:
        """Read the first page without waiting for a change, so that a bad cursor raises now."""
        self._buffer += await self._feed_reader.read_page()

    async def _read(self, seconds: float) -> list[Change]:
        """Return the next changes. The list is empty at the end, or if there is none within `seconds`."""
        await self._fill_buffer_if_empty(seconds)
        return [*iter(self._take_buffered_change, None)]

    async def close(self) -> None:
        """End the iteration. See `Changes.close`."""
        self._waiter.close()
