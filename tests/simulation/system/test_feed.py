"""The change feed across a failover and on a lagging replica, in the simulator."""

import asyncio

import pytest
from tests.simulation.system import defects
from tests.simulation.system.consumer import Consumer
from tests.simulation.system.helpers import insert, played, rows, until, used
from tests.simulation.system.mutation import Defect, mutation_test
from tests.simulation.system.reads import PRIMARY, REPLICA, near_session
from tests.simulation.system.workload import Ledger, prepared

from raylite.actors.replica.subscription import LogSubscription
from raylite.protocol.errors import DatabaseNotFound
from raylite.protocol.operations import DeleteDatabase

pytestmark = pytest.mark.slow


def test_consumer_rebuilds_the_tables_over_a_failover():
    async def scenario(system):
        consumer = Consumer(system, Ledger("shop"))
        await until(lambda: consumer.checked)
        system.kill(PRIMARY)
        await consumer.written()
        await consumer.finish()
        assert consumer.checked > 15

    played(scenario)


def test_replica_serves_the_feed_and_accepts_a_cursor_that_it_has_not_reached():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await database.enable_changes("t")
        changes = (await near_session(driver)).changes()
        change, _ = await asyncio.gather(anext(changes), insert(database, 1))
        assert (change.new["n"], changes.served_by) == (1, REPLICA)

        LogSubscription._apply_replication_effects = lambda self, effects: (
            None
        )  # from now on the replica applies nothing
        await insert(database, 2)
        cursor = (await database.change_feed()).cursor
        await insert(database, 3)
        lagging = (await driver.connect("shop", "apac")).with_session()
        assert await rows(lagging) == [1]
        assert [one.new["n"] async for one in lagging.changes(cursor, follow=False)] == [3]

        waiting = asyncio.create_task(anext(database.changes((await database.change_feed()).cursor)))
        await driver.peers.registry.perform(DeleteDatabase(database="shop"), seconds=60.0)
        with pytest.raises(DatabaseNotFound):
            await waiting

    used(use)


test_it_is_noticed_that = mutation_test(
    Defect(
        "the change feed has the changes of a statement that was rolled back",
        defects.records_rolled_back_changes,
        test_consumer_rebuilds_the_tables_over_a_failover,
        "the feed rebuilds the tables",
    ),
)
