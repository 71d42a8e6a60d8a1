"""Creates databases through the registry, and lists the processes that run them."""

from __future__ import annotations

import asyncio

from tests.simulation.system.workload import prepared

from raylite.policies.placement import hosts as host_placement
from raylite.protocol.config import Config
from raylite.protocol.hosting import HOST_ACTOR_NAME_PREFIX
from raylite.protocol.operations import CreateDatabase
from raylite.protocol.system import REGISTRY_ACTOR_NAME

SHARED = Config(placement="shared")


def hosts(system):
    return sorted(name for name in system.actors if name.startswith(HOST_ACTOR_NAME_PREFIX))


def guests(system):
    """Return the running guests of all hosts by name."""
    services = (system.actors[name].service for name in hosts(system) if system.actors[name].up.is_set())
    return {guest.name: guest for host in services for guest in host.guest_supervisor.running_guests()}


def dedicated(system):
    return sorted(name for name in system.actors if name.startswith(("primary:", "replica:")))


async def registry_status(driver):
    return await driver.peers.call(REGISTRY_ACTOR_NAME, "status", seconds=60.0)


async def ask(driver, operation):
    return await driver.peers.registry.perform(operation, seconds=60.0)


async def created(driver, name, replication="disabled", placement="auto"):
    await ask(driver, CreateDatabase(name, "enam", replication, placement))
    async with asyncio.timeout(20):
        return await prepared(driver, name)


def one_slot():
    """Give the whole system one dedicated slot, instead of at least one per node."""
    host_placement.max_databases_with_own_actors = lambda config, nodes: 1
