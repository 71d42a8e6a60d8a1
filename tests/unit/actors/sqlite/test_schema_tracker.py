"""When a connection compares the schema cookie, and when the writer increments it."""

from contextlib import closing

import apsw
import pytest

from raylite.actors.sqlite.engine import Engine
from raylite.protocol.query import Dialect, Mode, Query, Statement

VIEW = "CREATE VIEW v AS WITH r (n) AS (VALUES ({})) SELECT n FROM r"
READ = "SELECT n FROM v"
SCHEMA = f"CREATE TABLE t (a UNIQUE); INSERT INTO t VALUES (1), (2); {VIEW.format(1)}"


@pytest.fixture
def commits():
    return []


@pytest.fixture
def writer(tmp_path, commits):
    path = str(tmp_path / "db")
    with closing(apsw.Connection(path)) as connection:
        list(connection.execute(f"PRAGMA journal_mode=WAL; {SCHEMA}"))
    with closing(Engine.open_writer(path, lambda frames, _: commits.append(frames))) as engine:
        yield engine


@pytest.fixture
def reader(writer, commits):
    with closing(Engine.open_primary_reader(writer.path, visible_position=commits.__len__)) as engine:
        yield engine


def query(*texts, mode=Mode.RUN, **options):
    return Query("", mode, tuple(map(Statement, texts)), "", 5.0, **options)


def run(engine, *texts, **options):
    """Return the rows of the last statement."""
    execution = engine.execute(query(*texts, **options), 5.0)
    assert execution.error is None
    return execution.results[-1].rows if execution.results else None


def cookie(engine):
    return run(engine, "PRAGMA schema_version")[0][0]


def replace_view(engine, number):
    run(engine, f"DROP VIEW v; {VIEW.format(number)}", mode=Mode.SCRIPT)


def test_reader_compares_the_cookie_once_after_each_commit(writer, reader):
    run(reader, READ)
    texts = []
    reader.connection.set_exec_trace(lambda _cursor, sql, _bindings: texts.append(sql) or True)
    for expected in range(3):
        for _ in range(3):
            run(reader, READ)
        assert sum("schema_version" in one for one in texts) == expected
        run(writer, "INSERT INTO t VALUES (NULL)")


def test_read_transaction_keeps_its_schema_until_it_ends(writer, reader):
    assert run(reader, READ, transaction=b"t") == [(1,)]
    replace_view(writer, 2)
    assert run(reader, READ, transaction=b"t", step=1) == [(1,)]
    run(reader, "ROLLBACK", mode=Mode.ROLLBACK, transaction=b"t", step=2)
    assert run(reader, READ) == [(2,)]


@pytest.mark.parametrize("options", [{"mode": Mode.BATCH}, {"transaction": b"t"}])
def test_snapshot_has_the_schema_of_a_commit_that_is_not_yet_in_the_log(writer, reader, commits, options):
    run(reader, READ)
    replace_view(writer, 2)
    commits.clear()
    assert run(reader, READ, **options) == [(2,)]


def test_transaction_reads_the_view_that_it_has_replaced(writer):
    assert run(writer, READ, "DROP VIEW v", VIEW.format(2), READ, mode=Mode.BATCH) == [(2,)]


def test_writer_reads_the_view_of_the_database_that_has_replaced_its_own(writer):
    assert run(writer, READ) == [(1,)]
    with closing(apsw.Connection(":memory:")) as source:
        source.execute(f"{VIEW.format(2)}; PRAGMA schema_version = {cookie(writer)}")
        run(writer, READ)
        writer.replace_database(source)
    assert run(writer, READ) == [(2,)]


def test_parameter_rows_use_the_view_that_their_transaction_has_replaced(writer):
    check = Query("", Mode.MANY, (Statement(READ, rows=((),)),), "", 5.0, transaction=b"t", step=2)
    run(writer, READ, transaction=b"t")
    run(writer, "DROP VIEW v", transaction=b"t", step=1)
    assert "no such table: v" in str(writer.execute(check, 5.0).error)


def test_group_commit_uses_edited_statistics(writer):
    search = "SELECT a FROM u WHERE a > 0 AND b > 0"
    script = "CREATE TABLE u (a UNIQUE, b UNIQUE); INSERT INTO u VALUES (1, 2), (2, 1); ANALYZE u"
    run(writer, f"{script}; DELETE FROM sqlite_stat4", mode=Mode.SCRIPT)
    found = []
    for column in "12":
        run(writer, f"UPDATE sqlite_stat1 SET stat = iif(idx LIKE '%{column}', '999 1', '999 1 unordered')")
        found.append(writer.execute_group_commit([query(search)], 5.0)[0].results[0].rows)
    assert found == [[(1,), (2,)], [(2,), (1,)]]


def test_job_uses_the_view_that_a_script_has_replaced(writer):
    found = []
    for number in 2, 3:
        replace_view(writer, number)
        writer.call_in_write_transaction(lambda: found.extend(writer.connection.execute(READ)), 5.0)
    assert found == [(2,), (3,)]


@pytest.mark.parametrize("dialect", Dialect)
@pytest.mark.parametrize("sql", ["ANALYZE", "PRAGMA optimize", "UPDATE sqlite_stat1 SET stat = '9 9'"])
def test_statistics_and_their_cookie_are_one_commit(writer, commits, sql, dialect):
    run(writer, "ANALYZE; CREATE INDEX i ON t (a DESC); INSERT INTO t VALUES (3)", mode=Mode.SCRIPT)
    before = cookie(writer), len(commits)
    run(writer, sql, dialect=dialect)
    assert (cookie(writer), len(commits)) == (before[0] + 1, before[1] + 1)
    assert commits[-1] == writer.checkpoint_passive()[0]


def test_other_writes_leave_the_cookie_alone(writer, commits):
    run(writer, "ANALYZE")
    before = cookie(writer), len(commits)
    for sql in "PRAGMA optimize", "SELECT * FROM sqlite_stat1", "INSERT INTO t VALUES (3)":
        run(writer, sql)
    assert (cookie(writer), len(commits)) == (before[0], before[1] + 1)


def test_each_edit_of_statistics_in_a_script_increments_the_cookie(writer):
    run(writer, "ANALYZE")
    before = cookie(writer)
    edits = "UPDATE sqlite_stat1 SET stat = '8 8'; UPDATE sqlite_stat1 SET stat = '9 9'"
    run(writer, f"{edits}; INSERT INTO t VALUES (3)", mode=Mode.SCRIPT)
    assert cookie(writer) == before + 2


def test_failed_increment_keeps_the_commit_and_is_repeated(writer, commits):
    run(writer, "ANALYZE; INSERT INTO t VALUES (3)", mode=Mode.SCRIPT)
    before = cookie(writer), len(commits)
    rejections = iter([False, True])
    writer.connection.set_commit_hook(lambda: next(rejections, False), id="test")
    run(writer, "ANALYZE")
    assert (cookie(writer), len(commits)) == (before[0], before[1] + 1)
    run(writer, "INSERT INTO t VALUES (4)")
    assert (cookie(writer), len(commits)) == (before[0] + 1, before[1] + 2)


def test_schema_change_keeps_a_virtual_tables_unwritten_rows(writer):
    run(writer, "CREATE VIRTUAL TABLE words USING fts5 (body)")
    insert, count = "INSERT INTO words VALUES ('x')", "SELECT count(*) FROM words('x')"
    assert run(writer, insert, "CREATE TABLE u (a)", count, insert, count, mode=Mode.BATCH) == [(2,)]
    assert run(writer, count) == [(2,)]
    assert writer.integrity_check() == []


def test_schema_is_not_read_again_on_the_event_loop(writer):
    point = query("DELETE FROM t WHERE a = 9", transaction=b"t", step=1)
    run(writer, "CREATE TABLE u (a)", transaction=b"t")
    for _ in range(2):
        writer.execute(point, 5.0)
        writer.record_successful_query(point)
    assert writer.is_point_query(point)
    run(writer, "COMMIT", mode=Mode.COMMIT, transaction=b"t", step=2)
    assert not writer.is_point_query(point)
