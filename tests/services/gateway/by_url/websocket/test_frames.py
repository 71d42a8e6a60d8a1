"""The gateway against another WebSocket client, and the frames of raylite's own."""

import asyncio
import math
import pickle
import random
import time
from contextlib import suppress
from itertools import islice

import msgspec
import pytest
from tests.services.gateway.by_url.clients import INSERT, count
from tests.services.gateway.by_url.websocket.frames import exchange, messages
from tests.services.gateway.by_url.websocket.network import real_gateway
from tests.support.http_server import new_token
from tests.support.waiting import wait_until
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect

import raylite
from raylite.gateway.http import gate
from raylite.gateway.http.budget import Budget
from raylite.protocol import limits
from raylite.protocol import websocket as w
from raylite.protocol.query import Mode, Query, Statement
from raylite.router.remote.websocket.wire import fits_frame


@pytest.fixture(scope="module")
def server(gateway):
    with real_gateway(allowed_origins=("https://friend.test", "*")) as made:
        yield made


def dial(server, token, **options):
    url, headers = server.url.replace("http", "ws") + w.PATH, {"Authorization": f"Bearer {token}"}
    return connect(url, subprotocols=[w.SUBPROTOCOL], additional_headers=headers, proxy=None, **options)


def request(number, db, sql="SELECT 1", args=(), **changes):
    query = {
        "database_id": db._inner._executor.database_id,
        "mode": "run",
        "seconds": 30,
        "query_id": str(number),
    }
    return [number, db.name, query | {"stmts": [{"sql": sql, "args": args}], "expect_read": True} | changes]


@pytest.mark.parametrize(
    ("token", "origin", "status"),
    [("write", "https://evil.test", 403), ("write", "null", 403), ("wrong", None, 401)],
)
def test_handshake_is_refused(server, tokens, token, origin, status):
    with (
        pytest.raises(InvalidStatus, match=str(status)),
        dial(server, tokens.get(token, token), origin=origin),
    ):
        pass


def test_connection_reaches_only_its_tokens_database(server, direct):
    other = raylite.connect("other", create=True)
    with dial(server, new_token("tenant", "write", direct.name), origin="https://friend.test") as socket:
        assert exchange(socket, request(1, direct)).answer.results[0].rows == [(1,)]
        assert b"Unauthorized" in exchange(socket, request(2, other)).body
        assert exchange(socket, [3, direct.name, request(3, other)[2]]).error.name == "DatabaseNotFound"


@pytest.mark.parametrize(
    "frame",
    [
        pickle.dumps(print),
        "text",
        b"",
        b"\xdd\xff\xff\xff\xff",
        b"\x91" * 60_000,
        w.encode([[1, "a", 0]] * 65),
    ],
    ids=["pickle", "text", "empty", "false length", "nested", "too many"],
)
def test_malformed_frame_ends_the_connection(server, tokens, frame):
    with dial(server, tokens["write"]) as socket:
        socket.send(frame)
        assert [*messages(socket)] == [w.GoAway(0)]


def test_malformed_query_fails_alone(server, tokens, direct):
    values = [[1], {"a": 1}, msgspec.msgpack.Ext(1, b""), 2**63]
    changes = [{"type": "Call"}, {"seconds": math.nan}, {"seconds": math.inf}, {"key": b"1"}, {"step": -1}]
    with dial(server, tokens["write"]) as socket:
        for number, change in enumerate([*changes, *({"args": [one]} for one in values)], 1):
            reply = exchange(socket, request(number, direct, "SELECT ?", **{"args": [1]} | change))
            assert (
                reply.status == 400 if isinstance(reply, w.Refused) else reply.error.name == "ParameterError"
            )
        assert exchange(socket, request(99, direct)).answer
        assert exchange(socket, request(99, direct)) == w.GoAway(99)


@pytest.mark.parametrize(
    "flood",
    [
        lambda socket: socket.send(bytes(limits.WEBSOCKET_FRAME_BYTES + 1)),
        lambda socket: socket.send([b""] * 5000),
        lambda socket: [socket.ping() for _ in range(1000)],
    ],
    ids=["size", "fragments", "pings"],
)
def test_server_drops_a_flood(server, tokens, flood):
    with dial(server, tokens["write"]) as socket:
        with suppress(ConnectionClosed):
            flood(socket)
        assert [*messages(socket)] == []


@pytest.mark.slow
def test_connections_and_their_queues_have_a_budget(direct, tokens, monkeypatch):
    monkeypatch.setattr(limits, "WEBSOCKET_MEMORY_BYTES", 120 << 10)
    with real_gateway() as small, dial(small, tokens["write"]) as socket:
        with pytest.raises(InvalidStatus, match="429"), dial(small, tokens["write"]):
            pass
        socket.send(
            w.encode([request(one, direct, INSERT, mode="script", expect_read=False) for one in range(1, 9)])
        )
        first, *answers = messages(socket)
        assert first.last_number == len(answers) == count(direct) == 3


@pytest.mark.slow
def test_small_result_overtakes_a_large_one(server, tokens, direct):
    with dial(server, tokens["write"], max_queue=1) as socket:
        assert isinstance(exchange(socket, request(1, direct, "SELECT zeroblob(40000000)")), w.RowsPart)
        socket.send(w.encode([request(2, direct)]))
        direct.execute(INSERT)  # the read has had its time
        answers = (one.number for one in messages(socket) if isinstance(one, w.Answered))
        assert [next(answers), next(answers)] == [2, 1]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["read", "write"])
def test_unread_small_results_hold_back_the_queued_queries(direct, tokens, monkeypatch, kind):
    """Reads stop at 1 MiB of unread responses, and writes at their client's share."""
    budget, text = Budget(), "printf('%.*c', 60000, 'x')"
    budget.memory.capacity = 8 << 20 if kind == "write" else 1 << 30
    monkeypatch.setattr(gate, "Budget", lambda _: budget)
    monkeypatch.setattr(limits, "HTTP_DATABASE_QUERIES", 2)
    sql = f"SELECT {text}" if kind == "read" else f"{INSERT} RETURNING {text}"

    def fields(number):
        return {} if kind == "read" else {"expect_read": False, "key": number.to_bytes(16), "since": since}

    (session := direct.with_session("first-primary")).execute("SELECT 1")
    since = session.bookmark
    with real_gateway() as small, dial(small, tokens["write"], max_queue=1) as socket:
        for first in range(1, 640, 64):
            socket.send(
                w.encode([request(one, direct, sql, **fields(one)) for one in range(first, first + 64)])
            )
        wait_until(lambda: budget.memory.used > 1 << 20, what="unread responses")
        time.sleep(1.5)
        assert budget.memory.used < 5 << 20
        answers = islice((one for one in messages(socket) if isinstance(one, w.Answered)), 640)
        assert len([*answers]) == 640


def test_waiting_queries_of_all_databases_share_frames(gateway, url, tokens, monkeypatch):
    async def main():
        handles = [
            await raylite.connect_async(one, token=tokens["admin"], create=True) for one in (url, url + "b")
        ]
        await handles[0].execute("SELECT 1")
        results = await asyncio.gather(*(handles[one % 2].execute("SELECT ?", (one,)) for one in range(70)))
        assert [one.rows for one in results] == [[(one,)] for one in range(70)]
        await asyncio.gather(*(handles[one % 2].execute("DROP TABLE IF EXISTS x") for one in range(70)))

    sizes, decode = [], w.decode_requests
    monkeypatch.setattr(w, "decode_requests", lambda frame: sizes.append(len(decode(frame))) or decode(frame))
    asyncio.run(main())
    assert sizes[-8:] == [1, 16, 16, 16, 16, 6, 64, 6]


def test_query_that_is_said_to_fit_a_frame_does():
    rng, verdicts = random.Random(1), set()
    for _ in range(300):
        size = lambda: int(2 ** rng.uniform(0, rng.choice([2, 8, 14])))  # noqa: E731
        row = (rng.choice([-(2**63), "😀" * size(), bytes(size())]),) * size()
        pragmas = ("foreign_keys", "legacy_alter_table")
        statement = Statement("😀" * size(), row, (row,) * size(), 2**40, True, True, ("t",), pragmas)
        text = "x" * 256
        query = Query(text, Mode.BATCH, (statement,) * size(), text, 1.0, at=text, since=text, trace=text)
        verdicts.add(fits := fits_frame(query))
        if fits:
            assert w.decode_requests(w.encode([[2**62, text, w.SocketQuery.from_query(query, "id")]]))
    assert verdicts == {True, False}
