"""raylite's client against the ways in which a proxy can frame, or break, a response."""

import asyncio
import gzip
import time
from contextlib import asynccontextmanager, closing, suppress
from email.utils import formatdate

import pytest

from raylite.protocol.errors import Error, NoReply
from raylite.protocol.hrana.extension import Cancel
from raylite.router.remote.gateway import GatewayClient

BODY = b'{"results": [{"response": {"type": "raylite_cancel", "query_id": "fine"}}]}'
OK = b"HTTP/1.1 200 OK\r\n"


def sized(body, headers=b""):
    return OK + headers + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)


@asynccontextmanager
async def server(*responses):
    """Yield a URL, and the connection and head of each request. A response's parts are bytes, pauses or a close."""
    left, requests = [*responses], []

    async def serve(reader, writer):
        with closing(writer), suppress(EOFError, ConnectionError, asyncio.CancelledError):
            while True:
                requests.append((writer, await reader.readuntil(b"}]}")))
                for part in left.pop(0):
                    if part is None:
                        return
                    await asyncio.sleep(part) if isinstance(part, float) else writer.write(part)

    with closing(await asyncio.start_server(serve, "127.0.0.1", 0)) as listening:
        yield f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}", requests


async def post(url, token="t", seconds=30):
    return (await GatewayClient(url, token).pipeline("x", Cancel(""), Cancel, seconds)).query_id


@pytest.mark.parametrize(
    ("parts", "connections"),
    [
        ([sized(BODY)], 1),
        ([sized(BODY)[:9], 0.01, sized(BODY)[9:-3], 0.01, BODY[-3:]], 1),
        ([OK, b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n" % (len(BODY), BODY), 0.01, b"0\r\n\r\n"], 1),
        ([sized(gzip.compress(b" " * 3_000_000 + BODY), b"Content-Encoding: gzip\r\n")], 1),
        ([b"HTTP/1.1 103 Early Hints\r\n\r\n", 0.01, sized(BODY)], 1),
        ([sized(BODY, b"Connection: close\r\n")], 2),
        ([b"HTTP/1.0 200 OK\r\n\r\n", BODY, None], 2),
    ],
)
def test_valid_response_is_read_whole(parts, connections):
    async def case():
        async with server(parts, parts) as (url, requests):
            assert [await post(url), await post(url)] == ["fine", "fine"]
        assert len(dict(requests)) == connections

    asyncio.run(case())


@pytest.mark.slow
@pytest.mark.parametrize(
    "parts",
    [
        [None],
        [b"SSH-2.0\r\n\r\n"],
        [sized(BODY)[:-1], None],
        [0.6, sized(BODY.replace(b"fine", b"late"))],
        [OK, *[0.2, b"A: b\r\n"] * 4, sized(BODY)[len(OK) :]],
    ],
)
def test_broken_or_late_response_does_not_reach_the_next_request(parts):
    async def case():
        async with server(parts, [sized(BODY)]) as (url, requests):
            with pytest.raises(NoReply):
                await post(url, seconds=0.5)
            assert await post(url) == "fine"
        assert len(dict(requests)) == 2

    asyncio.run(case())


def test_each_request_has_its_own_token_and_a_quoted_path():
    async def case():
        async with server(*[[sized(BODY)]] * 3) as (url, requests):
            for token in ("a", "b", ""):
                await post(f"{url}/ü ber", token)
        return [head for _, head in requests]

    first, second, third = asyncio.run(case())
    assert first.startswith(b"POST /%C3%BC%20ber/db/x/")
    assert first.replace(b"Bearer a", b"Bearer b") == second != first
    assert b"Bearer" not in third


def test_proxy_gets_the_whole_url(monkeypatch):
    async def case():
        async with server([sized(BODY)]) as (url, requests):
            monkeypatch.setenv("http_proxy", url)
            monkeypatch.setenv("no_proxy", "")
            assert await post("http://127.0.0.2:1") == "fine"
        assert requests[0][1].startswith(b"POST http://127.0.0.2:1/db/x/")

    asyncio.run(case())


def test_connection_that_the_server_has_closed_is_not_reused():
    async def case():
        async with server([sized(BODY), None], [sized(BODY)]) as (url, requests):
            await post(url)
            await requests[0][0].wait_closed()
            await asyncio.sleep(0.01)
            assert await post(url) == "fine"

    asyncio.run(case())


@pytest.mark.parametrize(
    ("status", "explanation", "may_have_applied"),
    [
        (407, "user and password", False),
        (413, "client_max_body_size", False),
        (502, "a proxy could not", True),
    ],
)
def test_error_of_a_proxy_is_explained(status, explanation, may_have_applied):
    async def case():
        async with server([sized(b"<html>\xff").replace(b"200", b"%d" % status)]) as (url, _):
            await post(url)

    with pytest.raises(Error, match=explanation) as raised:
        asyncio.run(case())
    assert raised.value.may_have_applied == may_have_applied


@pytest.mark.parametrize(
    ("header", "seconds"), [("5", 5), ("DATE", 1000), ("-1", 0), ("nan", 0), ("9" * 400, 0)]
)
def test_retry_after_is_a_number_or_a_date(header, seconds):
    async def case():
        line = f"Retry-After: {header}\r\n".replace("DATE", formatdate(time.time() + 1000, usegmt=True))
        async with server([sized(b"", line.encode()).replace(b"200 OK", b"429 No")]) as (url, _):
            await post(url)

    with pytest.raises(Error) as raised:
        asyncio.run(case())
    assert raised.value.retry_after_seconds == pytest.approx(seconds, rel=0.1)
