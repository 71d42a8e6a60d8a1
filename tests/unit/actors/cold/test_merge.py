"""Merging keeps every bookmark, beside a crash, another merger, readers, forks, backups and a change of keys."""

import itertools
from contextlib import suppress
from functools import partial

import pytest
from tests.support.aging import InlineMachine
from tests.support.cold_world import (
    DATABASE,
    DAY,
    NOW_US,
    Crash,
    Log,
    MemoryStore,
    begun,
    run_within,
    snapshot_at,
    upload,
)

from raylite.actors.cold import copying, encryption, keys, marker, merge, timeline
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.fork import fork, fork_start_position
from raylite.actors.cold.recovery import plan_recovery, upload_epoch_start_entry
from raylite.actors.cold.restore import restore
from raylite.actors.cold.retention import RetentionPass, delete_archive
from raylite.actors.cold.rewind import rewind
from raylite.actors.storage.files import RealFileSystem
from raylite.protocol.errors import NotAllowed
from raylite.runtime.platform import machine

ENTRIES = 12


@pytest.fixture(autouse=True)
def small_reads_in_order(monkeypatch):
    monkeypatch.setattr(machine, "current_machine", InlineMachine())
    monkeypatch.setattr("raylite.actors.cold.segment_reader._INITIAL_SEGMENT_READ_BYTES", 100)


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    with Log(tmp_path_factory.mktemp("log")) as made:
        made.begin()
        made.grow(ENTRIES, 900)
        yield made


@pytest.fixture
def store(log):
    archive = begun()
    marker.claim_store(archive.store, marker.OwnerMarker("system", DATABASE))
    upload(archive, log, [1, 3, 4, 6, 8, 10, 12])
    return archive.store


@pytest.fixture
def check(log, tmp_path):
    def restores(store, counts=range(1, ENTRIES + 1), database_id=DATABASE):
        for count in counts:
            goal = log.position(count)
            goal = goal if database_id == DATABASE else fork_start_position(database_id, goal)
            restore(Archive(store, database_id), goal, RealFileSystem(), tmp_path / "restored")
            assert (tmp_path / "restored").read_bytes() == log.entries[count - 1].image

    return restores


def merge_all(store, first=0, end=None):
    archive = Archive(store, DATABASE)
    listed = archive.list_segments()[first:end]
    ends = {name.bookmark for name, _ in archive.list_snapshots()} | {
        name.last_position for name, _ in listed[-1:]
    }
    return merge.merge_segments(archive, listed, ends)


def ranges(store):
    listed = Archive(store, DATABASE).list_segments()
    return [(name.after_position.sequence, name.last_position.sequence) for name, _ in listed]


def interleavings(store, one, other):
    """Yield a copy of the store for each request of either job before which the other job can run."""
    for outer, inner in ((one, other), (other, one)):
        for at in itertools.count():
            copy = store.copy()
            if not run_within(copy, partial(outer, copy), partial(inner, copy), at):
                break
            yield copy


def test_merge_keeps_every_bookmark_and_time_and_stops_at_a_snapshot(store, log, check):
    archive = Archive(store, DATABASE)
    snapshot_at(archive, log, 6)
    assert merge_all(store) == []
    assert ranges(store) == [(0, 1), (1, 6), (6, 12)]
    check(store)
    for entry in log.entries:
        assert timeline.restore_point_at_time(archive, entry.time_us, NOW_US).bookmark == entry.position


def test_crash_after_any_write_loses_nothing_and_the_next_merge_finishes(store, check):
    for at in range(1, 8):
        copy = store.copy()
        copy.fail = lambda operation, _, copy=copy, at=at: Crash() if copy.writes >= at else None
        with suppress(Crash):
            merge_all(copy)
        copy = copy.copy()
        check(copy)
        assert len(Archive(copy, DATABASE).read_state().segment_chain.ranges) == 2
        merge_all(copy)
        assert ranges(copy) == [(0, 1), (1, 12)]


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("other", [(1, None), (0, 5), (0, None), (2, 4)])
def test_two_mergers(store, check, other):
    for copy in interleavings(store, partial(merge_all, end=5), lambda one: merge_all(one, *other)):
        assert merge_all(copy) == []
        check(copy, [2, 5, 9, 12])


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("reader", ["restore", "state", "time", "rewind"])
def test_reader_beside_a_merge(store, log, check, reader, tmp_path):
    def read(one):
        archive = Archive(one, DATABASE)
        if reader == "restore":
            check(one, [9])
        elif reader == "state":
            assert plan_recovery(archive).bookmark == str(log.end)
            assert archive.read_state().problems == ()
        elif reader == "time":
            assert timeline.restore_point_at_time(
                archive, log.entries[6].time_us, NOW_US
            ).bookmark == log.position(7)
        else:
            (path := tmp_path / "live").write_bytes(log.image)
            rewind(archive, log.position(5), log.end, RealFileSystem(), path)
            assert path.read_bytes() == log.entries[4].image

    assert len([*interleavings(store, read, merge_all)]) > 20


@pytest.mark.parametrize("page", [1, 2, 6])
def test_listing_in_pages_beside_a_merge_reaches_the_end(store, log, page, monkeypatch):
    for module in ("tests.support.cold_world", "raylite.actors.cold.listing"):
        monkeypatch.setattr(f"{module}.PAGE_OBJECTS", page)

    def lists_a_whole_log(one):
        archive = Archive(one, DATABASE)
        assert archive.search_segments(archive.list_segments()).find_chain_to(log.start, log.end)

    assert [*interleavings(store, lists_a_whole_log, merge_all)]


@pytest.mark.parametrize("end", ["expires", "is deleted"])
def test_fork_beside_a_merge_outlives_its_parents_history(store, log, check, end):
    for copy in interleavings(
        store, lambda one: fork(Archive(one, DATABASE), "f", log.position(7), float), merge_all
    ):
        snapshot_at(Archive(copy, DATABASE), log, ENTRIES)
        copy.time += 40 * DAY
        if end == "expires":
            result = RetentionPass(Archive(copy, DATABASE), copy.now).delete_history_expired_at(copy.time)
            assert result.deleted_snapshot_count == 1
        else:
            delete_archive(copy, DATABASE, copy.time)
        check(copy, [7], "f")


def test_backup_beside_a_merge(store, check):
    def back_up(one):
        copying.copy_store(one, backup := MemoryStore(), lambda *_: None, copying.select_new)
        check(backup, [5, 12])

    assert len([*interleavings(store, back_up, merge_all)]) > 20


def test_backup_restores_a_fork_from_the_segments_that_it_copied_before_the_merge(store, log, check):
    archive, backup = Archive(store, DATABASE), MemoryStore()
    for count in (10, 12):
        snapshot_at(archive, log, count)
    copying.copy_store(store, backup, lambda *_: None, copying.select_new)
    merge_all(store)
    fork(archive, "f", log.position(7), float)
    copying.copy_store(store, backup, lambda *_: None, copying.select_new)
    delete_archive(backup, DATABASE, backup.time)
    assert ranges(backup) == [(0, 1), (1, 3), (3, 4), (4, 6), (6, 8)]
    check(backup, [7], "f")


def test_rotation_of_the_key_beside_a_merge(store, check, monkeypatch):
    old, new = "0a" * 32, "1b" * 32
    monkeypatch.setenv(keys.KEY_VARIABLE, old)
    copying.copy_store(store, encrypted := MemoryStore(), lambda *_: None, converts=True)
    monkeypatch.setenv(keys.KEY_VARIABLE, f"{new},{old}")
    copies = [*interleavings(encrypted, lambda one: merge_all(encryption.EncryptedStore(one)), keys.rotate)]
    monkeypatch.setenv(keys.KEY_VARIABLE, new)
    for copy in copies:
        assert ranges(copy) == [(0, 1), (1, 12)]
        check(encryption.EncryptedStore(copy), [ENTRIES])


def test_nothing_is_deleted_for_a_merged_segment_that_is_corrupt(store, check):
    before, put = set(store.objects), store.put
    store.put = lambda name, data: put(name, data[:-40] + bytes(40))
    for _ in range(2):
        assert "checksum mismatch" in merge_all(store)[0]
        assert set(store.objects) >= before
    check(store)


def test_corrupt_segment_is_reported_and_left_alone(store):
    store.change(name := store.list(f"databases/{DATABASE}/log")[3].name, b"damaged")
    (problem,) = merge_all(store)
    assert name in problem
    assert ranges(store) == [(0, 1), (1, 4), (4, 6), (6, 12)]


def test_store_that_denies_deletion_gets_each_merged_segment_once(store):
    store.fail = lambda operation, _: NotAllowed("deleting", "") if operation == "delete" else None
    store.requests.clear()
    for _ in range(3):
        with pytest.raises(NotAllowed):
            merge_all(store)
    assert store.requests["put"] == 1


def test_abandoned_history_is_neither_followed_nor_deleted(log, check):
    archive = begun()
    upload(archive, log, [1, 3, 6])
    upload_epoch_start_entry(archive, plan_recovery(archive))
    recovered = archive.read_state().newest_restore_point
    merge_all(archive.store)
    upload(archive, log, [7, 8], 6)
    assert merge_all(archive.store) == []
    assert archive.read_state().newest_restore_point == recovered
    check(archive.store, range(1, 9))


def test_times_find_the_same_entries_after_a_merge_although_the_clock_was_set_back(tmp_path):
    archive = begun()
    with Log(tmp_path) as log:
        log.begin()
        log.grow(6, 10)
        log.time_us -= 3_500_000
        log.empty(2)
        log.grow(ENTRIES, 10)
    upload(archive, log, range(1, ENTRIES + 1))
    before = [timeline.restore_point_at_time(archive, one.time_us, NOW_US) for one in log.entries]
    merge_all(archive.store)
    assert ranges(archive.store) == [(0, 1), (1, 6), (6, 7), (7, 12)]
    assert [timeline.restore_point_at_time(archive, one.time_us, NOW_US) for one in log.entries] == before
