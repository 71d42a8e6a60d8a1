"""Sends single requests to a gateway, and tells those that did not run from those whose outcome is unknown."""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Awaitable, Callable
from typing import Final, Self, TypeVar
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

import msgspec

from raylite.protocol import limits
from raylite.protocol.errors import (
    LimitExceeded,
    NoReply,
    ParameterError,
    Unreachable,
    UnsupportedVersion,
)
from raylite.protocol.hrana.errors import ErrorDetails
from raylite.protocol.hrana.extension import ExtensionRequest, ExtensionResponse
from raylite.protocol.hrana.messages import Close
from raylite.protocol.hrana.values import json_decoder
from raylite.protocol.versions import PROTOCOL, RELEASE
from raylite.router.remote.address import TOKEN_VARIABLE, is_websocket_wanted
from raylite.router.remote.connections import GatewayConnections
from raylite.router.remote.responses import ErrorBody, HttpRequest, error_from_response
from raylite.router.remote.websocket.wire import Destination
from raylite.runtime.platform.machine import boottime

ResultT = TypeVar("ResultT")

_REST_PATH: Final = "/client/v4/accounts/raylite/d1"
_PIPELINE_PATH: Final = "/db/{}/v3/pipeline"
_MAX_RETRY_SECONDS: Final = 30.0
_LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
_accepted_urls: Final[set[str]] = set()
"""The gateways that are new enough for this client. A system cannot be downgraded while it runs."""


class _PipelineResult(msgspec.Struct):
    response: ExtensionResponse | Close | None = None
    error: ErrorBody | None = None


class _System(msgspec.Struct):
    id: str
    protocol: int = 0


class _SuccessBody(msgspec.Struct):
    results: list[_PipelineResult] = []
    result: object = None


_DECODER: Final = json_decoder(_SuccessBody)


class GatewayClient:
    """A gateway's URL and a token. A pickle has only the URL, and the receiver uses its own RAYLITE_TOKEN.

    A request that may have run raises `NoReply`, unless the gateway says more.
    """

    def __init__(self, url: str, token: str | None = None) -> None:
        token = os.environ.get(TOKEN_VARIABLE, "") if token is None else token
        if not (isinstance(token, str) and token.isascii() and token.strip().isprintable()):
            raise ParameterError("the token must be a str of printable ASCII characters")
        self.url = url
        parts = urlsplit(url)
        self._token = token.strip()
        is_direct = parts.hostname in _LOOPBACK_HOSTS or proxy_bypass(parts.netloc)
        proxy = None if is_direct else getproxies().get(parts.scheme)
        self._proxy = f"http://{proxy}" if proxy and "://" not in proxy else proxy  # as curl does
        self.websocket_destination = (
            Destination(url, self._token) if is_websocket_wanted() and not proxy else None
        )

    def __deepcopy__(self, _memo: object) -> Self:
        return self

    async def pipeline(
        self,
        name: str,
        request: ExtensionRequest,
        kind: type[ResultT],
        seconds: float,
        *,
        is_write: bool = False,
    ) -> ResultT | ErrorDetails:
        """Send one request in a stream of its own. Return its response, or the error with which it failed."""
        body = await self._send(
            "POST", _PIPELINE_PATH.format(name), {"requests": [request, Close()]}, seconds, is_write=is_write
        )
        return self._first_result(body, kind)

    def _first_result(self, body: _SuccessBody, kind: type[ResultT]) -> ResultT | ErrorDetails:
        for result in body.results[:1]:
            if isinstance(result.response, kind):
                return result.response
            if result.error is not None and result.error.raylite is not None:
                return result.error.raylite
        raise self._malformed_response()

    async def rest(
        self, method: str, path: str, kind: type[ResultT], seconds: float, body: object = None
    ) -> ResultT:
        """Call a REST route below the account's `/d1`, and return its result."""
        return self._result(await self._send(method, _REST_PATH + path, body, seconds), kind)

    def _result(self, body: _SuccessBody, kind: type[ResultT]) -> ResultT:
        try:
            return msgspec.convert(body.result, kind)
        except ValueError:
            raise self._malformed_response() from None

    async def system_id(self, seconds: float) -> str:
        """Return the id of the system that a gateway of any release serves. The request needs no token."""
        return (await self._describe_system(seconds)).id

    async def _describe_system(self, seconds: float) -> _System:
        return self._result(await self._send("GET", "/system", None, seconds), _System)

    async def check_protocol(self) -> None:
        """Ask for the gateway's protocol unless it has been accepted already. See `accept_protocol`."""
        if self.url not in _accepted_urls:
            system = await retry_read(lambda: self._describe_system(limits.ACTOR_START_TIMEOUT_SECONDS))
            self.accept_protocol(system.protocol)

    def accept_protocol(self, protocol: int) -> None:
        """Raise `UnsupportedVersion` for a gateway of an earlier release, which would ignore the fields it lacks."""
        if protocol < PROTOCOL:
            raise UnsupportedVersion(
                f"the gateway at {self.url}",
                "an earlier release",
                f"this client needs raylite {RELEASE} or later there",
                "Nothing was changed. Upgrade the gateway's system first, or install its release here.",
            )
        _accepted_urls.add(self.url)

    async def _send(
        self, method: str, path: str, body: object, seconds: float, *, is_write: bool = False
    ) -> _SuccessBody:
        data = b"" if body is None else _encode(body)
        request = HttpRequest(method, self.url, path, self._token, data, self._proxy, is_write)
        response = await GatewayConnections.of_running_loop().request(request, seconds)
        if response.status != 200:
            raise error_from_response(self.url, response)
        try:
            return _DECODER.decode(response.body)
        except ValueError:
            raise self._malformed_response() from None

    def _malformed_response(self) -> NoReply:
        return NoReply(self.url, "the response is not that of a raylite gateway")


def _encode(body: object) -> bytes:
    data = msgspec.json.encode(body)
    if len(data) > limits.HRANA_BODY_BYTES:
        raise LimitExceeded("the request", len(data), limits.HRANA_BODY_BYTES, "bytes of JSON")
    return data


async def retry_read(attempt: Callable[[], Awaitable[ResultT]]) -> ResultT:
    """Run a request that changes nothing. Retry briefly, so that a load balancer can choose another gateway."""

    began = boottime()
    first_failed_at = math.inf
    while True:
        try:
            return await attempt()
        except (Unreachable, NoReply) as error:
            now = boottime()
            first_failed_at = min(first_failed_at, now)  # it takes seconds to notice a dead connection
            wait = max(limits.RETRY_DELAY_SECONDS, error.retry_after_seconds)
            if (
                now - first_failed_at >= limits.CONNECT_TIMEOUT_SECONDS
                or now + wait - began > _MAX_RETRY_SECONDS
            ):
                if isinstance(error, NoReply):
                    raise Unreachable(error.database, error.reason) from None
                raise
        await asyncio.sleep(wait)
