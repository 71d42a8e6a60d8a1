"""A thread pool that keeps working after the main thread has returned, and executors that share it fairly.

`ThreadPoolExecutor` rejects work from that moment, although the program's non-daemon threads may still use raylite,
and `raylite.shutdown` runs later still. Code that can run in a user's process uses this pool instead.
"""

from __future__ import annotations

import asyncio
import contextvars
import os
import queue
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any, Final, ParamSpec, TypeVar

from raylite.runtime.platform.green_threads import new_thread_queue

SubmittedCallParams = ParamSpec("SubmittedCallParams")
ResultT = TypeVar("ResultT")
_THREAD_IDLE_TIMEOUT_SECONDS: Final = 5.0
"""A thread without work for this long exits. Starting another takes about 0.1 ms."""


class DaemonThreadPoolExecutor(Executor):
    """Runs calls on up to `max_workers` daemon threads, which start on demand and exit when idle."""

    def __init__(
        self, max_workers: int, name: str, idle_seconds: float = _THREAD_IDLE_TIMEOUT_SECONDS
    ) -> None:
        self._max_workers = max_workers
        self._thread_name_prefix = name
        self._idle_timeout_seconds = idle_seconds
        self._is_shut_down = False
        self._reset_workers_and_queue()

    def _reset_workers_and_queue(self) -> None:
        self._call_queue: queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = new_thread_queue()
        self._lock = threading.Lock()
        self._workers: list[threading.Thread] = []
        self._unfinished_futures: set[Future[Any]] = set()
        self._pid = os.getpid()

    def submit(
        self,
        fn: Callable[SubmittedCallParams, ResultT],
        /,
        *args: SubmittedCallParams.args,
        **kwargs: SubmittedCallParams.kwargs,
    ) -> Future[ResultT]:
        """Schedule a call. Raise `RuntimeError` after `shutdown`."""
        future: Future[ResultT] = Future()
        if self._pid != os.getpid():  # a forked child has none of the threads
            self._reset_workers_and_queue()
        with self._lock:
            if self._is_shut_down:
                raise RuntimeError("cannot schedule new futures after shutdown")
            if len(self._workers) <= len(self._unfinished_futures) and len(self._workers) < self._max_workers:
                worker = threading.Thread(
                    target=self._run_worker_loop,
                    name=f"{self._thread_name_prefix}_{len(self._workers)}",
                    daemon=True,
                )
                worker.start()
                self._workers.append(worker)
            self._unfinished_futures.add(future)
            self._call_queue.put((future, partial(fn, *args, **kwargs)))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End the threads once the scheduled calls have run. See `Executor.shutdown`."""
        with self._lock:
            self._is_shut_down = True
            cancelled = list(self._unfinished_futures) if cancel_futures else []
            workers = list(self._workers)
        for future in cancelled:
            future.cancel()
        for _ in workers:
            self._call_queue.put(None)
        if wait:
            for worker in workers:
                worker.join()

    def _run_worker_loop(self) -> None:
        while (call := self._wait_for_next_call()) is not None:
            self._run_call(*call)
            del call  # an idle thread must not keep the arguments and the result alive

    def _wait_for_next_call(self) -> tuple[Future[Any], Callable[[], Any]] | None:
        """Wait for the next queued call and return it. Return None if this thread should exit."""
        while True:
            try:
                return self._call_queue.get(timeout=self._idle_timeout_seconds)
            except queue.Empty:
                with self._lock:
                    if self._call_queue.empty():  # otherwise `submit` has just counted on this thread
                        self._workers.remove(threading.current_thread())
                        return None

    def _run_call(self, future: Future[ResultT], work: Callable[[], ResultT]) -> None:
        try:
            _run_and_set_future(future, work)
        finally:
            with self._lock:
                self._unfinished_futures.discard(future)


class ConcurrencyLimitedExecutor(Executor):
    """Runs calls in order on a shared pool, at most `limit` at a time. It has no thread of its own.

    Each call joins the back of the pool's queue only when this executor is below its limit, so busy executors take
    turns. The owner must bound the number of calls that it submits.
    """

    def __init__(self, pool: Executor, limit: int = 1) -> None:
        self._shared_pool = pool
        self._max_running_calls = limit
        self._lock = threading.Lock()
        self._queued_calls: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._running = 0

    def submit(
        self,
        fn: Callable[SubmittedCallParams, ResultT],
        /,
        *args: SubmittedCallParams.args,
        **kwargs: SubmittedCallParams.kwargs,
    ) -> Future[ResultT]:
        """Submit a call to the shared pool, or queue it here if the concurrency limit is reached. Return its future."""
        future: Future[ResultT] = Future()
        work = partial(fn, *args, **kwargs)
        with self._lock:
            if self._running < self._max_running_calls:
                self._shared_pool.submit(self._run_call_and_submit_next, future, work)
                self._running += 1
            else:
                self._queued_calls.append((future, work))
        return future

    def _run_call_and_submit_next(self, future: Future[ResultT], work: Callable[[], ResultT]) -> None:
        try:
            _run_and_set_future(future, work)
        finally:
            with self._lock:
                if self._queued_calls:
                    self._shared_pool.submit(
                        partial(self._run_call_and_submit_next, *self._queued_calls.popleft())
                    )
                else:
                    self._running -= 1


def _run_and_set_future(future: Future[ResultT], work: Callable[[], ResultT]) -> None:
    """Run `work` unless the future was cancelled, and give the future its result or exception."""
    try:
        if future.set_running_or_notify_cancel():
            future.set_result(work())
    except BaseException as error:  # noqa: BLE001 - the future's owner receives it
        future.set_exception(error)


async def run_in_daemon_thread(work: Callable[[], ResultT]) -> ResultT:
    """Run `work` on a new daemon thread, and return its result.

    Use this instead of `asyncio.to_thread` where the loop's default executor belongs to the user's program.
    """
    executor = DaemonThreadPoolExecutor(1, "raylite-call")
    try:
        return await asyncio.wrap_future(executor.submit(contextvars.copy_context().run, work))
    finally:
        executor.shutdown(wait=False)
