"""What a small request costs a gateway, counted in tasks, timers, batons and socket writes."""

import asyncio
import json
from collections import Counter

import pytest
from tests.services.gateway.by_url.test_hrana import execute

from raylite.client import api
from raylite.gateway.connection import _JoiningTransport
from raylite.gateway.hosted import hosted
from raylite.gateway.hrana.batons import StreamTable

REQUESTS = 50


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/db/{}/v2/pipeline", {"requests": [execute("SELECT 7"), {"type": "close"}]}),
        ("/d1/{}/query", {"sql": "SELECT 7"}),
    ],
)
def test_small_request_needs_no_task_and_no_baton(direct, tokens, tmp_path, monkeypatch, path, body):
    monkeypatch.delattr(StreamTable, "add")
    headers = [(b"authorization", f"Bearer {tokens['write']}".encode())]
    scope = {"type": "http", "method": "POST", "path": path.format(direct.name), "query_string": b""}
    counts = Counter()

    def count(loop, name, task):
        original = getattr(loop, name)

        def counted(*arguments, **options):
            counts[name] += asyncio.current_task(loop) is task
            return original(*arguments, **options)

        setattr(loop, name, counted)

    async def request(application):
        incoming, outgoing = asyncio.Queue(), asyncio.Queue()
        incoming.put_nowait({"type": "http.request", "body": json.dumps(body).encode()})
        await application({**scope, "headers": headers}, incoming.get, outgoing.put)
        assert outgoing.get_nowait()["status"] == 200
        assert b"error" not in outgoing.get_nowait()["body"]

    async def case():
        async with hosted(api.settings(), "local", tmp_path) as application:
            await request(application)
            for name in ("create_task", "call_at"):
                count(asyncio.get_running_loop(), name, asyncio.current_task())
            for _ in range(REQUESTS):
                await request(application)
            return {name: total // REQUESTS for name, total in counts.items() if total >= REQUESTS}

    # One timer looks for a disconnect, and one hedges the read.
    assert asyncio.run(case()) == {"call_at": 2}


def test_head_and_body_are_one_write_and_a_lone_head_is_not_held():
    class Transport(list):
        write = list.append

        def is_closing(self):
            return False

        def close(self):
            self.append("closed")

    async def case():
        head, joining = b"HTTP/1.1 200 OK\r\n\r\n", _JoiningTransport(written := Transport())
        for data in (head, b"body", head):
            joining.write(data)
        await asyncio.sleep(0)
        assert written == [head + b"body", head]
        joining.write(head)
        joining.close()
        assert written[2:] == [head, "closed"]

    asyncio.run(case())
