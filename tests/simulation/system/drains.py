"""Databases on a node that drains."""

from __future__ import annotations

import asyncio
import contextlib
from itertools import count

from tests.simulation.system.helpers import insert, rows
from tests.simulation.system.placement import ask, created

from raylite.actors.registry.repair.audit import member_follower_names
from raylite.client.system.draining import poll_drain_status
from raylite.protocol.errors import Unreachable
from raylite.protocol.status import DrainStatus
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME
from raylite.runtime.platform.machine import boottime
from raylite.runtime.ports.registry import LookUp, StartDrain

NODE, FOLLOWER = "node-0", "follower:0"


@contextlib.contextmanager
def everything_on_the_node(system):
    """Only the hosts that are meant for other nodes start there."""
    system.somewhere = lambda wish: system.nodes[wish.node or NODE]
    yield
    del system.somewhere


async def populated(system, driver, **placements):
    """Put the control actors and these databases on the node. Return the databases, which have its follower."""
    with everything_on_the_node(system):
        system.end(REGISTRY_ACTOR_NAME)
        system.end(ROUTING_ACTOR_NAME)
        system.start_registry()
        system.start_routing()
        databases = [await created(driver, name, "disabled", mode) for name, mode in placements.items()]
    for name in placements:
        assert FOLLOWER in await members(driver, name)
    return databases


async def members(driver, name):
    return member_follower_names((await ask(driver, LookUp(name))).members)


async def hibernate(system, driver, name):
    registry, entry = system.service(REGISTRY_ACTOR_NAME), await ask(driver, LookUp(name))
    registry.hibernate_now = lambda: registry._hibernator.hibernate(entry, 0.1, compacts=True)
    await asyncio.sleep(0.2)
    assert await driver.peers.call(REGISTRY_ACTOR_NAME, "hibernate_now", seconds=60.0)


def on_node(system, node=NODE):
    return sorted(name for name, actor in system.actors.items() if actor.node.name == node)


async def start_drain(driver, node):
    """Retry as `raylite.drain_node` does, because an earlier drain may be moving the registry."""
    async with asyncio.timeout(60):
        while True:
            with contextlib.suppress(Unreachable):
                return await ask(driver, StartDrain(node))
            await asyncio.sleep(0.1)


async def drained(driver, node=NODE, seconds=60.0):
    status, deadline = DrainStatus(node, problem="not checked"), boottime() + seconds
    while not status.done:
        status = await poll_drain_status(driver.peers.call, status, deadline)
    return status


@contextlib.asynccontextmanager
async def writing(*databases):
    """Write to each database during the block. No write may fail or be lost. Yields the duration of each write."""
    durations, stop = [], asyncio.Event()

    async def write(database):
        before = await rows(database)
        for number in count(100):
            began = boottime()
            await insert(database, number)
            durations.append(boottime() - began)
            if stop.is_set():
                assert await rows(database) == [*before, *range(100, number + 1)]
                return
            await asyncio.sleep(0.5)

    async with asyncio.TaskGroup() as group:
        for database in databases:
            group.create_task(write(database))
        yield durations
        stop.set()
