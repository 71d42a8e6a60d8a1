"""uvicorn's HTTP connection, with limits on what it buffers before a request is admitted."""

from __future__ import annotations

import asyncio
from typing import Any, Final, cast

from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from raylite.protocol import limits

_TOO_LARGE_MESSAGE: Final = b"the request's URL and headers are too large. Nothing was run."
_TOO_LARGE_RESPONSE: Final = (
    b"HTTP/1.1 431 Request Header Fields Too Large\r\ncontent-type: text/plain\r\nconnection: close\r\n"
    b"content-length: %d\r\n\r\n%b" % (len(_TOO_LARGE_MESSAGE), _TOO_LARGE_MESSAGE)
)


class HttpConnection(HttpToolsProtocol):
    """uvicorn limits neither a request's head, nor the trailers of a chunked body, nor pipelined requests."""

    _head_bytes = 0
    """The bytes since the parser last completed a head, or delivered a part of a body."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._joining = _JoiningTransport(transport)
        super().connection_made(cast("asyncio.Transport", self._joining))

    def data_received(self, data: bytes) -> None:
        while data and not self._joining.is_closing():
            room = limits.HTTP_HEAD_BYTES - self._head_bytes
            part, data = data[:room], data[room:]
            self._head_bytes += len(part)
            super().data_received(part)
            if (
                self._head_bytes >= limits.HTTP_HEAD_BYTES
                or len(self.pipeline) > limits.HTTP_PIPELINED_REQUESTS
            ):
                self._refuse()

    def on_headers_complete(self) -> None:
        self._head_bytes = 0
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        super().on_body(body)

    def _refuse(self) -> None:
        # The client would take the status for the response to an earlier request, which may be a running write.
        if not self.transport.is_closing() and (self.cycle is None or self.cycle.response_complete):
            self.transport.write(_TOO_LARGE_RESPONSE)
        self.transport.close()

    def on_response_complete(self) -> None:
        self._joining.flush()  # the response to HEAD has no body
        super().on_response_complete()


class _JoiningTransport:
    """Holds the head of a successful response until its body begins. A stream has no length, and so is not held.

    A second write would cost the gateway a system call, and its client a packet and a wake-up.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._head = b""
        self.is_closing = transport.is_closing

    def write(self, data: bytes) -> None:
        if self._head or data[:12] != b"HTTP/1.1 200" or b"\ncontent-length" not in data:
            if not self.is_closing():  # uvicorn tells only the last pipelined request of a disconnect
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
