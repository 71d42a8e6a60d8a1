"""Each query gets the same checks on an open WebSocket as over HTTP."""

import asyncio
import logging
import time

import pytest
from tests.services.gateway.by_url.clients import INSERT, count
from tests.services.gateway.by_url.websocket.network import real_gateway
from tests.support.http_server import new_token, serving_gateway

import raylite
from raylite.protocol import limits


@pytest.fixture
def connect(gateway, direct, transport):
    def open_and_use(token, base=gateway[0]):
        db = raylite.connect(f"{base}/db/{direct.name}", token=token)
        assert (count(db), count(db), db.transport) == (0, 0, transport)
        return db

    return open_and_use


def test_revoked_token_runs_no_further_query(connect, url, direct, tokens):
    db = connect(new_token(direct.name, "write", direct.name))
    raylite.revoke_token(direct.name, url, token=tokens["admin"])
    for _ in range(3):
        with pytest.raises(raylite.Unauthorized):
            db.execute(INSERT)
    assert count(direct) == 0


def test_expired_token_runs_no_further_query(connect, direct, monkeypatch):
    db = connect(raylite.create_token(direct.name, "write", direct.name, days=0.01).token)
    clock = type("Later", (), {"time_ns": lambda: time.time_ns() + 4000 * 10**9, "monotonic": time.monotonic})
    monkeypatch.setattr("raylite.gateway.http.tokens.time", clock)
    with pytest.raises(raylite.Unauthorized):
        db.execute(INSERT)


@pytest.mark.slow
def test_client_waits_as_long_as_the_rate_limit_asks(connect, tokens):
    with serving_gateway(rate=2) as base:
        db = connect(tokens["write"], base)
        assert max(db.execute(INSERT).meta.total_attempts for _ in range(3)) == 2
        with pytest.raises(raylite.Unreachable, match="rate limit"):
            [db.execute("SELECT 1", timeout=0.3) for _ in range(20)]


@pytest.mark.slow
def test_requests_in_flight_count_against_their_client_alone(direct, tokens, transport, monkeypatch):
    async def main(url):
        busy, other = [await raylite.connect_async(url, token=tokens[one]) for one in ("write", "admin")]
        with direct.transaction() as transaction:
            transaction.execute(INSERT)
            writes = asyncio.gather(*(busy.execute(INSERT) for _ in range(6)))
            await asyncio.sleep(0.5)
            with pytest.raises(raylite.Unreachable, match="share of the gateway's requests"):
                await busy.execute("SELECT 1", timeout=1)
            assert (await other.execute("SELECT 1")).meta.total_attempts == 1
        await writes
        assert busy.transport == transport

    monkeypatch.setattr(limits, "HTTP_REQUESTS", 8)
    with serving_gateway() as base:
        asyncio.run(main(f"{base}/db/{direct.name}"))
    assert count(direct) == 7


@pytest.mark.slow
def test_token_is_in_no_debug_log(connect, tokens, caplog):
    caplog.set_level(logging.DEBUG)
    with real_gateway() as server:
        connect(tokens["write"], server.url)
    assert tokens["write"] not in caplog.text
