"""A host puts primaries to sleep and resumes them by itself, and the system's chores cover them."""

import asyncio
from collections import Counter
from pathlib import Path
from unittest import mock

import pytest
from tests.simulation.system.helpers import core_of, give_up, insert, replace_primary, rows, until, used
from tests.simulation.system.sleep import asleep, put_to_sleep
from tests.simulation.system.system import SyncedDisk
from tests.simulation.system.workload import prepared

from raylite.actors.backup import positions
from raylite.actors.cluster.final_upload import UploadOutcome, upload_awake_databases
from raylite.actors.follower import follower
from raylite.actors.follower.log_store import LogStore
from raylite.actors.host import sleeping
from raylite.actors.primary.archiving import ArchiveManager
from raylite.actors.sqlite.engine import Engine
from raylite.actors.storage.directory import DatabaseDirectory, remove_unused_directories
from raylite.actors.writer import result_expiry
from raylite.policies.placement import hosts
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import Error, Overloaded, Unreachable
from raylite.protocol.operations import RenameDatabase
from raylite.protocol.replication import messages as m

SHOP = "primary:shop"
SHARED = Config(placement="shared")
SMALL = Config(placement="shared", host_capacity=4, hosts_per_node=1)
LONG_TIMERS = {"DRILL_SECONDS": 1e9}


def is_asleep(system, name=SHOP):
    return system.guests.get(name, (None, "no guest"))[1] is None


def with_sleeping_shop(use, **options):
    """Run `use` with a sleeping database that has the row 1."""

    async def prepare(system, driver):
        database = await prepared(driver, "shop")
        await insert(database, 1)
        await asleep(system)
        await use(system, driver, database)
        assert not system.crashes

    used(prepare, **{"config": SHARED, "cold": True, "limits": LONG_TIMERS, **options})


def count_work(system, database_id):
    """Return a counter of the work for one database from now on. Each scenario has its own process."""
    counts = Counter()

    def count(owner, method, kind, applies=lambda *_: True):
        def counted(*arguments, real=getattr(owner, method), **options):  # noqa: B008
            if applies(*arguments):
                counts[kind] += 1
            return real(*arguments, **options)

        setattr(owner, method, counted)

    def is_about_it(_caller, name, _method, arguments):
        return name in ("registry", "routing") and (
            "shop" in repr(arguments) or database_id in repr(arguments)
        )

    count(system, "_called", "calls of the registry", is_about_it)
    count(LogStore, "receive", "messages to followers", lambda _, one, *__: one.database_id == database_id)
    count(LogStore, "receive_group", "groups", lambda _, group: group.appends)
    count(SyncedDisk, "fdatasync", "fsyncs")
    count(Engine, "open_writer", "write connections")
    count(Engine, "open_primary_reader", "read connections")
    count(ArchiveManager, "__init__", "archives")
    count(DatabaseDirectory, "read_idempotency_keys", "reads of keys")
    for method in ("put", "read", "list", "delete"):
        count(system.bucket, method, method, lambda name, *_: database_id in name)
    return counts


def test_read_of_a_sleeper_opens_one_connection_and_causes_nothing_else():
    async def use(system, driver, database):
        await asyncio.sleep(2)  # the followers compact
        before = await asleep(system)
        counts = count_work(system, before.config.database_id)
        for _ in range(2):
            assert await rows(database) == [1]
            await asyncio.sleep(1.1)  # the host samples the running guest
            assert (await asleep(system)).log.position == before.log.position
        assert counts == {"read connections": 2}

    with_sleeping_shop(use)


@pytest.mark.slow
def test_write_of_a_sleeper_is_one_entry_of_the_same_epoch_and_one_upload():
    async def use(system, driver, database):
        before = await asleep(system)
        counts = count_work(system, before.config.database_id)
        await insert(database, 2)
        position = (await asleep(system)).log.position
        assert (position.epoch, position.sequence) == (
            before.log.position.epoch,
            before.log.position.sequence + 1,
        )
        assert [counts[one] for one in ("calls of the registry", "put", "read", "list")] == [0, 1, 0, 0]
        assert await rows(database) == [1, 2]
        assert not (await database.verify()).problems

    with_sleeping_shop(use)


@pytest.mark.slow
def test_large_write_of_a_sleeper_opens_its_connections_to_the_followers():
    async def use(system, driver, database):
        await database.exec("CREATE TABLE large AS SELECT randomblob(1500000)")
        await asleep(system)
        assert not (await database.verify()).problems

    with_sleeping_shop(use)


@pytest.mark.slow
def test_full_host_puts_guests_to_sleep_and_evicts_none():
    async def use(system, driver):
        hosts.GUESTS_PER_OPEN_GUEST = 1
        names = [f"tenant-{number}" for number in range(40)]
        databases = [await prepared(driver, name) for name in names]
        for number in range(2):
            await asyncio.gather(*(insert(one, number) for one in databases))
            assert await asyncio.gather(*map(rows, databases)) == [[*range(number + 1)]] * len(names)
        await asyncio.sleep(5)
        guests = [system.guests[f"primary:{name}"] for name in names]
        assert max(Counter(host.name for host, service in guests if service).values()) <= 4
        assert {core_of(system, name).epoch for name in names} == {1}

    used(use, config=SMALL, cold=True, regions=["enam", *["weur"] * 4])


@pytest.mark.slow
def test_sleeper_waits_for_room_and_is_refused_while_nothing_can_sleep():
    async def use(system, driver, database):
        host, _ = system.guests[SHOP]
        scheduler = host.service.guest_supervisor.sleep
        scheduler.set_limit, scheduler.max_running_at_peak = lambda _: None, 0
        with pytest.raises(Overloaded, match="none of its databases can sleep"):
            await database.prepare("INSERT INTO t VALUES (2)").run(timeout=sleeping.ROOM_WAIT_SECONDS + 1)
        writing = asyncio.create_task(insert(database, 3))
        await asyncio.sleep(1)
        scheduler.max_running_at_peak = 1
        system.run_in(host, scheduler._has_work.set)
        await writing
        assert await rows(database) == [1, 3]

    with_sleeping_shop(use)


@pytest.mark.slow
def test_sleepers_answer_reads_while_their_host_is_full_of_writes_to_upload():
    async def use(system, driver):
        hosts.GUESTS_PER_OPEN_GUEST, sleeping.MAX_READ_ONLY_GUESTS = 1, 2
        databases = [await prepared(driver, f"t{n}") for n in range(14)]
        await asyncio.sleep(20)
        system.bucket.error = Unreachable("bucket", "outage")

        async def write(database):
            try:
                await database.prepare("INSERT INTO t VALUES (1)").run(timeout=sleeping.ROOM_WAIT_SECONDS + 1)
            except Overloaded:
                return []
            return [1]

        written = [await write(one) for one in databases[:10]]
        assert not written[-1]
        began = system.loop.now
        assert [await rows(one) for one in databases] == [*written, [], [], [], []]
        assert system.loop.now - began < sleeping.ROOM_WAIT_SECONDS
        assert not await write(databases[-1])  # its read has resumed it
        system.bucket.error = None
        await asyncio.sleep(60)
        assert await write(databases[-1]) == await rows(databases[-1]) == [1]
        assert not system.crashes

    used(use, config=SMALL, cold=True, limits=LONG_TIMERS, regions=["enam", *["weur"] * 4])


@pytest.mark.slow
@pytest.mark.parametrize("holder", ["transaction", "read-only transaction", "live query", "replica"])
def test_primary_in_use_does_not_sleep(holder):
    async def use(system, driver, database):
        async def stays_awake():
            assert not await put_to_sleep(system, system.guests[SHOP][0], SHOP, 3.0)

        async def watch():
            async for _ in database.prepare("SELECT n FROM t").watch():
                pass

        async def read_from_a_replica():
            remote = await reader.connect("shop")
            while not (system.service("replica:shop:weur") and system.service("replica:shop:weur").position):
                await remote.with_session().prepare("SELECT 1").run()
                await asyncio.sleep(0.5)

        if holder == "replica":
            reader = system.driver("reader", "weur")
            await reader.start(read_from_a_replica())
            await asyncio.sleep(2)
            await stays_awake()
        elif holder == "live query":
            task = asyncio.create_task(watch())
            await asyncio.sleep(1)
            await stays_awake()
            task.cancel()
        else:
            async with database.transaction(read_only=holder != "transaction") as transaction:
                await transaction.execute("SELECT n FROM t")
                await stays_awake()
            await asleep(system)

    with_sleeping_shop(use)


@pytest.mark.slow
@pytest.mark.parametrize("event", ["crash", "move", "undelete", "drain", "recovery"])
def test_sleeper_survives(event):
    async def use(system, driver, database):
        database = await replace_primary(system, driver, database, event)
        await asyncio.sleep(10)
        await insert(database, 2)
        assert await rows(database) == [1, 2]

    with_sleeping_shop(use)


@pytest.mark.slow
def test_promotion_of_a_sleeper_takes_over_only_after_the_commit():
    async def use(system, driver, database):
        host, _ = system.guests[SHOP]
        promotion = asyncio.create_task(database.set_placement("dedicated"))
        await until(lambda: SHOP in system.actors)
        assert not await put_to_sleep(system, host, SHOP, 0.1)
        await promotion
        assert await rows(database) == [1]

    with_sleeping_shop(use)


@pytest.mark.slow
def test_closing_a_sleeper_leaves_the_lease_of_its_neighbours():
    async def use(system, driver):
        for name in ("shop", "stock"):
            await prepared(driver, name)
        (host, _), record = system.guests[SHOP], await asleep(system)
        assert system.guests["primary:stock"][0] is host
        leases = (await asleep(system, "stock")).log.host_leases
        supervisor = host.service.guest_supervisor
        system.run_in(host, supervisor._on_guest_ended, supervisor._assigned_guests[SHOP], None)
        await asyncio.sleep(5)
        assert core_of(system).epoch > record.log.position.epoch
        assert all(one.renewed_at > system.loop.now - 2 for one in leases)

    used(use, config=SMALL, cold=True, regions=["enam", *["weur"] * 4])


@pytest.mark.slow
def test_sleeper_hibernates_after_the_same_idle_time_without_resuming():
    async def use(system, driver, database):
        record = await asleep(system)
        await asyncio.sleep(10)
        info = await database.info()
        (status,) = info.actors
        assert not info.asleep
        assert (status.state, status.answering, status.problems) == ("open", 5, ())
        assert status.bookmark == status.cold == str(record.log.position)
        assert (status.work.writes, status.database_bytes) == (2, record.file.size_bytes)
        assert status.idle_seconds > 10
        host, _ = system.guests[SHOP]
        await asleep(system)
        assert (await host.service.status()).database_bytes >= record.file.size_bytes
        counts = count_work(system, record.config.database_id)
        await until(lambda: SHOP not in system.guests)
        assert 20 <= system.loop.now - record.idle_since < 23
        assert (await driver.entry("shop")).is_hibernating
        assert not {"archives", "read connections", "write connections"} & counts.keys()
        assert await rows(database) == [1]

    with_sleeping_shop(use, rest_seconds=20.0)


@pytest.mark.slow
def test_limits_that_change_during_sleep_apply_after_further_sleeps():
    async def use(system, driver, database):
        await database.set_limits(read_only=True)
        await asleep(system)
        with pytest.raises(Error, match="read-only"):
            await insert(database, 2)

    with_sleeping_shop(use)


@pytest.mark.slow
def test_sleeper_is_forked_restored_and_renamed():
    async def use(system, driver, database):
        before = (await database.span()).newest
        await insert(database, 2)
        await asleep(system)
        assert await rows(await database.fork("copy")) == [1, 2]
        await asleep(system)
        await database.restore(before)
        await asleep(system)
        await driver.peers.registry.perform(RenameDatabase("store", database="shop"))
        assert await rows(await driver.connect("store")) == [1]

    with_sleeping_shop(use)


@pytest.mark.slow
def test_idle_primary_sleeps_although_its_host_has_room():
    async def use(system, driver, database):
        for number in (2, 3, 4):
            await insert(database, number)
            await asyncio.sleep(0.9 * sleeping.SLEEP_AFTER_SECONDS)
            assert not is_asleep(system)
        await until(lambda: is_asleep(system), sleeping.SLEEP_AFTER_SECONDS / 2, pause=0.25)
        system.service(SHOP)  # as for a timer
        assert not is_asleep(system)
        await until(lambda: is_asleep(system), sleeping.SLEEP_AFTER_SECONDS, pause=0.25)
        assert await rows(database) == [1, 2, 3, 4]

    with_sleeping_shop(use)


@pytest.mark.slow
def test_rarely_used_primary_sleeps_again_at_once():
    async def use(system, driver, database):
        for pauses, is_asleep_afterwards in (
            ([sleeping.SLEEP_AFTER_SECONDS], True),
            ([sleeping.SLEEP_AFTER_SECONDS / 2], False),
            ([sleeping.SLEEP_AFTER_SECONDS, 0.75 * sleeping.SHORT_STAY_SECONDS], False),
        ):
            await asleep(system)
            for seconds in pauses:
                await asyncio.sleep(seconds)
                await insert(database, int(system.loop.now))
            await asyncio.sleep(2 * sleeping.SHORT_STAY_SECONDS)
            assert is_asleep(system) == is_asleep_afterwards

    with_sleeping_shop(use)


@pytest.mark.slow
def test_sleeper_resumes_after_a_write_only_to_drop_returned_rows():
    async def use(system, driver, database):
        assert (await asleep(system)).old_data_due is None
        await database.prepare("INSERT INTO t VALUES (2) RETURNING ?").bind("the-secret").run()
        await asleep(system)
        await rows(database)  # a read does not load the stored results
        folder = Path((await asleep(system)).folder).parent
        assert b"the-secret" in (folder / "keys").read_bytes()
        await asyncio.sleep(result_expiry.OLD_DATA_SECONDS + 5)
        assert b"the-secret" not in (folder / "keys").read_bytes()
        assert (await asleep(system)).old_data_due is None

    with mock.patch.object(result_expiry, "OLD_DATA_SECONDS", 20.0):
        with_sleeping_shop(use)


@pytest.mark.slow
def test_only_new_limits_resume_a_sleeper():
    async def use(system, driver, database):
        await database.set_limits(read_only=True)
        record = await asleep(system)
        system.kill("registry")
        await asyncio.sleep(20)
        assert system.service("registry")._reconciler.find_primary("shop").limits_version == 1
        assert system.guests[SHOP][0].service.guest_supervisor.sleep.sleepers[SHOP] is record
        with pytest.raises(Error, match="read-only"):
            await insert(database, 2)

    with_sleeping_shop(use)


@pytest.mark.slow
def test_backup_and_final_upload_open_nothing():
    async def use(system, driver, database):
        record, registry_id = await asleep(system), system.service("registry")._catalogue_id
        counts = count_work(system, record.config.database_id)
        found = await positions.read_positions(driver.peers.call_top_level_actor, registry_id, "")
        assert found[record.config.database_id].bookmark == record.log.position
        await asleep(system)
        report = await upload_awake_databases(
            driver.peers.call_top_level_actor, registry_id, [], closing=True
        )
        assert report.outcome is UploadOutcome.COMPLETE
        assert not counts.keys() - {"fsyncs"}
        with pytest.raises(Error):
            await database.prepare("INSERT INTO t VALUES (2)").run(timeout=3.0)
        assert is_asleep(system)

    with_sleeping_shop(use)


@pytest.mark.slow
def test_quiesced_sleeper_that_is_not_closed_takes_over_again():
    async def use(system, driver, database):
        record, (host, _) = await asleep(system), system.guests[SHOP]
        await driver.peers.call(
            host.name, "call_guest", SHOP, "quiesce", record.config.database_id, 0.0, False
        )
        await asyncio.sleep(limits.RESTART_AFTER_QUIESCE_SECONDS + 3)
        assert "did not finish" in system.crashes.pop()
        assert await rows(database) == [1]
        assert core_of(system).epoch > record.log.position.epoch

    with_sleeping_shop(use)


@pytest.mark.slow
def test_drain_of_a_host_covers_its_sleepers():
    async def use(system, driver, database):
        host, _ = system.guests[SHOP]
        assert await driver.peers.call(host.name, "drain", 1.0, False, 20.0) == []
        with pytest.raises(Error):
            await database.prepare("INSERT INTO t VALUES (2)").run(timeout=3.0)
        await driver.peers.call(host.name, "resume")
        assert await rows(database) == [1]

    with_sleeping_shop(use)


def test_follower_that_a_resumed_primary_has_replaced_can_join_again():
    async def use(system, driver, database):
        members = [one.follower for one in (await asleep(system)).log.members.current]
        spare = next(site.follower for site in system.sites if site.follower not in members)
        for leaving, joining in (members[0], spare), (spare, members[0]):
            assert await driver.peers.call(SHOP, "replace_follower", leaving, joining, seconds=10) == joining
        assert await rows(database) == [1]

    with_sleeping_shop(use)


@pytest.mark.slow
def test_audit_repairs_a_sleeper():
    async def use(system, driver, database):
        record = await asleep(system)
        lost = record.log.members.current[0]
        give_up(system, lost.follower, record.config.database_id)
        async with asyncio.timeout(60):
            while lost in (await driver.entry("shop")).members.all_members:
                await asyncio.sleep(1)
        assert (await asleep(system)).log.position.epoch == record.log.position.epoch

    with_sleeping_shop(use)


@pytest.mark.slow
def test_silent_follower_does_not_prevent_sleep_and_catches_up_when_it_returns():
    async def use(system, driver, database):
        record, (host, _) = await asleep(system), system.guests[SHOP]
        away = next(
            one.follower
            for one in record.log.members.current
            if system.actors[one.follower].node not in (host.node, system.actors["registry"].node)
        )
        node = system.actors[away].node.name
        system.power_off(node)
        await asyncio.sleep(5)
        assert (await database.info()).actors[0].answering == 4
        await insert(database, 2)
        record = await asleep(system)
        assert record.log.lagging_followers == (away,)
        system.power_on(node)
        await asyncio.sleep(15)
        held = await system.told(driver.peers, away, m.LogStatusRequest(record.config.database_id))
        assert held.last_entry_position == record.log.position

    with_sleeping_shop(use, cold=False, limits={"FOLLOWER_GONE_SECONDS": 600.0})


@pytest.mark.slow
def test_sleepers_keep_their_lease_while_no_guest_runs():
    async def use(system, driver, database):
        await asyncio.sleep(25)
        assert all(one.renewed_at > system.loop.now - 2 for one in (await asleep(system)).log.host_leases)

    with_sleeping_shop(use)


@pytest.mark.slow
def test_sleeper_whose_files_were_removed_is_rebuilt():
    async def use(system, driver, database):
        host, _ = system.guests[SHOP]
        folder = host.service.data_subdirectory((await asleep(system)).config.directory)
        system.run_in(host, remove_unused_directories, folder.parent.parent, 0.0)
        assert not folder.exists()
        assert await rows(database) == [1]

    with_sleeping_shop(use)


@pytest.mark.slow
def test_nearly_full_disk_loses_the_files_of_its_oldest_sleepers():
    async def use(system, driver):
        databases = {name: await prepared(driver, name) for name in ("shop", "stock", "busy")}
        await insert(databases["shop"], 1)
        folders = [Path((await asleep(system, name)).folder) for name in ("shop", "stock")]
        folders.append(system.service("primary:busy")._generation.folder_path)
        follower.is_nearly_full = lambda *_: folders[0].exists()
        await asyncio.sleep(35)
        assert all(one.exists() for one in folders)
        follower._MIN_UNUSED_SECONDS_ON_FILLING_DISK = 10.0
        await asyncio.sleep(35)
        assert [one.exists() for one in folders] == [False, True, True]
        assert await rows(databases["shop"]) == [1]

    used(use, config=SHARED, cold=True, limits=LONG_TIMERS, regions=["enam", *["weur"] * 4])


@pytest.mark.slow
def test_sleeper_runs_its_restore_check():
    async def use(system, driver, database):
        await asyncio.sleep(60)
        assert (await asleep(system)).restore_check.verified_at is not None

    with_sleeping_shop(use, limits={})


@pytest.mark.parametrize(
    "damage", [lambda path: path.write_bytes(b""), Path.unlink], ids=["emptied", "removed"]
)
def test_sleeper_with_a_damaged_file_is_opened_anew(damage):
    async def use(system, _, database):
        path = Path((await asleep(system)).folder, "database")
        damage(path)
        assert await rows(database) == [1]

    with_sleeping_shop(use)


def test_burst_of_new_tenants_waits_for_the_next_host():
    async def use(system, driver):
        await prepared(driver, "first")
        await asyncio.gather(*(prepared(driver, f"tenant-{number}") for number in range(11)))
        counts = Counter(host for name, (host, _) in system.guests.items() if name.startswith("primary:"))
        assert len(counts) == 2
        assert max(counts.values()) <= 8

    used(use, config=Config(placement="shared", host_capacity=8), cold=True)
