"""Sends server-sent events: the wire format, heartbeats, the limit on streams, and the reasons for which one ends."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import aclosing, contextmanager
from typing import Final

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from raylite.policies import limits
from raylite.router.http.envelope import (
    ERRORS_WITH_HTTP_RESPONSE,
    error_response,
    error_status_code_and_message,
    replace_unicode_surrogates,
)
from raylite.router.http.reading import (
    RejectedRequest,
    cancel_on_disconnect,
    client_key_for_limits,
    wait_for_disconnect,
)

EVENT_STREAM_MEDIA_TYPE: Final = "text/event-stream"

EncodedEventGenerator = AsyncGenerator[bytes]
"""An asynchronous generator of encoded server-sent events.

The response begins only after the first item, so that item must not wait for a change. It may be empty.
"""

_RESPONSE_HEADERS: Final = {"cache-control": "no-store", "x-accel-buffering": "no"}
"""The response headers of an event stream. `x-accel-buffering` keeps nginx from holding events back."""
_HEARTBEAT_COMMENT: Final = b": heartbeat\n\n"
_GATEWAY_STOPPING_MESSAGE: Final = (
    "the gateway is stopping. Reconnect with the header Last-Event-ID to continue."
)
_INTERNAL_ERROR_MESSAGE: Final = "the gateway had an internal error, and its log has the traceback"
_LOGGER: Final = logging.getLogger(__name__)


def encode_server_sent_event(name: str, data: object, event_id: str = "") -> bytes:
    """Encode one event. JSON escapes line breaks, so a user's text cannot start another field or event."""
    head = f"event: {name}\nid: {event_id}\n" if event_id else f"event: {name}\n"
    return b"%bdata: %b\n\n" % (head.encode(), msgspec.json.encode(data))


class OpenEventStreams:
    """Counts and limits the open streams of server-sent events. All end soon after the server begins to stop."""

    def __init__(self, is_stopping: Callable[[], bool]) -> None:
        self._is_gateway_stopping = is_stopping
        self._stream_counts_by_client = Counter[str]()

    def raise_if_gateway_stopping(self) -> None:
        """Raise `RejectedRequest` if the gateway is stopping."""
        if self._is_gateway_stopping():
            raise RejectedRequest(503, _GATEWAY_STOPPING_MESSAGE)

    @contextmanager
    def reserve_stream_slot(self, caller: str) -> Generator[None]:
        """Count an event stream as open until the block exits.

        Raises `RejectedRequest` if the gateway is stopping, or if it or this client has too many streams.
        """
        self.raise_if_gateway_stopping()
        max_streams = limits.HTTP_STREAMS
        if self._stream_counts_by_client.total() >= max_streams or self._stream_counts_by_client[caller] >= -(
            -max_streams // 2
        ):
            raise RejectedRequest(
                429,
                f"too many event streams are open. A gateway serves {max_streams:,}, "
                "and one client may use half of them. "
                "Close a stream, or use another gateway.",
            )
        self._stream_counts_by_client[caller] += 1
        try:
            yield
        finally:
            self._stream_counts_by_client[caller] -= 1
            if not self._stream_counts_by_client[caller]:
                del self._stream_counts_by_client[caller]


class EventStream(Response):
    """A response of server-sent events that lasts until the client disconnects or an error occurs.

    The next event is produced only after the server has taken the previous one, so a slow client builds up no queue.

    Args:
        streams: The application's streams.
        events: The events to send.
        check_access: Raises if the client may no longer receive events.
    """

    media_type = EVENT_STREAM_MEDIA_TYPE

    def __init__(
        self,
        streams: OpenEventStreams,
        events: EncodedEventGenerator,
        check_access: Callable[[], Awaitable[None]],
    ) -> None:
        self.status_code, self.background = 200, None
        self.init_headers(_RESPONSE_HEADERS)
        self._open_event_streams, self._encoded_event_generator, self._check_access = (
            streams,
            events,
            check_access,
        )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the event stream, or an HTTP error response if producing the first event fails."""
        request = Request(scope, receive)
        try:
            async with aclosing(self._encoded_event_generator):
                with self._open_event_streams.reserve_stream_slot(client_key_for_limits(scope)):
                    first = await cancel_on_disconnect(request, self._next_event())
                    await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
                    last = await self._send_events_until_error(request, send, first or _HEARTBEAT_COMMENT)
        except ERRORS_WITH_HTTP_RESPONSE as error:
            await error_response(error)(scope, receive, send)
        else:
            await send({"type": "http.response.body", "body": last})

    async def _next_event(self) -> bytes:
        return await anext(self._encoded_event_generator)

    async def _send_events_until_error(self, request: Request, send: Send, chunk: bytes) -> bytes:
        """Send `chunk`, and then further events and heartbeats, until an error occurs or the client disconnects.

        Return the encoded `error` event for the caller to send, or empty bytes after a disconnect.
        """
        clock, check_seconds = asyncio.get_running_loop().time, limits.TOKENS_SECONDS / 2
        disconnect = asyncio.create_task(wait_for_disconnect(request))
        producing: asyncio.Task[bytes] | None = None
        sent_at = checked_at = clock()
        try:
            while True:
                if chunk or clock() - sent_at >= limits.HTTP_HEARTBEAT_SECONDS:
                    await send(
                        {"type": "http.response.body", "body": chunk or _HEARTBEAT_COMMENT, "more_body": True}
                    )
                    chunk, sent_at = b"", clock()
                producing = producing or asyncio.create_task(self._next_event())
                await asyncio.wait(
                    (producing, disconnect), timeout=check_seconds, return_when=asyncio.FIRST_COMPLETED
                )
                if disconnect.done():
                    return b""
                try:
                    self._open_event_streams.raise_if_gateway_stopping()
                    if clock() - checked_at >= check_seconds:
                        await self._check_access()
                        checked_at = clock()
                    if producing.done():
                        chunk, producing = producing.result(), None
                except ERRORS_WITH_HTTP_RESPONSE as error:
                    return _encode_error_event(error)
                except Exception:
                    _LOGGER.exception("internal error in an event stream")
                    return _encode_error_event(RejectedRequest(500, _INTERNAL_ERROR_MESSAGE))
        finally:
            tasks = [task for task in (disconnect, producing) if task is not None]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


def _encode_error_event(error: Exception) -> bytes:
    status, code, text = error_status_code_and_message(error)
    return encode_server_sent_event(
        "error", {"status": status, "code": code, "message": replace_unicode_surrogates(text)}
    )
