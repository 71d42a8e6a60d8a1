"""The HTTP connections that the handles of one event loop share."""

from __future__ import annotations

import asyncio
import gc
import io
import os
import secrets
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import suppress
from functools import lru_cache
from typing import Final
from weakref import WeakValueDictionary

import aiohttp
from aiohttp.http import HttpProcessingError
from yarl import URL

from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.versions import RELEASE
from raylite.router.background import background
from raylite.router.exit_order import register_exit_handler

_HEADERS: Final = {"user-agent": f"raylite/{RELEASE}", "content-type": "application/json"}
_TIMEOUT: Final = aiohttp.ClientTimeout(connect=limits.CONNECT_TIMEOUT_SECONDS)
_LARGE_BODY_BYTES: Final = 64 << 10
"""The size above which aiohttp gets a body as a file, which it sends in parts."""
_PREPARED_URLS: Final = 1024


class HttpConnections:
    """A pool of connections, which closes when its event loop ends.

    Attributes:
        client_id: Tells this client's query numbers from those of others, such as a forked sibling.
        rollbacks: Ends each open transaction, by its id. The primary cannot see this process exit, and would keep
            other writers waiting until the idle timeout.
    """

    def __init__(self) -> None:
        self._connector = aiohttp.TCPConnector(limit=0, keepalive_timeout=limits.URL_KEEPALIVE_SECONDS)
        self._prepare = lru_cache(_PREPARED_URLS)(_prepare_post)
        self._session = aiohttp.ClientSession(
            connector=self._connector,
            timeout=_TIMEOUT,
            cookie_jar=aiohttp.DummyCookieJar(),
            headers=_HEADERS,
        )
        self.client_id = secrets.token_hex(8)
        self.rollbacks: dict[bytes, Callable[[], Coroutine[object, object, object]]] = {}
        self._query_slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._last_slots: asyncio.Semaphore | None = None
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
        if (slots := self._query_slots.get(database_id)) is None:
            slots = self._query_slots[database_id] = asyncio.Semaphore(limits.URL_CLIENT_QUERIES)
        self._last_slots = slots  # consecutive queries then need no new semaphore
        return slots

    async def request(
        self, method: str, url: str, token: str, data: bytes, proxy: str | None
    ) -> tuple[int, bytes]:
        """Return the status and body of the response. Raise aiohttp's errors. Only connecting has a timeout."""
        is_large = len(data) > _LARGE_BODY_BYTES
        if method == "POST" and not (proxy or is_large):
            return await self._post_directly(url, token, data)
        async with self._session.request(
            method,
            url,
            data=io.BytesIO(data) if is_large else data,
            headers={"authorization": f"Bearer {token}"} if token else {},
            proxy=proxy,
            allow_redirects=False,
        ) as response:
            return response.status, await response.read()

    async def _post_directly(self, url: str, token: str, data: bytes) -> tuple[int, bytes]:
        """Use aiohttp's pool and parser without its session, which would double the client's time for a query."""
        request, head = self._prepare(url)
        try:
            connection = await self._connector.connect(request, [], _TIMEOUT)
        except TimeoutError:
            raise aiohttp.ConnectionTimeoutError(f"Connection timeout to host {url}") from None
        try:
            protocol = connection.protocol
            if protocol is None or protocol.transport is None or protocol.transport.is_closing():
                raise aiohttp.ServerDisconnectedError
            protocol.set_response_params(read_until_eof=True)
            authorization = f"Authorization: Bearer {token}\r\n" if token else ""
            protocol.transport.write(
                f"{head}{authorization}Content-Length: {len(data)}\r\n\r\n".encode() + data
            )
            message, body = await protocol.read()
            while message.code < 200:
                message, body = await protocol.read()
            content = await body.readany()
            if not body.at_eof():
                content += await body.read()
            connection.release()
        except HttpProcessingError as error:
            connection.close()
            raise aiohttp.ClientPayloadError(error.message) from None
        except BaseException:
            connection.close()  # the response must not reach the connection's next request
            raise
        return message.code, content

    async def _close_with_loop(self) -> AsyncGenerator[None]:
        """Clean up when `asyncio.run` closes this generator, which it does after it has cancelled all tasks."""
        try:
            yield
        finally:
            await asyncio.gather(*(one() for one in self.rollbacks.values()), return_exceptions=True)
            _by_loop.pop(asyncio.get_running_loop(), None)
            await self._session.close()


def _prepare_post(url: str) -> tuple[aiohttp.ClientRequest, str]:
    """Return a request that names the server to connect to, and the lines that every request to the URL has."""
    try:
        request = aiohttp.ClientRequest("GET", URL(url), headers=_HEADERS, loop=asyncio.get_running_loop())
    except ValueError:
        raise aiohttp.InvalidURL(url) from None
    fields = "".join(f"{name}: {value}\r\n" for name, value in request.headers.items() if name != "Accept")
    return request, f"POST {request.url.raw_path_qs} HTTP/1.1\r\n{fields}"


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
