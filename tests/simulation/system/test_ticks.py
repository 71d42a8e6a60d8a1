"""How often idle followers tick, and when the primaries of a host do."""

import asyncio

import pytest
from tests.simulation.system.helpers import core_of, insert, used
from tests.simulation.system.workload import prepared

from raylite.protocol.config import Config
from raylite.runtime.platform.machine import boottime

pytestmark = pytest.mark.slow


def record_ticks(ticking):
    times, tick = [], ticking.tick
    ticking.tick = lambda now: times.append(boottime()) or tick(now)
    return times


def test_idle_follower_ticks_rarely_but_marks_a_write_as_synced_soon():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await asyncio.sleep(30)
        store = system.service(core_of(system).members.current[0].follower)._log_store
        ticks = record_ticks(store)
        await asyncio.sleep(10)
        assert 0 < len(ticks) < 20
        for number in range(4):
            await insert(database, number)
            await asyncio.sleep(0.4)
            assert not store.journal.needs_sync_mark

    used(use)


def test_hosted_primaries_tick_together_and_only_after_a_write():
    async def use(system, driver):
        names = [f"tenant-{number}" for number in range(12)]
        databases = [await prepared(driver, name) for name in names]
        await asyncio.sleep(2)
        by_host = {}
        for name in names:
            host = system.service(f"primary:{name}").write_batcher
            by_host.setdefault(host, []).append(record_ticks(core_of(system, name)))
        await asyncio.gather(*(insert(database, 1) for database in databases))
        await asyncio.sleep(1)
        guests = max(by_host.values(), key=len)
        assert len(guests) > 1
        assert len({ticks[0] for ticks in guests}) == 1
        assert all(len(ticks) <= 2 for ticks in guests)

    used(use, config=Config(placement="shared"))
