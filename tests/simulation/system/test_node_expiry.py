"""Deleted rows and erased databases leave the journals, WALs and stored results of a running system."""

import asyncio
from contextlib import suppress

import pytest
from tests.simulation.system.helpers import insert, played, rows, until, used
from tests.simulation.system.run import everything
from tests.simulation.system.sleep import asleep
from tests.simulation.system.workload import prepared
from tests.support.marker_search import files_with

from raylite.actors.follower import erasure, follower
from raylite.actors.scheduler import connection_budget, resources
from raylite.actors.writer import result_expiry
from raylite.protocol.config import Config
from raylite.protocol.errors import Error
from raylite.protocol.operations import DeleteDatabase
from raylite.protocol.replication import messages as m

MARKER = "the-deleted-row"


@pytest.fixture(autouse=True)
def short_periods(monkeypatch):
    monkeypatch.setattr(erasure, "JOURNAL_EXPIRY_SECONDS", 20.0)
    monkeypatch.setattr(follower, "_EXPIRED_FILE_CHECK_SECONDS", 5.0)
    monkeypatch.setattr(result_expiry, "OLD_DATA_SECONDS", 20.0)


def places_with_marker(system):
    """Return the kinds of file that hold the marker."""
    found = {one.name for one in files_with(MARKER, system.directory)}
    for disk in system.disks.values():
        found |= {path.suffix for path, inode in disk._names.items() if MARKER.encode() in inode.cache}
    return found


async def with_overwritten_marker(system, driver):
    """Return a database with a replica, in which a row with the marker was returned and then overwritten in place."""
    database = await prepared(driver, "shop")
    reader = system.driver("reader", "weur")

    async def read_until_a_replica_serves():
        remote = await reader.connect("shop")
        while not system.service("replica:shop:weur"):
            await remote.with_session().prepare("SELECT 1").run()
            await asyncio.sleep(0.5)

    await reader.start(read_until_a_replica_serves())
    await asyncio.sleep(2)
    await database.exec("CREATE TABLE notes (body)")
    await database.prepare("INSERT INTO notes VALUES (?) RETURNING body").bind(MARKER).run()
    await database.prepare("UPDATE notes SET body = ?").bind("x" * len(MARKER)).run()
    return database


async def marker_leaves(system, seconds):
    for _ in range(seconds // 5):
        await asyncio.sleep(5)
        if not places_with_marker(system):
            return
    raise AssertionError(f"the marker is still in {places_with_marker(system)}")


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("placement", ["dedicated", "shared", "closed"])
def test_old_row_leaves_the_nodes_of_an_awake_database(placement):
    async def use(system, driver):
        if placement == "closed":
            connection_budget.MIN_IDLE_SECONDS, resources.HEAP_TO_IDLE_CONNECTIONS_RATIO = 0.1, 1 << 40
        database = await with_overwritten_marker(system, driver)
        assert {".journal", "database-wal"} <= places_with_marker(system)
        await marker_leaves(system, 70)
        await asyncio.sleep(45)  # the timers end, so the next write must start them again
        await database.prepare("INSERT INTO notes VALUES (1) RETURNING ?").bind(MARKER).run()
        await marker_leaves(system, 70)
        await insert(database, 1)
        assert await rows(database) == [1]
        assert not (await database.verify()).problems

    used(use, config=Config(placement=placement.replace("closed", "shared")))


@pytest.mark.slow
def test_returned_row_leaves_the_files_of_a_sleeper():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await database.prepare("INSERT INTO t VALUES (1) RETURNING ?").bind(MARKER).run()
        await asleep(system)
        assert "keys" in places_with_marker(system)
        await marker_leaves(system, 70)

    used(use, config=Config(placement="shared"), limits={"DRILL_SECONDS": 1e9})


@pytest.mark.slow
def test_sleeper_does_not_keep_the_results_that_a_replica_added():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        (system.service("primary:shop")._directory.path / "keys.added").write_text(MARKER)
        await insert(database, 1)
        await asleep(system)
        assert not places_with_marker(system)

    used(use, config=Config(placement="shared"), limits={"DRILL_SECONDS": 1e9})


@pytest.mark.slow
def test_old_row_leaves_a_hibernating_database_although_the_followers_restart():
    async def use(system, driver):
        await with_overwritten_marker(system, driver)
        await until(lambda: not system.service("primary:shop"))
        assert "keys" in places_with_marker(system)
        for _ in range(3):
            await asyncio.sleep(12)
            for number in range(5):
                system.kill(f"follower:{number}")
        assert "keys" not in places_with_marker(system)
        await marker_leaves(system, 60)

    used(use, rest_seconds=8.0, config=Config(placement="shared"), limits={"UNUSED_COPY_SECONDS": 25.0})


@pytest.mark.slow
@pytest.mark.parametrize("cold", ["off", "hanging"])
def test_earlier_deletion_is_erased_through_power_losses_while_another_tenant_writes(cold, monkeypatch):
    monkeypatch.setattr(erasure, "JOURNAL_EXPIRY_SECONDS", 3600.0)

    async def use(system, driver):
        other = await prepared(driver, "other")
        await insert(other, 0)
        shop = await with_overwritten_marker(system, driver)
        request = m.DeleteDatabaseLogRequest(shop._executor.database_id, erase=True)
        await driver.peers.registry.perform(DeleteDatabase(database="shop"))
        system.bucket.seconds = 1e6
        await asyncio.sleep(3)
        assert ".journal" in places_with_marker(system)

        async def erase(number):
            while True:
                with suppress(Error):
                    reply = await system.told(driver.peers, f"follower:{number}", request)
                    if isinstance(reply, m.DeleteDatabaseLogReply):
                        return
                await asyncio.sleep(0.5)

        for number in range(len(system.disks)):
            erasing = asyncio.create_task(erase(number))
            await insert(other, number + 1)
            system.kill(f"follower:{number}", power=True)
            await asyncio.wait_for(asyncio.gather(erasing, erase(number)), 30)
            await asyncio.sleep(3)
            async with asyncio.timeout(60):  # a power loss closes no socket, so the primary reconnects late
                while any(
                    "not respond" in one for one in (await system.service("primary:other").status()).problems
                ):
                    await asyncio.sleep(1)
        assert not places_with_marker(system)
        system.kill("primary:other")
        assert await rows(other) == [*range(len(system.disks) + 1)]
        assert not [
            path for disk in system.disks.values() for path in disk._names if "quarantine" in path.parts
        ]

    used(use, cold=cold != "off", config=Config(placement="dedicated"))


@pytest.mark.release
@pytest.mark.parametrize("seed", [0, 1])
def test_frequent_expiry_breaks_no_promise_under_faults(seed, monkeypatch):
    monkeypatch.setattr(erasure, "JOURNAL_EXPIRY_SECONDS", 1.5)
    monkeypatch.setattr(result_expiry, "OLD_DATA_SECONDS", 2.0)
    played(everything, seed)
