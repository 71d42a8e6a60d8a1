"""Tells a driver what to change when its URL cannot work."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.websockets import WebSocket, WebSocketDisconnect

from raylite.gateway.http.results import JsonResponse
from raylite.protocol.hrana.errors import REJECTED_CODE

_USE_HTTP: Final = {
    "message": "raylite serves Hrana by HTTP POST, not over WebSocket. Begin the URL with http:// or https://",
    "code": REJECTED_CODE,
}
_JSON_SUBPROTOCOLS: Final = ("hrana3", "hrana2", "hrana1")
_POLICY_VIOLATION: Final = 1008


async def ask_for_slash(_: Request) -> Response:
    """Respond to a driver that has replaced the last part of the URL."""
    message = "the driver has dropped the database's name. End the URL with a slash, as in /db/NAME/"
    return JsonResponse({"message": message, "code": REJECTED_CODE}, 404)


async def ask_for_http(_: Request) -> Response:
    """Respond to a WebSocket handshake that a proxy or the server has turned into a plain GET."""
    return JsonResponse(_USE_HTTP, 404)


async def refuse_websocket(socket: WebSocket) -> None:
    """Accept the connection and fail Hrana's `hello`, because drivers do not show why a handshake was refused."""
    offered = socket.scope.get("subprotocols", ())
    with suppress(WebSocketDisconnect):
        await socket.accept(next((one for one in _JSON_SUBPROTOCOLS if one in offered), None))
        await socket.send_json({"type": "hello_error", "error": _USE_HTTP})
        await socket.close(_POLICY_VIOLATION, _USE_HTTP["message"])
