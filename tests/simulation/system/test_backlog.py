"""Uploads catch up after an outage of the bucket, and failover works meanwhile."""

import asyncio
from collections import Counter
from random import Random

import pytest
from tests.simulation.system import backlog
from tests.simulation.system.helpers import core_of, give_up, played, until, used
from tests.simulation.system.loop import running
from tests.simulation.system.system import REGIONS, SyncedDisk

from raylite.actors import hosting
from raylite.actors.cold.uploader import Uploader
from raylite.actors.core import on_demand
from raylite.actors.primary.log_reader import LogReader
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.operations import CreateDatabase

pytestmark = pytest.mark.slow
HOSTED = Config(placement="shared")


def outage_of(tenants):
    async def use(system, driver):
        databases = {}

        async def create(name):
            await driver.peers.registry.perform(
                CreateDatabase(name, REGIONS[int(name[1:]) % 3], "disabled"), seconds=60
            )
            databases[name] = await driver.connect(name)
            await databases[name].exec("CREATE TABLE t (x)")

        async def write(name, size):
            await databases[name].execute(f"INSERT INTO t VALUES (randomblob({size}))")

        names = [f"t{number}" for number in range(tenants)]
        await driver.entry("first")
        for first in range(0, tenants, 30):
            await asyncio.gather(*map(create, names[first : first + 30]))
        await asyncio.sleep(5)
        return await backlog.outage(system, driver, names, write, Random(system.seed))

    async def scenario(system):
        driver = system.driver("client", "enam")
        return await driver.start(use(system, driver))

    return scenario


def test_backlog_drains_while_machines_fail():
    played(outage_of(60), config=HOSTED, limits=backlog.LIMITS)


def count_concurrent_calls(kind, method):
    """Return a counter that gets the most calls of this method that have run at once, by process."""
    original, current, most = getattr(kind, method), Counter(), Counter()

    async def counted(*arguments):
        process = running.get()
        current[process] += 1
        most[process] = max(most[process], current[process])
        try:
            return await original(*arguments)
        finally:
            current[process] -= 1

    setattr(kind, method, counted)
    return most


async def create_tenants(driver, count):
    databases = [await driver.connect(f"t{number}") for number in range(count)]
    await asyncio.gather(*(one.exec("CREATE TABLE t (x)") for one in databases))
    return databases


def test_host_holds_few_uploads_in_memory():
    async def use(system, driver):
        limits.MAX_CONCURRENT_UPLOADS = 2
        most = count_concurrent_calls(Uploader, "_upload_segment")
        databases = await create_tenants(driver, 12)
        system.bucket.seconds = 1.0
        await asyncio.gather(*(one.span() for one in databases))
        assert max(most.values()) == 2

    used(use, config=HOSTED)


@pytest.mark.parametrize(("tenants", "reads"), [(1, 1), (6, 2)])
def test_slow_catch_up_adds_no_reads(tenants, reads):
    async def use(system, driver):
        hosting.MAX_CONCURRENT_CATCH_UP_READS, on_demand.IDLE_LEADER_CHUNK_CACHE_BYTES = 2, 0
        databases = await create_tenants(driver, tenants)
        await asyncio.sleep(30)  # the balancer moves some of them
        most = count_concurrent_calls(LogReader, "read_from_follower")
        SyncedDisk.read_seconds = 2.0
        cores = {core: core.members for core in (core_of(system, f"t{number}") for number in range(tenants))}
        for core, members in cores.items():
            give_up(system, members.current[0].follower, core.database_id)
        await asyncio.gather(*(one.execute("INSERT INTO t VALUES (1)") for one in databases))
        await until(
            lambda: all(core.members != old and not core.members.incoming for core, old in cores.items())
        )
        assert max(most.values()) == reads

    used(use, config=HOSTED, cold=False)


def test_slow_takeover_is_neither_moved_nor_probed_with_reads():
    async def use(system, driver):
        await driver.entry("first")
        # The catalogue's takeover would read its own log.
        region = "apac" if system.actors["registry"].node.region == "weur" else "weur"
        await driver.peers.registry.perform(CreateDatabase("shop", region, "disabled"))
        database = await driver.connect("shop")
        for number in range(6):
            await database.execute(f"CREATE TABLE t{number} (x)")
        await asyncio.sleep(3)
        for disk in system.disks.values():
            disk.bytes_read = 0
        epoch, size = core_of(system).epoch, core_of(system).leader.chunk_window.total_added_bytes
        SyncedDisk.read_seconds, limits.FOLLOWER_GONE_SECONDS = 2.5, 600.0
        system.power_off(system.find("primary:shop")[0].node.name)
        await database.prepare("INSERT INTO t0 VALUES (1)").run(timeout=120)
        assert core_of(system).epoch == epoch + 1
        assert sum(one.bytes_read for one in system.disks.values()) < 1.5 * size

    used(use, config=HOSTED, cold=False)
