"""A node without a follower gets no host, until raylite needs the node."""

from __future__ import annotations

import asyncio

import pytest
from tests.simulation.system.helpers import insert, played, rows, until
from tests.simulation.system.system import SimulatedCluster, System
from tests.simulation.system.workload import prepared

from raylite.actors.cluster.survey import assign_followers_to_nodes
from raylite.actors.startup.data_directory import DirectoryContents
from raylite.protocol.system import FollowerNodeCountTarget
from raylite.runtime.ports.cluster import DiskScanResult
from raylite.runtime.ports.registry import GetOrCreateDatabase

UNHELD = "node-5"


@pytest.mark.slow
def test_sixth_node_is_taken_only_after_a_storage_node_is_lost(monkeypatch):
    start_follower = System.start_follower

    async def survey(self, sites, *, spare, scope):
        alive = await self.live_nodes()
        disks = {node.id: DirectoryContents() for node in alive}
        for site in assign_followers_to_nodes(
            alive, disks, sites, (), goal=FollowerNodeCountTarget(5), growth=scope.extra_node_request
        ):
            if site.follower not in self._system.actors:
                start_follower(self._system, site.node)
        return DiskScanResult(tuple(self._system.sites))

    monkeypatch.setattr(
        System, "start_follower", lambda self, node: node == UNHELD or start_follower(self, node)
    )
    monkeypatch.setattr(SimulatedCluster, "scan_disks_and_start_followers", survey)

    async def scenario(system):
        driver = system.driver("client", "apac")

        async def use():
            await driver.peers.registry.perform(GetOrCreateDatabase("shop", "apac", "", "shared"), seconds=60)
            database = await prepared(driver, "shop")
            await insert(database, 1)
            await asyncio.sleep(10)
            assert "follower:5" not in system.actors
            assert system.actors["host:apac:0"].node.name == "node-2"

            system.power_off("node-2")
            await until(lambda: "follower:5" in system.actors)
            entry = await driver.entry("later")
            assert "follower:5" in {one.follower for one in entry.members.current}
            assert await rows(database) == [1]

        await driver.start(use())

    played(scenario)
