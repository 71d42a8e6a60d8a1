"""The forks of a template share one copy of it for good, and the rows that it has deleted still expire."""

import asyncio
import os
from random import Random

import pytest
from tests.simulation.system.checker import CheckFailed, checker
from tests.simulation.system.helpers import until, used
from tests.simulation.system.retention import (
    BOUND_DAYS,
    DAY,
    LIMITS,
    RETENTION_DAYS,
    SECRET,
    ShortRetention,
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
from tests.simulation.system.store import Bucket
from tests.simulation.system.system import REGISTRY_ID, SYSTEM
from tests.support import marker_search

from raylite.actors.backup.expiry import delete_expired_backup_history
from raylite.actors.backup.verification import verify_backup
from raylite.actors.cold import copying, encryption, keys, marker, names, snapshot
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.listing import list_database_ids
from raylite.actors.primary import archive_maintenance, scrubbing, templates
from raylite.protocol.config import Config
from raylite.protocol.errors import StorageFull
from raylite.protocol.operations import DeleteDatabase, EraseDatabase, UndeleteDatabase
from raylite.runtime.platform import machine
from raylite.runtime.ports.registry import WaitUntilReady

TEMPLATE_BYTES = 600_000


async def create_template(driver):
    """Return a database that has deleted the secret, and the bookmark of a state that has it."""
    template = await create(driver, "template")
    await template.exec("CREATE TABLE filler (x)")
    await template.execute("INSERT INTO filler VALUES (?)", [Random(1).randbytes(TEMPLATE_BYTES)])
    before = await add_secret(template)
    await delete_secret(template)
    return template, before


async def fork_twice(driver, parent, name):
    """Return the second fork of a state. The first one is erased, because it has the parent's deleted rows."""
    await parent.fork(f"{name}-first")
    second = await parent.fork(name)
    assert (
        await driver.peers.registry.perform(EraseDatabase(database=f"{name}-first"), seconds=60)
    ).is_complete
    return second


def own_bytes(system, database):
    objects = system.bucket.objects
    folder = names.archive_folder(database._executor.database_id)
    return sum(len(objects[one][0]) for one in objects.names(folder, ""))


def check_small(system, *forks, most_bytes=TEMPLATE_BYTES // 50):
    with checker("sharing"):
        assert max(own_bytes(system, one) for one in forks) < most_bytes


async def check_intact(*databases):
    for one in databases:
        assert await values(one) == ["kept"]
        assert not (await one.verify()).problems


async def age_unwritten_forks(system, driver):
    allow_hibernation(system)
    template, _ = await create_template(driver)
    forks = [await template.fork(f"t{number}") for number in range(3)]
    for one in (template, *forks[:2]):
        await hibernate(driver, one.name)
    for _ in range(BOUND_DAYS):
        await pass_days(system, 1)
        check_small(system, *forks[1:])
    check_gone(system.bucket)
    assert epoch_of(system, forks[1]) == 1, "the fork is never woken"
    await check_intact(template, *forks)


def test_unwritten_forks_stay_small_and_deleted_rows_expire():
    aged(age_unwritten_forks)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "replacement", "check"),
    [
        (templates, "_needs_snapshot", lambda *_, **__: False, "sharing"),
        (scrubbing, "zero_unused_bytes", lambda *_: {}, "expiry"),
    ],
    ids=["snapshot", "scrub"],
)
def test_unwritten_forks_need_each_mechanism(monkeypatch, owner, name, replacement, check):
    monkeypatch.setattr(owner, name, replacement)
    with pytest.raises(CheckFailed, match=check):
        aged(age_unwritten_forks)


async def age_written_fork(system, driver):
    template, _ = await create_template(driver)
    await pass_days(system, 2)  # the ordinary scrub writes large chunks
    await template.execute("INSERT INTO t VALUES ('a-live-secret')")
    await pass_days(system, 3)
    fork = await fork_twice(driver, template, "tenant")
    for one in (template, fork):
        await delete_secret(one)
    await pass_days(system, BOUND_DAYS)
    check_gone(system.bucket, "a-live-secret")
    check_small(system, fork, most_bytes=TEMPLATE_BYTES // 4)
    await check_intact(template, fork)


@pytest.mark.slow
def test_written_fork_stores_only_the_changed_chunks_and_loses_the_rows_that_it_deletes():
    aged(age_written_fork)


@pytest.mark.slow
def test_written_fork_is_a_copy_without_small_chunks(monkeypatch):
    monkeypatch.setattr(snapshot, "_MIN_PAGES_PER_TEMPLATE_CHUNK", snapshot.PAGES_PER_SNAPSHOT_CHUNK)
    with pytest.raises(CheckFailed, match="sharing"):
        aged(age_written_fork)


@pytest.mark.slow
def test_shared_fork_has_no_deleted_row_on_its_node():
    async def use(system, driver):
        template, _ = await create_template(driver)
        first, second = await template.fork("first"), await template.fork("second")
        await check_intact(first, second)
        found = " ".join(map(str, marker_search.files_with(SECRET, system.directory)))
        assert first._executor.database_id in found
        assert second._executor.database_id not in found

    aged(use)


@pytest.mark.slow
def test_concurrent_forks_and_forks_after_a_hibernation_share_the_snapshot():
    async def use(system, driver):
        allow_hibernation(system)
        template, _ = await create_template(driver)
        forks = await asyncio.gather(*(template.fork(f"t{number}") for number in range(8)))
        await template.exec("CREATE TABLE migrated (x)")
        for number in range(8, 11):
            await hibernate(driver, "template")
            forks.append(await template.fork(f"t{number}"))
        await pass_days(system, 3)
        copies = [own_bytes(system, one) > TEMPLATE_BYTES // 50 for one in forks]
        assert (sum(copies[:8]), copies[8:]) == (1, [True, False, False])

    aged(use)


@pytest.mark.slow
def test_database_that_is_written_between_its_forks_is_not_scrubbed():
    async def use(system, driver):
        database = await create(driver, "shop")
        for number in range(3):
            await database.execute("INSERT INTO t VALUES (?)", [number])
            await database.fork(f"branch{number}")
        assert (
            len(system.bucket.objects.names(names.snapshot_folder(database._executor.database_id), "")) == 1
        )

    aged(use)


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["full disk", "hang", "write"])
def test_fork_without_a_clean_snapshot_scrubs_itself(obstacle):
    async def use(system, driver):
        template, _ = await create_template(driver)
        await template.fork("first")
        maintenance, released = archive_maintenance.ArchiveMaintenance, asyncio.Event()
        scrub_and_snapshot = maintenance._scrub_and_snapshot

        async def obstructed(self, archive, scrub, *, is_for_forks):
            async def scrub_and_write():
                done = await scrub()
                await driver.start(add_secret(template))
                await driver.start(delete_secret(template))
                return done

            maintenance._scrub_and_snapshot = scrub_and_snapshot
            assert is_for_forks
            if obstacle == "full disk":
                raise StorageFull("the disk", "no space is left")
            if obstacle == "hang":
                await released.wait()
            await scrub_and_snapshot(self, archive, scrub_and_write, is_for_forks=True)

        maintenance._scrub_and_snapshot = obstructed
        fork = await template.fork("second")
        released.set()
        await pass_days(system, BOUND_DAYS)
        check_gone(system.bucket)
        assert own_bytes(system, fork) > TEMPLATE_BYTES
        await check_intact(template, fork)

    aged(use)


@pytest.mark.slow
def test_forks_of_forks_and_of_past_states_and_undeleted_databases():
    async def use(system, driver):
        template, before = await create_template(driver)
        unscrubbed = (await template.span()).newest
        tenant = await fork_twice(driver, template, "tenant")
        scrubbed = (await template.span()).newest
        await add_secret(template)
        await delete_secret(template)
        past = await template.fork("past", unscrubbed)
        with_secret = await template.fork("with-secret", before)
        assert len(await values(with_secret)) == 3
        await delete_secret(with_secret)
        shared = [
            await tenant.fork("grandchild"),
            await template.fork("scrubbed-past", scrubbed),
            await fork_twice(driver, past, "of-past"),
        ]
        for name in ("tenant", "template"):
            await driver.peers.registry.perform(DeleteDatabase(database=name), seconds=60)
            await driver.peers.registry.perform(UndeleteDatabase(database=name), seconds=60)
        shared.append(await driver.connect("tenant"))
        await pass_days(system, BOUND_DAYS + 1)
        check_gone(system.bucket)
        check_small(system, *shared)
        await check_intact(past, with_secret, await driver.connect("template"), *shared)

    aged(use)


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["delete", "erase"])
def test_removed_template_leaves_only_the_rows_of_its_forks(operation):
    async def use(system, driver):
        template, _ = await create_template(driver)
        fork = await fork_twice(driver, template, "tenant")
        await add_secret(template)
        kind = EraseDatabase if operation == "erase" else DeleteDatabase
        report = await driver.peers.registry.perform(kind(database="template"))
        if operation == "erase":
            assert (report.is_complete, report.forks) == (True, ("tenant",))
            check_gone(system.bucket)
        await pass_days(system, BOUND_DAYS)
        check_gone(system.bucket)
        check_small(system, fork)
        await check_intact(fork)
        await driver.peers.registry.perform(EraseDatabase(database="tenant"), seconds=60)
        await pass_days(system, 2)
        assert not objects_with(system.bucket, "kept")

    aged(use)


class Encrypted(ShortRetention):
    async def start(self):
        os.environ[keys.KEY_VARIABLE] = "5a" * 32  # each simulation has its own process
        keys.accept_newest_operator_key(self.bucket)
        marker.claim_store(self.bucket, marker.OwnerMarker(SYSTEM, REGISTRY_ID, is_encrypted=True))
        await self._start_actors()


@pytest.mark.slow
def test_encrypted_fork_and_its_backup_outlive_the_template():
    async def use(system, driver):
        def clock():
            return machine.wall_seconds() + system.nodes["node-0"].wall_us / 1e6  # the client is on no node

        def back_up(existing):
            keys.copy_keys(system.bucket, backup)
            ids = list_database_ids(system.bucket)
            copying.copy_archives(system.bucket, backup, ids, lambda *_: None, copying.select_new)
            ends = {
                one: Archive(unlocked, one).read_state().newest_restore_point.bookmark for one in existing
            }
            assert not delete_expired_backup_history(
                system.bucket, unlocked, ends, RETENTION_DAYS * DAY, clock
            )
            return ends

        def find_secret():
            stores = encryption.EncryptedStore(system.bucket), unlocked
            return [bool(marker_search.objects_with(SECRET, one)) for one in stores]

        await until(lambda: system.service("registry"))
        await driver.peers.registry.perform(WaitUntilReady())
        backup = Bucket(system.loop, clock)
        unlocked = encryption.EncryptedStore(backup)
        template, _ = await create_template(driver)
        fork = await fork_twice(driver, template, "tenant")
        fork_id = fork._executor.database_id
        await asyncio.to_thread(back_up, [REGISTRY_ID, fork_id, template._executor.database_id])
        assert await asyncio.to_thread(find_secret) == [True, True]
        await driver.peers.registry.perform(EraseDatabase(database="template"), seconds=60)
        for _ in range(BOUND_DAYS):
            await pass_days(system, 1)
            ends = await asyncio.to_thread(back_up, [REGISTRY_ID, fork_id])
        assert await asyncio.to_thread(find_secret) == [False, False]
        archive = Archive(encryption.EncryptedStore(backup), fork_id)
        assert not (await asyncio.to_thread(verify_backup, archive, ends[fork_id], system.directory)).problem
        check_small(system, fork)
        await check_intact(fork)

    used(use, seed=1, kind=Encrypted, limits=LIMITS, config=Config(placement="shared"))
