"""What a follower reports about its node's disk."""

import asyncio

import pytest
from tests.simulation.system.five_nodes import FIVE, fleet
from tests.simulation.system.helpers import used

from raylite.actors.follower.disk_space import RECOVERY_SECONDS


@pytest.mark.slow
def test_follower_reports_a_full_disk_while_its_journal_has_room():
    async def use(system, driver):
        disk = system.disks["node-0"]
        disk.capacity = 400 * 10**6
        assert (await driver.peers.call("follower:0", "node_health"))[0] == ""
        disk.capacity = 0
        assert (await driver.peers.call("follower:0", "node_health"))[0] == "the disk is full"
        assert not (await driver.peers.call("follower:0", "status")).problems
        disk.capacity = 400 * 10**6
        assert (await driver.peers.call("follower:0", "node_health"))[0] == "the disk is full"
        await asyncio.sleep(RECOVERY_SECONDS)
        assert (await driver.peers.call("follower:0", "node_health"))[0] == ""

    used(use)


@pytest.mark.slow
def test_follower_reports_a_quota_on_a_disk_with_free_space():
    async def use(system, driver):
        (database,) = await fleet(system, driver, 1)
        disk = system.disks["node-0"]
        disk.free_and_total_bytes = lambda _: (1 << 39, 1 << 40)
        disk.capacity = 0
        assert (await driver.peers.call("follower:0", "node_health"))[0] == ""
        await database.execute("INSERT INTO t VALUES (randomblob(150000))")
        await asyncio.sleep(1)
        assert (await driver.peers.call("follower:0", "node_health"))[0] == "the disk is full"

    used(use, **FIVE)
