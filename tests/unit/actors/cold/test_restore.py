"""Files out of cold storage: written whole and synced, compared for a restore in place, kept to be read."""

from __future__ import annotations

import errno
import itertools
import os
from collections.abc import Iterator
from pathlib import Path

import apsw
import pytest
from tests.support.aging import InlineMachine
from tests.support.cold_world import (
    DATABASE,
    NOW_US,
    ImagePages,
    Log,
    MemoryStore,
    begun,
    integrity,
    restored,
    snapshot_at,
    upload,
)
from tests.support.log_disk import Disk, PowerLoss
from tests.support.s3_server import Server
from tests.support.small_disk import SmallDisk

from raylite.actors.cold.archive import Archive, RestorePlan
from raylite.actors.cold.catch_up import catch_up, catch_up_file_to_entry
from raylite.actors.cold.chain import SegmentChain
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.fork import fork
from raylite.actors.cold.manifest import SnapshotState
from raylite.actors.cold.past import TimeTravelFileCache
from raylite.actors.cold.read_ahead import map_with_read_ahead
from raylite.actors.cold.restore import restore, restore_by_plan
from raylite.actors.cold.retention import RetentionPass
from raylite.actors.cold.snapshot import FilePageSource
from raylite.actors.cold.timeline import restore_point_at_time
from raylite.actors.sqlite.connection import connect
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.files import RealFileSystem
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.actors.storage.node_files import remove_database_files
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import BookmarkError, Corrupt, StorageFull, Unreachable
from raylite.protocol.limits import COLD_TEMP_FILE_EXPIRY_SECONDS
from raylite.protocol.replication.chunk import ChunkHeader, ChunkPages, EntryKind, encode
from raylite.runtime.platform import machine

COUNT = 14


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Log]:
    """Grows, shrinks by a VACUUM, and grows again."""
    with Log(tmp_path_factory.mktemp("log")) as made:
        made.begin()
        for size in (60_000, 2000, 90_000, 10):
            made.fill(size)
        made.run("DELETE FROM t WHERE k <> 2")
        made.run("VACUUM")
        made.run("CREATE TABLE later (x)")
        made.grow(COUNT, 8000)
        yield made


@pytest.fixture
def archive(log: Log) -> Archive:
    made = begun()
    upload(made, log, [4, COUNT])
    return made


def image_source(log: Log, count: int) -> ImagePages:
    entry = log.entries[count - 1]
    return ImagePages(
        SnapshotState(DATABASE, entry.position, entry.time_us, len(entry.image) // PAGE_SIZE), entry.image
    )


# Files


class Failing(RealFileSystem):
    """Fails a call from its `at`-th on, as a disk without room does. synced: sizes at each sync."""

    def __init__(self, name: str = "", at: int = 0) -> None:
        self.name, self.left = name, at
        self.synced: list[int] = []

    def pwrite(self, descriptor: int, data: bytes, offset: int) -> None:
        self._count("pwrite")
        super().pwrite(descriptor, data, offset)

    def fdatasync(self, descriptor: int) -> None:
        self._count("fdatasync")
        self.synced.append(os.fstat(descriptor).st_size)
        super().fdatasync(descriptor)

    def _count(self, name: str) -> None:
        self.left -= name == self.name
        if self.name == name and self.left < 0:
            raise OSError(errno.ENOSPC, "No space left on device")


def test_a_restored_file_is_synced_whole_and_replaces_what_was_there(
    archive: Archive, log: Log, tmp_path: Path
) -> None:
    path = tmp_path / "r"
    path.write_bytes(b"left over" * 100_000)
    files = Failing()
    restore(archive, log.position(9), files, path)
    assert path.read_bytes() == log.entries[8].image
    assert files.synced == [len(log.entries[8].image)]


@pytest.mark.parametrize(("name", "at"), [("pwrite", 0), ("pwrite", 5), ("fdatasync", 0)])
def test_without_free_space_a_restore_says_so(
    archive: Archive, log: Log, tmp_path: Path, name: str, at: int
) -> None:
    with pytest.raises(StorageFull, match="No space left"):
        restore(archive, log.end, Failing(name, at), tmp_path / "r")
    assert not (tmp_path / "r").stat().st_size


def test_a_restore_that_cannot_fit_fetches_no_chunks(log: Log, tmp_path: Path) -> None:
    """Copies and primaries try again every second."""
    store = MemoryStore()
    archive = begun(store)
    upload(archive, log, [4, COUNT])
    snapshot_at(archive, log, COUNT)
    sought: list[str] = []
    store.fail = lambda _operation, name: sought.append(name)
    with pytest.raises(StorageFull):
        restore(archive, log.end, SmallDisk(len(log.entries[-1].image) - 1), tmp_path / "r")
    assert not [name for name in sought if "/chunks/" in name]
    restore(archive, log.end, SmallDisk(len(log.entries[-1].image)), tmp_path / "r")
    assert [name for name in sought if "/chunks/" in name]


def test_a_restore_outlasts_a_store_that_is_away_for_a_moment(
    archive: Archive, log: Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All began anew, at once, and kept the store busy."""
    store, failures = archive.store, itertools.chain([True] * 3, itertools.repeat(False))
    assert isinstance(store, MemoryStore)
    snapshot_at(archive, log, 5)
    slept: list[float] = []
    monkeypatch.setattr(machine.current_machine, "sleep", slept.append)
    busy = Unreachable("cold storage", "SlowDown")
    store.fail = lambda _operation, name: busy if "/chunks/" in name and next(failures) else None
    assert restored(archive, log.end, tmp_path / "r") == log.entries[-1].image
    assert len(slept) == 3


def test_a_restore_that_is_interrupted_leaves_no_file_that_looks_corrupt(
    archive: Archive, log: Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its copy is opened all the same, and goes on from its beginning."""
    snapshot_at(archive, log, 5)
    slept: list[float] = []
    monkeypatch.setattr(machine.current_machine, "sleep", slept.append)
    store = archive.store
    assert isinstance(store, MemoryStore)
    store.fail = lambda _operation, name: Unreachable("cold storage", "cut") if "/chunks/" in name else None
    with pytest.raises(Unreachable):
        restore(archive, log.end, RealFileSystem(), tmp_path / "r")
    assert (tmp_path / "r").read_bytes() == b""


def test_a_restored_file_is_read_by_sqlite_as_it_was(archive: Archive, log: Log, tmp_path: Path) -> None:
    restored(archive, log.position(6), tmp_path / "r")
    connection = connect(str(tmp_path / "r"), apsw.SQLITE_OPEN_READWRITE)
    assert list(connection.execute("SELECT k, length(x) FROM t")) == [
        (1, 60_000),
        (2, 2000),
        (3, 90_000),
        (4, 10),
    ]
    connection.execute("INSERT INTO t (x) VALUES (1)")
    connection.close()


def test_pages_beyond_the_database_are_corruption(tmp_path: Path) -> None:
    """What verifies and still cannot be: the digest proves who wrote it, not that it makes sense."""
    archive = Archive(MemoryStore(), DATABASE)
    start = archive.upload_empty_database_snapshot().snapshot_state.bookmark
    header = ChunkHeader(EntryKind.WRITE, True, 1, 1, 0, 0, PAGE_SIZE, 2)
    archive.upload_segment(start, [encode(header, ChunkPages([3], [bytes(PAGE_SIZE)]))])
    held = archive.read_state()
    assert held is not None
    with pytest.raises(Corrupt, match="outside the range 1 to 2"):
        restore(archive, held.newest_restore_point.bookmark, RealFileSystem(), tmp_path / "r")


def test_a_plan_that_does_not_lead_to_its_goal_gives_no_state(
    archive: Archive, log: Log, tmp_path: Path
) -> None:
    plan = archive.plan_restore(log.end)
    short = SegmentChain(
        plan.segment_chain.start_position,
        plan.segment_chain.ranges[:-1],
        plan.segment_chain.end_position_sort_key,
    )
    with pytest.raises(Corrupt, match="ended at a different bookmark"):
        restore_by_plan(
            archive, RestorePlan(plan.target_position, plan.manifest, short), RealFileSystem(), tmp_path / "r"
        )


def test_reads_ahead_come_in_order_and_an_error_comes_in_its_place() -> None:
    assert list(map_with_read_ahead(lambda one: one * 2, range(20), 3)) == [one * 2 for one in range(20)]
    taken: list[int] = []
    with pytest.raises(ValueError, match="seven"):
        taken.extend(map_with_read_ahead(seven, range(20), 3))
    assert taken == list(range(7))


def seven(one: int) -> int:
    if one == 7:
        raise ValueError("seven")
    return one


def test_a_file_that_is_not_of_its_state_s_size_is_refused(log: Log, tmp_path: Path) -> None:
    source = image_source(log, 5)
    (tmp_path / "r").write_bytes(source.image)
    with FilePageSource(tmp_path / "r", source.snapshot_state) as pages:
        assert pages.read_pages(1, 3) == source.read_pages(1, 3)
    (tmp_path / "r").write_bytes(source.image[:-1])
    with pytest.raises(Corrupt, match="not"):
        FilePageSource(tmp_path / "r", source.snapshot_state)


def test_a_snapshot_can_be_made_of_a_restored_file(archive: Archive, log: Log, tmp_path: Path) -> None:
    """So snapshots need nothing of the writer: cold storage makes them out of itself."""
    state = restore(archive, log.position(10), RealFileSystem(), tmp_path / "r")
    with FilePageSource(tmp_path / "r", state) as pages:
        made = archive.upload_snapshot(pages)
    assert made.snapshot_state == state
    assert restored(archive, log.end, tmp_path / "again") == log.image


# As of then


def test_a_past_is_built_once_and_then_found(archive: Archive, log: Log, tmp_path: Path) -> None:
    past = TimeTravelFileCache(tmp_path / "past", RealFileSystem(), lambda: 1000.0)
    path = past.get_or_restore_file(archive, log.position(6))
    assert path.read_bytes() == log.entries[5].image
    store = archive.store
    assert isinstance(store, MemoryStore)
    store.fail = lambda _operation, _name: Unreachable("cold storage", "cut")
    assert past.get_or_restore_file(archive, log.position(6)) == path
    with pytest.raises(Unreachable):
        past.get_or_restore_file(archive, log.position(7))


def test_cached_state_is_not_served_on_a_later_day_however_often_it_was_used(
    archive: Archive, log: Log, tmp_path: Path
) -> None:
    now = [1000.0]
    past = TimeTravelFileCache(tmp_path / "past", RealFileSystem(), lambda: now[0])
    path = past.get_or_restore_file(archive, log.position(6))
    now[0] = 86_399.0
    assert past.find(archive.database_id, log.position(6)) == path
    now[0] += 2
    assert past.find(archive.database_id, log.position(6)) is None
    assert past.get_or_restore_file(archive, log.position(6)).read_bytes() == log.entries[5].image
    assert past.find(archive.database_id, log.position(6)) == path


def test_a_cache_of_pasts_removes_what_was_not_used_for_longest(
    archive: Archive, log: Log, tmp_path: Path
) -> None:
    now = [1000.0]
    size = sum(len(log.entries[count - 1].image) for count in (3, 4))
    past = TimeTravelFileCache(tmp_path / "past", RealFileSystem(), lambda: now[0], size)
    paths: dict[int, Path] = {}
    for count in (3, 4, 3, 2):
        now[0] += 1
        paths[count] = past.get_or_restore_file(archive, log.position(count))
    assert paths[3].exists()
    assert not paths[4].exists()
    tiny = TimeTravelFileCache(tmp_path / "past", RealFileSystem(), lambda: now[0], 1)
    assert tiny.get_or_restore_file(archive, log.position(5)).exists(), "what was asked for stays"
    assert len(os.listdir(tmp_path / "past")) == 1
    remove_database_files(tmp_path, "another")
    assert len(os.listdir(tmp_path / "past")) == 1
    remove_database_files(tmp_path, archive.database_id)
    assert os.listdir(tmp_path / "past") == []


def test_states_that_nobody_reads_free_space_for_the_one_that_is_asked_for(
    archive: Archive, log: Log, tmp_path: Path
) -> None:
    class Disk(SmallDisk):
        def unlink(self, path: Path) -> None:
            self.room += path.stat().st_size
            super().unlink(path)

    size = max(len(log.entries[count - 1].image) for count in (3, 4))
    disk, now = Disk(size + 4 * PAGE_SIZE), [1000.0]
    past = TimeTravelFileCache(tmp_path / "past", disk, lambda: now[0])
    past.get_or_restore_file(archive, log.position(3))
    with pytest.raises(StorageFull):
        past.get_or_restore_file(archive, log.position(4))
    now[0] += 100.0
    assert past.get_or_restore_file(archive, log.position(4)).read_bytes() == log.entries[3].image
    disk.room = 0
    with pytest.raises(StorageFull):
        past.get_or_restore_file(archive, log.position(12))


def test_what_was_left_half_built_goes_and_is_never_handed_out(
    archive: Archive, log: Log, tmp_path: Path
) -> None:
    now = 10_000.0
    past = TimeTravelFileCache(tmp_path / "past", RealFileSystem(), lambda: now)
    with pytest.raises(StorageFull):
        TimeTravelFileCache(tmp_path / "past", Failing("fdatasync"), lambda: now).get_or_restore_file(
            archive, log.position(6)
        )
    assert os.listdir(tmp_path / "past") == []
    for name, age in (("old", COLD_TEMP_FILE_EXPIRY_SECONDS + 1), ("young", 1.0)):
        leftover = tmp_path / "past" / f"{name}.making"
        leftover.write_bytes(b"half")
        os.utime(leftover, (now - age, now - age))
    assert integrity(past.get_or_restore_file(archive, log.position(6))) == "ok"
    assert (tmp_path / "past" / "young.making").exists()
    assert not (tmp_path / "past" / "old.making").exists()


def test_a_copy_that_may_hold_more_than_cold_storage_goes_on_from_what_it_has(
    log: Log, tmp_path: Path
) -> None:
    archive = begun()
    upload(archive, log, [3, 5])
    directory = DatabaseDirectory.create_and_lock(tmp_path / "copy", 0)
    generation = catch_up_file_to_entry(
        archive, DatabaseFileGeneration.take_over_previous_file(directory, DATABASE), log.position(3)
    )
    generation.set_replay_target_position(log.end)
    assert catch_up(archive, generation) is generation
    assert (generation.applied_position, generation.replay_target_position) == (log.position(5), log.end)
    directory.unlock()


def test_another_database_s_bookmark_gives_no_file(archive: Archive, log: Log, tmp_path: Path) -> None:
    past = TimeTravelFileCache(tmp_path / "past", RealFileSystem(), lambda: 1000.0)
    past.get_or_restore_file(archive, log.position(6))
    other = Archive(archive.store, "07e2")
    with pytest.raises(BookmarkError, match="another database"):
        past.get_or_restore_file(other, log.position(6))


# On real stores


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["folder", "s3"])
def test_a_whole_life_on_a_real_store(
    kind: str, log: Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    if kind == "folder":
        store = open_store(str(tmp_path / "cold"))
    else:
        server: Server = request.getfixturevalue("server")
        store = server.open(monkeypatch)
    archive = begun(store)
    upload(archive, log, [3, 8])
    snapshot_at(archive, log, 6)
    upload(Archive(store, DATABASE), log, [7, COUNT], 3)
    snapshot_at(archive, log, COUNT)
    again = Archive(store, DATABASE)
    held = again.read_state()
    assert held is not None
    assert (held.newest_restore_point.bookmark, held.problems) == (log.end, ())
    for count in (1, 5, 6, 7, COUNT):
        assert restored(again, log.position(count), tmp_path / "r") == log.entries[count - 1].image
        assert restore_point_at_time(again, log.entries[count - 1].time_us, NOW_US).bookmark == log.position(
            count
        )
    made = fork(again, "f02c", log.position(9), lambda: 0.0)
    image = restored(Archive(store, "f02c"), made.snapshot_state.bookmark, tmp_path / "r")
    assert image == log.entries[8].image
    swept = RetentionPass(again, store.now).delete_expired_history()
    assert (
        swept.deleted_snapshot_count,
        swept.deleted_segment_count,
        swept.deleted_snapshot_chunk_count,
        swept.failure_reason,
    ) == (0, 0, 0, "")


@pytest.mark.slow
def test_a_bucket_that_is_not_there_and_a_server_that_is_gone_are_no_empty_archives(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with Server() as server:
        missing = Archive(server.open(monkeypatch, make=False, seconds=5), DATABASE)
        with pytest.raises(Unreachable, match="NoSuchBucket"):
            missing.read_state()
        with pytest.raises(Unreachable):
            missing.store.read("databases/x")
        there = Archive(server.open(monkeypatch, seconds=2), DATABASE)
        assert there.read_state() is None
    for attempt in (there.read_state, there.upload_empty_database_snapshot):
        with pytest.raises(Unreachable):
            attempt()


def test_a_forged_bookmark_is_refused(archive: Archive, log: Log, tmp_path: Path) -> None:
    forged = Bookmark(1, 6, log.start.history, bytes(12))
    with pytest.raises(BookmarkError):
        restore(archive, forged, RealFileSystem(), tmp_path / "r")
    assert not (tmp_path / "r").exists()


@pytest.mark.slow
def test_power_lost_at_any_write_of_a_restore_leaves_the_archive_and_the_next_attempt_whole(
    archive: Archive, log: Log
) -> None:
    """What is at the path until it returns counts for nothing, so nothing else is asked of it."""
    path = Path("/restored")
    goal = log.position(len(log.entries) - 1)
    whole = Disk()
    expected = restore(archive, goal, whole, path)
    for step in range(1, whole.steps + 1):
        disk = Disk(step)
        disk.lose_at = step
        with pytest.raises(PowerLoss):
            restore(archive, goal, disk, path)
        disk.lose_power()
        assert restore(archive, goal, disk, path) == expected
        disk.sync_directory(path.parent)
        disk.lose_power()
        assert disk.bytes_of(path) == log.entries[-2].image


@pytest.mark.parametrize(("megabytes", "ahead"), [(0, 32), (8, 4), (100, 1)])
def test_read_ahead_is_limited_by_bytes(megabytes, ahead, monkeypatch):
    monkeypatch.setattr("raylite.runtime.platform.machine.current_machine", InlineMachine())
    started = []
    results = map_with_read_ahead(started.append, range(100), size_of=lambda _: megabytes << 20)
    assert max(len(started) - done for done, _ in enumerate(results)) == ahead
