"""A standby keeps a primary's file up to date without taking over the log."""

import asyncio
import contextlib

import apsw
import msgspec
import pytest
from tests.simulation.system.helpers import core_of, insert, uploaded, used
from tests.simulation.system.workload import prepared

from raylite.actors.primary.warm_file import update_primary_file
from raylite.actors.sqlite.connection import immutable_uri_and_flags
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.replication import messages as m

pytestmark = pytest.mark.slow


class Standby:
    """Updates a file of "shop". The first `silent` followers never respond, and all report `commit` if it is set."""

    def __init__(self, system, driver):
        self.system, self.driver = system, driver
        self.path = system.directory / "standby" / "primary"
        self.silent = 0
        self.commit = None

    async def ask(self, follower, request):
        if follower in [one.follower for one in core_of(self.system).members.current[: self.silent]]:
            await asyncio.Event().wait()
        reply = await self.system.told(self.driver.peers, follower, request)
        if self.commit and isinstance(reply, m.LogStatusReply):
            return msgspec.structs.replace(reply, commit_position=self.commit)
        return reply

    async def update(self):
        core = core_of(self.system)
        await update_primary_file(self.system.settings, core.database_id, self.path, core.members, self.ask)
        return self.rows()

    def rows(self):
        (file,) = self.path.glob("generation-*/database")
        with contextlib.closing(apsw.Connection(*immutable_uri_and_flags(file))) as connection:
            return [n for (n,) in connection.execute("SELECT n FROM t ORDER BY n")]


@pytest.mark.parametrize("cold", [True, False])
def test_update_needs_only_a_quorum(cold):
    async def use(system, driver):
        database, standby = await prepared(driver, "shop"), Standby(system, driver)
        system.bucket.seconds, standby.silent = 1e6, 2
        for number in range(3):
            await insert(database, number)
            async with asyncio.timeout(1):
                assert await standby.update() == [*range(number + 1)]
        standby.silent = 3
        with pytest.raises(Unreachable, match="no quorum"):
            await standby.update()

    used(use, cold=cold)


def test_update_stops_at_the_commit_position_and_never_goes_back():
    async def use(system, driver):
        database, standby = await prepared(driver, "shop"), Standby(system, driver)
        await insert(database, 1)
        standby.commit = first = core_of(system).commit_position
        await insert(database, 2)
        assert await standby.update() == [1]
        standby.commit = None
        assert await standby.update() == [1, 2]
        standby.commit = first
        with pytest.raises(Unreachable, match="newer"):
            await standby.update()
        assert standby.rows() == [1, 2]

    used(use)


def test_cancelled_download_frees_the_lock_at_once():
    async def use(system, driver):
        database, standby = await prepared(driver, "shop"), Standby(system, driver)
        await uploaded(database, [1])
        await asyncio.sleep(3 * limits.LOG_COMPACTION_DELAY_SECONDS)
        await insert(database, 2)
        system.bucket.seconds = 60
        update = asyncio.create_task(standby.update())
        await asyncio.sleep(2)
        with pytest.raises(Unreachable, match="locked"):
            await standby.update()
        update.cancel()
        await asyncio.sleep(0.001)
        assert update.cancelled()
        DatabaseDirectory.create_and_lock(standby.path, 0).unlock()
        system.bucket.seconds = 0.02
        assert await standby.update() == [1, 2]
        await asyncio.sleep(61)
        assert [*standby.path.parent.iterdir()] == [standby.path]
        assert standby.rows() == [1, 2]

    used(use)
