"""The primary's copy: what a checkpoint may copy into the database file, and what its record says of that."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import apsw
import pytest
from tests.simulation.system import defects
from tests.simulation.system.checker import checker
from tests.simulation.system.mutation import Defect, mutation_test

from raylite.actors.core.entry_writer import LogEntryWriter, NewlyWrittenChunk
from raylite.actors.features.extensions import WRITE_CONNECTION_EXTENSIONS
from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.connection import connect
from raylite.actors.sqlite.engine import Engine
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.actors.writer.file import PrimaryDatabaseFile
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Corrupt, StorageFull
from raylite.protocol.query import Mode, Query, Statement
from raylite.runtime.platform.machine import boottime

DATABASE = "d0c"


def asked(sql: str) -> Query:
    return Query(DATABASE, Mode.RUN, (Statement(sql),), "", 5.0)


class Copy:
    """A primary's copy in a directory of its own. made: all that it has handed on."""

    def __init__(self, path: Path) -> None:
        self.directory = DatabaseDirectory.create_and_lock(path, 0)
        self.generation = DatabaseFileGeneration.take_over_previous_file(self.directory, DATABASE)
        self.made: list[NewlyWrittenChunk] = []
        self.writer = LogEntryWriter(1, empty_log_bookmark(DATABASE), 0, lambda: 1)
        self.file = PrimaryDatabaseFile(
            self.generation, self.writer, self._take, extensions=WRITE_CONNECTION_EXTENSIONS
        )

    def _take(self, made: Sequence[NewlyWrittenChunk]) -> None:
        self.made += made

    def write(self, sql: str = "INSERT INTO t VALUES (randomblob(9000))") -> Bookmark:
        ran = self.file.run_query(asked(sql), 5.0)
        assert ran.execution_result.error is None
        return ran.newest_seen_log_position

    def close(self) -> None:
        self.file.close()
        self.directory.unlock()

    @property
    def image(self) -> bytes:
        """The database file alone, without its WAL."""
        return self.generation.database_path.read_bytes()

    def record(self) -> tuple[Bookmark, Bookmark | None]:
        found = self.directory.read_file_metadata()
        assert found is not None
        return found.applied_position, found.replay_target_position

    def reader(self) -> Connection:
        """Another connection that holds a snapshot."""
        reader = connect(str(self.generation.database_path), apsw.SQLITE_OPEN_READONLY)
        reader.execute("BEGIN; SELECT count(*) FROM t")
        return reader


@pytest.fixture
def copy(tmp_path: Path) -> Iterator[Copy]:
    made = Copy(tmp_path / "primary")
    made.write("CREATE TABLE t (a)")
    yield made
    made.close()


def test_no_page_reaches_the_file_while_an_entry_is_not_committed(copy: Copy) -> None:
    committed = copy.write()
    copy.write()
    size = copy.file.checkpoint(committed)
    assert size > 0
    assert copy.image == EMPTY_DATABASE_FILE_CONTENT
    assert copy.record() == (empty_log_bookmark(DATABASE), None)


def test_another_entry_of_the_same_sequence_is_no_confirmation(copy: Copy) -> None:
    last = copy.write()
    copy.file.checkpoint(Bookmark(2, last.sequence, last.history, bytes(12)))
    assert copy.image == EMPTY_DATABASE_FILE_CONTENT


def test_once_all_is_committed_the_file_alone_holds_it_and_the_record_says_so(
    copy: Copy, tmp_path: Path
) -> None:
    last = [copy.write() for _ in range(5)][-1]
    assert copy.file.checkpoint(last) == 0
    assert copy.record() == (last, None)
    alone = tmp_path / "alone"
    alone.write_bytes(copy.image)
    found = connect(str(alone), apsw.SQLITE_OPEN_READWRITE)
    assert list(found.execute("SELECT count(*), sum(length(a)) FROM t")) == [(5, 45_000)]
    assert list(found.execute("PRAGMA integrity_check")) == [("ok",)]


def test_the_wal_begins_anew_after_a_checkpoint(copy: Copy) -> None:
    for _ in range(3):
        grown = [copy.file.run_query(_insert(), 5.0) and copy.file.wal_bytes for _ in range(5)]
        assert grown == sorted(grown)
        assert copy.file.checkpoint(copy.writer.last_chunk_position) == 0
        copy.file.run_query(_insert(), 5.0)
        assert copy.file.wal_bytes <= grown[0]


def _insert() -> Query:
    return Query(DATABASE, Mode.RUN, (Statement("INSERT INTO t VALUES (randomblob(9000))"),), "", 5.0)


def test_a_snapshot_that_needs_the_wal_leaves_the_record_with_a_goal(copy: Copy) -> None:
    before = copy.write()
    assert copy.file.checkpoint(before) == 0
    copy.write()
    reader = copy.reader()
    last = copy.write()
    assert copy.file.checkpoint(last) > 0
    assert copy.record() == (before, last), "parts up to there may be in the file"
    reader.execute("COMMIT")
    assert copy.file.checkpoint(last) == 0
    assert copy.record() == (last, None)


def test_a_record_that_cannot_be_written_ends_the_checkpoint_before_it_begins(copy: Copy) -> None:
    last = copy.write()
    blocked = copy.directory.path / "record"
    blocked.unlink()
    blocked.mkdir()
    with pytest.raises(OSError, match="Is a directory"):
        copy.file.checkpoint(last)
    assert copy.image == EMPTY_DATABASE_FILE_CONTENT
    blocked.rmdir()
    assert copy.file.checkpoint(last) == 0


def test_a_refusal_keeps_writes_from_running_and_lets_reads_run(copy: Copy) -> None:
    copy.write()
    before = copy.writer.last_chunk_position
    refusal = StorageFull("followers", "no room")
    assert copy.file.run_query(_insert(), 5.0, refusal).execution_result.error is refusal
    batch = Query(DATABASE, Mode.BATCH, (Statement("SELECT 1"), *_insert().statements), "", 5.0)
    assert copy.file.run_query(batch, 5.0, refusal).execution_result.error is refusal
    script = Query(
        DATABASE, Mode.SCRIPT, (Statement("SELECT 1; INSERT INTO t VALUES (1); SELECT 2"),), "", 5.0
    )
    assert copy.file.run_query(script, 5.0, refusal).execution_result.error is refusal
    assert copy.writer.last_chunk_position == before
    read = Query(DATABASE, Mode.RUN, (Statement("SELECT count(*) FROM t"),), "", 5.0)
    assert copy.file.run_query(read, 5.0, refusal).execution_result.results[0].rows == [(1,)]
    assert copy.file.run_query(_insert(), 5.0).execution_result.error is None


def test_what_a_successor_finds_after_a_checkpoint_is_the_committed_file(copy: Copy) -> None:
    last = copy.write()
    copy.file.checkpoint(last)
    copy.write()
    copy.file.close()
    copy.directory.unlock()
    again = DatabaseDirectory.create_and_lock(copy.directory.path, 0)
    generation = DatabaseFileGeneration.take_over_previous_file(again, DATABASE)
    assert (
        generation.applied_position,
        generation.replay_target_position,
        generation.previous_file_discard_reason,
    ) == (
        last,
        None,
        "",
    )
    assert not generation.database_path.with_name("database-wal").exists()
    copy.directory = again


def test_a_goal_that_is_beyond_the_log_is_corruption(copy: Copy) -> None:
    last = copy.write()
    beyond = Bookmark(1, last.sequence + 5, last.history, bytes(12))
    copy.generation.set_replay_target_position(beyond)
    with pytest.raises(Corrupt):
        copy.file.checkpoint(last)
    assert copy.image == EMPTY_DATABASE_FILE_CONTENT


def test_after_a_snapshot_nobody_else_copies_what_is_not_committed_into_the_file(
    copy: Copy, tmp_path: Path
) -> None:
    """Closing any descriptor of the file dropped SQLite's lock: who opened and closed it next was the last one."""
    assert copy.file.checkpoint(copy.write()) == 0
    copy.close()
    next_one = Copy(tmp_path / "primary")  # page 1 is not in its WAL yet
    next_one.file.snapshot()[0].close()
    next_one.write("INSERT INTO t VALUES ('not confirmed')")
    look = "import sqlite3, sys; c = sqlite3.connect(sys.argv[1]); c.execute('SELECT * FROM t').fetchall(); c.close()"
    subprocess.run([sys.executable, "-c", look, str(next_one.generation.database_path)], check=True)
    # A recent SQLite skips that checkpoint even without the lock, so test the lock itself too.
    lock = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'r+b'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    locker = subprocess.run(
        [sys.executable, "-c", lock, next_one.generation.database_path], capture_output=True, check=False
    )
    copied = b"not confirmed" in next_one.image
    next_one.close()
    assert not copied
    assert b"BlockingIOError" in locker.stderr


@pytest.mark.slow
def test_what_other_connections_read_is_covered_by_an_entry(copy: Copy) -> None:
    """Row k is written by entry k: whoever reads it must learn of that entry, or a later one."""
    copy.write("DELETE FROM t")
    reader, found, ended = Engine.open_primary_reader(str(copy.file.database_path)), [0], threading.Event()

    def read() -> None:
        while not ended.is_set():
            rows = reader.execute(asked("SELECT max(a) FROM t"), 5.0).results[0].rows
            row, position = (
                int(str(rows[0][0] or 0)),
                copy.file.wait_for_max_visible_position(boottime() + 5.0),
            )
            found.append(
                row
                if row <= position.sequence and position in whole | {copy.writer.last_entry_position}
                else -row
            )

    whole = {copy.writer.last_entry_position}
    thread = threading.Thread(target=read)
    thread.start()
    while len(set(found)) < 100:
        whole.add(copy.write(f"INSERT INTO t VALUES ({copy.writer.last_chunk_position.sequence + 1})"))
        assert min(found) == 0
    ended.set()
    thread.join()
    reader.close()


def _opens_the_file_once_more() -> None:
    """Two processes have the file open, so this one is no simulation."""
    with TemporaryDirectory() as folder, contextlib.closing(Copy(Path(folder) / "primary")) as copy:
        copy.write("CREATE TABLE t (a)")
        with checker("uncommitted pages stay in the WAL"):
            test_after_a_snapshot_nobody_else_copies_what_is_not_committed_into_the_file(copy, Path(folder))


test_it_is_noticed_that = mutation_test(
    Defect(
        "a snapshot drops the locks that SQLite has on the primary's file",
        defects.drops_sqlites_locks,
        _opens_the_file_once_more,
        "uncommitted pages stay in the WAL",
    ),
)
