"""Queries of many callers in one transaction: each has what it would have by itself, or none of it has happened."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
import pytest

from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import ExecutionResult, GroupCommitRolledBack
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.protocol.errors import Error
from raylite.protocol.query import Dialect, Mode, Query, Statement, Value

INSERT = "INSERT INTO t (a) VALUES (?)"
SECONDS = 5.0


def ask(*statements: tuple[str, tuple[Value, ...]], dialect: Dialect = Dialect.RAYLITE) -> Query:
    mode = Mode.RUN if len(statements) == 1 else Mode.BATCH
    return Query("test", mode, tuple(Statement(*one) for one in statements), "", SECONDS, dialect=dialect)


class Database:
    """A writer, and what it handed on of each commit."""

    def __init__(self, folder: Path) -> None:
        path = folder / "db"
        path.write_bytes(EMPTY_DATABASE_FILE_CONTENT)
        self.commits: list[Sequence[ExecutionResult]] = []
        self.engine = Engine.open_writer(str(path), lambda _, done: self.commits.append(done))
        self.run("CREATE TABLE t (id INTEGER PRIMARY KEY, a UNIQUE)")
        self.run("CREATE TABLE child (t REFERENCES t DEFERRABLE INITIALLY DEFERRED)")
        self.run(INSERT, 1)
        self.commits.clear()

    def run(self, sql: str, *params: Value) -> ExecutionResult:
        return self.engine.execute(ask((sql, params)), SECONDS)

    def rows(self) -> list[tuple[Value, ...]]:
        return self.run("SELECT a FROM t ORDER BY id").results[0].rows


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    made = Database(tmp_path)
    yield made
    made.engine.close()


def plain(execution: ExecutionResult) -> ExecutionResult:
    """Without what the time decides."""
    results = [
        msgspec.structs.replace(one, meta=msgspec.structs.replace(one.meta, duration_ms=0.0))
        for one in execution.results
    ]
    return msgspec.structs.replace(execution, results=results)


QUERIES = [
    ask((INSERT, (2,))),
    ask(("SELECT a FROM t", ())),
    ask(
        (INSERT, (3,)),
        ("UPDATE t SET a = a + 10 WHERE a = ? RETURNING a, id", (3,)),
        (INSERT, (4,)),
        (INSERT, (5,)),
    ),
    ask(("UPDATE t SET a = 0 WHERE a = 99", ())),
    ask(("DELETE FROM t WHERE a = ?", (1,))),
    ask(("SELECT count(*), last_insert_rowid(), changes() FROM t", ())),
]


@pytest.mark.parametrize("dialect", Dialect)
def test_each_query_has_what_it_has_by_itself(dialect: Dialect, database: Database, tmp_path: Path) -> None:
    recalls = None if dialect is Dialect.D1 else (1, 1)
    queries = [msgspec.structs.replace(one, dialect=dialect, recalls=recalls) for one in QUERIES]
    together = database.engine.execute_group_commit(queries, SECONDS)
    assert database.commits == [together]
    (tmp_path / "other").mkdir()
    other = Database(tmp_path / "other")
    assert [plain(one) for one in together] == [plain(other.engine.execute(one, SECONDS)) for one in queries]
    assert database.rows() == other.rows()
    other.engine.close()


def test_reads_alone_make_no_commit(database: Database) -> None:
    found = database.engine.execute_group_commit([ask(("SELECT a FROM t", ()))] * 2, SECONDS)
    assert [one.results[0].rows for one in found] == [[(1,)], [(1,)]]
    assert not any(one.wrote for one in found)
    assert database.commits == []


NUMBERS = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 30000000) SELECT count(*) FROM n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sql", "seconds"),
    [
        ("INSERT INTO t (a) VALUES (1)", SECONDS),
        ("INSERT OR FAIL INTO t (a) VALUES (7), (1)", SECONDS),
        ("INSERT OR ROLLBACK INTO t (a) VALUES (1)", SECONDS),
        ("INSERT INTO child VALUES (70)", SECONDS),
        ("SELECT nothing FROM t", SECONDS),
        ("SELECT 1; SELECT 2", SECONDS),
        ("ROLLBACK", SECONDS),
        ("SELECT ?", SECONDS),
        (NUMBERS, 0.05),
    ],
)
def test_after_an_error_nothing_has_happened_and_its_cause_is_named(
    sql: str, seconds: float, database: Database
) -> None:
    wrong = ask((sql, ()))
    later = ask(("INSERT INTO t (id, a) VALUES (70, 70)", ()))  # puts the missing parent right
    with pytest.raises(GroupCommitRolledBack) as apart:
        database.engine.execute_group_commit([ask((INSERT, (2,))), wrong, later], seconds)
    assert apart.value.failed_query is wrong
    assert database.commits == []
    assert database.rows() == [(1,)]
    assert isinstance(database.engine.execute(wrong, seconds).error, Error)
    assert database.engine.execute_group_commit([ask((INSERT, (2,))), later], SECONDS)
    assert (70,) in database.rows()
