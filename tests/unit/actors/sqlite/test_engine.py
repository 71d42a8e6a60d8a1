from __future__ import annotations

import ctypes
import errno
import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path

import apsw
import msgspec
import pytest
from tests.unit.engine_database import Database, batch, open_immutable_database, query, run

from raylite.actors.features.extensions import WRITE_CONNECTION_EXTENSIONS
from raylite.actors.sqlite import trace
from raylite.actors.sqlite.connection import connect
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import ExecutionResult, GroupCommitRolledBack
from raylite.actors.sqlite.statement_run import StatementRun
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.errors import (
    ConstraintError,
    Corrupt,
    LimitExceeded,
    NotAllowed,
    PartlyApplied,
    StatementError,
    Unreachable,
)
from raylite.protocol.query import Dialect, Mode, Query, Rows, Statement, Value
from raylite.protocol.unreadable import Unreadable
from raylite.runtime.platform.machine import boottime


def script(engine: Engine, text: str) -> ExecutionResult:
    return engine.execute(query(Mode.SCRIPT, Statement(text)), 10.0)


@pytest.fixture
def config() -> Config:
    return DEFAULT_CONFIG


@pytest.fixture
def database(tmp_path: Path, config: Config) -> Iterator[Database]:
    made = Database(tmp_path, config)
    made.run("CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT UNIQUE)")
    made.commits.clear()
    yield made
    assert made.writer.integrity_check() == []
    made.writer.close()


def test_a_write_then_a_read_give_rows_columns_and_what_they_did(database: Database) -> None:
    wrote = database.run("INSERT INTO t (name) VALUES (?), (?) RETURNING id", "ada", "bob")
    assert (wrote.error, wrote.wrote, wrote.needs_writer) == (None, True, False)
    assert wrote.results[0].rows == [(1,), (2,)]
    meta = wrote.results[0].meta
    assert meta.own_changes == 2
    assert (meta.changes, meta.last_row_id, meta.changed_db, meta.rows_written) == (2, 2, True, 2)
    read = database.run("SELECT id, name FROM t WHERE id = ?", 2)
    assert (read.error, read.wrote) == (None, False)
    assert read.results[0].columns == ("id", "name")
    assert read.results[0].rows == [(2, "bob")]
    meta = read.results[0].meta
    assert meta.own_changes == 0
    assert (meta.changes, meta.last_row_id, meta.changed_db, meta.rows_written) == (0, 0, False, 0)
    assert meta.size_after == database.writer.page_count * 4096
    assert meta.duration_ms > 0


def test_a_select_without_rows_still_names_its_columns(database: Database) -> None:
    result = database.run("SELECT id, name AS who FROM t").results[0]
    assert (result.columns, result.rows) == (("id", "who"), [])


@pytest.mark.parametrize(
    "value", [None, 0, -(1 << 63), (1 << 63) - 1, 1.5, "", "naïve ☃ 🎉", b"", b"\0\xff", "x" * 100_000]
)
def test_every_value_comes_back_as_it_went_in(database: Database, value: Value) -> None:
    assert database.run("SELECT ?", value).results[0].rows == [(value,)]


def test_rows_read_counts_a_scan_and_a_point_read(database: Database) -> None:
    batch(database.writer, *(f"INSERT INTO t VALUES ({n}, 'n{n}')" for n in range(20)))
    assert database.run("SELECT * FROM t WHERE name LIKE '%7'").results[0].meta.rows_read == 20
    assert database.run("SELECT * FROM t WHERE id = 7").results[0].meta.rows_read == 1
    assert (
        database.run("UPDATE t SET name = name || 'x' WHERE name LIKE '%7'").results[0].meta.rows_read == 20
    )


def test_rows_written_counts_triggers_and_is_unknown_for_rare_schema_statements(database: Database) -> None:
    made = database.run("CREATE TABLE log (id)")
    assert (made.results[0].meta.rows_read, made.results[0].meta.rows_written) == (1, 2)
    assert database.run("ALTER TABLE log ADD COLUMN more").results[0].meta.rows_written is None
    assert database.run("ALTER TABLE log DROP COLUMN more").results[0].meta.rows_written is None
    database.run("CREATE TRIGGER tr AFTER INSERT ON t BEGIN INSERT INTO log VALUES (new.id); END")
    assert database.run("INSERT INTO t VALUES (1, 'a')").results[0].meta.rows_written == 2
    assert database.run("DELETE FROM t WHERE id = 99").results[0].meta.rows_written == 0


def test_each_commit_is_handed_on_once_with_the_frames_of_the_wal(database: Database) -> None:
    before = database.writer.checkpoint_passive()[0]
    database.run("INSERT INTO t VALUES (1, 'a')")
    database.run("INSERT INTO t VALUES (2, 'b')")
    assert len(database.commits) == 2
    assert database.commits[1] > database.commits[0]
    assert database.writer.checkpoint_passive()[0] == database.commits[-1]
    assert before > 0


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM t",
        "UPDATE t SET name = 'x' WHERE id = 99",
        "CREATE TABLE IF NOT EXISTS t (x)",
        "PRAGMA user_version",
    ],
)
def test_what_changes_nothing_makes_no_commit(database: Database, sql: str) -> None:
    result = database.run(sql)
    assert result.error is None
    assert database.commits == []
    assert not result.results[0].meta.changed_db


def test_a_batch_is_one_commit_and_says_which_statements_changed_something(database: Database) -> None:
    done = batch(
        database.writer, "INSERT INTO t VALUES (1, 'a')", "SELECT * FROM t", "DELETE FROM t WHERE id = 9",
        "CREATE TABLE u (a)",
    )  # fmt: skip
    assert done.error is None
    assert len(database.commits) == 1
    assert [one.meta.changed_db for one in done.results] == [True, False, False, True]
    assert done.results[1].rows == [(1, "a")]


@pytest.mark.slow
@pytest.mark.parametrize(
    "bad",
    [
        "INSERT INTO t VALUES (1, 'again')",
        "SELEC 1",
        "INSERT INTO nowhere VALUES (1)",
        "COMMIT",
        "ROLLBACK",
        "SELECT 1; SELECT 2",
        "-- nothing",
        "INSERT OR ROLLBACK INTO t VALUES (1, 'x')",
        "INSERT OR FAIL INTO t VALUES (7, 'y'), (1, 'z')",
        "VACUUM",
        "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 1001) SELECT i FROM c",
    ],
)
@pytest.mark.parametrize("config", [Config(result_rows=1000)])
def test_a_failing_batch_leaves_nothing(database: Database, bad: str) -> None:
    failed = batch(database.writer, "INSERT INTO t VALUES (1, 'a')", "CREATE TABLE u (a)", bad)
    assert failed.error is not None
    assert failed.results == []
    assert failed.wrote
    assert database.commits == []
    assert database.values("SELECT count(*) FROM t") == [(0,)]
    assert database.values("SELECT count(*) FROM sqlite_schema WHERE name = 'u'") == [(0,)]
    assert database.run("INSERT INTO t VALUES (1, 'a')").error is None


@pytest.mark.parametrize("texts", [("",), ("", "SELECT 1"), ("SELECT 1", "")])
def test_a_batch_with_an_empty_text_fails(texts: tuple[str, ...], database: Database) -> None:
    assert isinstance(batch(database.writer, *texts).error, StatementError)


def test_a_deferred_constraint_fails_the_batch_at_its_commit(database: Database) -> None:
    database.run("CREATE TABLE child (t REFERENCES t (id) DEFERRABLE INITIALLY DEFERRED)")
    database.commits.clear()
    failed = batch(database.writer, "INSERT INTO t VALUES (1, 'a')", "INSERT INTO child VALUES (5)")
    assert isinstance(failed.error, ConstraintError)
    assert failed.error.code == apsw.SQLITE_CONSTRAINT_FOREIGNKEY
    assert database.commits == []
    assert database.values("SELECT count(*) FROM t") == [(0,)]


def test_a_script_is_split_by_sqlite_and_commits_statement_by_statement(database: Database) -> None:
    text = """
        -- a comment; with a semicolon
        CREATE TRIGGER tr AFTER INSERT ON t BEGIN SELECT 1; SELECT 2; END;
        INSERT INTO t VALUES (1, 'a;b'); /* ; */ ;;
        SELECT name FROM t; INSERT INTO t VALUES (2, 'c')
        -- the end"""
    done = script(database.writer, text)
    assert done.error is None
    assert [one.rows for one in done.results] == [[], [], [("a;b",)], []]
    assert [one.meta.changed_db for one in done.results] == [True, True, False, True]
    assert len(database.commits) == 3


def test_commits_of_a_script_are_handed_on_before_the_next_statement_runs(tmp_path: Path) -> None:
    path = tmp_path / "db"
    path.write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    seen: list[Value] = []
    other = connect(str(path), apsw.SQLITE_OPEN_READONLY)
    engine = Engine.open_writer(
        str(path), lambda _frames, _done: seen.append(next(iter(other.execute("SELECT max(a) FROM t")))[0])
    )
    script(
        engine,
        "CREATE TABLE t (a); INSERT INTO t VALUES (1); INSERT INTO t VALUES (2); INSERT INTO t VALUES (3)",
    )
    assert seen == [None, 1, 2, 3]
    engine.close()


def test_an_empty_script_does_nothing(database: Database) -> None:
    assert script(database.writer, " ;; -- nothing\n") == ExecutionResult([], False)


@pytest.mark.slow
@pytest.mark.parametrize(
    "bad",
    ["INSERT INTO t VALUES (1, 'x')", "SELEC 1", "INSERT INTO u VALUES (1)", "COMMIT", "VACUUM", "SELECT ?",
     "PRAGMA journal_mode", "SELECT abs(-9223372036854775808)", "SELECT CAST(x'ff' AS TEXT)"],
)  # fmt: skip
@pytest.mark.parametrize("last", ["INSERT INTO t VALUES (2, 'b')", "SELECT 2"])
def test_a_script_keeps_what_came_before_the_statement_that_failed(
    database: Database, bad: str, last: str
) -> None:
    failed = script(
        database.writer, f"INSERT INTO t VALUES (1, 'a'); {last}; {bad}; INSERT INTO t VALUES (3, 'c')"
    )
    assert isinstance(failed.error, PartlyApplied)
    assert "Statement 3 failed" in str(failed.error)
    assert "Nothing was" not in str(failed.error)
    assert len(failed.results) == 2
    assert len(database.commits) == (2 if "INSERT" in last else 1)
    assert (3,) not in database.values("SELECT id FROM t")


def test_a_script_whose_first_statement_fails_says_nothing_was_applied(database: Database) -> None:
    failed = script(database.writer, "BEGIN TRANSACTION; INSERT INTO t VALUES (1, 'a'); COMMIT;")
    assert isinstance(failed.error, NotAllowed)
    assert "batch" in str(failed.error)
    assert database.values("SELECT count(*) FROM t") == [(0,)]


def test_or_fail_outside_a_batch_is_reported_as_partly_applied_and_handed_on(database: Database) -> None:
    failed = database.run("INSERT OR FAIL INTO t VALUES (1, 'a'), (2, 'b'), (1, 'c')")
    assert isinstance(failed.error, PartlyApplied)
    assert failed.error.kind == "ConstraintError"
    assert len(database.commits) == 1
    assert database.values("SELECT id FROM t") == [(1,), (2,)]


def test_rows_that_cannot_be_read_roll_their_statement_back(database: Database) -> None:
    failed = database.run(
        "INSERT INTO t (name) SELECT CAST(x'ff' AS TEXT) UNION ALL SELECT 'z' RETURNING name"
    )
    assert isinstance(failed.error, StatementError)
    assert "UTF-8" in str(failed.error)
    assert database.commits == []
    assert database.values("SELECT count(*) FROM t") == [(0,)]


@pytest.mark.parametrize("together", [False, True])
def test_after_a_commit_that_was_never_handed_on_nothing_is_run(
    together: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fails(*_: object) -> Rows:
        raise MemoryError

    path = tmp_path / "db"
    path.write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    handed_on: list[int] = []
    engine = Engine.open_writer(str(path), lambda frames, _: handed_on.append(frames))
    with monkeypatch.context() as patch:
        patch.setattr(StatementRun, "build_result_rows", fails)
        create = query(Mode.RUN, Statement("CREATE TABLE t (a)"))
        with pytest.raises(MemoryError):
            _ = engine.execute_group_commit([create], 5.0) if together else engine.execute(create, 5.0)
    assert handed_on == []
    assert isinstance(run(engine, "SELECT 1").error, Unreachable)
    engine.close()


def test_an_on_commit_that_raises_ends_the_engine(tmp_path: Path) -> None:
    path = tmp_path / "db"
    path.write_bytes(EMPTY_DATABASE_FILE_CONTENT)

    def refuse(_frames: int, _done: Sequence[ExecutionResult]) -> None:
        raise Corrupt("the WAL", "frame 1", "test")

    engine = Engine.open_writer(str(path), refuse)
    with pytest.raises(Corrupt, match="frame 1"):
        run(engine, "CREATE TABLE t (a)")
    after = run(engine, "SELECT 1")
    assert isinstance(after.error, Unreachable)
    assert "could not be added to the log" in str(after.error)
    engine.close()


def test_an_on_commit_that_raises_ends_a_script_at_once(tmp_path: Path) -> None:
    path = tmp_path / "db"
    path.write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    calls: list[int] = []

    def refuse(frames: int, _done: Sequence[ExecutionResult]) -> None:
        calls.append(frames)
        raise OSError("test")

    engine = Engine.open_writer(str(path), refuse)
    with pytest.raises(OSError, match="test"):
        script(engine, "CREATE TABLE t (a); CREATE TABLE u (a); CREATE TABLE v (a)")
    assert len(calls) == 1
    engine.close()


def test_vacuum_is_one_commit_that_shrinks_the_database(database: Database) -> None:
    database.run(
        "INSERT INTO t SELECT NULL, hex(randomblob(500)) FROM (" + " UNION ALL ".join(["SELECT 1"] * 99) + ")"
    )
    before = database.writer.page_count
    database.run("DELETE FROM t")
    database.commits.clear()
    done = database.run("-- shrink\nVACUUM")
    assert done.error is None
    assert len(database.commits) == 1
    assert database.writer.page_count < before
    assert done.results[0].meta.size_after == database.writer.page_count * 4096


@pytest.mark.slow
def test_nothing_is_checkpointed_unless_asked_not_even_at_the_close(tmp_path: Path) -> None:
    made = Database(tmp_path)
    made.run("CREATE TABLE t (a)")
    for _ in range(1100):
        made.run("INSERT INTO t VALUES (hex(randomblob(4000)))")
    made.writer.close()
    assert made.path.read_bytes() == EMPTY_DATABASE_FILE_CONTENT
    again = Engine.open_writer(str(made.path))
    frames, copied = again.checkpoint_passive()
    assert frames == copied > 1000
    assert made.path.stat().st_size > 1 << 20
    again.close()


def test_only_an_existing_database_in_wal_mode_opens(tmp_path: Path) -> None:
    with pytest.raises(Unreachable):
        Engine.open_writer(str(tmp_path / "missing"))
    plain = connect(str(tmp_path / "plain"), apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE)
    plain.execute("CREATE TABLE t (a)")
    plain.close()
    with pytest.raises(Corrupt, match="not WAL"):
        Engine.open_writer(str(tmp_path / "plain"))
    (tmp_path / "junk").write_bytes(b"junk" * 4096)
    with pytest.raises(Corrupt):
        Engine.open_writer(str(tmp_path / "junk"))


def test_closing_twice_is_harmless_and_interrupting_a_closed_engine_too(
    database: Database, tmp_path: Path
) -> None:
    (tmp_path / "other").write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    engine = Engine.open_writer(str(tmp_path / "other"))
    engine.close()
    engine.close()
    engine.interrupt()


def test_integrity_check_tells_what_is_wrong(tmp_path: Path, database: Database) -> None:
    database.run("INSERT INTO t VALUES (1, 'a')")
    database.writer.checkpoint_passive()
    image = bytearray(database.path.read_bytes())
    image[4096:4100] = b"\xff\xff\xff\xff"
    (tmp_path / "bad").write_bytes(image)
    engine = Engine.open_writer(str(tmp_path / "bad"))
    assert engine.integrity_check() != []
    assert type(run(engine, "SELECT * FROM t").error) is Corrupt
    engine.close()


def test_failed_read_is_not_mistaken_for_corruption(database: Database) -> None:
    """SQLite itself reports the EIO of a statement as SQLITE_CORRUPT."""

    @ctypes.CFUNCTYPE(ctypes.c_ssize_t, use_errno=True)
    def fail() -> int:
        ctypes.set_errno(errno.EIO)
        return -1

    database.run("INSERT INTO t VALUES (1, 'a')")
    database.writer.checkpoint_passive()
    engine = Engine.open_writer(str(database.path))
    run(engine, "SELECT * FROM sqlite_schema")
    vfs = apsw.VFS("failing-reads", "")
    calls = {name: call for name in ("pread", "pread64") if (call := vfs.xGetSystemCall(name))}
    try:
        for name in calls:
            vfs.xSetSystemCall(name, ctypes.cast(fail, ctypes.c_void_p).value)
        error = run(engine, "SELECT * FROM t").error
    finally:
        for name, call in calls.items():
            vfs.xSetSystemCall(name, call)
        vfs.unregister()
        engine.close()
    assert isinstance(error, Unreadable)


def test_full_text_and_r_tree_tables_work_through_the_authoriser(database: Database) -> None:
    made = script(
        database.writer,
        "CREATE VIRTUAL TABLE ft USING fts5(body); INSERT INTO ft VALUES ('hello world');"
        "CREATE VIRTUAL TABLE rt USING rtree(id, a, b); INSERT INTO rt VALUES (1, 2, 3);"
        "ALTER TABLE t ADD COLUMN qty CHECK (qty > 0); ALTER TABLE t RENAME TO t2; ALTER TABLE t2 RENAME TO t;"
        "INSERT INTO ft (ft) VALUES ('optimize'); ANALYZE; REINDEX",
    )
    assert made.error is None
    assert database.values("SELECT body FROM ft WHERE ft MATCH 'hello'") == [("hello world",)]


@pytest.mark.parametrize(
    "sql",
    [
        "INSERT INTO t (name) VALUES (?)",
        "INSERT OR IGNORE INTO t (name) VALUES (?)",
        "UPDATE t SET name = name || 'x' WHERE name = ?",
        "DELETE FROM t WHERE name >= ?",
        "INSERT INTO t (name) VALUES (?) RETURNING id",
        "SELECT id FROM t WHERE name = ?",
    ],
)
def test_a_statement_that_follows_itself_in_a_batch_does_and_says_what_it_does_elsewhere(
    tmp_path: Path, sql: str
) -> None:
    """It is judged once: a blank more makes another text of it, which is judged each time."""
    found: list[object] = []
    for name, texts in (("once", (sql, sql, sql)), ("each", (sql, f"{sql} ", sql))):
        (tmp_path / name).mkdir()
        made = Database(tmp_path / name)
        made.run("CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT)")
        made.run("CREATE TABLE log (id)")
        made.run("CREATE TRIGGER after_insert AFTER INSERT ON t BEGIN INSERT INTO log VALUES (new.id); END")
        made.run("INSERT INTO t (name) VALUES ('b'), ('b'), ('c')")
        statements = [Statement(text, (value,)) for text, value in zip(texts, "bbz", strict=True)]
        done = made.writer.execute(query(Mode.BATCH, *statements), 10.0)
        assert done.error is None
        metas = [msgspec.structs.replace(one.meta, duration_ms=0.0) for one in done.results]
        left = made.run("SELECT * FROM t").results[0].rows, made.run("SELECT * FROM log").results[0].rows
        found.append((metas, [one.rows for one in done.results], left, done.wrote))
        made.writer.close()
    assert found[0] == found[1]


LONG = "WITH RECURSIVE n (i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < 1000000) SELECT max(i) FROM n"


def impatient(engine: Engine, mode: Mode, *texts: str, budget_seconds: float = -1.0) -> ExecutionResult:
    return engine.execute(
        query(mode, *(Statement(text) for text in texts)), 30.0, budget_seconds=budget_seconds
    )


def test_what_has_only_read_for_long_is_put_aside(database: Database, tmp_path: Path) -> None:
    (tmp_path / "other").write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    database.run("CREATE TABLE u (a)")
    for found, text in (
        (impatient(database.writer, Mode.RUN, LONG, budget_seconds=0.0001), LONG),
        (impatient(database.writer, Mode.BATCH, "SELECT 1", LONG), "SELECT 1"),
        (
            impatient(database.writer, Mode.BATCH, LONG, "INSERT INTO u VALUES (1)", budget_seconds=0.0001),
            LONG,
        ),
    ):
        assert (found.sql_over_time_budget, found.results, found.wrote, found.error) == (
            text,
            [],
            False,
            None,
        )
    assert database.values("SELECT count(*) FROM u") == [(0,)]
    impatient(database.writer, Mode.RUN, LONG, budget_seconds=0.0001)
    database.writer.replace_database(open_immutable_database(tmp_path / "other"))
    assert len(database.commits) == 2


@pytest.mark.slow
def test_what_writes_is_never_put_aside(database: Database) -> None:
    database.run("CREATE TABLE u (a)")
    for found in (
        impatient(database.writer, Mode.RUN, f"INSERT INTO u {LONG}"),
        impatient(database.writer, Mode.BATCH, "INSERT INTO u VALUES (1)", LONG),
        impatient(database.writer, Mode.SCRIPT, f"INSERT INTO u VALUES (2); {LONG}"),
    ):
        assert (found.sql_over_time_budget, found.wrote, found.error) == ("", True, None)
    assert database.values("SELECT a FROM u") == [(1_000_000,), (1,), (2,)]


def test_a_commit_has_begun_before_others_may_see_it_and_ends_once_it_was_handed_on(
    database: Database, tmp_path: Path
) -> None:
    commits = database.writer.commit_notifier
    noted, open_ones = commits.on_wal_frame_count_changed, list[int]()

    def note(frames: int) -> None:
        open_ones.append(commits.started_commit_count - commits.finished_commit_count)
        noted(frames)

    commits.on_wal_frame_count_changed = note
    database.run("CREATE TABLE u (a UNIQUE)")
    database.run("INSERT INTO u VALUES (1) RETURNING a")
    assert database.run("INSERT INTO u VALUES (1)").error
    database.run("UPDATE u SET a = 2 WHERE a = 3")
    batch(database.writer, "INSERT INTO u VALUES (2)", "SELECT a FROM u", "DELETE FROM u WHERE a = 2")
    assert batch(database.writer, "INSERT INTO u VALUES (2)", "INSERT INTO u VALUES (1)").error
    script(database.writer, "INSERT INTO u VALUES (3); INSERT INTO u VALUES (4); SELECT 1")
    database.writer.execute_group_commit([query(Mode.RUN, Statement("INSERT INTO u VALUES (5)"))], 1.0)
    database.run("VACUUM")
    database.run("CREATE VIRTUAL TABLE f USING fts5 (a)")
    (tmp_path / "other").write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    database.writer.replace_database(open_immutable_database(tmp_path / "other"))
    assert len(open_ones) == len(database.commits) == 9
    assert set(open_ones) == {1}
    assert commits.started_commit_count == commits.finished_commit_count


def test_after_a_shared_transaction_that_failed_the_last_row_is_the_one_before(database: Database) -> None:
    database.run("CREATE TABLE u (a INTEGER PRIMARY KEY)")
    database.run("INSERT INTO u VALUES (50)")
    sent = [
        query(Mode.RUN, Statement(sql))
        for sql in ("INSERT INTO u VALUES (999)", "INSERT INTO nowhere VALUES (5)")
    ]
    with pytest.raises(GroupCommitRolledBack):
        database.writer.execute_group_commit(sent, 1.0)
    counter = Query("test", Mode.RUN, (Statement("SELECT last_insert_rowid()"),), "", 1.0, dialect=Dialect.D1)
    assert database.writer.execute(counter, 1.0).results[0].rows == [(50,)]
    assert database.writer.last_rowid_and_change_counts[0] == 50


def test_inline_read_with_few_slow_steps_leaves_the_loop(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A function of a long text is one step: the event loop was silent for seconds."""
    database.run("CREATE TABLE u (a)")
    database.run(
        "WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500) INSERT INTO u SELECT i FROM n"
    )
    clock, database.writer.is_on_event_loop = itertools.count(), True
    with monkeypatch.context() as patch:
        patch.setattr(trace, "boottime", lambda: next(clock) / 100)
        read = query(Mode.RUN, Statement("SELECT a FROM u WHERE a > 500"))
        assert database.writer.execute(read, 60.0, budget_seconds=0.05).sql_over_time_budget


def test_a_whole_file_after_a_shared_transaction_that_failed_is_handed_on(
    database: Database, tmp_path: Path
) -> None:
    (tmp_path / "other").write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    with pytest.raises(GroupCommitRolledBack):
        database.writer.execute_group_commit(
            [query(Mode.RUN, Statement("INSERT INTO nowhere VALUES (5)"))], 1.0
        )
    database.writer.replace_database(open_immutable_database(tmp_path / "other"))
    assert len(database.commits) == 1
    assert not database.writer.has_undelivered_commit


def test_after_a_commit_that_was_not_handed_on_nothing_runs_together_or_is_replaced(tmp_path: Path) -> None:
    def fail(_frames: int, _done: Sequence[ExecutionResult]) -> None:
        raise OSError("the WAL cannot be read")

    (tmp_path / "db").write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    writer = Engine.open_writer(str(tmp_path / "db"), fail, extensions=WRITE_CONNECTION_EXTENSIONS)
    with pytest.raises(OSError, match="cannot be read"):
        run(writer, "CREATE TABLE t (a)")
    with pytest.raises(GroupCommitRolledBack):
        writer.execute_group_commit([query(Mode.RUN, Statement("INSERT INTO t VALUES (1)"))], 1.0)
    with pytest.raises(Unreachable):
        writer.replace_database(open_immutable_database(tmp_path / "db"))
    assert writer.has_undelivered_commit
    writer.close()


def test_a_query_whose_time_was_over_before_it_began_is_late_by_nothing(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What is late for long is taken for a statement that nothing ends, and ends the process."""
    late = list[float]()

    def run(engine: Engine, asked: Query) -> None:
        late.append(boottime() - engine.query_times_out_at)
        original(engine, asked)

    original = Engine._run_query
    monkeypatch.setattr(Engine, "_run_query", run)
    found = database.writer.execute(query(Mode.RUN, Statement("SELECT 1")), -1000.0)
    assert isinstance(found.error, LimitExceeded)
    assert late[0] < 100


def test_a_trigger_that_is_there_or_is_not_is_no_matter_for_readers(database: Database) -> None:
    """SQLite says that these only read while they have nothing to do."""
    reader = Engine.open_replica_reader(str(database.path))
    beside = Engine.open_primary_reader(str(database.path))
    for sql in (
        "DROP TRIGGER IF EXISTS x",
        "/* a */ drop -- b\n trigger if exists x",
        ";DROP TRIGGER IF EXISTS x",
    ):
        assert database.run(sql).wrote
        assert run(reader, sql).needs_writer
        assert run(beside, sql).needs_writer
    reader.close()
    beside.close()


def test_a_statement_of_a_script_is_judged_by_itself(database: Database) -> None:
    """SQLite compiles it while the one before it has not ended."""
    database.run("CREATE INDEX i ON t (name)")
    database.run("INSERT INTO t (name) VALUES ('a'), ('b')")
    database.commits.clear()
    asked = query(Mode.SCRIPT, Statement("SELECT count(*) FROM t; PRAGMA optimize=0x10002;"))
    refusal = StatementError("there is no room")
    assert database.writer.execute(asked, 10.0, refusal).error is not None
    assert database.commits == []
    made = script(database.writer, "CREATE TABLE a (x); CREATE TABLE b (x); CREATE INDEX c ON b (x)").results
    assert [(one.meta.rows_read, one.meta.rows_written) for one in made] == [(1, 2), (1, 2), (2, 1)]


def test_an_index_that_does_not_fit_its_content_is_no_damage_to_the_file(database: Database) -> None:
    """FTS5 says the same of both; the whole copy was thrown away for it."""
    run(database.writer, "CREATE TABLE docs (id INTEGER PRIMARY KEY, body TEXT)")
    run(database.writer, "CREATE VIRTUAL TABLE found USING fts5(body, content='docs', content_rowid='id')")
    run(database.writer, "INSERT INTO docs VALUES (1, 'one')")
    run(database.writer, "INSERT INTO found (rowid, body) VALUES (1, 'one')")
    run(database.writer, "DELETE FROM docs")
    error = run(database.writer, "SELECT * FROM found WHERE found MATCH 'one'").error
    assert isinstance(error, StatementError)
    assert "rebuild the index" in str(error)
