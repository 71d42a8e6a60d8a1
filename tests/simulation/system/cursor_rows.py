"""A table that a cursor reads in several batches."""

from __future__ import annotations

from tests.simulation.system.system import Driver
from tests.simulation.system.workload import prepared

from raylite.client.database import AsyncDatabase
from raylite.protocol import limits

ALL = "SELECT n FROM t ORDER BY n"
EXPECTED = [(one,) for one in range(11)]


async def filled(driver: Driver) -> AsyncDatabase:
    """Return a database whose table needs six batches."""
    limits.CURSOR_BATCH_BYTES = 256
    limits.CURSOR_FREE_BYTES = 0  # the simulated nodes share a small real disk
    database = await prepared(driver, "shop")
    await database.executemany("INSERT INTO t VALUES (?)", EXPECTED)
    return database
