"""Backups: copies of cold storage, wherever one is cut, and whether each gives its databases back."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from tests.support.cold_world import DATABASE, Crash, Log, MemoryStore, begun, restored, snapshot_at, upload

from raylite.actors.backup.restoring import restore_history
from raylite.actors.backup.transfer import Transfer
from raylite.actors.backup.verification import verify_backup
from raylite.actors.backup.verified_copy import Ancestry, VerifiedCopy
from raylite.actors.cold import copying, marker
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.copying import copy_store
from raylite.actors.cold.fork import fork
from raylite.actors.cold.marker import OwnerMarker
from raylite.protocol.errors import BookmarkError, Corrupt, ForeignDirectory, NotAllowed, Unreachable


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Log]:
    with Log(tmp_path_factory.mktemp("log")) as made:
        made.begin()
        while len(made.entries) < 12:
            made.fill(3000)
        yield made


def silent(*_) -> None:
    """Nobody watches."""


def original(log: Log) -> MemoryStore:
    store = MemoryStore()
    marker.claim_store(store, OwnerMarker("first", DATABASE))
    archive = begun(store)
    upload(archive, log, [3, 6])
    snapshot_at(archive, log, 6)
    return store


@pytest.mark.slow
def test_interrupted_copy_keeps_earlier_bookmarks_and_is_continued(log: Log, tmp_path: Path) -> None:
    source, before = original(log), MemoryStore()
    copy_store(source, before, silent)
    held = Archive(before, DATABASE).read_state()
    assert held is not None
    upload(begun(source), log, [9, 12], 6)
    snapshot_at(begun(source), log, 12)
    newest = Archive(source, DATABASE).read_state()
    assert newest is not None
    whole = before.copy()
    assert copy_store(source, whole, silent) > 0
    writes = whole.writes
    assert writes > 5
    assert copy_store(source, whole, silent) == 0, "nothing is copied twice"
    for cut in range(1, writes):
        target = before.copy()
        target.crash_at = cut
        with pytest.raises(Crash):
            copy_store(source, target, silent)
        target.crash_at = None
        assert restored(Archive(target, DATABASE), held.newest_restore_point.bookmark, tmp_path / "cut")
        copy_store(source, target, silent)
        assert not verify_backup(
            Archive(target, DATABASE), newest.newest_restore_point.bookmark, tmp_path
        ).problem


def test_a_backup_that_misses_a_part_is_not_proven(log: Log, tmp_path: Path) -> None:
    source = original(log)
    upload(begun(source), log, [9, 12], 6)
    first_behind = sorted(name for name in source.objects if "/log/" in name)[-2]
    source.delete(first_behind)
    assert "do not lead to" in verify_backup(Archive(source, DATABASE), log.position(12), tmp_path).problem


def test_a_first_backup_that_was_interrupted_is_none(log: Log) -> None:
    source, target = original(log), MemoryStore()
    target.crash_at = 3
    with pytest.raises(Crash):
        copy_store(source, target, silent)
    with pytest.raises(Unreachable, match="marker file that identifies raylite's cold storage was not found"):
        marker.read_store_owner(target)


def test_what_cold_storage_has_lost_stays_in_a_backup(log: Log, tmp_path: Path) -> None:
    source, target = original(log), MemoryStore()
    copy_store(source, target, silent)
    whole = dict(target.objects)
    for name in [name for name in source.objects if name.startswith("databases/")]:
        source.delete(name)
    copy_store(source, target, silent)
    assert target.objects == whole
    assert not verify_backup(Archive(target, DATABASE), log.position(6), tmp_path).problem


def test_a_system_copies_over_no_other_one_not_even_its_successor(log: Log) -> None:
    source = original(log)
    successor = source.copy()
    marker.take_over_store(successor, OwnerMarker("second", DATABASE), "first")
    for one, other in ((source, successor), (successor, source)):
        before = dict(other.objects)
        with pytest.raises(ForeignDirectory):
            copy_store(one, other, silent)
        assert other.objects == before
    target = MemoryStore()
    copy_store(successor, target, silent)
    assert marker.read_store_owner(target).system_id == "second"


def test_a_corrupt_backup_and_an_empty_one_are_noticed(log: Log, tmp_path: Path) -> None:
    store = original(log)
    for name, (data, _) in list(store.objects.items()):
        if "/chunks/" in name or "/log/" in name:
            store.change(name, bytes(len(data)))
    assert "corrupt data in" in verify_backup(Archive(store, DATABASE), log.position(6), tmp_path).problem
    assert (
        "do not lead to" in verify_backup(Archive(MemoryStore(), DATABASE), log.position(6), tmp_path).problem
    )


def test_a_backup_needs_no_permission_to_delete(log: Log, tmp_path: Path) -> None:
    target = MemoryStore()
    target.fail = lambda operation, _name: NotAllowed("deleting", "") if operation == "delete" else None
    copy_store(original(log), target, silent)
    assert not verify_backup(Archive(target, DATABASE), log.position(6), tmp_path).problem


def copy_states(backup, cold, goals):
    """Return the faults that the copies have found."""
    ancestry, faults = Ancestry(frozenset(goals)), {}
    for database_id, goal in goals.items():
        copy = VerifiedCopy(Transfer(backup, cold, silent), database_id, ancestry, is_encrypted=False)
        copy.copy_state(goal)
        faults |= copy.faults
    return faults


def test_restore_finds_a_flipped_bit_in_any_object_and_never_stores_it(log, tmp_path):
    intact = original(log)
    upload(Archive(intact, DATABASE), log, [8, 9], 6)
    for name in (one.name for one in intact.list("databases")):
        data = intact.read(name)
        for offset in (0, len(data) // 2, len(data) - 1):
            backup, cold = MemoryStore(), MemoryStore()
            copy_store(intact, backup, silent)
            backup.change(name, data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :])
            with suppress(Corrupt):
                faults = copy_states(backup, cold, {DATABASE: log.position(9)})
                assert (
                    restored(Archive(cold, DATABASE), log.position(9), tmp_path / "r") == log.entries[8].image
                )
                faults |= restore_history(Transfer(backup, cold, silent))
                assert faults, (name, offset)
            assert name not in cold.objects


def test_restore_downloads_each_chunk_once(log):
    backup, cold, reads = original(log), MemoryStore(), Counter()
    backup.fail = lambda operation, name: reads.update([name] if operation == "read" else [])
    copy_states(backup, cold, {DATABASE: log.position(6)})
    assert not restore_history(Transfer(backup, cold, silent))
    assert {reads[one.name] for one in backup.list(f"databases/{DATABASE}/chunks")} == {1}


def test_fork_of_a_removed_database_gets_only_its_part_of_a_merged_segment(log, tmp_path):
    parent, cold = begun(), MemoryStore()
    upload(parent, log, [8])
    start = fork(parent, "fork", log.position(3), float).snapshot_state.bookmark
    copy_states(parent.store, cold, {"fork": start})
    assert restored(Archive(cold, "fork"), start, tmp_path / "r") == log.entries[2].image
    left = Archive(cold, DATABASE)
    assert [name.last_position for name, _ in left.list_segments()] == [log.position(3)]
    assert not left.list_snapshots()
    assert cold.list(f"databases/{DATABASE}/forks")


def test_restore_copies_the_newest_states_first_and_no_later_write_with_the_history(log, tmp_path):
    backup, cold = original(log), MemoryStore()
    source, target = Archive(backup, DATABASE), Archive(cold, DATABASE)
    upload(source, log, [9], 6)
    start = fork(source, "fork", log.position(2), float).snapshot_state.bookmark
    copy_states(backup, cold, {DATABASE: log.position(9), "fork": start})
    copying.copy_markers(backup, cold)
    assert restored(target, log.position(9), tmp_path / "r") == log.entries[8].image
    assert restored(Archive(cold, "fork"), start, tmp_path / "r") == log.entries[1].image
    assert [name.last_position.sequence for name, _ in target.list_segments()] == [3, 9]
    assert cold.list(f"databases/{DATABASE}/forks")
    with pytest.raises(BookmarkError):
        target.plan_restore(log.position(5))
    copy_store(cold, early_backup := MemoryStore(), silent, copying.select_new)

    upload(source, log, [12], 9)  # the original system is still being backed up
    snapshot_at(source, log, 12)
    assert not restore_history(Transfer(backup, cold, silent))
    copy_store(cold, early_backup, silent, copying.select_new)
    for archive in (target, Archive(early_backup, DATABASE)):
        assert archive.read_state().newest_restore_point.bookmark == log.position(9)
        for entry in log.entries[:9]:
            assert restored(archive, entry.position, tmp_path / "r") == entry.image


def test_restore_of_a_database_with_a_lost_or_damaged_snapshot_chunk_uses_its_history(log, tmp_path):
    for is_lost in (True, False):
        backup, cold = original(log), MemoryStore()
        name = str(Archive(backup, DATABASE).read_state().manifest.chunks[0].name)
        backup.delete(name) if is_lost else backup.change(name, b"damaged")
        assert [*copy_states(backup, cold, {DATABASE: log.position(6)})] == [name]
        assert name not in cold.objects
        assert restored(Archive(cold, DATABASE), log.position(6), tmp_path / "r") == log.entries[5].image


def test_restore_copies_a_segment_that_crosses_the_newest_snapshot(log, tmp_path):
    backup, cold = begun(), MemoryStore()
    upload(backup, log, [3, 8])
    snapshot_at(backup, log, 7)
    marker.claim_store(backup.store, OwnerMarker("first", DATABASE))
    copy_states(backup.store, cold, {DATABASE: log.position(7)})
    assert not restore_history(Transfer(backup.store, cold, silent))
    assert restored(Archive(cold, DATABASE), log.position(5), tmp_path / "r") == log.entries[4].image


def test_copy_holds_only_pages_of_a_listing(log):
    source, target, sizes = original(log), MemoryStore(), []
    for database_id in ("a", "a-b", "b"):
        for store in (source, target):
            store.objects |= {f"databases/{database_id}/chunks/1/{n}": (b"x", 0) for n in range(2500)}
        del target.objects[f"databases/{database_id}/chunks/1/999"]
    for store in (source, target):
        store.list = lambda *a, _list=store.list, **k: sizes.append(len(found := _list(*a, **k))) or found
    copy_store(source, target, silent)
    assert target.objects.keys() == source.objects.keys()
    assert max(sizes) == 1000
    assert target.requests["put"] < 20
