"""What a small request costs a gateway, counted in tasks, timers, streams and socket writes."""

import asyncio
import json
from collections import Counter
from contextlib import closing
from functools import partial

import pytest
import uvicorn
from starlette.responses import PlainTextResponse
from tests.services.hrana_client import execute
from uvicorn.server import ServerState

from raylite.client import lifecycle
from raylite.gateway.connection import HttpConnection, _JoiningTransport
from raylite.gateway.hosted import hosted
from raylite.gateway.hrana import routes

REQUESTS = 50


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/db/{}/v2/pipeline", {"requests": [execute("SELECT 7"), {"type": "close"}]}),
        ("/d1/{}/query", {"sql": "SELECT 7"}),
    ],
)
def test_small_request_needs_no_task_and_no_stream(direct, tokens, tmp_path, monkeypatch, path, body):
    monkeypatch.delattr(routes, "Stream")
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
        async with hosted(lifecycle.settings(), "local", tmp_path) as application:
            await request(application)
            for name in ("create_task", "call_at"):
                count(asyncio.get_running_loop(), name, asyncio.current_task())
            for _ in range(REQUESTS):
                await request(application)
            return {name: total // REQUESTS for name, total in counts.items() if total >= REQUESTS}

    # The timer hedges the read.
    assert asyncio.run(case()) == {"call_at": 1}


def test_head_and_body_are_one_write_and_the_head_of_a_stream_is_not_held():
    class Transport(list):
        write = list.append

        def is_closing(self):
            return False

        def close(self):
            self.append("closed")

    head, endless = b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\n", b"HTTP/1.1 200 OK\r\n\r\n"
    joining = _JoiningTransport(written := Transport())
    for data in (head, b"body", endless):
        joining.write(data)
    assert written == [head + b"body", endless]
    joining.write(head)
    joining.close()
    assert written[2:] == [head, "closed"]

    async def beside_another_request():
        joining = _JoiningTransport(written := Transport(), "two")
        for data in (head, b"1st.", head, b"2nd."):
            joining.write(data)
        assert written == [head + b"1st."]
        await asyncio.sleep(0)
        assert written[1:] == [head + b"2nd."]
        joining.write(head)
        joining.write(b"3rd.")
        joining.close()
        assert written[2:] == [head + b"3rd.", "closed"]

    asyncio.run(beside_another_request())


def test_response_without_a_body_is_not_held():
    async def case():
        config = uvicorn.Config(PlainTextResponse("body"), log_config=None, timeout_keep_alive=600)
        accept = partial(HttpConnection, config, ServerState(), {})
        with closing(await asyncio.get_running_loop().create_server(accept, "127.0.0.1", 0)) as server:
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            writer.write(b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n")
            assert b"content-length: 4" in await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 30)
            writer.write_eof()
            assert await reader.read() == b""
            writer.close()

    asyncio.run(case())
