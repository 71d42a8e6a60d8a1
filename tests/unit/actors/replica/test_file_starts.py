"""What a copy is after a full disk, a stolen lock, the end of its process, or a checkpoint that was half done."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import apsw
import pytest
from tests.support.replica_process import check_of
from tests.support.replica_world import DATABASE, Copy, Primary, Process, doomed

from raylite.actors.replica.file import ReplicaFile
from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.connection import connect
from raylite.actors.sqlite.engine import Engine
from raylite.actors.storage.directory import DatabaseDirectory, DatabaseFileMetadata
from raylite.actors.storage.files import RealWalFileOperations
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import Corrupt, StorageFull
from raylite.protocol.replication.chunk import decode_pages


@pytest.fixture
def primary(tmp_path: Path) -> Iterator[Primary]:
    with closing(Primary.with_rows(tmp_path)) as made:
        yield made


@pytest.fixture
def copy(tmp_path: Path, primary: Primary, process: Process) -> Iterator[Copy]:
    with closing(Copy(tmp_path / "replica", primary, process)) as made:
        yield made


# A full disk


class Full(RealWalFileOperations):
    """A disk that has room for so many more bytes of the WAL."""

    def __init__(self) -> None:
        self.room: int | None = None

    def write(self, fd: int, data: bytes | bytearray, offset: int) -> None:
        if self.room is None:
            super().write(fd, data, offset)
            return
        part = min(self.room, len(data))
        super().write(fd, data[:part], offset)
        self.room -= part
        if part < len(data):
            raise StorageFull("a copy's WAL", "no space left")


@pytest.fixture
def full(tmp_path: Path, primary: Primary, process: Process) -> Iterator[tuple[Copy, Full]]:
    disk = Full()
    made = Copy(tmp_path / "full", primary, process, disk)
    made.apply(*primary.entries[:2])
    yield made, disk
    made.close()


def test_a_full_disk_leaves_the_copy_as_it_was(full: tuple[Copy, Full], primary: Primary) -> None:
    copy, disk = full
    for room in (0, 100, 3 * PAGE_SIZE):
        disk.room = room
        with pytest.raises(StorageFull):
            copy.append(primary.entries[2])
        copy.file.discard_log_chunks_after(primary.entries[1].position)
        copy.check(whole=True)
        disk.room = None
    copy.apply(*primary.entries[2:])
    copy.check(whole=True)


def test_a_start_without_free_space_keeps_the_next_one_from_nothing(full: tuple[Copy, Full]) -> None:
    """Who kept its error kept its lock, too."""
    copy, disk = full
    copy.close()
    copy.directory = DatabaseDirectory.create_and_lock(copy.directory.path, 0)
    disk.room = 0
    with pytest.raises(StorageFull) as kept:
        ReplicaFile(DatabaseFileGeneration.take_over_previous_file(copy.directory, DATABASE), disk)
    disk.room = None
    copy.generation = DatabaseFileGeneration.take_over_previous_file(copy.directory, DATABASE)
    copy.file = ReplicaFile(copy.generation, disk)
    copy.is_open = bool(kept.value.__traceback__)
    copy.check(whole=True)


def test_a_quota_that_a_checkpoint_reaches_is_a_full_disk(copy: Copy, primary: Primary) -> None:
    """SQLite tells that from a full disk, and the replica ended, again and again."""
    copy.apply(*primary.entries)
    assert copy.file.checkpoint()
    copy.apply(primary.run("INSERT INTO t (x) VALUES (randomblob(9000))"))
    _, hard = limit = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (copy.file.database_path.stat().st_size, hard))
    try:
        with pytest.raises(StorageFull):
            copy.file.checkpoint()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limit)
    copy.check(whole=True)
    assert copy.file.checkpoint()
    copy.check(whole=True)


@pytest.mark.parametrize("room", [0, 32, 5000])
def test_a_disk_that_fills_in_a_checkpoint_ends_the_copy_and_not_its_readers(
    full: tuple[Copy, Full], primary: Primary, room: int
) -> None:
    copy, disk = full
    copy.append(primary.entries[2], primary.entries[3])
    disk.room = room
    with pytest.raises(StorageFull):
        copy.file.checkpoint()
    disk.room = None
    copy.check(whole=True)
    with pytest.raises(Corrupt, match="lost"):
        copy.file.make_visible_to_readers(primary.entries[2].position)
    copy.check(whole=True)
    copy.close()
    copy.open()
    assert copy.file.reader_visible_position == primary.entries[1].position
    copy.apply(*primary.entries[2:])
    copy.check(whole=True)


def test_without_free_space_to_set_aside_what_is_not_committed_a_checkpoint_says_so(
    copy: Copy, primary: Primary
) -> None:
    copy.apply(*primary.entries[:3])
    last = primary.entries[2].position
    for _ in range(150):
        small = doomed(last, 1)
        copy.append(small)
        last = small.position
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100 * PAGE_SIZE, hard))
    try:
        with pytest.raises(StorageFull):
            copy.file.checkpoint()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    copy.check(whole=True)
    assert copy.file.discard_unpublished_entries() == primary.entries[2].position
    copy.apply(*primary.entries[3:])
    copy.check(whole=True)


class Robbed(DatabaseDirectory):
    """While a checkpoint notes what it did, and the guard is down, another client takes the write lock."""

    thief: Connection | None = None

    def write_file_metadata(self, record: DatabaseFileMetadata) -> None:
        super().write_file_metadata(record)
        if self.thief and not record.replay_target_position:
            self.thief.execute("BEGIN IMMEDIATE")


def test_a_copy_whose_write_lock_another_took_in_a_checkpoint_takes_nothing_more(
    tmp_path: Path, primary: Primary
) -> None:
    directory = Robbed.create_and_lock(tmp_path / "robbed", 0)
    file = ReplicaFile(DatabaseFileGeneration.take_over_previous_file(directory, DATABASE))
    first = primary.entries[0]
    file.append_log_chunks(first.chunks, first.encoded)
    file.make_visible_to_readers(first.position)
    directory.thief = connect(str(file.database_path), apsw.SQLITE_OPEN_READWRITE)
    with pytest.raises(Corrupt):
        file.checkpoint()
    with pytest.raises(Corrupt, match="write lock"):
        file.discard_log_chunks_after(first.position)
    directory.thief.close()
    file.close()
    directory.unlock()


# What the next process finds


def test_the_next_process_begins_at_the_last_checkpoint(copy: Copy, primary: Primary) -> None:
    copy.apply(*primary.entries[:3])
    assert copy.file.checkpoint()
    copy.apply(primary.entries[3])
    copy.append(primary.entries[4], doomed(primary.entries[4].position, 7))
    copy.close()
    copy.open()
    assert copy.file.reader_visible_position == primary.entries[2].position
    copy.check(whole=True)
    copy.apply(*primary.entries[3:])
    copy.check(whole=True)


def half_copied(copy: Copy, primary: Primary) -> None:
    """Makes it the copy of a process that died in a checkpoint: of its pages only page 1 reached the file."""
    copy.apply(*primary.entries[:2])
    assert copy.file.checkpoint()
    copy.close()
    copy.generation.set_replay_target_position(primary.entries[4].position)
    page_one = decode_pages(primary.entries[4].encoded[0])[1].contents[0]
    with copy.file.database_path.open("r+b") as file:
        file.write(page_one)
    copy.open()


def test_what_a_checkpoint_left_half_done_is_whole_before_it_is_visible(copy: Copy, primary: Primary) -> None:
    half_copied(copy, primary)
    assert not copy.file.is_consistent
    Engine.open_replica_reader(str(copy.file.database_path)).close()
    assert copy.file.min_consistent_position == primary.entries[4].position
    copy.append(*primary.entries[2:4])
    copy.file.make_visible_to_readers(primary.entries[3].position)
    assert not copy.file.is_consistent
    assert copy.file.reader_visible_position == primary.entries[1].position
    assert not copy.file.checkpoint()
    copy.append(primary.entries[4], primary.entries[5])
    copy.file.make_visible_to_readers(primary.entries[5].position)
    assert copy.file.is_consistent
    copy.check(whole=True)
    assert copy.file.checkpoint()
    assert copy.file.stored_file_metadata.replay_target_position is None
    copy.close()
    primary.checkpoint()
    assert copy.file.database_path.read_bytes() == primary.path.read_bytes()


def test_a_goal_that_is_not_in_the_log_makes_the_copy_unusable(copy: Copy, primary: Primary) -> None:
    copy.apply(*primary.entries[:2])
    copy.close()
    copy.generation.set_replay_target_position(doomed(primary.entries[1].position, 3).position)
    copy.open()
    with pytest.raises(Corrupt, match="not in the log"):
        copy.apply(*primary.entries)
    copy.file.mark_unusable()
    copy.close()
    copy.open()
    assert copy.file.reader_visible_position == empty_log_bookmark(DATABASE)
    copy.check(whole=True)


def test_what_a_checkpoint_hid_cannot_be_truncated(copy: Copy, primary: Primary) -> None:
    half_copied(copy, primary)
    copy.append(*primary.entries[2:4])
    copy.file.make_visible_to_readers(primary.entries[2].position)
    copy.file.discard_log_chunks_after(primary.entries[2].position)
    with pytest.raises(Corrupt, match="later entries are committed"):
        copy.file.discard_log_chunks_after(primary.entries[1].position)
    copy.close()


def test_what_is_taken_back_of_a_copy_that_is_not_whole_comes_again(copy: Copy, primary: Primary) -> None:
    """So it is without room: what was confirmed then counted as shown, and ended the process."""
    half_copied(copy, primary)
    copy.append(*primary.entries[2:4])
    copy.file.make_visible_to_readers(primary.entries[3].position)
    assert copy.file.discard_unpublished_entries() == primary.entries[1].position
    copy.append(*primary.entries[2:6])
    copy.file.make_visible_to_readers(primary.entries[5].position)
    assert copy.file.is_consistent
    copy.check(whole=True)


@pytest.mark.slow
def test_sqlite_s_checks_pass_on_a_copy_of_many_small_transactions(copy: Copy, primary: Primary) -> None:
    copy.apply(*primary.entries)
    for number in range(150):
        copy.apply(primary.run("INSERT INTO t (x) VALUES (?)", number))
        if number % 40 == 39:
            assert copy.file.checkpoint()
    copy.check(whole=True)
    assert check_of(copy.near()) == "ok"
