"""Who answers a session under each routing policy of the manual, with the delays between the regions."""

import asyncio
import math
import re

import cloudpickle
import pytest
from tests.simulation.system.helpers import insert, until, used
from tests.simulation.system.workload import prepared
from tests.support.doc_examples import MANUAL

from raylite.protocol.config import Config

pytestmark = pytest.mark.slow

SOURCES = {
    found[1]: found[0]
    for page in MANUAL
    for found in re.finditer(r"^class (\w+).*:\n(?:(?: .*)?\n)*", page.read_text(), re.MULTILINE)
    if "def rank(" in found[0]
}
ENAM, WEUR, APAC = (f"replica:shop:{region}" for region in ("enam", "weur", "apac"))
PRIMARY = "primary:shop"
NEAREST = {"enam": ENAM, "weur": WEUR, "apac": APAC, "oc": APAC}
EXPECTED = {"OwnRegionOrPrimary": NEAREST | {"oc": PRIMARY}, "AtMostOneSecondBehind": NEAREST}


class LeastLag:
    """The example in the manual of raylite 0.6.0."""

    def rank(self, caller_region, candidates):
        return sorted(candidates, key=lambda one: (not one.alive, one.lag_ms or 0))


class FastestReplica:
    """It expects None for a time that is not measured, as raylite 0.6.0 passed it."""

    def rank(self, caller_region, candidates):
        return sorted(candidates, key=lambda one: (one.primary, one.round_trip_ms or math.inf))


def from_manual(name):
    names = {"__name__": "__main__"}
    exec(SOURCES[name], names)
    return names[name]()


async def with_policy(driver, policy):
    database = await prepared(driver, "shop")
    await database.wait_for_replicas()
    await driver.peers.call("routing", "set_policy", cloudpickle.dumps(policy))
    await asyncio.sleep(1)
    return database


async def who_answers(driver, region):
    """Return the only actor that answers, from the first read until long after the first measurements."""
    database = await driver.connect("shop", region)
    actors = set()
    for _ in range(10):
        actors.add((await database.with_session().execute("SELECT * FROM t")).meta.served_by)
        await asyncio.sleep(0.1)
    (actor,) = actors
    return actor


def assert_answers(policy, expected, placement):
    async def use(system, driver):
        await with_policy(driver, policy)
        for region, actor in expected.items():
            client = system.driver(f"client-{region}", region)
            await asyncio.sleep(1)  # it receives the policy
            assert await client.start(who_answers(client, region)) == actor, region
        assert (await driver.peers.call("routing", "policy_and_failure"))[1] == ""

    used(use, config=Config(placement=placement))


@pytest.mark.parametrize("placement", ["shared", "dedicated"])
@pytest.mark.parametrize("name", sorted({*SOURCES, *EXPECTED}))
def test_policy_of_the_manual(name, placement):
    assert_answers(from_manual(name), EXPECTED[name], placement)


@pytest.mark.parametrize("policy", [LeastLag, FastestReplica])
def test_policy_for_an_earlier_release_reads_nearby(policy):
    assert_answers(policy(), NEAREST, "dedicated")


def test_policy_of_the_reference_leaves_a_lagging_replica_before_the_default_does():
    async def use(system, driver):
        database = await with_policy(driver, from_manual("AtMostOneSecondBehind"))
        client = system.driver("client-weur", "weur")
        await asyncio.sleep(1)
        assert await client.start(who_answers(client, "weur")) == WEUR
        system.service(WEUR)._subscription.close()
        await insert(database, 1)
        record = client._runtime.routing_table_watcher.route_records_by_name["shop"]
        await until(lambda: record.health_by_actor[WEUR].lag_ms > 1000)
        assert record.health_by_actor[WEUR].lag_ms <= 5000
        reader = await client.start(client.connect("shop"))
        assert (await client.start(reader.with_session().execute("SELECT 1"))).meta.served_by == ENAM

    used(use, config=Config(placement="shared"))
