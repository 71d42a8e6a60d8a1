"""Bad input: each has its own clear error, and leaves database and engine as they were."""

from __future__ import annotations

import json
import os
import resource
import threading
from collections.abc import Iterator
from math import inf
from pathlib import Path
from time import perf_counter

import apsw
import pytest

from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.protocol import limits
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.errors import (
    ConstraintError,
    Corrupt,
    Error,
    Interrupted,
    LimitExceeded,
    NotAllowed,
    ParameterError,
    StatementError,
    StorageFull,
)
from raylite.protocol.query import Mode, Query, Statement, Value

ENDLESS = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c) SELECT count(*) FROM c"


@pytest.fixture
def config() -> Config:
    return DEFAULT_CONFIG


@pytest.fixture
def engine(tmp_path: Path, config: Config) -> Iterator[Engine]:
    path = tmp_path / "db"
    path.write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    commits: list[int] = []
    made = Engine.open_writer(str(path), lambda frames, _: commits.append(frames), config)
    run(made, "CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT UNIQUE NOT NULL, body BLOB, CHECK (id > 0))")
    run(made, "INSERT INTO t VALUES (1, 'a', NULL)")
    commits.clear()
    yield made
    assert commits == []
    assert run(made, "SELECT count(*) FROM t").results[0].rows == [(1,)]
    assert made.integrity_check() == []
    made.close()


def run(engine: Engine, sql: str, *params: Value, seconds: float = 10.0) -> ExecutionResult:
    return engine.execute(Query("test", Mode.RUN, (Statement(sql, params),), "", seconds), seconds)


def error(engine: Engine, sql: str, *params: Value) -> Error:
    done = run(engine, sql, *params)
    assert done.results == []
    assert not done.needs_writer
    assert done.error is not None
    return done.error


@pytest.mark.parametrize(
    ("sql", "message", "offset"),
    [
        ("SELEC 1", 'near "SELEC": syntax error', 0),
        ("SELECT * FRM t", "syntax error", 9),
        ("SELECT nope FROM t", "no such column: nope", 7),
        ("SELECT * FROM nowhere", "no such table: nowhere", -1),
        ("SELECT nope(1)", "no such function: nope", 7),
        ("SELECT ?99999", "variable number must be between", 7),
        ("INSERT INTO t VALUES (1)", "has 3 columns but 1 values", -1),
        ("", "no SQL statement", 0),
        (" -- a comment\n;", "no SQL statement", 0),
        ("SELECT 1\0 FROM nowhere", "NUL character", 8),
        ("SELECT '\ud800'", "lone surrogate", 8),
        ("SELECT abs(-9223372036854775808)", "integer overflow", -1),
        ("SELECT json('{')", "malformed JSON", -1),
    ],
)
def test_a_statement_that_sqlite_refuses(engine: Engine, sql: str, message: str, offset: int) -> None:
    refused = error(engine, sql)
    assert type(refused) is StatementError
    assert message in refused.message
    assert refused.offset == offset


@pytest.mark.parametrize(
    ("sql", "code", "message"),
    [
        ("INSERT INTO t VALUES (1, 'b', NULL)", apsw.SQLITE_CONSTRAINT_PRIMARYKEY, "UNIQUE constraint failed: t.id"),
        ("INSERT INTO t VALUES (2, 'a', NULL)", apsw.SQLITE_CONSTRAINT_UNIQUE, "UNIQUE constraint failed: t.name"),
        ("INSERT INTO t VALUES (2, NULL, NULL)", apsw.SQLITE_CONSTRAINT_NOTNULL, "NOT NULL constraint failed"),
        ("INSERT INTO t VALUES (0, 'b', NULL)", apsw.SQLITE_CONSTRAINT_CHECK, "CHECK constraint failed"),
        ("INSERT INTO t VALUES (2, 'b', NULL), (2, 'c', NULL)", apsw.SQLITE_CONSTRAINT_PRIMARYKEY, "t.id"),
    ],
)  # fmt: skip
def test_a_constraint_names_itself_and_its_code(engine: Engine, sql: str, code: int, message: str) -> None:
    refused = error(engine, sql)
    assert isinstance(refused, ConstraintError)
    assert refused.code == code
    assert message in refused.message


def test_foreign_keys_are_on(tmp_path: Path) -> None:
    (tmp_path / "db").write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    engine = Engine.open_writer(str(tmp_path / "db"))
    run(engine, "CREATE TABLE p (id INTEGER PRIMARY KEY)")
    run(engine, "CREATE TABLE c (p REFERENCES p (id))")
    refused = error(engine, "INSERT INTO c VALUES (1)")
    assert isinstance(refused, ConstraintError)
    assert refused.code == apsw.SQLITE_CONSTRAINT_FOREIGNKEY
    engine.close()


@pytest.mark.parametrize(
    ("params", "message"),
    [
        ((), "uses 1 and there are 0"),
        ((1, 2), "uses 1 and there are 2"),
        ((1 << 63,), "parameter 1: 9223372036854775808 does not fit in a signed 64-bit integer"),
        ((-(1 << 63) - 1,), "parameter 1: -9223372036854775809 does not fit in a signed 64-bit integer"),
        ((1 << 4000,), "an integer of 4001 bits does not fit in a signed 64-bit integer"),
        (("\ud800",), "the lone surrogate at index 0"),
        (("é\udfff",), "the lone surrogate at index 1"),
        (("ab\0c",), "NUL character at index 2"),
    ],
)
def test_parameters_that_do_not_fit(engine: Engine, params: tuple[Value, ...], message: str) -> None:
    refused = error(engine, "INSERT INTO t (name) VALUES (?)", *params)
    assert isinstance(refused, ParameterError)
    assert message in refused.message


def test_a_parameter_of_another_type_is_named(engine: Engine) -> None:
    refused = error(engine, "SELECT ?", *json.loads("[[1, 2]]"))
    assert isinstance(refused, ParameterError)
    assert "parameter 1: unsupported type list; expected" in refused.message


def test_a_script_takes_no_parameters(engine: Engine) -> None:
    query = Query("test", Mode.SCRIPT, (Statement("SELECT ?", (1,)),), "", 10.0)
    assert isinstance(engine.execute(query, 10.0).error, ParameterError)


@pytest.mark.parametrize("mode", [Mode.RUN, Mode.SCRIPT])
def test_run_and_script_take_one_text(engine: Engine, mode: Mode) -> None:
    for statements in ((), (Statement("SELECT 1"), Statement("SELECT 2"))):
        refused = engine.execute(Query("test", mode, statements, "", 10.0), 10.0).error
        assert isinstance(refused, StatementError)


@pytest.mark.parametrize(
    "sql",
    ["INSERT INTO t (name) VALUES ('b'); SELECT 1", "SELECT 1; INSERT INTO t (name) VALUES ('b')", "SELECT 1; SELEC",
     "SELECT 1; SELECT ?", "SELECT 1; PRAGMA foreign_keys=off"],
)  # fmt: skip
def test_one_text_holds_one_statement(engine: Engine, sql: str) -> None:
    refused = error(engine, sql)
    assert isinstance(refused, NotAllowed)
    assert "more than one statement" in str(refused)
    assert run(engine, "PRAGMA foreign_keys").results[0].rows == [(1,)]


@pytest.mark.parametrize(
    "sql", ["SELECT 1;", "SELECT 1 ; ", "/* a */ SELECT 1; -- b", "; ;SELECT 1;;\n/* c */"]
)
def test_comments_and_semicolons_around_the_statement_are_fine(engine: Engine, sql: str) -> None:
    assert run(engine, sql).results[0].rows == [(1,)]


@pytest.mark.slow
def test_oversized_statements_and_values(engine: Engine) -> None:
    long = f"SELECT '{'x' * limits.SQL_BYTES}'"
    refused = error(engine, long)
    assert isinstance(refused, LimitExceeded)
    assert (refused.size, refused.limit, refused.unit) == (len(long), limits.SQL_BYTES, "bytes")
    for value in (
        bytes(limits.VALUE_BYTES + 1),
        "x" * (limits.VALUE_BYTES + 1),
        "é" * (limits.VALUE_BYTES // 2 + 1),
    ):
        refused = error(engine, "SELECT length(?)", value)
        assert isinstance(refused, LimitExceeded)
        assert refused.limit == limits.VALUE_BYTES


def test_a_long_statement_inside_a_script(engine: Engine) -> None:
    text = f"SELECT 1; SELECT '{'x' * limits.SQL_BYTES}'"
    refused = engine.execute(Query("test", Mode.SCRIPT, (Statement(text),), "", 10.0), 10.0)
    assert isinstance(refused.error, StatementError)
    assert "too big" in refused.error.message
    assert len(refused.results) == 1


def test_the_largest_value_fits_and_one_made_in_sql_that_is_larger_does_not(engine: Engine) -> None:
    assert run(engine, "SELECT length(?)", bytes(limits.VALUE_BYTES)).results[0].rows == [
        (limits.VALUE_BYTES,)
    ]
    refused = error(engine, f"INSERT INTO t VALUES (2, 'b', zeroblob({2 * limits.VALUE_BYTES}))")
    assert isinstance(refused, StatementError)
    assert refused.code == apsw.SQLITE_TOOBIG


def test_the_most_parameters_fit_and_one_more_does_not(engine: Engine) -> None:
    most = limits.PARAMETERS
    assert run(engine, f"SELECT max(?{most})", *([None] * (most - 1)), 7).results[0].rows == [(7,)]
    refused = error(engine, "SELECT 1", *([0] * (most + 1)))
    assert isinstance(refused, LimitExceeded)
    assert refused.unit == "parameters"


def test_a_batch_is_bounded(engine: Engine) -> None:
    many = (Statement("SELECT 1"),) * (limits.BATCH_STATEMENTS + 1)
    assert isinstance(engine.execute(Query("test", Mode.BATCH, many, "", 10.0), 10.0).error, LimitExceeded)


@pytest.mark.slow
def test_a_result_is_bounded_in_bytes(engine: Engine) -> None:
    sql = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 300) SELECT zeroblob(1000000) FROM c"
    refused = error(engine, sql)
    assert isinstance(refused, LimitExceeded)
    assert (refused.limit, refused.unit) == (DEFAULT_CONFIG.result_bytes, "bytes")
    assert refused.size < DEFAULT_CONFIG.result_bytes + 2_000_000


@pytest.mark.parametrize("config", [Config(result_bytes=1 << 20)])
def test_a_write_whose_result_is_too_large_is_rolled_back(engine: Engine) -> None:
    sql = (
        "WITH RECURSIVE c(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM c LIMIT 5) "
        "INSERT INTO t SELECT i, 'n' || i, NULL FROM c RETURNING zeroblob(250000)"
    )
    assert isinstance(error(engine, sql), LimitExceeded)


def test_the_time_limit_interrupts_an_endless_query(engine: Engine) -> None:
    began = perf_counter()
    refused = run(engine, ENDLESS, seconds=0.05).error
    assert isinstance(refused, LimitExceeded)
    assert (refused.limit, refused.unit) == (0.05, "seconds")
    assert perf_counter() - began < 2


def test_the_time_limit_rolls_an_endless_write_back(engine: Engine) -> None:
    sql = f"INSERT INTO t {ENDLESS.replace('SELECT count(*)', 'SELECT i + 1, i, NULL')}"
    assert isinstance(run(engine, sql, seconds=0.05).error, LimitExceeded)


def test_the_time_limit_holds_for_a_script_of_short_statements(engine: Engine) -> None:
    query = Query("test", Mode.SCRIPT, (Statement("SELECT 1;" * 500_000),), "", 10.0)
    refused = engine.execute(query, 0.05)
    assert isinstance(refused.error, LimitExceeded)
    assert 0 < len(refused.results) < 500_000


def test_another_thread_may_interrupt(engine: Engine) -> None:
    timer = threading.Timer(0.05, engine.interrupt)
    timer.start()
    assert isinstance(error(engine, ENDLESS), Interrupted)
    timer.join()
    engine.interrupt()
    assert run(engine, "SELECT 1").error is None


def test_a_disk_that_takes_no_more_gives_storage_full_and_nothing_applied(engine: Engine) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, hard))
    try:
        refused = error(engine, "INSERT INTO t VALUES (2, 'b', randomblob(2000000))")
        many = Query(
            "test",
            Mode.BATCH,
            (Statement("INSERT INTO t (name, body) VALUES ('c', zeroblob(2000000))"),),
            "",
            9,
        )
        in_batch = engine.execute(many, 9.0).error
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert isinstance(refused, StorageFull)
    assert isinstance(in_batch, StorageFull)


def test_a_commit_that_is_handed_on_has_no_time_that_could_be_over(tmp_path: Path) -> None:
    """Followers may take longer over a large one than its statement had, whose process was ended for that."""
    path = tmp_path / "db"
    path.write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    ends: list[float] = []
    writer = Engine.open_writer(str(path), lambda _frames, _execution: ends.append(writer.query_times_out_at))
    script = Query("test", Mode.SCRIPT, (Statement("CREATE TABLE t (a); INSERT INTO t VALUES (1)"),), "", 9.0)
    assert writer.execute(script, 9.0).error is None
    run(writer, "INSERT INTO t VALUES (2)")
    assert ends == [inf] * 3
    writer.close()


def test_a_file_that_the_disk_does_not_give_back_is_damaged(tmp_path: Path) -> None:
    """It was taken for a full disk, so the copy was never made anew."""
    path = tmp_path / "db"
    path.write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    engine = Engine.open_writer(str(path), lambda _frames, _execution: None)
    run(engine, "CREATE TABLE t (a)")
    run(engine, "INSERT INTO t VALUES (zeroblob(100000))")
    engine.close()
    engine = Engine.open_replica_reader(str(path))
    folder = os.open(tmp_path, os.O_RDONLY)
    for name in os.listdir("/proc/self/fd"):
        if os.path.realpath(f"/proc/self/fd/{name}") in (str(path), f"{path}-wal"):
            os.dup2(folder, int(name))  # whatever reads there gets an error of the system
    os.close(folder)
    assert isinstance(error(engine, "SELECT a FROM t"), Corrupt)
    engine.close()


@pytest.mark.parametrize("config", [Config(sqlite_heap_bytes=100 << 20)])
def test_rows_larger_than_the_heap_limit_are_rejected(engine: Engine) -> None:
    try:
        wide = f"SELECT {', '.join(['zeroblob(20000000)'] * 20)}"
        refused = error(engine, wide)
        assert isinstance(refused, LimitExceeded)
        assert refused.limit == 100 << 20
        assert run(engine, "SELECT 1").error is None
    finally:
        apsw.hard_heap_limit(DEFAULT_CONFIG.sqlite_heap_bytes)


@pytest.mark.parametrize(
    ("sql", "params"),
    [
        (f"WITH x(b) AS MATERIALIZED (SELECT zeroblob(8000000)) SELECT {','.join('b' * 300)} FROM x", ()),
        (f"SELECT {','.join(['?1'] * 300)}", (bytes(8_000_000),)),
    ],
)
def test_one_value_in_many_columns_takes_no_more_memory_than_many_values(
    engine: Engine, sql: str, params: tuple[Value, ...]
) -> None:
    """SQLite has it once, Python made one for each."""
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    for _ in range(2):
        assert isinstance(error(engine, sql, *params), StatementError)
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 500_000
    assert run(engine, "SELECT ?", bytes(8_000_000)).error is None


@pytest.mark.slow
def test_a_wide_row_may_have_a_large_value(tmp_path: Path) -> None:
    (tmp_path / "db").write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    engine = Engine.open_writer(str(tmp_path / "db"), lambda _frames, _execution: None)
    run(engine, f"CREATE TABLE wide ({', '.join(f'c{number}' for number in range(100))})")
    for _ in range(2):
        made = run(engine, "INSERT INTO wide (c7) VALUES (zeroblob(20000000)) RETURNING *")
        assert made.results[0].rows[0][7] == bytes(20_000_000)
    assert len(run(engine, "SELECT * FROM wide").results[0].rows) == 2
    engine.close()


def test_names_of_columns_count_as_what_they_take(tmp_path: Path) -> None:
    (tmp_path / "db").write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    engine = Engine.open_writer(str(tmp_path / "db"), None, Config(result_bytes=1 << 20))
    columns = ", ".join(f"c{number:0>500}" for number in range(200))
    run(engine, f"CREATE TABLE wide ({columns})")
    many = Query("test", Mode.BATCH, (Statement("SELECT * FROM wide"),) * 30, "", 9.0)
    assert isinstance(engine.execute(many, 9.0).error, LimitExceeded)
    engine.close()


def test_a_database_cannot_take_more_of_a_disk_than_its_bound(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DATABASE_BYTES", 64 << 10)
    path = tmp_path / "db"
    path.write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    engine = Engine.open_writer(str(path), lambda _frames, _execution: None)
    run(engine, "CREATE TABLE t (a)")
    assert isinstance(error(engine, "INSERT INTO t VALUES (zeroblob(100000))"), StorageFull)
    assert run(engine, "INSERT INTO t VALUES (1)").error is None
    engine.close()


def test_a_refusal_that_many_get_keeps_none_of_their_queries(engine: Engine) -> None:
    """While cold storage was away, each write of a megabyte that was refused stayed in memory."""
    refusal = StorageFull("cold storage", "it is away")
    for _ in range(50):
        query = Query("test", Mode.RUN, (Statement("INSERT INTO t VALUES (2, 'b', ?)", (b"x",)),), "", 10.0)
        assert engine.execute(query, 10.0, refusal).error is refusal
    frames, last = 0, refusal.__traceback__
    while last is not None:
        frames, last = frames + 1, last.tb_next
    assert frames < 20
