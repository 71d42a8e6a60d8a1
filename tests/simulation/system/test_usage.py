"""Usage is exact after planned events, and a crash loses only what was not collected."""

import asyncio

import pytest
from tests.simulation.system.helpers import insert_many, replace_primary, rows, used
from tests.simulation.system.workload import prepared

from raylite.actors.registry.usage import collector
from raylite.actors.registry.usage.collector import UsageCollector
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import Error, Overloaded
from raylite.protocol.features.usage import DAY_SECONDS
from raylite.protocol.operations import ListSizes
from raylite.protocol.system import REGISTRY_ACTOR_NAME

PRIMARY = "primary:shop"
pytestmark = pytest.mark.parametrize("placement", ["dedicated", "shared"])


async def inserts(database):
    return (await database.usage()).total.write_queries - 2  # `prepared` creates two tables


@pytest.mark.slow
@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("event", ["hibernation", "move", "placement", "undelete", "drain"])
def test_planned_event_loses_nothing(event, placement):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await insert_many(database, range(5))
        database = await replace_primary(system, driver, database, event)
        assert await inserts(database) == 5
        (ranked,) = (await database._admin.send(ListSizes(order="p95_ms", with_usage=True))).databases
        assert ranked.usage.total.write_queries == 7
        assert (await database.info()).asleep == (event == "hibernation")
        await insert_many(database, range(5, 8))
        assert await inserts(database) == 8

    used(use, config=Config(placement=placement), rest_seconds=5.0 * (event == "hibernation"))


@pytest.mark.slow
@pytest.mark.release(except_first=True)
def test_crashes_count_nothing_twice_and_lose_only_the_last_interval(placement):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await insert_many(database, range(5))
        assert await inserts(database) == 5
        await insert_many(database, range(5, 8))
        system.kill(REGISTRY_ACTOR_NAME)  # before it has confirmed the first report
        await asyncio.sleep(limits.USAGE_COLLECTION_SECONDS + 15)
        await insert_many(database, [8])
        system.kill(system.find(PRIMARY)[0].name)
        assert len(await rows(database)) == 9
        assert await inserts(database) == 8

    used(use, config=Config(placement=placement))


@pytest.mark.slow
@pytest.mark.release(except_first=True)
def test_reads_count_where_they_were_served_and_idleness_writes_nothing(placement):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        session, served = (await driver.connect("shop", "weur")).with_session(), []
        for _ in range(20):
            served.append((await session.execute("SELECT 1")).meta.served_by)
            await asyncio.sleep(0.5)
        hours = [
            one for one in (await database.usage()).hours if (one.region, one.role) == ("weur", "replica")
        ]
        assert sum(one.counts.read_queries for one in hours) == served.count("replica:shop:weur") > 0
        catalogue = system.service(REGISTRY_ACTOR_NAME).catalogue_primary
        before = catalogue.position
        await asyncio.sleep(2 * limits.USAGE_COLLECTION_SECONDS)
        assert catalogue.position == before

    used(use, config=Config(placement=placement))


@pytest.mark.slow
@pytest.mark.release(except_first=True)
def test_registry_deletes_expired_usage_by_itself(placement, monkeypatch):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        assert (await database.usage()).hours
        with monkeypatch.context() as patch:
            now = UsageCollector._current_hour
            patch.setattr(UsageCollector, "_current_hour", lambda self: now(self) + 32 * DAY_SECONDS)
            await asyncio.sleep(limits.USAGE_COLLECTION_SECONDS + 5)
        assert not (await database.usage()).hours

    used(use, config=Config(placement=placement))


@pytest.mark.slow
@pytest.mark.release(except_first=True)
def test_no_value_reaches_the_catalogue(placement):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await database.execute("CREATE TABLE notes (body DEFAULT secret)")
        await database.execute("INSERT INTO notes VALUES ('secret'), (\"secret\"), (?) -- secret", ["secret"])
        for sql in ("secret", "DELETE FROM notes; secret", "SELECT secret FROM notes"):
            for run in (database.execute, database.exec):
                with pytest.raises(Error):
                    await run(sql)
        stored = [one.sql for one in (await database.usage()).statements]
        assert "INSERT INTO notes VALUES (?), (?), (?)" in stored
        assert "secret" not in str(stored)

    used(use, config=Config(placement=placement))


@pytest.mark.slow
def test_too_many_readers_are_rejected(placement, monkeypatch):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        found = await asyncio.gather(*(database.usage() for _ in range(10)), return_exceptions=True)
        assert {type(one) for one in found} == {type(await database.usage()), Overloaded}

    monkeypatch.setattr(collector, "_MAX_WAITING_READERS", 2)
    used(use, config=Config(placement=placement))
