"""The HTTP connections that the handles of one event loop share."""

from __future__ import annotations

import asyncio
import gc
import os
import secrets
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import suppress
from typing import Final
from weakref import WeakValueDictionary

import aiohttp

from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.versions import RELEASE
from raylite.router.background import background
from raylite.router.exit_order import register_exit_handler


class HttpConnections:
    """A pool of connections, which closes when its event loop ends.

    Attributes:
        client_id: Tells this client's query numbers from those of others, such as a forked sibling.
        rollbacks: Ends each open transaction, by its id. The primary cannot see this process exit, and would keep
            other writers waiting until the idle timeout.
    """

    def __init__(self) -> None:
        self.session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, keepalive_timeout=limits.URL_KEEPALIVE_SECONDS),
            timeout=aiohttp.ClientTimeout(connect=limits.CONNECT_TIMEOUT_SECONDS),
            cookie_jar=aiohttp.DummyCookieJar(),
            headers={"user-agent": f"raylite/{RELEASE}", "content-type": "application/json"},
        )
        self.client_id = secrets.token_hex(8)
        self.rollbacks: dict[bytes, Callable[[], Coroutine[object, object, object]]] = {}
        self._query_slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._lifetime = self._close_with_loop()

    @classmethod
    async def of_running_loop(cls) -> HttpConnections:
        """Return the running loop's pool, and create it on first use."""
        loop = asyncio.get_running_loop()
        if (found := _by_loop.get(loop)) is None:
            for ended in [one for one in [*_by_loop] if one.is_closed()]:
                _by_loop.pop(ended, None)
            found = _by_loop[loop] = cls()
            await anext(found._lifetime)
        return found

    def query_slots(self, database_id: str) -> asyncio.Semaphore:
        """Return the limit on one database's concurrent queries, each of which needs a connection."""
        return self._query_slots.setdefault(database_id, asyncio.Semaphore(limits.URL_CLIENT_QUERIES))

    async def _close_with_loop(self) -> AsyncGenerator[None]:
        """Clean up when `asyncio.run` closes this generator, which it does after it has cancelled all tasks."""
        try:
            yield
        finally:
            await asyncio.gather(*(one() for one in self.rollbacks.values()), return_exceptions=True)
            _by_loop.pop(asyncio.get_running_loop(), None)
            await self.session.close()


_by_loop: Final[dict[asyncio.AbstractEventLoop, HttpConnections]] = {}


def _close_background_connections() -> None:
    if (loop := background.loop_if_started) and (found := _by_loop.get(loop)):
        with suppress(Error):
            background.run(found._lifetime.aclose(), limits.SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS)


def _abandon_parents_connections() -> None:
    """Leak the inherited pools. Their finalizers would close connections that the parent still uses."""
    if _by_loop:
        gc.freeze()  # a pool and its generator form a cycle, so only the collector could free them
        _by_loop.clear()


register_exit_handler(_close_background_connections)
if sys.platform != "win32":
    os.register_at_fork(after_in_child=_abandon_parents_connections)
