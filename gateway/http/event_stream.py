"""Sends server-sent events: the wire format, heartbeats, and the reasons for which one ends."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from raylite.gateway.http.access import Access
from raylite.gateway.http.envelope import (
    ERRORS_WITH_HTTP_RESPONSE,
    error_response,
    error_status_code_and_message,
    replace_unicode_surrogates,
)
from raylite.gateway.http.reading import CancelOnDisconnect, RejectedRequest, rejecting, wait_for_disconnect
from raylite.gateway.http.results import encode_json
from raylite.protocol import limits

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
    return b"".join([head.encode(), b"data: ", *encode_json(data), b"\n\n"])


class EventStream(Response):
    """A response of server-sent events that lasts until the client disconnects or an error occurs.

    The next event is produced only after the server has taken the previous one, so a slow client builds up no queue.

    Args:
        access: The request's access. The stream ends when the client loses it.
        events: The events to send.
        is_stopping: The stream ends soon after this returns true.
    """

    media_type = EVENT_STREAM_MEDIA_TYPE

    def __init__(
        self, access: Access, events: EncodedEventGenerator, is_stopping: Callable[[], bool]
    ) -> None:
        self.status_code = 200
        self.background = None
        self.init_headers(_RESPONSE_HEADERS)
        self._access = access
        self._events = events
        self._is_stopping = is_stopping

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the event stream, or an HTTP error response if producing the first event fails."""
        request = Request(scope, receive)
        ticket = self._access.ticket
        try:
            async with aclosing(self._events):
                self._raise_if_stopping()
                with rejecting(429):
                    ticket.move_to(ticket.client.budget.event_streams)
                with CancelOnDisconnect(request):
                    first = await self._next_event()
                await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
                last = await self._send_events_until_error(request, send, first or _HEARTBEAT_COMMENT)
        except ERRORS_WITH_HTTP_RESPONSE as error:
            await error_response(error)(scope, receive, send)
        else:
            await send({"type": "http.response.body", "body": last})

    async def _next_event(self) -> bytes:
        await self._access.ticket.client.pause()
        return await anext(self._events)

    def _raise_if_stopping(self) -> None:
        if self._is_stopping():
            raise RejectedRequest(503, _GATEWAY_STOPPING_MESSAGE)

    async def _send_events_until_error(self, request: Request, send: Send, chunk: bytes) -> bytes:
        """Send `chunk`, and then further events and heartbeats, until an error occurs or the client disconnects.

        Return the encoded `error` event for the caller to send, or empty bytes after a disconnect.
        """
        clock = asyncio.get_running_loop().time
        client = self._access.ticket.client
        disconnect = asyncio.create_task(wait_for_disconnect(request))
        producing: asyncio.Task[bytes] | None = None
        sent_at = clock()
        try:
            while True:
                if chunk or clock() - sent_at >= limits.HTTP_HEARTBEAT_SECONDS:
                    await send(
                        {"type": "http.response.body", "body": chunk or _HEARTBEAT_COMMENT, "more_body": True}
                    )
                    chunk = b""
                    sent_at = clock()
                producing = producing or asyncio.create_task(client.metered(self._next_event()))
                await asyncio.wait(
                    (producing, disconnect),
                    timeout=limits.ACCESS_RECHECK_SECONDS,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                if disconnect.done():
                    return b""
                try:
                    self._raise_if_stopping()
                    await self._access.check_again()
                    if producing.done():
                        chunk = producing.result()
                        producing = None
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
