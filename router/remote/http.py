"""Sends HTTP requests to gateways. Import this module late: aiohttp is slow to import, and queries do without it."""

from __future__ import annotations

import asyncio
import io
from typing import Final

import aiohttp

from raylite.protocol import limits
from raylite.protocol.errors import Error, NoReply, Unreachable
from raylite.protocol.hrana.extension import WRITE_HEADER
from raylite.router.remote.dialing import USER_AGENT, connect_error, new_socket, tls_context
from raylite.router.remote.responses import PROXY_ADVICE, HttpRequest, HttpResponse, proxy_error

_HEADERS: Final = {"User-Agent": USER_AGENT, "Content-Type": "application/json"}
_TIMEOUT: Final = aiohttp.ClientTimeout(connect=limits.CONNECT_TIMEOUT_SECONDS)
_LARGE_BODY_BYTES: Final = 64 << 10
"""The size above which aiohttp gets a body as a file, which it sends in parts."""


class HttpPool:
    """One event loop's HTTP connections."""

    def __init__(self) -> None:
        self._sessions: dict[bool, aiohttp.ClientSession] = {}  # by whether the body is large

    async def send(self, request: HttpRequest, seconds: float) -> HttpResponse:
        """Return the response. Raise `NoReply` if the request may have run, and otherwise `Unreachable`."""
        url = request.gateway
        failure: Error
        try:
            async with asyncio.timeout(seconds) as timeout:
                return await self._send(request)
        except aiohttp.InvalidURL:  # its text has the proxy's password
            advice = "Check the URL, and the variables HTTP_PROXY and HTTPS_PROXY."
            failure = Unreachable(url, "the URL or its proxy is malformed", advice)
        except aiohttp.ClientHttpProxyError as error:
            failure = proxy_error(url, error.status)
        except aiohttp.ClientProxyConnectionError as error:
            failure = Unreachable(url, f"the proxy is unreachable: {error}", PROXY_ADVICE)
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            failure = connect_error(url, error)
        except (aiohttp.ClientError, OSError, ValueError) as error:
            reason = f"the connection failed ({type(error).__name__})"
            failure = NoReply(url, f"no response within {seconds:g} s" if timeout.expired() else reason)
        raise failure  # without a context, because aiohttp's errors hold the request's headers

    async def _send(self, request: HttpRequest) -> HttpResponse:
        is_large = len(request.body) > _LARGE_BODY_BYTES
        if (session := self._sessions.get(is_large)) is None:
            session = self._sessions[is_large] = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(
                    limit=0,
                    keepalive_timeout=limits.URL_KEEPALIVE_SECONDS,
                    # A busy gateway may leave a large body unread for long, which the kernel takes for a dead peer.
                    socket_factory=None if is_large else new_socket,
                ),
                timeout=_TIMEOUT,
                cookie_jar=aiohttp.DummyCookieJar(),
                headers=_HEADERS,
            )
        headers = {"authorization": f"Bearer {request.token}"} if request.token else {}
        if is_large and request.is_write:
            headers[WRITE_HEADER] = "1"
        async with session.request(
            request.method,
            request.gateway + request.path,
            data=io.BytesIO(request.body) if is_large else request.body,
            headers=headers,
            proxy=request.proxy,
            ssl=tls_context() if request.gateway[:6].lower() == "https:" else True,
            allow_redirects=False,
        ) as response:
            return HttpResponse(
                response.status, await response.read(), response.headers.get("retry-after", "")
            )

    async def close(self) -> None:
        """Close the connections."""
        for session in self._sessions.values():
            await session.close()
