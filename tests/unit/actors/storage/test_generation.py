"""A copy's directory: one owner, a record that tells what the file holds, one folder a process."""

from __future__ import annotations

import asyncio
import os
import resource
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import combinations
from pathlib import Path

import msgspec
import pytest
from tests.support.replica_world import DATABASE, Entry, Primary

from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.actors.sqlite.engine import Engine
from raylite.actors.storage.directory import (
    DatabaseDirectory,
    DatabaseFileMetadata,
    encode_idempotency_keys_file,
)
from raylite.actors.storage.generation import DatabaseFileGeneration, DatabaseFileReplay
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT, PAGE_SIZE
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Corrupt, Unreachable


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[DatabaseDirectory]:
    made = DatabaseDirectory.create_and_lock(tmp_path / "replica", 0)
    yield made
    made.unlock()


@pytest.fixture
def primary(tmp_path: Path) -> Iterator[Primary]:
    """A primary with some entries, and its file checkpointed."""
    made = Primary(tmp_path)
    made.run("CREATE TABLE t (k INTEGER PRIMARY KEY, x)")
    for size in (100, 60_000, 10, 30_000):
        made.run(f"INSERT INTO t (x) VALUES (randomblob({size}))")
    made.empty()
    made.run("DELETE FROM t WHERE k = 2")
    made.run("VACUUM")
    made.checkpoint()
    yield made
    made.close()


def replay(generation: DatabaseFileGeneration, entries: list[Entry], position: Bookmark) -> None:
    with DatabaseFileReplay(generation, position) as running:
        for entry in entries:
            for one in entry.encoded:
                running.apply_chunk(one)


def replayed(directory: DatabaseDirectory, primary: Primary) -> DatabaseFileGeneration:
    generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    replay(generation, primary.entries, primary.tail)
    return generation


def test_a_directory_has_one_owner_and_keeps_its_id(tmp_path: Path) -> None:
    first = DatabaseDirectory.create_and_lock(tmp_path / "a", 0)
    with pytest.raises(Unreachable):
        DatabaseDirectory.create_and_lock(tmp_path / "a", 0)
    first.unlock()
    second = DatabaseDirectory.create_and_lock(tmp_path / "a", 0)
    other = DatabaseDirectory.create_and_lock(tmp_path / "b", 0)
    assert second.random_directory_id == first.random_directory_id
    assert other.random_directory_id != first.random_directory_id
    assert len(first.random_directory_id) == 32
    second.unlock()
    other.unlock()


def test_an_id_that_was_half_written_is_made_anew(tmp_path: Path) -> None:
    first = DatabaseDirectory.create_and_lock(tmp_path / "a", 0)
    first.unlock()
    (tmp_path / "a" / "lock").write_text(first.random_directory_id[:20])
    second = DatabaseDirectory.create_and_lock(tmp_path / "a", 0)
    assert len(second.random_directory_id) == 32
    assert second.random_directory_id != first.random_directory_id
    second.unlock()


def test_who_does_not_get_a_directory_takes_a_fresh_one_that_is_removed_later(tmp_path: Path) -> None:
    first = DatabaseDirectory.create_and_lock(tmp_path / "a", 0)
    second = DatabaseDirectory.lock_or_create_fallback_dir(tmp_path / "a", 0)
    assert second.path.parent == tmp_path
    assert second.path != first.path
    assert second.random_directory_id != first.random_directory_id
    first.unlock()
    third = DatabaseDirectory.lock_or_create_fallback_dir(tmp_path / "a", 0)
    assert third.path == first.path
    assert second.path.exists(), "it is in use"
    third.unlock()
    second.unlock()
    DatabaseDirectory.lock_or_create_fallback_dir(tmp_path / "a", 0).unlock()
    assert not second.path.exists()


def test_a_first_generation_is_the_empty_image_at_the_origin(directory: DatabaseDirectory) -> None:
    generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    assert generation.database_path.read_bytes() == EMPTY_DATABASE_FILE_CONTENT
    assert generation.applied_position == empty_log_bookmark(DATABASE)
    assert generation.replay_target_position is None
    assert generation.previous_file_discard_reason == ""


def test_a_replayed_file_is_the_primary_s_and_moves_on_without_wal_and_index(
    directory: DatabaseDirectory, primary: Primary
) -> None:
    first = replayed(directory, primary)
    assert first.database_path.read_bytes() == primary.path.read_bytes()
    for suffix in ("-wal", "-shm"):
        first.database_path.with_name(f"database{suffix}").write_bytes(b"left over")
    second = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    assert second.previous_file_discard_reason == ""
    assert second.applied_position == primary.tail
    assert second.folder_path != first.folder_path
    assert not first.folder_path.exists()
    assert os.listdir(second.folder_path) == ["database"]
    assert second.database_path.read_bytes() == primary.path.read_bytes()


def test_a_folder_is_never_used_twice(directory: DatabaseDirectory) -> None:
    names = [
        DatabaseFileGeneration.take_over_previous_file(directory, DATABASE).folder_path.name for _ in range(3)
    ]
    names += [
        DatabaseFileGeneration.create_empty(directory, DATABASE, "for a reason").folder_path.name
        for _ in range(3)
    ]
    assert sorted(set(names)) == names


def test_a_replay_goes_on_where_the_file_is(directory: DatabaseDirectory, primary: Primary) -> None:
    replay(
        DatabaseFileGeneration.take_over_previous_file(directory, DATABASE),
        primary.entries[:3],
        primary.entries[2].position,
    )
    generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    assert generation.applied_position == primary.entries[2].position
    replay(generation, primary.entries[3:], primary.tail)
    assert generation.database_path.read_bytes() == primary.path.read_bytes()


def test_a_replay_that_was_cut_short_leaves_a_goal_that_the_next_must_pass(
    directory: DatabaseDirectory, primary: Primary
) -> None:
    goal = primary.entries[-1].position
    running = DatabaseFileReplay(DatabaseFileGeneration.take_over_previous_file(directory, DATABASE), goal)
    running.__enter__()
    running.apply_chunk(primary.entries[0].encoded[0])
    running.__exit__(KeyboardInterrupt)
    generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    assert (generation.applied_position, generation.replay_target_position) == (
        empty_log_bookmark(DATABASE),
        goal,
    )
    replay(generation, primary.entries, goal)
    assert (generation.applied_position, generation.replay_target_position) == (goal, None)
    assert generation.database_path.read_bytes() == primary.path.read_bytes()


@pytest.mark.slow
def test_a_replay_that_ends_before_an_older_goal_leaves_that_to_the_next(
    directory: DatabaseDirectory, primary: Primary
) -> None:
    """Cold storage may be behind what a checkpoint had begun to copy: such files were fetched anew, whole."""
    entries = primary.entries
    for start, end, goal in combinations(range(len(entries)), 3):
        generation = DatabaseFileGeneration.create_empty(directory, DATABASE, "")
        replay(generation, entries[: start + 1], entries[start].position)
        running = DatabaseFileReplay(generation, entries[goal].position)
        running.__enter__()
        for one in [one for entry in entries[start + 1 : goal + 1] for one in entry.encoded]:
            running.apply_chunk(one)
        running.__exit__(KeyboardInterrupt)
        replay(
            DatabaseFileGeneration.take_over_previous_file(directory, DATABASE),
            entries[start + 1 : end + 1],
            entries[end].position,
        )
        Engine.open_replica_reader(str(directory.list_file_generation_folders()[-1] / "database")).close()
        generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
        assert (generation.applied_position, generation.replay_target_position) == (
            entries[end].position,
            entries[goal].position,
        )
        replay(generation, entries[end + 1 :], primary.tail)
        assert (generation.applied_position, generation.replay_target_position) == (primary.tail, None)
        assert generation.database_path.read_bytes() == primary.path.read_bytes()


def test_a_goal_of_an_epoch_before_that_of_the_end_is_not_in_the_log(
    directory: DatabaseDirectory, primary: Primary, tmp_path: Path
) -> None:
    """The log was rebuilt without its last entries; the goal would never have been reached."""
    with closing(Primary(tmp_path / "other", epoch=2)) as rebuilt:
        rebuilt.run("CREATE TABLE t (k INTEGER PRIMARY KEY, x)")
        generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
        generation.set_replay_target_position(primary.tail)
        with pytest.raises(Corrupt, match="may contain newer writes"):
            replay(generation, rebuilt.entries, rebuilt.tail)


def test_a_goal_that_is_not_in_the_log_is_corrupt(
    directory: DatabaseDirectory, primary: Primary, tmp_path: Path
) -> None:
    lost = Primary(tmp_path / "other", epoch=2)
    lost.run("CREATE TABLE lost (x)")
    generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    generation.set_replay_target_position(lost.tail)
    lost.close()
    with pytest.raises(Corrupt, match="did not reach the target entry"):
        replay(generation, primary.entries, primary.tail)
    assert generation.replay_target_position is not None


@pytest.mark.parametrize("kept", [0, 1, 3])
def test_a_replay_that_ends_too_early_is_corrupt(
    directory: DatabaseDirectory, primary: Primary, kept: int
) -> None:
    generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    with pytest.raises(Corrupt):
        replay(generation, primary.entries[:kept], primary.tail)
    assert generation.replay_target_position == primary.tail


def test_a_replay_takes_nothing_out_of_order_and_nothing_beyond_its_end(
    directory: DatabaseDirectory, primary: Primary
) -> None:
    generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    with pytest.raises(Corrupt), DatabaseFileReplay(generation, primary.tail) as running:
        running.apply_chunk(primary.entries[2].encoded[0])
    with pytest.raises(Corrupt):
        replay(generation, primary.entries, primary.entries[1].position)


def test_a_first_page_with_an_impossible_size_costs_the_file_and_not_the_start(
    directory: DatabaseDirectory, primary: Primary
) -> None:
    generation = replayed(directory, primary)
    directory.write_file_metadata(
        msgspec.structs.replace(generation.file_metadata, replay_target_position=primary.tail)
    )
    with generation.database_path.open("r+b") as file:
        os.pwrite(file.fileno(), b"\xff" * 4, 28)
    _, hard = limit = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 30, hard))
    try:
        again = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limit)
    assert "page 1 gives an invalid database size" in again.previous_file_discard_reason
    assert (again.applied_position, again.replay_target_position, again.database_path.read_bytes()) == (
        empty_log_bookmark(DATABASE),
        None,
        EMPTY_DATABASE_FILE_CONTENT,
    )
    replay(again, primary.entries, primary.tail)
    assert again.database_path.read_bytes() == primary.path.read_bytes()


def test_a_goal_is_never_lowered(directory: DatabaseDirectory, primary: Primary) -> None:
    generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    generation.set_replay_target_position(primary.entries[3].position)
    with pytest.raises(Corrupt):
        generation.set_replay_target_position(primary.entries[1].position)
    generation.set_replay_target_position(primary.entries[4].position)
    generation.set_applied_position(primary.entries[4].position)
    assert generation.replay_target_position is None


def change(directory: DatabaseDirectory, record: DatabaseFileMetadata | None, what: str) -> None:
    """Makes the directory doubtful."""
    assert record is not None
    database = directory.list_file_generation_folders()[-1] / "database"
    match what:
        case "another boot":
            directory.write_file_metadata(msgspec.structs.replace(record, boot_id="another"))
        case "no file":
            database.unlink()
        case "two files":
            (directory.create_generation_folder() / "database").write_bytes(EMPTY_DATABASE_FILE_CONTENT)
        case "half a page":
            with database.open("r+b") as file:
                file.truncate(PAGE_SIZE + 100)
        case "a torn record":
            (directory.path / "record").write_bytes(record.encode()[:-5])
        case "another version":
            (directory.path / "record").write_bytes(record.encode().replace(b'"version":2', b'"version":3'))
        case _:
            (directory.path / "record").write_bytes(record.encode().replace(b"-", b"?"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "what",
    [
        "another boot",
        "no file",
        "two files",
        "half a page",
        "a torn record",
        "another version",
        "no bookmark",
    ],
)
def test_whatever_is_doubtful_is_thrown_away_and_said(
    directory: DatabaseDirectory, primary: Primary, what: str
) -> None:
    replayed(directory, primary)
    change(directory, directory.read_file_metadata(), what)
    generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    assert generation.previous_file_discard_reason
    assert generation.database_path.read_bytes() == EMPTY_DATABASE_FILE_CONTENT
    assert (generation.applied_position, generation.replay_target_position) == (
        empty_log_bookmark(DATABASE),
        None,
    )
    assert directory.list_file_generation_folders() == [generation.folder_path]


def test_the_file_of_another_database_is_thrown_away(directory: DatabaseDirectory, primary: Primary) -> None:
    replayed(directory, primary)
    generation = DatabaseFileGeneration.take_over_previous_file(directory, "other")
    assert generation.previous_file_discard_reason
    assert generation.applied_position == empty_log_bookmark("other")


def test_a_forgotten_copy_begins_empty(directory: DatabaseDirectory, primary: Primary) -> None:
    forgotten = replayed(directory, primary)
    forgotten.invalidate()
    forgotten.set_applied_position(primary.entries[0].position)
    generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    assert generation.applied_position == empty_log_bookmark(DATABASE)
    assert generation.database_path.read_bytes() == EMPTY_DATABASE_FILE_CONTENT


def test_a_process_that_died_before_its_first_record_leaves_nothing_that_counts(
    directory: DatabaseDirectory,
) -> None:
    (directory.create_generation_folder() / "database").write_bytes(b"x" * PAGE_SIZE)
    generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    assert generation.database_path.read_bytes() == EMPTY_DATABASE_FILE_CONTENT


@pytest.mark.parametrize(
    "record",
    [b"", b"\xff", b'{"version":2,"database_id":"\xff"}', b'{"x":' + b"[" * 100_000],
    ids=["empty", "no text", "text that is no UTF-8", "deeper than can be read"],
)
def test_a_record_of_any_bytes_leads_to_an_empty_file(
    directory: DatabaseDirectory, primary: Primary, record: bytes
) -> None:
    replayed(directory, primary)
    (directory.path / "record").write_bytes(record)
    generation = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    assert generation.previous_file_discard_reason
    assert generation.applied_position == empty_log_bookmark(DATABASE)


def test_no_flipped_bit_of_a_record_is_believed(directory: DatabaseDirectory, primary: Primary) -> None:
    """One made an epoch of 2,097,154 of 2: that replica showed the same for ever, as what everybody waited for."""
    replayed(directory, primary)
    record = directory.read_file_metadata()
    assert record is not None
    whole = record.encode()
    assert DatabaseFileMetadata.decode(whole) == record
    for bit in range(8 * len(whole)):
        damaged = bytearray(whole)
        damaged[bit // 8] ^= 1 << bit % 8
        with pytest.raises(Corrupt):
            DatabaseFileMetadata.decode(bytes(damaged))


def test_acquire_waits_for_the_lock_without_holding_a_thread(tmp_path: Path) -> None:
    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        owner = DatabaseDirectory.create_and_lock(tmp_path / "a", 0)
        owner.temp_file_folder.mkdir()
        cancelled, waiting = (
            asyncio.create_task(DatabaseDirectory.lock_or_create_fallback_dir_async(owner.path, 30))
            for _ in range(2)
        )
        await asyncio.sleep(0)
        await asyncio.to_thread(int)
        cancelled.cancel()
        await asyncio.wait([cancelled])
        assert not waiting.done()
        owner.unlock()
        successor = await waiting
        assert successor.random_directory_id == owner.random_directory_id
        assert not successor.temp_file_folder.exists()
        successor.unlock()

    asyncio.run(main())


def test_shorter_record_and_keys_replace_longer_ones(tmp_path: Path) -> None:
    directory = DatabaseDirectory.create_and_lock(tmp_path, 0)
    short = DatabaseFileMetadata(DATABASE, directory.boot_id, empty_log_bookmark(DATABASE))
    directory.write_file_metadata(
        msgspec.structs.replace(short, replay_target_position=short.applied_position)
    )
    (tmp_path / "keys").write_bytes(bytes(10_000))
    directory.write_file_metadata(short)
    directory.write_idempotency_keys(short.applied_position, IdempotencyKeys(0))
    assert directory.read_file_metadata() == short
    assert (tmp_path / "keys").read_bytes() == encode_idempotency_keys_file(
        short.applied_position, IdempotencyKeys(0)
    )
    directory.unlock()
