"""Tokens that are created, listed and revoked by URL."""

import asyncio
import time
from unittest.mock import Mock, patch

import pytest
from tests.services.gateway.by_url.token_checks import ACCOUNT, wait_until_refused, works
from tests.support.http_server import call, serving_gateway
from tests.support.local_cli import cli

import raylite
from raylite.cli.main import main
from raylite.client.catalogue import choose_admin
from raylite.gateway.databases import GatewayDatabaseManager
from raylite.gateway.http.tokens import TokenAuthorizer
from raylite.protocol import limits
from raylite.protocol import operations as ops
from raylite.protocol.tokens import Grant, Token, format_token, secret_digest
from raylite.router.background import background
from raylite.router.query.router import Router


def names(url, token):
    return [one.name for one in raylite.list_tokens(url, token=token)]


@pytest.fixture
def root(tokens):
    return tokens["admin"]


@pytest.fixture
def tenant(url, direct, root):
    """An `admin` token for one database, with that database's name."""
    return raylite.create_token(direct.name, "admin", url, token=root)


@pytest.mark.slow
def test_revocation_is_immediate_at_its_gateway_and_reaches_the_others(url, direct, root, tenant):
    with serving_gateway() as other:
        assert works(f"{other}/db/{direct.name}", tenant.token)
        raylite.revoke_token(tenant.name, url, token=root)
        assert not works(url, tenant.token)
        wait_until_refused(f"{other}/db/{direct.name}", tenant.token)


@pytest.mark.slow
def test_replace_ends_the_old_token_and_spares_other_databases(url, root, tenant):
    derived = raylite.create_token("ci", "read", url, token=tenant.token)
    with pytest.raises(raylite.NotAllowed, match="second token"):
        raylite.create_token(tenant.name, "write", url, token=root)
    assert works(url, derived.token)
    new = raylite.create_token(tenant.name, "write", url, replace=True, token=root)
    assert [works(url, one.token) for one in (tenant, derived, new)] == [False, False, True]
    with pytest.raises(raylite.NotAllowed, match="not for the same database"):
        raylite.create_token("admin", "write", url, replace=True, token=root)
    assert works(url, root)
    assert new.token not in repr(new)


def test_token_rotates_itself_and_its_tenants_tokens_stay(gateway, url, direct, root):
    old = raylite.create_token("service", "admin", gateway[0], token=root)
    tenant = raylite.create_token(direct.name, "write", url, token=old.token)
    new = raylite.create_token("service", "admin", gateway[0], replace=True, token=old.token)
    assert [works(url, one.token) for one in (old, new, tenant)] == [False, True, True]


def test_tenant_manages_only_its_own_tokens(gateway, url, root, tenant):
    other = f"{gateway[0]}/db/{raylite.create_database(f'{tenant.name}-other').name}"
    for target in (gateway[0], other):
        with pytest.raises(raylite.Unauthorized):
            raylite.create_token("wider", "read", target, token=tenant.token)
    with pytest.raises(raylite.NotAllowed, match="unknown token"):
        raylite.revoke_token("admin", url, token=tenant.token)
    derived = raylite.create_token("admin", "write", url, replace=True, token=tenant.token)
    assert names(url, tenant.token) == [tenant.name, f"{tenant.name}/admin"]
    assert (works(url, root), works(url, derived.token), works(other, derived.token)) == (True, True, False)
    access = background.run(choose_admin(gateway[0], derived.token)[0].send(ops.GetAccess()))
    assert access == Grant("write", tenant.database)
    raylite.revoke_token(derived.name, url, token=tenant.token)
    assert names(url, tenant.token) == [tenant.name]


@pytest.mark.slow
def test_derived_tokens_are_few_and_end_with_their_creator(url, root, tenant, monkeypatch):
    monkeypatch.setattr(limits, "DERIVED_TOKENS", 2)
    child = raylite.create_token("a", "admin", url, token=tenant.token)
    grandchild = raylite.create_token("b", "admin", url, token=child.token)
    with pytest.raises(raylite.NotAllowed, match="more than 2"):
        raylite.create_token("c", "read", url, token=grandchild.token)
    similar = [raylite.create_token(tenant.name + end, "read", url, token=root).name for end in ".0"]
    raylite.revoke_token(tenant.name, url, token=root)
    assert (names(url, root), works(url, grandchild.token)) == (similar, False)


@pytest.mark.slow
def test_derived_token_shares_its_creators_rate(url, direct, tenant):
    derived = raylite.create_token("second", "read", url, token=tenant.token)
    with serving_gateway(rate=0.001) as base:
        statuses = [call(f"{base}{ACCOUNT}/access", one.token, method="GET")[0] for one in (tenant, derived)]
    assert statuses == [200, 429]


@pytest.mark.parametrize("for_all", [False, True])
def test_token_does_not_outlive_its_creator(gateway, url, direct, root, for_all):
    target = gateway[0] if for_all else url
    creator = raylite.create_token(direct.name, "admin", target, days=2, token=root)
    for days in (0, 3):
        with pytest.raises(raylite.Unauthorized, match=r"less than 1\.99"):
            raylite.create_token(direct.name, "read", target, days=days, replace=True, token=creator.token)
    assert raylite.create_token(f"{direct.name}-1", "read", url, days=1, token=creator.token).expires


@pytest.mark.slow
def test_deleted_databases_token_neither_blocks_its_name_nor_opens_the_successor(url, direct, root, tenant):
    derived = raylite.create_token("ci", "write", url, token=tenant.token)
    assert works(url, tenant.token)
    raylite.delete_database(url, token=root)
    wait_until_refused(url, tenant.token)  # the gateway keeps the route until the routing actor withdraws it
    raylite.create_database(url, token=root)
    assert (works(url, tenant.token), works(url, derived.token), names(url, root)) == (False, False, [])
    new = raylite.create_token(tenant.name, "write", url, token=root)
    assert [works(url, one.token) for one in (tenant, derived, new)] == [False, False, True]
    assert derived.name not in [one.name for one in raylite.list_tokens()]


@pytest.mark.slow
def test_tokens_return_with_an_undeleted_database_and_do_not_open_its_fork(url, direct, root, tenant):
    for _ in range(2):
        raylite.delete_database(url, token=root)
        raylite.undelete_database(url, token=root)
    assert [one.database for one in raylite.list_tokens(url, token=tenant.token)] == [direct.name]
    assert works(url, raylite.create_token("ci", "read", url, token=tenant.token).token)
    with pytest.raises(raylite.NotAllowed, match="second token"):
        raylite.create_token(tenant.name, "read")
    raylite.connect(direct.name).fork(f"{direct.name}-fork")
    assert not works(f"{url}-fork", tenant.token)
    raylite.revoke_token(tenant.name, url, token=root)
    assert names(url, root) == []


@pytest.mark.slow
def test_bad_input_creates_nothing(gateway, url, root):
    before = raylite.list_tokens()
    good = {"name": "x", "scope": "read"}
    for bad in (
        *({"name": one} for one in ("", "a/b", "x" * 65, 7, None, "\ud800")),
        *({"scope": one} for one in ("root", "", None)),
        *({"days": one} for one in (-1, 1e300, float("nan"), "7", True)),
    ):
        assert call(f"{gateway[0]}{ACCOUNT}/tokens", root, good | bad)[0] == 400
        with pytest.raises(raylite.ParameterError):
            raylite.create_token(**good | bad, database=url, token=root)
    assert call(f"{gateway[0]}{ACCOUNT}/tokens", root, good | {"database": "shop"})[0] == 400
    for name in ("missing", "", " ", "..", "../", "a/../..", "%2e%2e/", "*"):
        with pytest.raises(raylite.Invalid):
            raylite.create_token(**good, database=f"{gateway[0]}/db/{name}", token=root)
    with pytest.raises(raylite.DatabaseNotFound):
        raylite.create_token(**good, database="")
    with pytest.raises(raylite.ParameterError):
        raylite.revoke_token("../database/shop", gateway[0], token=root)
    assert raylite.list_tokens() == before


@pytest.mark.slow
def test_custom_authorizer_creates_no_token(direct):
    class OneDatabase:
        async def check(self, token, scope, database):
            return database == direct.name

        async def who(self, token):
            return "ada"

    with serving_gateway(authorizer=OneDatabase()) as base:
        with pytest.raises(raylite.NotAllowed, match="custom authorizer"):
            raylite.create_token("ada", "read", f"{base}/db/{direct.name}")
        access = background.run(choose_admin(base)[0].send(ops.GetAccess(database=direct.name)))
        assert access == Grant("admin", direct.name)


def test_verified_token_expires_although_no_refresh_succeeds(monkeypatch):
    token_id, secret = "a" * 16, "b" * 64
    authorizer = TokenAuthorizer(None, None)
    token = authorizer._tokens[token_id] = Token(token_id, "a", secret_digest(secret), "read", "", 0, 2000)
    for now_us, expected in ((1000, token), (1999, token), (2000, None)):
        monkeypatch.setattr(
            "raylite.gateway.http.tokens.time", Mock(time_ns=Mock(return_value=1000 * now_us))
        )
        assert authorizer.find_valid_token(format_token(token_id, secret)) is expected
        assert authorizer.find_valid_token(format_token(token_id, "c" * 64)) is None


def test_derived_token_revokes_only_itself_and_its_descendants(url, root, tenant):
    child, sibling = (raylite.create_token(name, "admin", url, token=tenant.token) for name in ("a", "ab"))
    grandchild = raylite.create_token("b", "read", url, token=child.token)
    for other in (tenant, sibling):
        with pytest.raises(raylite.Unauthorized, match="only itself"):
            raylite.revoke_token(other.name, url, token=child.token)
    for own in (grandchild, child):
        raylite.revoke_token(own.name, url, token=child.token)
    assert names(url, root) == [tenant.name, sibling.name]


def test_expired_derived_tokens_make_room(url, root, tenant, monkeypatch):
    monkeypatch.setattr(limits, "DERIVED_TOKENS", 2)
    for name, days in (("a", 0), ("b", 1e-10), ("c", 1e-10), ("d", 1)):
        raylite.create_token(name, "read", url, days=days, token=tenant.token)
    assert names(url, root) == [tenant.name, f"{tenant.name}/a", f"{tenant.name}/d"]


@pytest.mark.usefixtures("transport")
def test_token_from_before_an_undelete_uses_the_route_cache(url, root, tenant):
    raylite.delete_database(url, token=root)
    raylite.undelete_database(url, token=root)
    database = raylite.connect(url, token=tenant.token)
    # The routing actor's updates for the deletion and the wake can arrive late, and each invalidates the cached route.
    deadline, real = time.monotonic() + 20, GatewayDatabaseManager.lookup
    while True:
        database.execute("SELECT 1")
        with patch.object(GatewayDatabaseManager, "lookup", autospec=True, side_effect=real) as lookup:
            assert works(url, tenant.token)
        if not lookup.called:
            break
        assert time.monotonic() < deadline, "every request looks the database up"
    raylite.delete_database(url, token=root)
    raylite.connect(url, token=root, create=True)
    with pytest.raises((raylite.Unauthorized, raylite.DatabaseNotFound)):
        raylite.connect(url, token=tenant.token).execute("SELECT 1")


@pytest.mark.slow
@pytest.mark.parametrize("is_script", [True, False], ids=["script", "batch"])
@pytest.mark.usefixtures("transport")
def test_revocation_stops_a_running_query(url, direct, root, tenant, is_script):
    endless = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) INSERT INTO t (v) SELECT max(i) FROM n"
    statements = ["INSERT INTO t (v) VALUES (1)", endless]
    database = raylite.connect(url, token=tenant.token)
    forward = Router.forward_query

    async def revoke_and_forward(router, query):
        await asyncio.to_thread(raylite.revoke_token, tenant.name, url, token=root)
        return await forward(router, query)

    with (
        patch.object(Router, "forward_query", revoke_and_forward),
        pytest.raises(raylite.Error, match="cancelled") as raised,
    ):
        database.exec(";".join(statements)) if is_script else database.batch(statements)
    assert raised.value.may_have_applied == is_script == len(direct.execute("SELECT v FROM t").rows)


def test_empty_database_option_is_an_error_in_every_command():
    def commands(group, *path):
        for name, command in getattr(group, "commands", {}).items():
            if any("--database" in one.opts for one in command.params):
                yield *path, name
            yield from commands(command, *path, name)

    found = [*commands(main)]
    assert ("token", "create") in found
    for path in found:
        assert "the name is empty" in cli(*path, "--database", "", status=2).stderr
