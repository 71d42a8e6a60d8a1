"""The invariants of a sleeping primary, each with a mutant. The tests assign the guests, without the registry."""

import asyncio
from pathlib import Path

import msgspec
import pytest
from tests.simulation.system.assigned_hosts import HOST, OTHER, hosted
from tests.simulation.system.checker import CheckFailed, checker
from tests.simulation.system.sleep import put_to_sleep

from raylite.actors.cold import names
from raylite.actors.cold.uploader import Uploader
from raylite.actors.core.on_demand import OnDemandHeartbeatLeader
from raylite.actors.host.host import Host
from raylite.actors.host.sleeping import Sleepers
from raylite.actors.primary import primary as primary_module
from raylite.actors.primary.archiving import ArchiveManager
from raylite.actors.primary.follower_link import FollowerLink
from raylite.actors.primary.primary import Primary
from raylite.actors.primary.sleep import SleepRecord
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.writer.file import PrimaryDatabaseFile
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Unreachable
from raylite.protocol.hosting import HostActorAssignments
from raylite.protocol.query import Answer, Failure, Mode, Query, Statement, error_from_failure
from raylite.runtime.platform.machine import boottime
from raylite.runtime.stream.codec import decode_wire_message, encode_wire_message

SHOP, FAR = "primary:shop", "unlisted:2"


def sleeps(world, seconds=15.0):
    return put_to_sleep(world.system, world.system.actors[HOST], SHOP, seconds)


def add_host_on_another_node(world):
    system = world.system
    system.begin(
        FAR,
        lambda node, surroundings: Host(FAR, "enam", system.settings_on(node), surroundings, 1 << 20),
        system.nodes["node-1"],
    )


async def numbers(world, host=HOST):
    """Return the rows, or None if the host does not serve them."""
    query = Query(
        world.configs["shop"].database_id,
        Mode.RUN,
        (Statement("SELECT n FROM t"),),
        "",
        9.0,
        expect_read=True,
    )
    answer = await send(world, query, host)
    return [row[0] for row in answer.results[0].rows] if isinstance(answer, Answer) else None


async def send(world, query, host=HOST):
    reply = await world.call(host, "call_guest", SHOP, "ask", encode_wire_message(query))
    return decode_wire_message(reply) if isinstance(reply, bytes) else None


# 1. Only a clean primary sleeps.


async def write_during_an_outage(world):
    assert await sleeps(world)
    bucket, folder = world.system.bucket, names.archive_folder(world.configs["shop"].database_id)
    before = bucket.objects.names(folder, "")
    bucket.error = Unreachable("the bucket", "a simulated outage")
    await world.rows("shop", "INSERT INTO t VALUES (1)")
    await sleeps(world, 3.0)
    bucket.error = None
    await world.call(HOST, "call_guest", SHOP, "flush_to_cold_storage")
    with checker("a sleeper is uploaded"):
        assert bucket.objects.names(folder, "") != before


def sleep_without_an_upload(patch):
    def progress(self):
        found = real(self) or last[0]
        last[:] = [found]
        return found

    real, upload, last = Uploader.progress, ArchiveManager.upload_for_sleep, [None]
    patch.setattr(Uploader, "progress", progress)
    patch.setattr(
        ArchiveManager, "upload_for_sleep", lambda self: upload(self) if not last[0] else asyncio.sleep(0)
    )


async def write_without_a_quorum(world):
    assert await sleeps(world)
    send_append = FollowerLink.send_append
    FollowerLink.send_append = lambda *_, **__: None
    assert isinstance(await world.ask("shop", "INSERT INTO t VALUES (1)"), Failure)
    await sleeps(world, 3.0)
    seen = await numbers(world)
    await world.close("shop")
    FollowerLink.send_append = send_append
    await world.open("shop", OTHER)
    with checker("a read shows only committed rows"):
        assert seen in (None, await numbers(world, OTHER))


def sleep_with_an_uncommitted_entry(patch):
    def prepare(self):
        file = self._file
        return self._dispatcher.writer.run_maintenance(lambda: file.empty_wal(file.newest_entry_position))

    patch.setattr(Primary, "_is_clean", lambda self: self._workers.is_idle and self._file.is_checkpointed)
    patch.setattr(Primary, "prepare_for_sleep", prepare)


# 2. A record is used once.


async def write_after_each_sleep(world):
    sequences = set()
    for number in range(3):
        assert await sleeps(world)
        with checker("each write has a position of its own"):
            written = await world.rows("shop", f"INSERT INTO t VALUES ({number})")
            sequences.add(Bookmark.parse(written.bookmark).sequence)
            assert len(sequences) == number + 1
    await world.close("shop")
    add_host_on_another_node(world)
    await world.open("shop", FAR)
    assert await numbers(world, FAR) == [0, 1, 2]


def keep_the_first_record(patch):
    def add(self, name, record):
        real(self, name, msgspec.structs.replace(record, log=first.setdefault(name, record.log)))

    real, first = Sleepers.add, {}
    patch.setattr(Sleepers, "add", add)


# 3. Resuming proves that nobody has used the directory.


async def successor_on_the_own_node(world):
    """It skips the sleeper's lease, and releases its own before it has moved the file."""
    add_host_on_another_node(world)
    await world.rest(3.0)
    assert await sleeps(world)
    began = boottime()
    recover = primary_module.recover_own_or_replica_file
    primary_module.recover_own_or_replica_file = lambda *_, **__: asyncio.sleep(1000)
    await world.call(OTHER, "apply_guest_assignments", HostActorAssignments(1, (world.configs["shop"],)))
    while (await world.call(OTHER, "call_guest", SHOP, "status")).state != "replaying":
        await asyncio.sleep(0.01)
    await world.close("shop", OTHER)
    primary_module.recover_own_or_replica_file = recover
    await world.open("shop", FAR)
    await world.rows("shop", "INSERT INTO t VALUES (1)", FAR)
    assert boottime() - began < 0.8, "the sleeper's lease must still look valid"
    with checker("no stale read"):
        assert await numbers(world) is None


def ignore_the_stamp(patch):
    patch.setattr(
        SleepRecord,
        "lock_directory",
        lambda self: DatabaseDirectory.create_and_lock(Path(self.folder).parent, 0),
    )


def keep_the_stamp_when_locking(patch):
    def take(self):
        stamp = real(self)
        with (self.path / "lock").open("ab") as file:
            file.write(stamp)
        return stamp

    real = DatabaseDirectory._take_stamp
    patch.setattr(DatabaseDirectory, "_take_stamp", take)


# 4. The keys reach the sleeping position.


async def abandoned_write_arrives_late(world):
    assert await sleeps(world)
    since = (await world.rows("shop")).bookmark
    statements = (Statement("INSERT INTO t VALUES (1)"),)
    write = Query(
        world.configs["shop"].database_id, Mode.RUN, statements, "", 9.0, key=b"k" * 16, since=since
    )
    abandoned = await send(world, msgspec.structs.replace(write, mode=Mode.SETTLE, repeated=True))
    assert "abandoned" in str(error_from_failure(abandoned))
    assert await sleeps(world)
    late = await send(world, write)
    with checker("an abandoned write stays abandoned"):
        assert isinstance(late, Failure)
        assert "abandoned" in str(error_from_failure(late))
    assert await numbers(world) == []


def trust_an_empty_wal(patch):
    patch.setattr(
        PrimaryDatabaseFile, "is_checkpointed", property(lambda self: not self.is_open or self.is_wal_empty)
    )


# 5. Every read checks the lease.


async def successor_on_another_node(world):
    add_host_on_another_node(world)
    await world.rest(3.0)
    assert await sleeps(world)
    await world.open("shop", FAR)
    await world.rows("shop", "INSERT INTO t VALUES (1)", FAR)
    with checker("no stale read"):
        assert await numbers(world) is None


def resume_with_a_new_lease(patch):
    def resume(self, log):
        real(self, log)
        for peer in self.peers.values():
            peer.lease_started_at = boottime()

    real = OnDemandHeartbeatLeader.resume
    patch.setattr(OnDemandHeartbeatLeader, "resume", resume)


MUTANTS = [
    (write_during_an_outage, sleep_without_an_upload, "a sleeper is uploaded"),
    (write_without_a_quorum, sleep_with_an_uncommitted_entry, "a read shows only committed rows"),
    (write_after_each_sleep, keep_the_first_record, "each write has a position of its own"),
    (successor_on_the_own_node, ignore_the_stamp, "no stale read"),
    (successor_on_the_own_node, keep_the_stamp_when_locking, "no stale read"),
    (abandoned_write_arrives_late, trust_an_empty_wal, "an abandoned write stays abandoned"),
    (successor_on_another_node, resume_with_a_new_lease, "no stale read"),
]


def run(scenario):
    hosted(scenario, cold=scenario is write_during_an_outage)


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("scenario", [successor_on_the_own_node, successor_on_another_node])
def test_sleeper_serves_no_stale_read(scenario):
    run(scenario)


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize(
    "scenario",
    [abandoned_write_arrives_late, write_after_each_sleep, write_without_a_quorum, write_during_an_outage],
)
def test_sleep_keeps_the_log_and_its_keys(scenario):
    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(("scenario", "mutate", "name"), MUTANTS)
def test_mutant_is_detected(scenario, mutate, name, monkeypatch):
    mutate(monkeypatch)
    with pytest.raises(CheckFailed) as raised:
        run(scenario)
    assert raised.value.name == name
