"""Backups: copies of cold storage, wherever one is cut, and whether each gives its databases back."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.unit.cold_world import DATABASE, Crash, Log, MemoryStore, begun, restored, snapshot_at, upload

from raylite.actors.cold import marker
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.backup import copy_store, verify_backup
from raylite.actors.cold.marker import OwnerMarker
from raylite.actors.features.extensions import READ_CONNECTION_EXTENSIONS
from raylite.protocol.errors import ForeignDirectory, NotAllowed, Unreachable


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Log]:
    with Log(tmp_path_factory.mktemp("log")) as made:
        made.begin()
        while len(made.entries) < 12:
            made.fill(3000)
        yield made


def silent(_done: int, _size: int) -> None:
    """Nobody watches."""


def original(log: Log) -> MemoryStore:
    store = MemoryStore()
    marker.claim_store(store, OwnerMarker("first", DATABASE))
    archive = begun(store)
    upload(archive, log, [3, 6])
    snapshot_at(archive, log, 6)
    return store


@pytest.mark.slow
def test_interrupted_after_any_write_a_backup_gives_back_what_it_gave_and_the_next_call_goes_on(
    log: Log, tmp_path: Path
) -> None:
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
        found = verify_backup(target, DATABASE, tmp_path, READ_CONNECTION_EXTENSIONS)
        assert (found.bookmark, found.problems) == (str(newest.newest_restore_point.bookmark), ())


def test_a_backup_that_misses_a_part_is_not_proven(log: Log, tmp_path: Path) -> None:
    source = original(log)
    upload(begun(source), log, [9, 12], 6)
    first_behind = sorted(name for name in source.objects if "/log/" in name)[-2]
    source.delete(first_behind)
    assert "missing or corrupt" in " ".join(
        verify_backup(source, DATABASE, tmp_path, READ_CONNECTION_EXTENSIONS).problems
    )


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
    assert not verify_backup(target, DATABASE, tmp_path, READ_CONNECTION_EXTENSIONS).problems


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
    (problem,) = verify_backup(store, DATABASE, tmp_path, READ_CONNECTION_EXTENSIONS).problems
    assert "corrupt data in cold storage" in problem
    assert verify_backup(store, "another", tmp_path, READ_CONNECTION_EXTENSIONS).problems == (
        "no snapshot of this database was found",
    )


def test_a_backup_needs_no_permission_to_delete(log: Log, tmp_path: Path) -> None:
    target = MemoryStore()
    target.fail = lambda operation, _name: NotAllowed("deleting", "") if operation == "delete" else None
    copy_store(original(log), target, silent)
    assert not verify_backup(target, DATABASE, tmp_path, READ_CONNECTION_EXTENSIONS).problems
