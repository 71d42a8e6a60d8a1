"""Base classes and helpers for the iterators over row streams, snapshots, changes and live results."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Self, TypeVar

from raylite.client.execution.json_encoding import NotJsonEncodable
from raylite.protocol.errors import ParameterError

ItemT = TypeVar("ItemT")


class BlockingIterator(NotJsonEncodable):
    """The base class of a blocking iterator. As a context manager, the iterator is closed at the end of the block."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def close(self) -> None:
        """End the iteration."""
        raise NotImplementedError


class AsyncioIterator(NotJsonEncodable):
    """The asyncio version of `BlockingIterator`."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def close(self) -> None:
        """End the iteration."""
        raise NotImplementedError


class NextItemWaiter:
    """Lets one consumer at a time wait for an iterator's next item, and lets any thread end that wait.

    Args:
        busy_message: The message of the `ParameterError` that a second consumer gets.
        busy_advice: The advice of that error.

    Attributes:
        is_closed: Whether `close` was called.
    """

    def __init__(self, busy_message: str, busy_advice: str) -> None:
        self._busy_error_args = busy_message, busy_advice
        self._fetch_task: asyncio.Task[object] | None = None
        self.is_closed = False

    async def wait(self, fetch: Callable[[], Coroutine[object, object, ItemT]]) -> ItemT | None:
        """Await `fetch` and return its result, or return None if `close` is called first."""
        if self.is_closed:
            return None
        if self._fetch_task is not None:
            raise ParameterError(*self._busy_error_args)
        self._fetch_task = task = asyncio.create_task(fetch())
        try:
            if not self.is_closed:  # another thread's `close` may have missed the task
                await asyncio.wait([task])
        finally:
            self._fetch_task = None
            task.cancel()
            task.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
        return None if self.is_closed else task.result()

    def close(self) -> None:
        """End the current wait and all later ones. Any thread may call this method."""
        self.is_closed = True
        if (task := self._fetch_task) is not None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                task.get_loop().call_soon_threadsafe(task.cancel)
