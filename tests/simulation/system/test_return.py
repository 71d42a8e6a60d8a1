"""What an outage has moved returns to its place, and queries continue meanwhile."""

import asyncio

import pytest
from tests.simulation.system import world
from tests.simulation.system.helpers import until
from tests.simulation.system.region_cases import hosted, run
from tests.simulation.system.regions import lose_region
from tests.simulation.system.world import Tenant

from raylite.actors.registry.erasure.eraser import Eraser
from raylite.client.admin.registry_calls import ask_registry, change_catalogue
from raylite.protocol.operations import CreateDatabase, DeleteDatabase, EraseDatabase
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME, STANDBY_ACTOR_NAME
from raylite.runtime.ports.registry import StartDrain

pytestmark = pytest.mark.slow


async def displace_registry(one):
    await lose_region(one, "enam", power=True, seconds=20)
    await until(lambda: one.region_of(REGISTRY_ACTOR_NAME), pause=0.5)
    assert one.region_of(REGISTRY_ACTOR_NAME) != "enam"


def test_registry_returns_to_the_region_of_the_head():
    async def case(one):
        await displace_registry(one)
        one.promise(5.0, [])
        await one.expect_convergence(120)

    run(case, hosted("enam", "weur"))


async def change_until_the_registry_has_moved(one):
    """Start a creation and a deletion in a distant region four times a second, so that some are always on their way."""
    driver, registry = one.system.driver("admin", "apac"), one.system.service(REGISTRY_ACTOR_NAME)

    async def create_and_delete(name):
        await change_catalogue(driver._runtime, CreateDatabase(name), name)
        await change_catalogue(driver._runtime, DeleteDatabase(database=name), name)

    changes = []
    async with asyncio.timeout(60):
        while (now := one.system.service(REGISTRY_ACTOR_NAME)) in (None, registry) or not now._gate.is_open:
            changes.append(driver.start(create_and_delete(f"db-{len(changes)}")))
            await asyncio.sleep(0.25)
        await asyncio.gather(*changes)


@pytest.mark.parametrize("seed", [1, 2])
def test_changes_wait_for_a_returning_registry(seed):
    async def case(one):
        await displace_registry(one)
        registry = one.system.service(REGISTRY_ACTOR_NAME)
        await asyncio.sleep(35)
        assert one.system.service(REGISTRY_ACTOR_NAME) is registry
        await change_until_the_registry_has_moved(one)
        assert one.region_of(REGISTRY_ACTOR_NAME) == "enam"

    run(case, [], world.SERVES, seed=seed)


def test_changes_wait_for_a_registry_that_leaves_a_draining_node():
    async def case(one):
        driver = one.system.driver("operator", "enam")
        node = one.system._node_ids[one.node_of(REGISTRY_ACTOR_NAME)]
        await driver.start(ask_registry(driver._runtime, StartDrain(node)))
        await change_until_the_registry_has_moved(one)

    run(case, [], world.SERVES)


def test_slow_erasure_is_answered_before_the_standby_hands_back():
    async def case(one):
        await displace_registry(one)
        driver = one.system.driver("admin", "enam")

        await driver.start(change_catalogue(driver._runtime, CreateDatabase("a"), "a"))

        async def erase_slowly(*arguments):
            await asyncio.sleep(25)
            return await erase_place(*arguments)

        erase_place = Eraser._erase_place
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Eraser, "_erase_place", erase_slowly)
            registry = one.system.service(REGISTRY_ACTOR_NAME)
            one.system.start_seconds = 8.0, 8.0  # the standby serves meanwhile
            await until(lambda: one.system.service(REGISTRY_ACTOR_NAME) is not registry, 90, pause=0.1)
            await until(
                lambda: REGISTRY_ACTOR_NAME in one.system.service(STANDBY_ACTOR_NAME)._guests, pause=0.1
            )
            await asyncio.sleep(2)  # the client learns of that
            erasure = await driver.start(change_catalogue(driver._runtime, EraseDatabase(database="a"), "a"))
        assert erasure.name == "a"
        assert not erasure.is_complete

    run(case, [], world.SERVES)


def test_registry_stays_away_from_nodes_without_cold_storage():
    async def case(one):
        await displace_registry(one)
        one.system.bucket.unreachable_from.update(one.system.in_region("enam"))
        registry = one.system.service(REGISTRY_ACTOR_NAME)
        await asyncio.sleep(70)
        assert one.system.service(REGISTRY_ACTOR_NAME) is registry

    run(case, [], world.SERVES)


@pytest.mark.release
def test_registry_that_had_to_leave_again_waits_longer():
    async def case(one):
        waits = []
        for _ in range(2):
            await displace_registry(one)
            began = one.system.loop.now
            await until(lambda: one.region_of(REGISTRY_ACTOR_NAME) == "enam", 240, pause=0.5)
            waits.append(one.system.loop.now - began)
            await asyncio.sleep(20)
        assert waits[0] < 80
        assert waits[1] > 140

    run(case, [], world.SERVES)


@pytest.mark.parametrize("loses_registry", [True, False], ids=["new registry", "same registry"])
def test_reads_do_not_wait_for_each_replica_of_a_returning_dedicated_database(loses_registry):
    """A new registry does not know which replicas are starting, so it cannot have the clients avoid them."""

    async def case(one):
        (tenant,), system, pauses = one.tenants, one.system, []
        replicas = [f"replica:shop:{region}" for region in ("enam", "weur", "apac")]

        async def keep_reading(region):
            session = tenant.handles[region].with_session()
            while True:
                began = system.loop.now
                await session.prepare("SELECT n FROM t").raw()
                pauses.append(system.loop.now - began)
                await asyncio.sleep(0.5)

        await lose_region(one, "enam", power=True, seconds=0, stops_head=True)
        await until(
            lambda: "primary:shop" in system.guests and one.region_of("primary:shop") == "enam", pause=0.1
        )
        system.start_seconds = 20.0, 20.0  # the machines are busy
        readers = [one.programs[region].start(keep_reading(region)) for region in ("weur", "apac") * 2]
        await until(lambda: all(name in system.actors for name in replicas), pause=0.1)
        if loses_registry:
            system.kill(REGISTRY_ACTOR_NAME)
            system.kill(ROUTING_ACTOR_NAME)
        await until(lambda: all(map(one.node_of, replicas)), pause=0.5)
        await asyncio.sleep(5)
        assert not any(reader.done() for reader in readers)
        assert max(pauses) < (5.0 if loses_registry else 1.5), sorted(pauses)[-4:]

    run(case, [Tenant("shop", "enam", "dedicated")], world.SETTINGS)
