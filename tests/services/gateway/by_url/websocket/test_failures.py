"""How raylite's client leaves a gateway that is silent, stops or is cut off, and when it uses HTTP."""

import asyncio
import logging
import os
import socket
import ssl
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
import uvloop
from starlette.responses import Response
from tests.services.gateway.by_url.clients import INSERT, count
from tests.services.gateway.by_url.websocket.network import TcpBalancer, real_gateway
from tests.support.http_server import new_token, serving, serving_gateway
from tests.support.waiting import wait_until

import raylite
from raylite import http
from raylite.gateway.hrana.forwarding import Forwarder
from raylite.gateway.partitions.reach import Reach, ReachWatch
from raylite.protocol import limits
from raylite.router.remote import transport as client_transport
from raylite.router.remote.websocket import pool, shared
from raylite.router.remote.websocket.wire import Destination

pytestmark = pytest.mark.slow


@pytest.fixture(params=["blocking socket", "event loop"])
def connect(request, direct, tokens, monkeypatch):
    """Opens the database at a gateway, with the connections that its next query uses."""
    monkeypatch.setattr(limits, "WEBSOCKET_HEARTBEAT_SECONDS", 0.1)
    if request.param == "event loop":
        monkeypatch.setattr(client_transport, "borrow", lambda _: None)

    def open_at(base):
        db = raylite.connect(f"{base}/db/{direct.name}", token=tokens["write"])
        assert (count(db), count(db), db.transport) == (0, 0, "websocket")
        return db

    return open_at


@pytest.fixture
def balancer(gateway):
    with closing(TcpBalancer(int(gateway[0].rpartition(":")[2]))) as made:
        yield made


@pytest.fixture
def forwarded(monkeypatch):
    """The queries that gateways have begun to forward, and those that they have ended."""
    begun, ended, run = [], [], Forwarder.run_query

    async def record(self, query):
        begun.append(query.statements[0].sql)
        answer = await run(self, query)
        ended.append(query.statements[0].sql)
        return answer

    monkeypatch.setattr(Forwarder, "run_query", record)
    return begun, ended


@pytest.mark.parametrize("lost", ["requests", "responses"])
def test_write_leaves_a_silent_gateway_and_applies_once(connect, balancer, forwarded, lost, monkeypatch):
    db = connect(balancer.url)
    monkeypatch.setattr(limits, "URL_SILENCE_SECONDS", 0.5)
    balancer.hold(lost)
    assert db.execute(f"{INSERT} RETURNING id").rows == [(1,)]
    balancer.hold()  # the first attempt may arrive only now
    wait_until(lambda: forwarded[1].count(f"{INSERT} RETURNING id") >= 2, what="both attempts")
    assert (count(db), db.transport) == (1, "websocket")


def test_script_outlasts_a_stall_but_not_a_dead_gateway(connect, balancer, monkeypatch):
    db = connect(balancer.url)
    monkeypatch.setattr(limits, "URL_SILENCE_SECONDS", 0.2)
    balancer.hold("responses")
    with ThreadPoolExecutor() as threads:
        script = threads.submit(db.exec, INSERT)
        time.sleep(0.8)
        balancer.hold()
        script.result()
    monkeypatch.setattr(limits, "URL_SILENCE_SECONDS", 30)
    assert count(db) == 1
    monkeypatch.setattr(limits, "URL_DEAD_PEER_SECONDS", 0.3)
    balancer.hold("responses")
    with pytest.raises(raylite.OutcomeUnknown, match="silent"):
        db.exec(INSERT)


def test_connect_outlasts_a_stall_of_the_gateway(connect, balancer, direct, tokens, monkeypatch):
    connect(balancer.url)
    monkeypatch.setattr(limits, "URL_SILENCE_SECONDS", 0.2)
    monkeypatch.setattr(limits, "CONNECT_TIMEOUT_SECONDS", 0.3)
    balancer.hold("responses", also_new=True)
    with ThreadPoolExecutor() as threads:
        connecting = threads.submit(
            raylite.connect, f"{balancer.url}/db/{direct.name}", token=tokens["write"]
        )
        time.sleep(2)
        balancer.hold()
    assert count(connecting.result()) == 0


def test_heartbeats_keep_a_waiting_query_on_its_connection(connect, balancer, direct, monkeypatch):
    db = connect(balancer.url)
    monkeypatch.setattr(limits, "URL_SILENCE_SECONDS", 2.0)
    with ThreadPoolExecutor() as threads, direct.transaction() as transaction:
        transaction.execute(INSERT)
        write = threads.submit(db.execute, INSERT)
        time.sleep(2.6)
    assert write.result().meta.total_attempts == 1


@pytest.mark.parametrize("earlier_queries", [0, 1], ids=["event loop", "blocking socket"])
def test_killed_clients_transaction_ends_at_once(url, tokens, direct, earlier_queries):
    source = f"""if True:
        import os, raylite
        db = raylite.connect()
        [db.execute("SELECT 1") for _ in range({earlier_queries})]
        (transaction := db.transaction()).execute({INSERT!r})
        transaction.execute({INSERT!r} + " " * 100_000)  # this step takes another connection
        os.kill(os.getpid(), 9)
    """
    environment = os.environ | {"RAYLITE_URL": url, "RAYLITE_TOKEN": tokens["write"]}
    assert (
        subprocess.run([sys.executable, "-c", source], env=environment, timeout=100, check=False).returncode
        == -9
    )
    direct.execute(INSERT, timeout=5)  # less than the primary's idle timeout
    assert count(direct) == 1


def test_connections_are_replaced_and_a_transaction_continues(connect, balancer, monkeypatch):
    monkeypatch.setattr(limits, "WEBSOCKET_LIFETIME_SECONDS", 1.0)
    db = connect(balancer.url)
    with db.transaction() as transaction:
        transaction.execute(INSERT)
        before = len(balancer.connections)
        time.sleep(1.3)
        transaction.execute(INSERT)
        wait_until(lambda: len(balancer.connections) > before, what="a new connection")
        for _ in range(2):
            time.sleep(0.3)  # the old one closes
            transaction.execute(INSERT)
    assert count(db) == 4


class LateTransport:
    """Sends in the loop's next iteration, as uvloop does before 0.23. `abort` drops what has not been sent."""

    def __init__(self, real):
        self._real, self._unsent = real, b""

    def __getattr__(self, name):
        return getattr(self._real, name)

    def write(self, data):
        self._unsent += data
        asyncio.get_running_loop().call_soon(self._send)

    def _send(self):
        data, self._unsent = self._unsent, b""
        if not self._real.is_closing():
            self._real.write(data)

    def close(self):
        self._send()
        self._real.close()


def test_client_closes_old_connections_itself_and_keeps_its_idle_transaction(connect, balancer, monkeypatch):
    made = shared.SharedSocket.connection_made
    monkeypatch.setattr(
        shared.SharedSocket, "connection_made", lambda one, real: made(one, LateTransport(real))
    )
    monkeypatch.setattr(limits, "WEBSOCKET_LIFETIME_SECONDS", 1.0)
    monkeypatch.setattr(shared, "RENEWAL_SECONDS", 0.5)
    db = connect(balancer.url)
    with db.transaction() as transaction:
        transaction.execute(INSERT)
        wait_until(lambda: not balancer.open_websockets, what="the end of all WebSockets")
        time.sleep(0.2)  # a rollback would arrive
        transaction.execute(INSERT)
    assert count(db) == 2


def test_dial_can_be_cancelled_in_any_iteration_of_uvloop():
    async def cancel_after(iterations):
        dial = pool.WebSocketPool()._start_dial(
            Destination(f"http://127.0.0.1:{silent.getsockname()[1]}", "")
        )
        for _ in range(iterations):
            await asyncio.sleep(0)
        dial.cancel()
        with pytest.raises(asyncio.CancelledError):
            await dial

    with socket.create_server(("127.0.0.1", 0)) as silent:
        for iterations in range(12):
            uvloop.run(cancel_after(iterations))


def test_old_connection_serves_while_the_name_does_not_resolve(connect, balancer, monkeypatch):
    async def fail(*given):
        lookups.append(given)
        raise socket.gaierror

    monkeypatch.setattr(limits, "WEBSOCKET_LIFETIME_SECONDS", 1.0)
    db, lookups = connect(balancer.url), []
    monkeypatch.setattr(pool, "_resolve", fail)
    wait_until(lambda: count(db) or lookups, what="a lookup")
    assert (db.execute(INSERT).meta.total_attempts, db.transport) == (1, "websocket")


def test_refused_blocking_socket_leaves_the_shared_one_in_use(direct, tokens, monkeypatch):
    monkeypatch.setattr(limits, "WEBSOCKET_MEMORY_BYTES", 120 << 10)
    with serving_gateway() as base:
        db = raylite.connect(f"{base}/db/{direct.name}", token=tokens["write"])
        assert [db.execute(INSERT).meta.total_attempts for _ in range(4)] == [2, 1, 1, 1]
        assert db.transport == "websocket"


def test_gateway_that_stops_finishes_its_script_and_sends_its_clients_elsewhere(
    connect, balancer, direct, forwarded
):
    with real_gateway() as stopping, ThreadPoolExecutor() as threads:
        other, balancer.port = balancer.port, stopping.port
        db = connect(balancer.url)
        with direct.transaction() as transaction:
            transaction.execute(INSERT)
            script = threads.submit(db.exec, INSERT)
            wait_until(lambda: INSERT in forwarded[0], what="the script")
            balancer.port, before = other, len(balancer.connections)
            stopping.drain()
            wait_until(lambda: count(db) == 0 and len(balancer.connections) > before, what="a new connection")
            time.sleep(0.3)
        script.result()
        stopping.thread.join(20)
        assert (stopping.thread.is_alive(), count(db), db.transport) == (False, 2, "websocket")


def test_scripts_do_not_fail_while_the_only_gateway_announces_its_stop(connect):
    with real_gateway() as stopping:
        db, written = connect(stopping.url), 0
        stopping.announce_stop()
        while db.transport != "http" and written < 5000:
            written += len(db.exec(INSERT))
        assert (count(db), db.transport) == (written, "http")


def test_cut_off_gateway_gives_up_a_query_and_takes_connections_again_later(connect, monkeypatch):
    reach = [Reach.WHOLE]
    run = Forwarder.run_query

    async def stall_once(*_):
        monkeypatch.setattr(Forwarder, "run_query", run)
        reach.append(Reach.PARTIAL)
        await asyncio.Event().wait()

    monkeypatch.setattr(ReachWatch, "_judge", lambda _: reach[-1])
    monkeypatch.setattr(pool, "_TEMPORARY_FALLBACK_SECONDS", 0.1)
    with serving_gateway() as base:
        db = connect(base)
        monkeypatch.setattr(Forwarder, "run_query", stall_once)
        db.exec(INSERT)
        assert db.transport == "http"
        reach.pop()
        wait_until(lambda: count(db) == 1 and db.transport == "websocket", what="a WebSocket")


def test_dead_first_address_fails_no_attempt(gateway, direct, tokens, monkeypatch):
    port, resolve = int(gateway[0].rpartition(":")[2]), socket.getaddrinfo
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as full,
        socket.create_connection(full.getsockname()),
    ):
        addresses = [
            resolve("127.0.0.1", one, type=socket.SOCK_STREAM)[0] for one in (full.getsockname()[1], port)
        ]
        db = raylite.connect(f"http://localhost:{port}/db/{direct.name}", token=tokens["write"])
        monkeypatch.setattr(
            socket,
            "getaddrinfo",
            lambda host, *rest, **more: [*addresses] if host == "localhost" else resolve(host, *rest, **more),
        )
        assert [db.execute(INSERT).meta.total_attempts for _ in range(3)] == [1, 1, 1]
    assert db.transport == "websocket"


@pytest.mark.parametrize("obstacle", ["no upgrade", "no route", "refusal", "silence", "no frames"])
def test_client_falls_back_to_http_and_says_so(direct, tokens, obstacle, caplog, monkeypatch):
    application, handshakes = http.application(), []

    async def proxy(scope, receive, send):
        if scope["path"] == "/websocket":
            handshakes.append(scope)
            if obstacle == "refusal":
                return await Response("no", 403)(scope, receive, send)
            if obstacle == "no frames":
                await receive()
                await send({"type": "websocket.accept", "subprotocol": "raylite.2"})
                await receive()
                return None
            if obstacle == "silence":
                return await asyncio.sleep(2)
        return await application(scope, receive, send)

    caplog.set_level(logging.INFO, "raylite.transport")
    monkeypatch.setattr(limits, "CONNECT_TIMEOUT_SECONDS", 1.0)
    with serving(proxy, websocket=obstacle in ("no route", "no frames")) as base:
        db = raylite.connect(f"{base}/db/{direct.name}", token=tokens["write"])
        db.exec(INSERT)
        assert (count(db), db.transport, len(handshakes)) == (1, "http", 1)
    assert "using HTTP instead of a WebSocket" in caplog.text


def test_tokens_beyond_the_limit_use_http(url, direct, monkeypatch):
    async def transport_of(token):
        db = await raylite.connect_async(url, token=token)
        await db.execute(INSERT)
        return db.transport

    async def main(texts):
        return [await transport_of(one) for one in (*texts, texts[0])]

    monkeypatch.setattr(limits, "URL_WEBSOCKET_TOKENS", 1)
    texts = [new_token(name, "write", direct.name) for name in ("first", "second")]
    assert asyncio.run(main(texts)) == ["websocket", "http", "websocket"]


def test_private_certificate_authority_is_explained(direct, tokens, transport, tmp_path, monkeypatch):
    command = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=localhost"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True, timeout=60)
    with real_gateway(certificate_path=f"{tmp_path}/cert", private_key_path=f"{tmp_path}/key") as server:
        url = f"https://localhost:{server.port}/db/{direct.name}"
        with pytest.raises(raylite.Unreachable, match="set RAYLITE_CA_FILE"):
            raylite.connect(url, token=tokens["write"])
        monkeypatch.setenv("RAYLITE_CA_FILE", f"{tmp_path}/key")
        with pytest.raises(raylite.ParameterError, match="cannot read the certificates"):
            raylite.connect(url, token=tokens["write"])
        monkeypatch.setenv("RAYLITE_CA_FILE", f"{tmp_path}/cert")
        db = raylite.connect(url, token=tokens["write"])
        assert (count(db), count(db), db.transport) == (0, 0, transport)
        server.drain()
        server.thread.join(20)
        assert not server.thread.is_alive(), "an idle connection delays the stop"


def test_attempt_that_the_deadline_cuts_short_reports_why_the_previous_one_failed(monkeypatch):
    failures = [ssl.SSLCertVerificationError("the certificate has expired")]

    async def fail_and_then_hang(*_):
        if failures:
            raise failures.pop()
        await asyncio.Event().wait()

    async def attempt_twice():
        sockets = pool.WebSocketPool()
        for seconds in (30, 0.01):
            with pytest.raises(raylite.Unreachable, match="the certificate has expired"):
                await sockets.acquire(Destination("https://127.0.0.1:1", ""), seconds)
        await sockets.close()

    monkeypatch.setattr(pool, "_connect", fail_and_then_hang)
    asyncio.run(attempt_twice())
