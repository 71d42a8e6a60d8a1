"""The status shows the error of a periodic job of the registry for as long as the job fails."""

import asyncio

import pytest
from tests.simulation.system.helpers import used
from tests.simulation.system.workload import prepared

from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.registry.catalogue.gateways import GatewayStore
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.lifecycle import removal
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.actors.registry.repair import audit
from raylite.actors.registry.usage import store
from raylite.protocol.errors import Unreachable
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME

STEPS = {
    "check the nodes": (FollowerNodeMonitor, "_drain_superseded_nodes"),
    "update the routing actor": (RoutePublisher, "publish"),
    "add replicas in a new region": (Catalogue, "add_replica_regions"),
    "start the gateways": (GatewayStore, "options_by_port"),
    "audit the followers": (audit, "find_missing_logs"),
    "remove deleted databases from the followers": (Catalogue, "tombstones_awaiting_follower_drop"),
    "remove deleted databases from cold storage": (removal.ColdStorageRemover, "remove_expired_data"),
    "spread or replace followers": (FollowerNodeMonitor, "find_empty_nodes"),
    "erase the SQL": (store, "erase_restricted_sql"),
    "store usage": (store, "store_report"),
}


async def problems(system):
    return (await system.service(REGISTRY_ACTOR_NAME).status()).problems


@pytest.mark.slow
def test_status_shows_each_failing_job_until_it_works_again(monkeypatch):
    def break_step(owner, name):
        async def step(*args, **options):
            if broken:
                raise Unreachable("the test", "it is broken")
            return await original(*args, **options)

        original = getattr(owner, name)
        monkeypatch.setattr(owner, name, step)

    async def use(system, driver):
        await prepared(driver, "shop")
        for step in (*STEPS.values(), (type(system.service(REGISTRY_ACTOR_NAME)._cluster), "draining_nodes")):
            break_step(*step)
        system.kill(REGISTRY_ACTOR_NAME)
        await asyncio.sleep(80)
        failing = [one for one in await problems(system) if one.endswith("the test: it is broken")]
        for job in (*STEPS, "check for drains"):
            assert any(one.startswith(f"could not {job}") for one in failing), job
        broken.clear()
        await asyncio.sleep(61)
        assert await problems(system) == ()

    broken = [True]
    used(use)


@pytest.mark.slow
def test_restart_of_the_routing_actor_is_no_problem():
    async def use(system, driver):
        await prepared(driver, "shop")
        system.kill(ROUTING_ACTOR_NAME)
        for _ in range(100):
            await asyncio.sleep(0.2)
            assert await problems(system) == ()

    used(use)
