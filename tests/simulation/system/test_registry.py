"""Restarts of the registry, and deleting databases."""

from __future__ import annotations

import asyncio
import contextlib
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pytest
from tests.simulation.system.helpers import (
    core_of,
    insert,
    insert_many,
    played,
    rows,
    until,
    used,
)
from tests.simulation.system.system import Driver, System
from tests.simulation.system.workload import prepared

from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.registry.followers.bootstrap import LogBootstrapper
from raylite.actors.registry.registry import Registry
from raylite.protocol import limits
from raylite.protocol.catalogue import DatabaseEntry
from raylite.protocol.errors import (
    DatabaseNotFound,
    NoQuorum,
    OutcomeUnknown,
    Unreachable,
)
from raylite.protocol.operations import CreateDatabase, DeleteDatabase, UndeleteDatabase
from raylite.protocol.system import REGISTRY_ACTOR_NAME, primary_actor_name
from raylite.runtime.platform import machine
from raylite.runtime.ports.registry import WaitUntilReady

pytestmark = pytest.mark.slow


def test_registry_survives_losing_its_quorum_at_startup() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        prepare, tried = Catalogue.migrate, list[int]()

        async def without_quorum(self: Catalogue) -> None:
            tried.append(1)
            if len(tried) < 3:
                raise NoQuorum("_registry", 2, 3)
            await prepare(self)

        Catalogue.migrate = without_quorum  # type: ignore[method-assign]
        system.kill(REGISTRY_ACTOR_NAME)
        await until(lambda: len(tried) == 3)
        await prepared(driver, "other")
        await insert(database, 1)
        assert not system.crashes

    used(use)


def test_change_survives_a_stall_of_the_registry(monkeypatch):
    find_by_name = Catalogue.find_by_name

    async def use(system, driver):
        await prepared(driver, "shop")
        registry, stalls = system.actors[REGISTRY_ACTOR_NAME], []

        async def after_a_stall(self, name, **options):
            stalls.append(name)
            for peer in registry.service.catalogue_primary._leader_state().peers.values():
                peer.last_reply_at -= limits.PEER_UNRESPONSIVE_SECONDS
            return await find_by_name(self, name, **options)

        monkeypatch.setattr(Catalogue, "find_by_name", after_a_stall)
        await driver.peers.registry.perform(CreateDatabase("other", "enam"))
        assert stalls

    used(use)


def test_hung_followers_of_one_database_do_not_block_others() -> None:
    """The registry must not hold its lock while it waits for a database's followers."""

    async def use(system: System, driver: Driver) -> None:
        await prepared(driver, "shop")
        found = LogBootstrapper.bootstrap

        async def hangs(self: LogBootstrapper, entry: DatabaseEntry) -> None:
            await asyncio.sleep(1000 * (entry.name == "shop"))
            await found(self, entry)

        LogBootstrapper.bootstrap = hangs  # type: ignore[method-assign]
        system.kill(REGISTRY_ACTOR_NAME)
        await system.actors[REGISTRY_ACTOR_NAME].up.wait()
        async with asyncio.timeout(30):
            await insert(await prepared(driver, "other"), 1)

    used(use)


def test_repeated_deletion_spares_a_new_database_with_the_same_name() -> None:
    async def use(system: System, driver: Driver) -> None:
        async def delete() -> None:
            with contextlib.suppress(DatabaseNotFound):
                await driver.peers.registry.perform(DeleteDatabase(force=True, database="shop"), seconds=60.0)

        await insert(await prepared(driver, "shop"), 1)
        system.bucket.error = Unreachable("the bucket", "it is away")  # so that its last upload takes long
        first = asyncio.create_task(delete())
        await asyncio.sleep(15)
        second = asyncio.create_task(delete())
        await first
        following = await prepared(driver, "shop")
        for number in range(30):
            async with asyncio.timeout(5):
                await insert(following, number)
            await asyncio.sleep(0.5)
        await second

    used(use)


def test_undelete_restores_the_newest_database_despite_a_wrong_clock() -> None:
    async def use(system: System, driver: Driver) -> None:
        await system.actors[REGISTRY_ACTOR_NAME].up.wait()
        node, call = (
            system.actors[REGISTRY_ACTOR_NAME].node,
            partial(driver.peers.registry.perform, seconds=90.0),
        )
        for number, days in enumerate((40, -40)):
            database = await prepared(driver, "shop")
            await insert(database, number)
            node.wall_us = days * 86_400_000_000
            await call(DeleteDatabase(database="shop"))
            node.wall_us = 0
            await asyncio.sleep(60)
        registry = system.service(REGISTRY_ACTOR_NAME)
        await registry._cold_remover.remove_expired_data(registry._settings.cold_stores[0])
        await call(UndeleteDatabase(database="shop"))
        assert await rows(await driver.connect("shop")) == [1]

    used(use)


def test_undelete_restores_every_setting() -> None:
    """A new column of `databases` fails this test until it is restored, or is listed as no setting."""
    no_settings = {"id", "members", "replicas", "created_us", "state", "hosts", "moving_to"}
    settings = {"name": "shop", "region": "weur", "replication": "disabled", "placement": "dedicated"}
    settings |= {"durability": "region", "allowed_regions": ""}  # test_location.py covers allowed regions
    settings |= {"limits": "{}"}  # test_tenant_limits.py covers limits

    async def use(system: System, driver: Driver) -> None:
        call = partial(driver.peers.registry.perform, seconds=90.0)
        await call(CreateDatabase("shop", "weur", "disabled", "dedicated", "region"))
        await (await driver.connect("shop")).exec("CREATE TABLE t (n)")
        await call(DeleteDatabase(database="shop"))
        assert (await call(UndeleteDatabase(database="shop"))).host == ""
        run = system.actors[REGISTRY_ACTOR_NAME].service._catalogue.run_statement
        columns = [name for (name,) in await run("SELECT name FROM pragma_table_info('databases')")]
        (row,) = await run("SELECT * FROM databases")
        assert {
            name: one for name, one in zip(columns, row, strict=True) if name not in no_settings
        } == settings

    used(use)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("rest_seconds", [0.0, 5.0])
def test_undelete_keeps_writes_acknowledged_during_a_delayed_deletion(
    rest_seconds: float,
) -> None:
    """The primary restarts and accepts writes while the deletion waits for the registry."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        databases, call = (
            system.actors[REGISTRY_ACTOR_NAME].service._databases,
            driver.peers.registry.perform,
        )
        settled = asyncio.Event()
        system.actors[primary_actor_name("shop")].service._restart_timer.start = settled.set
        delete = partial(call, DeleteDatabase(database="shop"), seconds=180.0)
        deleting = None if rest_seconds else asyncio.create_task(delete())
        await settled.wait()
        async with databases.lock_database_name("shop"):
            system.kill(primary_actor_name("shop"))  # as it would do by itself
            await asyncio.sleep(limits.RESTART_AFTER_QUIESCE_SECONDS + 2)
            await insert_many(database, range(20))
        await asyncio.sleep(1)
        await (deleting or delete())
        await call(UndeleteDatabase(database="shop"), seconds=90.0)
        assert await rows(await driver.connect("shop")) == [*range(20)]

    used(use, rest_seconds=rest_seconds)


@pytest.mark.parametrize("dies", [False, True])
def test_unacknowledged_deletion_stops_the_old_actors(dies: bool) -> None:
    """The catalogue's response is lost, or the registry dies right after the deletion commits."""

    async def scenario(system: System) -> None:
        await system.actors[REGISTRY_ACTOR_NAME].up.wait()
        registry = system.actors[REGISTRY_ACTOR_NAME].service
        assert isinstance(registry, Registry)
        await registry.perform(WaitUntilReady())
        delete = registry._catalogue.delete  # pyright: ignore[reportPrivateUsage]

        async def unheard(*arguments: Any) -> None:
            await delete(*arguments)
            if dies:
                system.kill(REGISTRY_ACTOR_NAME)
                await asyncio.sleep(1)
            raise OutcomeUnknown("the catalogue", "its answer was lost")

        registry._catalogue.delete = unheard  # type: ignore[assignment,method-assign]  # pyright: ignore[reportPrivateUsage]
        driver = system.driver("client", "enam")

        async def use() -> None:
            await insert(await prepared(driver, "shop"), 1)
            old = core_of(system).database_id
            with pytest.raises(Unreachable if dies else OutcomeUnknown):
                await driver.peers.registry.perform(DeleteDatabase(database="shop"))
            async with asyncio.timeout(30):
                assert await rows(await prepared(driver, "shop")) == []

            async with asyncio.timeout(30):
                while any(
                    actor.service.config.database_id == old
                    for name, actor in system.actors.items()
                    if name.startswith(("primary:", "replica:")) and actor.service
                ):
                    await asyncio.sleep(0.1)

        await driver.start(use())

    played(scenario)


def test_handle_of_deleted_database_cannot_restore_its_successor() -> None:
    async def use(system: System, driver: Driver) -> None:
        former = await prepared(driver, "shop")
        await driver.peers.registry.perform(DeleteDatabase(database="shop"))
        database = await prepared(driver, "shop")
        await insert(database, 0)
        await asyncio.sleep(5)
        between = datetime.fromtimestamp(machine.wall_seconds(), UTC)
        await asyncio.sleep(5)
        await insert(database, 1)
        for change in (former.restore(between), former.fork("copy"), former.span(), former.verify()):
            with pytest.raises(DatabaseNotFound):
                await change
        assert await rows(database) == [0, 1]

    used(use)
