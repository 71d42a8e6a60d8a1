"""What an outage has moved returns to its place, and queries continue meanwhile."""

import asyncio

import pytest
from tests.simulation.system import world
from tests.simulation.system.helpers import until
from tests.simulation.system.region_cases import hosted, run
from tests.simulation.system.regions import lose_region

from raylite.protocol.system import REGISTRY_ACTOR_NAME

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
