"""Hrana as libSQL's drivers send it. `just compat clients` runs the drivers themselves."""

import json
import math
import random
import sqlite3
from contextlib import closing

import pytest
from tests.services.hrana_client import Connection, execute, ids, integer, ok, transaction
from tests.support.http_server import new_token

import raylite
from raylite.protocol import limits
from raylite.protocol.query import Mode
from raylite.router.query.router import Router


@pytest.fixture
def writer(url, tokens):
    return Connection(url, tokens["write"])


@pytest.fixture
def reader(url, tokens):
    return Connection(url, tokens["read"])


@pytest.fixture
def sent(monkeypatch):
    """The queries that the gateway sends to the database."""
    queries, create = [], Router.create_request
    monkeypatch.setattr(Router, "create_request", lambda *given: queries.append(given[1]) or create(*given))
    return queries


@pytest.mark.slow
def test_values_keep_their_types(writer):
    args = [
        integer(-(2**63)),
        integer(2**63 - 1),
        {"type": "float", "value": 1},
        {"type": "text", "value": ""},
        {"type": "blob", "base64": "AP8="},
        {"type": "blob", "base64": ""},
        {"type": "null"},
    ]
    assert writer.send(execute("SELECT ?, ?, ?, ?, ?, ?, ?", args=args))[0]["result"]["rows"] == [args]
    assert writer.run("SELECT hex(?), -9e999", args=[{"type": "blob", "base64": "AP8"}]) == [
        ["00FF", -math.inf]
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "value",
    [
        integer(2**63),
        integer("x"),
        {"type": "text", "value": 1},
        {"type": "blob", "base64": "!"},
        {"type": "x"},
    ],
)
def test_malformed_value_is_an_error(writer, value):
    assert writer.run("SELECT ?", args=[value]) == "PARAMETER_ERROR"


@pytest.mark.slow
def test_named_arguments_override_positional_ones(writer):
    def named(**given):
        return [{"name": name, "value": integer(value)} for name, value in given.items()]

    assert writer.run("SELECT @b, $a, @b", named_args=named(a=1, **{"@b": 2})) == [["2", "1", "2"]]
    assert writer.run("SELECT ?, :a", args=[integer(1), integer(2)], named_args=named(a=3)) == [["1", "3"]]
    assert writer.run("SELECT :a, :b", named_args=named(b=1)) == "PARAMETER_ERROR"
    assert writer.run("SELECT :a", named_args=named(a=1, b=1)) == "PARAMETER_ERROR"


@pytest.mark.slow
@pytest.mark.parametrize(("end", "kept"), [("COMMIT", [7]), ("end transaction;", [7]), ("ROLLBACK", [])])
def test_transaction_spans_requests(writer, direct, end, kept):
    assert writer.run("BEGIN") == []
    inserted = writer.send(execute("INSERT INTO t (id) VALUES (7)"))[0]["result"]
    assert (inserted["affected_row_count"], inserted["last_insert_rowid"]) == (1, "7")
    assert writer.run("INSERT INTO t (id) VALUES (7)") == "SQLITE_CONSTRAINT"
    assert [writer.run(sql) for sql in ("SAVEPOINT a", "DELETE FROM t", "ROLLBACK TO a")] == [[]] * 3
    assert (writer.run("SELECT id FROM t"), ids(direct)) == ([["7"]], [])
    assert (writer.run(end), ids(direct), writer.run(end)) == ([], kept, "SQLITE_ERROR")


def test_lost_transaction_does_not_fall_back_to_autocommit(writer, direct):
    writer.send(execute("BEGIN"), execute("INSERT OR ROLLBACK INTO t (id) VALUES (1), (1)"))
    for sql in ("INSERT INTO t (id) VALUES (2)", "INSERT INTO t (id) VALUES (3)", "COMMIT"):
        assert writer.run(sql) == "TRANSACTION_LOST"
    assert (ids(direct), writer.send({"type": "get_autocommit"})[0]["is_autocommit"]) == ([], True)


def test_whole_transaction_takes_one_trip(writer, sent):
    steps = transaction("INSERT INTO t (id) VALUES (1)", "SELECT count(*) FROM t")
    assert writer.batch(steps) == [[], [], [["1"]], [], None]
    assert [one.mode for one in sent] == [Mode.BATCH]


def test_failed_transaction_names_its_step(writer, direct):
    steps = transaction(*["INSERT INTO t (id) VALUES (1)"] * 3)
    assert (writer.batch(steps), ids(direct)) == ([[], [], "SQLITE_CONSTRAINT", None, None, []], [])


@pytest.mark.slow
def test_random_batches_match_sqlite(writer):
    choices = ["BEGIN", "BEGIN", "COMMIT", "COMMIT", "ROLLBACK", "DELETE FROM t", "SELECT count(*) FROM t"]
    choices += [f"INSERT INTO t (id) VALUES ({number})" for number in range(4)]
    rng = random.Random(1)
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as model:
        model.execute("CREATE TABLE t (id INTEGER PRIMARY KEY)")
        for _ in range(60):
            steps, expected = [], []
            for index in range(8):
                conditions = [(None, True)] * 3 + [({"type": "is_autocommit"}, not model.in_transaction)]
                if index:
                    earlier = rng.randrange(index)
                    conditions.append((ok(earlier), isinstance(expected[earlier], list)))
                    conditions.append(
                        ({"type": "error", "step": earlier}, isinstance(expected[earlier], str))
                    )
                sql, (condition, holds) = rng.choice(choices), rng.choice(conditions)
                steps.append({"stmt": {"sql": sql}, "condition": condition})
                try:
                    expected.append([[str(one)] for (one,) in model.execute(sql)] if holds else None)
                except sqlite3.Error as error:
                    expected.append(error.sqlite_errorname.removesuffix("_PRIMARYKEY"))
            assert writer.batch(steps) == expected, steps


def test_stream_stays_at_the_primary_and_carries_its_bookmark(writer, sent):
    writer.run("SELECT 1")
    writer.run("SELECT 1")
    assert [(one.primary, bool(one.bookmark)) for one in sent] == [(True, False), (True, True)]


def test_foreign_keys_stay_off_for_one_stream_only(writer, direct):
    direct.exec("CREATE TABLE child (id REFERENCES t ON DELETE CASCADE); INSERT INTO t (id) VALUES (1)")
    direct.execute("INSERT INTO child VALUES (1)")
    writer.run("PRAGMA foreign_keys=off")
    assert writer.batch(transaction("DELETE FROM t")) == [[], [], [], None]
    assert writer.run("INSERT INTO child VALUES (2)") == []
    assert Connection(writer.url, writer.token).run("INSERT INTO child VALUES (3)") == "SQLITE_CONSTRAINT"
    assert direct.execute("SELECT * FROM child").rows == [(1,), (2,)]


def test_describe_compiles_without_running(writer, reader, direct):
    def describe(sql, connection=writer):
        (response,) = connection.send({"type": "describe", "sql": sql})
        return response.get("code") or response["result"]

    for connection in (writer, reader):
        assert describe("INSERT INTO t VALUES (?2, :v) RETURNING id, 1 AS one", connection) == {
            "params": [{"name": None}, {"name": "?2"}, {"name": ":v"}],
            "cols": [{"name": "id", "decltype": "INTEGER"}, {"name": "one", "decltype": None}],
            "is_explain": False,
            "is_readonly": False,
        }
    assert (describe("SELECT * FROM later"), describe("ATTACH 'x' AS x")) == ("SQLITE_ERROR", "NOT_ALLOWED")
    direct.execute("ALTER TABLE t ADD w TEXT")
    assert len(describe("SELECT * FROM t", Connection(writer.url, writer.token))["cols"]) == 3
    writer.send(execute("BEGIN"), execute("CREATE TABLE later (a DATE CHECK (a))"))
    assert describe("SELECT * FROM later")["cols"] == [{"name": "a", "decltype": "DATE"}]
    describe("PRAGMA ignore_check_constraints=ON")
    assert (writer.run("INSERT INTO later VALUES (0)"), ids(direct)) == ("SQLITE_CONSTRAINT", [])


def test_declared_types_follow_the_schema(writer, direct):
    for kind in ("TEXT", "DATE"):
        direct.exec(f"DROP TABLE t; CREATE TABLE t (a {kind})")
        (response,) = Connection(writer.url, writer.token).send(execute("SELECT * FROM t"))
        assert response["result"]["cols"] == [{"name": "a", "decltype": kind}]


def test_stored_script_stops_at_its_first_error(writer, direct):
    script = "INSERT INTO t (id) VALUES (1); ATTACH 'x' AS x; INSERT INTO t (id) VALUES (2)"
    run = {"type": "sequence", "sql_id": 1}
    found = writer.send(
        {"type": "store_sql", "sql_id": 1, "sql": script}, run, {"type": "close_sql", "sql_id": 1}, run
    )
    assert ([one.get("code") for one in found], ids(direct)) == (
        [None, "PARTLY_APPLIED", None, "PARAMETER_ERROR"],
        [1],
    )


@pytest.mark.slow
def test_cursor_sends_rows_before_its_statement_ends(writer, monkeypatch):
    monkeypatch.setattr(limits, "CURSOR_BATCH_BYTES", 1000)
    endless = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i, char(8232) FROM n"
    with writer.open("/v3/cursor", {"batch": {"steps": [{"stmt": {"sql": endless}}]}}) as response:
        text = b"".join(response.readline() for _ in range(502)).decode()
    head, begin, *rows = map(json.loads, text.splitlines())
    assert begin["type"] == "step_begin"
    assert [one["row"][0] for one in rows] == [integer(number) for number in range(1, 501)]
    writer.baton = head["baton"]
    assert writer.run("SELECT 1") == [["1"]]


def test_baton_works_once_and_only_for_its_token_and_database(writer, gateway):
    writer.send()
    baton, other = writer.baton, raylite.connect("other", create=True)
    for stranger in (
        Connection(writer.url, new_token("second", "write"), baton),
        Connection(f"{gateway[0]}/db/{other.name}", writer.token, baton),
        Connection(writer.url, writer.token, baton[::-1]),
    ):
        assert stranger.send() == (400, "STREAM_EXPIRED")
    assert writer.run("SELECT 1") == [["1"]]
    assert Connection(writer.url, writer.token, baton).send() == (400, "STREAM_EXPIRED")


@pytest.mark.slow
@pytest.mark.parametrize("closes", [True, False])
def test_closed_or_abandoned_stream_rolls_back(writer, direct, monkeypatch, closes):
    monkeypatch.setattr(limits, "HRANA_IDLE_SECONDS", 60 if closes else 0.1)
    writer.send(execute("BEGIN"), execute("INSERT INTO t (id) VALUES (1)"), *[{"type": "close"}] * closes)
    direct.execute("INSERT INTO t (id) VALUES (2)", timeout=5)  # less than the primary's idle timeout
    assert ids(direct) == [2]
    assert writer.baton is None if closes else writer.send() == (400, "STREAM_EXPIRED")


def test_stored_sql_and_responses_are_limited(writer, direct, monkeypatch):
    large = {"type": "store_sql", "sql_id": 1, "sql": " " * (limits.HRANA_STORED_CHARACTERS + 1)}
    monkeypatch.setattr(limits, "HRANA_RESPONSE_BYTES", 1000)
    found = writer.send(large, execute("SELECT zeroblob(1000)"), execute("INSERT INTO t (id) VALUES (1)"))
    assert ([one.get("code") for one in found], ids(direct)) == (
        ["LIMIT_EXCEEDED", None, "LIMIT_EXCEEDED"],
        [],
    )


@pytest.mark.slow
def test_scopes_apply(url, reader, writer, direct):
    insert = "INSERT INTO t (id) VALUES (1)"
    assert reader.run(insert) == "SQLITE_READONLY"
    reader.run("PRAGMA foreign_keys=off")
    assert reader.batch(transaction(insert)) == [[], "SQLITE_READONLY", None, []]
    for sql in (insert, "PRAGMA user_version=1"):
        assert writer.batch(transaction(sql, begin="BEGIN TRANSACTION READONLY"))[1] == "SQLITE_READONLY"
    assert (ids(direct), direct.execute("PRAGMA user_version").rows) == ([], [(0,)])
    raylite.connect("other", create=True)
    for token in ("", "wrong", new_token("elsewhere", "admin", "other")):
        assert Connection(url, token).send(execute("SELECT 1")) == (401, "UNAUTHORIZED")


@pytest.mark.slow
@pytest.mark.parametrize(
    "body", [b"", b"[]", b'{"requests": [{"type": "x"}]}', b"\xff", b'{"x":' + b"[" * 9999]
)
def test_malformed_body_is_rejected(writer, body):
    with writer.open("/v2/pipeline", body) as response:
        assert (response.status, json.load(response)["code"]) == (400, "REQUEST_REJECTED")


@pytest.mark.slow
def test_odd_forwarded_queries_harm_no_actor_and_respect_the_scope(writer, reader, direct):
    rng, before = random.Random(2), direct.info().actors[0]
    options = {
        "key": ["AA==", "A" * 22 + "=="], "since": ["x"], "bookmark": ["x"], "at": ["x", before.bookmark],
        "repeated": [True], "transaction": ["AA=="], "step": [1], "speculative": [True], "expect_read": [True],
        "read_only": [True], "traceparent": ["x"], "last_rowid_and_changes": [[-1, 2**63 - 1]],
        "watch": [{"after": "", "digest": "", "wait_seconds": 0, "query_seconds": 1}],
    }  # fmt: skip
    statements = [{"sql": "INSERT INTO t (v) VALUES (1)", "arg_rows": rows} for rows in ([], [], [[]])]
    statements += [
        {"sql": "SELECT 1", "tables": ["\0"]},
        {"sql": "SELECT 1", "tables": ["t"], "raw_text": True},
    ]
    for connection in (reader, writer):
        assert ids(direct) == []
        for number in range(400):
            request = {name: rng.choice(options[name]) for name in rng.sample([*options], rng.randrange(4))}
            request |= {
                "type": "raylite_query",
                "database_id": direct._inner._executor.database_id,
                "seconds": 0.5,
            }
            if number % 4 == 0:
                request |= {"transaction": f"{number // 16:04}", "expect_read": True, "primary": True}
            request |= {"mode": rng.choice([*Mode, Mode.RUN, Mode.RUN]), "query_id": str(number)}
            request["stmts"] = rng.sample(statements, rng.choice([0, 1, 1, 1, 2]))
            assert connection.send(request, {"type": "close"})[1] == {"type": "close"}, request
    assert (direct.info().actors[0].epoch, bool(ids(direct))) == (before.epoch, True)


@pytest.mark.slow
def test_forwarded_requests_reach_no_other_database(url, tokens):
    other, admin = raylite.connect("other", create=True), Connection(url, tokens["admin"])
    other.execute("SELECT 1")
    foreign = {"database_id": other._inner._executor.database_id, "seconds": 5}
    transfer = {"type": "raylite_transfer", "actor": "primary:other", "seconds": 5}
    query = {"type": "raylite_query", "mode": "script", "stmts": [{"sql": "SELECT 1"}], "query_id": ""}
    for request, code in (
        ({**query, **foreign}, "DATABASE_NOT_FOUND"),
        (
            {**transfer, "kind": "start_export", "fields": {**foreign, "min_bookmark": ""}},
            "DATABASE_NOT_FOUND",
        ),
        ({**transfer, "kind": "close", "fields": {"transfer_id": "x"}}, "UNREACHABLE"),
    ):
        assert admin.send(request, {"type": "close"})[0]["code"] == code
