from __future__ import annotations

import re

import pytest
from tests.support.python_system import PythonSystem

import raylite
from raylite import StatementUsage
from raylite.client.monitoring.indexes import suggest_indexes
from raylite.client.monitoring.insights import (
    add_scans_and_index_suggestions,
    fetch_query_insights,
    rank_statements,
)


@pytest.mark.slow
def test_the_texts_that_cost_most_come_first_with_what_they_scan(served: PythonSystem) -> None:
    served.database("enam").exec("CREATE TABLE big (a INTEGER PRIMARY KEY, b)")
    whole, single, joined, gone = (
        "SELECT * FROM big WHERE b = ?",
        "SELECT * FROM big WHERE a = ?",
        "SELECT * FROM big x, big y WHERE x.b = y.b AND x.a = :named",
        "SELECT * FROM dropped",
    )
    statements = [
        StatementUsage(single, 9, 1.0, 0.5, 9, 0, 9),
        StatementUsage(whole, 3, 8.0, 4.0, 30, 0, 2),
        StatementUsage(f"EXPLAIN {whole}", 1, 99.0, 99.0, 0, 0, 0),
        StatementUsage(joined, 1, 7.5, 7.5, 0, 0, 0),
        StatementUsage(gone, 1, 0.1, 0.1, 0, 0, 0),
    ]
    found = add_scans_and_index_suggestions(rank_statements(statements, "ms", 4), served.database("enam"))
    assert [one.text for one in found] == [whole, joined, single, gone]
    assert (found[0].runs, found[0].ms, found[0].slowest_ms, found[0].rows_read) == (3, 8.0, 4.0, 30)
    assert [one.scans for one in found] == [("SCAN big",), ("SCAN y",), (), ()]
    assert found[0].index == 'CREATE INDEX "big_b" ON "big" ("b")'
    served.database("enam").exec(found[0].index)
    assert (add_scans_and_index_suggestions(found[:1], served.database("enam"))[0].scans, found[2].index) == (
        (),
        "",
    )
    assert [one.text for one in rank_statements(statements, "runs", 1)] == [single]


@pytest.mark.slow
def test_insights_leave_out_their_own_queries():
    with raylite.local():
        database = raylite.connect("shop", create=True)
        statements = ["CREATE TABLE t (a)", "SELECT * FROM t"]
        database.batch(statements)
        stored = ["CREATE TABLE t ...", "SELECT * FROM t"]
        for _ in range(2):
            assert sorted(one.text for one in fetch_query_insights(raylite.connect("shop"))) == stored


SCHEMA = [
    ("orders", 'CREATE TABLE orders (id INTEGER PRIMARY KEY, customer, placed, "qty of" INT)'),
    ("customers", "CREATE TABLE customers (name TEXT PRIMARY KEY, region)"),
    ("mine", "CREATE VIEW mine AS SELECT * FROM orders"),
    ("texts", "CREATE VIRTUAL TABLE texts USING fts5(body)"),
    ("texts_data", "CREATE TABLE 'texts_data'(id INTEGER PRIMARY KEY, block BLOB)"),
]


@pytest.mark.parametrize(
    ("text", "columns"),
    [
        ("SELECT * FROM orders WHERE customer = ? AND placed > ?", ["customer", "placed"]),
        ("SELECT * FROM orders WHERE customer = ? ORDER BY placed DESC LIMIT 5", ["customer", "placed"]),
        ('SELECT * FROM mine ORDER BY "qty of"', ["qty of"]),
        ('UPDATE orders SET "qty of" = 1 WHERE customer IS :one', ["customer"]),
        ("SELECT * FROM orders WHERE id = ?", []),
        ("SELECT * FROM orders", []),
        ("SELECT count(*) FROM nothing WHERE a = 1", []),
    ],
)
def test_an_index_is_named_only_if_sqlite_would_use_it(text: str, columns: list[str]) -> None:
    (found,) = suggest_indexes([text], SCHEMA)
    assert re.findall(r'"([^"]+)"', found)[2:] == columns


def test_queries_with_the_same_long_column_list_are_told_apart(tmp_path):
    names = [f"a_long_column_name_{n}" for n in range(60)]
    raylite.local(tmp_path)
    try:
        shop = raylite.connect("shop", create=True)
        shop.exec(f"CREATE TABLE t (id INTEGER PRIMARY KEY, owner, {', '.join(names)})")
        for condition in "id = 1", "owner = 2", "owner = 3":
            shop.execute(f"SELECT {', '.join(names)} FROM t WHERE {condition}")
        found = {one.text.partition(" WHERE ")[2]: one for one in fetch_query_insights(shop)}
    finally:
        raylite.shutdown()
    assert (found["id = ?"].runs, found["owner = ?"].runs) == (1, 2)
    assert "owner" in found["owner = ?"].index
