"""A full follower grants leases but stores no commit, so a cut can leave a quorum that only seems to work."""

import asyncio
from contextlib import suppress

import pytest
from tests.simulation.system.five_nodes import FIVE, fleet, node_of
from tests.simulation.system.helpers import until, used

from raylite.protocol.errors import Error

pytestmark = pytest.mark.slow


async def roles(system, driver):
    """Return a database, and the nodes: the registry's, the standby's and the other three."""
    (database,) = await fleet(system, driver, 1)
    control = node_of(system, "registry"), node_of(system, "standby")
    return database, [*control, *(one for one in system.nodes if one not in control)]


async def fill(system, database, *nodes):
    """Fill the disks, and the journal files that their followers have reserved."""
    for node in nodes:
        system.disks[node].capacity = 0
    await database.execute("INSERT INTO t VALUES (randomblob(150000))")


async def expect_a_new_database_to_serve(driver):
    async with asyncio.timeout(60):
        while True:
            with suppress(Error):
                return await (await driver.connect("new")).execute("CREATE TABLE IF NOT EXISTS t (n)")
            await asyncio.sleep(1)


@pytest.mark.parametrize("is_own_disk", [False, True])
def test_standby_replaces_a_registry_whose_only_quorum_has_a_full_disk(is_own_disk):
    async def use(system, driver):
        database, (registry, standby, unreachable, other, _) = await roles(system, driver)
        await fill(system, database, registry if is_own_disk else other)
        system.is_head_down = True
        system.network.cut([registry], [standby, unreachable])
        await until(lambda: "registry" in system.service("standby")._guests, 20)
        await expect_a_new_database_to_serve(driver)

    used(use, **FIVE)


def test_standby_whose_only_quorum_has_a_full_disk_leaves_a_working_registry_alone():
    async def use(system, driver):
        database, (registry, standby, unreachable, full, _) = await roles(system, driver)
        await fill(system, database, full)
        serving, guests = system.service("registry"), system.service("standby")._guests
        system.is_head_down = True
        system.network.cut([standby], [registry, unreachable])
        for _ in range(30):
            await asyncio.sleep(0.5)
            assert "registry" not in guests
        assert system.service("registry") is serving
        await asyncio.wait_for(driver.entry("new"), 20)

    used(use, **FIVE)


@pytest.mark.parametrize("is_standby_cut_too", [False, True])
def test_registry_leaves_a_full_disk_for_a_quorum_that_it_does_not_hear(is_standby_cut_too):
    async def use(system, driver):
        database, (registry, standby, *unreachable, _) = await roles(system, driver)
        await fill(system, database, registry, standby)
        system.network.cut([registry, standby] if is_standby_cut_too else [registry], unreachable)
        await expect_a_new_database_to_serve(driver)

    used(use, **FIVE)
