"""Whose turn it is in a session, between the queries of its event loop and other threads that read by themselves."""

from __future__ import annotations

import asyncio
import threading

import pytest

from raylite.policies import limits
from raylite.policies.errors import Overloaded, Unreachable
from raylite.router.client.statements import Turn


async def waiting(turn: Turn, count: int) -> list[asyncio.Task[float]]:
    tasks = [asyncio.create_task(turn.wait(30)) for _ in range(count)]
    await asyncio.sleep(0)
    return tasks


def test_it_goes_to_those_who_wait_in_order_and_to_no_thread_before_them() -> None:
    async def scenario() -> None:
        turn = Turn("db")
        assert turn.take()
        first, second = await waiting(turn, 2)
        for one in (first, second):
            assert not one.done()
            turn.end()
            assert not await asyncio.to_thread(turn.take), "somebody waits"
            assert await one
        turn.end()
        assert await asyncio.to_thread(turn.take)

    asyncio.run(scenario())


def test_a_thread_that_ends_it_wakes_who_waits() -> None:
    async def scenario() -> None:
        turn = Turn("db")
        assert await asyncio.to_thread(turn.take)
        (one,) = await waiting(turn, 1)
        await asyncio.to_thread(turn.end)
        assert await one

    asyncio.run(scenario())


def test_who_is_cancelled_or_waits_too_long_leaves_it_to_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "WAITING_QUERIES", 2)

    async def scenario() -> None:
        turn = Turn("db")
        assert turn.take()
        with pytest.raises(Unreachable):
            await turn.wait(0.0)
        first, second = await waiting(turn, 2)
        with pytest.raises(Overloaded):
            await turn.wait(30)
        turn.end()
        first.cancel()  # it is its turn by now, or about to be
        assert await second
        third, fourth = await waiting(turn, 2)
        third.cancel()
        await asyncio.sleep(0)
        turn.end()
        assert await fourth

    asyncio.run(scenario())


def test_it_is_one_threads_at_a_time() -> None:
    turn, inside, most = Turn("db"), [0], [0]

    def use() -> None:
        for _ in range(2000):
            if turn.take():
                inside[0] += 1
                most[0] = max(most[0], inside[0])
                inside[0] -= 1
                turn.end()

    threads = [threading.Thread(target=use) for _ in range(4)]
    for one in threads:
        one.start()
    for one in threads:
        one.join()
    assert most == [1]
