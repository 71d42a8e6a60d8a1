"""Regional durability, moves between regions, and residency."""

import asyncio
import warnings
from collections import Counter
from functools import partial
from itertools import permutations
from unittest import mock

import pytest
from msgspec.structs import asdict
from tests.simulation.system.drains import hibernate, members
from tests.simulation.system.helpers import core_of, insert, rows, until, used
from tests.simulation.system.placement import registry_status
from tests.simulation.system.residency import check_stays_in, created, regions_with_marker, retried
from tests.simulation.system.system import REGIONS

from raylite.actors.registry.lifecycle.waking import DatabaseWaker
from raylite.actors.registry.repair.reconciler import FollowerReconciler
from raylite.policies.placement import location
from raylite.policies.placement.location import LocationRequest
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import Error, InvalidName, NotAllowed, OutcomeUnknown, Unreachable
from raylite.protocol.features.usage import statement_label
from raylite.protocol.operations import CreateDatabase, DeleteDatabase, SetReadReplication, UndeleteDatabase
from raylite.protocol.query import Statement
from raylite.protocol.regions import Regions
from raylite.protocol.status import Survival
from raylite.runtime.ports.registry import (
    ChooseReplacementFollower,
    GetDrainStatus,
    GetOrCreateDatabase,
    GetOverview,
    LookUp,
    RecoverDatabase,
    RepairFollowers,
)

pytestmark = pytest.mark.filterwarnings("ignore:Database .* cannot survive")
REGIONAL, IN_EU, IN_EAST = (
    LocationRequest("region"),
    LocationRequest("", ("weur",)),
    LocationRequest("", (), "east"),
)


@pytest.fixture(params=["dedicated", "shared"])
def run(request):
    return partial(used, config=Config(placement=request.param), resident=True)


def follower_regions(system, name="shop"):
    return sorted(
        system.actors[one.follower].node.region for one in core_of(system, name).members.all_members
    )


def primary_node(system, name="shop"):
    return system.find(f"primary:{name}")[0].node


async def under_load(database, work):
    """Run `work` beside a session's writes, reads and transactions, none of which may fail."""
    task, session, expected = asyncio.ensure_future(work), database.with_session(), await rows(database)
    while not task.done():
        await insert(session, len(expected))
        async with session.transaction() as tx:
            await insert(tx, len(expected) + 1)
            await asyncio.sleep(0.1)
        expected += [len(expected), len(expected) + 1]
        assert await rows(session) == expected
    await task
    assert await rows(database) == expected


@pytest.mark.slow(except_first=True)
def test_a_move_and_both_changes_of_durability_fail_no_query(run):
    async def use(system, driver):
        database = await created(driver, "shop", LocationRequest())
        assert (await database.info()).survives == Survival(2, 1, 1)
        with pytest.warns(RuntimeWarning, match="in enam run on fewer than three nodes"):
            await under_load(database, database.set_durability("region"))
        assert follower_regions(system) == ["enam"] * 5
        await under_load(database, database.move("apac"))
        assert (follower_regions(system), primary_node(system).region) == (["apac"] * 5, "apac")
        assert (await database.prepare("SELECT 1").run()).meta.served_by_region == "apac"
        assert not (await driver.peers.registry.perform(RepairFollowers("id", "", ""))).total
        assert not (await driver.peers.registry.perform(GetOverview())).followers_share_nodes
        with warnings.catch_warnings(action="error"):
            await under_load(database, database.set_durability("multi-region"))
        info = await database.info()
        assert (info.region, info.durability, info.survives) == ("apac", "multi-region", Survival(2, 1, 1))

    run(use)


@pytest.mark.slow
@pytest.mark.release(except_first=True)
def test_a_distant_follower_joins_although_it_always_lacks_the_newest_commit(run):
    async def use(system, driver):
        database = await created(driver, "shop", REGIONAL)
        for one, other in permutations(system.nodes.values(), 2):
            if (one.region == "apac") != (other.region == "apac"):
                system.network.extra_delays[one.name, other.name] = 0.15
        async with asyncio.timeout(60):
            await under_load(database, database.move("apac"))
        assert follower_regions(system) == ["apac"] * 5

    run(use)


@pytest.mark.slow
def test_a_regional_database_commits_without_the_other_regions():
    async def use(system, driver):
        database = await created(driver, "shop", LocationRequest())
        overview = await driver.peers.registry.perform(GetOverview())
        assert overview.survival_by_durability["multi-region"] == Survival(2, 1, 1)
        assert overview.survival_by_durability["region in weur"] == Survival()
        for site in system.sites:
            if site.region != "enam":
                system.actors[site.follower].process.pause()
        await insert(database, 1)
        assert await rows(database) == [1]

    used(use, config=Config(durability="region"))


@pytest.mark.slow
@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("moment", ["followers", "switch"])
def test_a_new_registry_finishes_a_move(run, moment):
    async def use(system, driver):
        database = await created(driver, "shop", REGIONAL)
        await insert(database, 1)
        moving, entries = (
            asyncio.ensure_future(database.move("weur")),
            system.service("registry")._awake,
        )
        await until(
            lambda: (
                "weur"
                in (
                    follower_regions(system)
                    if moment == "followers"
                    else entries.entries_by_name["shop"].region
                )
            )
        )
        system.kill("registry")
        await moving
        assert await rows(database) == [1]
        assert (follower_regions(system), primary_node(system).region) == (["weur"] * 5, "weur")

    run(use)


@pytest.mark.slow
def test_the_destination_has_the_file_before_the_switch_and_an_open_transaction_delays_it(run):
    async def use(system, driver):
        database = await created(driver, "shop", LocationRequest())
        await database.move("enam")
        async with database.transaction() as tx:
            await insert(tx, 1)
            mover = system.service("registry")._relocator
            mover._move_followers = lambda entry: asyncio.sleep(0)
            moving = asyncio.ensure_future(database.move("weur"))
            for _ in range(int(limits.DRAIN_TRANSACTION_SECONDS) - 2):
                await rows(tx)
                await asyncio.sleep(1)
            files = system.directory.glob(f"*/databases/{database._executor.database_id}/primary/*/database")
            assert {system.nodes[one.parts[-6]].region for one in files} == {"enam", "weur"}
        await moving
        assert (await rows(database), primary_node(system).region) == ([1], "weur")

    run(use)


@pytest.mark.slow
@pytest.mark.release(except_first=True)
def test_a_hibernating_database_moves_and_its_fork_and_undeleted_copy_stay_regional(run):
    async def use(system, driver):
        database, registry = await created(driver, "shop", REGIONAL), driver.peers.registry
        await insert(database, 1)
        await until(lambda: system.find("primary:shop") is None)
        await database.move("weur")
        await rows(database)
        node = primary_node(system)
        assert await rows(await database.fork("copy")) == [1]
        assert (follower_regions(system, "copy"), primary_node(system, "copy")) == (["weur"] * 5, node)
        await registry.perform(DeleteDatabase(database="shop"))
        await registry.perform(UndeleteDatabase(database="shop"))
        assert await rows(await driver.connect("shop")) == [1]
        assert follower_regions(system) == ["weur"] * 5

    run(use, rest_seconds=3.0)


@pytest.mark.release
def test_a_blocked_move_reports_why_and_finishes_later():
    async def use(system, driver):
        database = await created(driver, "shop", LocationRequest())
        with pytest.raises(InvalidName, match="no usable node"):
            await database.move("sam")
        system.bucket.error = NotAllowed("reading the bucket", "")
        with pytest.raises(OutcomeUnknown, match="reading the bucket"):
            await database.move("weur")
        assert "could not move to its new region" in str(
            (await driver.peers.call("registry", "status")).problems
        )
        await insert(database, 1)
        system.bucket.error = None
        await database.move("weur")
        assert (await rows(database), primary_node(system).region) == ([1], "weur")

    used(use)


@pytest.mark.slow
def test_a_regional_database_returns_only_once_its_region_survives_the_loss_of_a_node():
    async def use(system, driver):
        async def member_nodes():
            return {system.actors[one].node.name for one in await members(driver, "shop")}

        database = await created(driver, "shop", REGIONAL, "apac")
        await insert(database, 1)
        await database.span()
        home = [name for name, node in system.nodes.items() if node.region == "apac"]
        for node in home:
            system.power_off(node)
        gone = [site.follower for site in system.sites if site.region == "apac"]
        await retried(lambda: driver.peers.registry.perform(RecoverDatabase("shop", gone)))
        assert await rows(database) == [1]
        assert len(away := await member_nodes()) == 3
        for node in home:
            assert await member_nodes() == away
            system.power_on(node)
            await asyncio.sleep(20)
        assert await member_nodes() == {*home}

    used(use, regions=["enam", "apac"] * 3)


@pytest.mark.slow
@pytest.mark.parametrize("hibernates", [False, True], ids=["awake", "hibernating"])
def test_a_regional_database_is_recovered_in_the_nearest_region_and_returns_to_its_own(hibernates):
    async def use(system, driver):
        database = await created(driver, "shop", REGIONAL, "apac")
        await insert(database, 1)
        await database.span()
        for node in ("node-2", "node-5"):
            system.power_off(node)
        gone = [site.follower for site in system.sites if site.region == "apac"]
        await retried(lambda: driver.peers.registry.perform(RecoverDatabase("shop", gone)))
        assert await rows(database) == [1]
        assert follower_regions(system) == ["weur"] * 5
        if hibernates:
            await hibernate(system, driver, "shop")
        for node in ("node-2", "node-5"):
            system.power_on(node)
        async with asyncio.timeout(90):
            while {system.actors[one].node.region for one in await members(driver, "shop")} != {"apac"}:
                await asyncio.sleep(1)
        assert await rows(database) == [1]
        await until(lambda: system.find("primary:shop") and primary_node(system).region == "apac", pause=0.5)

    used(use)


@pytest.mark.slow
def test_requests_that_would_leave_the_regions_are_refused(run):
    async def use(system, driver):
        database, registry = await created(driver, "shop", IN_EAST, "enam"), driver.peers.registry
        member = core_of(system).members.current[0].follower
        for request in (
            partial(database.move, "enam"),
            partial(registry.perform, SetReadReplication("weur,enam", database="shop")),
            partial(registry.perform, CreateDatabase("other", replication="enam", **asdict(IN_EAST))),
            partial(driver.peers.call, "primary:shop", "replace_follower", member, "follower:0"),
        ):
            with pytest.raises(NotAllowed, match="restricted to apac, weur"):
                await request()
        with pytest.raises(NotAllowed, match="without cold storage in those regions"):
            await registry.perform(
                GetOrCreateDatabase("other", "", "", "auto", LocationRequest("", ("apac",)))
            )
        assert (await registry.perform(SetReadReplication("auto", database="shop"))).replicas == (
            "apac",
            "weur",
        )
        await under_load(database, database.move("apac"))
        await database.fork("copy")
        await registry.perform(DeleteDatabase(database="copy"))
        assert (await registry.perform(UndeleteDatabase(database="copy"))).allowed_regions == ("apac", "weur")
        assert await rows(await driver.connect("copy")) == await rows(database)
        assert regions_with_marker(system) == {"apac", "weur"}
        check_stays_in(system, "east")

    run(use)


@pytest.mark.slow
@pytest.mark.release(except_first=True)
def test_a_database_waits_for_its_lost_region(run):
    async def use(system, driver):
        database = await created(driver, "shop", IN_EU)
        await insert(database, 1)
        await database.span()
        for node in ("node-1", "node-4"):
            system.power_off(node)
        await asyncio.sleep(30)
        with pytest.raises(Error):
            await rows(database)
        assert "must stay in weur" in str((await driver.peers.call("registry", "status")).problems)
        gone = [site.follower for site in system.sites if site.region == "weur"]
        await driver.peers.registry.perform(RecoverDatabase("shop", gone))
        await asyncio.sleep(20)
        assert "found only 0 in weur" in str((await driver.peers.call("registry", "status")).problems)
        check_stays_in(system, "eu")
        for node in ("node-1", "node-4"):
            system.power_on(node)
        assert await asyncio.wait_for(retried(lambda: rows(database)), 90) == [1]

    run(use)


@pytest.mark.slow
@pytest.mark.release(except_first=True)
def test_a_drain_moves_within_the_regions_and_stops_at_their_last_node(run):
    async def use(system, driver):
        database, registry = await created(driver, "shop", IN_EU), driver.peers.registry
        system.drains[first := primary_node(system).name] = False
        async with asyncio.timeout(90):
            while not (await retried(lambda: registry.perform(GetDrainStatus(first)))).done:
                await asyncio.sleep(1)
        system.drains[last := primary_node(system).name] = False
        await asyncio.sleep(30)
        assert "must stay in weur" in (await registry.perform(GetDrainStatus(last))).problem
        await insert(database, 1)
        assert follower_regions(system) == ["weur"] * 5
        check_stays_in(system, "eu")

    run(use)


@pytest.mark.slow
def test_no_process_of_a_restricted_database_can_restart_outside():
    async def use(system, driver):
        database = await created(driver, "shop", IN_EAST, "weur")

        async def check(region):
            session = (await driver.connect("shop", region)).with_session()
            while (await session.execute("SELECT n FROM t")).meta.served_by != f"replica:shop:{region}":
                await asyncio.sleep(0.5)
            for name in ("primary:shop", f"replica:shop:{region}"):
                assert system.find(name)[0].within == ("apac", "weur"), name

        async with asyncio.timeout(200):
            await check("apac")
            await database.move("apac")
            await check("weur")
            for placement in ("dedicated", "shared"):
                await database.set_placement(placement)
                await check("weur")

    used(use, config=Config(placement="shared"), resident=True)


@pytest.mark.slow
def test_a_restricted_database_gets_no_replica_outside_while_it_hibernates_or_wakes():
    async def use(system, driver):
        database, registry = await created(driver, "shop", IN_EAST), driver.peers.registry
        await until(lambda: system.find("primary:shop") is None)
        await system.service("registry")._catalogue.add_replica_regions(REGIONS)
        assert (await registry.perform(LookUp("shop"))).replica_regions == ("apac", "weur")
        await rows(database)
        assert (await registry.perform(LookUp("shop"))).replica_regions == ("apac", "weur")

    used(use, rest_seconds=3.0, resident=True)


@pytest.mark.slow
def test_a_replacement_follower_comes_from_the_allowed_regions_or_not_at_all():
    async def use(system, driver):
        database, registry = await created(driver, "shop", IN_EU), driver.peers.registry
        inside = [site.follower for site in system.sites if site.region == "weur"]
        choice = ChooseReplacementFollower(database._executor.database_id, inside[:4], inside[4:])
        assert await registry.perform(choice) == ""
        await registry.perform(DeleteDatabase(database="shop"))
        assert await registry.perform(choice) == ""

    used(use, resident=True)


@pytest.mark.slow
def test_a_restricted_regional_database_does_not_fall_back_to_another_region():
    async def use(system, driver):
        await created(driver, "shop", LocationRequest("region", ("weur",)))
        entry = await driver.peers.registry.perform(LookUp("shop"))
        assert location.follower_regions(entry, ("enam", "apac"), Regions()) == ("weur",)

    used(use, resident=True)


@pytest.mark.slow
def test_a_starting_registry_erases_the_sql_that_an_earlier_release_stored():
    async def use(system, driver):
        database = await created(driver, "shop", IN_EU)
        await database.usage()
        await system.service("registry")._catalogue.run_statements(
            Statement("UPDATE usage_statements SET sql = 'SELECT secret'", ()),
            Statement("INSERT INTO usage_to_erase VALUES (?)", (database._executor.database_id,)),
        )
        system.kill("registry")
        await asyncio.sleep(20)
        assert [one.sql for one in (await database.usage()).statements] == [statement_label("SELECT secret")]

    used(use, resident=True)


async def layouts(system, driver, names):
    """Return how many followers the catalogue and each database have in their regions, the greatest number first."""
    groups = [[one.follower for one in system.members.current]]
    groups += [await retried(partial(members, driver, name)) for name in names]
    counts = (Counter(system.actors[one].node.region for one in group) for group in groups)
    return [sorted(one.values(), reverse=True) for one in counts]


async def until_layouts(system, driver, names, layout):
    for _ in range(120):
        if (found := await layouts(system, driver, names)) == [layout] * len(found):
            return
        await asyncio.sleep(1)
    raise AssertionError(found)


@pytest.mark.slow
def test_followers_return_to_a_region_after_its_outage_and_then_stay(monkeypatch):
    async def use(system, driver):
        limits.FOLLOWER_GONE_SECONDS = limits.HIBERNATED_LOG_AUDIT_PAUSE_SECONDS = 10.0
        names, registry = ["busy", "idle", "new"], driver.peers.registry
        busy = await created(driver, "busy", LocationRequest())
        await created(driver, "idle", LocationRequest())
        await hibernate(system, driver, "idle")
        assert await layouts(system, driver, names[:2]) == [[2, 2, 1]] * 3
        assert not (await busy.info()).warning

        system.power_off("node-2")
        await created(driver, "new", LocationRequest())
        await until_layouts(system, driver, names, [3, 2])
        assert "Add a third region" in (await busy.info()).warning
        await hibernate(system, driver, "new")

        with monkeypatch.context() as patch:
            patch.setattr(
                FollowerReconciler, "_swap_followers", mock.AsyncMock(side_effect=Unreachable("a", "b"))
            )
            system.power_on("node-2")
            await asyncio.sleep(10)
            await registry.perform(GetOverview())
            assert "the loss of 0 regions, but the nodes allow 1" in str(
                (await registry_status(driver)).problems
            )
        await under_load(busy, until_layouts(system, driver, names, [2, 2, 1]))
        await asyncio.sleep(10)
        assert (await registry.perform(GetOverview())).hibernating_database_count == 2
        assert not (await registry_status(driver)).problems
        assert not (await busy.info()).warning

        calls = []
        monkeypatch.setattr(DatabaseWaker, "wake", lambda *arguments, **_: calls.append(arguments))
        monkeypatch.setattr(FollowerReconciler, "_probe", lambda *arguments: calls.append(arguments))
        async with asyncio.timeout(30):
            while (found := await registry.perform(RepairFollowers("id", "", ""))).new_followers is None:
                pass
        assert (found.new_followers, calls) == ({}, [])

    used(use, config=Config(placement="shared"), regions=[*REGIONS, "enam", "weur", "enam", "weur"])
