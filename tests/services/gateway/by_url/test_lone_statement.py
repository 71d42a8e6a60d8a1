"""A statement that has a stream to itself takes a shortcut, and must get the response of a full stream."""

import json
import urllib.request

import pytest
from tests.services.hrana_client import execute, integer

import raylite
from raylite.gateway.hrana import routes
from raylite.protocol import limits
from raylite.protocol.errors import OutcomeUnknown
from raylite.router.query.router import Router

STATEMENTS = [
    execute("INSERT INTO t VALUES (1, ?) RETURNING *", args=[integer(5)]),
    execute("INSERT INTO t VALUES (1, 0)"),
    execute("SELECT last_insert_rowid(), changes()"),
    execute("/* a */ select :a, v FROM t", named_args=[{"name": "a", "value": integer(2)}]),
    execute("SELECT * FROM t", want_rows=False),
    execute("WITH n(i) AS (SELECT 2 UNION SELECT i + 1 FROM n LIMIT 9000) INSERT INTO t SELECT i, i FROM n"),
    execute("SELECT * FROM t"),
    execute("UPDATE OR ROLLBACK t SET id = 1"),
    execute("DELETE FROM t WHERE id > 1"),
    execute("SELECT ?"),
    execute("SELECT ?", args=[integer(2**63)]),
    execute("SELECT 1; BEGIN"),
    execute("SELECT * FROM absent"),
    execute("SELECT 1" + " " * limits.SQL_BYTES),
    execute("SELECT 1", sql_id=1),
    execute("PRAGMA busy_timeout"),
    execute("COMMIT"),
    execute(None),
]


def send(url, token, request, bookmark=""):
    """Return the statement's result without its duration, and the response's bookmark."""
    body = json.dumps({"requests": [request, {"type": "close"}]}).encode()
    headers = {"authorization": f"Bearer {token}", "x-d1-bookmark": bookmark}
    with urllib.request.urlopen(
        urllib.request.Request(f"{url}/v2/pipeline", body, headers), timeout=60
    ) as response:
        content = json.load(response, object_hook=lambda one: {**one, "query_duration_ms": 0})
    return content["results"][0], response.headers["x-d1-bookmark"]


@pytest.mark.slow
@pytest.mark.parametrize(("scope", "option"), [("write", ""), ("write", "/extended-codes"), ("read", "")])
def test_responses_equal_those_of_a_stream(url, tokens, direct, monkeypatch, scope, option):
    def run_all():
        direct.execute("DELETE FROM t")
        responses = [send(url + option, tokens[scope], one) for one in STATEMENTS]
        return [(result, bool(bookmark)) for result, bookmark in responses]

    alone = run_all()
    monkeypatch.setattr(routes, "needs_stream", lambda _: True)
    assert alone == run_all()
    assert alone[0][0]["type"] == ("ok" if scope == "write" else "error")


def test_bookmark_continues_a_session_in_its_own_database_only(url, tokens, direct):
    bookmark = "first-unconstrained"
    for count in range(1, 20):
        _, bookmark = send(url, tokens["write"], execute("INSERT INTO t (v) VALUES (0)"), bookmark)
        result, after = send(url, tokens["write"], execute("SELECT count(*) FROM t"), bookmark)
        assert result["response"]["result"]["rows"][0][0]["value"] == str(count)
        assert after >= bookmark
    raylite.create_database(f"{direct.name}-other")
    result, after = send(f"{url}-other", tokens["write"], execute("SELECT 1"), bookmark)
    assert (result["error"]["code"], after) == ("BOOKMARK_ERROR", bookmark)


@pytest.mark.slow
def test_unknown_outcome_sends_the_next_request_to_the_primary(url, tokens, monkeypatch):
    async def lose(*_):
        raise OutcomeUnknown("db", "lost")

    monkeypatch.setattr(Router, "run_query", lose)
    result, bookmark = send(url, tokens["write"], execute("DELETE FROM t"), "first-unconstrained")
    assert (result["error"]["code"], bookmark) == ("OUTCOME_UNKNOWN", "first-primary")
