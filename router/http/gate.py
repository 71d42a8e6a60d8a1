"""Admission control for the HTTP API: limits on requests in flight, on request rates and on browser origins."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Collection
from contextlib import ExitStack
from typing import Final

import msgspec
from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from raylite.policies import limits
from raylite.policies.hrana.errors import REJECTED_CODE
from raylite.policies.rate import RateLimiter
from raylite.router.http.envelope import CODE_GENERIC_FAILURE, OUTCOME_UNKNOWN_HTTP_STATUS
from raylite.router.http.event_source import is_event_source_request, send_retryable_errors_as_events
from raylite.router.http.event_stream import EVENT_STREAM_MEDIA_TYPE
from raylite.router.http.origins import browser_refusal
from raylite.router.http.reading import client_key_for_limits

_OVERLOADED_MESSAGE: Final = "D1 DB is overloaded. Too many requests queued. Nothing was run. Try again."
_RESPONSE_CHUNK_BYTES: Final = 64 << 10
_SLOT_KEY: Final = "raylite.request_slot"
_GATEWAY_STOPPED_MESSAGE: Final = (
    "the gateway stopped while the request was in flight. A write may or may not have taken effect. "
    "Check whether it did before you retry the request."
)
_RATE_LIMITED_MESSAGE: Final = (
    "this client has exceeded the gateway's rate limit. Nothing was run. Try again later."
)


class AdmissionMiddleware:
    """ASGI middleware that admits or rejects each request.

    A client is identified by its Authorization header, or else by its address. One client may use at most
    half of the request slots. `/health` is admitted without a free slot. An event stream releases its slot
    when it begins, because streams have their own limit.

    A browser's request from a page of another site is rejected. On a gateway without tokens, such a page
    could otherwise run queries without its user's knowledge.

    The body of a rejection has the fields of the binding's protocol, of Cloudflare's API and of Hrana.

    Args:
        application: The ASGI application to protect.
        rate: The maximum number of requests per second for each client, or 0.0 for no limit.
        max_requests: The number of request slots.
        local: Whether the gateway runs without tokens. A request must then name a loopback host, and must not
            come from a page of another origin.
        allowed_origins: The origins whose pages are admitted nevertheless.
    """

    def __init__(
        self,
        application: ASGIApp,
        rate: float = 0.0,
        max_requests: int = limits.HTTP_REQUESTS,
        *,
        local: bool = False,
        allowed_origins: Collection[str] = (),
    ) -> None:
        self._allowed_origins = allowed_origins
        self._application, self._max_requests_in_flight, self._is_loopback_only = (
            application,
            max_requests,
            local,
        )
        self._rate_limiter = RateLimiter(rate, limits.MAX_RATE_LIMITER_CLIENTS) if rate else None
        self.requests_in_flight = 0
        self._in_flight_count_by_client = Counter[str]()
        self._unsent_response_bytes_by_client = Counter[str]()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Reject the request, or pass it to the application."""
        if scope["type"] != "http":
            await self._application(scope, receive, send)
            return
        if is_event_source_request(scope):
            send = send_retryable_errors_as_events(send)
        caller = client_key_for_limits(scope)
        rejection = self._check_admission(scope, caller)
        if rejection is not None:
            await rejection(scope, receive, send)
            return

        has_begun, slot = False, ExitStack()

        async def send_counted(message: Message) -> None:
            """Send a message, and count its body against the client's buffered bytes until it is sent."""
            if message["type"] == "http.response.start" and _is_event_stream_response(message):
                slot.close()
            size = len(message.get("body", b""))
            self._unsent_response_bytes_by_client[caller] += size
            try:
                await send_in_parts(message)
            finally:
                self._unsent_response_bytes_by_client[caller] -= size
                if not self._unsent_response_bytes_by_client[caller]:
                    del self._unsent_response_bytes_by_client[caller]

        async def send_in_parts(message: Message) -> None:
            """Send a body in parts.

            Before each part, the server waits until the client has read most earlier ones.
            """
            nonlocal has_begun
            body: bytes = message.get("body", b"")
            for at in range(0, len(body) - _RESPONSE_CHUNK_BYTES, _RESPONSE_CHUNK_BYTES):
                part = {
                    "type": message["type"],
                    "body": body[at : at + _RESPONSE_CHUNK_BYTES],
                    "more_body": True,
                }
                async with asyncio.timeout(limits.HTTP_SENDING_SECONDS):
                    await send(part)
            if len(body) > _RESPONSE_CHUNK_BYTES:
                message = {
                    **message,
                    "body": body[(len(body) - 1) // _RESPONSE_CHUNK_BYTES * _RESPONSE_CHUNK_BYTES :],
                }
            async with asyncio.timeout(limits.HTTP_SENDING_SECONDS):
                await send(message)
            has_begun = True

        self._adjust_in_flight_count(caller, 1)
        slot.callback(self._adjust_in_flight_count, caller, -1)
        try:
            await self._application({**scope, _SLOT_KEY: slot}, receive, send_counted)
        except TimeoutError:  # The client stopped reading. Free its slot; uvicorn closes the connection.
            return
        # The server is stopping. It would respond with 500, which clients retry.
        except asyncio.CancelledError:
            if has_begun:
                raise
            await _rejection_response(OUTCOME_UNKNOWN_HTTP_STATUS, _GATEWAY_STOPPED_MESSAGE)(
                scope, receive, send
            )
        finally:
            slot.close()

    def _adjust_in_flight_count(self, caller: str, change: int) -> None:
        self.requests_in_flight += change
        self._in_flight_count_by_client[caller] += change
        if not self._in_flight_count_by_client[caller]:
            del self._in_flight_count_by_client[caller]

    def _check_admission(self, scope: Scope, caller: str) -> Response | None:
        if refusal := browser_refusal(
            Headers(scope=scope), self._allowed_origins, local=self._is_loopback_only
        ):
            return _rejection_response(403, refusal)
        if scope["path"] == "/health":
            return None
        is_full = (
            self.requests_in_flight >= self._max_requests_in_flight
            or self._unsent_response_bytes_by_client.total() >= limits.HTTP_HELD_BYTES
        )
        is_over_client_share = (
            self._in_flight_count_by_client[caller] >= -(-self._max_requests_in_flight // 2)
            or self._unsent_response_bytes_by_client[caller] >= limits.HTTP_HELD_BYTES // 2
        )
        if is_full or is_over_client_share:
            return _rejection_response(503, _OVERLOADED_MESSAGE, 1.0)
        wait = self._rate_limiter.try_acquire(caller, time.monotonic()) if self._rate_limiter else 0.0
        return _rejection_response(429, _RATE_LIMITED_MESSAGE, wait) if wait > 0 else None


def _is_event_stream_response(start: Message) -> bool:
    return (
        Headers(raw=[*start.get("headers", ())]).get("content-type", "").startswith(EVENT_STREAM_MEDIA_TYPE)
    )


def release_request_slot(scope: Scope) -> None:
    """Stop counting a request as in flight, because it waits for long and has a limit of its own."""
    if slot := scope.get(_SLOT_KEY):
        slot.close()


def _rejection_response(status: int, text: str, seconds: float = 0.0) -> Response:
    content = {
        "success": False,
        "error": text,
        "message": text,
        "code": "OUTCOME_UNKNOWN" if status == OUTCOME_UNKNOWN_HTTP_STATUS else REJECTED_CODE,
        "result": None,
        "errors": [{"code": CODE_GENERIC_FAILURE, "message": text}],
        "messages": [],
    }
    headers = {"retry-after": f"{max(1, round(seconds))}"} if seconds else {}
    return Response(msgspec.json.encode(content), status, headers, "application/json")
