"""The background event loop, on which the blocking API runs its coroutines."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import time
from collections.abc import Coroutine
from concurrent.futures import CancelledError, Future
from functools import partial
from typing import TypeVar, cast

from raylite.actors.platform.executor import DaemonThreadPoolExecutor
from raylite.policies import limits
from raylite.policies.errors import OutcomeUnknown, Unreachable
from raylite.router.execution.exit_order import register_exit_handler
from raylite.router.query import calling_thread

import uvloop  # isort: skip - on Windows, which lacks it, the error of `raylite.actors` must come first

ResultT = TypeVar("ResultT")
_CTRL_C_CHECK_INTERVAL_SECONDS = 0.5
"""The longest time that a thread blocks on a future before it wakes up, so that it can notice Ctrl-C."""
_EXECUTOR_THREAD_COUNT = min(32, (os.cpu_count() or 1) + 4)
"""The number of threads in the background loop's executor, which is the same as asyncio's default."""


class BackgroundLoop:
    """An event loop in its own thread. It starts on first use, and all threads of the process share it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        os.register_at_fork(after_in_child=self._reset_after_fork)
        register_exit_handler(self.stop)

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The background event loop. The first access starts it."""
        with self._lock:
            if self._loop is None:
                self._loop = uvloop.new_event_loop()
                self._loop.set_default_executor(DaemonThreadPoolExecutor(_EXECUTOR_THREAD_COUNT, "raylite"))
                self._thread = threading.Thread(
                    target=_run_loop, args=(self._loop,), name="raylite", daemon=True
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
        return threading.current_thread() is self._thread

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
        loop, unclaimed = self.loop, [work]  # the thread that pops the coroutine runs or closes it
        answer: Future[ResultT] | None = None
        try:
            if eager:
                try:
                    calling_thread.run_step(loop, partial(work.send, None))
                except StopIteration as returned:
                    unclaimed.clear()
                    return cast("ResultT", returned.value)
            answer = Future()
            self.loop.call_soon_threadsafe(_start_task, unclaimed, answer)
            return _wait_for_result(answer, float("inf") if seconds is None else seconds)
        except CancelledError:
            raise OutcomeUnknown(
                "raylite client", "raylite was shut down while the request was in flight"
            ) from None
        finally:
            if answer is not None:
                answer.cancel()
            if unclaimed:
                with contextlib.suppress(IndexError):
                    calling_thread.run_step(loop, unclaimed.pop().close)

    def stop(self) -> None:
        """Cancel all tasks and end the loop's thread. The next use starts a new loop."""
        with self._lock:
            loop, thread = self._loop, self._thread
            self._loop = self._thread = None
        if loop is not None and thread is not None:
            loop.call_soon_threadsafe(loop.stop)
            thread.join(limits.CONNECTION_CLOSE_TIMEOUT_SECONDS)

    def _reset_after_fork(self) -> None:
        """Discard the loop in a forked child, which inherits the loop but not its thread."""
        self._lock = threading.Lock()
        self._loop = self._thread = None


def _start_task(unclaimed: list[Coroutine[object, object, ResultT]], answer: Future[ResultT]) -> None:
    """Run a coroutine as a task that resolves the future `answer`, which the caller may cancel at any time.

    `asyncio.run_coroutine_threadsafe` creates the future itself, so an interrupt that arrives before the caller has
    that future would not cancel the coroutine.
    """
    try:
        work = unclaimed.pop()
    except IndexError:
        return
    if answer.cancelled():
        work.close()
        return
    task = asyncio.ensure_future(work)
    loop = task.get_loop()
    answer.add_done_callback(lambda _: None if task.done() else _cancel_task(loop, task))
    task.add_done_callback(lambda _: _copy_task_result_to_future(task, answer))


def _wait_for_result(answer: Future[ResultT], seconds: float) -> ResultT:
    """Wait for a future's result. Raise `OutcomeUnknown` if it does not arrive within `seconds`.

    The thread wakes periodically to notice Ctrl-C. One long wait would miss a signal that is delivered
    to another thread just as the wait begins.
    """
    deadline = time.monotonic() + seconds
    while not answer.done():
        left = deadline - time.monotonic()
        if left <= 0:
            raise OutcomeUnknown("raylite client", f"the request did not finish within {seconds:g} s")
        with contextlib.suppress(TimeoutError):  # the coroutine's own TimeoutError is raised below
            return answer.result(min(left, _CTRL_C_CHECK_INTERVAL_SECONDS))
    return answer.result()


def _cancel_task(loop: asyncio.AbstractEventLoop, task: asyncio.Task[ResultT]) -> None:
    with contextlib.suppress(RuntimeError):  # the loop is closed, so the task has ended
        loop.call_soon_threadsafe(task.cancel)


def _copy_task_result_to_future(task: asyncio.Task[ResultT], answer: Future[ResultT]) -> None:
    """Copy a finished task's result or exception to `answer`, unless the caller has cancelled that future."""
    failure = CancelledError() if task.cancelled() else task.exception()
    if not answer.set_running_or_notify_cancel():
        return
    if failure is None:
        answer.set_result(task.result())
    else:
        answer.set_exception(failure)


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
        raise Unreachable(error.database, error.reason) from None
