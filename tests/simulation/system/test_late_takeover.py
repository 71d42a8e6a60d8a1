"""A primary that is cut off during its takeover can win an epoch after its database has left. It must not serve."""

import asyncio
from functools import partial

import pytest
from tests.simulation.system import world
from tests.simulation.system.checker import CheckFailed, checker
from tests.simulation.system.helpers import insert, played, rows, until
from tests.simulation.system.region_cases import TWO_TWO_ONE
from tests.simulation.system.workload import prepared

from raylite.actors.primary.primary import Primary
from raylite.protocol.errors import Unreachable
from raylite.protocol.operations import CreateDatabase
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME, primary_actor_name
from raylite.runtime.ports.registry import LookUp

slow = pytest.mark.slow


class Tenant:
    """A database whose primary runs apart from the registry, with a client that shares the primary's cuts."""

    def __init__(self, system):
        self.system = system
        self.admin, self.app = system.driver("admin", "enam"), system.driver("app", "enam")

    def call(self, operation):
        return self.admin.start(self.admin.peers.registry.perform(operation, seconds=90))

    async def create(self, placement):
        system = self.system
        for number in range(4):
            self.name = f"shop-{number}"
            await self.call(CreateDatabase(self.name, "weur", "disabled", placement))
            self.handle = await self.app.start(prepared(self.app, self.name))
            await self.app.start(insert(self.handle, 0))
            self.control = sorted(
                {system.actors[one].node.name for one in (REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME)}
            )
            self.side = [system.find(primary_actor_name(self.name))[0].node.name, "app"]
            if self.side[0] not in self.control:
                return
        pytest.fail("every primary runs beside the registry")

    async def restart(self):
        """Crash the primary, and return the next one as soon as it exists."""
        name = primary_actor_name(self.name)
        actor, first = self.system.find(name)
        self.system.run_in(actor, first.environment.crash_and_restart_actor, Unreachable(name, "a test"))
        await until(lambda: self.system.service(name) not in (None, first))
        return self.system.service(name)


async def limit(tenant):
    database = await tenant.admin.start(tenant.admin.connect(tenant.name))
    await tenant.admin.start(database.set_limits(read_only=True))


async def hibernate(tenant):
    async with asyncio.timeout(80):
        while not (await tenant.call(LookUp(tenant.name))).is_hibernating:
            await asyncio.sleep(1)


async def take_over_late(placement, step, system):
    tenant = Tenant(system)
    await tenant.create(placement)
    old = await tenant.restart()
    await until(lambda: old.replicator and len(old.replicator.state_machine._connected_peer_ids) >= 3)
    system.cut_off(tenant.side)
    await asyncio.sleep(20)
    assert old.position is None
    await step(tenant)
    for follower_node in sorted({*system.nodes} - {*tenant.control, tenant.side[0], system.head.name}):
        system.network.heal(follower_node)
    await until(lambda: old.position)
    write = tenant.app.start(insert(tenant.handle, 1))
    await asyncio.wait([write], timeout=10)
    with checker("fenced"):
        assert not write.done() or write.exception(), "the old primary has acknowledged a write"
    write.cancel()


def run(scenario, **options):
    played(scenario, **world.options(TWO_TWO_ONE) | {"rest_seconds": 0.0} | options)


@pytest.mark.parametrize(
    ("placement", "step", "options"),
    [
        ("shared", limit, {}),
        ("shared", hibernate, {"rest_seconds": 20.0}),
        ("dedicated", hibernate, {"rest_seconds": 20.0}),
    ],
)
@slow(except_first=True)
def test_primary_that_takes_over_after_its_successor_does_not_serve(placement, step, options, monkeypatch):
    run(partial(take_over_late, placement, step), **options)
    monkeypatch.setattr(Primary, "_needs_confirmation", lambda *_: False)
    with pytest.raises(CheckFailed, match="fenced"):
        run(partial(take_over_late, placement, step), **options)


@slow
def test_dedicated_primary_restarts_in_its_directory_without_the_registry(monkeypatch):
    async def scenario(system):
        tenant = Tenant(system)
        await tenant.create("dedicated")
        for _ in range(2):
            primary = await tenant.restart()
            system.network.cut(tenant.side[:1], tenant.control)
            await asyncio.sleep(4)
            with checker("restarts"):
                assert primary.has_opened
            system.heal()
            await asyncio.sleep(5)
            assert await tenant.app.start(rows(tenant.handle)) == [0]

    run(scenario)
    monkeypatch.setattr(Primary, "_needs_confirmation", lambda *_: True)
    with pytest.raises(CheckFailed, match="restarts"):
        run(scenario)
