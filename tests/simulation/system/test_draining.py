"""raylite leaves a draining node while writes go on."""

from __future__ import annotations

import asyncio

import pytest
from tests.simulation.system.disk_snapshots import simulate
from tests.simulation.system.drains import (
    FOLLOWER,
    NODE,
    drained,
    everything_on_the_node,
    hibernate,
    members,
    on_node,
    populated,
    start_drain,
    writing,
)
from tests.simulation.system.helpers import insert, rows, until, used
from tests.simulation.system.placement import ask, created, registry_status

from raylite.actors.cold import prefetch
from raylite.actors.registry.repair.audit import member_follower_names
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import DrainIncomplete, NotAllowed, TransactionLost, Unreachable
from raylite.protocol.operations import CreateDatabase, DeleteDatabase, EraseDatabase, SetReadReplication
from raylite.protocol.status import DrainStatus
from raylite.protocol.system import REGISTRY_ACTOR_NAME, ROUTING_ACTOR_NAME
from raylite.runtime.ports.registry import GetOverview, LookUp, StartDrain, UndoDrain

pytestmark = pytest.mark.slow


def test_drain_under_load_empties_the_node_and_no_write_fails():
    async def use(system, driver):
        *busy, idle = await populated(system, driver, own="dedicated", guest="shared", idle="auto")
        with everything_on_the_node(system):
            await ask(driver, SetReadReplication("enam", database="own"))
            await ask(driver, SetReadReplication("enam", database="guest"))
        await insert(idle, 1)
        await hibernate(system, driver, "idle")
        assert on_node(system) == [
            FOLLOWER,
            "host:enam:0",
            "primary:own",
            REGISTRY_ACTOR_NAME,
            "replica:own:enam",
            ROUTING_ACTOR_NAME,
        ]
        async with writing(*busy):
            assert (await ask(driver, StartDrain(NODE))).databases == 4
            await until(lambda: system.find("primary:idle"))
            assert "primary:idle" in system.guests, "a brief wake starts no process"
            await drained(driver, seconds=25.0)
            assert on_node(system) == []
            overview = await ask(driver, GetOverview())
            assert overview.drains == (DrainStatus(NODE),)
            assert (
                FOLLOWER in overview.actors,
                overview.tolerated_node_losses,
                overview.followers_share_nodes,
            ) == (
                False,
                2,
                False,
            )
            assert (await ask(driver, LookUp("idle"))).is_hibernating
            assert FOLLOWER not in member_follower_names(system.members), "a new registry would look for it"
            assert {"replica:own:enam", "replica:guest:enam"} <= {*system.actors, *system.guests}
            system.power_off(NODE)
            await until(lambda: not system.drains)
        for name in ("own", "guest", "idle"):
            assert FOLLOWER not in await members(driver, name)
        assert await rows(idle) == [1]
        assert not system.crashes

    used(use)


def test_notice_uploads_at_once():
    async def use(system, driver):
        limits.FOLLOWER_GONE_SECONDS = 600.0
        (database,) = await populated(system, driver, guest="shared")
        await insert(database, 1)
        primary = system.service("primary:guest")
        written = str(primary.position)
        system.drains[NODE] = True
        await until(
            lambda: primary.archive_manager.upload_state().archived_bookmark == written,
            2 * limits.NODE_DRAIN_POLL_INTERVAL_SECONDS,
        )
        system.power_off(NODE)
        await until(lambda: not system.drains, 20.0)
        assert await rows(database) == [1]

    used(use, config=Config(upload_seconds=600))


def test_drain_on_a_notice_survives_crashes_of_the_registry():
    async def use(system, driver):
        databases = await populated(system, driver, own="dedicated", guest="shared")
        async with writing(*databases):
            first, system.drains[NODE] = system.service("primary:own"), True
            waiting = asyncio.create_task(drained(driver))
            for moment in (
                lambda: first.is_fenced,
                lambda: "host:enam:0" not in system.actors,
                lambda: FOLLOWER not in member_follower_names(system.members),
            ):
                await until(moment)
                system.kill(REGISTRY_ACTOR_NAME)
            assert (await waiting).by_ray
        assert on_node(system) == []

    used(use)


def test_nodes_drain_down_to_the_last_which_is_refused_and_undo_brings_one_back():
    async def use(system, driver):
        (database,) = await populated(system, driver, guest="shared")
        *leaving, last = system.nodes
        async with writing(database):
            for node in leaving:
                await start_drain(driver, node)
            with pytest.raises(NotAllowed, match="no other node"):
                await start_drain(driver, last)
            await until(
                lambda: REGISTRY_ACTOR_NAME in on_node(system, last)
            )  # its move would cut the next call
            await created(driver, "new", placement="shared")
            for node in leaving:
                await drained(driver, node)
        assert {actor.node.name for actor in system.actors.values()} == {last}
        assert (await ask(driver, StartDrain(NODE))).done

        await ask(driver, UndoDrain(NODE))
        with pytest.raises(DrainIncomplete, match="undone"):
            await drained(driver)
        await until(lambda: FOLLOWER in on_node(system))
        await created(driver, "later", placement="shared")
        assert FOLLOWER in await members(driver, "later")
        system.drains[NODE] = True
        with pytest.raises(NotAllowed, match="Ray is draining"):
            await ask(driver, UndoDrain(NODE))

    used(use)


def test_extra_follower_is_removed_once_its_node_no_longer_needs_it():
    async def use(system, driver):
        *busy, idle, _ = await populated(
            system, driver, a="shared", b="dedicated", idle="shared", gone="shared"
        )
        await start_drain(driver, NODE)
        await drained(driver)
        (node,) = [
            name for name in system.nodes if sum("follower" in one for one in on_node(system, name)) == 2
        ]
        await hibernate(system, driver, "idle")
        await ask(driver, DeleteDatabase(database="gone"))
        await asyncio.sleep(2 * limits.ACTOR_START_TIMEOUT_SECONDS)
        both = {one for one in on_node(system, node) if "follower" in one}
        assert len(both) == 2, "four nodes need five followers"

        async with writing(*busy):
            await ask(driver, UndoDrain(NODE))
            await until(lambda: both - system.actors.keys(), 120, pause=0.5)
        (removed,) = both - system.actors.keys()
        assert not (system.disks.get(removed) or system.disks[node])._names, "its journal is deleted"
        assert await rows(idle) == []
        assert (await ask(driver, EraseDatabase(database="gone"))).is_complete
        system.kill(REGISTRY_ACTOR_NAME)
        await asyncio.sleep(30)
        assert sorted(site.node for site in system.sites) == [*system.nodes]
        overview = await ask(driver, GetOverview())
        assert (removed in overview.actors, overview.tolerated_node_losses) == (False, 2)
        assert not (await registry_status(driver)).problems

    used(use, regions=["enam"] * 5)


async def with_extra_follower(system, driver):
    """Drain a node and take it back. Return the registry, which will soon remove a follower."""
    await created(driver, "shop", "disabled", "shared")
    await start_drain(driver, NODE)
    await drained(driver)
    await asyncio.sleep(2 * limits.ACTOR_START_TIMEOUT_SECONDS)
    await ask(driver, UndoDrain(NODE))
    return system.service(REGISTRY_ACTOR_NAME)


def test_follower_works_again_if_its_removal_is_interrupted():
    async def use(system, driver):
        registry = await with_extra_follower(system, driver)
        emptied = []

        async def fail(follower):
            emptied.append(follower)
            raise Unreachable("the catalogue", "it has no quorum")

        registry._catalogue.forget_follower = fail
        await until(lambda: emptied, 120, pause=0.5)
        await start_drain(driver, NODE)  # the other nodes need that follower again
        await drained(driver, seconds=120)
        assert emptied[0] in await members(driver, "shop")
        assert len(system.crashes) == 1
        system.crashes.clear()

    used(use, regions=["enam"] * 5)


def test_extra_followers_stay_if_a_new_database_needs_them():
    async def use(system, driver):
        await ask(driver, CreateDatabase("old", "enam", durability="region"))
        await ask(driver, DeleteDatabase(database="old"))
        catalogue = system.service(REGISTRY_ACTOR_NAME)._catalogue
        forget, emptied, may_continue = catalogue.forget_follower, [], asyncio.Event()

        async def forget_slowly(follower):
            emptied.append(follower)
            await may_continue.wait()
            await forget(follower)

        catalogue.forget_follower = forget_slowly
        await until(lambda: emptied, 180, pause=0.5)
        await ask(driver, CreateDatabase("shop", "enam", durability="region"))
        shop = await driver.connect("shop")
        await shop.exec("CREATE TABLE t (n)")
        may_continue.set()
        await asyncio.sleep(60)
        await insert(shop, 1)
        assert len(emptied) == 1

    used(use, regions=["enam", "weur", "weur", "apac", "apac"])


def test_open_transaction_has_a_bounded_time_to_finish():
    async def transact(database, seconds):
        async with database.transaction() as transaction:
            for number in range(seconds):
                await transaction.prepare("INSERT INTO t VALUES (?)").bind(number).run()
                await asyncio.sleep(1)

    async def use(system, driver):
        short, long = await populated(system, driver, short="dedicated", long="shared")
        await ask(driver, StartDrain(NODE))
        seconds = int(limits.DRAIN_TRANSACTION_SECONDS)
        ends = await asyncio.gather(
            transact(short, seconds), transact(long, 4 * seconds), return_exceptions=True
        )
        assert [type(one) for one in ends] == [type(None), TransactionLost]
        await drained(driver)
        assert (await rows(short), await rows(long)) == ([*range(seconds)], [])

    used(use)


def test_primary_serves_until_its_next_node_has_the_database():
    async def use(system, driver):
        databases = await populated(system, driver, own="dedicated", guest="shared")
        advance, downloads = prefetch.catch_up, []

        def slowly(archive, generation, known):
            system.loop.park(5.0)
            downloads.append(advance(archive, generation, known=known).applied_position.sequence)

        prefetch.catch_up = slowly
        async with writing(*databases) as durations:
            await ask(driver, StartDrain(NODE))
            await drained(driver)
        assert len(downloads) == 2
        assert all(downloads)
        assert not any(
            system.service(f"primary:{name}")._generation.is_newly_created_file for name in ("own", "guest")
        )
        assert max(durations) < 3.0

    used(use)


def test_primary_stays_while_it_could_not_open_elsewhere():
    async def use(system, driver):
        (database,) = await populated(system, driver, own="dedicated")
        system.bucket.error = Unreachable("the bucket", "it is away")
        await ask(driver, StartDrain(NODE))
        with pytest.raises(DrainIncomplete, match=r"still draining.*could not move primary:own.*it is away"):
            await drained(driver, seconds=40.0)  # the download fails once for each registry
        assert on_node(system) == [FOLLOWER, "primary:own"]
        await insert(database, 1)
        system.bucket.error = None
        await drained(driver)

    used(use)


def test_followers_of_a_dead_node_are_replaced_on_request():
    async def use(system, driver):
        limits.FOLLOWER_GONE_SECONDS = 600.0
        await populated(system, driver, guest="shared")
        node = system.actors[max(await members(driver, "guest"))].node.name
        (follower,) = on_node(system, node)
        system.power_off(node)
        assert not (await ask(driver, StartDrain(node))).done
        await drained(driver, node)
        assert follower not in await members(driver, "guest")
        assert not system.drains

    used(use)


@pytest.mark.release
def test_blocked_primary_stays_on_its_node():
    async def case(shop):
        late = await shop.restore_one_disk(evidence="copy")
        await asyncio.sleep(limits.RESTART_WAIT_SECONDS + 5)
        assert "stays closed to prevent data loss" in await shop.problems()
        actor, primary = shop.system.find("primary:shop")
        await start_drain(shop.driver, actor.node.name)
        with pytest.raises(DrainIncomplete, match="evidence of a lost write"):
            await drained(shop.driver, actor.node.name, seconds=30.0)
        assert shop.system.service("primary:shop") is primary
        shop.start(late)
        await drained(shop.driver, actor.node.name)
        assert await rows(shop.db) == list(range(1, 12))

    simulate(case)
