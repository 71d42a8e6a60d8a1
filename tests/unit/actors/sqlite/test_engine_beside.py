"""Reads on a read-only connection in the writer's process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from raylite.actors.sqlite.apsw_types import Connection
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.protocol.errors import StatementError
from raylite.protocol.query import Dialect, Mode, Query, Statement

COUNTERS = "SELECT last_insert_rowid(), changes(), total_changes()"
WRITES = ["INSERT INTO t VALUES (1)", "SELECT hidden_write()"]


def query(sql: str, mode: Mode = Mode.RUN) -> Query:
    return Query("test", mode, (Statement(sql),), "", 10.0)


def run(engine: Engine, sql: str) -> ExecutionResult:
    return engine.execute(query(sql), 10.0)


@pytest.fixture
def writer(tmp_path: Path) -> Iterator[Engine]:
    (tmp_path / "db").write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    with closing(Engine.open_writer(str(tmp_path / "db"))) as engine:
        run(engine, "CREATE TABLE t (id INTEGER PRIMARY KEY)")
        yield engine


@pytest.fixture
def reader(tmp_path: Path, writer: Engine, monkeypatch: pytest.MonkeyPatch) -> Iterator[Engine]:
    def register_sql_functions(connection: Connection) -> None:
        connection.create_scalar_function("hidden_write", lambda: len(list(connection.execute(WRITES[0]))), 0)

    monkeypatch.setattr("raylite.actors.sqlite.engine.register_sql_functions", register_sql_functions)
    with closing(Engine.open_primary_reader(str(tmp_path / "db"))) as engine:
        yield engine


def test_reader_reports_the_writers_counters(writer: Engine, reader: Engine) -> None:
    run(writer, "INSERT INTO t VALUES (5)")
    writer.execute_group_commit([query("INSERT INTO t VALUES (6), (7)")], 10.0)
    assert writer.last_rowid_and_change_counts == (7, 2, 3)
    for recalls, expected in [(None, (7, 2, 3)), ((5, 1), (5, 1, 3)), (None, (7, 2, 3))]:
        reader.set_change_counters(writer.last_rowid_and_change_counts)
        sent = replace(query(COUNTERS), recalls=recalls, dialect=Dialect.RAYLITE if recalls else Dialect.D1)
        assert reader.execute(sent, 10.0).results[0].rows == [expected]


@pytest.mark.parametrize(("end", "expected"), [(Mode.COMMIT, (7, 2, 3)), (Mode.ROLLBACK, (5, 1, 1))])
def test_counters_hide_an_open_transaction(writer: Engine, end: Mode, expected: tuple[int, int, int]) -> None:
    run(writer, "INSERT INTO t VALUES (5)")
    assert (
        writer.execute(replace(query("INSERT INTO t VALUES (6), (7)"), transaction=b"t" * 16), 10.0).error
        is None
    )
    assert writer.last_rowid_and_change_counts == (5, 1, 1)
    assert writer.execute(replace(query("", end), transaction=b"t" * 16, step=1), 10.0).error is None
    assert writer.last_rowid_and_change_counts == expected


@pytest.mark.parametrize("mode", [Mode.RUN, Mode.BATCH, Mode.SCRIPT])
@pytest.mark.parametrize("sql", WRITES)
def test_write_is_forwarded_unless_access_is_read_only(reader: Engine, sql: str, mode: Mode) -> None:
    for _ in range(2):
        assert reader.execute(query(sql, mode), 10.0) == ExecutionResult([], False, needs_writer=True)
        rejected = reader.execute(replace(query(sql, mode), only_reads=True), 10.0)
        assert not rejected.needs_writer
        assert isinstance(rejected.error, StatementError)
        assert "read-only access" in rejected.error.message
    assert run(reader, "SELECT count(*) FROM t").results[0].rows == [(0,)]
