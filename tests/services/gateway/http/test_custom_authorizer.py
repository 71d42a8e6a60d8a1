"""A custom authorizer admits a request only with True or a Leave."""

import re
from unittest.mock import AsyncMock, Mock

import pytest
from starlette.testclient import TestClient
from tests.support.d1_client import served

from raylite import http
from raylite.gateway import hosted

pytestmark = pytest.mark.slow

SHOP = "/client/v4/accounts/a/d1/database/shop"
NOT_GRANTS = [False, None, 0, 1, "", "denied", (False, "expired"), http.Leave]


class Fixed:
    """Returns one decision for the given scopes, and False for the others."""

    def __init__(self, decision, scopes=tuple(http.Scope)):
        self.decision, self.scopes = decision, scopes

    async def check(self, token, scope, database):
        return self.decision if scope in self.scopes else False

    async def who(self, token):
        return ""


def test_every_route_denies_without_an_explicit_grant(tmp_path):
    authorizer = Fixed(False)

    async def case(client):
        routes = [
            ("POST", f"{base}/{action}") for base in ("", "/d1/shop") for action in ("query", "execute")
        ]
        for path, methods in client.application.openapi()["paths"].items():
            if "{key}" not in path:  # The URL of a transferred file is its own credential.
                routes += [(method.upper(), path) for method in methods]
        assert len(routes) > 15
        for decision in NOT_GRANTS:
            authorizer.decision = decision
            for method, path in routes:
                url = re.sub(r"{\w+}", "shop", path)
                response = await client.send(method, url, {"sql": "SELECT 1"}, authorization="Bearer x")
                assert response.status in (401, 403), (decision, method, url)

    served(tmp_path, case, authorizer)


def test_leave_for_one_database_grants_nothing_about_all(tmp_path):
    async def case(client):
        databases = SHOP.removesuffix("/shop")
        assert (
            await client.post(f"{SHOP}/query", {"sql": "SELECT 1"}, content_type="application/json")
        ).status == 200
        for method, url in (
            *((method, databases) for method in ("GET", "POST")),
            *(("POST", f"{SHOP}/{action}") for action in ("fork", "rename", "erase")),
            *(("GET", databases.replace("database", one)) for one in ("sizes", "deleted", "queries")),
        ):
            assert (await client.send(method, url, {"name": "new"})).status in (401, 403), url

    served(tmp_path, case, Fixed(http.Leave("shop")))


def test_true_grants_the_requested_scope_only(tmp_path):
    authorizer = Fixed(True, [http.Scope.WRITE])

    async def case(client):
        async def query(url, sql):
            return await client.post(f"{url}/query", {"sql": sql}, content_type="application/json")

        assert (await query(SHOP, "CREATE TABLE t(a)")).status == 200
        await query("/d1/shop", "INSERT INTO t VALUES (1)")
        assert (await client.send("DELETE", SHOP)).status == 401

        authorizer.scopes = [http.Scope.READ]
        await query(SHOP, "INSERT INTO t VALUES (2)")
        await query("/d1/shop", "INSERT INTO t VALUES (3)")
        assert (await query(SHOP, "SELECT a FROM t")).content["result"][0]["results"] == [{"a": 1}]

    served(tmp_path, case, authorizer)


@pytest.fixture
def no_cluster(monkeypatch):
    monkeypatch.setattr(hosted.lifecycle, "settings", lambda: Mock(simulated_region_names=("weur",)))
    monkeypatch.setattr(hosted, "Runtime", lambda settings, **_: AsyncMock(transport_for_region=Mock()))
    monkeypatch.setattr(
        hosted, "_collect_metrics", AsyncMock(return_value=[("queries", 1, {"database": "shop"})])
    )


def test_metrics_need_an_explicit_grant(no_cluster):
    authorizer = Fixed(False)
    with TestClient(http.application(authorizer=authorizer)) as client:
        for decision in (*NOT_GRANTS, http.Leave("shop")):
            authorizer.decision = decision
            assert client.get("/metrics").status_code == 401, decision
        for decision in (True, http.Leave("")):
            authorizer.decision = decision
            assert "shop" in client.get("/metrics").text
