"""The background event loop, on which the blocking API runs its coroutines."""

from __future__ import annotations

import asyncio
import math
import os
import sys
import threading
import time
from collections.abc import Coroutine
from functools import partial
from typing import Generic, TypeVar, cast

from raylite.protocol import limits
from raylite.protocol.errors import OutcomeUnknown, Unreachable
from raylite.router.exit_order import register_exit_handler
from raylite.router.query import calling_thread
from raylite.runtime.platform import green_threads
from raylite.runtime.platform.event_loop import new_event_loop
from raylite.runtime.platform.executor import DaemonThreadPoolExecutor
from raylite.runtime.platform.signals import reraise_if_from_signal_handler

ResultT = TypeVar("ResultT")
_CTRL_C_CHECK_INTERVAL_SECONDS = 0.5
"""The longest time that a thread waits for a task before it wakes up, so that it can notice Ctrl-C."""
_EXECUTOR_THREAD_COUNT = min(32, (os.cpu_count() or 1) + 4)
"""The number of threads in the background loop's executor, which is the same as asyncio's default."""


class BackgroundLoop:
    """An event loop in its own thread. It starts on first use, and all threads of the process share it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | green_threads.LoopThread | None = None
        self._thread_id: int | None = None
        if sys.platform != "win32":
            os.register_at_fork(after_in_child=self._reset_after_fork)
        register_exit_handler(self.stop)

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The background event loop. The first access starts it."""
        if (loop := self._loop) is not None:
            return loop
        with self._lock:
            if self._loop is None:
                new_executor = partial(DaemonThreadPoolExecutor, _EXECUTOR_THREAD_COUNT, "raylite")
                if green_threads.needs_loop_thread():
                    self._thread = green_threads.LoopThread(self._run_on_this_thread, new_executor)
                    self._loop = self._thread.loop
                else:
                    self._loop = new_event_loop(new_executor())
                    self._thread = threading.Thread(
                        target=self._run_on_this_thread, args=(self._loop,), name="raylite", daemon=True
                    )
                    self._thread.start()
            return self._loop

    @property
    def loop_if_started(self) -> asyncio.AbstractEventLoop | None:
        """The background event loop, or None if it has not been started."""
        return self._loop

    @property
    def is_caller_on_loop_thread(self) -> bool:
        """Whether the calling thread is the loop's own thread, which would deadlock if it waited for the loop."""
        return threading.get_ident() == self._thread_id

    def run(
        self, work: Coroutine[object, object, ResultT], seconds: float | None = None, *, eager: bool = False
    ) -> ResultT:
        """Run a coroutine on the background loop, and return its result. An interrupt of the caller cancels it.

        `seconds` may be None if the coroutine has its own deadline. With `eager`, the coroutine starts on the
        calling thread, and must follow the rules of `calling_thread`.

        Raises:
            OutcomeUnknown: `stop` cancelled the coroutine, or it did not finish within `seconds`.
        """
        if self.is_caller_on_loop_thread:
            work.close()
            raise RuntimeError(
                "A blocking raylite method was called on raylite's background event loop, where it would deadlock. "
                "Call the method from another thread, or use the asyncio API."
            )
        loop = self.loop
        call = _BlockingCall(work)
        try:
            if eager:
                try:
                    calling_thread.run_step(loop, partial(work.send, None))
                except StopIteration as returned:
                    call.unclaimed.clear()
                    return cast("ResultT", returned.value)
            loop = self.loop
            loop.call_soon_threadsafe(call.start_task)
            return call.wait(math.inf if seconds is None else seconds)
        except BaseException:
            call.abandon(loop)
            raise

    def stop(self) -> None:
        """Cancel all tasks and end the loop's thread. The next use starts a new loop."""
        with self._lock:
            loop = self._loop
            thread = self._thread
            self._loop = self._thread = self._thread_id = None
        if loop is not None and thread is not None:
            loop.call_soon_threadsafe(loop.stop)
            thread.join(limits.CONNECTION_CLOSE_TIMEOUT_SECONDS)

    def _run_on_this_thread(self, loop: asyncio.AbstractEventLoop) -> None:
        self._thread_id = own = threading.get_ident()
        _run_loop(loop)
        if self._thread_id == own:  # a later thread can get the same id
            self._thread_id = None

    def _reset_after_fork(self) -> None:
        """Discard the loop in a forked child, which inherits the loop but not its thread."""
        self._lock = threading.Lock()
        self._loop = self._thread = self._thread_id = None


class _BlockingCall(Generic[ResultT]):
    """A coroutine that one thread hands to the event loop, and then waits for.

    A signal handler can raise at any point of the waiting thread. `concurrent.futures.Future` is unfit for that: it
    reports the end of a wait with `TimeoutError`, and the exception can leave its lock held, which blocks the loop.

    Attributes:
        unclaimed: Holds the coroutine until a thread pops it, to run or to close it.
    """

    _result: ResultT
    _error: BaseException | None = None

    def __init__(self, work: Coroutine[object, object, ResultT]) -> None:
        self.unclaimed = [work]
        self._task: asyncio.Task[ResultT] | None = None
        self._has_ended = threading.Lock()
        self._has_ended.acquire()
        self._wake_caller = green_threads.callable_from_any_thread(self._has_ended.release)

    def start_task(self) -> None:
        """Run the coroutine as a task, unless the caller has abandoned it. Call this on the event loop."""
        try:
            work = self.unclaimed.pop()
        except IndexError:
            return
        self._task = asyncio.ensure_future(work)
        self._task.add_done_callback(self._on_task_done)

    def wait(self, seconds: float) -> ResultT:
        """Return the task's result. Raise `OutcomeUnknown` if it is cancelled, or does not end within `seconds`.

        The thread wakes periodically to notice Ctrl-C. One long wait would miss a signal that is delivered
        to another thread just as the wait begins.
        """
        deadline = time.monotonic() + seconds
        left = max(0.0, seconds)
        while not self._has_ended.acquire(timeout=min(left, _CTRL_C_CHECK_INTERVAL_SECONDS)):
            if (left := deadline - time.monotonic()) <= 0:
                raise OutcomeUnknown("raylite client", f"the request did not finish within {seconds:g} s")
        if self._error is not None:
            raise self._error
        return self._result

    def abandon(self, loop: asyncio.AbstractEventLoop) -> None:
        """Close the coroutine if the loop has not claimed it, and otherwise cancel its task."""
        try:
            work = self.unclaimed.pop()
        except IndexError:
            calling_thread.call_soon_unless_closed(loop, lambda: self._task and self._task.cancel())
        else:
            calling_thread.run_step(loop, work.close)

    def _on_task_done(self, task: asyncio.Task[ResultT]) -> None:
        self._task = None
        if task.cancelled():
            self._error = OutcomeUnknown(
                "raylite client", "raylite was shut down while the request was in flight"
            )
        elif (error := task.exception()) is not None:
            self._error = error
        else:
            self._result = task.result()
        self._wake_caller()


def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Run the loop until it is stopped, then cancel its remaining tasks and close it."""
    asyncio.set_event_loop(loop)
    while True:
        try:
            loop.run_forever()
            break
        except (SystemExit, KeyboardInterrupt):  # a task raised it, and only its caller should get it
            continue
    tasks = asyncio.all_tasks(loop)
    for task in tasks:
        task.cancel()
    if tasks:  # an empty `gather` takes its loop from asyncio's policy, which the program may have replaced
        loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
    loop.close()


background = BackgroundLoop()


def run_read_only_coroutine(
    work: Coroutine[object, object, ResultT], seconds: float | None = None
) -> ResultT:
    """Run a coroutine that writes no data on the background loop, and return its result.

    Because nothing can have been written, `OutcomeUnknown` is converted to `Unreachable`.
    """
    try:
        return background.run(work, seconds)
    except OutcomeUnknown as error:
        reraise_if_from_signal_handler(error)
        raise Unreachable(error.database, error.reason) from None
