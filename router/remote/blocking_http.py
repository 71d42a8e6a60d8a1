"""HTTP requests on blocking sockets, which wake no other thread and cooperate with gevent.

`http.client` would take longer to parse a response's headers than the rest of a query takes, and has no deadline for a
whole response.
"""

from __future__ import annotations

import gzip
import os
import socket
import ssl
import sys
import weakref
import zlib
from collections import defaultdict, deque
from contextlib import suppress
from functools import cache, lru_cache, partial
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

import httptools
from yarl import URL

from raylite.protocol import limits
from raylite.protocol.versions import RELEASE
from raylite.runtime.platform import green_threads
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.signals import reraise_if_from_signal_handler

HEADERS: Final = {"User-Agent": f"raylite/{RELEASE}", "Content-Type": "application/json"}
BROKEN_RESPONSE_ERRORS: Final = (
    OSError,
    EOFError,
    zlib.error,
    httptools.HttpParserError,
    httptools.HttpParserUpgrade,
)
_RECEIVE_BYTES: Final = 64 << 10


class _Server(NamedTuple):
    host: str
    port: int
    uses_tls: bool


class _Connection:
    """A socket that closes when its last user drops it, also after an interrupt."""

    idle_since = 0.0

    def __init__(self, server: _Server, seconds: float) -> None:
        # A `str` would pass through the IDNA codec, and Python 3.11 replaces a signal handler's exception there.
        host: Any = server.host.encode()
        self.socket = socket.create_connection((host, server.port), seconds)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if server.uses_tls:
            self.socket = _tls_context().wrap_socket(self.socket, server_hostname=server.host)

    def __del__(self) -> None:
        if hasattr(self, "socket"):
            self.socket.close()

    def is_reusable(self) -> bool:
        """Return False if the server has closed the connection or may soon. A write would be in doubt."""
        if boottime() - self.idle_since < limits.URL_KEEPALIVE_SECONDS:
            try:
                self.socket.settimeout(0)
                self.socket.recv(1)
            except (BlockingIOError, ssl.SSLWantReadError):
                return True
            except OSError as error:
                reraise_if_from_signal_handler(error)
        return False


class _Pool:
    """The connections to one server. It takes no lock, because a finalizer can use it at any point."""

    def __init__(self) -> None:
        self.idle: deque[_Connection] = deque(maxlen=limits.MAX_BLOCKING_SOCKETS)
        self.requests: weakref.WeakSet[BlockingPost] = weakref.WeakSet()


class BlockingPost:
    """One POST request. Call `connect`, `send`, `receive` and `close` in this order, on one thread."""

    _connection: _Connection | None = None
    _deadline = 0.0

    def __init__(self, server: _Server, head: bytes, pool: _Pool) -> None:
        self._server = server
        self._head = head
        self._pool = pool
        pool.requests.add(self)

    @classmethod
    def to(cls, url: str) -> BlockingPost | None:
        """Return a request, or None if too many are running."""
        server, head = _prepare(url)
        pool = _pools[server, green_threads.socket_owner()]
        return cls(server, head, pool) if len(pool.requests) < limits.MAX_BLOCKING_SOCKETS else None

    def connect(self, seconds: float) -> None:
        """Get a connection, and give the whole request `seconds`. After an `OSError`, nothing was sent."""
        self._deadline = boottime() + seconds
        with suppress(IndexError):
            while self._connection is None:
                idle = self._pool.idle.pop()
                self._connection = idle if idle.is_reusable() else None
        if self._connection is None:
            self._connection = _Connection(self._server, min(seconds, limits.CONNECT_TIMEOUT_SECONDS))

    def send(self, token: str, body: bytes) -> None:
        """Send the request. A server that refuses a large body may respond, and close, before it has all of it."""
        authorization = f"Authorization: Bearer {token}\r\n".encode() if token else b""
        with suppress(BrokenPipeError, ConnectionResetError):
            self._socket().sendall(
                b"%b%bContent-Length: %d\r\n\r\n%b" % (self._head, authorization, len(body), body)
            )

    def receive(self) -> tuple[int, bytes]:
        """Return the status and body of the response, or raise one of `BROKEN_RESPONSE_ERRORS`."""
        parts: list[bytes] = []
        fields: dict[bytes, bytes] = {}
        ended: list[None] = []
        # No callback is Python code, because the parser would swallow an interrupt in it.
        callbacks: Any = SimpleNamespace(
            on_message_begin=ended.clear,
            on_header=fields.__setitem__,
            on_body=parts.append,
            on_message_complete=partial(ended.append, None),
        )
        parser = httptools.HttpResponseParser(callbacks)
        while data := self._socket().recv(_RECEIVE_BYTES):
            parser.feed_data(data)
            if ended and parser.get_status_code() >= 200:
                break
        headers = {name.lower(): value.lower() for name, value in fields.items()}
        if not data and (not parts or b"content-length" in headers or b"transfer-encoding" in headers):
            raise ConnectionResetError
        if data and parser.get_http_version() == "1.1" and b"close" not in headers.get(b"connection", b""):
            self._keep_connection()
        body = b"".join(parts)
        is_compressed = headers.get(b"content-encoding") == b"gzip"
        return parser.get_status_code(), gzip.decompress(body) if is_compressed else body

    def close(self) -> None:
        """End the request. A connection whose response is outstanding is closed."""
        self._pool.requests.discard(self)
        self._connection = None

    def _socket(self) -> socket.socket:
        """Return the socket, with the time that is left as its timeout."""
        if self._connection is None or (seconds := self._deadline - boottime()) <= 0:
            raise TimeoutError
        self._connection.socket.settimeout(seconds)
        return self._connection.socket

    def _keep_connection(self) -> None:
        if (connection := self._connection) is not None:
            self._connection = None
            connection.idle_since = boottime()
            self._pool.idle.append(connection)


@lru_cache(limits.KNOWN_DATABASES)
def _prepare(text: str) -> tuple[_Server, bytes]:
    """Return a URL's server, and the lines that every request to it has."""
    url = URL(text)
    authority = url.raw_authority.removesuffix(f":{url.port}") if url.is_default_port() else url.raw_authority
    headers = {"Host": authority, "Accept-Encoding": "gzip"}
    lines = "".join(f"{name}: {value}\r\n" for name, value in (headers | HEADERS).items())
    server = _Server(url.raw_host or "", url.port or 0, url.scheme == "https")
    return server, f"POST {url.raw_path_qs} HTTP/1.1\r\n{lines}".encode()


@cache
def _tls_context() -> ssl.SSLContext:
    return ssl.create_default_context()


_pools: Final[defaultdict[tuple[_Server, int], _Pool]] = defaultdict(_Pool)

if sys.platform != "win32":
    os.register_at_fork(after_in_child=_pools.clear)
    os.register_at_fork(after_in_child=_tls_context.cache_clear)  # gevent may patch `ssl` in the child
