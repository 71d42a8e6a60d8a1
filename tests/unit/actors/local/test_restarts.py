"""The backoff with which `raylite.local()` restarts failing actors."""

from __future__ import annotations

import asyncio
from itertools import pairwise

import pytest
from tests.support.virtual_loop import now, run

from raylite.actors.local.restarts import RESTART_BACKOFF, UPTIME_TO_RESET_BACKOFF_SECONDS
from raylite.actors.local.system import LocalSystem


class Failing:
    """An actor that crashes `lifetime` seconds after each start."""

    def __init__(self, tmp_path, lifetime):
        self.starts, self._lifetime = [], lifetime
        self.system = LocalSystem(tmp_path)
        self.system._loop = asyncio.get_running_loop()
        self.system.start_actor("actor", self._start)

    def _start(self, surroundings):
        self.starts.append(now())
        asyncio.get_running_loop().call_later(
            self._lifetime, surroundings.crash_and_restart_actor, RuntimeError("broken")
        )
        return self

    async def stop(self):
        pass

    @property
    def delays(self):
        return [later - earlier - self._lifetime for earlier, later in pairwise(self.starts)]


def test_actor_that_keeps_failing_waits_longer_up_to_a_limit(tmp_path):
    async def body():
        actor = Failing(tmp_path, 0.01)
        await asyncio.sleep(100)
        await actor.system.stop()
        return actor.delays

    delays = run(body())
    assert 15 < len(delays) < 30
    assert delays[0] == pytest.approx(0, abs=0.005)
    assert all(
        RESTART_BACKOFF.max_delay_seconds / 2 - 0.01 < one < RESTART_BACKOFF.max_delay_seconds + 0.01
        for one in delays[8:]
    )


def test_actor_that_fails_rarely_restarts_at_once(tmp_path):
    async def body():
        actor = Failing(tmp_path, UPTIME_TO_RESET_BACKOFF_SECONDS + 1)
        await asyncio.sleep(5 * UPTIME_TO_RESET_BACKOFF_SECONDS)
        await actor.system.stop()
        return actor.delays

    assert run(body()) == pytest.approx([0] * 4, abs=0.005)


@pytest.mark.parametrize(
    "end", [lambda system: system.stop_actor("actor"), LocalSystem.stop], ids=["actor", "system"]
)
def test_pending_restart_is_dropped_by_a_stop(tmp_path, end):
    async def body():
        actor = Failing(tmp_path, 0.01)
        await asyncio.sleep(0.04)  # after the second failure, and before the restart
        assert len(actor.starts) == 2
        await end(actor.system)
        await asyncio.sleep(100)
        assert len(actor.starts) == 2

    run(body())
