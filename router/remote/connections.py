"""The connections to gateways that the handles of one event loop share."""

from __future__ import annotations

import asyncio
import gc
import os
import secrets
import sys
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.lru import BoundedStringKeyCache
from raylite.router.background import background
from raylite.router.exit_order import register_exit_handler
from raylite.router.query.queues import QueryQueues
from raylite.router.remote.responses import HttpRequest, HttpResponse
from raylite.router.remote.websocket.pool import WebSocketPool

if TYPE_CHECKING:
    from raylite.router.remote.http import HttpPool

_late_import: Final = threading.RLock()
"""Makes a fork wait. A child that inherits an unfinished import would wait for it for ever."""


class GatewayConnections:
    """A pool of connections, which closes when its event loop ends.

    Attributes:
        client_id: Tells this client's query numbers from those of others, such as a forked sibling.
        queues: Limit the concurrent queries to each database.
        http_turns: Limit the queries that have just been sent to each gateway over HTTP.
        rollbacks: Ends each open transaction, by its id. The primary cannot see this process exit, and would keep
            other writers waiting until the idle timeout.
    """

    def __init__(self) -> None:
        self._http: HttpPool | None = None
        self._is_cleanup_arranged = False
        self.websockets = WebSocketPool()
        self.client_id = secrets.token_hex(8)
        self.rollbacks = BoundedStringKeyCache[Callable[[], Coroutine[object, object, object]]](
            limits.WAITING_QUERIES
        )
        self.queues = QueryQueues(limits.URL_CLIENT_QUERIES)
        self.http_turns = QueryQueues(limits.URL_HTTP_QUERIES)
        self._lifetime = self._close_with_loop()

    @classmethod
    def of(cls, loop: asyncio.AbstractEventLoop) -> GatewayConnections:
        """Return a loop's pool, and create it on first use. Any thread may call this method."""
        if (found := _by_loop.get(loop)) is None:
            for ended in [one for one in [*_by_loop] if one.is_closed()]:
                _by_loop.pop(ended, None)
            found = _by_loop.setdefault(loop, cls())
        return found

    @classmethod
    def of_running_loop(cls) -> GatewayConnections:
        """Return the running loop's pool."""
        return cls.of(asyncio.get_running_loop())

    async def request(self, request: HttpRequest, seconds: float) -> HttpResponse:
        """Send a request by HTTP. See `HttpPool.send`."""
        if self._http is None:
            with _late_import:
                from raylite.router.remote.http import HttpPool  # noqa: PLC0415

            self._http = HttpPool()
            await self.close_when_loop_ends()
        return await self._http.send(request, seconds)

    async def close_when_loop_ends(self) -> None:
        """Arrange for the cleanup. Call this before opening a connection."""
        if not self._is_cleanup_arranged:
            self._is_cleanup_arranged = True
            await anext(self._lifetime)

    async def close(self) -> None:
        """Roll back the open transactions, and close the connections."""
        await self._lifetime.aclose()

    async def _roll_back(self) -> None:
        rollbacks = [*self.rollbacks.values()]
        self.rollbacks.clear()
        await asyncio.gather(*(one() for one in rollbacks), return_exceptions=True)

    async def _close_with_loop(self) -> AsyncGenerator[None]:
        """Clean up when `asyncio.run` closes this generator, which it does after it has cancelled all tasks."""
        try:
            yield
        finally:
            await self._roll_back()
            _by_loop.pop(asyncio.get_running_loop(), None)
            await self.websockets.close()
            if self._http is not None:
                await self._http.close()


_by_loop: Final[dict[asyncio.AbstractEventLoop, GatewayConnections]] = {}


def _close_background_connections() -> None:
    if (loop := background.loop_if_started) and (found := _by_loop.get(loop)):
        with suppress(Error):
            background.run(found.close(), limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS)


def _abandon_parents_connections() -> None:
    """Leak the inherited pools. Their finalizers would close connections that the parent still uses."""
    if _by_loop:
        gc.freeze()  # a pool and its generator form a cycle, so only the collector could free them
        _by_loop.clear()


register_exit_handler(_close_background_connections)
if sys.platform != "win32":
    os.register_at_fork(after_in_child=_abandon_parents_connections)
    os.register_at_fork(
        before=_late_import.acquire, after_in_parent=_late_import.release, after_in_child=_late_import.release
    )
