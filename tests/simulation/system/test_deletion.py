"""A database that takes the name of one that was just deleted."""

import pytest
from tests.simulation.system.helpers import rows, used
from tests.simulation.system.workload import prepared

from raylite.protocol.system import REGISTRY_ACTOR_NAME


@pytest.mark.slow
@pytest.mark.parametrize("cold", [True, False])
def test_script_for_the_new_database_is_not_lost_in_the_dying_primary(cold):
    """A killed process can keep its sockets open for a moment. A script that it received could not be retried."""

    async def use(system, driver):
        await prepared(driver, "shop")
        close_sockets = system.network.end

        def close_sockets_late(process, *, power):
            system.loop.call_later(2, lambda: close_sockets(process, power=power))

        system.network.end = close_sockets_late
        await driver.peers.call(REGISTRY_ACTOR_NAME, "delete", "shop")
        database = await driver.connect("shop")
        await database.exec("CREATE TABLE t (n); INSERT INTO t VALUES (7)")
        assert await rows(database) == [7]

    used(use, cold=cold)
