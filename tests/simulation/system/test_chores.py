"""Renames, deletions and erasures, where they meet outages, moves, backups and each other."""

import asyncio
from contextlib import suppress

import pytest
from tests.simulation.system import chores
from tests.simulation.system.checker import CheckFailed
from tests.simulation.system.chores import admin_of, places_with
from tests.simulation.system.helpers import core_of, insert, played, rows, until, used
from tests.simulation.system.room import play
from tests.simulation.system.workload import prepared
from tests.support.registry import request_name

from raylite.actors.backup import positions
from raylite.actors.cold import erasure
from raylite.actors.registry.catalogue.catalogue import Catalogue
from raylite.actors.registry.erasure.eraser import Eraser
from raylite.actors.registry.lifecycle.creation import DatabaseCreator
from raylite.actors.registry.placement.reconciler import DatabaseActorReconciler
from raylite.client.admin.primaries import PrimaryCaller
from raylite.protocol import operations as ops
from raylite.protocol.config import Config
from raylite.protocol.errors import (
    DatabaseExists,
    DatabaseNotFound,
    Error,
    NotAllowed,
    NotChanged,
    Unreachable,
)
from raylite.runtime.ports import listing
from raylite.runtime.ports.registry import RecordFork

MARKER = "a-text-to-be-erased"
SHARED = Config(placement="shared")
OUTAGE = Unreachable("the bucket", "it is away")
placements = pytest.mark.parametrize("config", [SHARED, Config()], ids=["hosted", "dedicated"])


async def shop_with(driver, *numbers):
    database = await prepared(driver, "shop")
    for number in numbers:
        await insert(database, number)
    return database


def rename(driver, name="shop", new_name="store"):
    return admin_of(driver).send(ops.RenameDatabase(new_name, database=name))


def erase(driver, name="shop"):
    return admin_of(driver).send(ops.EraseDatabase(database=name))


async def marked_shop(system, driver):
    database = await shop_with(driver, 1)
    await database.exec(f"CREATE TABLE notes (body); INSERT INTO notes VALUES ('{MARKER}')")
    await database.span()
    assert len(places_with(system, MARKER)) > 5
    return database


async def until_erased(system, driver):
    async with asyncio.timeout(120):
        while True:
            with suppress(Error):
                if not (await admin_of(driver).send(ops.ListDeletedDatabases())).databases:
                    break
            await asyncio.sleep(1)
    assert places_with(system, MARKER) == []


@pytest.mark.slow
@placements
def test_rename_needs_no_cold_storage(config):
    async def use(system, driver):
        database = await shop_with(driver, 1)
        await database.span()
        await asyncio.sleep(15)  # the followers compact the log, so only the primary's node has a file
        system.bucket.error = OUTAGE
        await insert(session := database.with_session(), 2)
        node = system.find("primary:shop")[0].node
        await rename(driver)
        renamed = await driver.connect("store")
        assert await rows(renamed.with_session(session.bookmark)) == [1, 2]
        assert system.find("primary:store")[0].node is node
        await asyncio.sleep(5)
        assert not [one for one in {**system.actors, **system.guests} if ":shop" in one]

    used(use, config=config)


@pytest.mark.slow
@placements
@pytest.mark.parametrize(
    ("owner", "step", "name"),
    [(DatabaseActorReconciler, "stop_primary", "shop"), (Catalogue, "rename", "store")],
    ids=["before the commit", "after the commit"],
)
@pytest.mark.parametrize("is_repeated", [False, True], ids=["sent once", "repeated"])
def test_registry_dies_during_a_rename(config, owner, step, name, is_repeated):
    async def use(system, driver):
        await shop_with(driver, 1)
        original = getattr(owner, step)

        async def then_die(*arguments):
            await original(*arguments)
            setattr(owner, step, original)
            system.loop.call_soon(system.kill, "registry")
            await asyncio.sleep(60)

        setattr(owner, step, then_die)
        if is_repeated:
            assert (await rename(driver)).name == "store"
        else:
            with pytest.raises(Error):
                await driver.peers.registry.perform(ops.RenameDatabase("store", database="shop"))
        (listed,) = (await admin_of(driver).send(ops.ListDatabases())).databases
        assert listed.name == ("store" if is_repeated else name)
        await insert(database := await driver.connect(listed.name), 2)
        assert await rows(database) == [1, 2]

    used(use, config=config)


@pytest.mark.slow
def test_rename_waits_for_a_transaction_and_a_move_continues():
    async def use(system, driver):
        database = await shop_with(driver, 1)
        await admin_of(driver).send(ops.SetLocation("weur", database="shop"))
        async with database.transaction() as transaction:
            await insert(transaction, 2)
            renaming = asyncio.ensure_future(rename(driver))
            await asyncio.sleep(1)
        await renaming
        await until(lambda: (found := system.find("primary:store")) and found[0].node.region == "weur", 120)
        assert await rows(await driver.connect("store")) == [1, 2]

    used(use, config=SHARED)


@pytest.mark.slow
def test_crossing_renames_do_not_wait_for_each_other():
    async def use(system, driver):
        await shop_with(driver, 1)
        await prepared(driver, "store")
        async with asyncio.timeout(5):
            both = await asyncio.gather(
                rename(driver), rename(driver, "store", "shop"), return_exceptions=True
            )
        assert [*map(type, both)] == [DatabaseExists] * 2

    used(use, config=SHARED)


@pytest.mark.slow
def test_backup_finds_a_database_that_is_renamed_meanwhile():
    async def use(system, driver):
        await prepared(driver, "other")
        database_id = (await shop_with(driver, 1))._executor.database_id
        listing.DATABASES_PER_LISTING_PAGE = 1
        renames = [rename(driver, "shop", "a-shop")]

        async def call(actor, method, *arguments, **options):
            result = await driver.peers.call(actor, method, *arguments, **options)
            if request_name(method, arguments).startswith("list_") and renames:
                await renames.pop()
            return result

        found = await positions.read_positions(call, system.service("registry")._catalogue_id, "")
        assert database_id in found
        await rename(driver, "a-shop", "store")
        woken = await positions.wake_and_read_positions(call, {database_id: found[database_id]})
        assert woken[database_id].bookmark

    used(use, config=SHARED)


@pytest.mark.slow
def test_deletion_in_an_outage_is_refused_unless_it_is_forced():
    async def use(system, driver):
        database, send = await shop_with(driver, 1), admin_of(driver).send
        await database.span()
        system.bucket.error = OUTAGE
        await insert(database, 2)
        deleting = asyncio.ensure_future(send(ops.DeleteDatabase(database="shop")))
        await asyncio.sleep(10)
        async with asyncio.timeout(1):
            await insert(database, 3)
        with pytest.raises(NotChanged, match="was not deleted"):
            await deleting
        system.bucket.error = None
        await send(ops.DeleteDatabase(database="shop"))
        await send(ops.UndeleteDatabase(database="shop"))
        database = await driver.connect("shop")
        assert await rows(database) == [1, 2, 3]
        system.bucket.error = OUTAGE
        await insert(database, 4)
        await send(ops.DeleteDatabase(force=True, database="shop"))
        with pytest.raises(DatabaseNotFound):
            await rows(database)

    used(use, config=SHARED)


def spare_node(system):
    """Return a node that has a follower of the shop, and neither its primary nor the registry."""
    busy = [system.find(one)[0].node for one in ("registry", "primary:shop")]
    nodes = [system.actors[one.follower].node for one in core_of(system).members.current]
    return next(one for one in nodes if one not in busy)


async def erase_with_a_node_down(system, driver):
    await marked_shop(system, driver)
    down = spare_node(system)
    system.power_off(down.name)
    await asyncio.sleep(5)
    report = await erase(driver)
    assert (report.is_complete, report.absent_nodes, report.problems) == (False, (down.name,), ())
    system.kill("registry")
    await asyncio.sleep(40)  # the other databases replace its follower
    assert (await admin_of(driver).send(ops.ListDeletedDatabases())).databases[0].is_erasing
    assert places_with(system, MARKER)
    system.power_on(down.name)
    await until_erased(system, driver)
    assert (await erase(driver, report.database_id)).is_complete


@pytest.mark.slow
def test_erasure_reaches_a_node_that_returns_after_a_restart_of_the_registry():
    used(erase_with_a_node_down)


@pytest.mark.slow
def test_node_that_was_replaced_is_named_and_does_not_hold_an_erasure_open():
    async def use(system, driver):
        await marked_shop(system, driver)
        system.power_off((down := spare_node(system)).name)
        await asyncio.sleep(90)
        report = await erase(driver)
        assert (report.is_complete, report.absent_nodes, report.retired_nodes) == (True, (), (down.name,))
        assert not (await admin_of(driver).send(ops.ListDeletedDatabases())).databases
        assert places_with(system, MARKER)
        system.power_on(down.name)
        await asyncio.sleep(20)
        assert places_with(system, MARKER) == []

    used(use, config=SHARED)


@pytest.mark.slow
def test_erasure_is_not_finished_without_its_job(monkeypatch):
    monkeypatch.setattr(Eraser, "start", lambda *_: None)
    with pytest.raises(AssertionError, match="TimeoutError"):
        used(erase_with_a_node_down)


@pytest.mark.slow
def test_erasure_continues_after_an_outage_of_cold_storage():
    async def use(system, driver):
        await marked_shop(system, driver)
        system.bucket.error = OUTAGE
        report = await erase(driver)
        assert (report.is_complete, [one.partition(":")[0] for one in report.problems]) == (
            False,
            ["cold storage"],
        )
        assert all(one.startswith("databases/") for one in places_with(system, MARKER))
        system.bucket.error = None
        await until_erased(system, driver)

    used(use, config=SHARED)


@pytest.mark.slow
def test_late_upload_is_erased_too():
    async def use(system, driver):
        folder = f"databases/{(await marked_shop(system, driver))._executor.database_id}/"
        objects = {name: one for name, one in system.bucket.objects.items() if name.startswith(folder)}
        assert (await erase(driver)).is_complete
        system.bucket.objects.update(objects)
        await asyncio.sleep(40)
        assert places_with(system, MARKER) == []
        system.bucket.objects.update(objects)  # as the restore of a backup does, before it starts a registry
        system.kill("registry")
        await asyncio.sleep(20)
        assert places_with(system, MARKER) == []

    used(use, config=SHARED)


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["erased", "undeleted", "undeleted and erased"])
def test_id_that_only_cold_storage_has_is_erased_and_its_fork_is_spared(ending):
    async def use(system, driver):
        database, send = await shop_with(driver, 1), admin_of(driver).send
        await database.fork("branch")
        await database.exec(f"CREATE TABLE notes (body); INSERT INTO notes VALUES ('{MARKER}')")
        await send(ops.DeleteDatabase(database="shop"))
        old_id, objects = database._executor.database_id, dict(system.bucket.objects)
        if ending != "erased":
            await send(ops.UndeleteDatabase(database="shop"))
            await send(ops.DeleteDatabase(database="shop"))
        if ending != "undeleted":
            await erase(driver)
        await asyncio.sleep(80)
        # The last id expires. A restore by 0.6.0 then brings back the objects of the first.
        catalogue = system.service("registry")._catalogue
        for one in await catalogue.tombstone_ids():
            if one != old_id or ending != "undeleted and erased":
                await catalogue.remove_tombstone(one)
        system.bucket.objects.update({name: one for name, one in objects.items() if f"{old_id}/log" in name})
        assert places_with(system, MARKER)
        report = await erase(driver, old_id)
        assert (report.is_complete, report.database_id, "branch" in report.forks) == (True, old_id, True)
        for copy in {*report.forks} - {"branch"}:  # the undeleted database is a leftover too
            assert (await erase(driver, copy)).is_complete
        assert places_with(system, MARKER) == []
        assert not (await (await driver.connect("branch")).verify()).problems

    used(use, config=SHARED)


@pytest.mark.slow
@pytest.mark.parametrize("step", ["create_initial_membership", "bootstrap"])
def test_fork_succeeds_when_the_registry_dies_before_or_after_it_is_recorded(step):
    async def use(system, driver):
        database = await shop_with(driver, 1)

        async def die(_):
            system.loop.call_soon(system.kill, "registry")
            await asyncio.Event().wait()

        setattr(system.service("registry")._bootstrapper, step, die)
        assert await rows(await database.fork("branch")) == await rows(database)

    used(use, config=SHARED)


@pytest.mark.slow
def test_fork_waits_for_a_registry_that_has_gone_away_during_the_copy():
    async def use(system, driver):
        database, copy = await shop_with(driver, 1), PrimaryCaller.call
        proxy = type(driver._runtime.actor_client.registry)
        perform = proxy.perform

        async def refuse(*_):
            raise Unreachable("the registry", "it is away")

        async def copy_and_lose_registry(*arguments):
            made = await copy(*arguments)
            proxy.perform = refuse
            system.loop.call_later(45, setattr, proxy, "perform", perform)
            return made

        PrimaryCaller.call = copy_and_lose_registry
        assert await rows(await database.fork("branch")) == [1]

    used(use, config=SHARED)


@pytest.mark.slow
def test_fork_returns_no_database_that_has_taken_its_name(monkeypatch):
    async def use(system, driver):
        database, wake = await shop_with(driver, 1), DatabaseCreator._wake_new_fork

        async def take_name():
            await rename(driver, "branch", "twig")
            await admin_of(driver).send(ops.CreateDatabase("branch"))

        async def wake_late(creator, entry):
            await driver.start(take_name())
            return await wake(creator, entry)

        monkeypatch.setattr(DatabaseCreator, "_wake_new_fork", wake_late)
        with pytest.raises(DatabaseNotFound):
            await rows(await database.fork("branch"))

    used(use, config=SHARED)


@pytest.mark.slow
@pytest.mark.parametrize("has_parent", [True, False])
def test_repeated_record_of_a_fork_follows_a_rename_and_revives_no_deleted_one(has_parent):
    async def use(system, driver):
        parent_id, registry = (await shop_with(driver, 1))._executor.database_id, system.service("registry")
        fork_id, origin = await PrimaryCaller(driver._runtime, "shop", parent_id).call(
            lambda primary: primary.fork(parent_id, "")
        )
        with pytest.raises(DatabaseExists):
            await registry.perform(RecordFork("shop", parent_id, fork_id, origin))
        await registry.perform(record := RecordFork("branch", parent_id, fork_id, origin))
        await rename(driver, "branch", "twig")
        assert (await registry.perform(record)).name == "twig"
        if has_parent:
            await erase(driver, "twig")
            with pytest.raises(NotAllowed):
                await registry.perform(record)
        else:
            await admin_of(driver).send(ops.DeleteDatabase(database="shop"))
            assert (await registry.perform(record)).name == "twig"
        (left,) = (await admin_of(driver).send(ops.ListDatabases())).databases
        assert left.name == ("shop" if has_parent else "twig")

    used(use, config=SHARED)


@pytest.mark.slow
def test_erasure_by_id_spares_the_catalogue_and_a_fork_that_is_being_created():
    async def use(system, driver):
        database, registry = await shop_with(driver, 1), system.service("registry")
        parent_id = database._executor.database_id
        with pytest.raises(NotAllowed, match="catalogue"):
            await erase(driver, registry._catalogue_id)
        fork_id, origin = await PrimaryCaller(driver._runtime, "shop", parent_id).call(
            lambda primary: primary.fork(parent_id, "")
        )
        with pytest.raises(NotAllowed, match="being created"):
            await erase(driver, fork_id)
        # The fork is registered between the erasure's look at the catalogue and its first write.
        is_leftover = registry._eraser._is_leftover

        async def register_first(_):
            await registry.perform(RecordFork("branch", parent_id, fork_id, origin, "auto", {}))
            return True

        registry._eraser._is_leftover = register_first
        with pytest.raises(DatabaseNotFound):
            await erase(driver, fork_id)
        registry._eraser._is_leftover = is_leftover
        # A folder on macOS ignores case.
        for name, one in [*system.bucket.objects.items()]:
            system.bucket.objects[name.replace(parent_id, parent_id.upper())] = one
        for unknown in (parent_id.upper(), "0" * 32):
            with pytest.raises(DatabaseNotFound):
                await erase(driver, unknown)
        assert not await registry._catalogue.tombstone_ids()
        assert not (await (await driver.connect("branch")).verify()).problems

    used(use, config=SHARED)


@pytest.mark.slow
def test_erasure_follows_a_database_that_is_renamed_meanwhile_and_spares_its_namesake():
    async def use(system, driver):
        earlier = (await shop_with(driver, 1))._executor.database_id
        send, registry = admin_of(driver).send, system.service("registry")
        await send(ops.DeleteDatabase(database="shop"))
        current, discard = (await shop_with(driver, 2))._executor.database_id, registry._deleter.discard

        async def rename_first(*arguments):
            registry._deleter.discard = discard
            await registry.perform(ops.RenameDatabase("store", database="shop"))
            await discard(*arguments)

        registry._deleter.discard = rename_first
        assert (await erase(driver)).database_id == current
        assert [one.database_id for one in (await send(ops.ListDeletedDatabases())).databases] == [earlier]

    used(use, config=SHARED)


@pytest.mark.slow
def test_archive_stays_until_cold_storage_knows_of_the_erasure():
    """Otherwise a recovery from cold storage would find a database without data."""

    async def use(system, driver):
        await marked_shop(system, driver)
        catalogue, put = system.service("registry")._catalogue_id, system.bucket.put

        def refuse_the_catalogue(name, data):
            if catalogue in name:
                raise OUTAGE
            return put(name, data)

        system.bucket.put = refuse_the_catalogue
        assert not (await erase(driver)).is_complete
        assert places_with(system, MARKER)
        system.bucket.put = put
        await until_erased(system, driver)

    used(use, config=SHARED)


@pytest.mark.slow
def test_erasure_without_cold_storage_ends_and_leaves_no_record():
    async def use(system, driver):
        database = await shop_with(driver, 1)
        await database.exec(f"CREATE TABLE notes (body); INSERT INTO notes VALUES ('{MARKER}')")
        await insert(other := await prepared(driver, "other"), 7)
        assert (await erase(driver)).is_complete
        assert places_with(system, MARKER) == []
        await asyncio.sleep(80)
        run = system.service("registry")._catalogue.run_statement
        assert not await run("SELECT 1 FROM erasures UNION ALL SELECT 1 FROM erasure_steps")
        system.kill("primary:other")
        assert await rows(other) == [7]

    used(use, cold=False)


@pytest.mark.release
@pytest.mark.timeout(900)
def test_campaign():
    run = play(1, chores.chores, **chores.options(1))
    assert not run.error, run.error
    assert {"renames", "forks", "restores bookmarks"} <= {*run.found.steps}
    assert any(one.startswith("erases") for one in run.found.steps)


@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("name", "replacement", "check"),
    [("erase_archive", lambda *_: None, "erasure"), ("_read_inherited_tails", lambda _: [], "history|rows")],
)
def test_campaign_detects(name, replacement, check, monkeypatch):
    def campaign():
        for seed in range(1, 20):
            played(chores.chores, seed, **chores.options(seed))

    monkeypatch.setattr(erasure, name, replacement)
    with pytest.raises(CheckFailed, match=f"^({check})"):
        campaign()
