"""A replica's file and idempotency keys move to a primary's directory."""

import contextlib
import itertools
import os

import pytest
from tests.support.replica_world import DATABASE, Primary, doomed

from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.actors.replica.file import ReplicaFile
from raylite.actors.replica.in_process import InProcessReplica
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.generation import DatabaseFileGeneration, check_file_for_move
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT, PAGE_SIZE
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt
from raylite.protocol.query import IDEMPOTENCY_KEY_BYTES, Mode, Query, Statement


@pytest.fixture
def lock(tmp_path):
    with contextlib.ExitStack() as stack:

        def lock(name):
            directory = DatabaseDirectory.create_and_lock(tmp_path / name, 0)
            stack.callback(directory.unlock)
            return directory

        yield lock


def at(sequence):
    return Bookmark(1, sequence, bytes(4), sequence.to_bytes(12))


def add(directory, after, through, size=1, **bounds):
    keys = IdempotencyKeys(after, **bounds)
    for sequence in range(after + 1, through + 1):
        keys.add_write_results(sequence, [sequence.to_bytes(IDEMPOTENCY_KEY_BYTES) + bytes(size)])
    directory.add_idempotency_keys(at(after), at(through), keys)


def forgotten(directory, sequence):
    """Return the last forgotten entry, after checking that exactly the later keys are known."""
    keys = directory.read_idempotency_keys(at(sequence))
    known = [n for n in range(100) if keys.find_write_result(n.to_bytes(IDEMPOTENCY_KEY_BYTES))]
    assert known == [*range(keys.evicted_through_sequence + 1, sequence + 1)]
    return keys.evicted_through_sequence


@pytest.mark.slow
def test_added_keys_are_merged_and_stay_readable_at_both_ends_of_a_checkpoint(lock):
    directory = lock("replica")
    for sequence in range(60):
        add(directory, sequence, sequence + 1, 15_000)
        assert forgotten(directory, sequence) == forgotten(directory, sequence + 1) == 0
    assert (directory.path / "keys.added").stat().st_size < 300_000


def test_added_keys_go_once_a_replay_or_checkpoint_saves_all_keys(lock):
    directory = lock("primary")
    generation = DatabaseFileGeneration.create_empty(directory, DATABASE, "")
    add(directory, 0, 1)
    generation.set_applied_position(at(1))
    assert (directory.path / "keys.added").exists()
    generation.set_applied_position(at(2), IdempotencyKeys(2))
    assert not (directory.path / "keys.added").exists()


def test_keys_before_a_gap_count_as_forgotten(lock):
    directory = lock("replica")
    add(directory, 0, 2)
    add(directory, 2, 9, max_keys=3)
    assert forgotten(directory, 9) == 6
    add(directory, 10, 12)
    assert forgotten(directory, 12) == 10


@pytest.mark.slow
def test_damaged_record_is_never_used_and_hides_no_later_one(lock):
    directory = lock("replica")
    add(directory, 0, 2)
    add(directory, 2, 4)
    path = directory.path / "keys.added"
    data = path.read_bytes()
    for offset in range(len(data)):
        for damaged in (data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :], data[:offset]):
            path.write_bytes(damaged)
            assert forgotten(directory, 4) == 4
    add(directory, 2, 5)
    assert forgotten(directory, 5) == 0


def test_moved_file_has_no_uncommitted_entry_and_no_reader(tmp_path, lock):
    source = lock("replica")
    with contextlib.closing(Primary.with_rows(tmp_path / "origin")) as origin:
        origin.checkpoint()
    with contextlib.closing(
        ReplicaFile(DatabaseFileGeneration.take_over_previous_file(source, DATABASE))
    ) as file:
        for entry in (*origin.entries, doomed(origin.tail, 5)):
            file.append_log_chunks(entry.chunks, entry.encoded)
        file.make_visible_to_readers(origin.tail)
        assert file.checkpoint()
    query = Query(DATABASE, Mode.RUN, (Statement("SELECT count(*) FROM t"),), "", 9.0)
    with contextlib.closing(InProcessReplica(file.database_path.parent)) as reader:
        assert reader.read(query, None, 9.0)
        moved = DatabaseFileGeneration.move_file(source, lock("primary"), DATABASE)
        assert reader.read(query, None, 9.0) is None
    assert moved.applied_position == origin.tail
    assert os.listdir(moved.folder_path) == ["database"]
    assert moved.database_path.read_bytes() == origin.path.read_bytes()


def test_file_is_not_taken_while_this_process_has_a_connection_to_it(lock):
    source = lock("replica")
    with contextlib.closing(
        ReplicaFile(DatabaseFileGeneration.take_over_previous_file(source, DATABASE))
    ) as file:
        reader = InProcessReplica(file.database_path.parent)
    with contextlib.closing(reader):
        assert reader.read(Query(DATABASE, Mode.RUN, (Statement("SELECT 1"),), "", 9.0), None, 9.0)
        with pytest.raises(Corrupt, match="in this process"):
            check_file_for_move(source, DATABASE)
    assert check_file_for_move(source, DATABASE) == file.stored_file_metadata


def test_crash_during_a_move_leaves_no_file_with_a_wrong_position(tmp_path, lock, monkeypatch):
    contents = {0: EMPTY_DATABASE_FILE_CONTENT, 1: b"1" * PAGE_SIZE, 2: b"2" * PAGE_SIZE}

    def crashing(call):
        def step(*arguments, **options):
            if next(remaining) <= 0:
                raise SystemExit
            return call(*arguments, **options)

        return step

    for steps in itertools.count():
        for n in (1, 2):
            DatabaseFileGeneration.prepopulate_with_database_file(
                tmp_path / f"{steps}-{n}", DATABASE, at(n), lambda path, n=n: path.write_bytes(contents[n])
            )
        target, source = lock(f"{steps}-1"), lock(f"{steps}-2")
        remaining, moved = itertools.count(steps, -1), None
        with monkeypatch.context() as patch, contextlib.suppress(SystemExit):
            for name in ("replace", "unlink", "mkdir", "rmdir", "pwrite"):
                patch.setattr(os, name, crashing(getattr(os, name)))
            moved = DatabaseFileGeneration.move_file(source, target, DATABASE)
        for directory in (source, target):
            found = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
            assert found.database_path.read_bytes() == contents[found.applied_position.sequence]
        if moved:
            break
    assert steps > 10
    assert found.applied_position == at(2)
