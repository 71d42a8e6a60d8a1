"""`serve --every-node` and `serve --stop` against a real catalogue, and the notice of a gateway that stops."""

import asyncio
import gc
import sys

import aiohttp
import pytest
from msgspec.structs import replace
from tests.support.catalogue_database import CatalogueDatabase
from tests.support.http_server import unassigned_port

import raylite
from raylite.actors.cluster import gateways, nodes, scheduling
from raylite.actors.registry.catalogue.gateways import GatewayStore
from raylite.client import lifecycle
from raylite.client.process import process
from raylite.gateway import gateway
from raylite.gateway.http.tokens import TokenAuthorizer
from raylite.protocol import limits
from raylite.protocol.errors import Error, NotAllowed, Unreachable
from raylite.protocol.gateways import GatewayOptions, gateway_name
from raylite.protocol.system import Node
from raylite.router.background import background
from raylite.runtime.ports.registry import GetKeptGateways

NODES = [Node("a", "enam", address="192.0.2.1"), Node("b", "weur", address="192.0.2.2")]
OPTIONS = GatewayOptions("0.0.0.0", 80, "")
INSECURE = GatewayOptions("127.0.0.1", 80, "", allows_unauthenticated=True)


@pytest.fixture
def running(monkeypatch):
    """The options of fake gateways by name. One with a certificate cannot listen."""
    found = {}

    async def start(node, options, _):
        name = gateway_name(node, options.port)
        if found.get(name, options) != options:
            raise NotAllowed("a second gateway", "")
        if options.certificate_path:
            raise Unreachable(name, "cannot listen")
        found[name] = options
        return options.url

    async def stop(name, _=0):
        del found[name]

    monkeypatch.setattr(gateways, "start_gateway", start)
    monkeypatch.setattr(gateways, "drain_and_kill_gateway", stop)
    monkeypatch.setattr(gateways, "list_gateway_names", lambda: asyncio.sleep(0, [*found]))
    monkeypatch.setattr(scheduling, "storage_nodes", lambda: NODES)
    monkeypatch.setattr(nodes, "live_nodes", lambda: [*NODES, Node("app", "enam")])
    monkeypatch.setattr(nodes, "own_node_id", lambda: "a")
    with raylite.local():
        yield found


def serve(options, every_node=True):
    return background.run(gateway.ensure_gateways_running(options, every_node=every_node))


def kept():
    return background.run(process.peers.registry.perform(GetKeptGateways(80)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("node", "every_node", "left"), [("a", False, 1), ("app", True, 0), ("app", False, 2)]
)
def test_stopping_a_kept_gateway_withdraws_the_record(running, monkeypatch, node, every_node, left):
    assert serve(OPTIONS) == ["http://192.0.2.1:80", "http://192.0.2.2:80"]
    assert kept() == OPTIONS
    monkeypatch.setattr(nodes, "own_node_id", lambda: node)
    background.run(gateway.stop_gateways(80, every_node=every_node))
    assert (len(running), kept()) == (left, OPTIONS if left == 2 else None)


@pytest.mark.slow
@pytest.mark.parametrize(("options", "every_node"), [(OPTIONS, False), (INSECURE, True)])
def test_single_and_insecure_gateways_leave_no_record(running, options, every_node):
    serve(options, every_node)
    assert running
    assert kept() is None


def test_only_options_that_work_replace_the_record(running):
    broken, limited = replace(OPTIONS, certificate_path="x"), replace(OPTIONS, max_requests_per_second=5.0)
    for before, options in (None, OPTIONS), (OPTIONS, limited):
        with pytest.raises(Unreachable, match="cannot listen"):
            serve(broken)
        assert kept() == before
        serve(options)
    with pytest.raises(NotAllowed):
        serve(INSECURE)
    assert (kept(), [one.max_requests_per_second for one in running.values()]) == (limited, [5, 5])


def test_gateways_stop_without_the_registry(running, monkeypatch):
    async def fail(_):
        raise Unreachable("the registry", "it is away")

    serve(OPTIONS)
    monkeypatch.setattr(gateway, "_kept_gateways", fail)
    with pytest.raises(Error, match="may start again"):
        background.run(gateway.stop_gateways(80, every_node=True))
    assert not running


def test_recovered_system_opens_no_port(tmp_path):
    database = CatalogueDatabase(tmp_path / "catalogue")

    async def case():
        store = GatewayStore(database.catalogue.run_statement)
        await database.catalogue.migrate()
        await store.put(replace(OPTIONS, max_requests_per_second=float("inf")))
        assert await store.options_by_port() == {80: OPTIONS}
        await database.catalogue.record_system_rebuild("new")
        assert await store.options_by_port() == {}

    asyncio.run(case())
    database.engine.close()


def test_gateway_on_a_draining_node_sends_clients_away_while_it_still_serves(running, monkeypatch):
    monkeypatch.setattr(gc, "freeze", lambda: None)
    monkeypatch.setattr(sys, "setswitchinterval", lambda _: None)
    monkeypatch.setattr(gateway.log, "start_logging", lambda *_: None)
    monkeypatch.setattr(gateway, "STOP_NOTICE_SECONDS", 60)
    region = raylite.connect("shop", create=True).info().region
    options, settings = replace(INSECURE, port=unassigned_port(), region=region), lifecycle.settings()

    async def case():
        actor = gateway.Gateway("gateway", options, settings)
        async with aiohttp.ClientSession(await actor.up(options)) as client:

            async def observe():
                async with (
                    client.post("/d1/shop/query", json={"sql": "SELECT 1"}) as query,
                    client.get("/ready") as ready,
                ):
                    return query.status, query.headers.get("connection"), ready.status

            assert await observe() == (200, None, 200)
            leaving = asyncio.create_task(actor.drain_and_start_successor("b"))
            await asyncio.sleep(0.3)
            assert [await observe(), await observe()] == [(200, "close", 503)] * 2
            leaving.cancel()
            await actor.drain(0)

    background.run(case(), 60)


@pytest.fixture
def leaving(running, monkeypatch):
    """The options and settings of a real gateway that wants a successor, and gives 0.5 s of notice."""
    monkeypatch.setattr(gc, "freeze", lambda: None)
    monkeypatch.setattr(sys, "setswitchinterval", lambda _: None)
    monkeypatch.setattr(gateway.log, "start_logging", lambda *_: None)
    monkeypatch.setattr(gateway, "STOP_NOTICE_SECONDS", 0.5)
    monkeypatch.setattr(gateway, "is_loopback", lambda _: False)  # the tests listen on loopback only
    region = raylite.connect("shop", create=True).info().region
    return replace(INSECURE, port=unassigned_port(), region=region), lifecycle.settings()


def test_successor_takes_the_port_while_a_request_is_still_in_flight(leaving, monkeypatch):
    options, settings = leaving
    body, started = b'{"sql": "SELECT 1"}', asyncio.Event()

    async def start(node, listen, _):
        try:
            gateway.open_listening_socket(listen).close()
        except OSError as error:
            raise Unreachable(node, str(error)) from error
        started.set()

    async def slow_body():
        yield body[:1]
        await started.wait()
        yield body[1:]

    async def case():
        actor = gateway.Gateway("gateway", options, settings)
        async with aiohttp.ClientSession(await actor.up(options)) as client:
            drain = asyncio.create_task(actor.drain_and_start_successor("b"))
            headers = {"content-type": "application/json"}
            async with client.post("/d1/shop/query", data=slow_body(), headers=headers) as response:
                assert (response.status, started.is_set()) == (200, True)
            await drain

    monkeypatch.setattr(gateways, "start_gateway", start)
    background.run(case(), 60)


def test_drain_ends_and_logs_why_if_no_successor_can_listen(leaving, monkeypatch):
    options, settings = leaving
    events = []

    async def start(node, *_):
        raise Unreachable(node, "the port is taken")

    async def case():
        actor = gateway.Gateway("gateway", options, settings)
        await actor.up(options)
        await actor.drain_and_start_successor("b")

    monkeypatch.setattr(gateways, "start_gateway", start)
    monkeypatch.setattr(gateway.log, "write_log_event", events.append)
    background.run(case(), 60)
    assert any("could not start a gateway" in str(one) and "the port is taken" in str(one) for one in events)


def test_status_shows_that_the_tokens_cannot_be_refreshed(leaving, monkeypatch):
    options, settings = leaving
    options = replace(options, allows_unauthenticated=False)

    async def fetch_changes(self):
        await original(self)
        if broken:
            raise Unreachable("the registry", "it is down")

    async def case():
        actor = gateway.Gateway("gateway", options, settings)
        await actor.up(options)
        while not (found := (await actor.status()).problems):
            await asyncio.sleep(0.01)
        assert found == (
            "could not refresh the API tokens, so revoked ones may still work: the registry: it is down",
        )
        broken.clear()
        while (await actor.status()).problems:
            await asyncio.sleep(0.01)
        await actor.drain(0)

    broken, original = [True], TokenAuthorizer._fetch_changes
    monkeypatch.setattr(limits, "TOKENS_SECONDS", 0.01)
    monkeypatch.setattr(TokenAuthorizer, "_fetch_changes", fetch_changes)
    background.run(case(), 60)
