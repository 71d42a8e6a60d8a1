"""Five nodes in one region, with databases that can fail over."""

import asyncio

from tests.simulation.system.helpers import insert, until
from tests.simulation.system.placement import created, hosts

from raylite.protocol import limits
from raylite.protocol.config import Config

FIVE = {"regions": ["enam"] * 5, "config": Config(placement="shared")}


def node_of(system, name):
    return system.find(name)[0].node.name


async def fleet(system, driver, count=10, *, replicas=False, own=0):
    """Create databases with one row, of which `own` are dedicated, and wait until the system can fail over."""
    limits.FOLLOWER_GONE_SECONDS = 600.0
    limits.DRILL_SECONDS = 86_400.0
    await until(lambda: len(hosts(system)) == len(system.nodes))
    await asyncio.sleep(1)

    async def create(number):
        placement = "dedicated" if number < own else "auto"
        database = await created(driver, f"db{number}", "enam" if replicas else "disabled", placement)
        await insert(database, 0)
        return database

    databases = []
    for first in range(0, count, 50):
        databases += await asyncio.gather(*map(create, range(first, min(count, first + 50))))
    await asyncio.sleep(8)
    assert await system.service("standby").is_ready()
    system.node_notice_seconds = 20.0
    return databases
