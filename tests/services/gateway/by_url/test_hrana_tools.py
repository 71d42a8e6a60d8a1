"""What tools that were written for SQLite or libSQL send, beyond plain statements."""

import asyncio
import json
import random
import sqlite3
from contextlib import closing
from functools import partial

import pytest
from starlette.routing import Router
from tests.services.hrana_client import ASK, CLOSE, Connection, batch, ids, transaction, values
from tests.support.http_server import serving

import raylite.dbapi
from raylite.gateway import hosted
from raylite.gateway.hrana.routes import HranaRoutes

INSERT = "INSERT INTO t (id) VALUES (1)"


@pytest.fixture
def client(url, tokens):
    return Connection(url, tokens["write"])


def post(client, path, **body):
    with client.open(path, json.dumps(body).encode()) as response:
        return response.status, json.load(response)


@pytest.mark.slow
def test_temporary_schema_is_empty_and_cannot_be_written(client, direct):
    for sql in ("BEGIN", INSERT, "COMMIT"):
        for pragma in ('table_info("t")', "table_xinfo(t)", "index_list(t)", "foreign_key_list(t)"):
            assert client.run(f"PRAGMA temp.{pragma}") == []
        assert client.run("PRAGMA temp.user_version = 1") == "NOT_ALLOWED"
        assert client.run(sql) == []
    assert (client.run("PRAGMA temp.user_version"), ids(direct)) == ([["0"]], [1])


@pytest.mark.slow
def test_start_up_pragmas_are_accepted_unless_a_program_would_rely_on_them(client):
    before = client.run("PRAGMA page_size")
    for pragma in (
        "busy_timeout = 5000", "journal_mode=WAL", "journal_size_limit=1", "page_size=512", "auto_vacuum=FULL",
        "encoding='UTF-8'", "analysis_limit=400", "secure_delete=OFF", "query_only=0", "wal_checkpoint(TRUNCATE)",
    ):  # fmt: skip
        assert isinstance(client.run(f"PRAGMA {pragma}"), list), pragma
    assert client.run("PRAGMA page_size") == before
    assert client.run("PRAGMA query_only") == client.run("PRAGMA secure_delete") == [["0"]]
    for pragma in ("query_only=1", "secure_delete=FAST", "writable_schema=ON"):
        assert client.run(f"PRAGMA {pragma}") == "NOT_ALLOWED"


def run_on(connection, sql):
    try:
        connection.execute(sql)
    except (sqlite3.Error, raylite.dbapi.Error):
        return False, connection.in_transaction
    return True, connection.in_transaction


@pytest.mark.slow
@pytest.mark.parametrize("interface", ["hrana", "dbapi"])
def test_savepoints_begin_and_end_transactions_as_in_sqlite(client, direct, interface):
    choose = random.Random(1).choice
    script = ["SAVEPOINT a", "SAVEPOINT b", "SAVEPOINT a", "ROLLBACK TO b", "RELEASE a b", "RELEASE a"]
    for number in range(150):
        name = choose(["a", '"A"', "[a];", "é", "É"])
        verb = choose(["SAVEPOINT", "RELEASE", "release savepoint", "ROLLBACK TRANSACTION TO"])
        control = choose(["BEGIN", "COMMIT", "COMMIT", "ROLLBACK"])
        script.append(choose([f"{verb} {name}"] * 5 + [control, f"INSERT INTO t (id) VALUES ({number})"]))
    with (
        closing(sqlite3.connect(":memory:", isolation_level=None)) as file,
        closing(raylite.dbapi.connect(direct.name, isolation_level=None)) as connection,
    ):
        file.execute("CREATE TABLE t (id INTEGER PRIMARY KEY)")
        for sql in (*script, "COMMIT"):
            if interface == "dbapi":
                found = run_on(connection, sql)
            else:
                found = client.run(sql) == [], not client.send({"type": "get_autocommit"})[0]["is_autocommit"]
            assert found == run_on(file, sql), sql
        assert ids(direct) == ids(file) != []


@pytest.mark.slow
def test_malformed_savepoint_begins_no_transaction(client, direct):
    assert (client.run("SAVEPOINT 1"), client.run(INSERT), ids(direct)) == ("SQLITE_ERROR", [], [1])


def test_begin_concurrent_is_a_transaction(client, direct):
    assert [client.run(sql) for sql in ("BEGIN CONCURRENT", INSERT, "ROLLBACK")] == [[], [], []]
    assert ids(direct) == []


@pytest.mark.slow
def test_version_1_runs_each_request_on_its_own_stream(client, tokens, direct):
    assert post(client, "/v1/execute", stmt={"sql": "BEGIN"})[0] == 200
    _, body = post(client, "/v1/batch", batch={"steps": transaction(INSERT)})
    assert (body["result"]["step_errors"], ids(direct)) == ([None] * 4, [1])
    assert values(post(client, "//v1/execute", stmt={"sql": "SELECT 7"})[1]["result"]) == [["7"]]
    for token, expected in [(tokens["read"], (400, "SQLITE_READONLY")), ("wrong", (401, "UNAUTHORIZED"))]:
        status, body = post(Connection(client.url, token), "/v1/execute", stmt={"sql": INSERT})
        assert (status, body["code"]) == expected


def test_url_chooses_extended_error_codes(client):
    assert (client.run(INSERT), client.run(INSERT)) == ([], "SQLITE_CONSTRAINT")
    client.url += "/extended-codes"
    assert client.run(INSERT) == client.batch(transaction(INSERT))[1] == "SQLITE_CONSTRAINT_PRIMARYKEY"
    client.url += "-misspelt"
    assert client.send() == (404, "REQUEST_REJECTED")


def test_websocket_client_is_told_to_use_http():
    sent = []

    async def receive():
        return {"type": "websocket.connect"}

    async def send(message):
        sent.append(message)

    scope = {"type": "websocket", "path": "/db/shop", "subprotocols": ["hrana3-protobuf", "hrana2"]}
    asyncio.run(Router(HranaRoutes(None, None).other_routes())(scope, receive, send))
    hello = json.loads(sent[1]["text"])
    assert (sent[0]["subprotocol"], hello["type"]) == ("hrana2", "hello_error")
    assert "http://" in hello["error"]["message"]


def test_savepoint_is_refused_if_the_driver_closes_its_stream_at_once(client):
    refused, state, _ = client.send(batch("SAVEPOINT a"), ASK, CLOSE)
    assert (refused["code"], state["is_autocommit"]) == ("NOT_ALLOWED", True)


@pytest.mark.parametrize("statements", [["spam"], ["spam", "SELECT 1", "spam"]])
def test_cursor_reports_each_error_in_order(client, statements):
    with client.open("/v3/cursor", {"batch": batch(*statements)["batch"]}) as response:
        entries = [*map(json.loads, response)]
    assert [one["step"] for one in entries if "step" in one] == [*range(len(statements))]
    assert entries[-1]["type"] == "step_error"


@pytest.mark.parametrize("option", ["", "extended-codes/"])
def test_gateway_advertises_its_url(tokens, direct, monkeypatch, option):
    monkeypatch.setattr(hosted, "hosted", partial(hosted.hosted, advertise_url="https://one.example/"))
    with serving(hosted.own_application()) as base:
        path = f"/db/{direct.name}/{option}"
        client = Connection(base + path, tokens["write"])
        for route, body in [("v2/pipeline", {"requests": []}), ("/v3/cursor", {"batch": {"steps": []}})]:
            assert post(client, route, **body)[1]["base_url"] == f"https://one.example{path}"
