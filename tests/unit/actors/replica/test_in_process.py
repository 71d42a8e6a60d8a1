"""A replica's copy, read by a process that asks nobody: what it may show, and when somebody has to be asked instead."""

from __future__ import annotations

import asyncio
import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.support.replica_world import DATABASE, Copy, Primary, Process, doomed

from raylite.actors.replica.database import ReplicaDatabase
from raylite.actors.replica.file import ReplicaFile
from raylite.actors.replica.in_process import InProcessReplica
from raylite.actors.replica.reads import PendingReads
from raylite.actors.scheduler.read_pool import ReadPool
from raylite.actors.scheduler.request import ScheduledRequest
from raylite.actors.scheduler.resources import SqlExecutionResources
from raylite.actors.scheduler.workers import DatabaseWorkerThreads
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.sqlite.result_limits import ResultSizeLimiter
from raylite.actors.storage.directory import REPLICA_POSITION_FILE_NAME, DatabaseDirectory
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.protocol import limits
from raylite.protocol.bookmark import PACKED_BOOKMARK_BYTES, Bookmark
from raylite.protocol.config import Config
from raylite.protocol.query import Mode, Query, Statement
from raylite.protocol.sql.hints import FastStatementCache
from raylite.runtime.platform import machine


def asked(sql: str) -> Query:
    return Query(DATABASE, Mode.RUN, (Statement(sql),), "", 10.0)


COUNT = asked("SELECT count(*) FROM t")


@pytest.fixture
def primary(tmp_path: Path) -> Iterator[Primary]:
    with closing(Primary(tmp_path)) as made:
        made.run("CREATE TABLE t (k INTEGER PRIMARY KEY)")
        for _ in range(5):
            made.run("INSERT INTO t VALUES (?)", made.tail.sequence + 1)
        yield made


@pytest.fixture
def copy(tmp_path: Path, primary: Primary, process: Process) -> Iterator[Copy]:
    with closing(Copy(tmp_path / "replica", primary, process)) as made:
        made.apply(*primary.entries[:3])
        made.file.write_heartbeat_for_local_readers()
        yield made


@pytest.fixture
def reader(tmp_path: Path, copy: Copy) -> Iterator[InProcessReplica]:
    found = InProcessReplica.find_live_replica(tmp_path / "replica")
    assert found
    with closing(found):
        yield found


def count(reader: InProcessReplica, seen: Bookmark | None = None) -> tuple[object, Bookmark] | None:
    found = reader.read(COUNT, seen, 10.0)
    return (found[0].results[0].rows[0][0], found[1]) if found else None


def test_it_shows_what_is_published_and_no_more(
    copy: Copy, reader: InProcessReplica, primary: Primary
) -> None:
    assert count(reader) == (2, primary.entries[2].position)
    copy.append(primary.entries[3])
    assert count(reader) == (2, primary.entries[2].position)
    copy.file.make_visible_to_readers(primary.entries[3].position)
    assert count(reader) == (3, primary.entries[3].position)


def test_a_session_that_has_seen_more_asks_the_replica(
    copy: Copy, reader: InProcessReplica, primary: Primary
) -> None:
    for seen, there in ((0, 2), (2, 2), (3, None), (4, None)):
        found = count(reader, primary.entries[seen].position)
        assert (found[0] if found else None) == there
    copy.apply(primary.entries[3])
    assert count(reader, primary.entries[3].position) == (3, primary.entries[3].position)


def test_what_a_bookmark_of_another_epoch_or_database_is_worth_only_the_replica_knows(
    reader: InProcessReplica, primary: Primary
) -> None:
    seen = primary.entries[1].position
    assert count(reader, seen)
    assert not count(reader, msgspec.structs.replace(seen, epoch=0))
    assert not count(reader, msgspec.structs.replace(seen, epoch=2))
    assert not count(reader, msgspec.structs.replace(seen, history=b"abcd"))


@pytest.mark.parametrize(
    "sql",
    [
        "INSERT INTO t VALUES (77)",
        "SELECT * FROM missing",
        "SELECT abs(-9223372036854775808)",
        "PRAGMA user_version = 3",
        "ATTACH 'other' AS other",
        "BEGIN",
    ],
)
def test_what_writes_or_fails_is_for_the_replica(reader: InProcessReplica, sql: str) -> None:
    assert reader.read(asked(sql), None, 10.0) is None
    assert count(reader)


def test_what_takes_long_is_ended_and_left_to_the_replica(reader: InProcessReplica) -> None:
    endless = "WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"
    assert reader.read(asked(endless), None, 0.01) is None
    assert count(reader)


def test_a_mark_that_is_torn_is_not_believed(copy: Copy, reader: InProcessReplica) -> None:
    marks = copy.file.database_path.with_name(REPLICA_POSITION_FILE_NAME)
    with marks.open("r+b", buffering=0) as file:
        for torn in range(0, 4 * PACKED_BOOKMARK_BYTES, 7):
            file.seek(torn)
            (byte,) = file.read(1)
            file.seek(torn)
            file.write(bytes([byte ^ 1]))
            assert count(reader) is None
            file.seek(torn)
            file.write(bytes([byte]))
            assert count(reader)


def test_a_replica_that_does_not_say_that_it_lives_is_not_read(
    tmp_path: Path, copy: Copy, reader: InProcessReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert reader.is_alive
    monkeypatch.setattr(limits, "IN_PROCESS_READ_HEARTBEAT_TIMEOUT_SECONDS", 0.0)
    assert not reader.is_alive
    assert InProcessReplica.find_live_replica(tmp_path / "replica") is None


def test_after_a_restart_of_the_machine_a_copy_is_none_before_its_replica_is_back(
    tmp_path: Path, copy: Copy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It was not synced; and the clock may show any time, that of the replica's last sign of life, too."""
    monkeypatch.setattr(machine.current_machine, "boot_id", lambda: "another")
    assert InProcessReplica.find_live_replica(tmp_path / "replica") is None


def test_a_copy_that_began_empty_is_read_once_it_has_what_was_committed_then(
    tmp_path: Path, primary: Primary
) -> None:
    """A new session was told that there is no such table."""
    directory = DatabaseDirectory.create_and_lock(tmp_path / "new", 0)
    with closing(
        ReplicaFile(DatabaseFileGeneration.take_over_previous_file(directory, DATABASE), catches_up=True)
    ) as file:
        file.write_heartbeat_for_local_readers()
        found = InProcessReplica.find_live_replica(tmp_path / "new")
        assert found
        with closing(found):
            file.set_catch_up_target(primary.entries[2].position)
            for number, entry in enumerate(primary.entries[:5]):
                assert (file.can_serve_reads, count(found) is not None) == (number > 2, number > 2)
                file.append_log_chunks(entry.chunks, entry.encoded)
                file.make_visible_to_readers(entry.position)
    directory.unlock()


def test_a_process_keeps_few_connections_of_threads_that_have_ended(
    copy: Copy, reader: InProcessReplica, monkeypatch: pytest.MonkeyPatch
) -> None:

    def opened() -> int:
        files = [os.path.realpath(one) for one in Path("/proc/self/fd").iterdir()]
        return sum(one.endswith(REPLICA_POSITION_FILE_NAME) for one in files)

    monkeypatch.setattr(limits, "MAX_IDLE_IN_PROCESS_CONNECTIONS", 2)
    before = opened()
    together, share = threading.Barrier(6), machine.current_machine.lock_file_shared

    def share_together(descriptor: int) -> None:
        together.wait()
        share(descriptor)

    monkeypatch.setattr(machine.current_machine, "lock_file_shared", share_together)
    threads = [threading.Thread(target=count, args=(reader,)) for _ in range(6)]
    for one in threads:
        one.start()
    for one in threads:
        one.join()
    assert opened() <= before + 2


def test_a_fork_reads_nothing_and_leaves_its_parents_connections_alone(
    tmp_path: Path, reader: InProcessReplica
) -> None:
    assert count(reader)
    child = os.fork()
    if not child:
        try:
            os._exit(reader.is_alive or InProcessReplica.find_live_replica(tmp_path / "replica") is not None)
        finally:
            os._exit(2)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert count(reader)


@pytest.mark.slow
def test_the_next_process_of_a_copy_waits_for_readers_and_dismisses_them(
    tmp_path: Path, copy: Copy, reader: InProcessReplica, primary: Primary
) -> None:
    assert count(reader)
    marks = (copy.file.database_path.with_name(REPLICA_POSITION_FILE_NAME)).open("rb")
    machine.current_machine.lock_file_shared(marks.fileno())
    copy.close()
    begun: list[DatabaseFileGeneration] = []
    successor = threading.Thread(
        target=lambda: begun.append(
            DatabaseFileGeneration.take_over_previous_file(
                DatabaseDirectory.create_and_lock(tmp_path / "replica", 0), DATABASE
            )
        )
    )
    successor.start()
    successor.join(0.2)
    assert not begun
    assert copy.file.database_path.exists(), "it was moved away under a reader"
    marks.close()
    successor.join(10)
    assert begun
    assert not begun[0].is_newly_created_file
    assert not reader.is_alive
    assert count(reader) is None


def test_while_it_reads_it_shares_the_lock_that_the_next_process_takes(
    copy: Copy, reader: InProcessReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    execute, refused = Engine.execute, list[bool]()

    def observed(engine: Engine, *options: Any) -> Any:
        with (
            copy.file.database_path.with_name(REPLICA_POSITION_FILE_NAME).open("rb") as marks,
            pytest.raises(BlockingIOError),
        ):
            machine.current_machine.lock_file(marks.fileno())
        refused.append(True)
        return execute(engine, *options)

    monkeypatch.setattr(Engine, "execute", observed)
    assert count(reader)
    assert refused


@pytest.mark.parametrize("inline", [False, True])
def test_bookmark_of_a_read_covers_an_entry_that_became_visible_after_the_query_arrived(
    copy: Copy, primary: Primary, monkeypatch: pytest.MonkeyPatch, inline: bool
) -> None:
    query, execute = COUNT, Engine.execute

    def late(engine: Engine, *arguments: Any, **options: Any) -> ExecutionResult:
        copy.apply(primary.entries[3])
        return execute(engine, *arguments, **options)

    async def read() -> Any:
        source: Any = object.__new__(ReplicaDatabase)
        source._file = copy.file
        resources = SqlExecutionResources.for_single_database_actor("test", Config(), pytest.fail)
        workers, reads = DatabaseWorkerThreads("test", pytest.fail, resources), PendingReads(pytest.fail)
        pool = ReadPool(
            "test",
            str(copy.file.database_path),
            Config(),
            workers,
            source,
            reads,
            on_primary=False,
            extensions=(),
        )
        await reads.run_read_in_pool(pool, ScheduledRequest(query, machine.boottime(), 10.0))
        monkeypatch.setattr(FastStatementCache, "is_fast", lambda *_: True)
        monkeypatch.setattr(Engine, "execute", late)
        monkeypatch.setattr(limits, "SLOW_QUERY_THRESHOLD_SECONDS", 60.0)
        request = ScheduledRequest(query, machine.boottime(), 10.0)
        found = (
            pool.try_read_on_event_loop(query, 10.0)
            if inline
            else await reads.run_read_in_pool(pool, request)
        )
        await pool.close()
        await workers.stop()
        await resources.stop()
        return found

    execution, mark = asyncio.run(read())
    assert (execution.results[0].rows, mark) == ([(3,)], primary.entries[3].position)


def test_of_a_copy_that_is_being_removed_nobody_reads_what_is_left(
    tmp_path: Path, copy: Copy, reader: InProcessReplica, primary: Primary, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without its WAL the database is as it was at the last checkpoint, and was told to be the newest state."""
    assert copy.file.checkpoint()
    copy.apply(*primary.entries[3:])
    copy.file.write_heartbeat_for_local_readers()
    copy.file.mark_unusable()
    copy.close()
    found: list[object] = []
    remove = shutil.rmtree

    def slowly(folder: Path) -> None:
        for name in ("database-wal", "database-shm", "database"):
            if (folder / name).exists():
                (folder / name).unlink()
                found.append(count(reader, primary.entries[-1].position))
        remove(folder)

    monkeypatch.setattr(shutil, "rmtree", slowly)
    directory = DatabaseDirectory.create_and_lock(tmp_path / "replica", 0)
    assert DatabaseFileGeneration.take_over_previous_file(directory, DATABASE).is_newly_created_file
    directory.unlock()
    assert found == [None] * 3


def test_a_reader_that_never_ends_costs_the_next_process_its_copy_and_nothing_else(
    tmp_path: Path, copy: Copy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MIN_LEADER_LEASE_SECONDS", 0.05)
    with copy.file.database_path.with_name(REPLICA_POSITION_FILE_NAME).open("rb") as marks:
        machine.current_machine.lock_file_shared(marks.fileno())
        copy.close()
        directory = DatabaseDirectory.create_and_lock(tmp_path / "replica", 0)
        assert DatabaseFileGeneration.take_over_previous_file(directory, DATABASE).is_newly_created_file
        directory.unlock()


@pytest.mark.slow
def test_another_process_never_goes_back_while_entries_and_restarts_go_on(
    tmp_path: Path, copy: Copy, primary: Primary, process: Process
) -> None:
    primary.keeps_states = False
    process.send("near", DATABASE, tmp_path / "replica", 200)
    while not process.answers_within(0):  # it gives up after a minute
        primary.run("INSERT INTO t VALUES (?)", primary.tail.sequence + 1)
        copy.apply(*primary.entries[copy.file.last_appended_position.sequence :])
        copy.file.write_heartbeat_for_local_readers()
        if primary.tail.sequence % 100 == 0:
            copy.close()
            copy.open()
        elif primary.tail.sequence % 30 == 0:
            copy.file.checkpoint()
    process.receive()


def test_an_entry_that_is_taken_back_was_never_there(
    copy: Copy, reader: InProcessReplica, primary: Primary
) -> None:
    wrong = doomed(primary.entries[2].position, 6)
    copy.append(wrong)
    assert count(reader) == (2, primary.entries[2].position)
    copy.file.discard_log_chunks_after(primary.entries[2].position)
    copy.apply(primary.entries[3])
    assert count(reader) == (3, primary.entries[3].position)


def test_a_read_that_a_signal_interrupts_keeps_no_later_one_in_its_state(
    copy: Copy, reader: InProcessReplica, primary: Primary, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = asked("SELECT k FROM t")

    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    assert reader.read(rows, None, 10.0)
    with monkeypatch.context() as patch:
        patch.setattr(ResultSizeLimiter, "count_row_against_limits", interrupted)
        with pytest.raises(KeyboardInterrupt):
            reader.read(rows, None, 10.0)
    copy.apply(primary.entries[3])
    assert count(reader, primary.entries[3].position) == (3, primary.entries[3].position)


def test_barriers_separate_the_loads_of_the_marks_and_the_query(
    reader: InProcessReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    """ARM can reorder loads, so that a read would miss the entry that its mark shows."""
    steps, mapped, execute = list[str](), reader._position_file_mmap, Engine.execute

    class Recorded:
        def __getitem__(self, part: slice) -> bytes:
            steps.append(("seen", "seen again", "shown", "shown again")[part.start // PACKED_BOOKMARK_BYTES])
            return mapped[part]

    assert count(reader)
    monkeypatch.setattr(reader, "_position_file_mmap", Recorded())
    monkeypatch.setattr(machine.current_machine, "memory_barrier", lambda: steps.append("|"))
    monkeypatch.setattr(Engine, "execute", lambda *arguments: steps.append("query") or execute(*arguments))
    assert count(reader)
    assert " ".join(steps) == "shown | shown again query | seen | seen again"
