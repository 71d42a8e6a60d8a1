"""A planned move of a primary."""

from __future__ import annotations

from tests.simulation.system.helpers import until
from tests.simulation.system.placement import ask

from raylite.protocol.operations import SetPlacement

PRIMARY = "primary:shop"


async def move(system, driver):
    """Promote or demote the database, and return when the old primary has stopped."""
    old = system.service(PRIMARY)
    await ask(driver, SetPlacement("dedicated" if old.runs_in_host_actor else "shared", database="shop"))
    await until(lambda: system.service(PRIMARY) not in (None, old))
