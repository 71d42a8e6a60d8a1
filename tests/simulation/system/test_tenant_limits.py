"""A database keeps its limits through every event that gives it a new primary."""

import asyncio

import pytest
from tests.simulation.system.helpers import core_of, insert, replace_primary, rows, until, used
from tests.simulation.system.workload import prepared
from tests.support.registry import intercept

from raylite.actors.features.vectors import indexing
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.protocol.config import Config
from raylite.protocol.database_limits import DatabaseLimits, VersionedLimits
from raylite.protocol.errors import NotAllowed, PartlyApplied, StatementError, Unreachable
from raylite.protocol.operations import SetLimits
from raylite.protocol.system import REGISTRY_ACTOR_NAME
from raylite.runtime.ports.registry import GetLimits

pytestmark = pytest.mark.slow

PRIMARY = "primary:shop"
placements = pytest.mark.parametrize("placement", ["dedicated", "shared"])


async def check_read_only(database):
    with pytest.raises(StatementError, match="is read-only"):
        await insert(database, 2)


@pytest.mark.release(except_first=True)
@placements
@pytest.mark.parametrize(
    "event", ["crash", "hibernation", "move", "placement", "undelete", "drain", "recovery"]
)
def test_limits_survive(event, placement):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await insert(database, 1)
        await database.set_limits(max_bytes=100_000, read_only=True)
        await check_read_only(database)
        database = await replace_primary(system, driver, database, event)
        assert await rows(database) == [1]
        await check_read_only(database)
        assert await database.set_limits(read_only=False) == DatabaseLimits(100_000)
        with pytest.raises(StatementError, match="size limit"):
            await database.execute("CREATE TABLE large AS SELECT zeroblob(200000)")

    used(use, config=Config(placement=placement), rest_seconds=5.0 * (event == "hibernation"))


@placements
def test_next_registry_delivers_limits_that_were_only_stored(placement, monkeypatch):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await asyncio.sleep(5)
        with monkeypatch.context() as patch:
            patch.setattr(DatabaseActorReconciler, "_send_limits", lambda *_: asyncio.sleep(60))
            with pytest.raises(Unreachable):
                await driver.peers.registry.perform(
                    SetLimits({"read_only": True}, database="shop"), seconds=1
                )
        await insert(database, 1)
        system.kill(REGISTRY_ACTOR_NAME)
        await asyncio.sleep(15)
        await check_read_only(database)

    used(use, config=Config(placement=placement))


def test_delayed_limits_are_ignored():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        earlier = await database.set_limits(protected=True)
        await database.set_limits(read_only=True)
        await driver.peers.call(
            PRIMARY, "set_limits", database._executor.database_id, VersionedLimits(1, earlier)
        )
        await check_read_only(database)

    used(use)


def test_group_commit_keeps_the_limit():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await database.execute("CREATE TABLE blobs (v)")
        await database.set_limits(max_bytes=100_000)
        await database.execute("DELETE FROM blobs")
        writes = [database.execute("INSERT INTO blobs VALUES (zeroblob(4000))") for _ in range(60)]
        failed = [
            one
            for one in await asyncio.gather(*writes, return_exceptions=True)
            if isinstance(one, StatementError)
        ]
        found = await database.execute("SELECT count(*) FROM blobs")
        assert found.rows == [(60 - len(failed),)]
        assert 90_000 < found.meta.size_after <= 100_000

    used(use)


def test_restarted_primary_waits_for_its_current_limits(monkeypatch):
    async def slowly(perform, operation):
        await asyncio.sleep(1.5)
        return await perform(operation)

    async def use(system, driver):
        database = await prepared(driver, "shop")
        bookmark = (await database.span()).newest
        await database.set_limits(read_only=True)
        await replace_primary(system, driver, database, "crash")
        await rows(database)
        await check_read_only(database)
        await database.set_limits(read_only=False, protected=True)
        await replace_primary(system, driver, database, "crash")
        await until(lambda: core_of(system))
        with pytest.raises(NotAllowed, match="protected"):
            await driver.peers.call(PRIMARY, "restore", database._executor.database_id, bookmark)

    intercept(monkeypatch, GetLimits, slowly)
    used(use, config=Config(placement="dedicated"))


def test_restarted_primary_opens_without_the_registry_and_gets_its_limits_later(monkeypatch):
    is_reachable = False

    async def if_reachable(perform, operation):
        await asyncio.sleep(0 if is_reachable else 60)
        return await perform(operation)

    async def use(system, driver):
        nonlocal is_reachable
        database = await prepared(driver, "shop")
        await database.set_limits(read_only=True)
        await replace_primary(system, driver, database, "crash")
        assert await rows(database) == []
        assert "could not fetch the limits" in str((await system.service("primary:shop").status()).problems)
        is_reachable = True
        await asyncio.sleep(5)
        await check_read_only(database)
        assert not (await system.service("primary:shop").status()).problems

    intercept(monkeypatch, GetLimits, if_reachable)
    used(use, config=Config(placement="dedicated"))


def test_new_limits_restart_an_indexer_that_has_given_up(monkeypatch):
    monkeypatch.setattr(indexing, "_MAX_INDEX_STEP_ATTEMPTS", 3)

    async def use(system, driver):
        database = await prepared(driver, "shop")
        created = await database.execute("CREATE TABLE docs (e BLOB)")
        await database.set_limits(max_bytes=created.meta.size_after + 2 * 4096)
        with pytest.raises(PartlyApplied, match="size limit"):
            await database.create_vector_index("docs", "e", dimensions=8)
        await asyncio.sleep(5)
        assert (await database.vector_indexes())[0].building
        await database.set_limits(max_bytes=None)
        await asyncio.sleep(1)
        assert not (await database.vector_indexes())[0].building

    used(use)
