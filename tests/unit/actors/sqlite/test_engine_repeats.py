"""A text that SQLite keeps compiled runs a shorter way: it has the results, errors and effects that it had at first."""

from __future__ import annotations

import tempfile
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raylite.actors.sqlite.connection import STATEMENT_CACHE_SIZE
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import ExecutionResult, GroupCommitRolledBack
from raylite.actors.sqlite.trace import QueryTracer
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.errors import LimitExceeded, NotAllowed, StatementError
from raylite.protocol.query import Dialect, Mode, Query, Statement, Value

SECONDS = 5.0
TABLE = "CREATE TABLE t (id INTEGER PRIMARY KEY, a UNIQUE)"
SAID: list[tuple[str, tuple[Value, ...]]] = [
    ("SELECT * FROM t", ()),
    ("SELECT * FROM t WHERE id = ?", (2,)),
    ("SELECT count(*) FROM t", ()),
    ("SELECT changes(), last_insert_rowid()", ()),
    ("INSERT INTO t (a) VALUES (?)", (1,)),
    ("INSERT OR FAIL INTO t (a) VALUES (7), (7)", ()),
    ("INSERT INTO t (a) VALUES (random()) RETURNING *", ()),
    ("UPDATE t SET a = a + 10 WHERE id = ?", (1,)),
    ("UPDATE t SET a = a", ()),
    ("DELETE FROM t WHERE id = ?", (1,)),
    ("SELECT sqlite_version()", ()),
    ("SELECT 1 AS x; -- and no more", ()),
    ("INSERT INTO t (a) VALUES (x'ff') RETURNING CAST(a AS TEXT)", ()),
    ("INSERT INTO t (a) VALUES (?)", ()),
    ("SELECT * FROM pragma_optimize", ()),
    ("REINDEX", ()),
]
CHANGES: list[tuple[str, tuple[Value, ...]]] = [
    ("CREATE INDEX i ON t (a)", ()),
    ("VACUUM", ()),
    ("VACUUM INTO 5", ()),
    ("VACUUM; VACUUM", ()),
    ("ATTACH 'other' AS other", ()),
    ("SAVEPOINT s", ()),
    ("ALTER TABLE t ADD COLUMN b DEFAULT 5", ()),
    ("ALTER TABLE t DROP COLUMN b", ()),
    ("DROP TABLE t", ()),
    ("DROP VIEW t", ()),
    (TABLE, ()),
    ("CREATE TABLE t (a, id)", ()),
    ("CREATE VIEW t AS SELECT 1 AS id, 2 AS a", ()),
    ("CREATE TRIGGER tr AFTER INSERT ON t BEGIN UPDATE t SET a = a + 100 WHERE id = new.id; END", ()),
]
SINGLE = st.one_of(st.sampled_from(SAID), st.sampled_from(SAID), st.sampled_from(CHANGES))


def query(*said: tuple[str, tuple[Value, ...]], dialect: Dialect = Dialect.RAYLITE) -> Query:
    mode = Mode.RUN if len(said) == 1 else Mode.BATCH
    return Query("test", mode, tuple(Statement(*one) for one in said), "", SECONDS, dialect=dialect)


def query_of(texts: list[tuple[str, tuple[Value, ...]]], dialect: Dialect) -> Query:
    return query(*texts, dialect=dialect)


QUERIES = st.builds(
    query_of,
    st.one_of(st.lists(SINGLE, min_size=1, max_size=1), st.lists(SINGLE, min_size=2, max_size=4)),
    st.sampled_from([Dialect.RAYLITE, Dialect.RAYLITE, Dialect.D1]),
)


class Forgetful(QueryTracer):
    """Judges every statement as if it were the first."""

    def run_cached_statement(self, cursor: object, statement: Statement) -> bool:
        return False


class Database:
    """A writer and a reader, and how often the writer has committed."""

    def __init__(self, folder: Path, config: Config = DEFAULT_CONFIG) -> None:
        path = folder / "db"
        path.write_bytes(EMPTY_DATABASE_FILE_CONTENT)
        self.commits = 0
        self.writer = Engine.open_writer(str(path), self._committed, config)
        self.ask(query((TABLE, ())))
        self.reader = Engine.open_replica_reader(str(path))

    def _committed(self, _: int, done: Sequence[ExecutionResult]) -> None:
        self.commits += 1

    def ask(self, one: Query) -> ExecutionResult:
        return self.writer.execute(one, SECONDS)

    def close(self) -> None:
        self.reader.close()
        self.writer.close()


@contextmanager
def made(tracer: type[QueryTracer]) -> Generator[Database]:
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setattr("raylite.actors.sqlite.engine.QueryTracer", tracer)
        database = Database(Path(folder))
        yield database
        database.close()


def told(execution: ExecutionResult) -> object:
    """All that a caller hears, but for what chance and the time decide."""
    assert all(len(row) == len(one.columns) for one in execution.results for row in one.rows)
    results = [
        (one.columns, len(one.rows), msgspec.structs.replace(one.meta, duration_ms=0.0))
        for one in execution.results
    ]
    error = execution.error
    return (
        results,
        execution.wrote and error is None,
        execution.needs_writer,
        (type(error), str(error).split("/")[0]),
    )


@pytest.mark.slow
@settings(max_examples=120, deadline=None)
@given(st.lists(QUERIES, max_size=25))
def test_it_has_what_it_has_when_it_is_new(asked: list[Query]) -> None:
    with made(QueryTracer) as knows, made(Forgetful) as forgets:
        for one in asked:
            assert told(knows.ask(one)) == told(forgets.ask(one))
            assert knows.commits == forgets.commits
            read, other = (each.reader.execute(one, SECONDS) for each in (knows, forgets))
            assert told(read) == told(other)


def test_after_a_change_of_the_schema_rows_have_their_columns(tmp_path: Path) -> None:
    database = Database(tmp_path)
    insert = "INSERT INTO t (a) VALUES (?) RETURNING *"
    database.ask(query((insert, (1,))))
    for dialect in Dialect:
        database.ask(query(("SELECT * FROM t", ()), dialect=dialect))
        database.ask(query((f"ALTER TABLE t ADD COLUMN {dialect}", ())))
        for engine in (database.writer, database.reader):
            (found,) = engine.execute(query(("SELECT * FROM t", ()), dialect=dialect), SECONDS).results
            assert (found.columns[-1], len(found.columns)) == (str(dialect), len(found.rows[0]))
    (found,) = database.ask(query((insert, (2,)))).results
    assert found.columns == ("id", "a", *map(str, Dialect))
    database.close()


def test_it_runs_together_with_others_too() -> None:
    insert = query(("INSERT INTO t (a) VALUES (?)", (None,)))
    with made(QueryTracer) as knows, made(Forgetful) as forgets:
        for _ in range(3):
            together = [insert, query(("SELECT * FROM t", ())), insert]
            here, there = (each.writer.execute_group_commit(together, SECONDS) for each in (knows, forgets))
            assert [told(one) for one in here] == [told(one) for one in there]


def test_a_refusal_holds_for_what_is_known_to_write(tmp_path: Path) -> None:
    database = Database(tmp_path)
    insert, refusal = query(("INSERT INTO t (a) VALUES (?)", (None,))), StatementError("no room")
    assert [database.ask(insert).error for _ in range(2)] == [None, None]
    assert database.writer.execute(insert, SECONDS, refusal).error is refusal
    read = query(("SELECT count(*) FROM t", ()))
    assert [database.writer.execute(read, SECONDS, refusal).results[0].rows for _ in range(2)] == [[(2,)]] * 2
    database.close()


def test_its_bounds_hold(tmp_path: Path) -> None:
    database = Database(tmp_path, Config(result_rows=9))
    numbers = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ?) SELECT i FROM n"
    assert len(database.ask(query((numbers, (5,)))).results[0].rows) == 5
    assert isinstance(database.ask(query((numbers, (10,)))).error, LimitExceeded)
    counted = f"SELECT count(*) FROM ({numbers})"
    for seconds in (SECONDS, 0.05):
        execution = database.writer.execute(
            query((counted, (100 if seconds == SECONDS else 10**9,))), seconds
        )
    assert isinstance(execution.error, LimitExceeded)
    assert database.ask(query((counted, (7,)))).results[0].rows == [(7,)]
    with suppress(GroupCommitRolledBack):
        database.writer.execute_group_commit([query((counted, (10**9,)))], 0.05)
        pytest.fail("it takes too long for the others")
    database.close()


def test_a_read_that_is_known_gives_way_when_it_takes_long(tmp_path: Path) -> None:
    database = Database(tmp_path)
    read = query(("SELECT count(*) FROM t", ()))
    assert database.ask(read).error is None
    assert (
        database.writer.execute(read, SECONDS, budget_seconds=-1.0).sql_over_time_budget
        == "SELECT count(*) FROM t"
    )
    database.close()


def test_of_more_texts_than_sqlite_keeps_each_is_answered(tmp_path: Path) -> None:
    database = Database(tmp_path)
    for _ in range(2):
        for number in range(2 * STATEMENT_CACHE_SIZE):
            assert database.ask(query((f"SELECT {number} AS n{number}", ()))).results[0].rows == [(number,)]
    database.close()


@pytest.mark.parametrize("failed", ["VACUUM INTO 5", "VACUUM; VACUUM", "VACUUM; x"])
def test_what_a_vacuum_may_nobody_may_after_it(failed: str, tmp_path: Path) -> None:
    database = Database(tmp_path)
    assert database.ask(query((failed, ()))).error is not None
    for sql in ("ATTACH 'other'||'' AS other", "SAVEPOINT s", "BEGIN"):
        assert isinstance(database.ask(query((sql, ()))).error, NotAllowed)
    database.close()


def test_a_comment_may_follow(tmp_path: Path) -> None:
    database = Database(tmp_path)
    for number in range(2):
        done = database.ask(query(("INSERT INTO t (a) VALUES (?); -- and no more", (number,))))
        assert (done.error, done.results[0].meta.changes) == (None, 1)
        assert database.ask(query(("SELECT count(*) FROM t; /* all */ ", ()))).results[0].rows == [
            (number + 1,)
        ]
    assert isinstance(database.ask(query(("-- nothing", ()))).error, StatementError)
    database.close()


def test_a_row_that_is_no_text_undoes_what_wrote_it(tmp_path: Path) -> None:
    database = Database(tmp_path)
    insert = "INSERT INTO t (a) VALUES (?) RETURNING CAST(a AS TEXT)"
    for value, error in ((b"ok", type(None)), (b"\xff", StatementError), (b"fine", type(None))):
        assert isinstance(database.ask(query((insert, (value,)))).error, error)
    assert database.ask(query(("SELECT count(*) FROM t", ()))).results[0].rows == [(2,)]
    database.close()


@pytest.mark.slow
def test_what_is_large_is_not_kept_with_its_text(tmp_path: Path) -> None:
    """SQLite's memory is that of the whole process, and has a bound."""
    database, large = Database(tmp_path), "x" * (60 << 20)
    database.reader.execute(query(("SELECT count(*) FROM t", ())), SECONDS)
    for number in range(10):
        database.ask(query((f"CREATE TABLE x{number} (a)", ())))
        asked = query((f"SELECT length(?) AS n{number}, count(*) FROM t", (large,)))
        assert database.reader.execute(asked, SECONDS).results[0].rows == [(60 << 20, 0)]
    database.close()
