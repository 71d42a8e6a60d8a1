"""raylite's own SQL parsers raise only `Invalid`, and need linear time and memory."""

import io
import random
import time
import tracemalloc
from collections import deque
from collections.abc import Iterator
from contextlib import closing, suppress

import apsw
import pytest

from raylite.actors.features.alter_column.syntax import parse_column_change
from raylite.actors.features.vectors.libsql.names import parse_dropped_index, translate_create_index
from raylite.actors.sqlite.authorizer import creates_or_drops_trigger
from raylite.actors.sqlite.control import parse_control
from raylite.actors.sqlite.schema import virtual_table_module
from raylite.actors.sqlite.table_drops import dropped_table
from raylite.protocol import limits
from raylite.protocol.errors import Invalid, LimitExceeded
from raylite.protocol.sql import tokens
from raylite.protocol.sql.description import parameter_names
from raylite.protocol.sql.splitting import read_sql_file_statements, split_sql_statements


def read_file(sql):
    return read_sql_file_statements(io.BytesIO(sql.encode()), "file")


PREFIX_BY_PARSER = {
    split_sql_statements: "CREATE TRIGGER t ",
    read_file: "INSERT INTO t VALUES ",
    tokens.tokens: "",
    tokens.is_empty_sql: "",
    tokens.strip_trailing_comments: "",
    tokens.statement_type_keyword: "WITH ",
    parameter_names: "SELECT :a",
    parse_control: "BEGIN ",
    creates_or_drops_trigger: "DROP ",
    dropped_table: "DROP TABLE ",
    virtual_table_module: "CREATE VIRTUAL TABLE ",
    parse_column_change: "ALTER TABLE t ALTER COLUMN a TO a ",
    translate_create_index: "CREATE INDEX i ON t (libsql_vector_idx(e)) WHERE ",
    parse_dropped_index: "DROP INDEX ",
}
FRAGMENTS = (
    *";;'\"`[]()*/-,.?:$\n\r é1x\ufeff",
    "--",
    "/*",
    "*/",
    "''",
    "::",
    " END",
    "CREATE ",
    "TRIGGER ",
    "EXPLAIN ",
)
parsers = pytest.mark.parametrize("parser", PREFIX_BY_PARSER, ids=lambda one: one.__name__)


def parse(parser, sql):
    with suppress(Invalid):
        if isinstance(result := parser(sql), Iterator):
            deque(result, 0)


def random_text(rng, most):
    return "".join(rng.choices(FRAGMENTS, k=rng.randint(1, most)))


def cpu_seconds(parser, sql):
    began = time.thread_time()
    parse(parser, sql)
    return time.thread_time() - began


@parsers
def test_parser_raises_only_invalid(parser):
    rng, prefix = random.Random(0), PREFIX_BY_PARSER[parser]
    for _ in range(1000):
        parse(parser, prefix[: rng.choice([None, rng.randint(0, len(prefix))])] + random_text(rng, 8))


@parsers
@pytest.mark.parametrize(
    "units",
    [
        pytest.param(["('a'),", "''", "/**/ ;", "--\n"], marks=pytest.mark.slow, id="known"),
        pytest.param(
            [random_text(random.Random(seed), 3) for seed in range(30)],
            marks=pytest.mark.release,
            id="random",
        ),
    ],
)
def test_cost_is_linear_with_a_small_factor(parser, units):
    size = 40_000
    for unit in units:
        short, long = (
            PREFIX_BY_PARSER[parser] + unit * (one // len(unit)) + ";" for one in (size // 16, size)
        )
        # Quadratic time would give a factor of 256.
        assert any(cpu_seconds(parser, long) < 64 * cpu_seconds(parser, short) + 0.005 for _ in range(3)), (
            unit
        )
        tracemalloc.start()
        try:
            parse(parser, long)
            assert tracemalloc.get_traced_memory()[1] < 10 * size + 300_000, unit
        finally:
            tracemalloc.stop()


def test_splitter_ends_each_statement_where_sqlite_does():
    rng = random.Random(1)
    for _ in range(2000):
        sql, start, expected = random_text(rng, 20).replace("\ufeff", ""), 0, []
        for end in range(1, len(sql) + 1):
            if end == len(sql) or (sql[end - 1] == ";" and apsw.complete(sql[start:end])):
                expected += [] if tokens.is_empty_sql(sql[start:end]) else [sql[start:end]]
                start = end
        assert [*split_sql_statements(sql)] == expected


@pytest.mark.parametrize("unit", ["'a',", ";"])
def test_splitter_stops_at_the_longest_statement(unit, monkeypatch):
    monkeypatch.setattr(limits, "SQL_BYTES", 100)
    longest = "x" * 99 + ";"
    assert [*split_sql_statements(longest * 3)] == [longest] * 3
    with pytest.raises(LimitExceeded):
        next(split_sql_statements(unit * 100 + "x;"))


def test_control_statement_is_accepted_exactly_if_sqlite_accepts_it():
    rng = random.Random(2)
    verbs = ["BEGIN", "commit", "END", "ROLLBACK", "SAVEPOINT", "RELEASE"]
    words = [*verbs, "TRANSACTION", "TO", "IMMEDIATE", "é", "'to'", "/* é; */", "SELECT 1", "\ufeff"]
    with closing(apsw.Connection(":memory:")) as plain:
        for _ in range(1000):
            sql = " ".join([rng.choice(verbs), *rng.choices(words, k=rng.randrange(4))])
            try:
                plain.execute(f"EXPLAIN {sql}").fetchall()
            except apsw.SQLError:
                with pytest.raises(Invalid):
                    parse_control(sql)
            else:
                assert parse_control(f"; {sql}; -- done"), sql
                with pytest.raises(Invalid):
                    parse_control(f"{sql};1")
