"""A client without streams reaches guests through Ray calls of their host."""

from __future__ import annotations

import pytest
from tests.simulation.system.helpers import insert, rows, used
from tests.simulation.system.workload import prepared

from raylite.protocol.config import Config
from raylite.protocol.errors import OutcomeUnknown, Unreachable

SHARED = Config(placement="shared")


def lose_next_response(driver):
    """Let the next query that is sent as a Ray call run, and then fail its call."""
    call = driver.peers.call_top_level_actor

    async def lossy(actor, method, *arguments, **options):
        result = await call(actor, method, *arguments, **options)
        if method == "call_guest" and arguments[1] == "ask":
            driver.peers.call_top_level_actor = call
            raise Unreachable(actor, "the actor is not running or cannot be reached")
        return result

    driver.peers.call_top_level_actor = lossy


@pytest.mark.slow
def test_ray_calls_reach_a_guest_and_apply_each_write_once():
    async def use(system, driver):
        driver._runtime.uses_direct_connections = False
        database = await prepared(driver, "a")
        lose_next_response(driver)
        await database.prepare("INSERT INTO t SELECT count(*) FROM t").run()
        lose_next_response(driver)
        with pytest.raises(OutcomeUnknown):
            await database.exec("INSERT INTO t VALUES (1)")
        async with database.transaction() as transaction:
            await insert(transaction, 2)
            await insert(transaction, 3)
            lose_next_response(driver)
        assert await rows(database) == [0, 1, 2, 3]
        assert not len(driver._runtime.transport_for_region("enam")._connection_pool._channels)

    used(use, config=SHARED)
