"""Disks that were restored from a snapshot, or cloned, in a whole simulated system."""

import asyncio
import shutil

import pytest
from tests.simulation.system.disk_snapshots import PRIMARY, simulate
from tests.simulation.system.helpers import core_of, give_up, insert, insert_many, rows, until

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.retention import RetentionPass
from raylite.actors.core.entry_writer import LogEntryWriter
from raylite.actors.registry.lifecycle import removal
from raylite.actors.registry.repair import reconciler
from raylite.protocol import limits
from raylite.protocol.errors import Error, NotPrimary, Unreachable
from raylite.protocol.operations import SetPlacement
from raylite.protocol.system import REGISTRY_ACTOR_NAME
from raylite.runtime.ports.registry import RecoverDatabase, StartDrain

pytestmark = pytest.mark.slow


def test_takeover_after_a_restart_waits_for_late_followers():
    async def case(shop):
        late = await shop.restore_one_disk()
        await asyncio.sleep(limits.RESTART_WAIT_SECONDS / 2)
        shop.start(late)
        assert await rows(shop.db) == list(range(1, 12))

    simulate(case)


def test_takeover_that_gives_up_on_one_follower_still_uses_a_slow_one():
    async def case(shop):
        slow, _ = await shop.restore_one_disk()
        shop.system.disks[shop.nodes[slow]].sync_seconds = 0.1
        shop.start([slow])
        assert await rows(shop.db) == list(range(1, 12))

    simulate(case)


def test_ordinary_failover_does_not_wait_for_absent_followers():
    async def case(shop):
        shop.restart({})
        await insert(shop.db, 2)
        await asyncio.sleep(1)
        epoch = core_of(shop.system).epoch
        shop.stop(shop.members[:2])
        shop.system.kill(PRIMARY)
        await insert(shop.db, 3)
        assert core_of(shop.system).epoch == epoch + 1

    simulate(case)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("evidence", ["cold storage", "copy"])
def test_database_stays_closed_while_a_committed_entry_is_missing(evidence):
    async def case(shop):
        late = await shop.restore_one_disk(evidence=evidence)
        await asyncio.sleep(limits.RESTART_WAIT_SECONDS + 5)
        assert "stays closed to prevent data loss" in await shop.problems()
        shop.start(late[:1])
        assert await rows(shop.db) == list(range(1, 12))

    simulate(case)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("cause", ["demotion", "drain", "reports", "full disk"])
def test_closed_database_is_not_moved_away_from_the_only_evidence(cause):
    async def case(shop):
        late = await shop.restore_one_disk(evidence="copy")
        node = shop.system.actors[PRIMARY].node.name
        for copies in shop.system.directory.glob(f"*/databases/{shop.id}"):
            if copies.parent.parent.name != node:
                shutil.rmtree(copies)
        for name in [one for one in shop.system.actors if one.startswith("replica:")]:
            shop.system.end(name)
        await asyncio.sleep(limits.RESTART_WAIT_SECONDS + 5)
        if cause == "demotion":
            hosts = shop.system.service(REGISTRY_ACTOR_NAME)._host_pool
            elsewhere = next(one for one in hosts.host_names if hosts[one].node != node)
            hosts.choose_host = lambda *_: asyncio.sleep(0, elsewhere)
            await shop.driver.peers.registry.perform(SetPlacement("shared", database="shop"))
        elif cause == "drain":
            await shop.driver.peers.registry.perform(StartDrain(node))
        elif cause == "full disk":
            shop.system.service(
                next(one for one in shop.nodes if shop.nodes[one] == node)
            )._has_disk_space = bool
        for _ in range(3):  # each attempt reports the primary as missing for 30 s
            with pytest.raises(Error):
                await rows(shop.db)
        assert "stays closed to prevent data loss" in await shop.problems()
        shop.start(late[:1])
        assert await rows(shop.db) == list(range(1, 12))

    simulate(case)


def test_operator_can_open_a_database_without_a_committed_entry():
    async def case(shop):
        await shop.restore_one_disk(evidence="cold storage")
        await asyncio.sleep(limits.RESTART_WAIT_SECONDS + 5)
        done = await shop.resolve()
        assert "accepted the loss" in done
        assert "did not change cold storage" in done
        assert await rows(shop.db) == [1]
        await shop.resolve(take=True)
        assert not (await shop.db.verify()).problems

    simulate(case)


def test_spreading_keeps_a_follower_that_has_the_only_copy_of_lost_writes():
    async def case(shop):
        late = await shop.restore_one_disk()
        await insert_many(shop.db, range(100, 115))
        shop.start(late)
        await asyncio.sleep(3)
        status = await shop.driver.peers.call(PRIMARY, "status")
        assert sorted(status.conflicting_followers) == sorted(late)

        shop.system.start_follower("node-0", "follower:9")
        spreader = shop.system.service(REGISTRY_ACTOR_NAME)._follower_reconciler
        work = reconciler._Pass(await spreader._current_goal())
        await spreader._reconcile_database(await shop.driver.entry("shop"), [(late[0], "follower:9")], work)
        assert late[0] in [one.follower for one in core_of(shop.system).members.all_members]
        assert "the log conflicts" in work.problem

        await shop.resolve()
        await asyncio.sleep(12)
        assert not (await shop.driver.peers.call(PRIMARY, "status")).conflicting_followers

    simulate(case)


# The lost history has the epoch that the new one would reach without a gap, or a far higher one.
@pytest.mark.release(except_first=True)
@pytest.mark.parametrize(("writes", "skipped_epochs"), [(15, 3), (1, 5000)])
def test_lost_writes_are_reported_and_kept_until_the_operator_saves_them(writes, skipped_epochs):
    async def case(shop):
        late = await shop.restore_one_disk(skipped_epochs=skipped_epochs)
        await insert_many(shop.db, range(100, 100 + writes))
        shop.start(late)
        await asyncio.sleep(3)
        assert "data loss" in await shop.problems()
        logs = [await shop.log_of(one) for one in late]
        limits.FOLLOWER_GONE_SECONDS = 5.0
        shop.system.kill(PRIMARY)
        await asyncio.sleep(15)
        shop.stop(late)
        await asyncio.sleep(8)  # time to replace silent followers
        shop.start(late)
        await asyncio.sleep(limits.LOG_COMPACTION_DELAY_SECONDS + 2)
        assert (await shop.problems()).count("data loss") == 2
        assert await shop.driver.peers.call(PRIMARY, "quiesce", shop.id, 1.0, True) is None
        assert [await shop.log_of(one) for one in late] == logs

        limits.FOLLOWER_GONE_SECONDS = 600.0
        await shop.resolve()
        assert shop.saved_rows() == list(range(1, 12))
        await asyncio.sleep(12)
        assert not await shop.problems()
        assert await rows(shop.db) == [1, *range(100, 100 + writes)]

    simulate(case)


def test_primary_without_a_lease_resolves_nothing():
    async def case(shop):
        shop.stop(shop.members[:3])
        await asyncio.sleep(shop.system.settings.config.lease_seconds)
        with pytest.raises(NotPrimary):
            await shop.driver.peers.call(PRIMARY, "resolve_follower_conflicts", (), seconds=60)

    simulate(case)


def test_replaced_follower_keeps_and_reports_lost_writes():
    async def case(shop):
        former, _ = await shop.restore_one_disk()
        await insert(shop.db, 100)
        await shop.driver.peers.call(PRIMARY, "replace_follower", former, seconds=60)
        await shop.db.span()
        shop.start([former])
        await asyncio.sleep(2 * limits.IDLE_LOG_MEMBERSHIP_CHECK_SECONDS)
        assert "data loss" in await shop.problems(former)
        # The simulated survey finds only running followers, so the registry learns of this one at its next survey.
        await asyncio.sleep(limits.EXTRA_FOLLOWER_START_DELAY_SECONDS)
        await shop.resolve()
        assert shop.saved_rows() == list(range(1, 12))
        assert not await shop.problems(former)

    simulate(case)


def test_follower_with_writes_that_a_recovery_gave_up_can_rejoin():
    async def case(shop):
        *damaged, gone = shop.members
        shop.system.bucket.error = Unreachable("the bucket", "it is down")
        await insert(shop.db, 2)
        await asyncio.sleep(1)
        for one in damaged:
            give_up(shop.system, one, shop.id)
        shop.stop([gone])
        shop.system.bucket.error = None
        await shop.driver.peers.registry.perform(RecoverDatabase("shop", [gone]), seconds=60)
        assert await rows(shop.db) == [1]
        shop.start([gone])
        await asyncio.sleep(3 * limits.LOG_COMPACTION_DELAY_SECONDS)
        assert await shop.driver.peers.call(PRIMARY, "replace_follower", damaged[0], seconds=60) == gone

    simulate(case, LOG_COMPACTION_DELAY_SECONDS=3.0, IDLE_LOG_MEMBERSHIP_CHECK_SECONDS=600.0)


def test_clone_leaves_the_cold_storage_of_the_original_alone():
    async def case(shop):
        clone = shop.snapshot(shop.nodes)
        shop.restart({})
        await insert(shop.db, 2)
        await shop.db.span()
        await shop.driver.peers.call(REGISTRY_ACTOR_NAME, "flush_to_cold_storage")
        original, objects = shop.snapshot(shop.nodes), shop.objects()

        sweep, swept = RetentionPass.delete_expired_history, []
        RetentionPass.delete_expired_history = lambda self: swept.append(self) or sweep(self)
        removal.advance_lagging_retention_clock = lambda store, now: now
        for disks in (clone, {}):  # at its second start, the clone has the same epochs and a longer log
            shop.restart(disks)
            await insert_many(shop.db, range(100, 103))
            await until(lambda: shop.system.actors[PRIMARY].service.archive_manager._uploader)
            shop.system.actors[
                PRIMARY
            ].service.archive_manager._uploader.source_log_gap_event.set()  # asks for a snapshot
            await asyncio.sleep(12)
            assert "is not in this database's history" in await shop.problems()
            assert "conflicting history of the catalogue" in await shop.problems(REGISTRY_ACTOR_NAME)
        assert shop.objects() == objects
        assert not swept

        shop.restart(original)
        assert await rows(shop.db) == [1, 2]
        assert not (await shop.db.verify()).problems
        assert not await shop.problems()

    simulate(case, COLD_RETENTION_CHECK_SECONDS=5.0, COLD_SNAPSHOT_CHECK_SECONDS=2.0)


def test_original_keeps_serving_and_takes_cold_storage_back_if_the_clone_uploaded_first():
    async def case(shop):
        await asyncio.sleep(2 * limits.LOG_COMPACTION_DELAY_SECONDS)  # copies now need cold storage
        original = shop.snapshot(shop.nodes)
        for number in (100, 101, 102):
            shop.restart({})
            await insert(shop.db, number)
        await shop.db.span()
        await shop.driver.peers.call(REGISTRY_ACTOR_NAME, "flush_to_cold_storage")
        objects = shop.objects()

        shop.restart(original)
        await insert(shop.db, 2)
        await asyncio.sleep(5)
        assert await shop.replica_rows() == [1, 2]
        assert "is not in this database's history" in await shop.problems()
        assert not shop.system.crashes

        for name in ("_registry", "shop"):
            assert "resumed uploads to cold storage" in await shop.resolve(name, take=True)
        await insert(shop.db, 3)
        assert not (await shop.db.verify()).problems
        assert not await shop.problems()
        assert shop.objects() > objects

    simulate(case, LOG_COMPACTION_DELAY_SECONDS=3.0)


@pytest.mark.parametrize("after_a_gap", [False, True])
def test_running_primary_notices_a_foreign_segment_before_a_flush(after_a_gap):
    async def case(shop):
        end = core_of(shop.system).commit_position
        if after_a_gap:
            end = (
                LogEntryWriter(end.epoch + 1, end, 0, shop.system.machine.wall_us)
                .create_empty_entry()
                .position
            )
        entry = LogEntryWriter(end.epoch + 1, end, 0, shop.system.machine.wall_us).create_empty_entry()
        Archive(shop.system.bucket, shop.id).upload_segment(end, [entry.encoded_bytes_or_wal_chunk])
        await insert(shop.db, 2)
        with pytest.raises(Unreachable, match="is not in this database's history"):
            await shop.driver.peers.call(PRIMARY, "flush_to_cold_storage")

    simulate(case)


def test_replica_drops_foreign_entries_that_it_loaded_without_a_primary():
    async def case(shop):
        original = shop.snapshot(shop.nodes)
        for number in (100, 101):
            shop.restart({})
            await insert(shop.db, number)
        await shop.db.span()
        shop.restart(original, without=shop.nodes)
        await asyncio.sleep(limits.ARCHIVED_LOG_VALIDATION_WAIT_SECONDS + 3)
        shop.start(shop.nodes)
        await asyncio.sleep(15)
        assert await shop.replica_rows() == [1]

    simulate(case)
