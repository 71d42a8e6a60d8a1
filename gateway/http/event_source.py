"""Adapts the event routes to `EventSource` clients, which never reconnect after a status other than 200.

Other clients may check the status, or read every `data` line as a change, so their responses stay as they are.
"""

from __future__ import annotations

from typing import Final

import msgspec
from starlette.datastructures import Headers
from starlette.types import Message, Scope, Send

from raylite.gateway.http.event_stream import EVENT_STREAM_MEDIA_TYPE, encode_server_sent_event

_EVENT_STREAM_URL_SUFFIXES: Final = ("/watch", "/changes")
_RETRYABLE_STATUSES: Final = (429, 503)
_EVENT_STREAM_HEADERS: Final = [
    (b"content-type", EVENT_STREAM_MEDIA_TYPE.encode()),
    (b"cache-control", b"no-store"),
]


def is_event_source_request(scope: Scope) -> bool:
    """Return whether a request for a stream has the headers of an `EventSource`.

    An `EventSource` fetches with the cache mode `no-store`, for which the Fetch standard adds `Pragma: no-cache`.
    `Accept` alone would also match clients that parse the stream themselves.
    """
    if not scope["path"].endswith(_EVENT_STREAM_URL_SUFFIXES):
        return False
    headers = Headers(scope=scope)
    return headers.get("accept") == EVENT_STREAM_MEDIA_TYPE and headers.get("pragma") == "no-cache"


def send_retryable_errors_as_events(send: Send) -> Send:
    """Wrap an ASGI `send` so that a 429 or 503 response becomes an event stream with status 200.

    The stream has a `retry` field and an `error` event, so that an `EventSource` reconnects.
    """
    refusal: Message | None = None
    body = bytearray()

    async def adapted(message: Message) -> None:
        nonlocal refusal
        if message["type"] == "http.response.start" and message["status"] in _RETRYABLE_STATUSES:
            refusal = message
        elif refusal is None:
            await send(message)
        else:
            body.extend(message.get("body", b""))
            if not message.get("more_body"):
                await send({**refusal, "status": 200, "headers": _EVENT_STREAM_HEADERS})
                await send({**message, "body": _error_response_as_events(refusal, body)})

    return adapted


def _error_response_as_events(start: Message, body: bytearray) -> bytes:
    retry_ms = 1000 * int(Headers(raw=[*start["headers"]]).get("retry-after", "1"))
    error = msgspec.json.decode(body)["errors"][0]
    return b"retry: %d\n%b" % (
        retry_ms,
        encode_server_sent_event("error", {"status": start["status"], **error}),
    )
