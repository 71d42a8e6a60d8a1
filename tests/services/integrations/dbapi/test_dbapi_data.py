"""Large, slow and unusual data through the DB-API driver."""

from __future__ import annotations

import array
import pickle
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import numpy as np
import pytest

from raylite import dbapi
from raylite.client.sync import Database
from raylite.protocol import limits
from raylite.protocol.errors import NotAllowed
from raylite.protocol.query import Mode, Statement

INSERT = "INSERT INTO t VALUES (?, ?)"
SCHEMA = "CREATE TABLE t (a INTEGER PRIMARY KEY, b)"
INVALID = "CAST(x'63e9' AS TEXT)"


@pytest.fixture
def connection(database: Database) -> Iterator[dbapi.Connection]:
    with closing(dbapi.connect(database)) as made:
        made.execute(SCHEMA)
        yield made
        made.rollback()


@pytest.fixture
def chunks(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of rows in each chunk that `executemany` has sent."""
    sizes: list[int] = []
    ask = dbapi.Connection._run_statements

    def record(self: dbapi.Connection, texts: list[Statement], mode: Mode, word: str) -> Any:
        if mode is Mode.MANY:
            sizes.append(len(texts[0].rows))
        return ask(self, texts, mode, word)

    monkeypatch.setattr(dbapi.Connection, "_run_statements", record)
    monkeypatch.setattr(limits, "MANY_CHUNK_BYTES", 3000)
    return sizes


@pytest.mark.slow
@pytest.mark.parametrize("container", [list, iter])
def test_executemany_splits_by_bytes(connection: dbapi.Connection, chunks: list[int], container: Any) -> None:
    rows = [(one, bytes([one]) * 1000) for one in range(14)]
    assert connection.executemany(INSERT, container(rows)).rowcount == 14
    assert chunks == [3, 3, 3, 3, 2]
    assert connection.execute("SELECT * FROM t").fetchall() == rows


@pytest.mark.parametrize(("last", "kind"), [(0, dbapi.IntegrityError), (1 << 70, dbapi.ProgrammingError)])
def test_failed_chunk_undoes_all_in_autocommit_mode(
    connection: dbapi.Connection, chunks: list[int], last: int, kind: type[Exception]
) -> None:
    connection.autocommit = True
    with pytest.raises(kind, match="row 14: ") as raised:
        connection.executemany(INSERT, [(one, bytes(1000)) for one in (*range(13), last)])
    assert not raised.value.may_have_applied
    assert not connection.in_transaction
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)


@pytest.mark.parametrize("last", [0, 1 << 70])
def test_error_reports_the_chunks_that_remain(
    connection: dbapi.Connection, chunks: list[int], last: int
) -> None:
    with pytest.raises(dbapi.DatabaseError, match="row 14: ") as raised:
        connection.executemany(INSERT, [(one, bytes(1000)) for one in (*range(13), last)])
    assert raised.value.may_have_applied
    assert "Nothing was run" not in str(raised.value)
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (12,)


def test_other_threads_do_not_join_the_transaction_of_autocommitted_chunks(
    connection: dbapi.Connection, chunks: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A failed chunk would roll back the writes of those threads, which were reported as committed."""
    connection.autocommit, ask, shared = True, dbapi.Connection._run_statements, set[bool]()

    def record(self: dbapi.Connection, texts: list[Statement], mode: Mode, word: str) -> Any:
        shared.add(connection.in_transaction)
        return ask(self, texts, mode, word)

    monkeypatch.setattr(dbapi.Connection, "_run_statements", record)
    assert connection.executemany(INSERT, [(one, bytes(1000)) for one in range(14)]).rowcount == 14
    assert (shared, connection.total_changes) == ({False}, 14)
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (14,)


def test_generator_runs_before_the_transaction_starts(
    connection: dbapi.Connection, chunks: list[int]
) -> None:
    def rows() -> Iterator[tuple[int, bytes]]:
        for one in range(14):
            assert not connection.in_transaction
            yield one, bytes(1000)

    assert connection.executemany(INSERT, rows()).rowcount == 14


def test_slow_generator_keeps_an_open_transaction_busy(
    connection: dbapi.Connection, chunks: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "EXECUTEMANY_FLUSH_SECONDS", 0.0)
    connection.execute("BEGIN")
    connection.executemany(INSERT, ((one, len(chunks)) for one in range(3)))
    assert connection.execute("SELECT * FROM t").fetchall() == [(0, 0), (1, 1), (2, 2)]


def test_buffers_and_numpy_scalars_bind(connection: dbapi.Connection) -> None:
    vector = array.array("f", [1, 2])
    given = (vector, np.int64(3), np.float32(0.5), np.True_)
    assert connection.execute("SELECT ?, ?, ?, ?", given).fetchall() == [(vector.tobytes(), 3, 0.5, 1)]
    connection.executemany(INSERT, np.array([[1, 2], [3, 4]]))
    assert connection.execute("SELECT * FROM t").fetchall() == [(1, 2), (3, 4)]


@pytest.mark.parametrize("in_transaction", [False, True])
def test_text_factory_gets_the_stored_bytes(
    connection: dbapi.Connection, monkeypatch: pytest.MonkeyPatch, in_transaction: bool
) -> None:
    monkeypatch.setattr(limits, "CURSOR_BATCH_BYTES", 256)
    fill = (
        f"INSERT INTO t (b) VALUES ({INVALID}), ('é東'), (x'74e9'), (x''), (''), (NULL), (1.0), (char(0, 98))"
    )
    queries = (
        "SELECT b, b AS b FROM t ORDER BY a DESC; -- comment",
        "WITH x AS (SELECT * FROM t WHERE a > ?) SELECT b FROM x UNION ALL SELECT 'ß'",
        f"/* first */ VALUES ({INVALID})",
        "UPDATE t SET b = 'ü' WHERE a = 2 RETURNING b",
        "PRAGMA table_info(t)",
    )
    with closing(sqlite3.connect(":memory:")) as reference:
        reference.execute(SCHEMA)
        found = []
        for one in (connection, reference):
            one.execute(fill)
            if not in_transaction:
                one.commit()
            one.text_factory = lambda data: ("text", data)
            cursors = (one.execute(sql, (0,) * sql.count("?")) for sql in queries)
            found.append([(cursor.description, cursor.fetchall()) for cursor in cursors])
    assert found[0] == found[1]


def test_invalid_text_needs_a_text_factory(connection: dbapi.Connection) -> None:
    with pytest.raises(dbapi.OperationalError, match="UTF-8"):
        connection.execute(f"SELECT {INVALID}")
    connection.text_factory = bytes
    cursor = connection.execute("SELECT 'é'")
    with pytest.raises(dbapi.NotSupportedError, match="more than one statement"):
        connection.execute("SELECT 1; SELECT 2")
    connection.text_factory = str
    assert cursor.fetchall() == [("é",)]


def test_iterdump_matches_sqlite3(connection: dbapi.Connection) -> None:
    with closing(sqlite3.connect(":memory:")) as reference:
        reference.execute(SCHEMA)
        for one in (connection, reference):
            one.execute("CREATE INDEX by_b ON t (b)")
            one.executemany(INSERT, [(1, "it's"), (2, b"\0"), (3, None)])
        assert [*connection.iterdump()] == [*reference.iterdump()]


@pytest.mark.parametrize(
    "name", ["database_list", "auto_vacuum", "query_only", "automatic_index", "analysis_limit"]
)
def test_read_only_pragmas_match_sqlite3(connection: dbapi.Connection, name: str) -> None:
    with closing(sqlite3.connect(":memory:")) as reference:
        assert (
            connection.execute(f"PRAGMA {name}").fetchall() == reference.execute(f"PRAGMA {name}").fetchall()
        )


def test_connection_and_stream_refuse_pickling(connection: dbapi.Connection, database: Database) -> None:
    assert repr(connection) == "<connection to database 'shop'>"
    with pytest.raises(dbapi.NotSupportedError, match="function that connects"):
        pickle.dumps(connection)
    with pytest.raises(NotAllowed, match="Pass the statement"):
        pickle.dumps(database.prepare("SELECT 1").stream())
