"""A write that comes again, at a primary's file: run once, and answered as the first time."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
import pytest

from raylite.actors.core.entry_writer import LogEntryWriter, NewlyWrittenChunk, WalChunk
from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.actors.features.extensions import WRITE_CONNECTION_EXTENSIONS
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.generation import DatabaseFileGeneration, DatabaseFileReplay
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.actors.writer.idempotency import decode_write_outcome, encode_write_outcome
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Corrupt, KeyForgotten, OutcomeNotKept, StatementError, StorageFull
from raylite.protocol.query import IDEMPOTENCY_KEY_BYTES, Mode, Query, Statement, Value
from raylite.protocol.replication.chunk import EntryKind, decode_header, encoded_idempotency_records

DATABASE = "d0c"
KEY, OTHER = b"k" * IDEMPOTENCY_KEY_BYTES, b"o" * IDEMPOTENCY_KEY_BYTES
INSERT = "INSERT INTO t VALUES (7) RETURNING a * 2 AS b"


class Primary:
    """A primary's file, over its processes. encoded: the log."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.encoded: list[bytes] = []
        self.tail = empty_log_bookmark(DATABASE)
        self.start()

    def start(self) -> None:
        """A process of the next epoch, at the end of the log."""
        self.directory = DatabaseDirectory.create_and_lock(self.path, 0)
        generation = DatabaseFileGeneration.take_over_previous_file(self.directory, DATABASE)
        if generation.applied_position != self.tail:
            with DatabaseFileReplay(generation, self.tail) as replay:
                for one in self.encoded:
                    if decode_header(one)[0].entry_sequence > generation.applied_position.sequence:
                        replay.apply_chunk(one)
        self.writer = LogEntryWriter(self.tail.epoch + 1, self.tail, 0, lambda: 1)
        self.file = PrimaryDatabaseFile(
            generation, self.writer, self._take, extensions=WRITE_CONNECTION_EXTENSIONS
        )

    def _take(self, made: Sequence[NewlyWrittenChunk]) -> None:
        for one in made:
            self.encoded.append(
                one.encoded_bytes_or_wal_chunk.read_and_encode()
                if isinstance(one.encoded_bytes_or_wal_chunk, WalChunk)
                else one.encoded_bytes_or_wal_chunk
            )
            self.tail = one.position

    def kill(self) -> None:
        self.file.close()
        self.directory.unlock()

    def query(
        self, *sql: str, key: bytes = KEY, repeated: bool = False, since: Bookmark | None = None
    ) -> Query:
        mode = Mode.RUN if len(sql) == 1 else Mode.BATCH
        return Query(
            DATABASE, mode, tuple(Statement(one) for one in sql), "", 5.0,
            key=key, repeated=repeated, since=str(since or ""),
        )  # fmt: skip

    def run(
        self, *sql: str, key: bytes = KEY, repeated: bool = False, since: Bookmark | None = None
    ) -> JobResult:
        return self.file.run_query(self.query(*sql, key=key, repeated=repeated, since=since), 5.0)

    def count(self) -> Value:
        ran = self.run("SELECT count(*) FROM t", key=b"")
        return ran.execution_result.results[0].rows[0][0]


@pytest.fixture
def primary(tmp_path: Path) -> Iterator[Primary]:
    made = Primary(tmp_path / "primary")
    made.run("CREATE TABLE t (a UNIQUE ON CONFLICT ABORT)", key=b"c" * IDEMPOTENCY_KEY_BYTES)
    yield made
    made.kill()


@pytest.mark.parametrize("sql", [(INSERT,), (INSERT, "SELECT 'é', x'00ff', NULL, 1.5")], ids=["run", "batch"])
def test_a_write_that_comes_again_has_its_first_outcome(primary: Primary, sql: tuple[str, ...]) -> None:
    first = primary.run(*sql)
    again = primary.run(*sql, repeated=True)
    assert again.execution_result == first.execution_result
    assert first.execution_result.results[0].rows == [(14,)]
    assert (again.newest_seen_log_position, again.created_log_entry) == (first.newest_seen_log_position, True)
    assert primary.count() == 1


def test_the_first_attempt_may_come_last(primary: Primary) -> None:
    primary.run(INSERT, repeated=True)
    primary.run(INSERT)
    assert primary.count() == 1


def test_another_process_knows_it_from_the_log_and_from_the_record(primary: Primary) -> None:
    first = primary.run(INSERT)
    for checkpoint in (False, True, False):
        if checkpoint:
            primary.file.checkpoint(primary.tail)
        primary.kill()
        primary.start()
        assert primary.run(INSERT, repeated=True).execution_result == first.execution_result
    primary.run("DELETE FROM t", key=OTHER)
    assert primary.count() == 0


def test_old_result_loses_its_rows_and_the_write_still_runs_once(primary: Primary) -> None:
    old = "INSERT INTO t VALUES (1) RETURNING 'old row'"
    primary.run(old, key=OTHER)
    sequence = primary.tail.sequence
    recent = primary.run(INSERT)
    primary.file.checkpoint(primary.tail)
    assert b"old row" in (primary.path / "keys").read_bytes()
    primary.file.remove_old_data(primary.tail, sequence)
    assert b"old row" not in (primary.path / "keys").read_bytes()
    primary.kill()
    primary.start()
    assert isinstance(primary.run(old, key=OTHER, repeated=True).execution_result.error, OutcomeNotKept)
    assert primary.run(INSERT, repeated=True).execution_result == recent.execution_result
    assert primary.count() == 2


def test_a_file_without_its_keys_knows_what_it_does_not_know(primary: Primary) -> None:
    seen = primary.tail
    primary.run(INSERT)
    primary.file.checkpoint(primary.tail)
    primary.kill()
    (primary.path / "keys").unlink()
    primary.start()
    assert isinstance(primary.run(INSERT, repeated=True, since=seen).execution_result.error, KeyForgotten)
    ran = primary.run("DELETE FROM t", key=OTHER, repeated=True, since=primary.tail)
    assert ran.execution_result.error is None


def test_keys_of_another_place_do_not_count(primary: Primary) -> None:
    primary.run(INSERT)
    primary.file.checkpoint(primary.tail)
    older = (primary.path / "keys").read_bytes()
    primary.run("INSERT INTO t VALUES (8)", key=OTHER)
    primary.file.checkpoint(primary.tail)
    primary.kill()
    (primary.path / "keys").write_bytes(older)
    primary.start()
    ran = primary.run("INSERT INTO t VALUES (8)", key=OTHER, repeated=True)
    assert isinstance(ran.execution_result.error, KeyForgotten)


@pytest.mark.parametrize("repeated", [True, False], ids=["second", "first"])
def test_an_attempt_runs_only_if_nothing_behind_what_was_seen_is_forgotten(
    repeated: bool, primary: Primary, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = primary.tail
    monkeypatch.setattr(primary.file, "_idempotency_keys", IdempotencyKeys(seen.sequence, max_keys=2))
    assert primary.run(INSERT, repeated=True, since=seen).execution_result.error is None
    for n in range(3):
        primary.run(f"INSERT INTO t VALUES ({n})", key=n.to_bytes(IDEMPOTENCY_KEY_BYTES), since=primary.tail)
    ran = primary.run(INSERT, repeated=repeated, since=seen)
    assert isinstance(ran.execution_result.error, KeyForgotten)
    assert not ran.created_log_entry
    assert (
        primary.run(
            "INSERT INTO t VALUES (9)", key=OTHER, since=ran.newest_seen_log_position
        ).execution_result.error
        is None
    )
    assert primary.count() == 5


@pytest.mark.parametrize(
    "since", ["", "no bookmark", str(msgspec.structs.replace(empty_log_bookmark("x"), sequence=99))]
)
def test_what_is_no_place_of_this_log_counts_as_nothing_seen(primary: Primary, since: str) -> None:
    primary.file.checkpoint(primary.tail)
    primary.kill()
    (primary.path / "keys").unlink()
    primary.start()
    query = Query(DATABASE, Mode.RUN, (Statement(INSERT),), "", 5.0, key=KEY, repeated=True, since=since)
    assert isinstance(primary.file.run_query(query, 5.0).execution_result.error, KeyForgotten)


@pytest.mark.parametrize(
    "sql", ["DELETE FROM t WHERE a = 0", "INSERT INTO t VALUES (1), (1)", "INSERT INTO u VALUES (1)"]
)
def test_a_second_attempt_that_changes_nothing_or_fails_is_in_the_log(primary: Primary, sql: str) -> None:
    first = primary.run(sql, repeated=True)
    assert first.created_log_entry
    assert decode_header(primary.encoded[-1])[0].kind is EntryKind.EMPTY
    primary.run("INSERT INTO t VALUES (1)", key=OTHER)
    primary.kill()
    primary.start()
    late = primary.run(sql)
    assert str(late.execution_result.error) == str(first.execution_result.error)
    assert late.execution_result.results == first.execution_result.results
    assert primary.count() == 1


def test_a_read_or_a_first_attempt_that_changes_nothing_makes_no_entry(primary: Primary) -> None:
    before = primary.tail
    assert not primary.run("SELECT 1", repeated=True).created_log_entry
    assert not primary.run("DELETE FROM t WHERE a = 0").created_log_entry
    assert not primary.run("INSERT INTO u VALUES (1)", key=OTHER).created_log_entry
    assert primary.tail == before


def test_a_refused_write_is_not_remembered(primary: Primary) -> None:
    query = Query(DATABASE, Mode.RUN, (Statement(INSERT),), "", 5.0, key=KEY, repeated=True)
    ran = primary.file.run_query(query, 5.0, StorageFull("/data", "no space left"))
    assert (type(ran.execution_result.error), ran.created_log_entry) == (StorageFull, False)
    assert primary.run(INSERT, repeated=True).execution_result.error is None
    assert primary.count() == 1


def test_what_stays_of_a_statement_that_failed_is_remembered_with_its_error(primary: Primary) -> None:
    sql = "INSERT OR FAIL INTO t VALUES (1), (2), (1)"
    first = primary.run(sql)
    again = primary.run(sql, repeated=True)
    assert str(again.execution_result.error) == str(first.execution_result.error)
    assert first.execution_result.error is not None
    assert first.execution_result.error.may_have_applied
    assert primary.count() == 2


def test_large_rows_are_not_kept_but_that_it_took_effect_is(primary: Primary) -> None:
    sql = f"INSERT INTO t VALUES (zeroblob({limits.OUTCOME_BYTES})) RETURNING a"
    assert primary.run(sql).execution_result.error is None
    again = primary.run(sql, repeated=True)
    assert isinstance(again.execution_result.error, OutcomeNotKept)
    assert primary.count() == 1
    assert len(encoded_idempotency_records(decode_header(primary.encoded[-1])[0])) < 200


def test_each_write_of_a_shared_transaction_has_its_own_outcome(primary: Primary) -> None:
    before = len(primary.encoded)
    queries = [
        primary.query(f"INSERT INTO t VALUES ({n}) RETURNING a", key=bytes([n]) * IDEMPOTENCY_KEY_BYTES)
        for n in range(9)
    ]
    ran = primary.file.commit_group([*queries, primary.query("SELECT 1", key=OTHER)], 5.0)
    assert len(primary.encoded) == before + 1
    assert {one.newest_seen_log_position for one in ran} == {primary.tail}
    assert [one.created_log_entry for one in ran] == [True] * 9 + [False]
    for _ in range(2):
        for query, first in zip(queries, ran, strict=False):
            again = primary.file.run_query(msgspec.structs.replace(query, repeated=True), 5.0)
            assert again.execution_result == first.execution_result
        primary.kill()
        primary.start()
    assert primary.count() == 9
    primary.run(
        "DELETE FROM t", key=b"d" * IDEMPOTENCY_KEY_BYTES
    )  # now nothing but its key keeps one from being run again
    entries = len(primary.encoded)
    for query, first in zip(queries, ran, strict=False):
        _, again = primary.file.commit_group([primary.query("SELECT 1", key=OTHER), query], 5.0)
        assert (again.execution_result, again.created_log_entry) == (first.execution_result, True)
    assert (primary.count(), len(primary.encoded)) == (0, entries)


def test_a_write_that_may_have_been_forgotten_holds_up_none_that_come_with_it(primary: Primary) -> None:
    """The first one of each new program had all others run by themselves, for ten seconds."""
    primary.file.checkpoint(primary.tail)
    primary.kill()
    (primary.path / "keys").unlink()
    primary.start()
    late = primary.query("INSERT INTO t VALUES (7)", key=OTHER)
    now = primary.query("INSERT INTO t VALUES (8)", key=b"n" * IDEMPOTENCY_KEY_BYTES, since=primary.tail)
    entries = len(primary.encoded)
    told, ran = primary.file.commit_group([late, now], 5.0)
    assert isinstance(told.execution_result.error, KeyForgotten)
    assert (ran.execution_result.error, ran.created_log_entry) == (None, True)
    assert (primary.count(), len(primary.encoded)) == (1, entries + 1)
    (told,) = primary.file.commit_group([late], 5.0)
    assert isinstance(told.execution_result.error, KeyForgotten)


def test_a_large_transaction_is_one_write_with_one_key(primary: Primary) -> None:
    numbers = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 400)"
    primary.run(f"{numbers} INSERT INTO t SELECT randomblob(9000) FROM n")
    chunks = [decode_header(one)[0] for one in primary.encoded[1:]]
    assert len(chunks) > 2
    assert [bool(encoded_idempotency_records(one)) for one in chunks] == [False] * (len(chunks) - 1) + [True]


def test_an_outcome_has_every_kind_of_value_and_error() -> None:
    failed = ExecutionResult([], True, StatementError("near FRM: syntax error", 1, 7))
    found = decode_write_outcome(encode_write_outcome(failed))
    assert found.error is not None
    assert found.error.args == ("near FRM: syntax error", 1, 7)
    for damaged in (b"", b"\xc1", encode_write_outcome(failed)[:-1]):
        with pytest.raises(Corrupt):
            decode_write_outcome(damaged)


def test_a_restored_file_begins_with_the_keys_that_it_was_given(primary: Primary, tmp_path: Path) -> None:
    primary.run(INSERT)
    primary.file.checkpoint(primary.tail)
    shutil.copytree(primary.path, tmp_path / "other")
    other = DatabaseDirectory.create_and_lock(tmp_path / "other", 0)
    assert other.read_idempotency_keys(primary.tail).find_write_result(KEY) is not None
    assert other.read_idempotency_keys(empty_log_bookmark(DATABASE)).find_write_result(KEY) is None
    other.unlock()
