"""Two workers on one event loop. Each has its own port here, so that a test chooses where a request arrives."""

import asyncio
import gc
import hashlib
import socket
import sys
import time
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
from tests.support.http_server import call, new_token, send
from tests.support.waiting import wait_until

import raylite
from raylite.client import lifecycle
from raylite.client.runtime import client_region
from raylite.gateway.server import HttpServer
from raylite.gateway.workers import supervisor as supervision
from raylite.gateway.workers.links import Address
from raylite.gateway.workers.ownership import owner_of
from raylite.gateway.workers.relay import Relay
from raylite.gateway.workers.supervisor import Supervisor
from raylite.gateway.workers.worker import Phase
from raylite.protocol.gateways import GatewayOptions
from raylite.router.background import background

# `just portable` hides this name together with the abstract sockets, but leaves `sys.platform`.
pytestmark = pytest.mark.skipif(not hasattr(socket, "SO_PEERCRED"), reason="only Linux has --workers")

REST = "/client/v4/accounts/a/d1/database"
_names = (name for one in count() if owner_of(f"/db/{(name := f'db-{one}')}/", 2) == 1)


@pytest.fixture(scope="module")
def token():
    with raylite.local(placement="shared"), pytest.MonkeyPatch.context() as patch:
        patch.setattr(gc, "freeze", lambda: None)
        patch.setattr(sys, "setswitchinterval", lambda _: None)
        yield new_token("admin", "admin")


@contextmanager
def two_workers(**options):
    first, second = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
    ports = [one.getsockname()[1] for one in (first, second)]
    settings = lifecycle.settings()
    options = GatewayOptions("127.0.0.1", ports[0], client_region(settings), worker_count=2, **options)

    async def run(worker):
        async def take_socket():
            shared, link = await worker.supervisor.take_socket()
            shared.close()
            return second.dup(), link

        own = replace(worker, supervisor=SimpleNamespace(take_socket=take_socket))
        await own.run(asyncio.current_task().cancel)

    def drain():
        background.loop.call_soon_threadsafe(supervisor.advance, Phase.DRAINING)
        server.drain()

    supervisor, server = Supervisor(options, settings, run), HttpServer(options, settings)
    with first, second:
        serving = server.serve(first, lambda: None, supervisor.hooks)
        served = asyncio.run_coroutine_threadsafe(serving, background.loop)
        try:
            wait_until(lambda: server.state == "serving" or served.done(), 60)
            yield [f"http://127.0.0.1:{one}" for one in ports], drain
        finally:
            drain()
            served.result(60)


@pytest.fixture(scope="module")
def urls(token):
    with two_workers() as (found, _):
        yield found


@pytest.fixture
def database(token):
    """A database that the second worker owns."""
    made = raylite.connect(next(_names), create=True)
    made.execute("CREATE TABLE parent (id INTEGER PRIMARY KEY, v)")
    return made


def pipeline(url, token, database, sql, baton=None, *, close=False):
    requests = [{"type": "execute", "stmt": {"sql": sql}}, *[{"type": "close"}] * close]
    return call(f"{url}/db/{database.name}/v3/pipeline", token, {"baton": baton, "requests": requests})


def rest_query(url, token, database, sql, **_):
    return call(f"{url}{REST}/{database.name}/query", token, {"sql": sql})


def rows_in(database, table):
    return len([*database.execute(f"SELECT 1 FROM {table}")])


@pytest.mark.slow
def test_transaction_continues_at_any_worker(urls, token, database):
    baton = None
    for url, sql in zip(
        urls * 2, ["BEGIN", *["INSERT INTO parent DEFAULT VALUES"] * 2, "COMMIT"], strict=True
    ):
        assert rows_in(database, "parent") == 0
        baton = pipeline(url, token, database, sql, baton)[1]["baton"]
    assert rows_in(database, "parent") == 2


@pytest.mark.slow
def test_import_and_export_continue_at_any_worker(urls, token, database):
    def step(worker, route, **body):
        return call(f"{urls[worker]}{REST}/{database.name}/{route}", token, body)[1]["result"]

    value = b"x" * 50_000
    script = b"INSERT INTO parent (v) VALUES ('%b');\n" % value * 30
    etag = hashlib.md5(script).hexdigest()
    upload = step(0, "import", action="init", etag=etag)
    assert call(urls[1] + urlsplit(upload["upload_url"]).path, body=script, method="PUT")[0] == 200
    state = step(1, "import", action="ingest", etag=etag, filename=upload["filename"])
    while state["status"] == "active":
        state = step(0, "import", action="poll", current_bookmark=state["at_bookmark"])
    state = step(1, "export", output_format="polling")
    while state["status"] == "active":
        state = step(0, "export", output_format="polling", current_bookmark=state["at_bookmark"])
    for url in urls:
        assert call(url + urlsplit(state["result"]["signed_url"]).path, method="GET")[1].count(value) == 30


@pytest.mark.slow
def test_unread_body_does_not_reach_the_next_request(urls, token, database):
    assert pipeline(urls[0], "wrong", database, "SELECT 1" + " " * 1_000_000)[0] == 401
    assert rest_query(urls[0], token, database, "SELECT 7 a")[1]["result"][0]["results"] == [{"a": 7}]


@pytest.mark.slow
def test_token_that_one_worker_revokes_ends_a_stream_at_the_other(urls, token, database):
    own = new_token("tenant", "write", database.name)
    baton = pipeline(urls[0], own, database, "SELECT 1")[1]["baton"]
    assert call(f"{urls[0]}/client/v4/accounts/a/d1/tokens/tenant", token, method="DELETE")[0] == 200
    wait_until(lambda: pipeline(urls[0], own, database, "SELECT 1", close=True)[0] == 401, 60)
    assert [pipeline(one, own, database, "SELECT 1", baton)[0] for one in urls] == [401, 401]


@pytest.mark.slow
def test_rate_holds_for_the_whole_gateway(token):
    with two_workers(max_requests_per_second=0.001) as (urls, _):
        for order, client in ((urls, token), (urls[::-1], new_token("other", "read"))):
            assert [call(f"{one}/system", client, method="GET")[0] for one in order] == [200, 429]


@pytest.mark.slow
def test_drained_worker_finishes_the_requests_of_other_workers(token, database):
    body = b'{"sql": "INSERT INTO parent DEFAULT VALUES"}'
    with two_workers() as (urls, drain):
        idle = send(f"{urls[1]}/health", method="GET")
        slow = send(
            f"{urls[0]}{REST}/{database.name}/query", token, b"", headers={"content-length": len(body)}
        )
        with closing(idle), closing(slow):
            idle.getresponse().read()
            rest_query(urls[0], token, database, "SELECT 1")
            drain()
            assert idle.sock.recv(1) == b""
            time.sleep(0.5)  # a worker that closed too early would do so now
            slow.send(body)
            assert slow.getresponse().status == 200


OPTIONS = GatewayOptions("127.0.0.1", 0, "", worker_count=2)


async def request(relay, path, receive=None):
    sent = []

    async def collect(message):
        sent.append(message)

    await relay({"type": "http", "path": path, "headers": []}, receive or asyncio.Event().wait, collect)
    return sent[0]["status"]


def test_client_learns_whether_a_lost_worker_may_have_run_its_request():
    async def case():
        addresses, path = (Address(), Address()), f"/db/{next(_names)}/v3/pipeline"
        relay = Relay(0, addresses, OPTIONS)
        async with addresses[1].serving(lambda link: link.receive()):
            assert await request(relay, path) == 424
        assert await request(relay, path) == 503

    background.run(case(), 60)


def test_owner_sees_a_disconnect_and_ignores_a_caller_without_the_secret():
    seen, disconnect = [], {"type": "http.disconnect"}

    async def application(scope, receive, send):
        seen.append(await receive())

    async def case():
        owner = Address()
        async with Relay(0, [owner], OPTIONS).serving(application):
            for address, expected in ((Address(owner.name), []), (owner, [disconnect])):
                front = Relay(1, [address, Address()], OPTIONS)
                async with front.serving(application):
                    await request(front, "/ready", lambda: asyncio.sleep(0, disconnect))
                assert seen == expected

    background.run(case(), 60)


def test_link_serves_the_next_request_after_one_that_watched_for_a_disconnect():
    async def application(scope, receive, send):
        watcher = asyncio.create_task(receive())
        await asyncio.sleep(0)
        await send({"type": "http.response.start", "status": 200})
        watcher.cancel()

    async def case():
        owner = Address()
        async with Relay(0, [owner], OPTIONS).serving(application):
            with closing(await owner.connect()) as link:
                for _ in range(2):
                    link.post({"type": "http", "path": "/", "headers": []})
                    assert [(await link.receive())["type"] for _ in range(2)] == [
                        "http.response.start",
                        "end",
                    ]

    background.run(case(), 60)


def test_silent_worker_is_reported_until_it_is_replaced(monkeypatch):
    monkeypatch.setattr(supervision, "SILENCE_SECONDS", 0.2)
    monkeypatch.setattr(supervision, "RESTART_INTERVAL_SECONDS", 0)
    starts = asyncio.Semaphore()

    async def run(worker):
        await starts.acquire()
        shared, link = await worker.supervisor.take_socket()
        with shared, closing(link):
            link.post({"type": "running"})
            while (await link.receive())["phase"] < Phase.DRAINING:
                pass

    async def case(bound):
        supervisor = Supervisor(OPTIONS, None, run)
        async with supervisor.hooks.joined(None, bound):
            await asyncio.to_thread(wait_until, lambda: supervisor.problems, 60)
            assert supervisor.problems[0].startswith("worker 2 of 2 failed")
            assert await request(supervisor.hooks.application, "/ready") == 503
            supervision.SILENCE_SECONDS = 60
            starts.release()
            await asyncio.to_thread(wait_until, lambda: not supervisor.problems, 60)
            supervisor.advance(Phase.DRAINING)

    with socket.create_server(("127.0.0.1", 0)) as bound:
        background.run(case(bound), 60)
