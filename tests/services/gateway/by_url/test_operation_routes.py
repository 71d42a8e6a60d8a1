"""The gateway performs an operation only if its class declares a route."""

import pytest
from tests.support.http_server import call
from tests.support.registry import intercept

from raylite.protocol import operations as ops
from raylite.runtime.ports import registry

ROUTED = {kind for kind in ops.admin_operations() if kind.route}
UNROUTED = {*ops.Operation.__subclasses__(), *ops.admin_operations()} - ROUTED - {ops.AdminOperation}


@pytest.mark.slow
def test_operation_without_a_route_has_no_endpoint(gateway):
    assert {ops.ListUsage, registry.StartDrain, registry.StoreToken} < UNROUTED
    _, document = call(f"{gateway[0]}/openapi.json", method="GET")
    endpoints = {one["operationId"] for path in document["paths"].values() for one in path.values()}
    assert ops.SetLimits.operation_id() in endpoints
    assert not endpoints & {kind.operation_id() for kind in UNROUTED}


@pytest.mark.slow
def test_admin_token_cannot_send_an_operation_by_its_name(gateway, direct, tokens, monkeypatch):
    drains = []
    intercept(monkeypatch, registry.StartDrain, lambda perform, one: drains.append(one) or perform(one))
    account = f"{gateway[0]}/client/v4/accounts/a/d1"
    database = f"{account}/database/{direct.name}"
    assert call(f"{database}/status", tokens["admin"], method="GET")[0] == 200
    for name in ("perform", *(kind.operation_id() for kind in UNROUTED)):
        for base in (account, database):
            for method, body in (("GET", None), ("POST", {"node": "local"})):
                assert call(f"{base}/{name}", tokens["admin"], body, method=method)[0] == 404
    assert not drains
