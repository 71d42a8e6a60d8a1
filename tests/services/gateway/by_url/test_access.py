"""What each token may do, at every route, with real tokens. The expected rules are written out here a second time."""

import asyncio
import hashlib
import json
import time
from contextlib import closing
from http.client import IncompleteRead
from itertools import product
from typing import NamedTuple

import pytest
from tests.releases.surface import http_application, route_items
from tests.services.gateway.by_url.access_rules import (
    ANY_TOKEN,
    LIST,
    PUBLIC,
    REST,
    RULES,
    SIGNED,
)
from tests.services.hrana_client import execute
from tests.support.http_server import call, local_gateway, new_token, send, serving

import raylite
from raylite import http
from raylite.protocol import limits
from raylite.protocol.hrana.extension import TRANSFER_MESSAGES
from raylite.protocol.tokens import Scope

CLOSE = {"type": "close"}


class Token(NamedTuple):
    text: str
    scope: Scope | None = None
    names: tuple[str, ...] | None = None
    """The names and ids for which the token is valid, or None for all."""

    def permits(self, rule, name):
        if rule in (PUBLIC, SIGNED) or self.scope is None:
            return rule in (PUBLIC, SIGNED)
        scope, _, everywhere = rule.partition(" ")
        is_valid_there = self.names is None or (name in self.names and not everywhere)
        return rule == ANY_TOKEN or (self.scope.includes(Scope(scope)) and is_valid_there)


def create(name):
    """Create a database, and return its id."""
    return raylite.connect(name, create=True)._inner._executor.database_id


def revoke(name):
    raylite.revoke_token(name)


@pytest.fixture(scope="module")
def gateway():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "TOKENS_SECONDS", 0.05)
        patch.setattr(limits, "ACCESS_RECHECK_SECONDS", 0.0)
        with local_gateway() as made:
            yield made


def wait_until_revoked(url, token):
    deadline = time.monotonic() + 30
    while call(f"{url}/v3/pipeline", token, {"requests": [CLOSE]})[0] != 401:
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.mark.slow
def test_every_route_has_a_rule():
    assert {key for key, _ in route_items(asyncio.run(http_application()))} == RULES.keys()


@pytest.mark.slow
def test_every_route_with_every_token_and_name(gateway):
    base, own, other, deleted = gateway[0], create("own"), create("another"), create("reused")
    tokens = [Token(""), Token("wrong"), *(Token(gateway[1][one], one) for one in Scope)]
    for scope in Scope:
        tokens.append(Token(new_token(f"own-{scope}", scope, "own"), scope, ("own", own)))
        tokens.append(Token(new_token(f"deleted-{scope}", scope, "reused"), scope, (deleted,)))
    raylite.delete_database("reused")
    create("reused")  # the next tenant of that name

    def request(route, token, name):
        method, path = route.split()
        path = path.replace("/db/*/*", "/db/*/extended-codes")
        path = path.replace("/accounts/*", "/accounts/a").replace("*", name, 1).replace("*", "query")
        headers = {"x-d1-database-id": name, "mf-url": "http://d1/query"}
        return call(base + path, token.text, {}, method=method, headers=headers)[0]

    walk = [*product(RULES, tokens, ("own", own, "another", other, deleted, "reused", "unused"))]
    before = raylite.list_databases()
    for route, token, name in walk:
        if not token.permits(RULES[route], name):
            assert request(route, token, name) in (401, 403), (route, token, name)
    assert raylite.list_databases() == before

    # A deletion changes what a name means, so each token deletes only the database that its id names.
    for route, token, name in walk:
        is_deletion = route == f"DELETE {REST}/*" and name not in (deleted, "unused")
        is_erasure = route == f"POST {REST}/*/erase" and name != "unused"
        if token.permits(RULES[route], name) and not (is_deletion or is_erasure):
            assert request(route, token, name) not in (401, 403, 424, 500), (route, token, name)
    assert request(f"DELETE {REST}/*", tokens[-2], "own") == 200


@pytest.mark.slow
def test_a_new_name_needs_access_to_all_databases(gateway):
    base, acme = gateway[0], create("acme")
    token, undelete = new_token("acme", "admin", "acme"), f"{base}{LIST}/{acme}/undelete"
    raylite.connect("acme").execute("CREATE TABLE t (a)")
    assert call(f"{base}{LIST}/acme", token, method="DELETE")[0] == 200
    for url, body in (
        (undelete, {"new_name": "globex"}),
        (f"{base}{LIST}/{acme}/fork", {"name": "globex"}),
        (f"{base}{LIST}", {"name": "globex"}),
    ):
        assert call(url, token, body)[0] == 403
    assert "globex" not in raylite.list_databases()

    assert call(undelete, token, {})[1]["result"]["name"] == "acme"
    assert call(f"{base}{LIST}/acme", token, method="DELETE")[0] == 200
    assert call(undelete, gateway[1]["admin"], {"new_name": "acme-2"})[1]["result"]["name"] == "acme-2"


def test_every_forwarded_request_with_every_scope(url, direct):
    database_id = direct._inner._executor.database_id
    fields = {
        "database_id": database_id, "min_bookmark": "", "seconds": 1, "cursor_id": "x", "batch_number": 0,
        "transfer_id": "x", "offset": 0, "file_format": "rows", "file_bytes": 1, "data": "", "file_digest": "",
    }  # fmt: skip

    def transfer(kind, **changed):
        return {"type": "raylite_transfer", "kind": kind, "fields": fields | changed, "actor": "nobody"}

    def query(**options):
        head = {
            "type": "raylite_query",
            "database_id": database_id,
            "mode": "run",
            "seconds": 5,
            "query_id": "",
        }
        return head | {"stmts": [{"sql": "SELECT 1"}]} | options

    key = "A" * 22 + "=="
    requests = {
        Scope.READ: [
            *map(transfer, ("fetch_cursor", "keep_cursor", "close_cursor")),
            {"type": "raylite_open"},
            {"type": "raylite_cancel", "query_id": ""},
            query(expect_read=True),
        ],
        Scope.WRITE: [
            *map(transfer, ("start_import", "upload_import", "run_import", "poll_import", "close")),
            query(key=key, repeated=True),
            query(key=key, mode="settle"),
            query(transaction=key, mode="rollback"),
        ],
        Scope.ADMIN: [
            *map(transfer, ("start_export", "read_export")),
            *(transfer("start_import", file_format=one) for one in ("sql", "sqlite")),
            query(at=direct.info().actors[0].bookmark),
        ],
    }
    kinds = {one.get("kind") for group in requests.values() for one in group}
    assert {kind for kind, message in TRANSFER_MESSAGES.items() if "Request" in message.__name__} <= kinds
    for scope in Scope:
        token = new_token(f"{direct.name}-{scope}", scope, direct.name)
        for needed, group in requests.items():
            for request in group:
                result = call(f"{url}/v3/pipeline", token, {"requests": [request, CLOSE]})[1]["results"][0]
                is_denied = result.get("error", {}).get("code") == "UNAUTHORIZED"
                assert is_denied != scope.includes(needed), (scope, request, result)


@pytest.mark.slow
def test_a_revoked_token_runs_no_further_step_of_a_cursor(url, direct):
    direct.execute("INSERT INTO t (id) VALUES (1)")
    token = new_token("leaver", "write", direct.name)
    large = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 400) SELECT zeroblob(100000) FROM n"
    steps = [{"stmt": {"sql": one}} for one in (large, "DELETE FROM t")]
    with closing(send(f"{url}/v3/cursor", token, {"batch": {"steps": steps}})) as connection:
        response = connection.getresponse()
        response.readline()
        revoke("leaver")
        wait_until_revoked(url, token)
        *rows, last = response.read().splitlines()
    assert (json.loads(last)["error"]["code"], len(rows) < 400) == ("UNAUTHORIZED", True)
    assert direct.execute("SELECT id FROM t").rows == [(1,)]


class UntilFirstRow:
    """Grants writing until the table has a row, and reading afterwards."""

    def __init__(self, database):
        self._database = database

    async def check(self, token, scope, database):
        rows = (await asyncio.to_thread(self._database.execute, "SELECT 1 FROM t")).rows
        return scope is Scope.READ or not rows

    async def who(self, token):
        return "ada"


INSERT = "INSERT INTO t (v) VALUES (1)"
BATCH = {"steps": [{"stmt": {"sql": INSERT}}] * 3}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("pipeline", {"requests": [execute(INSERT)] * 3}),
        ("pipeline", {"requests": [{"type": "batch", "batch": BATCH}]}),
        ("pipeline", {"requests": [{"type": "sequence", "sql": f"{INSERT};" * 3}]}),
        ("cursor", {"batch": BATCH}),
    ],
)
def test_access_is_checked_before_each_step(gateway, direct, path, body):
    with serving(http.application(authorizer=UntilFirstRow(direct))) as base:
        assert "no longer permits" in str(call(f"{base}/db/{direct.name}/v3/{path}", "", body)[1])
    assert len(direct.execute("SELECT 1 FROM t").rows) == 1


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/db/{}/v3/pipeline", "/d1/{}/query", LIST + "/{}/query"])
def test_access_is_checked_again_after_a_slow_body(gateway, url, direct, path):
    name, body = (
        f"slow-{direct.name}",
        json.dumps({"sql": INSERT, "requests": [{"type": "sequence", "sql": INSERT}]}),
    )
    token, headers = new_token(name, "write"), {"content-length": str(len(body)), "expect": "100-continue"}
    with closing(send(gateway[0] + path.format(direct.name), token, b"", headers=headers)) as connection:
        assert connection.sock.recv(100).startswith(b"HTTP/1.1 100")  # the gateway has admitted the request
        revoke(name)
        wait_until_revoked(url, token)
        connection.send(body.encode())
        assert connection.getresponse().status in (401, 403)
    assert direct.execute("SELECT 1 FROM t").rows == []


@pytest.mark.slow
def test_signed_urls_end_with_their_token(gateway, url, direct):
    direct.execute("INSERT INTO t (v) VALUES (zeroblob(15000000))")
    rest, token, state = f"{gateway[0]}{LIST}/{direct.name}", new_token("signer", "admin", direct.name), {}
    while state.get("status") != "complete":
        body = {"output_format": "polling", "current_bookmark": state.get("at_bookmark")}
        state = call(f"{rest}/export", token, body)[1]["result"]
        assert not state["error"]
    init = {"action": "init", "etag": hashlib.md5(b"SELECT 1").hexdigest()}
    download, upload = (
        state["result"]["signed_url"],
        call(f"{rest}/import", token, init)[1]["result"]["upload_url"],
    )
    assert call(upload, "", b"SELECT 1", method="PUT")[0] == 200
    with closing(send(download, method="GET")) as connection:
        response = connection.getresponse()
        assert response.status == 200
        revoke("signer")
        wait_until_revoked(url, token)
        with pytest.raises(IncompleteRead):
            response.read()
    assert (call(download, method="GET")[0], call(upload, "", b"SELECT 1", method="PUT")[0]) == (403, 403)
