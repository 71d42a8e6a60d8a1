"""Threads that run SQLite calls for an event loop.

No thread belongs to a connection. Threads start on demand, and the guests of a host share theirs.
The caller keeps its own queue on the loop, and starts at most one job at a time for each connection.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, TypeVar

from raylite.actors.platform import machine
from raylite.actors.platform.machine import boottime
from raylite.actors.scheduler.job import WATCH_SECONDS, Inbox, Job, wait_until, work
from raylite.actors.scheduler.resources import SharedSqlite
from raylite.actors.scheduler.thread_pool import Client
from raylite.policies import limits
from raylite.policies.errors import Unreachable

T = TypeVar("T")


class Workers:
    """A thread pool, with one timer that watches the running jobs. All methods belong to the loop that created it.

    Args:
        name: The name of the threads.
        crash: Called with an exception that a job's callback raised.
        shared: The host's resources, for a guest. Its jobs then run on the host's threads, under the host's timer.
    """

    def __init__(
        self, name: str, crash: Callable[[BaseException], None], shared: SharedSqlite | None = None
    ) -> None:
        self._name, self._crash, self.shared = name, crash, shared
        self._loop = asyncio.get_running_loop()
        self._threads: list[threading.Thread] = []
        self._idle: list[Inbox] = []
        self._running: dict[Job[Any], Inbox] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._blocked_seconds = 0.0
        self._is_stopped = False
        self._client = None if shared is None else Client(shared.threads, crash)
        self._idle_callbacks: list[Callable[[], None]] = []

    @property
    def may_block_loop(self) -> bool:
        """Whether the loop may spend more time on SQL before it handles other events, such as heartbeats."""
        if self.shared is not None:
            return self.shared.threads.may_block_loop
        return self._blocked_seconds < limits.SLOW_SECONDS

    def blocked_loop(self, seconds: float) -> None:
        """Count time for which SQL blocked the loop."""
        if self.shared is not None:
            self.shared.threads.blocked_loop(seconds)
            return
        could_block = self.may_block_loop
        self._blocked_seconds += seconds
        if could_block and not self.may_block_loop:
            self._loop.call_soon(self._reset_blocked)

    def start(
        self,
        function: Callable[[], T],
        done: Callable[[Job[T]], None],
        watch: Callable[[], None] | None = None,
        *,
        wait: bool = False,
    ) -> None:
        """Run `function` on a thread, then call `done`. Raises `Unreachable` after `stop`.

        Args:
            function: The work.
            done: Gets the finished job.
            watch: Called every few milliseconds while the job runs.
            wait: Block the loop briefly. If the job ends in that time, `done` is called before `start` returns. That
                is cheaper than a wake-up through the loop, and the two threads do not compete for the GIL.
        """
        if self._is_stopped:
            raise Unreachable("the database is closing", f"the SQLite threads of {self._name!r} have stopped")
        if self._client is not None:
            self.note_activity()
            self._client.start(Job(function, done, watch), wait=wait)
            return
        job, inbox = Job(function, done, watch), self._idle.pop() if self._idle else self._start_thread()
        self._running[job] = inbox
        inbox.put(job)
        if wait and self.may_block_loop:
            began = boottime()
            has_ended = job.ended.acquire(timeout=limits.HANDOFF_SECONDS)
            self.blocked_loop(boottime() - began)
            if has_ended:
                self._finish(job)
                return
        job.detached = True
        if job.ended.acquire(blocking=False):  # the thread may have looked at `detached` too early
            self._loop.call_soon(self._finish, job)
        elif watch is not None and self._timer is None:
            self._timer = self._loop.call_later(WATCH_SECONDS, self._watch)

    def run_inline(self, function: Callable[[], T], done: Callable[[Job[T]], None]) -> None:
        """Run `function` on the event loop, then call `done`. The function must be certain to be short."""
        job, began = Job(function, done, None), boottime()
        job.run()
        self.blocked_loop(boottime() - began)
        done(job)

    def run(self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Run `function` on a thread and return a future of its result."""
        future: asyncio.Future[T] = self._loop.create_future()
        self.start(function, lambda job: resolve(future, job))
        return future

    def on_idle(self, callback: Callable[[], None]) -> None:
        """In a guest, call `callback` on the loop whenever the guest has become idle. No job is running then."""
        self._idle_callbacks.append(callback)

    def note_activity(self) -> None:
        """Postpone the callbacks of `on_idle`, and make sure that they are called again."""
        if self.shared is not None and not self._is_stopped:
            self.shared.note_activity(self._became_idle)

    def note_stuck(self) -> None:
        """Watch the running jobs less often, because one of them cannot be stopped."""
        if self._client is not None:
            self._client.is_stuck = True

    async def stop(self, seconds: float) -> None:
        """Wait for the running jobs, then end the threads. Raises `Unreachable` after `seconds`. Safe to repeat.

        A guest waits for its own jobs for as long as they run. Its host reports a guest that does not stop.
        """
        self._is_stopped, deadline = True, boottime() + seconds
        if self.shared is not None and (client := self._client) is not None:
            self.shared.forget(self._became_idle)
            await wait_until(lambda: not client.jobs)
        while self._running or any(thread.is_alive() for thread in self._threads):
            while self._idle:
                self._idle.pop().put(None)
            if boottime() > deadline:
                reason = f"a SQLite thread of {self._name!r} did not stop within {seconds:g} s"
                raise Unreachable("cannot close the database", reason)
            await asyncio.sleep(WATCH_SECONDS / 10)

    def _became_idle(self) -> None:
        if self._client is not None and self._client.jobs:
            self.note_activity()
            return
        try:
            for callback in self._idle_callbacks:
                callback()
        except Exception as error:  # noqa: BLE001 - as in `_finish`
            self._crash(error)

    def _start_thread(self) -> Inbox:
        inbox: Inbox = machine.here.queue()
        self._threads.append(machine.here.thread(lambda: work(inbox, self._loop, self._finish), self._name))
        return inbox

    def _finish(self, job: Job[Any]) -> None:
        inbox = self._running.pop(job, None)
        if inbox is None:
            return
        self._idle.append(inbox)
        try:
            job.done(job)
        except Exception as error:  # noqa: BLE001 - the loop would only log it, and requests would wait for ever
            self._crash(error)

    def _watch(self) -> None:
        watches = [job.watch for job in self._running if job.watch is not None]
        self._timer = self._loop.call_later(WATCH_SECONDS, self._watch) if watches else None
        try:
            for watch in watches:
                watch()
        except Exception as error:  # noqa: BLE001 - as in `_finish`
            self._crash(error)

    def _reset_blocked(self) -> None:
        self._blocked_seconds = 0.0


def resolve(future: asyncio.Future[T], job: Job[T]) -> None:
    """Give the job's result or exception to a future, unless the future was cancelled."""
    if future.done():
        return
    try:
        future.set_result(job.result())
    except Exception as error:  # noqa: BLE001 - raised where the future is awaited
        future.set_exception(error)


class JobQueue:
    """Runs functions on worker threads one at a time, in order. The caller bounds the length of the queue."""

    def __init__(self, workers: Workers) -> None:
        self._workers = workers
        self._jobs: deque[tuple[Callable[[], Any], asyncio.Future[Any]]] = deque()

    def __len__(self) -> int:
        return len(self._jobs)

    def run(self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Queue `function` and return a future of its result. A function that is cancelled in the queue never runs."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._jobs.append((function, future))
        if len(self._jobs) == 1:
            self._start_next()
        return future

    def _start_next(self) -> None:
        while self._jobs:
            function, future = self._jobs[0]
            if not future.cancelled():
                try:
                    self._workers.start(function, self._done)
                except Unreachable as error:
                    future.set_exception(error)
                else:
                    return
            self._jobs.popleft()

    def _done(self, job: Job[Any]) -> None:
        resolve(self._jobs.popleft()[1], job)
        self._start_next()
