"""The session lock, shared by tasks on an event loop and by threads that read directly."""

from __future__ import annotations

import asyncio
import threading

import pytest

from raylite.client.execution.session_lock import SessionLock
from raylite.protocol import limits
from raylite.protocol.errors import Overloaded, Unreachable


async def waiting(lock: SessionLock, count: int) -> list[asyncio.Task[float]]:
    tasks = [asyncio.create_task(lock.acquire(30)) for _ in range(count)]
    await asyncio.sleep(0)
    return tasks


def test_it_goes_to_those_who_wait_in_order_and_to_no_thread_before_them() -> None:
    async def scenario() -> None:
        lock = SessionLock("db")
        assert lock.try_acquire()
        first, second = await waiting(lock, 2)
        for one in (first, second):
            assert not one.done()
            lock.release()
            assert not await asyncio.to_thread(lock.try_acquire), "somebody waits"
            assert await one
        lock.release()
        assert await asyncio.to_thread(lock.try_acquire)

    asyncio.run(scenario())


def test_a_thread_that_ends_it_wakes_who_waits() -> None:
    async def scenario() -> None:
        lock = SessionLock("db")
        assert await asyncio.to_thread(lock.try_acquire)
        (one,) = await waiting(lock, 1)
        await asyncio.to_thread(lock.release)
        assert await one

    asyncio.run(scenario())


def test_who_is_cancelled_or_waits_too_long_leaves_it_to_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "WAITING_QUERIES", 2)

    async def scenario() -> None:
        lock = SessionLock("db")
        assert lock.try_acquire()
        with pytest.raises(Unreachable):
            await lock.acquire(0.0)
        first, second = await waiting(lock, 2)
        with pytest.raises(Overloaded):
            await lock.acquire(30)
        lock.release()
        first.cancel()  # it holds the lock by now, or is about to
        assert await second
        third, fourth = await waiting(lock, 2)
        third.cancel()
        await asyncio.sleep(0)
        lock.release()
        assert await fourth

    asyncio.run(scenario())


def test_it_is_one_threads_at_a_time() -> None:
    lock, inside, most = SessionLock("db"), [0], [0]

    def use() -> None:
        for _ in range(2000):
            if lock.try_acquire():
                inside[0] += 1
                most[0] = max(most[0], inside[0])
                inside[0] -= 1
                lock.release()

    threads = [threading.Thread(target=use) for _ in range(4)]
    for one in threads:
        one.start()
    for one in threads:
        one.join()
    assert most == [1]
