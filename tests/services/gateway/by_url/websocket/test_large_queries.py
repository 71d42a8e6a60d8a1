"""A query that exceeds a frame goes in parts."""

import asyncio
import random
from contextlib import closing

import pytest
from tests.services.gateway.by_url.clients import count
from tests.services.gateway.by_url.websocket.network import TcpBalancer
from tests.support.http_server import serving_gateway

import raylite
from raylite.gateway.http import gate
from raylite.gateway.http.budget import Budget
from raylite.protocol import limits
from raylite.router.remote.websocket import shared

INSERT = "INSERT INTO t (v) VALUES (?)"


def test_large_queries_stay_on_the_websocket(url, tokens, direct):
    db = raylite.connect(url, token=tokens["write"])
    values = [random.Random(1).randbytes(size) for size in (65_100, 65_300, 262_000, 262_144, 700_000)]
    for one in values:
        db.execute(INSERT, [one])
        assert db.transport == "websocket"
    rows = [(f"é{one}",) for one in range(10_000)]
    db.executemany(INSERT, rows)
    assert db.transport == "websocket"
    assert direct.execute("SELECT v FROM t ORDER BY id").rows == [*zip(values), *rows]


@pytest.mark.slow
def test_small_query_passes_a_large_one_that_waits_for_memory(direct, tokens, monkeypatch):
    async def main(url):
        db = await raylite.connect_async(url, token=tokens["write"])
        budget.memory.used += budget.memory.capacity - (1 << 20)
        large = asyncio.create_task(db.execute(INSERT, [bytes(2 << 20)]))
        await asyncio.sleep(0.3)
        assert (await db.execute("SELECT count(*) FROM t")).rows == [(0,)]
        assert budget.websockets.used < 2 * limits.WEBSOCKET_UNASKED_BYTES
        budget.memory.used -= budget.memory.capacity - (1 << 20)
        assert ((await large).meta.total_attempts, db.transport) == (1, "websocket")

    budget = Budget()
    monkeypatch.setattr(gate, "Budget", lambda _: budget)
    with serving_gateway() as base:
        asyncio.run(main(f"{base}/db/{direct.name}"))
    assert (budget.memory.used, budget.websockets.used) == (0, 0)


def test_query_above_the_size_limit_is_refused_and_the_connection_continues(url, tokens, monkeypatch):
    monkeypatch.setattr(limits, "HRANA_BODY_BYTES", 500_000)
    db = raylite.connect(url, token=tokens["write"])
    with pytest.raises(raylite.ParameterError, match="over the limit of 500,000 bytes"):
        db.execute(INSERT, [bytes(500_000)])
    assert db.execute(INSERT, [bytes(400_000)]).meta.total_attempts == 1


@pytest.mark.slow
def test_incomplete_script_is_known_not_to_have_run(gateway, direct, tokens, monkeypatch):
    """A script has no key, so the client repeats it only if it is sure of that."""
    monkeypatch.setattr(shared, "silence_seconds", lambda _: 0.5)
    monkeypatch.setattr(limits, "URL_SILENCE_SECONDS", 0.5)
    with closing(TcpBalancer(int(gateway[0].rpartition(":")[2]))) as balancer:
        db = raylite.connect(f"{balancer.url}/db/{direct.name}", token=tokens["write"])
        assert count(db) == 0
        balancer.hold("responses")
        db.exec("INSERT INTO t (v) VALUES (1); --" + "x" * 500_000)
    assert count(direct) == 1
