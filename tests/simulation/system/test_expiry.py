"""A deleted row leaves time travel and cold storage in time, and every state within the retention period stays.

A day passes in a few simulated seconds: the wall clocks jump, and the periodic work has intervals to match.
"""

import asyncio
from contextlib import suppress
from random import Random

import pytest
from tests.simulation.system.checker import CheckFailed
from tests.simulation.system.faults import Faults
from tests.simulation.system.helpers import until
from tests.simulation.system.retention import (
    BOUND_DAYS,
    DAY,
    RETENTION_DAYS,
    SECRET,
    add_secret,
    aged,
    allow_hibernation,
    check_gone,
    create,
    delete_secret,
    epoch_of,
    hibernate,
    objects_with,
    pass_days,
    values,
)
from tests.simulation.system.sleep import asleep
from tests.simulation.system.store import Bucket

from raylite.actors.backup.expiry import delete_expired_backup_history
from raylite.actors.cold import copying, names
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.listing import list_database_ids
from raylite.actors.cold.manifest import read_manifest
from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.actors.primary import archive_maintenance, scrubbing
from raylite.actors.registry.catalogue.expiry import ExpirySchedule
from raylite.actors.registry.lifecycle import expiry
from raylite.protocol.errors import BookmarkError, Error, Unreachable
from raylite.protocol.operations import DeleteDatabase, SetReadReplication
from raylite.runtime.platform import machine
from raylite.runtime.ports.registry import WaitUntilReady


def record_requests(system):
    """Return a list that receives the name of each request for a database's objects, except listings of its pins."""
    requests = []
    for operation in ("put", "read", "list", "delete"):

        def recorded(name, *rest, send=getattr(system.bucket, operation), **options):  # noqa: B008
            if name.startswith("databases/") and not name.endswith("/forks"):
                requests.append(name)
            return send(name, *rest, **options)

        setattr(system.bucket, operation, recorded)
    return requests


async def expire_one_row(system, driver, state):
    allow_hibernation(system)
    database = await create(driver, "shop")
    before = await add_secret(database)
    await delete_secret(database)
    if state == "hibernating":
        await hibernate(driver, "shop")
    for day in range(1, BOUND_DAYS + 1):
        if state == "sleeping":
            await asleep(system)
        await pass_days(system, 1)
        if state == "written":
            await database.execute("UPDATE t SET v = v")
            await database.execute("INSERT INTO t VALUES (1) RETURNING v")
        if day == RETENTION_DAYS:
            assert objects_with(system.bucket, SECRET)
    check_gone(system.bucket)
    assert (await driver.entry("shop")).is_hibernating == (state == "hibernating")
    with pytest.raises(BookmarkError):
        await values(await database.at(before))
    assert (await values(database))[-1] == "kept"
    assert not (await database.verify()).problems


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("state", ["idle", "written", "hibernating", "sleeping"])
def test_deleted_row_expires(state):
    aged(lambda system, driver: expire_one_row(system, driver, state))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "replacement"),
    [
        (archive_maintenance, "next_scrub_time", lambda *_: float("inf")),
        (scrubbing, "zero_unused_bytes", lambda *_: {}),
        (IdempotencyKeys, "expire_through", lambda *_, **__: None),
        (expiry.HistoryExpirer, "start", lambda *_: None),
    ],
    ids=["snapshot by age", "scrub", "stored results", "wake"],
)
def test_deleted_row_stays_without_each_mechanism(monkeypatch, owner, name, replacement):
    monkeypatch.setattr(owner, name, replacement)
    with pytest.raises(CheckFailed, match="expiry"):
        aged(lambda system, driver: expire_one_row(system, driver, "hibernating"))


def test_parents_release_what_their_forks_no_longer_need():
    async def use(system, driver):
        allow_hibernation(system)
        forks = []
        for name in ("living", "deleted"):
            parent = await create(driver, name)
            before = await add_secret(parent)
            await delete_secret(parent)
            await pass_days(system, 1)
            forks.append(await parent.fork(f"{name}-fork", before))
            await delete_secret(forks[-1])
            await hibernate(driver, name)
            await hibernate(driver, f"{name}-fork")
        await driver.peers.registry.perform(DeleteDatabase(database="deleted"))
        await pass_days(system, BOUND_DAYS + 1)
        check_gone(system.bucket)
        assert not system.bucket.objects.names(names.archive_folder(parent._executor.database_id), "")
        for fork in forks:
            assert await values(fork) == ["kept"]
            assert not (await fork.verify()).problems

    aged(use)


@pytest.mark.slow
def test_catalogue_and_backup_lose_old_history_too():
    async def use(system, driver):
        def clock():
            return machine.wall_seconds() + system.nodes["node-0"].wall_us / 1e6  # the client is on no node

        catalogue, backup = system.service("registry")._catalogue, Bucket(system.loop, clock)

        def back_up():
            ids = list_database_ids(system.bucket)
            copying.copy_archives(system.bucket, backup, ids, lambda *_: None, copying.select_new)
            ends = {one: Archive(backup, one).read_state().newest_restore_point.bookmark for one in ids}
            seconds = RETENTION_DAYS * DAY
            assert not delete_expired_backup_history(system.bucket, backup, ends, seconds, clock)

        await catalogue.run_statement("INSERT INTO backups VALUES (?, 0)", SECRET)
        await catalogue.run_statement("DELETE FROM backups WHERE time_us = 0")
        await driver.peers.call("registry", "flush_to_cold_storage")
        await asyncio.to_thread(back_up)
        assert objects_with(backup, SECRET)
        for day in range(1, BOUND_DAYS + RETENTION_DAYS + 4):
            await pass_days(system, 1)
            await asyncio.to_thread(back_up)
            if day == BOUND_DAYS:
                check_gone(system.bucket)
        check_gone(backup)

    aged(use)


@pytest.mark.slow
def test_hibernating_tenants_wake_twice_and_then_cost_nothing():
    async def use(system, driver):
        allow_hibernation(system)
        tenants = await asyncio.gather(*(create(driver, f"t{number}") for number in range(6)))
        await asyncio.gather(*(hibernate(driver, f"t{number}") for number in range(6)))
        requests, awake, most_awake = record_requests(system), system.service("registry")._awake, 0

        def count():
            return max(sum(one._executor.database_id in name for name in requests) for one in tenants)

        days = driver.start(pass_days(system, BOUND_DAYS, 5.0))
        while not days.done():
            most_awake = max(most_awake, len(awake.entries_by_name))
            await asyncio.sleep(0.05)
        assert 1 < most_awake <= expiry.MAX_CONCURRENT_EXPIRIES
        assert {epoch_of(system, one) for one in tenants} == {3}
        assert count() <= 110

        requests.clear()
        system.kill("registry")
        await pass_days(system, 5)
        assert count() == 0

        allow_hibernation(system)
        await values(tenants[0])  # a read costs an inspection, but no further wake
        await hibernate(driver, "t0")
        await pass_days(system, 3)
        assert epoch_of(system, tenants[0]) == 4

        await add_secret(tenants[0])
        await delete_secret(tenants[0])
        await hibernate(driver, "t0")
        await pass_days(system, BOUND_DAYS)
        check_gone(system.bucket)

    aged(use)


async def age_unopened_database(system, driver):
    database = await create(driver, "shop")
    await add_secret(database)
    await delete_secret(database)
    await asyncio.sleep(60)
    host = system.guests["primary:shop"][0]
    system.kill(host.name)
    await asyncio.sleep(60)
    assert system.guests["primary:shop"][1] is None
    await pass_days(system, BOUND_DAYS)
    check_gone(system.bucket)


@pytest.mark.slow
def test_history_of_an_unopened_database_expires(monkeypatch):
    aged(age_unopened_database)
    monkeypatch.setattr(ExpirySchedule, "list_due", lambda *_: asyncio.sleep(0, []))
    with pytest.raises(CheckFailed, match="expiry"):
        aged(age_unopened_database)


@pytest.mark.slow
def test_schedule_follows_wakes_the_retention_and_a_corrected_clock():
    async def use(system, driver):
        allow_hibernation(system)
        database = await create(driver, "shop")
        await hibernate(driver, "shop")
        run, shop = system.service("registry")._catalogue.run_statement, database._executor.database_id
        schedule, now = ExpirySchedule(run, RETENTION_DAYS * DAY), machine.wall_seconds()

        async def is_due(days, schedule=schedule):
            return await schedule.list_due(now + days * DAY, "", 10) == [shop]

        assert [await is_due(0), await is_due(2)] == [False, True]  # no row, as after an upgrade
        await schedule.begin_inspection([shop], now, now + 5 * DAY)
        assert [await is_due(4), await is_due(5)] == [False, True]
        await schedule.set_due(shop, None)
        assert [await is_due(1000), await is_due(-2)] == [False, True]
        assert await is_due(0, ExpirySchedule(run, DAY))
        await values(database)
        assert [await is_due(0), await is_due(2)] == [False, True]  # a hosted primary may be unopened
        await hibernate(driver, "shop")
        await schedule.set_due(shop, None)  # by an inspection that began before the wake
        assert [await is_due(0), await is_due(2)] == [False, True]
        await driver.peers.registry.perform(DeleteDatabase(database="shop"))
        assert not await run("SELECT * FROM history_expiry")

    aged(use)


@pytest.mark.slow
def test_write_behind_a_running_scrub_is_kept_and_scrubbed_later():
    async def use(system, driver):
        scrubbing.PAGES_PER_SCRUB_STEP = 1
        database, run, steps = await create(driver, "shop"), scrubbing._ScrubStep.run, []
        await add_secret(database)
        await database.exec("CREATE TABLE filler (x); INSERT INTO filler VALUES (zeroblob(400000))")
        await database.span()

        def record(step, file, *rest):
            if database._executor.database_id in str(file.database_path):
                steps.append(step)
            return run(step, file, *rest)

        scrubbing._ScrubStep.run = record
        IdempotencyKeys.memory_bytes = 0  # the write's stored result would also call for another scrub
        await pass_days(system, 1, 0)
        await until(lambda: len(steps) > 10)
        await database.execute("DELETE FROM t WHERE v LIKE '%secret%'")
        assert not steps[-1].is_last
        await pass_days(system, BOUND_DAYS)
        check_gone(system.bucket)
        assert await values(database) == ["kept"]
        assert not (await database.verify()).problems

    aged(use)


@pytest.mark.slow
def test_snapshot_keeps_the_results_that_a_retry_can_need():
    async def use(system, driver):
        database = await create(driver, "shop")
        await add_secret(database)
        for node in system.nodes.values():
            node.wall_us += (DAY - 30) * 10**6
        await database.execute("INSERT INTO t VALUES (1)")  # tells the primary the followers' new time
        await asyncio.sleep(15)
        await database.execute("INSERT INTO t VALUES ('recent') RETURNING v")
        archive = Archive(system.bucket, database._executor.database_id)
        await until(
            lambda: len(system.bucket.objects.names(names.snapshot_folder(archive.database_id), "")) > 1
        )
        manifest = await asyncio.to_thread(
            lambda: read_manifest(system.bucket, archive.list_snapshots()[-1][0])
        )
        keys = manifest.snapshot_state.encoded_idempotency_keys
        assert b"recent" in keys
        assert SECRET.encode() not in keys
        await database.execute("DELETE FROM t")
        await pass_days(system, BOUND_DAYS)
        check_gone(system.bucket, "recent")

    aged(use)


@pytest.mark.slow
def test_scrub_covers_restored_pages_and_disturbs_no_feature():
    async def use(system, driver):
        database = await create(driver, "shop")
        await add_secret(database)
        await delete_secret(database)
        deleted = (await database.span()).newest
        await pass_days(system, 2)
        await database.restore(deleted)  # brings the unscrubbed pages back
        await driver.peers.registry.perform(SetReadReplication("weur", database="shop"))
        await database.enable_changes("t")
        cursor = (await database.change_feed()).cursor
        await database.execute("INSERT INTO t VALUES ('last')")
        await database.set_limits(read_only=True)
        await pass_days(system, BOUND_DAYS)
        check_gone(system.bucket)
        session = (await driver.connect("shop", "weur")).with_session((await database.span()).newest)
        assert await values(session) == ["kept", "last"]
        checks = [await system.service(one).check() for one in ("primary:shop", "replica:shop:weur")]
        assert checks[0].digest == checks[1].digest
        assert [one.new async for one in database.changes(cursor, follow=False)] == [{"v": "last"}]

    aged(use)


@pytest.mark.slow
def test_outage_is_reported_and_wakes_nothing():
    async def use(system, driver):
        allow_hibernation(system)
        database = await create(driver, "shop")
        await hibernate(driver, "shop")
        system.bucket.error = Unreachable("the bucket", "an outage")
        await pass_days(system, 3)
        assert "expired history of hibernating" in str(
            (await driver.peers.call("registry", "status")).problems
        )
        system.bucket.error = None
        assert epoch_of(system, database) == 1
        await until(lambda: epoch_of(system, database) == 2)

    aged(use)


FAULTS = ["follower killed", "guest crashed", "host killed", "registry killed", "connections reset"]


async def expire_under_faults(system, driver):
    chance, faults = Random(f"expiry {system.seed}"), Faults(system, Random(f"faults {system.seed}"))
    databases = {name: await create(driver, name) for name in ("t0", "t1", "t2")}
    states = []

    async def insist(work):
        async with asyncio.timeout(300):
            while True:
                with suppress(Error):
                    return await work()
                await asyncio.sleep(0.5)

    async def change(name, day):
        database = databases[name]
        await insist(lambda: delete_secret(database))
        await insist(lambda: add_secret(database, f"{SECRET}-{day}"))
        bookmark = (await insist(database.span)).newest
        states.append((day, name, bookmark, await insist(lambda: values(database))))

    async def outage():
        await asyncio.sleep(chance.uniform(0, 1))
        system.bucket.error = Unreachable("the bucket", "an outage")
        await asyncio.sleep(chance.uniform(0, 3))
        system.bucket.error = None

    for day in range(10):
        for name in chance.sample(sorted(databases), 2):
            await change(name, day)
        if day in (1, 5):
            with suppress(Error):
                databases[f"fork{day}"] = await databases[name].fork(f"fork{day}")
        for name in chance.sample(sorted(databases), 2):
            await insist(lambda: driver.peers.registry.perform(WaitUntilReady()))
            allow_hibernation(system)
            await hibernate(driver, name)
        trouble = outage() if chance.random() < 0.4 else faults.run(FAULTS, 1)
        await asyncio.gather(pass_days(system, 1), trouble)
        for _, name, bookmark, expected in [one for one in states if one[0] == day + 1 - RETENTION_DAYS]:
            past = await databases[name].at(bookmark)
            assert await insist(lambda past=past: values(past)) == expected
    assert objects_with(system.bucket, f"{SECRET}-9")
    for database in databases.values():
        await insist(lambda database=database: delete_secret(database))
    await pass_days(system, BOUND_DAYS)
    check_gone(system.bucket)
    for database in databases.values():
        assert await values(database) == ["kept"]
        assert not (await database.verify()).problems


@pytest.mark.release
@pytest.mark.parametrize("seed", range(1, 7))
def test_history_expires_under_faults(seed):
    aged(expire_under_faults, seed)
