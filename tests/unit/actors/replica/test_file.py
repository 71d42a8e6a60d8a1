"""A replica's copy shows what is published, all of it and nothing else, whatever is appended, cut or checkpointed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import apsw
import pytest
from tests.support.replica_process import state_of
from tests.support.replica_world import DATABASE, Copy, Primary, Process, cut_into_chunks, doomed

from raylite.actors.replica.file import ReplicaFile
from raylite.actors.sqlite.connection import connect
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.protocol import limits
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import Corrupt
from raylite.protocol.replication.chunk import EntryKind
from raylite.runtime.platform import machine


@pytest.fixture
def primary(tmp_path: Path) -> Iterator[Primary]:
    with closing(Primary.with_rows(tmp_path)) as made:
        yield made


@pytest.fixture
def copy(tmp_path: Path, primary: Primary, process: Process) -> Iterator[Copy]:
    with closing(Copy(tmp_path / "replica", primary, process)) as made:
        yield made


def test_an_empty_copy_can_be_read_at_once(copy: Copy) -> None:
    assert (
        copy.file.reader_visible_position
        == copy.file.last_appended_position
        == copy.file.max_visible_position
        == empty_log_bookmark(DATABASE)
    )
    assert copy.file.is_consistent
    copy.check(whole=True)


@pytest.mark.slow
def test_appended_entries_show_only_once_they_are_published(copy: Copy, primary: Primary) -> None:
    copy.append(*primary.entries)
    assert copy.file.reader_visible_position == empty_log_bookmark(DATABASE)
    assert copy.file.last_appended_position == primary.tail
    copy.check(whole=True)
    for entry in primary.entries:
        copy.file.make_visible_to_readers(entry.position)
        assert copy.file.reader_visible_position == copy.file.max_visible_position == entry.position
        copy.check(whole=True)


@pytest.mark.slow
def test_several_entries_are_published_at_once(copy: Copy, primary: Primary) -> None:
    copy.append(*primary.entries)
    copy.file.make_visible_to_readers(primary.entries[3].position)
    copy.check(whole=True)
    copy.file.make_visible_to_readers(primary.tail)
    copy.check(whole=True)


@pytest.mark.slow
def test_an_entry_that_arrives_in_chunks_shows_as_one(copy: Copy, primary: Primary) -> None:
    copy.apply(*primary.entries[:2])
    large = primary.entries[2]
    assert len(large.chunks) > 2
    for chunk, encoded in zip(large.chunks, large.encoded, strict=True):
        copy.file.append_log_chunks([chunk], [encoded])
        copy.check()
    copy.file.make_visible_to_readers(large.position)
    copy.check(whole=True)


def test_a_position_inside_an_entry_cannot_be_published(copy: Copy, primary: Primary) -> None:
    copy.apply(*primary.entries[:2])
    large = primary.entries[2]
    copy.append(large)
    with pytest.raises(Corrupt, match="not the end of a log entry"):
        copy.file.make_visible_to_readers(large.chunks[0].position)
    copy.check(whole=True)


def test_entries_without_pages_move_the_position_alone(copy: Copy, primary: Primary) -> None:
    copy.apply(*primary.entries, primary.empty())
    assert copy.file.reader_visible_position == primary.tail
    copy.check()
    copy.append(primary.empty(), primary.run("DELETE FROM t WHERE k < 3"), primary.empty())
    copy.file.make_visible_to_readers(primary.tail)
    copy.check(whole=True)
    assert copy.file.checkpoint()
    copy.apply(primary.empty())
    assert copy.file.checkpoint()
    assert copy.file.stored_file_metadata.applied_position == primary.tail


def test_entries_that_were_truncated_leave_nothing(copy: Copy, primary: Primary) -> None:
    for number, entry in enumerate(primary.entries):
        position = copy.file.last_appended_position
        wrong = doomed(position, 10 + number)
        copy.append(wrong, doomed(wrong.position, 3))
        copy.file.discard_log_chunks_after(position)
        copy.append(entry)
        copy.append(doomed(entry.position, 5))
        copy.check()
        copy.file.make_visible_to_readers(entry.position)
        copy.check(whole=True)
        copy.file.discard_log_chunks_after(entry.position)
    assert copy.file.checkpoint()
    copy.check(whole=True)


def test_a_truncation_may_keep_a_part_of_what_waits(copy: Copy, primary: Primary) -> None:
    copy.append(*primary.entries[:2])
    large = primary.entries[2]
    copy.file.append_log_chunks(large.chunks[:2], large.encoded[:2])
    copy.append(doomed(large.chunks[1].position, 4, inside=True))
    copy.file.discard_log_chunks_after(large.chunks[1].position)
    assert copy.file.last_appended_position == large.chunks[1].position
    copy.file.append_log_chunks(large.chunks[2:], large.encoded[2:])
    copy.file.make_visible_to_readers(large.position)
    copy.check(whole=True)


def test_what_is_published_cannot_be_truncated_nor_what_is_unknown_be_published(
    copy: Copy, primary: Primary
) -> None:
    copy.apply(*primary.entries[:3])
    copy.append(primary.entries[3])
    with pytest.raises(Corrupt):
        copy.file.discard_log_chunks_after(primary.entries[1].position)
    with pytest.raises(Corrupt, match="not among the entries that the replica received"):
        copy.file.make_visible_to_readers(primary.entries[3].position)
    copy.check(whole=True)


def test_an_entry_that_does_not_follow_is_refused(copy: Copy, primary: Primary) -> None:
    copy.apply(*primary.entries[:2])
    with pytest.raises(Corrupt, match="cannot follow"):
        copy.append(primary.entries[3])
    copy.check(whole=True)


def test_pages_that_cannot_be_are_refused(copy: Copy, primary: Primary) -> None:
    page = [(3, bytes(PAGE_SIZE))]
    beyond = cut_into_chunks(empty_log_bookmark(DATABASE), page, epoch=1, database_pages=2, per_chunk=1)
    with pytest.raises(Corrupt, match="outside the range 1 to 2"):
        copy.append(beyond)
    with pytest.raises(Corrupt):
        copy.append(primary.entries[0])


def test_an_entry_that_ends_with_an_empty_chunk_is_refused(copy: Copy) -> None:
    start = doomed(empty_log_bookmark(DATABASE), 4)
    copy.file.append_log_chunks(start.chunks[:1], start.encoded[:1])
    after = cut_into_chunks(
        start.chunks[0].position,
        [],
        epoch=9,
        database_pages=0,
        per_chunk=1,
        kind=EntryKind.EMPTY,
        inside=True,
    )
    with pytest.raises(Corrupt, match="no pages"):
        copy.append(after)


def test_after_a_checkpoint_the_file_is_the_primary_s(copy: Copy, primary: Primary) -> None:
    copy.apply(*primary.entries)
    before = copy.file.wal_bytes
    assert copy.file.checkpoint()
    assert copy.file.wal_bytes < before
    assert copy.file.stored_file_metadata.applied_position == primary.tail
    assert copy.file.stored_file_metadata.replay_target_position is None
    copy.check(whole=True)
    copy.apply(primary.run("INSERT INTO t (x) VALUES (1)"))
    copy.check(whole=True)
    assert copy.file.checkpoint()
    copy.close()
    primary.checkpoint()
    assert copy.file.database_path.read_bytes() == primary.path.read_bytes()


def test_schema_changes_vacuum_and_truncation_come_through(copy: Copy, primary: Primary) -> None:
    for sql in (
        "CREATE INDEX i ON t (x)",
        "ALTER TABLE t ADD COLUMN y DEFAULT 7",
        "DELETE FROM t WHERE k IN (2, 4)",
        "VACUUM",
        "CREATE TABLE u (a PRIMARY KEY, b) WITHOUT ROWID",
        "DROP TABLE t",
        "VACUUM",
    ):
        primary.run(sql)
    for number, entry in enumerate(primary.entries):
        copy.apply(entry)
        copy.check(whole=True)
        if number == 7:
            assert copy.file.checkpoint()
    copy.file.checkpoint()
    copy.close()
    primary.checkpoint()
    assert copy.file.database_path.read_bytes() == primary.path.read_bytes()


def test_uncommitted_entries_outlive_a_checkpoint(copy: Copy, primary: Primary) -> None:
    copy.apply(*primary.entries[:2])
    large = primary.entries[2]
    copy.file.append_log_chunks(large.chunks[:2], large.encoded[:2])
    assert copy.file.checkpoint()
    copy.check(whole=True)
    copy.file.append_log_chunks(large.chunks[2:], large.encoded[2:])
    copy.append(*primary.entries[3:], doomed(primary.tail, 20))
    assert copy.file.checkpoint(), "nothing is published since, so there is nothing to do"
    copy.file.make_visible_to_readers(large.position)
    copy.check(whole=True)
    assert copy.file.checkpoint()
    copy.check(whole=True)
    copy.file.discard_log_chunks_after(primary.tail)
    copy.file.make_visible_to_readers(primary.tail)
    copy.check(whole=True)


def test_a_snapshot_is_kept_through_publications_and_checkpoints(copy: Copy, primary: Primary) -> None:
    copy.apply(*primary.entries[:3])
    near, far = copy.near("old"), copy.far("old")
    near.execute("BEGIN")
    old = state_of(near)
    assert copy.process.ask("hold", far) == old
    copy.apply(*primary.entries[3:5])
    assert not copy.file.checkpoint(), "a snapshot needs the WAL"
    assert copy.file.stored_file_metadata.applied_position == empty_log_bookmark(DATABASE)
    assert copy.file.stored_file_metadata.replay_target_position == primary.entries[4].position
    copy.apply(primary.entries[5])
    copy.check(whole=True)
    assert state_of(near) == copy.process.ask("state", far) == old
    near.execute("COMMIT")
    assert not copy.file.checkpoint(), "the one in the other process still needs it"
    assert copy.process.ask("state", far) == old
    copy.process.ask("release", far)
    assert copy.file.checkpoint()
    copy.check(whole=True)


def test_a_reader_at_the_end_of_the_wal_delays_its_restart_and_nothing_else(
    copy: Copy, primary: Primary
) -> None:
    copy.apply(*primary.entries[:4])
    copy.append(primary.entries[4])
    near = copy.near("at the end")
    near.execute("BEGIN")
    seen = state_of(near)
    assert not copy.file.checkpoint(), "the WAL cannot begin anew under the reader"
    assert copy.file.stored_file_metadata.applied_position == primary.entries[3].position
    copy.file.make_visible_to_readers(primary.entries[4].position)
    copy.apply(primary.entries[5])
    copy.check(whole=True)
    assert state_of(near) == seen
    near.execute("COMMIT")
    assert copy.file.checkpoint()
    copy.check(whole=True)


def test_a_checkpoint_waits_for_a_read_that_began_before_the_newest_entry(
    copy: Copy, primary: Primary, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Short reads that overlapped kept every one from its end."""
    monkeypatch.setattr(limits, "CHECKPOINT_WAIT_SECONDS", 20.0)
    *before, last = primary.entries
    copy.apply(*before)
    reader = copy.near()
    reader.execute("BEGIN")
    assert [*reader.execute("SELECT count(*) FROM sqlite_schema")]
    copy.apply(last)
    waits = list[float]()

    def read_ends(seconds: float) -> None:
        waits.append(seconds)
        if len(waits) == 3:
            reader.execute("COMMIT")

    monkeypatch.setattr(machine.current_machine, "sleep", read_ends)
    assert copy.file.checkpoint()
    assert len(waits) == 3


@pytest.mark.slow
def test_a_checkpoint_is_due_by_the_size_of_the_wal_and_not_at_each_try(copy: Copy, primary: Primary) -> None:
    half = limits.WAL_CHECKPOINT_BYTES // 2
    copy.apply(*primary.entries, primary.run(f"INSERT INTO t (x) VALUES (randomblob({half}))"))
    copy.file.checkpoint_if_due()
    assert copy.file.wal_bytes > half
    near = copy.near("old")
    near.execute("BEGIN")
    state_of(near)
    copy.apply(primary.run(f"INSERT INTO t (x) VALUES (randomblob({half}))"))
    copy.file.checkpoint_if_due()
    assert copy.file.stored_file_metadata.replay_target_position == primary.tail, (
        "it was tried, and held back"
    )
    copy.apply(primary.run("INSERT INTO t (x) VALUES (1)"))
    copy.file.checkpoint_if_due()
    assert copy.file.stored_file_metadata.replay_target_position != primary.tail, (
        "it was not tried again for a page"
    )
    near.execute("COMMIT")
    copy.apply(primary.run(f"INSERT INTO t (x) VALUES (randomblob({half}))"))
    copy.file.checkpoint_if_due()
    assert copy.file.wal_bytes < PAGE_SIZE
    copy.check(whole=True)


def test_a_reader_s_last_close_checkpoints_nothing_uncommitted(copy: Copy, primary: Primary) -> None:
    copy.apply(*primary.entries[:2])
    copy.append(*primary.entries[2:])
    other = connect(str(copy.file.database_path), apsw.SQLITE_OPEN_READWRITE)
    assert state_of(other) == primary.entries[1].state
    other.set_busy_timeout(0)
    with pytest.raises(apsw.BusyError):
        other.execute("INSERT INTO t (x) VALUES ('not here')")
    other.close()
    copy.check(whole=True)
    copy.file.make_visible_to_readers(primary.tail)
    copy.check(whole=True)


def test_a_closed_copy_takes_nothing(copy: Copy, primary: Primary, tmp_path: Path) -> None:
    directory = DatabaseDirectory.create_and_lock(tmp_path / "other", 0)
    file = ReplicaFile(DatabaseFileGeneration.take_over_previous_file(directory, DATABASE))
    file.append_log_chunks(primary.entries[0].chunks, primary.entries[0].encoded)
    file.close()
    with pytest.raises(Corrupt, match="closed"):
        file.make_visible_to_readers(primary.entries[0].position)
    with pytest.raises(Corrupt, match="closed"):
        file.discard_log_chunks_after(empty_log_bookmark(DATABASE))
    with pytest.raises(Corrupt, match="closed"):
        file.checkpoint()
    directory.unlock()


@pytest.mark.slow
def test_readers_hold_a_copy_back_and_its_largest_entry_does_not(copy: Copy, primary: Primary) -> None:
    large = f"INSERT INTO t (x) VALUES (randomblob({limits.WAL_CHECKPOINT_BYTES * 5 // 4}))"
    copy.apply(*primary.entries)
    near = copy.near("old")
    near.execute("BEGIN")
    state_of(near)
    held = list[int]()
    for _ in range(2):
        copy.apply(primary.run(large))
        copy.file.checkpoint_if_due()
        held.append(copy.file.wal_growth_since_checkpoint_blocked)
    assert held[0] == 0
    assert held[1] > limits.WAL_CHECKPOINT_BYTES
    near.execute("COMMIT")
    copy.apply(primary.run(large))
    copy.file.checkpoint_if_due()
    assert copy.file.wal_growth_since_checkpoint_blocked == 0
    copy.check(whole=True)
