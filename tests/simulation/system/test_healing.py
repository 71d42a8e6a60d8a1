"""Five nodes restart, lose their disks and are replaced, and the followers recover without an operator."""

from __future__ import annotations

import asyncio
import contextlib
from unittest import mock

import msgspec
import pytest
from tests.simulation.system import system as simulated
from tests.simulation.system.drains import drained, hibernate, members, on_node, start_drain, writing
from tests.simulation.system.helpers import rows, until, used
from tests.simulation.system.machines import Node
from tests.simulation.system.placement import ask, created, registry_status
from tests.simulation.system.system import SimulatedCluster

from raylite.actors.follower.follower import Follower
from raylite.actors.primary.primary import Primary
from raylite.actors.registry import overview
from raylite.actors.registry.lifecycle.waking import DatabaseWaker
from raylite.protocol import limits
from raylite.protocol.errors import InvalidName, NotAllowed, Unavailable
from raylite.protocol.system import REGISTRY_ACTOR_NAME, follower_actor_name
from raylite.runtime.platform.machine import token_hex
from raylite.runtime.ports.registry import ExpandFollowers, GetOverview, RepairFollowers

pytestmark = pytest.mark.slow

NODE, FOLLOWER = "node-1", "follower:1"


@pytest.fixture(autouse=True)
def five_nodes(monkeypatch):
    """Every node that joins gets a follower, as with the storage label. The overview relies on the audit."""
    scan = SimulatedCluster.scan_disks_and_start_followers

    async def take_new_nodes(self, sites, *, spare, scope):
        for node in scope.new_node_ids:
            if all(site.node != node for site in self._system.sites):
                self._system.start_follower(node, follower_actor_name(len(self._system.sites)))
        if spare and not self._system.drains:
            self._system.start_follower("node-0", follower_actor_name(len(self._system.sites)))
        return await scan(self, sites, spare=spare, scope=scope)

    monkeypatch.setattr(simulated, "NODES", 5)
    monkeypatch.setattr(SimulatedCluster, "scan_disks_and_start_followers", take_new_nodes)
    monkeypatch.setattr(overview, "MAX_DATABASES_PROBED_PER_OVERVIEW", 1)


async def populated(system, driver):
    """Create an awake and a hibernating database, and return the awake one."""
    limits.FOLLOWER_GONE_SECONDS, limits.HIBERNATED_LOG_AUDIT_PAUSE_SECONDS = 600.0, 60.0
    await created(driver, "idle", placement="shared")
    await hibernate(system, driver, "idle")
    return await created(driver, "busy", placement="shared")


def add_node(system):
    system.nodes["node-9"] = Node("node-9", "weur")


async def problems(driver):
    await ask(driver, GetOverview())
    return " ".join((await registry_status(driver)).problems)


async def healed(system, driver, seconds=25.0):
    async with asyncio.timeout(seconds):
        while True:
            await asyncio.sleep(1)
            with contextlib.suppress(Unavailable):
                found = await ask(driver, GetOverview())
                if found.tolerated_node_losses == 2 and not found.drains and not await problems(driver):
                    break
    assert all(system.actors[one].node.up for one in found.actors if one.startswith("follower:"))


async def remove_node(system, driver):
    await start_drain(driver, NODE)
    await drained(driver, NODE)
    system.power_off(NODE)


async def requested(driver, follower="", other=""):
    request = token_hex(8), follower, other
    async with asyncio.timeout(60):
        while (found := await ask(driver, RepairFollowers(*request))).new_followers is None:
            pass
    return found


def test_restarting_node_keeps_its_follower_and_wakes_no_database():
    async def use(system, driver):
        busy, wake, woken = await populated(system, driver), DatabaseWaker.wake, []
        DatabaseWaker.wake = lambda self, name, **how: woken.append(name) or wake(self, name, **how)
        node = system.actors[REGISTRY_ACTOR_NAME].node.name
        before = await members(driver, "busy")
        async with writing(busy):
            system.drains[node] = True
            await asyncio.sleep(15)
            assert on_node(system, node) == [node.replace("node-", "follower:")]
            await driver.entry("new")
            system.power_off(node)
            system.drains.clear()
            await asyncio.sleep(10)
            system.power_on(node)
            await healed(system, driver)
        await asyncio.sleep(60)
        assert await members(driver, "busy") == before
        assert "idle" not in woken

    used(use)


@pytest.mark.parametrize("trait", ["spot", "autoscaled"])
def test_notice_for_a_temporary_node_replaces_its_follower(trait):
    async def use(system, driver):
        await populated(system, driver)
        live_nodes = SimulatedCluster.live_nodes

        async def with_trait(self):
            return [msgspec.structs.replace(one, **{trait: True}) for one in await live_nodes(self)]

        SimulatedCluster.live_nodes = with_trait
        with mock.patch.object(SimulatedCluster, "set_node_drain_requested") as request:
            system.drains[NODE] = True
            await until(lambda: request.called, 5)
        request.assert_called_with(NODE, True)
        system.power_off(NODE)
        system.drains[NODE] = False  # Ray's notice ends with the node, and the request remains
        await until(lambda: not system.drains, 25)
        assert FOLLOWER not in await members(driver, "idle")

    used(use)


def test_notices_that_would_end_a_quorum_replace_the_followers():
    async def use(system, driver):
        busy, nodes = await populated(system, driver), ("node-1", "node-2", "node-4")
        system.drains.update(dict.fromkeys(nodes, True))
        await asyncio.sleep(25)
        for node in nodes:
            system.power_off(node)
        assert await rows(busy) == await rows(await driver.connect("idle")) == []

    used(use)


def test_follower_of_a_node_that_never_returns_is_replaced_later():
    async def use(system, driver):
        await populated(system, driver)
        limits.FOLLOWER_GONE_SECONDS = limits.HIBERNATED_LOG_AUDIT_PAUSE_SECONDS = 10.0
        limits.EXTRA_FOLLOWER_START_DELAY_SECONDS = 1.0  # a tenth of that time, as by default
        system.drains[NODE] = True
        await asyncio.sleep(10)
        system.power_off(NODE)
        await asyncio.sleep(90)
        assert FOLLOWER not in await members(driver, "idle") + await members(driver, "busy")

    used(use)


def test_empty_node_takes_over_from_a_dead_one_with_a_limit_on_concurrent_repairs():
    async def use(system, driver):
        busy, replace, running, peaks = await populated(system, driver), Primary.replace_follower, set(), []
        limits.MAX_DBS_WOKEN_FOR_REPAIR_PER_NODE = 1
        for number in range(20):
            await driver.entry(f"db{number}")

        async def counted(self, *pair):
            running.add(self)
            peaks.append(len(running))
            try:
                return await replace(self, *pair)
            finally:
                running.discard(self)

        Primary.replace_follower = counted
        async with writing(busy):
            system.power_off(NODE)
            await asyncio.sleep(10)
            add_node(system)
            await healed(system, driver, 15)
        assert max(peaks) == 5
        await asyncio.sleep(1)
        assert (await ask(driver, GetOverview())).hibernating_database_count == 21

    used(use)


def test_empty_node_that_joined_before_the_registry_restarted_takes_over_too():
    async def use(system, driver):
        await populated(system, driver)
        system.end(REGISTRY_ACTOR_NAME)
        system.power_off(NODE)
        add_node(system)
        system.start_registry()
        await healed(system, driver)

    used(use)


def test_follower_whose_job_fails_still_takes_over(monkeypatch):
    async def use(system, driver):
        await populated(system, driver)
        await asyncio.sleep(40)
        for number in range(5):
            assert (await driver.peers.call(follower_actor_name(number), "status")).problems
        add_node(system)
        await asyncio.sleep(60)
        await remove_node(system, driver)
        await healed(system, driver)

    monkeypatch.setattr(
        Follower, "_make_room_on_disk", mock.AsyncMock(side_effect=Unavailable("it is broken"))
    )
    used(use)


def test_followers_spread_over_a_new_node_and_status_reports_a_problem_until_then():
    async def use(system, driver):
        await populated(system, driver)
        await remove_node(system, driver)
        assert not await problems(driver), "four nodes allow no more"
        status = Primary.status

        async def in_conflict(self):
            found = await status(self)
            is_busy = found.actor == "primary:busy"
            return msgspec.structs.replace(found, conflicting_followers=(FOLLOWER,)) if is_busy else found

        Primary.status = in_conflict
        add_node(system)
        await asyncio.sleep(12)
        found = await problems(driver)
        assert "loss of 1 node, but the nodes allow 2" in found
        assert "'busy'" in found
        assert "follower:6" in await members(driver, "idle"), "one database does not hold up the others"
        Primary.status = status
        system.kill(REGISTRY_ACTOR_NAME)
        await healed(system, driver)

    used(use)


def test_commands_wait_for_the_reconciler_which_respects_the_operators_choice():
    async def use(system, driver):
        await populated(system, driver)
        await remove_node(system, driver)
        add_node(system)
        await ask(driver, ExpandFollowers())
        spread = dict.fromkeys(("_registry", "busy", "idle"), "follower:6")
        assert (await requested(driver)).new_followers == spread
        assert (await ask(driver, GetOverview())).tolerated_node_losses == 2

        back = (await requested(driver, "follower:6")).new_followers
        assert back.keys() == spread.keys()
        assert {*back.values()} <= {"follower:0", "follower:5"}, "they share a node, so either has left"
        await asyncio.sleep(10)
        assert (await requested(driver, "follower:6")).new_followers == {}
        assert isinstance((await requested(driver, "follower:2", "follower:3")).error, NotAllowed)
        with pytest.raises(InvalidName, match="no such follower"):
            await requested(driver, "follower:99")
        assert (await requested(driver)).new_followers == spread

    used(use)
