"""One statement with many rows of values: one transaction, one result."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.protocol import limits
from raylite.protocol.errors import ConstraintError, LimitExceeded, NotAllowed, ParameterError
from raylite.protocol.query import Mode, Query, Statement, StatementMeta, Value

INSERT = "INSERT INTO t (id, name) VALUES (?, ?)"


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    (tmp_path / "db").write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    commits = list[int]()
    made = Engine.open_writer(str(tmp_path / "db"), lambda frames, _: commits.append(frames))
    execute(made, "CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT UNIQUE)", [()])
    execute(made, "CREATE TABLE log (name TEXT)", [()])
    yield made
    made.close()


def execute(
    engine: Engine, sql: str, rows: Sequence[tuple[Value, ...]], seconds: float = 10.0
) -> ExecutionResult:
    return engine.execute(Query("test", Mode.MANY, (Statement(sql, (), tuple(rows)),), "", seconds), seconds)


def did(engine: Engine, sql: str, rows: Sequence[tuple[Value, ...]]) -> StatementMeta:
    execution = execute(engine, sql, rows)
    assert execution.error is None
    (result,) = execution.results
    assert result.rows == []
    return result.meta


def names(engine: Engine) -> list[Value]:
    query = Query("test", Mode.RUN, (Statement("SELECT name FROM t ORDER BY id"),), "", 10.0)
    return [name for (name,) in engine.execute(query, 10.0).results[0].rows]


@pytest.mark.parametrize("long", [False, True])
def test_all_rows_are_one_transaction_and_one_result(engine: Engine, long: bool) -> None:
    """Long values are not kept with a statement, which is then judged for each row."""
    rows = [(n, f"name {n}" + "x" * long * 70_000) for n in range(1, 21)]
    for _ in range(2):
        meta = did(engine, INSERT, rows)
        assert (meta.changes, meta.own_changes, meta.last_row_id, meta.changed_db) == (20, 20, 20, True)
        assert meta.rows_written == 20
        assert names(engine) == [name for _, name in rows]
        assert did(engine, "DELETE FROM t WHERE id = ?", [(n,) for n in range(30)]).changes == 20


def test_changes_of_triggers_are_not_the_statements_own(engine: Engine) -> None:
    execute(
        engine, "CREATE TRIGGER noted AFTER INSERT ON t BEGIN INSERT INTO log VALUES (new.name); END", [()]
    )
    meta = did(engine, INSERT, [(1, "ada"), (2, "bob"), (3, "eve")])
    assert (meta.changes, meta.own_changes) == (6, 3)
    ignored = did(engine, "INSERT OR IGNORE INTO t VALUES (?, ?)", [(1, "ada"), (4, "joe"), (5, "ada")])
    assert (ignored.changes, ignored.own_changes) == (2, 1)


def test_rows_that_it_returns_are_dropped(engine: Engine) -> None:
    assert did(engine, f"{INSERT} RETURNING id", [(1, "ada"), (2, "bob")]).changes == 2
    assert did(engine, "SELECT * FROM t WHERE id = ?", [(1,), (2,)]).changes == 0


@pytest.mark.parametrize(
    ("rows", "kind", "says"),
    [
        (
            [(1, "ada"), (2, "bob"), (3, "ada"), (4, "eve")],
            ConstraintError,
            "row 3: UNIQUE constraint failed: t.name",
        ),
        ([(1, "ada"), (2, "bob", 3)], ParameterError, "row 2: "),
        ([(1, "ada"), (2, "b\0b")], ParameterError, "row 2: parameter 2: the string contains a NUL"),
        (
            [(1, "ada"), (1 << 63, "bob")],
            ParameterError,
            "row 2: parameter 1: 9223372036854775808 does not fit in a signed 64-bit integer",
        ),
        ([], ParameterError, "at least one row"),
        ([(n, None) for n in range(limits.MANY_ROWS + 1)], LimitExceeded, "limit: 100,000"),
    ],
)
def test_after_an_error_which_names_its_row_nothing_stays(
    engine: Engine, rows: Sequence[tuple[Value, ...]], kind: type[Exception], says: str
) -> None:
    did(engine, INSERT, [(9, "before")])
    failed = execute(engine, INSERT, rows)
    assert isinstance(failed.error, kind)
    assert says in str(failed.error)
    assert failed.results == []
    assert names(engine) == ["before"]
    assert did(engine, INSERT, [(10, "after")]).changes == 1


@pytest.mark.slow
def test_all_rows_together_have_the_time_of_one_statement(engine: Engine) -> None:
    failed = execute(engine, INSERT, [(n, None) for n in range(limits.MANY_ROWS)], seconds=0.001)
    assert isinstance(failed.error, LimitExceeded)
    assert names(engine) == []


@pytest.mark.slow
def test_a_row_that_is_slow_in_one_step_ends_it_in_time(engine: Engine) -> None:
    """SQLite forgets an interrupt between two rows, and its process was ended for a statement that nothing ends."""
    slow = "INSERT INTO t (name) VALUES (length(randomblob(?)) + (SELECT count(*) FROM t))"
    failed = execute(engine, slow, [(20_000_000,)] * 100, seconds=0.1)
    assert isinstance(failed.error, LimitExceeded)
    assert names(engine) == []


def test_a_foreign_key_that_fails_at_the_end_names_no_row(engine: Engine) -> None:
    execute(engine, "CREATE TABLE c (t REFERENCES t DEFERRABLE INITIALLY DEFERRED)", [()])
    did(engine, INSERT, [(1, "ada")])
    failed = execute(engine, "INSERT INTO c VALUES (?)", [(7,), (1,)])
    assert str(failed.error).startswith("FOREIGN KEY constraint failed")


def test_a_replica_hands_it_on(engine: Engine, tmp_path: Path) -> None:
    reader = Engine.open_replica_reader(str(tmp_path / "db"))
    assert execute(reader, INSERT, [(1, "ada")]).needs_writer
    reader.close()


def test_a_transaction_by_hand_is_refused(engine: Engine) -> None:
    assert isinstance(execute(engine, "BEGIN", [(), ()]).error, NotAllowed)
