"""Opens the WebSockets of one event loop, and decides when its queries use HTTP instead."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import defaultdict
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from typing import Final

import aiohappyeyeballs

from raylite.protocol import limits
from raylite.protocol.errors import Error, Unreachable
from raylite.router.query.calling_thread import call_soon_unless_closed
from raylite.router.remote.dialing import connect_error, new_socket, tls_context
from raylite.router.remote.websocket.shared import RENEWAL_SECONDS, SharedSocket
from raylite.router.remote.websocket.wire import Destination, UpgradeRefused, not_run_error
from raylite.runtime.platform.machine import boottime

_LOGGER: Final = logging.getLogger("raylite.transport")
_NEXT_ADDRESS_SECONDS: Final = 0.25
"""The head start of each address of a name over the next one (RFC 8305)."""
_TEMPORARY_STATUSES: Final = (408, 421, 429, 502, 503, 504)
_TEMPORARY_FALLBACK_SECONDS: Final = 2.0
_HANDSHAKE_RETRIES: Final = 3


@dataclass
class _Server:
    """What a client has learned about a URL.

    Attributes:
        http_until: The `boottime` before which no WebSocket is opened, or 0.0 unless the client has fallen back.
        retries_left: How many more handshakes may go unanswered before the client tries HTTP. Where one has
            succeeded before, the likely cause is a gateway that hangs, and not a proxy that drops handshakes.
        latest: The last connection that reached an address.
        unreachable: Why the last attempt to connect failed, if it did. A query whose deadline cuts the next one
            short reports this error, which may name a bad certificate.
    """

    http_until: float = 0.0
    retries_left: int = 0
    latest: SharedSocket | None = None
    unreachable: Error | None = None


class WebSocketPool:
    """One event loop's WebSockets, one for each gateway and token."""

    def __init__(self) -> None:
        self._current: dict[Destination | None, SharedSocket] = {}
        self._unclosed: set[SharedSocket] = set()
        self._dials: dict[Destination, asyncio.Task[SharedSocket | Error | None]] = {}
        self._servers: defaultdict[str, _Server] = defaultdict(_Server)

    def get_if_open(self, destination: Destination | None) -> SharedSocket | None:
        """Return the connection that takes queries now. Any thread may call this method."""
        found = self._current.get(destination)
        if found is None or not found.is_usable:
            return None
        if (now := boottime()) > found.renew_at:
            found.renew_at = now + RENEWAL_SECONDS
            call_soon_unless_closed(found.handshake.get_loop(), partial(self._start_dial, found.destination))
        return found

    async def acquire(self, destination: Destination, seconds: float) -> SharedSocket | None:
        """Return a usable connection, or None if the query must go by HTTP. After an error, nothing was sent."""
        if (found := self.get_if_open(destination)) is not None:
            return found
        server = self._servers[destination.url]
        is_full = len({*self._current, *self._dials, destination}) > limits.URL_WEBSOCKET_TOKENS
        if is_full or boottime() < server.http_until:
            return None
        dial = self._start_dial(destination)
        if server.http_until:  # the last handshake failed, so no query waits for this one
            return None
        await asyncio.wait([dial], timeout=seconds if server.retries_left else seconds / 2)
        if not dial.done() and server.unreachable is not None:
            raise server.unreachable.with_traceback(None)
        if not (dial.done() or server.retries_left):
            return None
        if not dial.done() or dial.cancelled():
            raise connect_error(destination.url, TimeoutError())
        if isinstance(opened := dial.result(), Error):
            raise opened.with_traceback(None)
        if opened is not None and not opened.is_usable:
            raise not_run_error(destination.url)
        return opened

    async def close(self) -> None:
        """Close all connections."""
        for dial in self._dials.values():
            dial.cancel()
        await asyncio.gather(*self._dials.values(), return_exceptions=True)
        for one in [*self._unclosed]:
            one.close()
        await asyncio.sleep(0)  # a transport closes its socket in the next iteration

    def _start_dial(self, destination: Destination) -> asyncio.Task[SharedSocket | Error | None]:
        if (dial := self._dials.get(destination)) is None:
            dial = self._dials[destination] = asyncio.create_task(self._dial(destination))
            dial.add_done_callback(lambda _: self._dials.pop(destination))
        return dial

    async def _dial(self, destination: Destination) -> SharedSocket | Error | None:
        server = self._servers[destination.url]
        try:
            opening = SharedSocket(destination, self._on_closed)
        except ValueError:  # a malformed URL, which the request by HTTP reports
            return None
        self._unclosed.add(opening)
        with ExitStack() as undo:
            undo.callback(opening.close)
            try:
                async with asyncio.timeout(limits.CONNECT_TIMEOUT_SECONDS):
                    await _connect(opening, server)
            except (OSError, UnicodeError, Error) as error:
                opening.has_failed = True
                server.unreachable = (
                    error if isinstance(error, Error) else connect_error(destination.url, error)
                )
                return server.unreachable
            server.unreachable = None
            await asyncio.wait([opening.handshake], timeout=limits.CONNECT_TIMEOUT_SECONDS)
            failure = opening.handshake.result() if opening.handshake.done() else TimeoutError("timed out")
            if failure is not None:
                opening.has_failed = True
                if (retry := _on_handshake_failed(destination.url, server, failure)) is None:
                    self._retire(destination)
                return retry
            undo.pop_all()
        server.retries_left, server.http_until = _HANDSHAKE_RETRIES, 0.0
        if opening.is_usable:
            self._retire(destination)
            self._current[destination] = opening
        return opening

    def _retire(self, destination: Destination) -> None:
        if (old := self._current.get(destination)) is not None:
            old.is_replaced = True

    def _on_closed(self, closed: SharedSocket) -> None:
        self._unclosed.discard(closed)
        if self._current.get(closed.destination) is closed:
            del self._current[closed.destination]


async def _connect(opening: SharedSocket, server: _Server) -> None:
    """Race the addresses of the gateway's name. The one that has just failed starts last."""
    loop = asyncio.get_running_loop()
    uri = opening.uri
    tls = tls_context() if uri.secure else None
    addresses = await _resolve(uri.host, uri.port)
    if (latest := server.latest) is not None and latest.has_failed:
        addresses.sort(key=lambda one: one[4] == latest.address[4])
    connected = await aiohappyeyeballs.start_connection(
        addresses, happy_eyeballs_delay=_NEXT_ADDRESS_SECONDS, socket_factory=new_socket
    )
    opening.address = connected.family, socket.SOCK_STREAM, connected.proto, "", connected.getpeername()
    server.latest = opening
    await loop.create_connection(
        lambda: opening, sock=connected, ssl=tls, server_hostname=uri.host if tls else None
    )


async def _resolve(host: str, port: int) -> list[aiohappyeyeballs.AddrInfoType]:
    try:
        family = socket.AF_INET6 if ip_address(host).version == 6 else socket.AF_INET
    except ValueError:  # only a name needs the application's executor, which may be busy
        return [*await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)]
    return [(family, socket.SOCK_STREAM, 0, "", (host, port))]


def _on_handshake_failed(url: str, server: _Server, failure: OSError) -> Unreachable | None:
    """Return the error of a query that should try another handshake, or None if it should use HTTP."""
    status = failure.status if isinstance(failure, UpgradeRefused) else 0
    if not status and server.retries_left:
        server.retries_left -= 1
        return connect_error(url, failure)
    if status != 401:  # that concerns one token, and the response by HTTP explains it
        seconds = (
            _TEMPORARY_FALLBACK_SECONDS if status in _TEMPORARY_STATUSES else limits.URL_HTTP_FALLBACK_SECONDS
        )
        server.http_until = boottime() + seconds
        _LOGGER.info("%s: using HTTP instead of a WebSocket for %g s: %s", url, seconds, failure)
    return None
