"""uvicorn's HTTP connection, with one socket write for a response's head and the start of its body."""

from __future__ import annotations

import asyncio
from typing import Any, cast

from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol


class HttpConnection(HttpToolsProtocol):
    """A second write would cost the gateway a system call, and its client a packet and a wake-up."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._joining = _JoiningTransport(transport)
        super().connection_made(cast("asyncio.Transport", self._joining))

    def on_response_complete(self) -> None:
        self._joining.flush()  # the response to HEAD has no body
        super().on_response_complete()


class _JoiningTransport:
    """Holds the head of a successful response until its body begins. A stream has no length, and so is not held."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._head = b""
        self.is_closing = transport.is_closing

    def write(self, data: bytes) -> None:
        if self._head or data[:12] != b"HTTP/1.1 200" or b"\ncontent-length" not in data:
            self._transport.write(self._head + data)
            self._head = b""
        else:
            self._head = bytes(data)

    def flush(self) -> None:
        if self._head and not self.is_closing():
            self.write(b"")

    def __getattr__(self, name: str) -> Any:
        self.flush()  # `close` must not drop the head
        return getattr(self._transport, name)
