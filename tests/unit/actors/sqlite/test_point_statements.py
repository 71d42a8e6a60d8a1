"""Which statements may run on the writer's event loop."""

from contextlib import closing

import apsw
import pytest

from raylite.actors.sqlite.engine import Engine
from raylite.protocol.query import Mode, Query, Statement

SCHEMA = """
CREATE TABLE t (id INTEGER PRIMARY KEY, name, n);
CREATE UNIQUE INDEX names ON t (name);
CREATE TABLE parent (id INTEGER PRIMARY KEY);
CREATE TABLE child (parent REFERENCES parent);
CREATE VIRTUAL TABLE words USING fts5 (word);
"""


@pytest.fixture
def engine(tmp_path):
    path = str(tmp_path / "db")
    with closing(apsw.Connection(path)) as connection:
        list(connection.execute(f"PRAGMA journal_mode=WAL; {SCHEMA}"))
    with closing(Engine.open_writer(path)) as writer:
        yield writer


def run(engine, sql, *params, times=2):
    query = Query("", Mode.RUN, (Statement(sql, params),), "", 5.0)
    for _ in range(times):
        assert engine.execute(query, 5.0).error is None
        engine.record_successful_query(query)
    return query


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sql", "is_point"),
    [
        ("SELECT n FROM t WHERE id = ?", True),
        ("INSERT INTO t (n) VALUES (?)", True),
        ("UPDATE t SET n = n + 1 WHERE id = ?", True),
        ("DELETE FROM t WHERE name = ?", True),
        ("UPDATE t SET n = 1 WHERE n = ?", False),
        ("DELETE FROM t WHERE id > ?", False),
        ("DELETE FROM parent WHERE id = ?", False),
        ("SELECT (SELECT count(*) FROM t), ?", False),
        ("UPDATE t SET n = instr(name, ?) WHERE id = 1", False),
        ("INSERT INTO words VALUES (?)", False),
        ("WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) SELECT i FROM n", False),
    ],
)
def test_only_programs_without_loops_are_point_statements(engine, sql, is_point):
    assert engine.is_point_query(run(engine, sql, 1)) is is_point


@pytest.mark.parametrize(
    "change", ["DROP INDEX names", "CREATE TRIGGER x AFTER DELETE ON t BEGIN SELECT 1; END"]
)
def test_schema_change_ends_the_verdict(engine, change):
    sql = "DELETE FROM t WHERE name = ?"
    query = run(engine, sql, 1)
    run(engine, change, times=1)
    assert not engine.is_point_query(query)
    assert not engine.is_point_query(run(engine, sql, 1))


def test_schema_change_in_a_script_ends_the_verdict(engine):
    query = run(engine, "DELETE FROM t WHERE name = ?", 1)
    engine.execute(Query("", Mode.SCRIPT, (Statement("DROP INDEX names"),), "", 5.0), 5.0)
    assert not engine.is_point_query(query)


def test_rolled_back_index_ends_the_verdict(engine):
    sql = "DELETE FROM t WHERE n = ?"
    for step, text in enumerate(["CREATE UNIQUE INDEX numbers ON t (n)", sql, sql]):
        query = Query(
            "", Mode.RUN, (Statement(text, (1,) if step else ()),), "", 5.0, transaction=b"t", step=step
        )
        assert engine.execute(query, 5.0).error is None
        engine.record_successful_query(query)
    assert engine.is_point_query(query)
    engine.roll_back()
    assert not engine.is_point_query(query)


def test_new_statistics_end_the_verdict(engine):
    run(engine, "ANALYZE", times=1)
    query = run(engine, "DELETE FROM t WHERE name = ?", 1)
    assert engine.is_point_query(query)
    run(engine, "INSERT INTO sqlite_stat1 VALUES ('t', 'names', '9 9')", times=1)
    run(engine, "SELECT 1", times=1)
    assert not engine.is_point_query(query)


def test_replaced_database_ends_the_verdict(engine):
    query = run(engine, "DELETE FROM t WHERE name = ?", 1)
    assert engine.is_point_query(query)
    with closing(apsw.Connection(":memory:")) as source:
        source.execute("CREATE TABLE t (name)")
        engine.replace_database(source)
    assert not engine.is_point_query(query)


def test_large_parameter_needs_a_thread(engine):
    sql = "INSERT INTO t (n) VALUES (?)"
    run(engine, sql, 1)
    assert not engine.is_point_query(run(engine, sql, bytes(1 << 20)))


def test_inspecting_a_write_does_not_run_it(engine):
    run(engine, "INSERT INTO t (n) VALUES (?)", 1, times=3)
    assert engine.execute(run(engine, "SELECT count(*) FROM t"), 5.0).results[0].rows == [(3,)]


def test_blob_literal_that_is_not_utf8_does_not_break_planning(engine):
    assert not engine.is_point_query(run(engine, "INSERT INTO t (n) VALUES (x'63e9')"))
