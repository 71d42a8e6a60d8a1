"""Waking and repairing hibernating databases."""

from __future__ import annotations

import asyncio

import msgspec
import pytest
from tests.simulation.system import defects
from tests.simulation.system.checker import checker
from tests.simulation.system.helpers import (
    core_of,
    insert,
    played,
    rows,
    until,
    used,
)
from tests.simulation.system.mutation import Defect, mutation_test
from tests.simulation.system.placement import created, one_slot
from tests.simulation.system.system import Driver, System
from tests.simulation.system.workload import prepared

from raylite.actors.registry.lifecycle import hibernation
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME, primary_actor_name
from raylite.runtime.ports.registry import Wake

pytestmark = pytest.mark.slow


def test_hibernating_database_survives_three_successive_disk_losses() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert(database, 1)
        members = core_of(system).members.current
        nodes = [system.actors[one.follower].node.name for one in members]
        await until(lambda: primary_actor_name("shop") not in system.actors)
        for node in nodes[:2]:
            system.lose_disk(node)
            await asyncio.sleep(100)
        system.power_off(nodes[2])  # for good
        await asyncio.sleep(200)
        system.lose_disk(nodes[3])
        await asyncio.sleep(100)
        await until(lambda: primary_actor_name("shop") not in system.actors)
        with checker("the database wakes", Unreachable):
            assert await rows(database) == [1]

    used(use, rest_seconds=5.0)


def test_repair_wakes_few_databases_at_a_time() -> None:
    """If each stayed awake as long as after a query, their processes would exhaust the nodes' memory."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "enam")
        limits.MAX_DBS_WOKEN_FOR_REPAIR_PER_NODE = 1
        names = [f"shop{number}" for number in range(3 * len(system.nodes))]

        def awake() -> int:
            return sum(system.find(primary_actor_name(name)) is not None for name in names)

        async def use() -> None:
            entries = [await driver.entry(name) for name in names]
            limits.HIBERNATED_LOG_AUDIT_PAUSE_SECONDS = 600.0
            lost = "follower:0"
            before = {one.database_id: one.members for one in entries}
            system.lose_disk(system.actors[lost].node.name)
            most, registry = 0, system.actors[REGISTRY_ACTOR_NAME].service
            while any(
                one.members == before[one.database_id] for one in await registry._catalogue.list_databases()
            ):
                most = max(most, awake())
                await asyncio.sleep(0.5)
            assert 0 < most <= len(system.nodes) + 1
            await until(lambda: not awake())

        await driver.start(use())

    played(scenario, rest_seconds=3600.0)


def test_hung_follower_does_not_delay_waking() -> None:
    async def use(system: System, driver: Driver) -> None:
        names = [f"db{number}" for number in range(8)]
        for name in names:
            await driver.entry(name)
        process = system.actors["follower:2"].process
        assert process is not None
        process.pause()
        others = [asyncio.create_task(driver.entry(f"new{number}")) for number in range(12)]
        await asyncio.sleep(0.5)  # they wait until it is known that one of their followers is silent
        began = system.loop.now
        await asyncio.gather(*(_wake(driver, name) for name in names))
        with checker("time to wake"):
            assert system.loop.now - began < 3.0, "it was waited for"
        assert not all(one.done() for one in others)
        await asyncio.gather(*others)

    used(use)


async def _wake(driver: Driver, name: str) -> None:
    await driver.peers.registry.perform(Wake(name))


def test_database_wakes_while_routing_actor_hangs() -> None:
    """The client must use the route in the registry's response."""

    async def scenario(system: System) -> None:
        system.settings = msgspec.structs.replace(system.settings, hibernate_seconds=3.0)
        driver = system.driver("client", "enam")

        async def use() -> None:
            database = await prepared(driver, "shop")
            await insert(database, 1)
            async with asyncio.timeout(60):
                while primary_actor_name("shop") in system.actors:
                    await asyncio.sleep(0.5)
            await asyncio.sleep(5)
            routing = system.actors[ROUTING_ACTOR_NAME].process
            assert routing
            routing.pause()
            await database.prepare("INSERT INTO t VALUES (2)").run(timeout=5)
            assert await rows(database) == [1, 2]

        await driver.start(use())

    played(scenario)


def test_database_wakes_promptly_while_routing_actor_is_down() -> None:
    """The client must not keep waiting for the primary that it knew before."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        while primary_actor_name("shop") in system.actors:
            system.kill(ROUTING_ACTOR_NAME)
            await asyncio.sleep(0.05)
        began = system.loop.time()
        writing = asyncio.create_task(insert(database, 2))
        while not writing.done():
            system.kill(ROUTING_ACTOR_NAME)
            await asyncio.sleep(0.05)
        await writing
        assert system.loop.time() - began < limits.PRIMARY_UNRESPONSIVE_SECONDS
        assert await rows(database) == [2]

    used(use, rest_seconds=3.0)


test_it_is_noticed_that = mutation_test(
    Defect(
        "nobody looks after the followers of databases that are asleep",
        defects.leaves_sleepers,
        test_hibernating_database_survives_three_successive_disk_losses,
        "the database wakes",
    ),
    Defect(
        "a follower that hangs is waited for whenever a database wakes",
        defects.waits_for_all_followers,
        test_hung_follower_does_not_delay_waking,
        "time to wake",
    ),
)


def test_idle_database_gives_up_a_contested_dedicated_slot_early(monkeypatch):
    monkeypatch.setattr(hibernation, "CONTESTED_SLOT_IDLE_SECONDS", 15.0)

    async def use(system, driver):
        one_slot()
        await created(driver, "first")
        await asyncio.sleep(30)
        assert primary_actor_name("first") in system.actors
        await created(driver, "pinned", placement="dedicated")
        await created(driver, "hosted")
        await until(lambda: primary_actor_name("first") not in system.actors, 20)
        await asyncio.sleep(30)
        assert primary_actor_name("pinned") in system.actors
        assert primary_actor_name("hosted") in system.guests

    used(use, rest_seconds=3600.0)
