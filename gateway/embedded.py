"""Runs the HTTP API inside a user's ASGI server, with or without the lifespan protocol."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from starlette.types import ASGIApp, Receive, Scope, Send

from raylite.gateway.http.envelope import error_response
from raylite.protocol.errors import Error


class LazyApplication:
    """Starts an application with the server's lifespan, or else at the first request. A mounted one has no lifespan.

    A task holds the application open, so that it also closes when its event loop ends.
    """

    def __init__(self, start: Callable[[], AbstractAsyncContextManager[ASGIApp]]) -> None:
        self._start = start
        self._running: dict[
            asyncio.AbstractEventLoop, tuple[asyncio.Future[ASGIApp], asyncio.Task[None]]
        ] = {}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request. After a failed start, the next request tries again."""
        try:
            application = await asyncio.shield(self._ensure_started()[0])
        except Error as error:
            application = error_response(error)
        await application(scope, receive, send)

    @asynccontextmanager
    async def lifespan(self, _: object) -> AsyncGenerator[None]:
        """Keep the application open for the duration of the block."""
        started, task = self._ensure_started()
        try:
            await asyncio.shield(started)
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])

    def _ensure_started(self) -> tuple[asyncio.Future[ASGIApp], asyncio.Task[None]]:
        loop = asyncio.get_running_loop()
        if loop not in self._running:
            started: asyncio.Future[ASGIApp] = loop.create_future()
            self._running[loop] = started, loop.create_task(self._hold_open(started))
        return self._running[loop]

    async def _hold_open(self, started: asyncio.Future[ASGIApp]) -> None:
        try:
            async with self._start() as application:
                started.set_result(application)
                await asyncio.Event().wait()
        except Exception as error:
            if started.done():
                raise
            started.set_exception(error)
        finally:
            started.cancel()
            del self._running[started.get_loop()]
