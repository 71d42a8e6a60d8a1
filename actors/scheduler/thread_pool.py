"""The SQLite threads of a host, and the one timer that watches the jobs of all its guests."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from raylite.actors.platform import machine
from raylite.actors.platform.machine import boottime
from raylite.actors.scheduler.job import STUCK_WATCH_SECONDS, WATCH_SECONDS, Inbox, Job, wait_until, work
from raylite.policies import limits

NEW_JOBS: Final = 16
"""Jobs that run at a time, apart from those that have already run for `SLOW_SECONDS`."""
THREAD_IDLE_SECONDS: Final = 5.0
"""A thread exits after between one and two such periods without a job."""
BLOCKED_SECONDS: Final = 0.01
"""Time for which all guests together may block the event loop before it handles other events."""


class Client:
    """One guest's use of the pool.

    Attributes:
        crash: Called with an exception that a callback of this guest raised.
        jobs: The number of its jobs that are queued or running.
        is_stuck: Whether one of its jobs cannot be stopped.
        was_slow: Whether its last job outlasted a handoff, so that blocking for the next is probably in vain.
    """

    def __init__(self, pool: ThreadPool, crash: Callable[[BaseException], None]) -> None:
        self._pool, self.crash = pool, crash
        self.jobs = 0
        self.is_stuck = self.was_slow = False

    def start(self, job: Job[Any], *, wait: bool) -> None:
        """See `Workers.start`."""
        self._pool.start(self, job, wait=wait)


class _Running(NamedTuple):
    client: Client
    inbox: Inbox
    started_at: float


class ThreadPool:
    """Runs the jobs of many guests. All methods belong to the event loop.

    A slow job stops counting toward `NEW_JOBS`, so slow jobs cannot keep fast ones from starting. Guests whose jobs
    must wait take turns. Each guest queues at most one job for each of its connections.

    Args:
        name: The name of the threads.
        slow_jobs: The number of threads for slow jobs.
        check: Called with every look at the running jobs.
        crash: Called with an exception that `check` raised.
    """

    def __init__(
        self, name: str, slow_jobs: int, check: Callable[[], None], crash: Callable[[BaseException], None]
    ) -> None:
        self._name, self._max_threads, self._check, self._crash = name, slow_jobs + NEW_JOBS, check, crash
        self._loop = asyncio.get_running_loop()
        self._threads: dict[Inbox, threading.Thread] = {}
        self._idle: list[tuple[Inbox, float]] = []
        self._running: dict[Job[Any], _Running] = {}
        self._new: set[Job[Any]] = set()
        self._queued: dict[Client, deque[Job[Any]]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._idle_timer: asyncio.TimerHandle | None = None
        self._blocked_seconds = 0.0
        self._is_stopped = self._watches_rarely = False

    @property
    def may_block_loop(self) -> bool:
        """See `Workers.may_block_loop`."""
        return self._blocked_seconds < BLOCKED_SECONDS

    def blocked_loop(self, seconds: float) -> None:
        """See `Workers.blocked_loop`."""
        could_block = self.may_block_loop
        self._blocked_seconds += seconds
        if could_block and not self.may_block_loop:
            self._loop.call_soon(self._reset_blocked)

    def start(self, client: Client, job: Job[Any], *, wait: bool) -> None:
        """Run a job now or queue it. See `Workers.start`."""
        client.jobs += 1
        inbox = None if self._queued else self._free_thread()
        if inbox is None:
            job.detached = True
            self._queued.setdefault(client, deque()).append(job)
        else:
            job.detached = not (wait and self.may_block_loop) or client.was_slow
            self._run(client, job, inbox)
        if not job.detached:
            began = boottime()
            has_ended = job.ended.acquire(timeout=limits.HANDOFF_SECONDS)
            self.blocked_loop(boottime() - began)
            if has_ended:
                self._finish(job)
                return
            job.detached = True
            if job.ended.acquire(blocking=False):  # the thread may have looked at `detached` too early
                self._loop.call_soon(self._finish, job)
        if self._timer is None or self._watches_rarely:
            self._set_timer(rarely=False)

    async def stop(self) -> None:
        """End the idle threads. A thread that is stuck ends with its job."""
        self._is_stopped = True
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        ending = [self._end_thread(inbox) for inbox, _ in self._idle]
        self._idle.clear()
        deadline = boottime() + limits.STUCK_SECONDS
        await wait_until(lambda: boottime() > deadline or not any(one.is_alive() for one in ending))

    def _free_thread(self) -> Inbox | None:
        if len(self._new) >= NEW_JOBS:
            return None
        if self._idle:
            return self._idle.pop()[0]
        if len(self._threads) >= self._max_threads:
            return None
        inbox: Inbox = machine.here.queue()
        try:
            thread = machine.here.thread(lambda: work(inbox, self._loop, self._finish), self._name)
        except RuntimeError:  # the system has no thread to spare; the timer tries again
            return None
        self._threads[inbox] = thread
        return inbox

    def _run(self, client: Client, job: Job[Any], inbox: Inbox) -> None:
        self._running[job] = _Running(client, inbox, boottime())
        self._new.add(job)
        inbox.put(job)

    def _start_queued(self) -> None:
        while self._queued and (inbox := self._free_thread()) is not None:
            client = next(iter(self._queued))
            jobs = self._queued.pop(client)
            self._run(client, jobs.popleft(), inbox)
            if jobs:
                self._queued[client] = jobs

    def _finish(self, job: Job[Any]) -> None:
        running = self._running.pop(job, None)
        if running is None:
            return
        client, now = running.client, boottime()
        self._new.discard(job)
        client.jobs -= 1
        client.was_slow = job.detached and now - running.started_at > limits.HANDOFF_SECONDS
        if self._is_stopped:
            self._end_thread(running.inbox)
        else:
            self._idle.append((running.inbox, now))
            if self._idle_timer is None:
                self._idle_timer = self._loop.call_later(THREAD_IDLE_SECONDS, self._end_idle_threads)
        self._start_queued()
        try:
            job.done(job)
        except Exception as error:  # noqa: BLE001 - the loop would only log it, and requests would wait for ever
            client.crash(error)

    def _watch(self) -> None:
        self._timer, slow_since = None, boottime() - limits.SLOW_SECONDS
        for job, running in [*self._running.items()]:
            if running.started_at <= slow_since:
                self._new.discard(job)
            if job.watch is not None and job in self._running:
                try:
                    job.watch()
                except Exception as error:  # noqa: BLE001 - as in `_finish`
                    running.client.crash(error)
        try:
            self._check()
        except Exception as error:  # noqa: BLE001 - as in `_finish`
            self._crash(error)
        self._start_queued()
        if self._running or self._queued:
            are_stuck = all(one.client.is_stuck for one in self._running.values())
            self._set_timer(rarely=are_stuck and not self._queued)

    def _set_timer(self, *, rarely: bool) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._watches_rarely = rarely
        self._timer = self._loop.call_later(STUCK_WATCH_SECONDS if rarely else WATCH_SECONDS, self._watch)

    def _end_idle_threads(self) -> None:
        idle_since = boottime() - THREAD_IDLE_SECONDS
        while self._idle and self._idle[0][1] <= idle_since:
            self._end_thread(self._idle.pop(0)[0])
        self._idle_timer = None
        if self._idle:
            self._idle_timer = self._loop.call_later(THREAD_IDLE_SECONDS, self._end_idle_threads)

    def _end_thread(self, inbox: Inbox) -> threading.Thread:
        inbox.put(None)
        return self._threads.pop(inbox)

    def _reset_blocked(self) -> None:
        self._blocked_seconds = 0.0
