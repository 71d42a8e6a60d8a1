"""The paths that a large database takes, with their thresholds lowered."""

import asyncio
from datetime import UTC, datetime

import pytest
from tests.simulation.system.helpers import insert, replace_primary, rows, uploaded, used
from tests.simulation.system.workload import prepared

from raylite.actors.cold import catch_up, past, rewind
from raylite.actors.writer.file import PrimaryDatabaseFile
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import StorageFull
from raylite.runtime.platform.machine import wall_seconds

pytestmark = pytest.mark.slow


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
        limits.UPLOADS_BEFORE_MERGE = 1000
        await uploaded(database, range(150))
        system.bucket.seconds, began, seen = 4.0, system.loop.now, set()
        verifying = asyncio.ensure_future(database.verify())
        while not verifying.done():
            seen.update((await database.info()).actors[0].progress)
            await asyncio.sleep(1)
        assert not verifying.result().problems
        assert system.loop.now - began > 20
        assert sum(one.startswith("downloading: ") for one in seen) > 5

    used(use, config=Config(query_seconds=10, max_query_seconds=10))


@pytest.mark.parametrize("failure", ["full", "hanging"])
def test_archived_past_is_readable_while_uploads_fail(failure):
    async def use(system, driver):
        limits.MIN_BYTES_TO_REWIND_LIVE_COPY = 0
        database = await prepared(driver, "shop")
        await insert(database, 1)
        await asyncio.sleep(1)
        moment = datetime.fromtimestamp(wall_seconds(), UTC)
        await asyncio.sleep(1)
        await insert(database, 2)
        archived = (await database.span()).newest

        def put(*_):
            if failure == "hanging":
                system.loop.park(100)
            raise StorageFull("the bucket", "it is full")

        system.bucket.put = put
        await insert(database, 3)
        async with asyncio.timeout(25):
            assert await rows(await database.at(archived)) == [1, 2]
            assert await rows(await database.at(moment)) == [1]

    used(use)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("event", ["crash", "placement"])
def test_unused_file_of_a_fork_is_removed_although_its_parent_stops(event):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await database.fork("used")
        unused, _ = await driver.peers.call("primary:shop", "fork", database._executor.database_id, "")
        [folder] = system.directory.glob(f"*/databases/{unused}")
        await replace_primary(system, driver, database, event)
        assert folder.exists()
        await asyncio.sleep(2 * limits.UNUSED_FORK_FILE_EXPIRY_SECONDS)
        assert not folder.exists()
        assert not [*system.directory.glob("*/forks/*")]
        assert await rows(await driver.connect("used")) == []

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "UNUSED_FORK_FILE_EXPIRY_SECONDS", 20.0)
        used(use)


@pytest.mark.parametrize("moment", ["before", "after"])
def test_cancelled_request_leaves_no_snapshot_open(moment):
    """The request is cancelled while the writer's thread is about to open the snapshot, or has just opened it."""

    async def use(system, driver):
        await prepared(driver, "shop")
        primary, take, taken = system.service("primary:shop"), PrimaryDatabaseFile.snapshot, []

        def slowly(file):
            system.loop.park(2.0 * (moment == "before"))
            taken.append(take(file))
            system.loop.park(2.0 * (moment == "after"))
            return taken[-1]

        PrimaryDatabaseFile.snapshot = slowly
        request = primary.spawn(primary.time_travel.verify_restore())
        await asyncio.sleep(1)
        request.cancel()
        await asyncio.sleep(2)
        assert [snapshot.is_open for snapshot, _ in taken] == [False]

    used(use)
