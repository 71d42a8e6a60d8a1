"""A hosted primary closes its file to make room, and opens it again by itself."""

import asyncio

import pytest
from tests.simulation.system.helpers import (
    core_of,
    give_up,
    insert,
    replace_primary,
    rows,
    until,
    used,
)
from tests.simulation.system.workload import prepared

from raylite.actors.scheduler import connection_budget, resources
from raylite.protocol.config import Config
from raylite.protocol.errors import Error, StorageFull

pytestmark = pytest.mark.slow


def file_of(system, name="shop"):
    return system.service(f"primary:{name}")._file


async def closed(system):
    await until(lambda: not file_of(system).is_open, 10.0)


def with_closed_shop(use, **options):
    """Run `use` with a database that has the row 1, and that closes whenever it is idle."""

    async def prepare(system, driver):
        connection_budget.MIN_IDLE_SECONDS, resources.HEAP_TO_IDLE_CONNECTIONS_RATIO = 0.1, 1 << 40
        database = await prepared(driver, "shop")
        await insert(database, 1)
        await closed(system)
        await use(system, driver, database)

    used(prepare, config=Config(placement="shared"), **options)


def test_host_runs_more_primaries_than_open_files_without_the_registry():
    async def use(system, driver):
        names = [f"tenant-{number}" for number in range(16)]
        databases = [await prepared(driver, name) for name in names]
        for database in databases:
            await insert(database, 0)
        await asyncio.sleep(3)
        primaries = [system.service(f"primary:{name}") for name in names]
        for number in range(1, 4):
            for database in databases:
                await insert(database, number)
                assert await rows(database) == [*range(number + 1)]
        await asyncio.sleep(2)
        assert primaries == [system.service(f"primary:{name}") for name in names]
        hosts = {one.process_context.host for one in primaries}
        assert sum(one._file.is_open for one in primaries) <= 4 * len(hosts) < len(names)

    used(use, config=Config(placement="shared", host_capacity=4, hosts_per_node=1))


def test_idle_guest_frees_its_page_cache_and_stays_open():
    async def use(system, driver):
        await insert(await prepared(driver, "shop"), 1)
        releases = []
        file_of(system).release_memory = lambda: releases.append(None)
        await asyncio.sleep(resources.HOST_PAGE_CACHE_SECONDS / 2)
        assert not releases
        await asyncio.sleep(2 * resources.HOST_PAGE_CACHE_SECONDS)
        assert releases
        assert file_of(system).is_open

    used(use, config=Config(placement="shared"))


def test_read_does_not_open_the_writer_and_sees_its_counters():
    async def use(system, driver, database):
        assert await database.prepare("SELECT n, total_changes() FROM t").raw() == [[1, 1]]
        assert not file_of(system).is_open
        assert (await system.service("primary:shop").status()).database_bytes > 0

    with_closed_shop(use)


@pytest.mark.parametrize(
    "event", ["crash", "move", "placement", "undelete", "drain", "recovery", "hibernation"]
)
def test_closed_database_survives(event):
    async def use(system, driver, database):
        database = await replace_primary(system, driver, database, event)
        await insert(database, 2)
        assert await rows(database) == [1, 2]

    with_closed_shop(use, cold=True, rest_seconds=8.0 if event == "hibernation" else 0.0)


def test_closed_database_repairs_a_follower():
    async def use(system, driver, database):
        lost = core_of(system).members.current[0]
        give_up(system, lost.follower, database._executor.database_id)
        await until(lambda: lost not in core_of(system).members.all_members, 100.0)
        await closed(system)

    with_closed_shop(use)


def test_restore_fork_and_verify_reopen_the_file():
    async def use(system, driver, database):
        for _ in range(2):
            before = (await database.span()).newest
            await insert(database, 2)
            await closed(system)
            await database.restore(before)
            await closed(system)
            assert await rows(database) == [1]
        assert await rows(await database.fork("copy")) == [1]
        await closed(system)
        assert not (await database.verify()).problems

    with_closed_shop(use, cold=True)


def test_limits_that_change_while_the_file_is_closed_apply():
    async def use(system, driver, database):
        await database.set_limits(read_only=True)
        with pytest.raises(Error, match="read-only"):
            await insert(database, 2)
        await closed(system)
        await database.set_limits(read_only=False, max_bytes=1 << 20)
        with pytest.raises(Error, match="limit"):
            await database.exec("CREATE TABLE large AS SELECT zeroblob(1500000)")

    with_closed_shop(use)


@pytest.mark.parametrize("read_only", [False, True])
def test_open_transaction_keeps_the_file_open(read_only):
    async def use(system, driver, database):
        await insert(database, 2)
        async with database.transaction(read_only=read_only) as transaction:
            await transaction.execute("SELECT n FROM t" if read_only else "DELETE FROM t WHERE n = 2")
            await asyncio.sleep(2)
            assert file_of(system).is_open
        await closed(system)
        assert await rows(database) == [1, 2][: 1 + read_only]

    with_closed_shop(use)


def test_file_stays_open_while_its_checkpoint_fails():
    def fail(committed):
        raise StorageFull("the disk", "it is full")

    async def use(system, driver, database):
        file = file_of(system)
        file.checkpoint = fail
        await insert(database, 2)
        await asyncio.sleep(3)
        assert file.is_open
        del file.checkpoint
        await closed(system)
        assert await rows(database) == [1, 2]

    with_closed_shop(use)


@pytest.mark.parametrize("first", ["read", "write"])
@pytest.mark.parametrize("damage", ["removed", "overwritten"])
def test_file_that_is_lost_while_closed_is_rebuilt(damage, first):
    async def use(system, driver, database):
        path = file_of(system).database_path
        path.unlink() if damage == "removed" else path.write_bytes(b"x" * path.stat().st_size)
        if first == "read":
            assert await rows(database) == [1]
        await insert(database, 2)
        assert await rows(database) == [1, 2]

    with_closed_shop(use, cold=True)
