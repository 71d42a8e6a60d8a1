"""The worker threads and the queue that runs jobs on them in order."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import AsyncGenerator, Callable, Coroutine
from functools import partial

import pytest

from raylite.actors.scheduler.job import ThreadJob
from raylite.actors.scheduler.resources import SqlExecutionResources
from raylite.actors.scheduler.thread_pool import ThreadPool
from raylite.actors.scheduler.workers import DatabaseWorkerThreads, SerialJobQueue
from raylite.protocol import limits
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.errors import Unreachable

WAIT_SECONDS = 30.0


@contextlib.asynccontextmanager
async def started(crash: Callable[[BaseException], None]) -> AsyncGenerator[DatabaseWorkerThreads]:
    workers = DatabaseWorkerThreads(
        "test workers",
        crash,
        SqlExecutionResources.for_single_database_actor("test workers", DEFAULT_CONFIG, crash),
    )
    try:
        async with asyncio.timeout(WAIT_SECONDS):
            yield workers
    finally:
        await workers.stop()
        await workers.resources.stop()


def run(case: Callable[[DatabaseWorkerThreads], Coroutine[object, object, None]]) -> list[BaseException]:
    """Run a case and return the exceptions that would have crashed the actor."""
    crashes: list[BaseException] = []

    async def main() -> None:
        async with started(crashes.append) as workers:
            await case(workers)

    asyncio.run(main())
    return crashes


def test_job_returns_its_result_or_exception() -> None:
    async def case(workers: DatabaseWorkerThreads) -> None:
        assert await workers.run(threading.get_ident) != threading.get_ident()
        with pytest.raises(ZeroDivisionError):
            await workers.run(lambda: 1 // 0)
        assert await workers.run(lambda: 7) == 7

    assert not run(case)


def test_idle_thread_is_reused() -> None:
    async def case(workers: DatabaseWorkerThreads) -> None:
        assert len({await workers.run(threading.current_thread) for _ in range(20)}) == 1

    assert not run(case)


@pytest.mark.parametrize("wait", [False, True])
def test_done_is_called_once_on_the_loop(wait: bool) -> None:
    calls: list[tuple[int, int]] = []

    async def case(workers: DatabaseWorkerThreads) -> None:
        ended = asyncio.Event()

        def done(job: ThreadJob[int]) -> None:
            calls.append((job.result(), threading.get_ident()))
            ended.set()

        for number in range(200):
            ended.clear()
            workers.start_job(partial(int, number), done, wait=wait)
            await ended.wait()

    assert not run(case)
    assert calls == [(number, threading.get_ident()) for number in range(200)]


def test_waiting_start_calls_done_before_it_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_LOOP_BLOCK_FOR_THREAD_SECONDS", WAIT_SECONDS)

    async def case(workers: DatabaseWorkerThreads) -> None:
        results: list[int] = []
        workers.start_job(lambda: 7, lambda job: results.append(job.result()), wait=True)
        assert results == [7]

    assert not run(case)


def test_blocking_budget_is_restored_when_the_loop_runs() -> None:
    async def case(workers: DatabaseWorkerThreads) -> None:
        workers.add_loop_blocked_time(limits.SLOW_QUERY_THRESHOLD_SECONDS)
        allowed = [workers.may_block_event_loop]
        await asyncio.sleep(0)
        assert [*allowed, workers.may_block_event_loop] == [False, True]

    assert not run(case)


def test_watch_is_called_while_the_job_runs() -> None:
    async def case(workers: DatabaseWorkerThreads) -> None:
        for _ in range(2):  # the timer stops between jobs and must start again
            watched = threading.Event()
            done: asyncio.Future[ThreadJob[bool]] = asyncio.get_running_loop().create_future()
            workers.start_job(partial(watched.wait, WAIT_SECONDS), done.set_result, watched.set, wait=True)
            assert (await done).result()
            await asyncio.sleep(0.03)

    assert not run(case)


def test_exception_in_a_callback_crashes_the_actor() -> None:
    error = RuntimeError("a bug")

    def done(_job: ThreadJob[int]) -> None:
        raise error

    async def case(workers: DatabaseWorkerThreads) -> None:
        workers.start_job(int, done)

    assert run(case) == [error]


def test_stop_waits_for_the_running_job_and_can_be_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DATABASE_CLOSE_TIMEOUT_SECONDS", 0.0)

    async def case(workers: DatabaseWorkerThreads) -> None:
        thread, release = await workers.run(threading.current_thread), threading.Event()
        running = workers.run(partial(release.wait, WAIT_SECONDS))
        with pytest.raises(Unreachable, match="did not stop"):
            await workers.stop()
        with pytest.raises(Unreachable, match="have stopped"):
            await workers.run(int)
        release.set()
        assert await running
        await workers.stop()
        await workers.resources.stop()
        assert not thread.is_alive()

    assert not run(case)


def test_queue_runs_jobs_in_order_and_continues_after_an_exception() -> None:
    async def case(workers: DatabaseWorkerThreads) -> None:
        jobs, ran = SerialJobQueue(workers), list[int]()
        failing = jobs.run(lambda: 1 // 0)
        await asyncio.gather(*[jobs.run(partial(ran.append, number)) for number in range(100)])
        assert isinstance(failing.exception(), ZeroDivisionError)
        assert ran == [*range(100)]
        assert not jobs

    assert not run(case)


def test_cancelled_job_keeps_its_turn_only_if_it_has_started() -> None:
    async def case(workers: DatabaseWorkerThreads) -> None:
        jobs, ran, release = SerialJobQueue(workers), list[str](), threading.Event()

        def first() -> None:
            release.wait(WAIT_SECONDS)
            ran.append("running")

        jobs.run(first).cancel()
        jobs.run(partial(ran.append, "queued")).cancel()
        last = jobs.run(partial(ran.append, "last"))
        await asyncio.sleep(0.01)
        release.set()
        await last
        assert ran == ["running", "last"]

    assert not run(case)


def test_stop_rejects_queued_jobs() -> None:
    async def case(workers: DatabaseWorkerThreads) -> None:
        jobs = SerialJobQueue(workers)
        running, queued = jobs.run(lambda: 7), [jobs.run(int), jobs.run(int)]
        await workers.stop()
        assert running.result() == 7
        assert all(isinstance(one.exception(), Unreachable) for one in queued)

    assert not run(case)


def test_blocked_queue_does_not_delay_another_on_the_same_workers() -> None:
    async def case(workers: DatabaseWorkerThreads) -> None:
        blocked, free, release = SerialJobQueue(workers), SerialJobQueue(workers), threading.Event()
        first, second = blocked.run(partial(release.wait, WAIT_SECONDS)), blocked.run(release.is_set)
        assert [await free.run(partial(int, number)) for number in range(5)] == [*range(5)]
        assert len(blocked) == 2
        await free.run(release.set)
        assert (await first, await second) == (True, True)

    assert not run(case)


def run_in_host(functions):
    """Start one job for each of several databases in one turn of the loop, and return the results as they end."""

    async def main():
        resources = SqlExecutionResources.for_shared_host_actor("host", DEFAULT_CONFIG, pytest.fail)
        ended = asyncio.Queue()
        for function in functions:
            DatabaseWorkerThreads("tenant", pytest.fail, resources).start_job(
                function, ended.put_nowait, wait=True
            )
        try:
            async with asyncio.timeout(WAIT_SECONDS):
                return [(await ended.get()).result() for _ in functions]
        finally:
            await resources.stop()

    return asyncio.run(main())


def test_host_hands_one_thread_all_waiting_jobs(monkeypatch):
    monkeypatch.setattr(limits, "MAX_LOOP_BLOCK_FOR_THREAD_SECONDS", WAIT_SECONDS)
    sizes, dispatch = [], ThreadPool._dispatch
    monkeypatch.setattr(
        ThreadPool,
        "_dispatch",
        lambda pool, batch, inbox: sizes.append(len(batch.jobs)) or dispatch(pool, batch, inbox),
    )
    assert run_in_host([partial(int, number) for number in range(20)]) == [*range(20)]
    assert sizes == [20]


def test_slow_job_does_not_hold_back_the_rest_of_its_batch():
    release = threading.Event()
    assert set(run_in_host([lambda: "first", partial(release.wait, WAIT_SECONDS), release.set])) == {
        "first",
        True,
        None,
    }


def test_each_job_runs_once_however_its_batch_is_split(monkeypatch):
    monkeypatch.setattr(limits, "MAX_LOOP_BLOCK_FOR_THREAD_SECONDS", 0.00002)
    runs = []

    def job(number):
        time.sleep(number % 3 * 0.00001)
        runs.append(number)
        return number

    assert (
        sorted(run_in_host([partial(job, number) for number in range(500)])) == sorted(runs) == [*range(500)]
    )
