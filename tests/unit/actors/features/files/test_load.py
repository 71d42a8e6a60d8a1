"""A whole file in one transaction."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from pathlib import Path

import apsw
import pytest
from tests.unit.engine_database import Database, batch
from tests.unit.loading import Loading

from raylite.actors.features.files.load_state import FileLoadState
from raylite.actors.sqlite.apsw_types import cast_to_typed_connection
from raylite.protocol import limits
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.errors import (
    ConstraintError,
    Error,
    Interrupted,
    LimitExceeded,
    NoQuorum,
    NotAllowed,
    StatementError,
)
from raylite.protocol.features.transfer import TransferFormat
from raylite.protocol.query import Mode, Query, Statement


@pytest.fixture
def loading(tmp_path: Path) -> Loading:
    return Loading(tmp_path)


@pytest.mark.slow
def test_all_of_a_file_is_one_commit(loading: Loading) -> None:
    load = loading.file(
        "CREATE TABLE t (a); INSERT INTO t VALUES (1);\n" * 1 + "INSERT INTO t VALUES (2);" * 50_000
    )
    assert loading.apply(load) is None
    assert len(loading.commits) == 1
    assert (load.applied_bytes, load.statement_count) == (load.uploaded_file_path.stat().st_size, 50_002)
    assert loading.rows("SELECT count(*) FROM t") == [(50_001,)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("last", "problem", "line"),
    [
        ("INSERT INTO t VALUES (1)", ConstraintError, "line 12003 of the SQL file: UNIQUE"),
        ("INSERT INTO nowhere VALUES (1)", StatementError, "line 12003 of the SQL file: no such table"),
        ("SELEC 1; SELECT 2", StatementError, "line 12003 of the SQL file: near"),
        ("ROLLBACK", NotAllowed, "line 12003 of the SQL file: ROLLBACK is not allowed"),
        ("SAVEPOINT s", NotAllowed, "line 12003 of the SQL file: SAVEPOINT"),
        ("ATTACH 'x' AS y", NotAllowed, "line 12003 of the SQL file: ATTACH"),
        ("VACUUM INTO 'x'", NotAllowed, "line 12003 of the SQL file: VACUUM"),
        ("INSERT OR ROLLBACK INTO t VALUES (1)", ConstraintError, "line 12003"),
        ("INSERT OR FAIL INTO t VALUES (999999), (1)", ConstraintError, "line 12003"),
        ("PRAGMA schema_version=7", NotAllowed, "schema_version"),
    ],
)
def test_after_an_error_nothing_of_the_file_stays_and_its_line_is_named(
    loading: Loading, last: str, problem: type[Error], line: str
) -> None:
    rows = "".join(f"INSERT INTO t VALUES ({n});\n" for n in range(12_000))
    error = loading.load(f"SELECT 1;\nCREATE TABLE t (a UNIQUE);\n{rows}{last};\nSELECT 2;")
    assert isinstance(error, problem)
    assert line in str(error)
    assert not error.may_have_applied
    assert loading.commits == []
    assert loading.rows("SELECT count(*) FROM sqlite_schema") == [(0,)]
    assert loading.load("CREATE TABLE t (a)") is None
    assert len(loading.commits) == 1


def test_what_dumps_have_around_their_statements_does_nothing(loading: Loading) -> None:
    dump = "PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\nCREATE TABLE t (a);\nCOMMIT;\n"
    dump += "BEGIN; INSERT INTO t VALUES (1); END"
    assert loading.load(dump) is None
    assert len(loading.commits) == 1
    assert isinstance(
        loading.load("BEGIN; INSERT INTO t VALUES (2); COMMIT; INSERT INTO t VALUES (nix)"), Error
    )
    assert loading.rows("SELECT * FROM t") == [(1,)]
    assert loading.rows("PRAGMA foreign_keys") == [(1,)]
    refused = loading.engine.execute(Query("test", Mode.RUN, (Statement("BEGIN"),), "", 10.0), 10.0)
    assert isinstance(refused.error, NotAllowed)


def test_dump_truncated_anywhere_commits_nothing(loading: Loading) -> None:
    dump = "PRAGMA foreign_keys=OFF;\nBEGIN;\nCREATE TABLE t (a);\nINSERT INTO t SELECT 123; /* x */\nCOMMIT"
    for length in range(dump.index("BEGIN") + 1, len(dump)):
        assert isinstance(loading.load(dump[:length]), StatementError), dump[:length]
    assert loading.commits == []
    assert loading.load(dump) is None


@pytest.mark.parametrize(
    "end",
    [
        "-- COMMIT;", "SELECT 'COMMIT;';", "EXPLAIN COMMIT;", "COMMIT; begin immediate;", "BEGIN; COMMIT;",
        "CREATE TRIGGER g AFTER INSERT ON t BEGIN SELECT 1; END;",
    ],
)  # fmt: skip
def test_every_begin_needs_its_own_commit(loading: Loading, end: str) -> None:
    assert "COMMIT" in str(loading.load(f"BEGIN; CREATE TABLE t (a); {end}"))
    assert loading.commits == []


def test_a_statement_that_takes_long_ends_when_the_import_is_to_end(loading: Loading) -> None:
    asked = 0

    def check() -> None:
        nonlocal asked
        asked += 1
        if asked > 2:
            raise Interrupted("the transfer")

    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"
    assert isinstance(loading.apply(loading.file(f"CREATE TABLE t AS {endless}", check)), Interrupted)


def test_foreign_keys_are_checked_at_the_end(loading: Loading) -> None:
    tables = "CREATE TABLE c (p REFERENCES p (id)); CREATE TABLE p (id INTEGER PRIMARY KEY);"
    assert loading.load(f"{tables} INSERT INTO c VALUES (7); INSERT INTO p VALUES (7);") is None
    error = loading.load("INSERT INTO c VALUES (8)")
    assert isinstance(error, ConstraintError)
    assert "FOREIGN KEY" in str(error)
    assert loading.rows("SELECT * FROM c") == [(7,)]
    assert loading.rows("PRAGMA defer_foreign_keys") == [(0,)]


def test_a_file_that_switches_foreign_keys_off_first_may_have_rows_before_their_parents_table(
    loading: Loading,
) -> None:
    rows = "CREATE TABLE c (p REFERENCES p (id)); INSERT INTO c VALUES (7); CREATE TABLE p (id INTEGER PRIMARY KEY);"
    assert isinstance(loading.load(f"BEGIN; {rows} COMMIT;"), ConstraintError)
    assert loading.load(f"-- a dump\nPRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n{rows} COMMIT;") is None
    assert loading.rows("SELECT * FROM c") == [(7,)]
    assert loading.rows("PRAGMA foreign_keys") == [(1,)]
    assert isinstance(loading.load("INSERT INTO c VALUES (8)"), ConstraintError)


@pytest.mark.slow
def test_rows_that_a_file_asks_for_are_not_kept(loading: Loading) -> None:
    numbers = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i <= %d) SELECT i FROM n;"
    assert loading.load(numbers % DEFAULT_CONFIG.result_rows) is None


def test_it_ends_in_time_and_when_it_is_told_to(loading: Loading) -> None:
    endless = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"
    assert isinstance(loading.load(f"CREATE TABLE t (a); {endless}", seconds=0.05), LimitExceeded)

    def stop() -> None:
        raise Interrupted("the test")

    assert isinstance(loading.apply(loading.file("CREATE TABLE t (a)", stop)), Interrupted)
    assert loading.commits == []
    assert loading.rows("SELECT count(*) FROM sqlite_schema") == [(0,)]


def test_without_a_quorum_nothing_is_begun(loading: Loading) -> None:
    assert isinstance(loading.load("CREATE TABLE t (a)", refusal=NoQuorum("test", 1, 3)), NoQuorum)
    assert loading.commits == []


def test_a_sqlite_file_is_adopted_whole_or_not_at_all(loading: Loading, tmp_path: Path) -> None:
    source = tmp_path / "source"
    made = cast_to_typed_connection(apsw.Connection(str(source)))
    made.execute("CREATE TABLE big (b); INSERT INTO big VALUES (zeroblob(8000000))")
    made.close()
    calls: list[int] = []

    def stop_in_the_middle() -> None:
        calls.append(1)
        if len(calls) > 4:
            raise Interrupted("the test")

    assert isinstance(
        loading.apply(FileLoadState(source, TransferFormat.SQLITE, stop_in_the_middle)), Interrupted
    )
    refusal = NoQuorum("test", 1, 3)
    assert (
        loading.apply(FileLoadState(source, TransferFormat.SQLITE, lambda: None), refusal=refusal) is refusal
    )
    assert loading.commits == []
    assert loading.rows("SELECT count(*) FROM sqlite_schema") == [(0,)]
    load = FileLoadState(source, TransferFormat.SQLITE, lambda: None)
    assert loading.apply(load) is None
    assert (len(loading.commits), load.applied_bytes) == (1, source.stat().st_size)
    assert loading.rows("SELECT length(b) FROM big") == [(8_000_000,)]
    assert isinstance(loading.apply(load), NotAllowed)
    assert loading.engine.integrity_check() == []


@pytest.mark.slow
def test_a_sqlite_file_that_was_adopted_is_not_said_to_be_given_up(loading: Loading, tmp_path: Path) -> None:
    """Its time was over with the last pages, which had been committed."""
    source = tmp_path / "source"
    made = cast_to_typed_connection(apsw.Connection(str(source)))
    made.execute("CREATE TABLE big (b); INSERT INTO big VALUES (zeroblob(8000000))")
    made.close()
    for patience in itertools.count():
        calls = iter(range(patience))

        def stop(left: Iterator[int] = calls) -> None:
            if next(left, None) is None:
                raise Interrupted("the test")

        error = loading.apply(FileLoadState(source, TransferFormat.SQLITE, stop))
        assert (error is None) == bool(loading.commits)
        if error is None:
            return


def test_a_statement_over_the_limit_is_refused(loading: Loading) -> None:
    """Connections with the usual limit could not read a schema with such a statement."""
    text = "x" * limits.SQL_BYTES
    long_insert = f"CREATE TABLE t (a); INSERT INTO t VALUES ('{text}');"
    assert isinstance(loading.load(f"{long_insert} CREATE VIEW v AS SELECT '{text}';"), LimitExceeded)
    assert loading.engine.connection.limit(apsw.SQLITE_LIMIT_SQL_LENGTH) == limits.SQL_BYTES
    assert loading.commits == []


def test_batches_go_on_as_before_after_a_file(tmp_path: Path) -> None:
    database = Database(tmp_path)
    assert batch(database.writer, "CREATE TABLE t (a)", "INSERT INTO t VALUES (1)").error is None
    assert isinstance(batch(database.writer, "BEGIN", "INSERT INTO t VALUES (2)").error, NotAllowed)
    database.writer.close()


def test_comment_cannot_hide_statements_behind_a_carriage_return(loading: Loading) -> None:
    assert loading.load("CREATE TABLE t (a);\r-- rows\r  INSERT INTO t VALUES (1);\r") is None
    assert loading.load("-- a\r\r\n/* --\rb */ INSERT INTO t VALUES ('--\rc'); -- end\r") is None
    assert loading.rows("SELECT a FROM t") == [(1,), ("--\rc",)]
