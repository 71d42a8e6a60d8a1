"""After `wait_for_replicas`, the first read in each region is answered there, and has the earlier writes."""

import asyncio

import pytest
from tests.simulation.system.helpers import insert, until, used
from tests.simulation.system.workload import prepared

from raylite.protocol.config import Config
from raylite.protocol.errors import DatabaseNotFound, Unreachable
from raylite.protocol.operations import DeleteDatabase, StartReplicas
from raylite.protocol.status import ActorHealth

pytestmark = pytest.mark.slow

REGIONS = ("enam", "weur", "apac")
PLACEMENTS = pytest.mark.parametrize("placement", ["shared", "dedicated"])


async def assert_each_region_reads_its_replica(driver, rows):
    async def read(database):
        result = await database.with_session().execute("SELECT n FROM t")
        return result.meta.served_by, result.rows

    databases = [await driver.connect("shop", region) for region in REGIONS]
    assert await asyncio.gather(*map(read, databases)) == [(f"replica:shop:{one}", rows) for one in REGIONS]


@PLACEMENTS
def test_replicas_of_a_new_database_serve(placement):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await insert(database, 1)
        await database.wait_for_replicas()
        await assert_each_region_reads_its_replica(driver, [(1,)])

    used(use, config=Config(placement=placement))


@PLACEMENTS
def test_replicas_serve_after_replication_is_turned_on(placement):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await database.set_read_replication(False)
        await database.wait_for_replicas(timeout=5)
        await database.set_read_replication(True)
        await database.wait_for_replicas()
        await assert_each_region_reads_its_replica(driver, [])

    used(use, config=Config(placement=placement))


@PLACEMENTS
def test_hibernating_database_wakes(placement):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await until(lambda: system.service("primary:shop") is None, 200)
        await database.wait_for_replicas()
        await assert_each_region_reads_its_replica(driver, [])

    used(use, config=Config(placement=placement), rest_seconds=20.0)


def test_replica_that_lacks_a_write_is_named_at_the_timeout():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await database.wait_for_replicas()
        system.service("replica:shop:apac")._subscription.close()
        await insert(database, 1)
        with pytest.raises(Unreachable, match=r"after 3 s \(no replica is ready in apac\)"):
            await database.wait_for_replicas(timeout=3)

    used(use, config=Config(placement="shared"))


def test_replica_that_clients_still_avoid_is_not_ready():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await database.wait_for_replicas()
        record = driver._runtime.routing_table_watcher.route_records_by_name["shop"]
        record.health_by_actor = {**record.health_by_actor, "replica:shop:apac": ActorHealth(alive=False)}
        positions = await database._send(StartReplicas())
        assert [region for region, bookmark in positions.bookmarks.items() if not bookmark] == ["apac"]

    used(use, config=Config(placement="shared"))


def test_deleted_database_is_reported():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await driver.peers.registry.perform(DeleteDatabase(database="shop"))
        with pytest.raises(DatabaseNotFound):
            await database.wait_for_replicas()

    used(use)
