"""A database without a primary may have writes that cold storage lacks. No operation may lose them."""

import asyncio

import msgspec
import pytest
from tests.simulation.system.chores import admin_of
from tests.simulation.system.helpers import core_of, give_up, insert, rows, used
from tests.simulation.system.retention import allow_hibernation, epoch_of, hibernate
from tests.simulation.system.system import ADDRESS
from tests.simulation.system.workload import prepared

from raylite.actors.cold import names
from raylite.actors.registry.followers.calls import FollowerClient
from raylite.actors.registry.followers.rebuilding import DatabaseRebuilder
from raylite.protocol import operations as ops
from raylite.protocol.config import Config
from raylite.protocol.errors import DatabaseNotFound, NotChanged, Unreachable
from raylite.runtime.ports.registry import LookUp, RecoverDatabase

SHARED = Config(placement="shared")
NO_AUDIT = {"IDLE_LOG_MEMBERSHIP_CHECK_SECONDS": 1e9}
"""Otherwise the registry soon wakes a database whose followers have not compacted their logs."""


async def hibernate_shop(system, driver, number):
    """Write a number, and return the database and its followers."""
    database = await driver.connect("shop")
    await insert(database, number)
    followers = [one.follower for one in core_of(system).members.current]
    allow_hibernation(system)
    await hibernate(driver, "shop")
    return database, followers


async def switch_cold_storage(system, driver, cold):
    system.settings = msgspec.structs.replace(system.settings, cold=cold)
    for name in sorted(system.actors):
        system.kill(name)
    await asyncio.sleep(20)
    assert (await driver.entry("shop")).is_hibernating


async def hibernate_without_cold_storage(system, driver):
    await prepared(driver, "shop")
    database, _ = await hibernate_shop(system, driver, 1)
    await switch_cold_storage(system, driver, ADDRESS)
    assert not system.bucket.objects.names(names.archive_folder(database._executor.database_id), "")
    return database


async def delete_and_undelete(driver, *, force=False):
    await admin_of(driver).send(ops.DeleteDatabase(force, database="shop"))
    await admin_of(driver).send(ops.UndeleteDatabase(database="shop"))
    return await rows(await driver.connect("shop"))


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("force", [False, True])
def test_deletion_uploads_a_database_that_hibernated_without_cold_storage(force):
    async def use(system, driver):
        await hibernate_without_cold_storage(system, driver)
        assert await delete_and_undelete(driver, force=force) == [1]

    used(use, config=SHARED, cold=False, limits=NO_AUDIT)


@pytest.mark.slow
def test_deletion_uploads_what_an_older_archive_lacks():
    async def use(system, driver):
        await prepared(driver, "shop")
        await hibernate_shop(system, driver, 1)
        await switch_cold_storage(system, driver, "")
        await hibernate_shop(system, driver, 2)
        await switch_cold_storage(system, driver, ADDRESS)
        assert await delete_and_undelete(driver) == [1, 2]

    used(use, config=SHARED, limits=NO_AUDIT)


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["fork", "time travel", "rename", "move"])
def test_other_operations_see_the_writes_from_before_cold_storage(operation):
    async def use(system, driver):
        database = await hibernate_without_cold_storage(system, driver)
        if operation == "fork":
            assert not (await (await database.fork("copy")).verify()).problems
            assert await rows(await driver.connect("copy")) == [1]
        elif operation == "time travel":
            assert await rows(await database.at((await database.span()).newest)) == [1]
        elif operation == "rename":
            for old, new in (("shop", "store"), ("store", "shop")):
                await admin_of(driver).send(ops.RenameDatabase(new, database=old))
        else:
            await database.move("weur")
        assert await delete_and_undelete(driver) == [1]

    used(use, config=SHARED, cold=False, limits=NO_AUDIT)


@pytest.mark.slow
def test_registry_uploads_a_database_that_hibernated_without_cold_storage():
    async def use(system, driver):
        await prepared(driver, "shop")
        database, _ = await hibernate_shop(system, driver, 1)
        await switch_cold_storage(system, driver, ADDRESS)
        assert epoch_of(system, database) > 1

    used(use, config=SHARED, cold=False)


@pytest.mark.slow
def test_archived_database_is_deleted_without_a_wake_although_a_follower_is_down():
    async def use(system, driver):
        await prepared(driver, "shop")
        database, followers = await hibernate_shop(system, driver, 1)
        nodes = [system.actors[one].node for one in followers]
        system.power_off(next(one for one in nodes if one is not system.find("registry")[0].node).name)
        async with asyncio.timeout(3):
            await admin_of(driver).send(ops.DeleteDatabase(database="shop"))
        assert epoch_of(system, database) == 1

    used(use, config=SHARED)


@pytest.mark.slow
@pytest.mark.parametrize("away", ["cold storage", "followers"])
def test_deletion_without_a_proof_is_refused_unless_it_is_forced(away):
    async def use(system, driver):
        async def refuse(*_):
            raise Unreachable("the follower", "it is away")

        await prepared(driver, "shop")
        await hibernate_shop(system, driver, 1)
        if away == "cold storage":
            system.bucket.error = Unreachable("the bucket", "it is away")
        else:
            FollowerClient.send_request = refuse
        with pytest.raises(NotChanged, match="was not deleted.*" + away.replace("cold storage", "away")):
            await admin_of(driver).send(ops.DeleteDatabase(database="shop"))
        assert (await driver.entry("shop")).is_hibernating
        await admin_of(driver).send(ops.DeleteDatabase(force=True, database="shop"))
        with pytest.raises(DatabaseNotFound):
            await driver.peers.registry.perform(LookUp("shop"))

    used(use, config=SHARED)


@pytest.mark.slow
def test_deletion_publishes_the_writes_that_an_unfinished_recovery_has_rescued():
    async def use(system, driver):
        async def fail(*_):
            raise Unreachable("the bucket", "it is away")

        database = await prepared(driver, "shop")
        await database.span()
        await insert(database, 1)
        await asyncio.sleep(0.5)
        followers = [one.follower for one in core_of(system).members.current]
        system.bucket.error = Unreachable("the bucket", "it is away")
        for one in followers[:3]:
            give_up(system, one, database._executor.database_id)
        publish, DatabaseRebuilder.upload_recovery_epoch_start = (
            DatabaseRebuilder.upload_recovery_epoch_start,
            fail,
        )
        system.bucket.error = None
        await driver.peers.registry.perform(RecoverDatabase("shop"), seconds=60)
        DatabaseRebuilder.upload_recovery_epoch_start = publish
        assert await delete_and_undelete(driver) == [1]

    used(use, config=SHARED)
