"""The registry keeps a gateway on every storage node, and a gateway outlasts the registry."""

import asyncio

import pytest
from tests.simulation.system.helpers import insert, until, used
from tests.simulation.system.machines import Node
from tests.simulation.system.system import SimulatedCluster
from tests.simulation.system.workload import prepared

from raylite.actors.registry.lifecycle.gateways import START_INTERVAL_SECONDS
from raylite.gateway.databases import GatewayDatabaseManager
from raylite.protocol.errors import NotAllowed
from raylite.protocol.gateways import GatewayOptions, gateway_name
from raylite.protocol.system import REGISTRY_ACTOR_NAME
from raylite.runtime.ports.registry import GetKeptGateways, GetOverview, KeepGateways, LookUp, Wake

pytestmark = pytest.mark.slow

OPTIONS = GatewayOptions("0.0.0.0", 80, "", allowed_origins=("https://example.com",))


@pytest.fixture
def running(monkeypatch):
    """The options of the gateways that were started, by node."""
    found = {}

    async def start(_, node, options):
        found[node] = options

    async def names(_):
        return [gateway_name(node, one.port) for node, one in found.items()]

    monkeypatch.setattr(SimulatedCluster, "start_gateway", start, raising=False)
    monkeypatch.setattr(SimulatedCluster, "gateway_names", names)
    return found


def test_gateways_return_after_a_power_loss_until_they_are_withdrawn(running):
    async def use(system, driver):
        registry = driver.peers.registry
        await registry.perform(KeepGateways(80, OPTIONS))
        await until(lambda: running.keys() == system.nodes.keys())
        for change in system.power_off, system.power_on:
            for node in system.nodes:
                change(node)
        running.clear()
        await until(lambda: running.keys() == system.nodes.keys())
        assert running["node-1"] == GatewayOptions(
            "0.0.0.0", 80, "weur", allowed_origins=OPTIONS.allowed_origins
        )
        await registry.perform(KeepGateways(80, None))
        running.clear()
        await asyncio.sleep(START_INTERVAL_SECONDS)
        system.kill(REGISTRY_ACTOR_NAME)
        await asyncio.sleep(START_INTERVAL_SECONDS)
        assert (running, await registry.perform(GetKeptGateways(80))) == ({}, None)

    used(use)


def test_only_storage_nodes_that_stay_get_a_gateway(running):
    async def use(system, driver):
        await prepared(driver, "shop")
        await driver.peers.registry.perform(KeepGateways(80, OPTIONS))
        await until(lambda: running.keys() == system.nodes.keys())
        system.nodes |= {name: Node(name, "enam") for name in ("node-6", "node-7")}
        system.start_follower("node-6")
        system.drains["node-5"] = False
        del running["node-5"]
        await asyncio.sleep(2 * START_INTERVAL_SECONDS)
        assert system.nodes.keys() - running.keys() == {"node-5", "node-7"}
        del system.drains["node-5"]
        await until(lambda: "node-5" in running)

    used(use)


def test_gateway_that_cannot_start_is_reported_and_retried_slowly(running):
    async def use(system, driver):
        registry = driver.peers.registry
        await registry.perform(KeepGateways(80, OPTIONS))
        await until(lambda: running.pop("node-0", None))
        await asyncio.sleep(START_INTERVAL_SECONDS / 2)
        assert "node-0" not in running
        assert gateway_name("node-0", 80) in (await registry.perform(GetOverview())).actors
        await until(lambda: "node-0" in running)

    used(use)


def test_gateways_without_tokens_are_never_kept():
    async def use(system, driver):
        options = GatewayOptions("127.0.0.1", 80, "", allows_unauthenticated=True)
        with pytest.raises(NotAllowed, match="without tokens"):
            await driver.peers.registry.perform(KeepGateways(80, options), seconds=60)

    used(use)


def test_gateway_finds_databases_while_the_registry_is_away():
    async def use(system, driver):
        shop = await prepared(driver, "shop")
        other = await driver.entry("other")
        find = GatewayDatabaseManager(driver._runtime, "enam").find_query_target
        await asyncio.sleep(3)
        known = await find("shop")
        handlers = system.service(REGISTRY_ACTOR_NAME)._dispatcher.handlers
        removed = {kind: handlers.pop(kind) for kind in (LookUp, Wake)}  # a call now raises Unreachable
        unknown = asyncio.create_task(find("other"))
        for number in range(5):
            assert await find("shop") == known
            await insert(shop, number)
            await asyncio.sleep(1)
        assert not unknown.done()
        handlers |= removed
        assert (await unknown).database_id == other.database_id

    used(use)
