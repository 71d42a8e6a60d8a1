"""Turns the HTTP errors of gateways and proxies into raylite's, which say whether the request may have run."""

from __future__ import annotations

import time
from contextlib import suppress
from email.utils import mktime_tz, parsedate_tz
from typing import Final, NamedTuple

import msgspec

from raylite.protocol import limits
from raylite.protocol.errors import Error, NoReply, ParameterError, Unauthorized, Unreachable
from raylite.protocol.hrana.errors import REJECTED_CODE, ErrorDetails
from raylite.protocol.versions import RELEASE
from raylite.router.remote.address import TOKEN_VARIABLE

PROXY_ADVICE: Final = "Check the variables HTTP_PROXY, HTTPS_PROXY and NO_PROXY."
_BODY_LIMIT_ADVICE: Final = (
    f"Raise the proxy's limit to {limits.HRANA_BODY_BYTES >> 20} MiB. In nginx, it is `client_max_body_size`."
)
_PROXY_REASONS: Final = {
    413: "a proxy refused the size of the request",
    502: "a proxy could not reach the gateway, or lost its connection to it",
    503: "a proxy has no gateway that is ready",
    504: "a proxy stopped waiting for the gateway",
}
"""What a status means if its body is not the gateway's."""


class HttpRequest(NamedTuple):
    """A request to the gateway with the URL `gateway`. `is_write` stands for `WRITE_HEADER`."""

    method: str
    gateway: str
    path: str
    token: str
    body: bytes
    proxy: str | None
    is_write: bool

    def __repr__(self) -> str:
        return f"{self.method} {self.gateway}{self.path}"  # without the token


class HttpResponse(NamedTuple):
    """A response, with its `Retry-After` header or ""."""

    status: int
    body: bytes
    retry_after: str = ""


class ErrorBody(msgspec.Struct):
    """The fields of Hrana's errors and of the REST API's."""

    raylite: ErrorDetails | None = None
    message: str = ""
    code: str = ""
    errors: list[dict[str, object]] = []
    retry_after_seconds: float = 0.0


def error_from_response(url: str, response: HttpResponse) -> Error:
    """Return the error for a status other than 200."""
    try:
        body = msgspec.json.decode(response.body, type=ErrorBody)
    except (msgspec.DecodeError, UnicodeError):
        body = ErrorBody()
    error = _error_from_status(url, response.status, body)
    error.retry_after_seconds = max(0.0, body.retry_after_seconds or _parse_retry_after(response.retry_after))
    return error


def proxy_error(url: str, status: int) -> Error:
    """Return the error for a forward proxy that has not connected the client to the gateway."""
    if status == 407:
        return Unauthorized(url, "HTTP status 407: the proxy wants a valid user and password", PROXY_ADVICE)
    return Unreachable(url, f"HTTP status {status}: the proxy did not connect to the gateway", PROXY_ADVICE)


def _error_from_status(url: str, status: int, body: ErrorBody) -> Error:
    if body.raylite is not None:
        return body.raylite.to_error()
    text = body.message or "; ".join(str(one.get("message")) for one in body.errors)
    detail = text.partition(". Nothing was run")[0] or _PROXY_REASONS.get(status, "")
    reason = f"HTTP status {status}: {detail}".removesuffix(": ")
    if status in (401, 403):
        return Unauthorized(url, reason, f"Pass a token with enough access, or set {TOKEN_VARIABLE}.")
    if status == 407:
        return proxy_error(url, status)
    if status in (408, 429) or (status == 503 and body.code == REJECTED_CODE):
        return Unreachable(url, reason)
    if status in (400, 413):
        return ParameterError(f"{url}: {reason}", _BODY_LIMIT_ADVICE if status == 413 and not text else "")
    if 300 <= status < 500 and status not in (424, 499):
        advice = (
            f"Check the URL. It must lead to a gateway of raylite {RELEASE} or later, without a redirect."
        )
        return ParameterError(f"{url}: {reason}", advice)
    return NoReply(url, reason)  # a proxy may have lost the gateway after it sent the request


def _parse_retry_after(header: str) -> float:
    """Return the seconds that the header asks for, as a number or as a date, or 0.0."""
    with suppress(ValueError, OverflowError):
        return mktime_tz(date) - time.time() if (date := parsedate_tz(header)) else float(int(header))
    return 0.0
