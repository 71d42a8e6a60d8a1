"""A client that takes too much of a gateway is refused, and no other. `benchmarks/abuse.py` measures the latency."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.client import IncompleteRead

import pytest
from tests.services.hrana_client import Connection, execute, transaction, values
from tests.support.http_server import call, new_token, send, serving_gateway
from tests.support.waiting import wait_until

import raylite
from raylite.gateway.hrana import batch
from raylite.gateway.http import gate
from raylite.gateway.http.budget import Budget
from raylite.protocol import limits
from raylite.protocol.sql import hints
from raylite.router.query.router import Router

MB = 1 << 20
REST = "/client/v4/accounts/raylite/d1/database"
CLOSE = {"type": "close"}
LARGE_READ = "SELECT hex(zeroblob(2000000)) AS a"
SELECT = {"requests": [execute("SELECT 1"), CLOSE]}


def series(count, columns="i"):
    return f"WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {count}) SELECT {columns} FROM n"


@pytest.fixture
def start(direct, monkeypatch):
    """Start a gateway with other limits. Return its URL and its budget. At the end, no request may hold anything."""
    budgets = []

    def keep(rate):
        budgets.append(Budget(rate))
        return budgets[-1]

    @contextmanager
    def start(options=(), **changed):
        for name, value in changed.items():
            monkeypatch.setattr(limits, name, value)
        monkeypatch.setattr(gate, "Budget", keep)
        with serving_gateway(**dict(options)) as base:
            call(f"{base}/health", method="GET")
            budget = budgets[-1]
            yield base, budget
            wait_until(lambda: budget.requests.used == budget.event_streams.used == 0, 60)
        assert (
            budget.memory.used == budget.hrana_streams.used == budget.transfers.used == budget.disk.used == 0
        )

    return start


@pytest.fixture
def token(direct):
    return lambda name, scope="write": new_token(f"{direct.name}-{name}", scope)


def unread(stack, url, token, body):
    """Send a request, and read only the head of its response."""
    return stack.enter_context(stack.enter_context(closing(send(url, token, body))).getresponse())


@pytest.mark.slow
@pytest.mark.parametrize("route", ["hrana", "cursor", "rest", "binding", "watch"])
def test_unread_responses_count_against_their_client_alone(start, direct, token, route):
    sql = series(160, "hex(zeroblob(50000))")  # 16 MB
    path, body = {
        "hrana": (f"/db/{direct.name}/v3/pipeline", {"requests": [execute(sql), CLOSE]}),
        "cursor": (f"/db/{direct.name}/v3/cursor", {"batch": {"steps": [{"stmt": {"sql": sql}}]}}),
        "rest": (f"{REST}/{direct.name}/query", {"sql": sql}),
        "binding": (f"/d1/{direct.name}/query", {"sql": sql}),
        "watch": (f"{REST}/{direct.name}/watch", {"sql": sql}),
    }[route]
    slow, other = token("slow", "read"), token("other")
    with start(HTTP_MEMORY_BYTES=120 * MB, HTTP_TURN_SECONDS=2.0) as (base, budget), ExitStack() as stack:
        heads = []
        while not any(b"share of the gateway's memory" in one for one in heads):
            assert len(heads) < 8
            response = unread(stack, base + path, slow, body)
            heads.append(response.read(1000))
        assert 5 * MB < budget.memory.used <= 60 * MB
        status, content = call(f"{base}/db/{direct.name}/v3/pipeline", other, SELECT)
        assert (status, values(content["results"][0]["response"]["result"])) == (200, [["1"]])


@pytest.mark.slow
def test_a_slow_reader_is_dropped_when_a_smaller_client_needs_its_memory(start, direct, token):
    def request(count):
        return {"requests": [execute(series(count, "hex(zeroblob(50000))")), CLOSE]}

    with start(HTTP_MEMORY_BYTES=200 * MB) as (base, budget), ExitStack() as stack:
        url, slow = f"{base}/db/{direct.name}/v3/pipeline", token("slow")
        responses = [unread(stack, url, slow, request(count)) for count in (300, 200, 150, 100)]
        assert budget.memory.used > 50 * MB
        budget.memory.take("others", 60 * MB).evict = None
        assert call(url, token("other"), request(150))[1]["results"][0]["type"] == "ok"
        budget.memory.used -= 60 * MB
        with pytest.raises(IncompleteRead):  # noqa: PT012
            for one in responses:
                one.read()


@pytest.mark.usefixtures("transport")
def test_the_dropped_rows_of_a_write_are_not_reported_as_not_run(start, direct, token):
    insert, writer = "INSERT INTO t (v) VALUES (1) RETURNING zeroblob(1900000)", token("writer")
    with start(HTTP_MEMORY_BYTES=4 * MB) as (base, _):
        url = f"{base}/db/{direct.name}"
        connection = Connection(url, writer)
        assert connection.run("SELECT zeroblob(1900000)") == "LIMIT_EXCEEDED"
        assert connection.run(insert) == "OUTCOME_UNKNOWN"
        steps = transaction("INSERT INTO t (v) VALUES (2)", "SELECT zeroblob(1900000)")
        assert connection.send({"type": "batch", "batch": {"steps": steps}})[0]["code"] == "OUTCOME_UNKNOWN"
        assert b"OUTCOME_UNKNOWN" in call(f"{url}/v3/cursor", writer, {"batch": {"steps": steps}})[1]
        assert call(f"{base}{REST}/{direct.name}/query", writer, {"sql": insert})[0] == 424
        with raylite.connect(url, token=writer) as db, pytest.raises(raylite.OutcomeNotKept):
            db.execute(insert)
    assert direct.execute("SELECT v, count(*) FROM t GROUP BY v").rows == [(1, 3), (2, 2)]


@pytest.mark.slow
@pytest.mark.usefixtures("transport")
def test_large_results_are_the_same_in_parts(url, gateway, tokens, direct):
    sqls = [
        series(5000, "i, i / 2.0, NULL, 'é' || i"),
        "SELECT 1 WHERE 0",
        series(9, "i, hex(zeroblob(i * 9000))"),
    ]
    expected = [direct.execute(one).rows for one in sqls]
    with raylite.connect(url, token=tokens["read"]) as db:
        assert [one.rows for one in db.batch([db.prepare(one) for one in sqls])] == expected
    typed = [
        [[str(one) if isinstance(one, int) else one for one in row] for row in rows] for rows in expected
    ]
    assert Connection(url, tokens["write"]).batch(transaction(*sqls))[1:4] == typed

    lines = call(f"{url}/v3/cursor", tokens["write"], {"batch": {"steps": transaction(*sqls)}})[
        1
    ].splitlines()
    entries = [json.loads(one) for one in lines[1:]]
    assert [one["type"] for one in entries] == [
        kind for rows in ([], *typed, []) for kind in ("step_begin", *["row"] * len(rows), "step_end")
    ]
    assert values({"rows": [one["row"] for one in entries if "row" in one]}) == [*typed[0], *typed[2]]

    raw = call(f"{gateway[0]}{REST}/{direct.name}/raw", tokens["read"], {"sql": ";".join(sqls)})[1]["result"]
    assert [[*map(tuple, one["results"]["rows"])] for one in raw] == expected
    bound = call(f"{gateway[0]}/d1/{direct.name}/query", tokens["read"], [{"sql": ";".join(sqls)}])[1]
    assert [[tuple(row.values()) for row in one["results"]] for one in bound] == expected[2:]


@pytest.mark.slow
@pytest.mark.usefixtures("transport")
def test_a_result_has_a_limit_on_its_values_except_in_a_cursor(url, tokens, monkeypatch):
    monkeypatch.setattr(limits, "HRANA_RESULT_VALUES", 3000)
    monkeypatch.setattr(limits, "CURSOR_BATCH_BYTES", 20_000)
    large = series(1001, "i, i, i")
    for scope in ("read", "write"):
        connection = Connection(url, tokens[scope])
        assert (len(connection.run(series(1000, "i, i, i"))), connection.run(large)) == (
            1000,
            "LIMIT_EXCEEDED",
        )
    with raylite.connect(url, token=tokens["write"]) as db:
        with pytest.raises(raylite.LimitExceeded, match="3,003 values"):
            db.execute(large)
        assert sum(map(len, db.prepare(large).stream())) == 1001


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/db/{}/v3/pipeline", "/d1/{}/query", REST + "/{}/query"])
def test_bodies_count_before_they_are_decoded(start, direct, token, path, monkeypatch):
    sender = token("sender")

    def body(value):
        text = json.dumps({"sql": "SELECT 1", "requests": [CLOSE], "x": "X"}).encode()
        return text.replace(b'"X"', value)

    with start(HTTP_MEMORY_BYTES=20 * MB, HRANA_BODY_BYTES=32 * MB, HTTP_BODY_BYTES_PER_CONTAINER=400) as (
        base,
        budget,
    ):
        url = base + path.format(direct.name)
        assert call(url, sender, body(b'"' + b"[],0," * 300_000 + b'"'))[0] == 200
        status, content = call(url, sender, body(b"[" + b"[]," * 90_000 + b"0]"))
        assert (status, "arrays and objects" in str(content)) == (413, True)
        status, content = call(url, sender, body(b"[" + b"0," * 300_000 + b"0]"))
        assert (status, "the gateway's memory" in str(content)) == (413, True)

        announced = {"content-length": str(2 * MB)}
        with closing(send(url, sender, b"{", headers=announced)):
            wait_until(lambda: budget.memory.used >= 6 * MB, 60)
            monkeypatch.setattr(limits, "HTTP_TURN_SECONDS", 0.2)
            assert call(url, sender, b"{", headers=announced)[0] == 503
            assert call(url, token("other"), body(b"0"))[0] == 200


@pytest.mark.slow
def test_stored_sql_is_analysed_once_and_expands_within_a_limit(url, tokens, monkeypatch):
    analysed, sizes, create = [], [], Router.create_request

    def keyword(sql):
        analysed.append(len(sql))
        return "SELECT"

    def measured(self, query, permit=None):
        sizes.append(sum(len(one.sql) for one in query.statements))
        return create(self, query, permit)

    monkeypatch.setattr(hints, "statement_type_keyword", keyword)
    monkeypatch.setattr(Router, "create_request", measured)
    monkeypatch.setattr(batch, "_MAX_STORED_SQL_CHARACTERS_PER_QUERY", 1_000_000)
    sql = "WITH v(a) AS (VALUES " + "(1), " * 4000 + "(1)) SELECT count(*) FROM v"
    connection = Connection(url, tokens["write"])
    connection.send({"type": "store_sql", "sql_id": 1, "sql": sql})

    def run(count):
        steps = [{"stmt": one} for one in ({"sql": "BEGIN"}, *[{"sql_id": 1}] * count, {"sql": "COMMIT"})]
        assert connection.batch(steps) == [[], *[[["4001"]]] * count, []]

    run(40)
    assert (len(sizes), len(analysed) <= 5) == (1, True)
    run(60)
    assert max(sizes) <= 1_000_000


@pytest.mark.slow
def test_abandoned_streams_make_room_for_a_client_that_has_fewer(start, direct, token):
    with start(HRANA_STREAMS=16) as (base, _):
        url = f"{base}/db/{direct.name}"
        first = Connection(url, token("first"))
        first.send()
        for name in "abcdef":
            greedy = token(name)
            for number in range(12):
                Connection(url, greedy).send(*[execute("BEGIN")] * (number % 2))
        assert Connection(url, token("last")).run("SELECT 1") == first.run("SELECT 1") == [["1"]]


@pytest.mark.slow
def test_a_client_at_its_share_loses_idle_streams_but_no_transaction(start, direct, token):
    with start(HRANA_STREAMS=20) as (base, _):
        url, many = f"{base}/db/{direct.name}", token("many")
        idle, *busy, last = [Connection(url, many) for _ in range(12)]
        idle.send()
        assert [one.run("BEGIN") for one in busy] == [[]] * 10
        assert (idle.send(), last.send()) == ((400, "STREAM_EXPIRED"), (429, "REQUEST_REJECTED"))
        assert (busy[0].run("COMMIT"), Connection(url, token("other")).run("SELECT 1")) == ([], [["1"]])


@pytest.mark.slow
def test_stored_sql_counts_as_memory(start, direct, token):
    store, keeper = {"type": "store_sql", "sql_id": 1, "sql": " " * 200_000}, token("keeper")
    with start(HTTP_MEMORY_BYTES=8 * MB) as (base, budget):
        connections = [Connection(f"{base}/db/{direct.name}", keeper) for _ in range(20)]
        assert [one.send(store) for one in connections] == [[{"type": "store_sql"}]] * 20
        assert 2 * MB < budget.memory.used < 5 * MB
        assert (connections[0].send(), connections[-1].send()) == ((400, "STREAM_EXPIRED"), [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "body"),
    [("export", {"output_format": "polling"}), ("import", {"action": "init", "etag": "0" * 32})],
)
def test_unused_transfers_make_room_for_a_client_that_has_fewer(start, direct, token, path, body):
    with start(HTTP_TRANSFERS=6) as (base, _):
        url, greedy = f"{base}{REST}/{direct.name}/{path}", [token(name, "admin") for name in "abcd"]
        assert [call(url, greedy[0], body)[0] for _ in range(4)] == [200, 200, 200, 429]
        for one in greedy[1:] * 3:
            call(url, one, body)
        assert call(url, token("last", "admin"), body)[0] == 200


class Login:
    async def check(self, token, scope, database, request):
        return "user" in request.cookies

    async def who(self, token, request):
        return request.cookies["user"]


@pytest.mark.slow
def test_limits_follow_the_user_of_a_login(start, direct):
    with start({"authorizer": Login(), "rate": 0.01}) as (base, _):

        def status(user, token):
            return call(f"{base}/db/{direct.name}/v3/pipeline", token, SELECT, headers={"cookie": user})[0]

        assert [status("user=ada", token) for token in ("a", "b", "")] == [200, 429, 429]
        assert [status("user=grace", ""), status("", "c"), status("", "d")] == [200, 401, 429]


@pytest.mark.slow
@pytest.mark.parametrize(
    "request_with",
    [
        lambda value: execute("SELECT ?", args=[{"type": "text", "value": value}]),
        lambda value: {"type": "raylite_transfer", "fields": {"offset": value}},
        lambda value: {
            "type": "raylite_transfer",
            "results": [{"rows": [[{"type": "text", "value": value}]]}],
        },
    ],
)
def test_no_field_of_a_request_takes_any_json(url, tokens, request_with):
    status, content = call(f"{url}/v3/pipeline", tokens["read"], {"requests": [request_with([{}]), CLOSE]})
    assert (status, "invalid request body" in content["message"], "missing" in content["message"]) == (
        400,
        True,
        False,
    )


@pytest.mark.slow
def test_large_bodies_of_one_client_wait_for_each_other(start, direct, token):
    insert = execute("INSERT INTO t (v) VALUES (length(?))", args=[{"type": "text", "value": "x" * 3 * MB}])
    with start(HTTP_MEMORY_BYTES=50 * MB) as (base, _), ThreadPoolExecutor(6) as pool:
        post = partial(call, f"{base}/db/{direct.name}/v3/pipeline", token("loader"))
        assert [status for status, _ in pool.map(post, [{"requests": [insert, CLOSE]}] * 6)] == [200] * 6
    assert direct.execute("SELECT v FROM t").rows == [(3 * MB,)] * 6


def test_errors_are_short_and_count_towards_the_response(url, tokens, monkeypatch):
    monkeypatch.setattr(limits, "HRANA_RESPONSE_BYTES", 2 * limits.ERROR_MESSAGE_CHARACTERS)
    failing = {"type": "sequence", "sql": "SELECT json_extract('{}', printf('%.*c', 1000000, 'x'))"}
    first, second, _ = Connection(url, tokens["write"]).send(failing, failing, CLOSE)
    assert len(first["message"]) <= limits.ERROR_MESSAGE_CHARACTERS
    assert (first["code"], second["code"]) == ("SQLITE_ERROR", "LIMIT_EXCEEDED")


def test_only_a_body_with_sql_may_be_large(gateway, tokens, direct):
    body = {"sql": "SELECT length(?)", "params": ["x" * limits.HTTP_ADMIN_BODY_BYTES]}
    for route, status in (("query", 200), ("raw", 200), ("tokens", 413), ("export", 413), ("import", 413)):
        assert call(f"{gateway[0]}{REST}/{direct.name}/{route}", tokens["admin"], body)[0] == status


def test_column_names_count_where_each_row_repeats_them(gateway, tokens, direct, monkeypatch):
    monkeypatch.setattr(limits, "D1_RESULT_BYTES", 100_000)
    body = {"sql": series(100, f"i AS {'n' * 4000}")}
    base = f"{gateway[0]}{REST}/{direct.name}"
    assert call(f"{base}/raw", tokens["write"], body)[0] == 200
    assert "over the limit" in str(call(f"{base}/query", tokens["write"], body)[1]["errors"])


def test_abandoned_job_keeps_its_clients_thread_until_it_ends():
    started, may_end, order = threading.Event(), threading.Event(), []

    def abandoned():
        started.set()
        may_end.wait(60)
        order.append("abandoned")

    async def case():
        client = Budget().client("a")
        first = asyncio.create_task(client.run_on_thread(abandoned))
        await asyncio.to_thread(started.wait, 60)
        first.cancel()
        asyncio.get_running_loop().call_later(0.05, may_end.set)
        await client.run_on_thread(lambda: order.append("next"))
        may_end.set()

    asyncio.run(case())
    assert order == ["abandoned", "next"]


@pytest.mark.slow
def test_concurrent_reads_beyond_the_share_all_succeed(start, direct, token, transport):
    async def read(url):
        db = await raylite.connect_async(url, token=token("busy"))
        return await asyncio.gather(*(db.execute(LARGE_READ) for _ in range(16)))

    with start(HTTP_MEMORY_BYTES=50 * MB) as (base, _):
        results = asyncio.run(read(f"{base}/db/{direct.name}"))
    assert [len(one.rows[0][0]) for one in results] == [4_000_000] * 16


@pytest.mark.parametrize("route", ["hrana", "rest", "binding"])
@pytest.mark.slow
def test_concurrent_http_reads_beyond_the_share_all_succeed(start, direct, token, route):
    path, body = {
        "hrana": (f"/db/{direct.name}/v3/pipeline", {"requests": [execute(LARGE_READ), CLOSE]}),
        "rest": (f"{REST}/{direct.name}/query", {"sql": LARGE_READ}),
        "binding": (f"/d1/{direct.name}/query", {"sql": LARGE_READ}),
    }[route]
    busy = token("busy")
    with start(HTTP_MEMORY_BYTES=30 * MB) as (base, _), ThreadPoolExecutor(12) as pool:
        sizes = [*pool.map(lambda _: len(str(call(base + path, busy, body)[1])), range(12))]
    assert min(sizes) > 4_000_000


@pytest.mark.slow
def test_write_whose_rows_do_not_fit_never_runs_again(start, direct, token):
    body = {"sql": "INSERT INTO t (v) VALUES (1) RETURNING hex(zeroblob(2000000))"}
    with start(HTTP_MEMORY_BYTES=30 * MB) as (base, budget), budget.memory.take("others", 15 * MB):
        status, _ = call(f"{base}{REST}/{direct.name}/query", token("busy"), body)
    assert status == 424
    assert direct.execute("SELECT count(*) FROM t").rows == [(1,)]


@pytest.mark.slow
def test_long_column_names_count_without_any_row(start, direct, token):
    direct.execute(f"CREATE TABLE wide ({'x' * 900_000})")
    body = {"requests": [*[execute("SELECT * FROM wide")] * 2, CLOSE]}
    with start(HTTP_MEMORY_BYTES=MB) as (base, _), ExitStack() as stack:
        response = unread(stack, f"{base}/db/{direct.name}/v3/pipeline", token("wide"), body)
        assert b"the gateway's memory" in response.read(300)
