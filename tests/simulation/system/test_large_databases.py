"""The paths that a large database takes, with their thresholds lowered."""

import asyncio

from tests.simulation.system.helpers import insert, rows, uploaded, used
from tests.simulation.system.workload import prepared

from raylite.actors.cold import catch_up, past, rewind
from raylite.policies import limits
from raylite.policies.config import Config


def test_a_past_read_a_past_fork_and_a_restore_download_no_whole_file():
    async def use(system, driver):
        limits.MIN_BYTES_TO_REWIND_LIVE_COPY = 0
        database = await prepared(driver, "shop")
        await insert(database, 1)
        before = (await database.span()).newest
        await insert(database, 2)
        past.restore = rewind.restore = catch_up.restore = None
        assert await rows(await database.at(before)) == [1]
        assert await rows(await database.fork("copy", before)) == [1]
        await database.restore(before)
        assert await rows(database) == [1]
        assert not system.crashes

    used(use, config=Config(placement="shared"))


def test_a_past_read_does_not_wait_for_an_open_transaction():
    async def use(system, driver):
        limits.MIN_BYTES_TO_REWIND_LIVE_COPY = 0
        database = await prepared(driver, "shop")
        before = (await database.span()).newest
        async with database.transaction() as tx:
            await insert(tx, 1)
            assert await rows(await database.at(before)) == []
        assert await rows(database) == [1]

    used(use)


def test_a_slow_verification_shows_progress_and_outlasts_its_timeout():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await uploaded(database, range(150))
        system.bucket.seconds, began, seen = 1.0, system.loop.now, set()
        verifying = asyncio.ensure_future(database.verify())
        while not verifying.done():
            seen.update((await database.info()).actors[0].progress)
            await asyncio.sleep(1)
        assert not verifying.result().problems
        assert system.loop.now - began > 20
        assert sum(one.startswith("downloading: ") for one in seen) > 10

    used(use, config=Config(query_seconds=10, max_query_seconds=10))
