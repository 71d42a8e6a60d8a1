"""A token for a pattern of names reaches the databases that match now, and no others."""

import hashlib
import json
from contextlib import closing
from functools import partial
from itertools import count, product

import pytest
from tests.services.gateway.by_url.access_rules import ANY_TOKEN, LIST, PUBLIC, RULES, SIGNED
from tests.services.gateway.by_url.token_checks import ACCOUNT, wait_until_refused, works
from tests.services.hrana_client import execute
from tests.support.http_server import call, local_gateway, new_token, send
from tests.support.local_cli import cli

import raylite
from raylite import migrations
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.patterns import is_glob_pattern
from raylite.router.transport.routing_table import RoutingTableWatcher

DENIED = (401, 403)
_numbers = count()


@pytest.fixture(scope="module")
def gateway():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "TOKENS_SECONDS", 0.05)
        patch.setattr(limits, "ACCESS_RECHECK_SECONDS", 0.01)
        patch.setattr(limits, "DRAIN_TRANSACTION_SECONDS", 0.05)  # a rename waits for open transactions
        with local_gateway() as made:
            yield made


class Tenants:
    """One test's names: those that start with `prefix` are inside the pattern of the `admin` token `token`."""

    def __init__(self, base):
        number = next(_numbers)
        self.base, self.prefix, self.outside = base, f"t{number}-", f"private{number}"
        self.pattern, self.inside = f"{self.prefix}*", f"{self.prefix}a"
        self.owner = f"service{number}"
        self.token = new_token(self.owner, "admin", pattern=self.pattern)
        self.id = self.create(self.inside)

    def create(self, name):
        database = raylite.connect(name, create=True)
        database.exec(f"CREATE TABLE t (v); INSERT INTO t VALUES ('{name}')")
        return database._inner._executor.database_id

    def url(self, name):
        return f"{self.base}/db/{name}"

    def rest(self, name):
        return f"{self.base}{LIST}/{name}"

    def derive(self, name, database, scope="admin", creator=None):
        where = {"pattern" if is_glob_pattern(database) else "database": self.url(database)}
        return raylite.create_token(name, scope, **where, token=creator or self.token).token

    def opens(self, name, token=None):
        """Return whether the token is admitted. Hrana, the WebSocket and the REST API must agree."""
        is_admitted = works(self.url(name), token or self.token)
        for url, body in (
            (f"{self.rest(name)}/query", {"sql": "SELECT 1"}),
            (f"{self.rest(name)}/status", None),
        ):
            status = call(url, token or self.token, body, method="POST" if body else "GET")[0]
            assert status in ((200,) if is_admitted else DENIED)
        return is_admitted

    def rename_out(self):
        raylite.rename_database(self.inside, self.outside)
        wait_until_refused(self.url(self.id), self.token)


@pytest.fixture
def tenants(gateway):
    return Tenants(gateway[0])


@pytest.mark.slow
def test_token_opens_matching_databases_by_name_and_id(tenants, transport):
    later, other = tenants.create(f"{tenants.prefix}b"), tenants.create(tenants.outside)
    assert all(map(tenants.opens, (tenants.inside, tenants.id, f"{tenants.prefix}b", later)))
    assert not any(map(tenants.opens, (tenants.outside, other, "missing", "0" * 32, "_registry")))
    raylite.connect(tenants.url(later), token=tenants.token).execute("DELETE FROM t")
    with pytest.raises(raylite.DatabaseNotFound):
        raylite.connect(tenants.url(f"{tenants.prefix}missing"), token=tenants.token)
    reader = new_token(f"{tenants.owner}-reader", "read", pattern=tenants.pattern)
    with pytest.raises(raylite.StatementError, match="read-only"):
        raylite.connect(tenants.url(tenants.inside), token=reader).execute("DELETE FROM t")


@pytest.mark.slow
def test_pattern_is_not_matched_against_an_id(tenants):
    other = tenants.create(tenants.outside)
    assert not tenants.opens(other, new_token(f"{tenants.owner}-hex", "admin", pattern=f"{other[:8]}*"))


@pytest.mark.slow
def test_every_route_refuses_what_is_outside_the_pattern(tenants):
    other, derived = tenants.create(tenants.outside), tenants.derive("app", tenants.inside)
    listings = [route for route, rule in RULES.items() if rule == "read all" and route != "GET /metrics"]
    for (route, rule), token in product(RULES.items(), (tenants.token, derived)):
        if rule in (PUBLIC, SIGNED, ANY_TOKEN) or (route in listings and token == tenants.token):
            continue
        method, path = (
            route.replace("/db/*/*", "/db/*/extended-codes").replace("/accounts/*", "/accounts/a").split()
        )
        for name in (tenants.outside, other, *([tenants.inside] if rule.endswith(" all") else [])):
            url = tenants.base + path.replace("*", name, 1).replace("*", "query")
            headers = {"x-d1-database-id": name, "mf-url": "http://d1/query"}
            assert call(url, token, {}, method=method, headers=headers)[0] in DENIED, (route, name)


@pytest.mark.slow
def test_lists_have_only_the_covered_databases(tenants, monkeypatch):
    names = [tenants.inside, f"{tenants.prefix}b"]
    ids = {tenants.id, tenants.create(names[1])}
    tenants.create(tenants.outside)
    monkeypatch.setenv("RAYLITE_TOKEN", tenants.token)
    assert raylite.list_databases(tenants.base) == names
    assert raylite.list_databases(tenants.url("private*")) == []
    assert [*raylite.usage(tenants.url("*"))] == names
    assert raylite.query_all(tenants.url("*"), "SELECT v FROM t").rows == [*zip(names, names, strict=True)]
    assert [one["name"] for one in json.loads(cli("list", "--url", tenants.base, "--json").stdout)] == names

    def get(path):
        return call(tenants.base + path, tenants.token, method="GET")[1]

    page = get(f"{LIST}?per_page=1&page=2")
    assert ([one["name"] for one in page["result"]], page["result_info"]["total_count"]) == (names[1:], 2)
    assert get(f"{LIST}?name=private")["result_info"]["total_count"] == 0
    for pattern, expected in [("", names), ("*b", names[1:]), ("private*", []), ("%26*", [])]:
        sizes = get(f"{ACCOUNT}/sizes?pattern={pattern}")["result"]
        assert ([one["name"] for one in sizes["databases"]], sizes["total"]) == (expected, len(expected))
    assert get(f"{ACCOUNT}/access")["result"] == {"scope": "admin", "database": tenants.pattern}
    query = {
        "query": "{ viewer { accounts { g: d1AnalyticsAdaptiveGroups { dimensions { databaseId } } } } }"
    }
    (account,) = call(f"{tenants.base}/client/v4/graphql", tenants.token, query)[1]["data"]["viewer"][
        "accounts"
    ]
    assert {one["dimensions"]["databaseId"].replace("-", "") for one in account["g"]} == ids


@pytest.mark.slow
def test_migrations_reach_only_the_covered_databases(tenants, tmp_path):
    tenants.create(tenants.outside)
    (tmp_path / "0001_drop.sql").write_text("DROP TABLE t;")
    migrations.apply_all(tenants.url("*"), tmp_path, token=tenants.token)
    tables = "SELECT count(*) FROM sqlite_schema WHERE name = 't'"
    assert [raylite.connect(one).execute(tables).rows for one in (tenants.inside, tenants.outside)] == [
        [(0,)],
        [(1,)],
    ]


@pytest.mark.slow
def test_commands_manage_tokens_for_a_pattern(gateway, tenants, monkeypatch):
    monkeypatch.setenv("RAYLITE_TOKEN", gateway[1]["admin"])
    where = ("--pattern", f"{tenants.prefix}[a-c]?*", "--url", tenants.base, "--json")
    cli("token", "create", "analyst", "--scope", "read", *where)
    assert [(one["name"], one["database"]) for one in json.loads(cli("token", "list", *where).stdout)] == [
        ("analyst", where[1])
    ]
    with pytest.raises(raylite.NotAllowed, match="not for the same database"):
        raylite.create_token("analyst", "admin", tenants.inside, replace=True)
    cli("token", "revoke", "analyst", *where)
    assert raylite.list_tokens(pattern=where[1]) == []


@pytest.mark.slow
def test_name_is_never_a_pattern(gateway, tenants, monkeypatch):
    monkeypatch.setenv("RAYLITE_TOKEN", root := gateway[1]["admin"])
    before = raylite.list_tokens()
    for name in tenants.pattern, tenants.url(tenants.pattern):
        for call_with in (
            partial(raylite.create_token, "wide", "read"),
            raylite.list_tokens,
            partial(raylite.revoke_token, tenants.owner),
        ):
            with pytest.raises(raylite.ParameterError, match="pattern="):
                call_with(name)
        for line in (
            *("token create wide --scope read --database", "token list --database", "cancel 1 --database"),
            *(f"token revoke {tenants.owner} --database", "execute --command 1", "insights", "mcp"),
            *("migrations apply", "migrations list"),
        ):
            assert "is not a database's name" in cli(*line.split(), name, status=2).stderr
    cli("mcp", "--url", tenants.url("*"), status=2)
    cli("mcp", "", status=2)
    for token in root, tenants.token:
        routes = f"{tenants.rest(tenants.pattern)}/tokens"
        assert call(routes, token, {"name": "wide", "scope": "read"})[0] == 404
        assert call(routes, token, method="GET")[0] == 404
        assert call(f"{routes}/{tenants.owner}", token, method="DELETE")[0] == 404
    assert raylite.list_tokens() == before


@pytest.mark.slow
def test_missing_pattern_does_not_select_all_databases(gateway, tenants):
    for given in (
        {"pattern": ""},
        {"pattern": "*"},
        {"pattern": tenants.base},
        {"pattern": "a*", "database": "a"},
    ):
        with pytest.raises(raylite.ParameterError):
            raylite.create_token("wide", "read", **given)
    route = f"{tenants.base}{ACCOUNT}/pattern/{tenants.inside}/tokens"
    assert call(route, gateway[1]["admin"], {"name": "wide", "scope": "read"})[0] == 400


# Renames, forks and undeletes


def test_rename_moves_a_database_out_of_the_pattern_and_back(tenants):
    own = new_token(f"{tenants.owner}-own", "read", tenants.inside)
    derived = tenants.derive("app", tenants.inside)
    narrower = tenants.derive("some", f"{tenants.prefix}a*")
    chain = (
        derived,
        tenants.derive("ci", tenants.id, "read", derived),
        tenants.derive("x", tenants.id, "read", narrower),
    )
    assert all(tenants.opens(tenants.id, one) for one in chain)
    tenants.rename_out()
    assert not any(
        tenants.opens(*pair) for pair in product((tenants.outside, tenants.id), (tenants.token, *chain))
    )
    assert tenants.opens(tenants.outside, own)
    assert raylite.list_databases(tenants.base, token=tenants.token) == []
    with pytest.raises(raylite.Unauthorized):
        tenants.derive("late", tenants.id, creator=derived)
    raylite.rename_database(tenants.outside, f"{tenants.prefix}z")
    raylite.connect(tenants.url(f"{tenants.prefix}z"), token=tenants.token)  # the gateway learns the new name
    assert [tenants.opens(tenants.id, one) for one in chain] == [True, True, False]
    tenants.create(tenants.inside)
    assert [tenants.opens(tenants.inside, one) for one in (tenants.token, own, *chain)] == [True] + 4 * [
        False
    ]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "pattern", "derived"])
def test_admin_token_can_neither_take_a_name_nor_erase(tenants, kind):
    token = {
        "own": new_token(f"{tenants.owner}-own", "admin", tenants.inside),
        "pattern": tenants.token,
        "derived": tenants.derive("app", tenants.inside),
    }[kind]
    database, before = raylite.connect(tenants.url(tenants.inside), token=token), raylite.list_databases()
    targets = [
        *product(map(tenants.url, (tenants.inside, tenants.id)), (tenants.outside, f"{tenants.prefix}new"))
    ]
    for url, name in targets:
        for attempt in (
            lambda: raylite.rename_database(url, name, token=token),  # noqa: B023
            lambda: raylite.delete_database(url, erase=True, token=token),  # noqa: B023
            lambda: raylite.create_database(tenants.url(name), token=token),  # noqa: B023
            lambda: database.fork(name),  # noqa: B023
        ):
            with pytest.raises(raylite.Unauthorized):
                attempt()
    assert raylite.list_databases() == before
    raylite.delete_database(tenants.url(tenants.inside), token=token)
    for url, name in targets:
        with pytest.raises(raylite.Unauthorized):
            raylite.undelete_database(url, name, token=token)
        with pytest.raises(raylite.Unauthorized):
            raylite.delete_database(url, erase=True, token=token)
    assert call(f"{tenants.base}{ACCOUNT}/deleted", token, method="GET")[0] == 403
    assert raylite.undelete_database(tenants.inside).name == tenants.inside


@pytest.mark.slow
def test_fork_is_covered_by_its_own_name(tenants):
    derived = tenants.derive("app", tenants.inside)
    forks = [
        raylite.connect(tenants.inside).fork(name) for name in (tenants.outside, f"{tenants.prefix}copy")
    ]
    ids = [one._inner._executor.database_id for one in forks]
    assert [tenants.opens(one) for one in ids] == [False, True]
    assert not any(tenants.opens(one, derived) for one in ids)


@pytest.mark.slow
def test_undelete_follows_the_last_name(tenants):
    derived = tenants.derive("app", tenants.inside)
    raylite.delete_database(tenants.inside)
    second = raylite.undelete_database(tenants.url(tenants.inside), token=tenants.token).database_id
    assert all(tenants.opens(*pair) for pair in product((tenants.id, second), (tenants.token, derived)))
    raylite.delete_database(tenants.inside)
    third = raylite.undelete_database(tenants.inside, tenants.outside).database_id
    names = (tenants.id, second, third, tenants.outside)
    wait_until_refused(tenants.url(second), derived)
    assert not any(tenants.opens(*pair) for pair in product(names, (tenants.token, derived)))
    raylite.delete_database(tenants.outside)
    for name, token in product((*names, tenants.inside), (tenants.token, derived)):
        with pytest.raises((raylite.Unauthorized, raylite.DatabaseNotFound)):
            raylite.undelete_database(tenants.url(name), token=token)
    assert not {tenants.inside, tenants.outside} & {*raylite.list_databases()}


@pytest.mark.slow
def test_undelete_of_a_namesake_gives_a_derived_token_nothing(tenants):
    raylite.delete_database(tenants.inside)
    tenants.create(tenants.inside)
    derived = tenants.derive("app", tenants.inside)
    raylite.rename_database(tenants.inside, tenants.outside)
    with pytest.raises(raylite.Unauthorized):
        raylite.undelete_database(tenants.url(tenants.inside), token=derived)
    raylite.undelete_database(tenants.url(tenants.inside), token=tenants.token)
    assert [tenants.opens(tenants.inside, one) for one in (tenants.token, derived)] == [True, False]


# Derived tokens


@pytest.mark.slow
def test_derived_token_is_no_wider_than_its_creator(tenants):
    other = tenants.create(tenants.outside)
    for wider in (
        tenants.prefix[:-1] + "*",
        f"*{tenants.pattern}",
        "?" + tenants.pattern[1:],
        tenants.outside,
        other,
    ):
        with pytest.raises(raylite.Unauthorized):
            tenants.derive("wider", wider)
    with pytest.raises(raylite.Unauthorized):
        raylite.create_token("wider", "read", tenants.base, token=tenants.token)
    for creator in (
        tenants.derive("app", tenants.inside),
        new_token(f"{tenants.owner}-own", "admin", tenants.inside),
        tenants.derive("writer", tenants.pattern, "write"),
    ):
        with pytest.raises(raylite.Unauthorized):
            tenants.derive("wider", f"{tenants.inside}*", "read", creator)
    names = [
        one.name for one in raylite.list_tokens(pattern=tenants.url(tenants.pattern), token=tenants.token)
    ]
    assert names == [tenants.owner, f"{tenants.owner}/app", f"{tenants.owner}/writer"]


@pytest.mark.slow
def test_derived_tokens_end_with_their_creator(tenants):
    narrower = tenants.derive("some", f"{tenants.prefix}a*")
    derived = [
        tenants.derive("app", tenants.inside),
        narrower,
        tenants.derive("x", tenants.inside, "read", narrower),
    ]
    for name, token in ((tenants.owner, narrower), ("admin", tenants.token)):
        with pytest.raises((raylite.Unauthorized, raylite.NotAllowed)):
            raylite.revoke_token(name, pattern=tenants.url(f"{tenants.prefix}a*"), token=token)
    with pytest.raises(raylite.NotAllowed):  # it is not a token of that database, although one of its own is
        raylite.revoke_token(tenants.owner, tenants.inside)
    raylite.revoke_token(tenants.owner, pattern=tenants.url(tenants.pattern), token=tenants.token)
    assert not any(tenants.opens(tenants.inside, one) for one in derived)


# What was open or cached before a rename


@pytest.mark.slow
@pytest.mark.parametrize("has_namesake", [False, True])
def test_stale_cache_does_not_reach_a_renamed_database(tenants, monkeypatch, has_namesake):
    remembered, known_database = {}, RoutingTableWatcher.known_database

    def never_forget(self, name, *age):
        remembered[self, name] = remembered.get((self, name)) or known_database(self, name, *age)
        return remembered[self, name]

    monkeypatch.setattr(RoutingTableWatcher, "known_database", never_forget)
    assert tenants.opens(tenants.id)
    raylite.rename_database(tenants.inside, tenants.outside)
    if has_namesake:
        tenants.create(tenants.inside)
    assert works(tenants.url(tenants.id), tenants.token)  # the cache is stale indeed
    rest = tenants.rest(tenants.id)
    monkeypatch.setattr(limits, "CONFIRM_SECONDS", 0.3)  # how long a query looks for its database
    assert call(f"{rest}/query", tenants.token, {"sql": "DELETE FROM t"})[0] == 404
    assert call(f"{rest}/export", tenants.token, {"output_format": "polling"})[0] == 403
    assert call(rest, tenants.token, method="DELETE")[0] == 403
    with pytest.raises(raylite.DatabaseNotFound):
        raylite.connect(tenants.url(tenants.id), token=tenants.token).execute("DELETE FROM t")
    monkeypatch.undo()
    for name in [tenants.outside] + has_namesake * [tenants.inside]:
        assert raylite.connect(name).execute("SELECT v FROM t").rows == [(tenants.inside,)]


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/db/{}/v3/pipeline", "/d1/{}/query", LIST + "/{}/query"])
def test_query_that_was_admitted_before_the_rename_does_not_run(tenants, monkeypatch, path):
    monkeypatch.setattr(limits, "ACCESS_RECHECK_SECONDS", 1000)
    body = json.dumps({"sql": "DELETE FROM t", "requests": [execute("DELETE FROM t")]})
    headers = {"content-length": str(len(body)), "expect": "100-continue"}
    with closing(
        send(tenants.base + path.format(tenants.id), tenants.token, b"", headers=headers)
    ) as connection:
        assert connection.sock.recv(100).startswith(b"HTTP/1.1 100")
        tenants.rename_out()
        connection.send(body.encode())
        connection.getresponse().read()
    assert raylite.connect(tenants.outside).execute("SELECT v FROM t").rows == [(tenants.inside,)]


@pytest.mark.slow
def test_request_is_not_admitted_for_a_later_database(tenants):
    """It would have no id, and so would not notice that database's rename."""
    headers = {"content-length": "2", "expect": "100-continue"}
    url = f"{tenants.rest(f'{tenants.prefix}later')}/export"
    with closing(send(url, tenants.token, b"", headers=headers)) as connection:
        assert connection.sock.recv(100).startswith(b"HTTP/1.1 404")


@pytest.mark.slow
@pytest.mark.parametrize("by_id", [False, True])
def test_open_handle_transaction_and_live_query_end(tenants, transport, by_id):
    database = raylite.connect(tenants.url(tenants.id if by_id else tenants.inside), token=tenants.token)
    with closing(database.prepare("SELECT v FROM t").watch()) as live:
        assert next(live).rows == [(tenants.inside,)]
        with pytest.raises(Error), database.transaction() as transaction:  # noqa: PT012
            transaction.execute("INSERT INTO t VALUES ('before')")
            tenants.rename_out()
            raylite.connect(tenants.outside).execute("INSERT INTO t VALUES ('secret')")
            transaction.execute("DELETE FROM t")
        for attempt in (lambda: next(live), lambda: database.execute("SELECT v FROM t"), database.info):
            with pytest.raises((raylite.Unauthorized, raylite.DatabaseNotFound)):
                attempt()
    assert raylite.connect(tenants.outside).execute("SELECT v FROM t").rows == [
        (tenants.inside,),
        ("secret",),
    ]


@pytest.mark.slow
def test_open_streams_end(tenants):
    pipeline = f"{tenants.url(tenants.id)}/v3/pipeline"
    baton = call(pipeline, tenants.token, {"requests": [execute("SELECT v FROM t")]})[1]["baton"]
    watch = f"{tenants.rest(tenants.inside)}/watch"
    with closing(send(watch, tenants.token, {"sql": "SELECT v FROM t"})) as connection:
        events = connection.getresponse()
        assert events.status == 200
        tenants.rename_out()
        raylite.connect(tenants.outside).execute("INSERT INTO t VALUES ('secret')")
        text = events.read().decode()
    assert (tenants.inside in text, "event: error" in text, "secret" in text) == (True, True, False)
    for name in (tenants.id, tenants.outside):
        body = {"baton": baton, "requests": [execute("SELECT v FROM t")]}
        assert call(f"{tenants.url(name)}/v3/pipeline", tenants.token, body)[0] == 401


@pytest.mark.slow
@pytest.mark.parametrize("is_derived", [False, True])
def test_signed_urls_end(tenants, is_derived):
    token = tenants.derive("app", tenants.inside) if is_derived else tenants.token
    rest, state = tenants.rest(tenants.inside), {}
    while state.get("status") != "complete":
        body = {"output_format": "polling", "current_bookmark": state.get("at_bookmark")}
        state = call(f"{rest}/export", token, body)[1]["result"]
        assert not state["error"]
    init = {"action": "init", "etag": hashlib.md5(b"SELECT 1").hexdigest()}
    download, upload = (
        state["result"]["signed_url"],
        call(f"{rest}/import", token, init)[1]["result"]["upload_url"],
    )

    def statuses():
        return call(download, method="GET")[0], call(upload, "", b"SELECT 1", method="PUT")[0]

    assert statuses() == (200, 200)
    tenants.rename_out()
    tenants.create(tenants.inside)  # a namesake does not keep them alive
    assert statuses() == (403, 403)


def test_list_of_tokens_has_no_name_outside_the_pattern(tenants):
    def listed():
        found = raylite.list_tokens(pattern=tenants.url(tenants.pattern), token=tenants.token)
        return [one.database for one in found]

    tenants.derive("reports", tenants.inside)
    assert listed() == [tenants.pattern, tenants.inside]
    tenants.rename_out()
    assert listed() == [tenants.pattern, tenants.id]


@pytest.mark.parametrize("made_by", ["fork", "undelete"])
def test_origin_has_no_name_that_the_token_cannot_list(tenants, made_by):
    copy, sibling = f"{tenants.prefix}copy", f"{tenants.prefix}sibling"
    tenants.create(tenants.outside)
    if made_by == "fork":
        raylite.connect(tenants.outside).fork(copy)
    else:
        raylite.delete_database(tenants.outside)
        raylite.undelete_database(tenants.outside, new_name=copy)
    raylite.connect(tenants.inside).fork(sibling)

    def parent(name, token):
        return raylite.connect(tenants.url(name), token=token).info().fork.parent

    assert parent(copy, new_token(f"{tenants.owner}-all", "read")) == tenants.outside
    assert parent(sibling, tenants.token) == tenants.inside
    assert parent(sibling, tenants.derive("derived", sibling)) == ""
    assert parent(copy, new_token(f"{tenants.owner}-own", "read", copy)) == ""
    for method, url, body in (
        ("GET", f"{tenants.rest(copy)}/status", None),
        ("GET", f"{tenants.base}{LIST}?details=true", None),
        ("PATCH", f"{tenants.rest(copy)}?details=true", {}),
        ("POST", f"{tenants.rest(copy)}/undelete?details=true", {}),
    ):
        response = str(call(url, tenants.token, body, method=method))
        assert ("parent" in response, tenants.outside in response) == (True, False), url
