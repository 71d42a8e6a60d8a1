"""Live queries and the change feed as server-sent events."""

import asyncio
import json
from urllib.parse import urlencode

import pytest
from tests.support.authorizers import NamedByToken
from tests.support.d1_client import OneToken, served

from raylite.actors.scheduler.subprocess_reader import SubprocessReader
from raylite.gateway.http.gate import AdmissionMiddleware
from raylite.protocol import limits
from raylite.protocol.tokens import Scope

SHOP = "/client/v4/accounts/a/d1/database/shop"
ALL = "SELECT n FROM t ORDER BY n"


@pytest.fixture(autouse=True)
def quick_checks(monkeypatch):
    monkeypatch.setattr(limits, "ACCESS_RECHECK_SECONDS", 0.01)


class Stream:
    """One request to an ASGI application. The application's `send` blocks while `reading` is clear."""

    def __init__(self, application, path, query=(), body=None, token="secret", **headers):
        headers = {"authorization": f"Bearer {token}", "content_type": "application/json", **headers}
        scope = {
            "type": "http", "method": "GET" if body is None else "POST", "path": f"{SHOP}/{path}",
            "query_string": urlencode(query, doseq=True).encode(),
            "headers": [(name.replace("_", "-").encode(), text.encode()) for name, text in headers.items()],
        }  # fmt: skip
        self.reading, self.blocked, self.last_id = asyncio.Event(), asyncio.Event(), None
        self.reading.set()
        self._requests, self._start, self._body = asyncio.Queue(), asyncio.Queue(), asyncio.StreamReader()
        self._requests.put_nowait(
            {"type": "http.request", "body": json.dumps(body).encode() if body else b""}
        )
        self.task = asyncio.create_task(application(scope, self._requests.get, self._send))
        self.task.add_done_callback(lambda _: self._body.feed_eof())

    async def _send(self, message):
        if message["type"] == "http.response.start":
            self._start.put_nowait(message)
            return
        self._body.feed_data(message["body"])
        if not self.reading.is_set():
            self.blocked.set()
            await self.reading.wait()

    async def opened(self):
        start = await self._start.get()
        assert start["status"] == 200, await self._body.read()
        assert dict(start["headers"])[b"content-type"].startswith(b"text/event-stream")
        return self

    async def refusal(self):
        """Return the status and message of a request that did not open a stream."""
        return (await self._start.get())["status"], json.loads(await self._body.read())["errors"][0][
            "message"
        ]

    async def block(self):
        """Return the fields of the next block. A comment has the name ""."""
        lines = (await self._body.readuntil(b"\n\n")).decode().split("\n")[:-2]
        fields = dict(line.split(": ", 1) for line in lines)
        self.last_id = fields.get("id", self.last_id)
        return fields

    async def data(self, name):
        """Return the data of the next event, which must have this name."""
        while "event" not in (fields := await self.block()):
            pass
        assert fields["event"] == name, fields
        return json.loads(fields["data"])

    async def error(self):
        """Return the status of the error event that ends the stream."""
        status = (await self.data("error"))["status"]
        assert await self._body.read() == b""
        return status

    async def leave(self):
        self._requests.put_nowait({"type": "http.disconnect"})
        await self.task


async def shop(client):
    database = await client.databases.open("shop")
    await database.exec("CREATE TABLE t (id INTEGER PRIMARY KEY, n); CREATE TABLE u (id INTEGER PRIMARY KEY)")
    return database


@pytest.mark.slow
def test_live_query_sends_changed_results_and_resumes(tmp_path, monkeypatch):
    async def case(client):
        db, text = await shop(client), "a\n\nevent: error\r\n"
        query = {"sql": "SELECT n FROM t WHERE id > ? ORDER BY id", "params": "[1]"}
        stream = await Stream(client.gate, "watch", query).opened()
        assert (await stream.data("result"))["results"] == []
        await db.execute("INSERT INTO t VALUES (1, 'unwatched')")
        await db.execute("INSERT INTO t VALUES (2, ?), (3, x'00ff')", [text])
        result = await stream.data("result")
        assert result["results"] == [{"n": text}, {"n": [0, 255]}]
        assert stream.last_id.startswith(result["bookmark"])
        await stream.leave()

        monkeypatch.setattr(limits, "HTTP_HEARTBEAT_SECONDS", 0.01)
        body = {**query, "params": [1]}
        resumed = await Stream(client.gate, "watch", body=body, last_event_id=stream.last_id).opened()
        assert [await resumed.block() for _ in range(2)] == [{"": "heartbeat"}] * 2
        await db.execute("DELETE FROM t")
        assert (await resumed.data("result"))["results"] == []
        await db.execute("DROP TABLE t")
        assert await resumed.error() == 400

    served(tmp_path, case)


def test_invalid_request_gets_an_ordinary_error_response(tmp_path):
    async def case(client):
        await shop(client)
        foreign = f"{'0' * 8}-{'0' * 8}-{'0' * 8}-{'0' * 32}.{'0' * 32}"
        for path, query, last_id, message in (
            ("watch", {}, "", "sql: Field required"),
            ("watch", {"sql": "SELECT nope"}, "", "no such column"),
            ("watch", {"sql": "SELECT 1; SELECT 2"}, "", "single statement"),
            ("watch", {"sql": "DELETE FROM t"}, "", "watching a statement that writes"),
            ("watch", {"sql": "SELECT ?", "params": "{"}, "", "not a JSON array"),
            ("watch", {"sql": ALL}, "junk", "Last-Event-ID"),
            ("watch", {"sql": ALL}, foreign, "another database"),
            ("changes", {}, "", "enable"),
            ("changes", {"after": "junk"}, "", "malformed"),
        ):
            status, text = await Stream(client.gate, path, query, last_event_id=last_id).refusal()
            assert status == 400
            assert message in text

    served(tmp_path, case)


def test_change_feed_filters_tables_and_resumes(tmp_path):
    async def case(client):
        db = await shop(client)
        await db.enable_changes("t", "u")
        stream = await Stream(client.gate, "changes", {"table": "T", "after": "now"}).opened()
        await db.batch(["INSERT INTO t VALUES (1, x'01'), (2, 2)", "INSERT INTO u VALUES (1)"])
        first, second = await stream.data("change"), await stream.data("change")
        assert (first["table"], first["op"], first["old"]) == ("t", "insert", None)
        assert first["new"] == {"id": 1, "n": [1]}
        assert (first["ends_transaction"], second["ends_transaction"]) == (False, True)
        assert stream.last_id == second["cursor"]
        assert (await stream.block())["id"] > second["cursor"], "the resume point passes the other table"
        await stream.leave()

        resumed = await Stream(
            client.gate, "changes", {"after": "now"}, last_event_id=first["cursor"]
        ).opened()
        assert [(await resumed.data("change"))["new"] for _ in range(2)] == [{"id": 2, "n": 2}, {"id": 1}]
        await client.leave()
        assert await resumed.error() == 503

    served(tmp_path, case)


@pytest.mark.slow
def test_streams_of_a_read_token_run_in_a_subprocess_and_end_with_the_token(tmp_path, monkeypatch):
    token, execute, isolated = OneToken(Scope.WRITE), SubprocessReader.execute, []

    def record(self, query, *arguments, **options):
        isolated.append(query.statements[0].sql)
        return execute(self, query, *arguments, **options)

    monkeypatch.setattr(SubprocessReader, "execute", record)

    async def case(client):
        db = await shop(client)
        await db.enable_changes("t")
        assert (await Stream(client.gate, "changes", token="other").refusal())[0] == 403
        writer = await Stream(client.gate, "watch", {"sql": ALL}).opened()
        await writer.data("result")
        token._scopes = (Scope.READ,)
        assert await writer.error() == 403
        assert not isolated

        live = await Stream(client.gate, "watch", {"sql": ALL}).opened()
        feed = await Stream(client.gate, "changes", {"after": "now"}).opened()
        await db.execute("INSERT INTO t VALUES (1, 1)")
        assert [(await live.data("result"))["results"] for _ in range(2)] == [[], [{"n": 1}]]
        assert (await feed.data("change"))["new"] == {"id": 1, "n": 1}
        assert isolated.count(ALL) == 2
        assert len(isolated) > 2
        token._scopes = ()
        assert (await live.error(), await feed.error()) == (403, 403)

    served(tmp_path, case, token)


@pytest.mark.slow
def test_streams_have_their_own_limit_and_slow_clients_queue_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "HTTP_STREAMS", 3)
    monkeypatch.setattr(limits, "HTTP_REQUESTS", 2)

    async def case(client):
        db, gate = await shop(client), AdmissionMiddleware(client.application, NamedByToken())

        def watch(token):
            return Stream(gate, "watch", {"sql": "SELECT max(n) AS n FROM t"}, token=token)

        slow, second = await watch("a").opened(), await watch("a").opened()
        assert gate.budget.requests.used == 0
        assert (await watch("a").refusal())[0] == 429
        third = await watch("b").opened()
        assert (await watch("c").refusal())[0] == 429
        await second.leave()
        await third.leave()

        await slow.data("result")
        slow.reading.clear()
        for number in range(1, 6):
            await db.execute("INSERT INTO t (n) VALUES (?)", [number])
            await slow.blocked.wait()
        slow.reading.set()
        assert [(await slow.data("result"))["results"] for _ in range(2)] == [[{"n": 1}], [{"n": 5}]]

        monkeypatch.setattr(limits, "HTTP_SENDING_SECONDS", 0.01)
        slow.reading.clear()
        await db.execute("DELETE FROM t")
        await slow.task
        for stream in [await watch("a").opened() for _ in range(2)]:
            await stream.leave()

    served(tmp_path, case)


EVENT_SOURCE = {"accept": "text/event-stream", "pragma": "no-cache"}


@pytest.mark.slow
def test_event_source_gets_every_position_as_an_event_with_data(tmp_path):
    async def case(client):
        db, query = await shop(client), {"table": "t", "after": "now"}
        await db.enable_changes("t", "u")
        plain = await Stream(client.gate, "changes", query, accept="text/event-stream").opened()
        source = await Stream(client.gate, "changes", query, **EVENT_SOURCE).opened()
        start = (await source.data("position"))["cursor"]
        assert source.last_id == start
        assert await plain.block() == {"id": start}
        await db.execute("INSERT INTO u VALUES (1)")
        assert (await source.data("position"))["cursor"] == source.last_id > start
        for stream in (plain, source):
            await stream.leave()

        await db.execute("INSERT INTO t VALUES (1, 1)")
        resumed = Stream(client.gate, "changes", query, last_event_id=start, **EVENT_SOURCE)
        await (await resumed.opened()).data("position")
        assert (await resumed.data("change"))["new"] == {"id": 1, "n": 1}
        await resumed.leave()

    served(tmp_path, case)


@pytest.mark.slow
def test_only_an_event_source_gets_temporary_refusals_as_events(tmp_path):
    async def case(client):
        await shop(client)

        async def check(gate, status, least_retry_ms):
            plain = Stream(gate, "watch", {"sql": ALL}, accept="text/event-stream")
            refused, message = await plain.refusal()
            fields = await (await Stream(gate, "watch", {"sql": ALL}, **EVENT_SOURCE).opened()).block()
            error = json.loads(fields["data"])
            assert (fields["event"], error["status"], error["message"]) == ("error", status, message)
            assert refused == status
            assert int(fields["retry"]) >= least_retry_ms

        limited = AdmissionMiddleware(client.application, NamedByToken(), rate=0.001)
        while (status := (await Stream(limited, "watch", {"sql": "SELECT nope"}).refusal())[0]) == 400:
            pass
        await check(limited, status, 100_000)
        gate = client.gate
        assert (await Stream(gate, "watch", {"sql": "SELECT nope"}, **EVENT_SOURCE).refusal())[0] == 400
        gate.budget.event_streams.capacity = 0
        await check(gate, 429, 1000)
        gate.budget.requests.capacity = 0
        await check(gate, 503, 1000)

    served(tmp_path, case)
