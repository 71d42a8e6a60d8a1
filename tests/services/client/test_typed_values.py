"""Times and regions that users type are understood or refused, never misread."""

import asyncio
import json
from datetime import UTC, datetime, timedelta, timezone
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest
from starlette.testclient import TestClient
from tests.support.d1_client import served
from tests.support.local_cli import cli, refusal

import raylite
from raylite import http
from raylite.actors.cluster.backend import RayConnection
from raylite.client import catalogue, lifecycle, moments, regions
from raylite.client.process import process
from raylite.gateway import gateway
from raylite.protocol.errors import DatabaseNotFound, InvalidName, ParameterError
from raylite.protocol.operations import CreateDatabase
from raylite.router.background import background


@pytest.fixture(scope="module")
def shop():
    with raylite.local():
        database = raylite.connect("shop", create=True)
        database.exec("CREATE TABLE t(a); INSERT INTO t VALUES (1)")
        yield database


def soon():
    return datetime.now(UTC).replace(tzinfo=None) + timedelta(minutes=10)


def test_every_call_refuses_a_naive_datetime_outside_utc(shop, monkeypatch):
    monkeypatch.setattr(moments, "localtime", lambda _: SimpleNamespace(tm_gmtoff=-8 * 3600))
    newest = shop.span().newest
    for operation in (
        shop.at,
        shop.restore,
        shop.commits,
        shop.diff,
        shop.usage,
        lambda moment: shop.commits(until=moment),
        lambda moment: shop.undo(newest, moment),
        lambda moment: shop.fork("copy", moment),
        lambda moment: raylite.usage(since=moment),
    ):
        with pytest.raises(ParameterError, match="has no time zone"):
            operation(datetime.now(UTC).replace(tzinfo=None))
    assert shop.span().newest == newest


def test_future_times_are_refused(shop):
    for moment in (soon().replace(tzinfo=UTC), str(soon()), "2162-01-01T00:00:00Z", "202612250348"):
        for operation in (shop.at, shop.restore, lambda moment: shop.fork("copy", moment)):
            with pytest.raises(ParameterError, match=r"in the future.*without a zone is read as UTC"):
                operation(moment)
    with pytest.raises(DatabaseNotFound):
        raylite.connect("copy")


@pytest.mark.parametrize(
    "command",
    [
        "time-travel info shop --timestamp",
        "time-travel restore shop --timestamp",
        "fork shop copy --timestamp",
        "execute shop --command VALUES(1) --at",
    ],
)
def test_commands_refuse_future_times(shop, command):
    assert "in the future" in refusal(*command.split(), soon())


@pytest.mark.slow
def test_http_refuses_future_times(tmp_path):
    async def case(client):
        for method, action in (("GET", "bookmark"), ("POST", "restore")):
            url = f"/client/v4/accounts/a/d1/database/shop/time_travel/{action}"
            response = await client.send(method, f"{url}?timestamp={soon().isoformat()}")
            assert response.status == 400
            assert "in the future" in response.content["errors"][0]["message"]

    served(tmp_path, case)


def test_time_from_a_slightly_fast_clock_is_accepted_and_shown_in_utc(shop):
    now = datetime.now(UTC) + timedelta(seconds=2)
    tokyo = now.astimezone(timezone(timedelta(hours=9)))
    result = cli("execute", "shop", "--command", "SELECT a FROM t", "--at", tokyo, "--json")
    assert json.loads(result.stdout)[0]["results"] == [{"a": 1}]
    assert f"{now:%FT%T}" in result.stderr


@pytest.mark.parametrize("replication", ["wuer", "WEUR", "AUTO", "none", "weur,apax"])
def test_mistyped_replica_region_creates_nothing(shop, replication):
    assert repr(replication.split(",")[-1]) in refusal("create", "typo", "--replication", replication)
    with pytest.raises(DatabaseNotFound):
        raylite.connect("typo")


def test_replica_region_without_nodes_gives_a_warning(shop):
    result = cli("create", "partly", "--replication", f"{shop.region},oc", "--json")
    assert json.loads(result.stdout)[0]["replicas"] == [shop.region]
    assert "no replica in 'oc'" in result.stderr


@pytest.mark.slow
def test_database_stored_with_a_mistyped_region_still_works(shop):
    background.run(process.peers.registry.perform(CreateDatabase("earlier", "", "wuer")))
    raylite.connect("earlier").exec("CREATE TABLE t(a); INSERT INTO t VALUES (1)")
    catalogue.delete_database("earlier")
    catalogue.undelete_database("earlier")
    assert raylite.connect("earlier").prepare("SELECT a FROM t").raw() == [[1]]


def test_http_servers_refuse_a_mistyped_region(shop, monkeypatch):
    monkeypatch.setattr(gateway, "_own_node_or_all_live_nodes", None)  # A regression must not start Ray.
    monkeypatch.setattr("raylite.gateway.hosted.hosted", None)
    assert "'wuer'" in refusal("serve", "--region", "wuer")
    with pytest.raises(InvalidName, match="wuer"), TestClient(http.application(region="wuer")):
        pass


def test_unknown_region_of_a_real_cluster_gives_a_warning(shop, monkeypatch):
    settings = msgspec.structs.replace(lifecycle.settings(), simulated_region_names=())
    monkeypatch.setattr(RayConnection, "node_regions", AsyncMock(return_value=["rack-1"]))
    asyncio.run(regions.check_region_is_known(settings, "rack-1"))
    with pytest.warns(RuntimeWarning, match="'rakc-1'.*rack-1"):
        asyncio.run(regions.check_region_is_known(settings, "rakc-1"))


def test_connect_reports_a_mistyped_region(shop, monkeypatch):
    with pytest.raises(InvalidName, match="wuer"):
        raylite.connect("shop", region="wuer")
    settings = msgspec.structs.replace(lifecycle.settings(), simulated_region_names=())
    monkeypatch.setattr(process, "settings", settings)
    monkeypatch.setattr(RayConnection, "node_regions", AsyncMock(return_value=["weur"]))
    with pytest.warns(RuntimeWarning, match="wuer"):
        raylite.connect("shop", region="wuer")
