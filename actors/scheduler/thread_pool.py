"""The worker threads of a process, and the one timer that watches their jobs."""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from raylite.actors.scheduler.job import (
    JOB_CHECK_INTERVAL_SECONDS,
    STUCK_JOB_CHECK_INTERVAL_SECONDS,
    ThreadJob,
    wait_until,
)
from raylite.protocol import limits
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime

MAX_CONCURRENT_FAST_JOBS: Final = 16
"""The most jobs that run at a time, not counting those that have already run for `SLOW_QUERY_THRESHOLD_SECONDS`."""
_SLOW_JOBS_TO_SKIP_WAIT: Final = 2
"""One slow job says little about the next: it may have been a checkpoint, or have lost its core to another process."""
THREAD_IDLE_EXIT_SECONDS: Final = 5.0
"""Idle time after which a worker thread exits. The exit can come up to twice this time after its last job."""


class DatabaseJobState:
    """The state that a shared `ThreadPool` keeps for one database.

    Attributes:
        on_callback_error: Called with an exception that one of the database's callbacks raised.
        unfinished_job_count: The number of its jobs that are queued or running.
        has_stuck_job: Whether one of its jobs cannot be stopped.
        slow_job_streak: How many of its latest jobs were slow in a row.
    """

    __slots__ = ("has_stuck_job", "on_callback_error", "slow_job_streak", "unfinished_job_count")

    def __init__(self, crash: Callable[[BaseException], None]) -> None:
        self.on_callback_error = crash
        self.unfinished_job_count = self.slow_job_streak = 0
        self.has_stuck_job = False


_TenantJob = tuple[DatabaseJobState, ThreadJob[Any]]


class _Batch:
    """Jobs that one thread runs in order. The event loop can remove the unstarted ones, except the first.

    Attributes:
        jobs: The jobs whose `on_done` is still due. Only the loop uses the list.
        ended: A lock that the thread releases after its last job.
        must_wake_loop: Whether the thread must then wake the loop, because the loop does not block on `ended`.
    """

    __slots__ = ("_first", "ended", "jobs", "must_wake_loop", "unstarted")

    def __init__(self, jobs: list[_TenantJob], must_wake_loop: bool) -> None:
        self.jobs = jobs
        self.unstarted = deque(jobs)
        self._first = self.unstarted.popleft()[1]
        self.ended = machine.current_machine.new_acquired_lock()
        self.must_wake_loop = must_wake_loop

    def run(self) -> None:
        self._first.run()
        while self.unstarted:
            try:
                _, job = self.unstarted.popleft()
            except IndexError:  # the loop has just taken it
                break
            job.run()
        self.ended.release()

    def keep_only_current_job(self) -> tuple[list[_TenantJob], list[_TenantJob]]:
        """Remove and return the jobs that have ended, and those that the thread will now never start."""
        jobs = self.jobs
        started = len(jobs)
        with contextlib.suppress(IndexError):
            while True:
                self.unstarted.pop()
                started -= 1
        self.jobs = [jobs[started - 1]]
        return jobs[: started - 1], jobs[started:]


_ThreadJobQueue = queue.SimpleQueue[_Batch | None]
"""The queue on which one thread waits for its next jobs. None ends the thread."""


class ThreadPool:
    """Runs the jobs of one or many databases on threads that start on demand. Call it on the event loop only.

    A slow job stops counting toward `MAX_CONCURRENT_FAST_JOBS`, so slow jobs cannot keep fast ones from
    starting. Databases whose jobs must wait take turns. Each queues at most one job per connection.
    The event loop may block briefly for a job's result, which is cheaper than being woken later.

    Args:
        name: The name of the threads.
        check: Called periodically while jobs run, to enforce the memory budget.
        crash: Called with an exception that `check` raised.
        slow_jobs: The number of threads beyond `MAX_CONCURRENT_FAST_JOBS`.
        blocked_seconds: The time for which SQL may block the loop before the loop handles other events.
        skip_wait_after_seconds: After longer jobs, the loop does not block for that database's next job.
        batches_jobs: Whether the short jobs of one turn of the loop go to one thread together.

    Attributes:
        may_block_event_loop: Whether the loop may spend more time on SQL before it handles other events,
            such as heartbeats.
    """

    def __init__(
        self,
        name: str,
        check: Callable[[], None],
        crash: Callable[[BaseException], None],
        *,
        slow_jobs: int,
        blocked_seconds: float,
        skip_wait_after_seconds: float,
        batches_jobs: bool,
    ) -> None:
        self._batches_jobs = batches_jobs
        self._next_batch: list[_TenantJob] = []
        self._thread_name = name
        self._max_threads = slow_jobs + MAX_CONCURRENT_FAST_JOBS
        self._check_memory_budget = check
        self._on_fatal_error = crash
        self._max_loop_blocked_seconds = blocked_seconds
        self._slow_job_seconds = skip_wait_after_seconds
        self._loop = asyncio.get_running_loop()
        self._threads: dict[_ThreadJobQueue, threading.Thread] = {}
        self._stopping_threads: list[threading.Thread] = []
        self._idle_threads: list[tuple[_ThreadJobQueue, float]] = []
        self._running: dict[_Batch, tuple[_ThreadJobQueue, float]] = {}
        self._jobs_not_yet_slow: set[_Batch] = set()
        self._queued_jobs: dict[DatabaseJobState, deque[ThreadJob[Any]]] = {}
        self._job_check_timer: asyncio.TimerHandle | None = None
        self._idle_timer: asyncio.TimerHandle | None = None
        self._loop_blocked_seconds = 0.0
        self._is_stopped = self._uses_stuck_interval = False
        self.may_block_event_loop = True

    def add_loop_blocked_time(self, seconds: float) -> None:
        """Add to the time for which SQL has blocked the event loop.

        At the limit, `may_block_event_loop` becomes False.
        """
        self._loop_blocked_seconds += seconds
        if self.may_block_event_loop and self._loop_blocked_seconds >= self._max_loop_blocked_seconds:
            self.may_block_event_loop = False
            self._loop.call_soon(self._reset_loop_blocked_time)

    def start_job(self, tenant: DatabaseJobState, job: ThreadJob[Any], wait: bool) -> None:
        """Run a job on a worker thread now, or queue it if no thread is free.

        With `wait`, the event loop blocks briefly for the job. That is cheaper than a wake-up through the loop, and the
        two threads do not compete for the GIL.
        """
        tenant.unfinished_job_count += 1
        if not wait or tenant.slow_job_streak >= _SLOW_JOBS_TO_SKIP_WAIT:
            self._start_separately([(tenant, job)])
        elif self._batches_jobs:
            self._add_to_next_batch([(tenant, job)])
        elif self.may_block_event_loop:
            self._run_and_wait([(tenant, job)])
        else:
            self._start_separately([(tenant, job)])

    def _add_to_next_batch(self, jobs: list[_TenantJob]) -> None:
        if jobs and not self._next_batch:
            self._loop.call_soon(self._run_next_batch)
        self._next_batch += jobs

    def _run_next_batch(self) -> None:
        jobs, self._next_batch = self._next_batch, []
        self._run_and_wait(jobs)

    def _run_and_wait(self, jobs: list[_TenantJob]) -> None:
        """Run jobs on one thread, and block while it makes progress. A slow job keeps the thread to itself."""
        inbox = None if self._queued_jobs else self._take_free_thread()
        if inbox is None:
            self._start_separately(jobs)
            return
        batch = _Batch(jobs, must_wake_loop=False)
        left = len(batch.unstarted)
        started_at = self._dispatch(batch, inbox)
        step = limits.MAX_LOOP_BLOCK_FOR_THREAD_SECONDS
        while not (has_ended := batch.ended.acquire(timeout=step)):
            if (
                left == len(batch.unstarted)
                or boottime() + step > started_at + self._max_loop_blocked_seconds
            ):
                break
            left = len(batch.unstarted)
        self.add_loop_blocked_time(boottime() - started_at)
        if has_ended:
            self._finish(batch)
            return
        ended, unstarted = batch.keep_only_current_job()
        batch.must_wake_loop = True
        if batch.ended.acquire(blocking=False):  # the thread may have read `must_wake_loop` too early
            self._loop.call_soon(self._finish, batch)
        self._add_to_next_batch(unstarted)
        self._watch_running_jobs()
        self._report_ended(ended)

    def _start_separately(self, jobs: list[_TenantJob]) -> None:
        for tenant, job in jobs:
            self._queued_jobs.setdefault(tenant, deque()).append(job)
        self._start_queued_jobs()
        self._watch_running_jobs()

    def _watch_running_jobs(self) -> None:
        if self._job_check_timer is None or self._uses_stuck_interval:
            self._set_job_check_timer(rarely=False)

    async def stop(self) -> None:
        """End the idle threads. A busy or stuck thread exits when its job returns. Safe to repeat."""
        self._is_stopped = True
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._stopping_threads += [self._end_thread(inbox) for inbox, _ in self._idle_threads]
        self._idle_threads.clear()
        threads = self._stopping_threads
        deadline = boottime() + limits.STUCK_SECONDS
        await wait_until(lambda: boottime() > deadline or not any(one.is_alive() for one in threads))

    def _run_worker_thread(self, inbox: _ThreadJobQueue) -> None:
        """Run the jobs that arrive in the inbox. This is the body of a worker thread."""
        while (batch := inbox.get()) is not None:
            batch.run()
            if batch.must_wake_loop:
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    self._loop.call_soon_threadsafe(self._finish, batch)
            del batch  # its results may be large, and the next job far off

    def _take_free_thread(self) -> _ThreadJobQueue | None:
        if len(self._jobs_not_yet_slow) >= MAX_CONCURRENT_FAST_JOBS:
            return None
        if self._idle_threads:
            return self._idle_threads.pop()[0]
        return self._start_thread() if len(self._threads) < self._max_threads else None

    def _start_thread(self) -> _ThreadJobQueue | None:
        inbox: _ThreadJobQueue = machine.current_machine.new_thread_safe_queue()
        try:
            self._threads[inbox] = machine.current_machine.start_thread(
                lambda: self._run_worker_thread(inbox), self._thread_name
            )
        except RuntimeError:  # the system has no thread to spare; the timer tries again
            return None
        return inbox

    def _dispatch(self, batch: _Batch, inbox: _ThreadJobQueue) -> float:
        """Hand jobs to a thread, and return their start time."""
        now = boottime()
        self._running[batch] = inbox, now
        self._jobs_not_yet_slow.add(batch)
        inbox.put(batch)
        return now

    def _start_queued_jobs(self) -> None:
        while self._queued_jobs and (inbox := self._take_free_thread()) is not None:
            tenant = next(iter(self._queued_jobs))
            jobs = self._queued_jobs.pop(tenant)
            self._dispatch(_Batch([(tenant, jobs.popleft())], must_wake_loop=True), inbox)
            if jobs:
                self._queued_jobs[tenant] = jobs

    def _finish(self, batch: _Batch) -> None:
        """Free the batch's thread and report its jobs. A second call for the same batch does nothing."""
        running = self._running.pop(batch, None)
        if running is None:
            return
        inbox, _ = running
        self._jobs_not_yet_slow.discard(batch)
        if self._is_stopped:
            self._stopping_threads.append(self._end_thread(inbox))
        else:
            self._idle_threads.append((inbox, boottime()))
            if self._idle_timer is None:
                self._idle_timer = self._loop.call_later(THREAD_IDLE_EXIT_SECONDS, self._end_idle_threads)
        if self._queued_jobs:
            self._start_queued_jobs()
        self._report_ended(batch.jobs)

    def _report_ended(self, jobs: list[_TenantJob]) -> None:
        for tenant, job in jobs:
            tenant.unfinished_job_count -= 1
            tenant.slow_job_streak = tenant.slow_job_streak + 1 if job.seconds > self._slow_job_seconds else 0
            try:
                job.on_done(job)
            except Exception as error:  # noqa: BLE001 - the loop would only log it, and requests would wait for ever
                tenant.on_callback_error(error)

    def _check_running_jobs(self) -> None:
        self._job_check_timer = None
        slow_since = boottime() - limits.SLOW_QUERY_THRESHOLD_SECONDS
        for batch, (_, started_at) in [*self._running.items()]:
            [(tenant, job)] = batch.jobs
            if started_at <= slow_since:
                self._jobs_not_yet_slow.discard(batch)
            if job.periodic_watchdog_callback is not None and batch in self._running:
                try:
                    job.periodic_watchdog_callback()
                except Exception as error:  # noqa: BLE001 - as in `_report_ended`
                    tenant.on_callback_error(error)
        try:
            self._check_memory_budget()
        except Exception as error:  # noqa: BLE001 - as in `_report_ended`
            self._on_fatal_error(error)
        self._start_queued_jobs()
        if self._running or self._queued_jobs:
            are_stuck = all(tenant.has_stuck_job for batch in self._running for tenant, _ in batch.jobs)
            self._set_job_check_timer(rarely=are_stuck and not self._queued_jobs)

    def _set_job_check_timer(self, *, rarely: bool) -> None:
        if self._job_check_timer is not None:
            self._job_check_timer.cancel()
        self._uses_stuck_interval = rarely
        self._job_check_timer = self._loop.call_later(
            STUCK_JOB_CHECK_INTERVAL_SECONDS if rarely else JOB_CHECK_INTERVAL_SECONDS,
            self._check_running_jobs,
        )

    def _end_idle_threads(self) -> None:
        idle_since = boottime() - THREAD_IDLE_EXIT_SECONDS
        while self._idle_threads and self._idle_threads[0][1] <= idle_since:
            self._end_thread(self._idle_threads.pop(0)[0])
        self._idle_timer = None
        if self._idle_threads:
            self._idle_timer = self._loop.call_later(THREAD_IDLE_EXIT_SECONDS, self._end_idle_threads)

    def _end_thread(self, inbox: _ThreadJobQueue) -> threading.Thread:
        inbox.put(None)
        return self._threads.pop(inbox)

    def _reset_loop_blocked_time(self) -> None:
        self._loop_blocked_seconds = 0.0
        self.may_block_event_loop = True
