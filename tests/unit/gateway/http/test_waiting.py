import asyncio

import pytest
from tests.support.virtual_loop import run

from raylite.gateway.http.waiting import DelayedCalls, run_until_waiting


def test_delayed_calls_run_on_time_unless_cancelled():
    async def case():
        loop, calls, ran = asyncio.get_running_loop(), DelayedCalls(1.0), []
        began = loop.time()
        for pause, is_cancelled in ((0, True), (0.25, False), (0.25, True), (0.25, False), (5, False)):
            await asyncio.sleep(pause)
            calls.schedule(loop, callback := lambda: ran.append(loop.time() - began))
            if is_cancelled:
                calls.cancel(callback)
        await asyncio.sleep(5)
        assert ran == pytest.approx([1.25, 1.75, 6.75], abs=0.01)

    run(case())


def test_rest_of_work_gets_the_timeout_that_begins_after_its_start():
    async def case():
        queue = asyncio.Queue(1)
        assert run_until_waiting(queue.put(1)) is None
        rest = run_until_waiting(queue.put(2))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1):
                await rest
        rest = run_until_waiting(queue.put(3))
        assert queue.get_nowait() == 1
        await rest
        assert queue.get_nowait() == 3

    run(case())
