"""On a single node, the followers beyond the quorum get log entries in batches."""

import asyncio

import msgspec
import pytest
from tests.simulation.system.helpers import core_of, insert, insert_many, rows, used
from tests.simulation.system.workload import prepared

from raylite.actors.primary import startup
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.regions import Regions
from raylite.protocol.system import Settings
from raylite.runtime.platform.machine import boottime

pytestmark = pytest.mark.slow

placements = pytest.mark.parametrize("placement", ["dedicated", "shared"])


def followers(system):
    return [peer for peer in core_of(system).leader.peers.values() if peer.follower_member]


def sent_everything(system):
    end = core_of(system).leader.chunk_window.end_chunk_ordinal
    return [peer for peer in followers(system) if peer.next_chunk_ordinal == end]


async def with_open_batch(system, driver):
    """Return a database whose latest write was acknowledged, but sent to only three followers."""
    startup.are_followers_equally_near = lambda settings: True
    database = await prepared(driver, "shop")
    for number in range(50):
        await insert(database, number)
        if number > 10 and len(sent_everything(system)) == 3:
            return database
    raise AssertionError("every write was sent to more than three followers")


@placements
def test_batched_followers_catch_up_without_another_write(placement):
    async def use(system, driver):
        await with_open_batch(system, driver)
        await asyncio.sleep(2 * limits.PRIMARY_TICK_SECONDS)
        end = core_of(system).leader.chunk_window.end_chunk_ordinal
        assert [peer.acked_chunk_ordinal for peer in followers(system)] == [end] * 5

    used(use, config=Config(placement=placement))


@placements
def test_batched_followers_stand_in_for_two_that_stall(placement):
    async def use(system, driver):
        database = await with_open_batch(system, driver)
        for peer in sent_everything(system)[:2]:
            store = system.service(peer.follower_member.follower)._log_store
            store._fsync_and_send_replies = lambda: None
        began = boottime()
        await insert_many(database, range(100, 105))
        assert boottime() - began < 3 * limits.PRIMARY_TICK_SECONDS
        assert (await rows(database))[-5:] == [100, 101, 102, 103, 104]

    used(use, config=Config(placement=placement))


def test_full_batch_is_sent_without_a_tick():
    async def use(system, driver):
        database = await with_open_batch(system, driver)
        core_of(system).leader.tick = lambda now: []
        await database.exec(f"CREATE TABLE large AS SELECT zeroblob({limits.FOLLOWER_BATCH_BYTES})")
        assert len(sent_everything(system)) == 5

    used(use)


def test_hosted_primary_sends_its_batch_before_compaction():
    async def use(system, driver):
        await with_open_batch(system, driver)
        core_of(system).broadcast_commit_position(boottime())
        assert len(sent_everything(system)) == 5

    used(use, config=Config(placement="shared"))


def test_followers_on_several_nodes_get_every_entry_at_once():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        await asyncio.sleep(1)
        for number in range(20):
            await insert(database, number)
            assert len(sent_everything(system)) == 5

    used(use)


@pytest.mark.parametrize(
    ("regions", "wan", "batches"),
    [(("enam",), False, True), (("enam", "weur"), True, False), ((), False, False)],
)
def test_only_a_single_node_without_delays_has_batches(regions, wan, batches):
    settings = msgspec.structs.replace(
        Settings("system", "data", b"k", Regions()), simulated_region_names=regions, simulates_wan_latency=wan
    )
    assert startup.are_followers_equally_near(settings) == batches


def test_hosted_primary_does_not_become_idle_with_an_open_batch():
    """Heartbeats can overtake a late tick, and tell the batched followers the commit position without the entries."""

    async def use(system, driver):
        await with_open_batch(system, driver)
        core = core_of(system)
        core.leader.tick = lambda now: []
        await asyncio.sleep(0.5)
        heartbeats = core.leader.send_due_heartbeats_and_probes(boottime())
        system.service("primary:shop").replicator._execute_effects(heartbeats)
        await asyncio.sleep(0.5)
        assert (len(heartbeats), len(sent_everything(system)), core.needs_tick(boottime())) == (5, 3, True)

    used(use, config=Config(placement="shared"))
