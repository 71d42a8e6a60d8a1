"""What a follower reports about its node's disk."""

import asyncio

import pytest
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
