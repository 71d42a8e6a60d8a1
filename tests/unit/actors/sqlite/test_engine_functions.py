"""SQL functions that programs bring along are there on every connection."""

from __future__ import annotations

import importlib
import re
import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar
from uuid import RFC_4122, UUID

import apsw
import pytest

from raylite.actors.sqlite.apsw_types import Cursor, cast_to_typed_connection
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.actors.sqlite.functions import register_sql_functions
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.protocol.errors import ConstraintError, StatementError
from raylite.protocol.query import Dialect, Mode, Query, Statement


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "db").write_bytes(EMPTY_DATABASE_FILE_CONTENT)
    return tmp_path / "db"


@pytest.fixture
def engine(path: Path) -> Iterator[Engine]:
    made = Engine.open_writer(str(path))
    yield made
    made.close()


def run(engine: Engine, *texts: str, dialect: Dialect = Dialect.RAYLITE) -> ExecutionResult:
    mode = Mode.RUN if len(texts) == 1 else Mode.BATCH
    return engine.execute(Query("", mode, tuple(map(Statement, texts)), "", 5.0, dialect=dialect), 5.0)


def test_every_connection_has_them_and_no_text_runs_twice(engine: Engine, path: Path) -> None:
    done = run(engine, "CREATE TABLE t (id)", "INSERT INTO t VALUES (uuid4())", "SELECT length(id) FROM t")
    assert done.error is None
    assert done.results[-1].rows == [(36,)]
    reader = Engine.open_replica_reader(str(path))
    done = run(reader, "SELECT django_date_extract('year', '2026-12-24'), stddev_pop(NULL) FROM t")
    assert (done.error, done.needs_writer) == (None, False)
    assert done.results[0].rows == [(2026, None)]
    reader.close()
    guest = Engine.open_reader_in_client_process(str(path))
    assert run(guest, "SELECT id FROM t").error is None
    assert run(guest, "SELECT md5(id) FROM t").needs_writer, "so that its replica is asked"
    guest.close()


def test_it_has_those_of_django_that_sqlite_has_not() -> None:
    class Known:
        names: ClassVar[dict[str, int]] = {}

        def create_function(self, name: str, count: int, _: object, **__: object) -> None:
            self.names[name.lower()] = count

        def create_aggregate(self, name: str, count: int, _: object) -> None:
            self.names[name.lower()] = count

        def execute(self, sql: str) -> Cursor:
            return cast_to_typed_connection(apsw.Connection(":memory:")).execute(sql)

    importlib.import_module("django.db.backends.sqlite3._functions").register(Known())
    connection = cast_to_typed_connection(apsw.Connection(":memory:"))
    register_sql_functions(connection)
    there = {*connection.execute("SELECT name, narg FROM pragma_function_list")}
    assert {*Known.names.items()} - there == {("regexp", 2)}, "which an extension brings"


def test_indexes_and_checks_may_call_them(engine: Engine, path: Path) -> None:
    run(
        engine,
        "CREATE TABLE t (a CHECK (length(lpad('x', 36, 'y')) = a))",
        "CREATE INDEX i ON t (md5(a || ''))",
    )
    engine.close()
    another = Engine.open_writer(str(path))
    script = Query("", Mode.SCRIPT, (Statement("INSERT INTO t VALUES (36)"),), "", 5.0)
    assert another.execute(script, 5.0).error is None
    assert run(another, "INSERT INTO t VALUES (36)", dialect=Dialect.D1).error is None
    assert isinstance(run(another, "INSERT INTO t VALUES (1)").error, ConstraintError)
    assert another.integrity_check() == []
    another.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("lpad('x', 'y', 'z')", "raised exception"),
        ("var_pop('x')", "raised exception"),
        ("repeat(9223372036854775807, 4)", "cannot store"),
        ("repeat('abc', 99999999999)", "too big"),
        ("django_format_dtdelta('*', 99999999999, 'abc')", "too big"),
        ("repeat(x'00', 99999999999)", "too big"),
        ("lpad('a', 99999999999, x'62')", "too big"),
        ("django_regexp(repeat('a', 60) || '!', '^(a|aa)+$')", "TimeoutError"),
        (f"django_regexp('a', '{'(' * 5}a{'){1,9}' * 5}')", "groups that have a repeat count"),
    ],
)
def test_what_one_cannot_do_is_the_statement_s_error(engine: Engine, text: str, message: str) -> None:
    run(engine, "CREATE TABLE t (a)")
    done = run(engine, "INSERT INTO t VALUES (1)", f"SELECT {text}")
    assert isinstance(done.error, StatementError)
    assert message in done.error.message
    assert run(engine, "SELECT count(*) FROM t").results[0].rows == [(0,)]


def test_variances_are_those_of_statistics(engine: Engine) -> None:
    values = [1_798_087_696_000_000, 1_798_174_096_000_000, 1_798_000_000_000_000]
    run(engine, "CREATE TABLE t (a)", *(f"INSERT INTO t VALUES ({one})" for one in (*values, "NULL")))
    (found,) = (
        run(engine, "SELECT var_pop(a), var_samp(a), stddev_pop(a), stddev_samp(a) FROM t").results[0].rows
    )
    of = (statistics.pvariance, statistics.variance, statistics.pstdev, statistics.stdev)
    assert found == pytest.approx(tuple(float(one(values)) for one in of), rel=1e-9)


def test_aggregates_and_ids_are_those_of_django(engine: Engine) -> None:
    """Its versions for later Pythons have them."""
    run(engine, "CREATE TABLE t (a)", *(f"INSERT INTO t VALUES ({one})" for one in ("NULL", 6, 3, 10)))
    text = "SELECT any_value(a), bit_and(a), bit_or(a), bit_xor(a) FROM t WHERE a {}"
    assert run(engine, text.format("OR a IS NULL")).results[0].rows == [(6, 2, 15, 15)]
    assert run(engine, text.format("IS NULL")).results[0].rows == [(None,) * 4]
    ((four, seven, later),) = run(engine, "SELECT uuidv4(), uuidv7(), uuidv7()").results[0].rows
    assert [UUID(str(one)).version for one in (four, seven, later)] == [4, 7, 7]
    assert {UUID(str(one)).variant for one in (four, seven, later)} == {RFC_4122}
    assert str(seven)[:12] <= str(later)[:12]


def test_regular_expressions_are_those_of_python(engine: Engine) -> None:
    for pattern, text in (
        (r"^[\w.-]+$", "a-b.c"),
        (r"^\w+$", "É"),
        ("(?i)é", "É"),
        ("^a|b", "xb"),
        (r"(a)\1", "aa"),
        ("a{e}", "a{e}"),
        ("^a{1,2}$", "aa"),
        (r"\N{LATIN SMALL LETTER A}\\{i}", "a\\{i}"),
    ):
        assert re.search(pattern, text)
        sql = f"SELECT django_regexp('{text}', '{pattern}'), django_regexp('+', '{pattern}')"
        assert run(engine, sql).results[0].rows == [(1, 0)], pattern


def test_an_unknown_function_stays_unknown_and_d1_has_only_its_own(engine: Engine) -> None:
    for text, dialect in (("SELECT nope()", Dialect.RAYLITE), ("SELECT uuid4()", Dialect.D1)):
        error = run(engine, text, dialect=dialect).error
        assert isinstance(error, StatementError)
        assert "function" in error.message
