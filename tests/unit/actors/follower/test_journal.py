"""The journal as its users see it: what is written, synced, read, refused and found again."""

from __future__ import annotations

import errno
import os
import resource
import subprocess
from collections.abc import Iterator
from copy import deepcopy
from pathlib import Path

import pytest
from tests.support.log_disk import Disk
from tests.support.log_model import DIRECTORY, OWNER, begin, entries, entry, observe, opened, position_of

from raylite.actors.core.log_effects import (
    StoreChunk,
    StoreCommitPosition,
    StoreDatabaseDeleted,
    StoreLogDiscarded,
    StoreLogTruncation,
    StorePromisedEpoch,
)
from raylite.actors.core.log_index import JournalRecordLocation
from raylite.actors.follower.journal import Journal
from raylite.actors.follower.ownership import JournalOwner
from raylite.actors.follower.records import JournalRecord, StoreFollowerJoined, encode_record_fields
from raylite.actors.follower.recovered_log import RecoveredLog
from raylite.actors.follower.segment import list_segment_numbers, segment_path
from raylite.actors.storage.files import RealFileSystem
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import Corrupt, ForeignDirectory, StorageFailed, StorageFull, Unreachable


def reopened(disk: Disk, journal: Journal) -> Journal:
    journal.close()
    return opened(disk)


def test_an_empty_directory_becomes_an_empty_journal() -> None:
    disk = Disk()
    journal = opened(disk)
    assert journal.recovered_logs == {}
    assert not journal.has_unsynced_records
    assert reopened(disk, journal).recovered_logs == {}


def test_what_was_written_is_recovered_with_all_that_a_follower_needs() -> None:
    disk = Disk()
    journal = opened(disk)
    made = entries("a", 3)
    locations = journal.write(
        [*begin("a"), *made, JournalRecord("a", StoreCommitPosition(position_of(made[1])))]
    )
    journal.sync()
    held = reopened(disk, journal).recovered_logs["a"]
    assert (held.incarnation, held.promised_epoch, held.is_discarded_as_corrupt) == (
        "incarnation of a",
        1,
        False,
    )
    log, index = held.stored_log, held.log_index
    assert (log.base_position, log.commit_position, index.last_entry_position) == (
        empty_log_bookmark("a"),
        position_of(made[1]),
        position_of(made[2]),
    )
    assert index.members is not None
    chunks = [record.change.chunk for record in made if isinstance(record.change, StoreChunk)]
    assert (index.chunks, index.chunk_journal_locations) == (chunks, locations[3:6])


def test_chunks_are_read_back_at_once_after_a_rotation_and_after_a_start() -> None:
    disk = Disk()
    journal = opened(disk)
    made = entries("a", 60)
    locations = journal.write(begin("a"))
    for record in made:
        locations += journal.write([record])
    expected = [record.change.encoded for record in made if isinstance(record.change, StoreChunk)]
    assert journal.read_chunks(locations[3:]) == expected
    assert len(list_segment_numbers(disk, DIRECTORY)) > 2
    journal.sync()
    assert reopened(disk, journal).read_chunks(locations[3:]) == expected


def slots(value):
    return {name: getattr(value, name) for name in value.__slots__}


def shown(state: RecoveredLog) -> object:
    """All that a state says now."""
    return deepcopy(
        vars(state) | {"stored_log": slots(state.stored_log) | {"log_index": slots(state.log_index)}}
    )


def test_state_kept_up_by_apply_equals_what_a_start_recovers() -> None:
    disk = Disk()
    journal = opened(disk)
    made = entries("a", 4)
    records = [
        *begin("a"),
        *made[:3],
        JournalRecord("a", StoreCommitPosition(position_of(made[0]))),
        JournalRecord("a", StoreLogTruncation(position_of(made[1]))),
        JournalRecord("a", StorePromisedEpoch(5)),
    ]
    kept = RecoveredLog("a")
    for record, location in zip(records, journal.write(records), strict=True):
        kept.apply_change(record.change, location)
    journal.sync()
    found = reopened(disk, journal).recovered_logs["a"]
    assert shown(found) == shown(kept)


def test_the_chunks_of_an_entry_that_was_not_completed_are_cut_for_good() -> None:
    disk = Disk()
    journal = opened(disk)
    large = entry("a", empty_log_bookmark("a"), chunks=3)
    journal.write([*begin("a"), *large[:2]])
    journal.sync()
    journal = reopened(disk, journal)
    assert journal.recovered_logs["a"].log_index.chunks == []
    journal.write(entries("a", 1))
    journal.sync()
    held = reopened(disk, journal).recovered_logs["a"]
    assert not held.is_discarded_as_corrupt
    assert held.last_chunk_position == position_of(entries("a", 1)[0])


def test_a_committed_mark_needs_no_sync_of_its_own() -> None:
    disk = Disk()
    journal = opened(disk)
    made = entries("a", 1)
    journal.write([*begin("a"), *made])
    assert journal.has_unsynced_records
    journal.sync()
    journal.write([JournalRecord("a", StoreCommitPosition(position_of(made[0])))])
    assert not journal.has_unsynced_records
    journal.write([JournalRecord("a", StorePromisedEpoch(2))])
    assert journal.has_unsynced_records


def test_a_database_that_was_given_up_may_be_joined_anew() -> None:
    disk = Disk()
    journal = opened(disk)
    journal.write([*begin("a"), *entries("a", 2), JournalRecord("a", StoreLogDiscarded())])
    journal.sync()
    journal = reopened(disk, journal)
    held = journal.recovered_logs["a"]
    assert (held.is_discarded_as_corrupt, held.incarnation, held.log_index.chunks) == (
        True,
        "incarnation of a",
        [],
    )
    journal.write([JournalRecord("a", StoreFollowerJoined("second")), *entries("a", 1)])
    journal.sync()
    held = reopened(disk, journal).recovered_logs["a"]
    assert (
        held.is_discarded_as_corrupt,
        held.incarnation,
        held.promised_epoch,
        len(held.log_index.chunks),
    ) == (
        False,
        "second",
        0,
        1,
    )


def test_a_database_that_was_dropped_stays_so_and_is_never_joined_again() -> None:
    disk = Disk()
    journal = opened(disk)
    journal.write([*begin("a"), *begin("b"), *entries("a", 2), JournalRecord("a", StoreDatabaseDeleted())])
    journal.sync()
    held = RecoveredLog("a")
    for _ in range(2):
        journal = reopened(disk, journal)
        held = journal.recovered_logs["a"]
        assert (
            held.is_database_deleted,
            held.is_discarded_as_corrupt,
            held.log_index.chunks,
            held.log_index.members,
        ) == (
            True,
            False,
            [],
            None,
        )
        assert not journal.recovered_logs["b"].is_database_deleted
    with pytest.raises(Corrupt):
        held.apply_change(StoreFollowerJoined("again"), JournalRecordLocation(1, 0, 0))
    journal.write([JournalRecord("a", StoreFollowerJoined("again"))])
    journal.sync()
    assert reopened(disk, journal).recovered_logs["a"].is_database_deleted


@pytest.mark.parametrize(
    "change",
    [
        StorePromisedEpoch(1),
        StoreLogTruncation(empty_log_bookmark("b")),
        StoreCommitPosition(empty_log_bookmark("b")),
    ],
)
def test_changes_of_a_database_that_was_never_joined_are_damage(
    change: StorePromisedEpoch | StoreLogTruncation | StoreCommitPosition,
) -> None:
    disk = Disk()
    journal = opened(disk)
    journal.write([JournalRecord("b", change), *begin("a")])
    journal.sync()
    found = reopened(disk, journal).recovered_logs
    assert found["b"].is_discarded_as_corrupt
    assert not found["a"].is_discarded_as_corrupt


def test_changes_that_cannot_follow_raise_and_change_nothing() -> None:
    held = RecoveredLog("a")
    location = opened(Disk()).write(begin("a"))[0]
    made = entries("a", 3)
    for record in [*begin("a"), *made[:2], JournalRecord("a", StoreCommitPosition(position_of(made[0])))]:
        held.apply_change(record.change, location)
    before = shown(held)
    for change in (
        made[1].change,
        StoreLogTruncation(empty_log_bookmark("a")),
        StoreLogTruncation(position_of(made[2])),
        StoreCommitPosition(position_of(made[2])),
    ):
        with pytest.raises(Corrupt):
            held.apply_change(change, location)
        assert shown(held) == before


def test_starting_again_and_again_without_work_makes_no_more_files() -> None:
    disk = Disk()
    journal = opened(disk)
    journal.write(begin("a"))
    journal.sync()
    for _ in range(5):
        journal = reopened(disk, journal)
    assert list_segment_numbers(disk, DIRECTORY) == [1, 2]
    assert disk.open_descriptors == 2  # the segment and the lock


def test_records_larger_than_a_segment_get_a_larger_one() -> None:
    disk = Disk()
    journal = opened(disk)
    made = entries("a", 1, size=65536)
    journal.write(begin("a"))
    location = journal.write(made)[0]
    journal.write(entries("a", 1, end=position_of(made[0])))
    journal.sync()
    journal = reopened(disk, journal)
    assert len(journal.recovered_logs["a"].log_index.chunks) == 2
    assert len(journal.read_chunks([location])[0]) > 65536


def test_a_database_id_that_is_too_long_is_our_bug_and_writes_nothing() -> None:
    journal = opened(Disk())
    with pytest.raises(ValueError, match="256 bytes"):
        journal.write([JournalRecord("x" * 256, StorePromisedEpoch(1))])
    journal.write(begin("a"))


def test_another_follower_or_another_system_is_refused() -> None:
    disk = Disk()
    opened(disk).close()
    before = {number: disk.bytes_of(DIRECTORY / "owner") for number in (1,)}
    for other in (JournalOwner("follower:2", "system"), JournalOwner("follower:1", "another")):
        with pytest.raises(ForeignDirectory, match="follower:1 of system system"):
            Journal.open(DIRECTORY, other, disk, lock_seconds=0)
    assert disk.bytes_of(DIRECTORY / "owner") == before[1]
    assert disk.open_descriptors == 0


def test_segments_without_an_owner_or_with_an_unreadable_one_are_refused() -> None:
    disk = Disk()
    opened(disk).close()
    disk.flip(DIRECTORY / "owner", 0)
    with pytest.raises(Corrupt, match="owner"):
        opened(disk)
    disk.remove(DIRECTORY / "owner")
    with pytest.raises(Corrupt, match="the `owner` file, which identifies the follower, is missing"):
        opened(disk)


def test_other_files_in_the_directory_are_left_alone() -> None:
    disk = Disk()
    disk.close(disk.open(DIRECTORY / "system.json", create=True))
    journal = opened(disk)
    journal.write(begin("a"))
    journal.sync()
    disk.close(disk.open(DIRECTORY / "notes.journal", create=True))
    assert set(reopened(disk, journal).recovered_logs) == {"a"}
    assert "system.json" in disk.list_directory(DIRECTORY)


def test_a_second_process_does_not_get_the_directory() -> None:
    disk = Disk()
    journal = opened(disk)
    with pytest.raises(Unreachable, match="locked by another process"):
        opened(disk)
    reopened(disk, journal)


@pytest.mark.parametrize("what", ["write", "sync"])
def test_after_a_failed_write_or_sync_everything_fails_until_the_next_start(what: str) -> None:
    disk = Disk()
    journal = opened(disk)
    location = journal.write(begin("a") + entries("a", 1))[-1]
    journal.sync()
    disk.failing = {disk.steps + (1 if what == "write" else 2)}
    with pytest.raises(StorageFailed, match=f"journal {'write' if what == 'write' else 'fsync'} failed"):
        _write_and_sync(journal)
    for _ in range(2):
        with pytest.raises(StorageFailed):
            _write_and_sync(journal)
        with pytest.raises(StorageFailed):
            journal.sync()
        with pytest.raises(StorageFailed):
            journal.write_sync_mark()
    assert journal.read_chunks([location])[0]
    assert not reopened(disk, journal).recovered_logs["a"].is_discarded_as_corrupt


def _write_and_sync(journal: Journal) -> None:
    journal.write([JournalRecord("a", StorePromisedEpoch(2))])
    journal.sync()


def test_a_full_disk_refuses_writes_before_anything_is_written_and_goes_on_once_there_is_room() -> None:
    disk = Disk()
    journal = opened(disk)
    disk.capacity = 40_000
    journal.write(begin("a"))
    made = entries("a", 60)
    count = _write_until_full(journal, made)
    journal.sync()
    with pytest.raises(StorageFull, match="no space left"):
        journal.write(made[count : count + 1])
    disk.capacity = 1 << 20
    journal.write(made[count:])
    journal.sync()
    assert len(reopened(disk, journal).recovered_logs["a"].log_index.chunks) == 60


def _write_until_full(journal: Journal, records: list[JournalRecord]) -> int:
    for count, record in enumerate(records):
        try:
            journal.reserve_space(encode_record_fields(record).size_bytes)
            journal.write([record])
        except StorageFull:
            return count
    raise AssertionError("the disk never filled up")


def test_a_journal_says_that_it_has_no_room_once_its_next_segment_cannot_be_reserved() -> None:
    disk = Disk()
    journal = opened(disk)
    made = [*begin("a"), *entries("a", 100)]
    disk.capacity = 24 << 10
    end = 0
    while journal.has_disk_space:
        journal.write(made[end : end + 1])
        journal.sync()
        journal.preallocate_segment_if_needed()
        end += 1
    for record in made[end : end + 3]:  # what is under way is stored all the same
        journal.write([record])
    journal.sync()
    assert not journal.has_disk_space
    disk.capacity = 1 << 20
    journal.preallocate_segment_if_needed()
    assert journal.has_disk_space
    for record in made[end + 3 :]:
        journal.write([record])
        journal.sync()
        journal.preallocate_segment_if_needed()
        assert journal.has_disk_space


def test_a_journal_that_refused_something_says_so_until_a_segment_is_reserved() -> None:
    disk = Disk()
    journal = opened(disk)
    disk.capacity = 24 << 10
    with pytest.raises(StorageFull):
        journal.write(entries("a", 1, size=30_000))
    for _ in range(2):
        assert not journal.has_disk_space
        journal.preallocate_segment_if_needed()
    disk.capacity = 1 << 20
    journal.preallocate_segment_if_needed()
    assert journal.has_disk_space


def test_a_full_disk_keeps_a_place_for_promises() -> None:
    disk = Disk()
    journal = opened(disk, segment_bytes=1 << 20)
    disk.capacity = 1 << 20
    journal.write(begin("a"))
    _write_until_full(journal, entries("a", 1000, size=4096))
    for epoch in range(2, 100):
        journal.write([JournalRecord("a", StorePromisedEpoch(epoch))])
    journal.sync()
    journal.close()
    disk.capacity = 2 << 20
    assert opened(disk, segment_bytes=1 << 20).recovered_logs["a"].promised_epoch == 99


@pytest.mark.slow
def test_a_mark_always_has_room() -> None:
    for size in range(512, 1152, 8):
        disk = Disk()
        journal = opened(disk)
        disk.capacity = 0
        journal.write(begin("a"))
        first = entries("a", 1, size=size)
        count = _write_until_full(journal, first + entries("a", 30, end=position_of(first[0])))
        journal.write_sync_mark()
        journal.close()
        assert len(disk.bytes_of(DIRECTORY / f"{1:016x}.journal")) == 24 << 10
        disk.capacity = 1 << 20
        assert len(opened(disk).recovered_logs["a"].log_index.chunks) == count


def test_a_start_on_a_full_disk_serves_reads_and_refuses_writes() -> None:
    disk = Disk()
    journal = opened(disk)
    made = entries("a", 60)
    journal.write(begin("a"))
    disk.capacity = 40_000 + (64 << 10)  # what is kept for the next checkpoint
    count = _write_until_full(journal, made)
    journal.sync()
    journal = reopened(disk, journal)
    held = journal.recovered_logs["a"]
    assert len(held.log_index.chunks) == count
    assert journal.read_chunks([held.log_index.chunk_journal_locations[-1]])[0]
    with pytest.raises(StorageFull):
        journal.write(made[count : count + 40])


def test_a_segment_prepared_ahead_is_used() -> None:
    disk = Disk()
    journal = opened(disk)
    journal.write(begin("a"))
    journal.preallocate_segment_if_needed()
    assert "spare" not in disk.list_directory(DIRECTORY)
    made = entries("a", 40)
    for record in made[:20]:
        journal.write([record])
    journal.preallocate_segment_if_needed()
    journal.preallocate_segment_if_needed()
    assert "spare" in disk.list_directory(DIRECTORY)
    allocations = disk.log.count("allocate")
    disk.capacity = 0
    for record in made[20:]:
        journal.write([record])
    assert list_segment_numbers(disk, DIRECTORY) == [1, 2]
    assert disk.log.count("allocate") == allocations + 1
    assert "spare" not in disk.list_directory(DIRECTORY)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 1 MiB if we may mount one, else files of at most 150 kB."""
    mounted = (
        os.geteuid() == 0
        and not subprocess.run(
            ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(tmp_path)],
            check=False,
            capture_output=True,
        ).returncode
    )
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    if not mounted:
        resource.setrlimit(resource.RLIMIT_FSIZE, (150_000, limits[1]))
    yield tmp_path
    if mounted:
        subprocess.run(["umount", "--lazy", str(tmp_path)], check=True)
    else:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


def test_a_real_disk_that_is_full_is_told_apart_from_one_that_fails(small_disk: Path) -> None:
    made = entries("a", 400, size=4096)
    journal = Journal.open(small_disk, OWNER, segment_bytes=256 << 10)
    journal.write(begin("a"))
    filler = small_disk / "filler"
    filler.write_bytes(bytes(400_000 if os.path.ismount(small_disk) else 0))
    count = _write_until_full(journal, made)
    journal.sync()
    journal.close()
    journal = Journal.open(small_disk, OWNER, segment_bytes=256 << 10)
    locations = journal.recovered_logs["a"].log_index.chunk_journal_locations
    assert len(locations) == count > 10
    assert journal.read_chunks([locations[-1]])[0]
    filler.unlink()
    if os.path.ismount(small_disk):
        journal.write(made[count : count + 20])
        journal.sync()
        assert journal.read_chunks([locations[0]])[0]
    journal.close()


def test_a_real_journal_survives_a_start(tmp_path: Path) -> None:
    directory = tmp_path / "new" / "directory"
    journal = Journal.open(directory, OWNER, segment_bytes=64 << 10)
    journal.write(begin("a"))
    for record in entries("a", 40, size=4096):
        journal.write([record])
        journal.sync()
        journal.preallocate_segment_if_needed()
    with pytest.raises(Unreachable):
        Journal.open(directory, OWNER, lock_seconds=0)
    journal.close()
    again = Journal.open(directory, OWNER, segment_bytes=64 << 10)
    assert len(observe(again)["a"].chunks) == 40
    again.close()


def test_a_disk_that_cannot_reserve_for_another_reason_breaks_the_journal(tmp_path: Path) -> None:
    class Failing(RealFileSystem):
        """Reserves the first segment only, and room for a checkpoint."""

        calls = 0

        def allocate(self, descriptor: int, size: int) -> None:
            self.calls += 1
            if self.calls > 2:
                raise OSError(errno.EIO, "no")
            super().allocate(descriptor, size)

    journal = Journal.open(tmp_path, OWNER, Failing(), segment_bytes=32 << 10)
    with pytest.raises(StorageFailed):
        journal.write(entries("a", 60))
    journal.close()


def test_a_part_whose_segments_were_removed_meanwhile_is_missed_and_ends_nothing(tmp_path: Path) -> None:
    journal = Journal.open(tmp_path, OWNER, segment_bytes=256 << 10)
    with pytest.raises(Corrupt, match="segment file is missing"):
        journal.read_chunks([JournalRecordLocation(7, 8192, 1000)])
    journal.close()


def test_segments_start_small_and_double(tmp_path):
    def newest_mebibytes():
        return segment_path(tmp_path, journal.newest_segment_number).stat().st_size >> 20

    for _ in range(3):  # restarts alone do not make them grow
        Journal.open(tmp_path, OWNER).close()
    journal = Journal.open(tmp_path, OWNER)
    journal.preallocate_segment_if_needed()
    assert sum(one.stat().st_size for one in tmp_path.iterdir()) < 9 << 20
    sizes = [newest_mebibytes()]
    for _ in range(4):
        journal.reserve_space(sizes[-1] << 20)
        sizes.append(newest_mebibytes())
    journal.close()
    assert sizes == [8, 16, 32, 64, 64]
