"""A system that grows from one node, with the real survey of nodes. Its cold storage may be out of their reach."""

from __future__ import annotations

import asyncio

import pytest
from tests.simulation.system.helpers import insert, rows, uploaded, used
from tests.simulation.system.loop import Process, running
from tests.simulation.system.machines import Node
from tests.simulation.system.placement import ask, registry_status
from tests.simulation.system.system import REGISTRY_ID, SYSTEM, SimulatedCluster, System
from tests.simulation.system.workload import prepared

from raylite.actors.cluster import admission, nodes, ray_actors, survey
from raylite.actors.startup.data_directory import DirectoryContents
from raylite.protocol import system as records
from raylite.protocol.errors import Error, NotAllowed, Unreachable
from raylite.protocol.versions import DATA_FORMAT_VERSION
from raylite.runtime.ports.registry import ExpandFollowers, GetOverview

pytestmark = pytest.mark.slow
FIRST, ADDED = "node-0", [f"node-{number}" for number in range(1, 5)]


@pytest.fixture(autouse=True)
def real_survey(monkeypatch):
    """Replace only Ray's part of a survey. It runs in the simulation's own process, so nothing has to be undone."""
    start_follower, plans = System.start_follower, []

    def start_five_followers(system, node):
        for number in range(5):
            start_follower(system, node, f"follower:{number}")
        record = records.SystemRecord(DATA_FORMAT_VERSION, SYSTEM, REGISTRY_ID, "")
        goal = records.FollowerNodeCountTarget(1)
        plans.append(records.RegistryStartArguments(record, system.members, (), system.settings, goal))

    async def scan(cluster, sites, **options):
        system, alive, started = cluster._system, await cluster.live_nodes(), []

        def run_on_nodes(asked, work, failed, **_):
            passed = {}
            for node in asked:
                token = running.set(Process(system.loop, "task", node.id))
                try:
                    passed[node.id] = work()
                except Error as error:
                    failed[node.id] = error.summary
                running.reset(token)
            return passed

        nodes.live_nodes, nodes.run_on_nodes = lambda: alive, run_on_nodes
        nodes.load_registry_start_args, nodes.store_registry_start_args = lambda: plans[-1], plans.append
        nodes.scan_data_directories = lambda asked, *_: {one.id: DirectoryContents() for one in asked}
        nodes.store_system_metadata = lambda asked, *_: len(asked)
        nodes.own_region_label = lambda: "enam"
        ray_actors.find_actor_handle = lambda _: None
        found = await asyncio.to_thread(
            survey.scan_disks_and_start_followers, sites, system.settings, started.append, **options
        )
        for site in started:
            start_follower(system, site.node, site.follower)
        return found

    monkeypatch.setattr(System, "start_follower", start_five_followers)
    monkeypatch.setattr(SimulatedCluster, "scan_disks_and_start_followers", scan)


def storage_nodes(system):
    return sorted({site.node for site in system.sites})


async def compacted_database_and_new_nodes(system, driver):
    database = await prepared(driver, "shop")
    await uploaded(database, range(3))
    await asyncio.sleep(30)
    for name in ("primary:shop", "registry"):  # they have the start of the log in memory
        system.kill(name)
    await insert(database, 3)
    system.nodes |= {name: Node(name, "enam") for name in ADDED}
    return database


async def lose_first_node(system, driver):
    await asyncio.sleep(40)
    assert (await ask(driver, GetOverview())).tolerated_node_losses == 2
    system.power_off(FIRST)
    await asyncio.sleep(20)


async def check_refused(system, driver):
    with pytest.raises(NotAllowed, match=r"4 nodes .* `raylite down`, `raylite cold copy \S+ NEW_LOCATION`"):
        await ask(driver, ExpandFollowers())
    await asyncio.sleep(70)
    assert storage_nodes(system) == [FIRST]
    assert "does not use 4 nodes" in str((await registry_status(driver)).problems)


def test_nodes_are_taken_only_once_they_can_read_cold_storage():
    async def use(system, driver):
        database = await compacted_database_and_new_nodes(system, driver)
        system.bucket.unreachable_from.update(ADDED)
        await check_refused(system, driver)
        system.bucket.unreachable_from.clear()
        await asyncio.sleep(60)
        assert storage_nodes(system) == [FIRST, *ADDED]
        assert "does not use" not in str((await registry_status(driver)).problems)
        await lose_first_node(system, driver)
        assert await rows(database) == [0, 1, 2, 3]

    used(use, regions=["enam"])


def test_system_that_took_such_nodes_runs_but_is_lost_with_its_first_node(monkeypatch):
    monkeypatch.setattr(admission, "find_refusals", lambda *_: {})  # as release 0.5.0 did

    async def use(system, driver):
        database = await compacted_database_and_new_nodes(system, driver)
        system.bucket.unreachable_from.update(ADDED)
        await ask(driver, ExpandFollowers())
        await insert(database, 4)
        await lose_first_node(system, driver)
        with pytest.raises(Unreachable):
            await rows(database)

    used(use, regions=["enam"])


def test_idle_follower_reports_that_it_cannot_read_cold_storage():
    async def use(system, driver):
        system.bucket.unreachable_from.add(FIRST)
        await asyncio.sleep(10)
        assert "can lose every database" in str((await driver.peers.call("follower:0", "status")).problems)
        system.bucket.unreachable_from.clear()
        await asyncio.sleep(10)
        assert not (await driver.peers.call("follower:0", "status")).problems

    used(use, regions=["enam"])
