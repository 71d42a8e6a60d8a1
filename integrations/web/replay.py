"""Asks a proxy to replay a writing request in the region of its database's primary."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, MutableMapping
from contextlib import suppress
from typing import Any, Final

from raylite.client.database import AsyncDatabase
from raylite.protocol.errors import Error
from raylite.router.query.router import Router

REGIONS_HEADER: Final = "x-raylite-replay-regions"
"""The proxy's list of the other regions that run the application. A replayed request has none."""
READING_METHODS: Final = ("GET", "HEAD", "OPTIONS")
STATUS: Final = 409

_Message = MutableMapping[str, Any]
_Receive = Callable[[], Awaitable[_Message]]
_Send = Callable[[_Message], Awaitable[None]]


async def replay_headers(router: Router, offered: str) -> dict[str, str]:
    """Return the headers of the response that asks for a replay, or none if the request should run here."""
    with suppress(Error):  # the request's own queries wait for a failover, or report the error
        if (region := await router.primary_region()) in offered.split():
            return {"x-raylite-replay": region, "x-accel-redirect": "@raylite_replay"}
    return {}


class ReplayMiddleware:
    """ASGI middleware that has nginx repeat a writing request in its primary's region, before the application runs.

    GET, HEAD and OPTIONS run where they arrive. So does every request without the
    [proxy's configuration](../guides/read-replication.md#an-application-in-three-regions).

    Args:
        app: The application.
        database: An async function that takes a request's ASGI scope. It returns the `AsyncDatabase` that the request
            writes, or None to run the request here.
    """

    def __init__(
        self,
        app: Callable[[_Message, _Receive, _Send], Awaitable[None]],
        database: Callable[[_Message], Awaitable[AsyncDatabase | None]],
    ) -> None:
        self._app = app
        self._database_of = database

    async def __call__(self, scope: _Message, receive: _Receive, send: _Send) -> None:
        if not (headers := await self._replay_headers(scope)):
            await self._app(scope, receive, send)
            return
        while (await receive()).get("more_body"):  # a close with unread data would reset the connection
            pass
        encoded = [(name.encode(), value.encode()) for name, value in headers.items()]
        await send({"type": "http.response.start", "status": STATUS, "headers": encoded})
        await send({"type": "http.response.body"})

    async def _replay_headers(self, scope: _Message) -> dict[str, str]:
        if scope["type"] == "http" and scope["method"] not in READING_METHODS:
            offered = dict(scope["headers"]).get(REGIONS_HEADER.encode())
            with suppress(Error):  # the application has its own response for a missing database
                if offered and (database := await self._database_of(scope)) is not None:
                    return await replay_headers(database._executor.router, offered.decode("latin-1"))
        return {}
