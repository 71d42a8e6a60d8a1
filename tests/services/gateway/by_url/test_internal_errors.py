"""A bug in the gateway never gives status 500, which clients and proxies retry, and leaves no transaction open."""

import json
from unittest.mock import Mock

import pytest
from tests.services.hrana_client import Connection, execute
from tests.support.http_server import call

import raylite
from raylite.gateway.hrana import forwarding, responses
from raylite.gateway.hrana.routes import HranaRoutes
from raylite.gateway.http import binding
from raylite.gateway.websocket import outbox

INSERT = "INSERT INTO t (v) VALUES (1) RETURNING v"
BATCH = {"batch": {"steps": [{"stmt": {"sql": INSERT}}]}}
BUG = Mock(side_effect=KeyError("a secret"))


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("db/{}/v3/pipeline", {"requests": [execute(INSERT)]}),
        ("db/{}/v1/execute", execute(INSERT)),
        ("db/{}/v1/batch", BATCH),
        ("d1/{}/query", {"sql": INSERT}),
    ],
)
def test_error_after_a_write_has_status_424(gateway, tokens, direct, monkeypatch, caplog, path, body):
    monkeypatch.setattr(responses, "encode_results", BUG)
    monkeypatch.setattr(binding, "encode_d1_results", BUG)
    status, error = call(f"{gateway[0]}/{path.format(direct.name)}", tokens["write"], body)
    assert (status, direct.execute("SELECT v FROM t").rows) == (424, [(1,)])
    assert "may or may not have taken effect" in str(error)
    assert "a secret" in caplog.text
    assert "a secret" not in str(error)


@pytest.mark.parametrize(
    ("path", "body", "broken", "status"),
    [
        ("/v3/pipeline", {"requests": [execute(INSERT)]}, (HranaRoutes, "_base_url"), 424),
        ("/v3/cursor", BATCH, (HranaRoutes, "_base_url"), 424),
        ("/v3/cursor", BATCH, (responses, "encode_in_parts"), 200),
    ],
)
def test_error_rolls_back_the_streams_transaction(
    url, tokens, direct, monkeypatch, path, body, broken, status
):
    client = Connection(url, tokens["write"])
    client.send(execute("BEGIN"), execute(INSERT))
    monkeypatch.setattr(*broken, BUG)
    with client.open(path, body) as response:
        last = json.loads(response.read().splitlines()[-1])
    assert (response.status, last.get("error", last)["code"]) == (status, "OUTCOME_UNKNOWN")
    direct.execute("INSERT INTO t (v) VALUES (2)", timeout=5)  # an abandoned transaction would last 10 s
    assert direct.execute("SELECT v FROM t").rows == [(2,)]


@pytest.mark.usefixtures("transport")
def test_python_client_resolves_the_outcome(url, tokens, direct, monkeypatch, caplog):
    def fail_once(*_):
        monkeypatch.undo()
        BUG()

    db = raylite.connect(url, token=tokens["write"])
    monkeypatch.setattr(forwarding, "encode_results", fail_once)
    monkeypatch.setattr(outbox, "is_reserved", fail_once)
    assert db.execute(INSERT).rows == direct.execute("SELECT v FROM t").rows == [(1,)]
    assert "a secret" in caplog.text
