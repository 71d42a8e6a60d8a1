"""The lock that lets a session or a transaction run one query at a time."""

from __future__ import annotations

import asyncio
import threading
from collections import deque

from raylite.protocol import limits
from raylite.protocol.errors import Overloaded, Unreachable
from raylite.router.query import calling_thread
from raylite.runtime.platform.machine import boottime


class SessionLock:
    """A first-in, first-out lock. Tasks on one event loop can wait for it. Other threads can only try to take it."""

    def __init__(self, name: str, owner: str = "session") -> None:
        self._database_name = name
        self._owner = owner
        self._lock = threading.Lock()
        self._waiters: deque[asyncio.Future[None]] = deque()
        self._loop: asyncio.AbstractEventLoop | None = None

    def try_acquire(self) -> bool:
        """Take the lock if it is free and no task is waiting. Return whether it was taken."""
        return not self._waiters and self._lock.acquire(blocking=False)

    async def acquire(self, seconds: float) -> float:
        """Wait at most `seconds` for the lock, and return how much of that time is left.

        Raises:
            Unreachable: The wait timed out.
            Overloaded: Too many tasks are waiting.
        """
        deadline = boottime() + seconds
        await calling_thread.move_to_event_loop()
        if len(self._waiters) >= limits.WAITING_QUERIES:
            raise Overloaded(
                f"the {self._owner}'s queue is full ({limits.WAITING_QUERIES:,} queries are waiting)",
                limits.WAITING_QUERIES,
                f"Wait for earlier queries to finish, or spread the queries over several {self._owner}s.",
            )
        self._loop = asyncio.get_running_loop()
        waiter = self._loop.create_future()
        self._waiters.append(waiter)
        self._grant_to_next_waiter()  # another thread may have just released the lock
        try:
            async with asyncio.timeout(seconds):
                await asyncio.shield(waiter)
        except (TimeoutError, asyncio.CancelledError) as error:
            if waiter.done():
                self.release()
            else:
                self._waiters.remove(waiter)
            if isinstance(error, TimeoutError):
                raise Unreachable(
                    f"database {self._database_name!r}",
                    f"the query timed out waiting for an earlier query in the same {self._owner}",
                    f"Try again, or use a separate {self._owner} for each concurrent query.",
                ) from None
            raise
        return max(0.0, deadline - boottime())

    def release(self) -> None:
        """Release the lock. Any thread may call this method."""
        self._lock.release()
        if self._waiters and self._loop is not None:
            self._loop.call_soon_threadsafe(self._grant_to_next_waiter)

    def _grant_to_next_waiter(self) -> None:
        """Give the lock to the first waiting task, if the lock is free."""
        if self._waiters and self._lock.acquire(blocking=False):
            self._waiters.popleft().set_result(None)
