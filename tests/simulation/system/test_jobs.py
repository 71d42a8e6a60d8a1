"""The status shows the error of an actor's background work for as long as that work fails."""

import asyncio
import errno

import pytest
from tests.simulation.system.helpers import rows, until, used
from tests.simulation.system.workload import prepared
from tests.support.registry import intercept

from raylite.actors.follower import follower
from raylite.actors.follower.log_store import LogStore
from raylite.actors.migrations import restricted_sql
from raylite.actors.primary.primary import Primary
from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.registry.catalogue.gateways import GatewayStore
from raylite.actors.registry.followers.surveyor import FollowerNodeMonitor
from raylite.actors.registry.lifecycle import removal
from raylite.actors.registry.placement.route_publisher import RoutePublisher
from raylite.actors.registry.repair import audit
from raylite.actors.registry.usage import store
from raylite.actors.replica.replica import Replica
from raylite.protocol.config import Config
from raylite.protocol.errors import Unreachable
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME
from raylite.runtime.ports.registry import FindFormerMemberships

STEPS = {
    "check the nodes": (FollowerNodeMonitor, "_drain_superseded_nodes"),
    "update the routing actor": (RoutePublisher, "publish"),
    "add replicas in a new region": (Catalogue, "add_replica_regions"),
    "start the gateways": (GatewayStore, "options_by_port"),
    "audit the followers": (audit, "find_missing_logs"),
    "remove deleted databases from the followers": (Catalogue, "tombstones_awaiting_follower_drop"),
    "remove deleted databases from cold storage": (removal.ColdStorageRemover, "remove_expired_data"),
    "spread or replace followers": (FollowerNodeMonitor, "find_empty_nodes"),
    "erase the SQL": (restricted_sql, "erase_restricted_sql"),
    "store usage": (store, "store_report"),
}


async def problems(system, actor=REGISTRY_ACTOR_NAME):
    return (await system.service(actor).status()).problems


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


@pytest.mark.slow
def test_follower_shows_each_failing_job_until_it_works_again(monkeypatch):
    def fail_with(error):
        def step(*_):
            if broken:
                raise error

        return step

    async def use(system, driver):
        await prepared(driver, "shop")
        await asyncio.sleep(60)
        room, logs = await problems(system, "follower:0")
        assert room.startswith("could not make room on the disk")
        assert room.endswith("Input/output error")
        assert logs == "could not drop the logs of moved databases: the test: it is broken"
        broken.clear()
        await asyncio.sleep(31)
        assert await problems(system, "follower:0") == ()

    async def find_former_memberships(*_):
        fail_with(Unreachable("the test", "it is broken"))()
        return []

    broken = [True]
    monkeypatch.setattr(
        follower, "remove_oldest_directories", fail_with(OSError(errno.EIO, "Input/output error"))
    )
    monkeypatch.setattr(LogStore, "leaderless_databases", lambda *_: ["0" * 32])
    intercept(monkeypatch, FindFormerMemberships, find_former_memberships)
    used(use, cold=True)


@pytest.mark.slow
def test_host_shows_a_guest_that_fails_after_every_restart(monkeypatch):
    async def start(self):
        if broken:
            raise Unreachable("the test", "it is broken")
        await original(self)

    async def use(system, driver):
        database = await prepared(driver, "shop")
        host, _ = system.find("primary:shop")
        system.crash_guest("primary:shop")
        assert await problems(system, host.name) == (), "a single failure is only logged"
        await rows(database)
        broken.append(True)
        system.crash_guest("primary:shop")
        await asyncio.sleep(5)
        (found,) = await problems(system, host.name)
        assert found.startswith("primary:shop failed again after a restart: the test: it is broken")
        broken.clear()
        await rows(database)
        assert await problems(system, host.name) == ()

    broken, original = [], Primary._start
    monkeypatch.setattr(Primary, "_start", start)
    used(use, config=Config(placement="shared"))


@pytest.mark.slow
def test_replica_shows_why_it_cannot_connect(monkeypatch):
    async def dial(*_):
        raise Unreachable("primary:shop", "it is broken")

    async def use(system, driver):
        await prepared(driver, "shop")
        await until(lambda: system.service("replica:shop:enam"))
        await asyncio.sleep(15)
        assert await problems(system, "replica:shop:enam") == ("no connection to the primary: it is broken",)

    monkeypatch.setattr(Replica, "dial", dial)
    used(use)
