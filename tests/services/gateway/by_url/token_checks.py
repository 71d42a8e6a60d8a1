"""Checks whether a gateway accepts a token."""

import time
from contextlib import suppress

from tests.services.gateway.by_url.websocket.frames import exchange
from tests.support.http_server import call
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from raylite.protocol import websocket

ACCOUNT = "/client/v4/accounts/a/d1"


def works(url, token):
    status = call(f"{url}/v3/pipeline", token, {"requests": [{"type": "close"}]})[0]
    assert status in (200, 401, 403)
    assert works_on_websocket(url, token) == (status == 200)
    return status == 200


def works_on_websocket(url, token):
    base, _, name = url.replace("http", "ws", 1).partition("/db/")
    options = {"additional_headers": {"Authorization": f"Bearer {token}"}, "proxy": None}
    with (
        suppress(InvalidStatus),
        connect(base + websocket.PATH, subprotocols=[websocket.SUBPROTOCOL], **options) as socket,
    ):
        return exchange(socket, [1, name, None]).status == 400  # only an authorized query is decoded
    return False


def wait_until_refused(url, token):
    deadline = time.monotonic() + 30
    while call(f"{url}/v3/pipeline", token, {"requests": []})[0] == 200:
        assert time.monotonic() < deadline
        time.sleep(0.05)
    assert not works(url, token)
