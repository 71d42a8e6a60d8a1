"""One tenant's share of a thread pool."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class Lane(Executor):
    """Runs calls in order on a shared pool, at most `limit` at a time. It has no thread of its own.

    Each call joins the back of the pool's queue only when the lane has room, so busy lanes take turns.
    The owner must bound the number of calls that it submits.
    """

    def __init__(self, pool: Executor, limit: int = 1) -> None:
        self._pool, self._limit = pool, limit
        self._lock = threading.Lock()
        self._waiting: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._running = 0

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule a call."""
        future: Future[T] = Future()
        work = partial(fn, *args, **kwargs)
        with self._lock:
            if self._running < self._limit:
                self._pool.submit(self._run, future, work)
                self._running += 1
            else:
                self._waiting.append((future, work))
        return future

    def _run(self, future: Future[T], work: Callable[[], T]) -> None:
        try:
            if future.set_running_or_notify_cancel():
                future.set_result(work())
        except BaseException as error:  # noqa: BLE001 - the future's owner receives it
            future.set_exception(error)
        finally:
            with self._lock:
                if self._waiting:
                    self._pool.submit(partial(self._run, *self._waiting.popleft()))
                else:
                    self._running -= 1
