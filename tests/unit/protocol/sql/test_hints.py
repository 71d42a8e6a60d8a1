from __future__ import annotations

import pytest

from raylite.protocol.query import Mode, Query, Rows, Statement, StatementMeta
from raylite.protocol.sql.hints import FastStatementCache, looks_like_read, statement_keywords


def query(*texts: str, mode: Mode = Mode.RUN, transaction: bytes = b"") -> Query:
    return Query("db", mode, tuple(map(Statement, texts)), "", 1.0, transaction=transaction)


def record(hints: FastStatementCache, sql: str, duration_ms: float) -> None:
    hints.record_durations(
        [Statement(sql)], [Rows((), [], StatementMeta(duration_ms, 0, 0, False, 0, None, None))]
    )


def is_fast(hints: FastStatementCache, *texts: str) -> bool:
    return hints.is_fast([*map(Statement, texts)])


@pytest.mark.parametrize(
    "sql",
    [
        "select 1",
        "\ufeff ;; -- INSERT\n/* DELETE */VALUES(1)",
        "EXPLAIN DELETE FROM t",
        "PRAGMA table_info(t)",
        "WITH RECURSIVE a(x) AS (SELECT ') DELETE'), replace AS NOT MATERIALIZED (VALUES (1)) /**/ SELECT 1",
    ],
)
def test_read_keywords_look_like_reads(sql: str) -> None:
    assert looks_like_read(query(sql))


@pytest.mark.parametrize(
    "sql",
    [
        "",
        "-- SELECT",
        "SELECTED",
        "INSERT INTO t SELECT 1",
        "WITH a(x) AS (SELECT 1) DELETE FROM t",
        "WITH a AS (",
    ],
)
def test_other_statements_do_not_look_like_reads(sql: str) -> None:
    assert not looks_like_read(query(sql))
    assert not looks_like_read(query("SELECT 1", sql, mode=Mode.BATCH))


def test_scripts_and_transactions_do_not_look_like_reads() -> None:
    assert not looks_like_read(query("SELECT 1", mode=Mode.SCRIPT))
    assert not looks_like_read(query("SELECT 1", transaction=b"t"))


def test_new_statement_takes_the_hint_of_its_fingerprint() -> None:
    hints = FastStatementCache()
    assert not is_fast(hints, "SELECT 1")
    record(hints, "SELECT 1", 50)
    record(hints, "SELECT 2", 0.1)
    assert is_fast(hints, "SELECT 2", "SELECT 3")
    assert not is_fast(hints, "SELECT 2", "SELECT 1")


def test_forgotten_statement_is_slow_until_recorded_again() -> None:
    hints = FastStatementCache()
    record(hints, "SELECT 1", 0.1)
    hints.mark_slow([Statement("SELECT 1")])
    assert not is_fast(hints, "SELECT 1")
    assert not is_fast(hints, "SELECT 2")
    record(hints, "SELECT 1", 0.1)
    assert is_fast(hints, "SELECT 1", "SELECT 2")


@pytest.mark.parametrize("call", ["count(*)", "COUNT ()", '"count"(*)', "count/**/(*)"])
@pytest.mark.parametrize("exclude", [True, False])
def test_counts_can_be_excluded(call: str, exclude: bool) -> None:
    hints = FastStatementCache(exclude_counts=exclude)
    record(hints, f"SELECT {call} FROM t", 0.1)
    assert is_fast(hints, f"SELECT {call} FROM t") is not exclude


def test_oldest_hint_is_evicted() -> None:
    hints = FastStatementCache(2)
    for column in "abc":
        record(hints, f"SELECT {column}", 0.1)
    assert [is_fast(hints, f"SELECT {column}") for column in "abc"] == [False, True, True]


def test_only_the_start_of_a_long_query_is_scanned():
    rows = "(1), " * 8000
    long_with, long_insert = (
        f"WITH v AS (VALUES {rows}(1)) DELETE FROM t",
        f"INSERT INTO t VALUES {rows * 2}(1)",
    )

    def keywords(*sqls):
        return [*statement_keywords(map(Statement, sqls))]

    assert keywords("SELECT 1", long_with, long_with, "DELETE FROM t") == ["SELECT", "DELETE", None, None]
    assert keywords(long_insert) == ["INSERT"]
