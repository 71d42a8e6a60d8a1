"""Serve the web pages from this process, to browsers that have the printed secret key."""

# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# NiceGUI leaves parts of its types open.

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final
from urllib.parse import parse_qsl, urlencode

import uvicorn
from fastapi import FastAPI
from nicegui import ui
from starlette.requests import HTTPConnection
from starlette.responses import PlainTextResponse, RedirectResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from raylite.protocol.errors import Unreachable
from raylite.protocol.patterns import is_glob_pattern
from raylite.runtime.platform.machine import describe_exception
from raylite.ui.downloads import DOWNLOAD_ROUTE, PendingDownloads
from raylite.ui.pages import WebPages
from raylite.ui.system import System

ACCESS_KEY_COOKIE_NAME: Final = "raylite-ui"
BROWSER_RECONNECT_TIMEOUT_SECONDS: Final = 60.0
"""How long a browser may stay disconnected. After that it reloads the page, and loses its sorting and unsaved edits."""


class AccessKeyMiddleware:
    """ASGI middleware that rejects requests without the web UI's secret access key.

    A browser's first request has the key in its URL. The response stores the key in a same-site cookie,
    which authorizes later requests and which other sites cannot use.
    """

    def __init__(self, app: ASGIApp, key: str) -> None:
        self._app = app
        self._key = key

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Check the key of an HTTP request or WebSocket connection, and pass it on or reject it."""
        if scope["type"] not in ("http", "websocket"):
            await self._app(scope, receive, send)
            return
        query = parse_qsl(scope["query_string"].decode("latin-1"), keep_blank_values=True)
        # Cookies ignore the port, and a user may run one web UI for each gateway or token.
        cookie = f"{ACCESS_KEY_COOKIE_NAME}-{scope['server'][1]}"
        given = dict(query).get("key", "")
        if scope["type"] == "http" and secrets.compare_digest(given.encode(), self._key.encode()):
            rest = urlencode([pair for pair in query if pair[0] != "key"])
            answer = RedirectResponse(scope["path"] + (rest and f"?{rest}"), 303)
            answer.set_cookie(cookie, self._key, httponly=True, samesite="strict")
            await answer(scope, receive, send)
        elif secrets.compare_digest(
            HTTPConnection(scope).cookies.get(cookie, "").encode(), self._key.encode()
        ):
            await self._app(scope, receive, send)
        elif scope["type"] == "http":
            words = (
                "Access denied. Open the full URL that `raylite ui` printed, which contains the access key.\n"
            )
            await PlainTextResponse(words, 403)(scope, receive, send)
        else:
            await send({"type": "websocket.close", "code": 1008})


def build_asgi_app(system: System, key: str) -> FastAPI:
    """Return the ASGI application of the web pages, protected by this key."""
    app = FastAPI(openapi_url=None)
    downloads = PendingDownloads()
    app.add_api_route(DOWNLOAD_ROUTE, downloads.send_file)
    WebPages(system, downloads)
    ui.run_with(
        app, title="raylite", show_welcome_message=False, reconnect_timeout=BROWSER_RECONNECT_TIMEOUT_SECONDS
    )
    app.add_middleware(AccessKeyMiddleware, key=key)
    return app


def serve(system: System, host: str, port: int, name: str, ready: Callable[[str], None]) -> None:
    """Serve the web pages until Ctrl-C. `ready` is called with the URL of the database `name`, or of the list."""
    if is_glob_pattern(name):
        name = ""
    elif name:
        system.connect(name)
    key = secrets.token_urlsafe(16)
    try:
        listener = socket.create_server((host, port))
    except OSError as error:
        advice = "Check that --host is an address of this machine, or choose another --port."
        raise Unreachable(f"cannot listen on {host}:{port}", describe_exception(error), advice) from error
    server = uvicorn.Server(uvicorn.Config(build_asgi_app(system, key), log_level="warning"))

    async def run() -> None:
        watching = asyncio.create_task(system.monitor.run()) if system.monitor else None
        ready(f"http://{host}:{listener.getsockname()[1]}/{name and f'database/{name}'}?key={key}")
        try:
            await server.serve(sockets=[listener])
        finally:
            if watching:
                watching.cancel()

    with suppress(KeyboardInterrupt):
        asyncio.run(run())
