"""Sends single requests to a gateway, and tells those that did not run from those whose outcome is unknown."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import Final, Self, TypeVar
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

import aiohttp
import msgspec

from raylite.protocol import limits
from raylite.protocol.errors import Error, LimitExceeded, NoReply, ParameterError, Unauthorized, Unreachable
from raylite.protocol.hrana.errors import REJECTED_CODE, ErrorDetails
from raylite.protocol.hrana.extension import ExtensionRequest, ExtensionResponse
from raylite.protocol.hrana.messages import Close
from raylite.protocol.hrana.values import json_decoder
from raylite.router.remote.address import TOKEN_VARIABLE
from raylite.router.remote.blocking_http import BROKEN_RESPONSE_ERRORS, BlockingPost
from raylite.router.remote.connections import HttpConnections
from raylite.runtime.platform.green_threads import is_half_patched
from raylite.runtime.platform.retry import retry
from raylite.runtime.platform.signals import reraise_if_from_signal_handler

ResultT = TypeVar("ResultT")

_REST_PATH: Final = "/client/v4/accounts/raylite/d1"
_PIPELINE_PATH: Final = "/db/{}/v3/pipeline"
_NOT_RUNNING_ADVICE: Final = "Check the URL, and that its gateway is running."
_LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1", "::1")


class _ErrorBody(msgspec.Struct):
    """The fields of Hrana's errors and of the REST API's."""

    raylite: ErrorDetails | None = None
    message: str = ""
    code: str = ""
    errors: list[dict[str, object]] = []


class _PipelineResult(msgspec.Struct):
    response: ExtensionResponse | Close | None = None
    error: _ErrorBody | None = None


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

    def __deepcopy__(self, _memo: object) -> Self:
        return self

    async def pipeline(
        self, name: str, request: ExtensionRequest, kind: type[ResultT], seconds: float
    ) -> ResultT | ErrorDetails:
        """Send one request in a stream of its own. Return its response, or the error with which it failed."""
        body = await self._send(
            "POST", _PIPELINE_PATH.format(name), {"requests": [request, Close()]}, seconds
        )
        return self._first_result(body, kind)

    def reserve_blocking_post(self, name: str) -> BlockingPost | None:
        """Return the argument for `blocking_pipeline`, or None if the event loop must send the request."""
        if self._proxy or is_half_patched():
            return None
        return BlockingPost.to(self.url + _PIPELINE_PATH.format(name))

    def blocking_pipeline(
        self, post: BlockingPost, request: ExtensionRequest, kind: type[ResultT], seconds: float
    ) -> ResultT | ErrorDetails:
        """Do what `pipeline` does, on the calling thread."""
        data = _encode({"requests": [request, Close()]})
        try:
            post.connect(seconds)
        except OSError as error:
            reraise_if_from_signal_handler(error)
            raise Unreachable(self.url, f"cannot connect: {error}", _NOT_RUNNING_ADVICE) from None
        try:
            post.send(self._token, data)
            response = post.receive()
        except BROKEN_RESPONSE_ERRORS as error:
            reraise_if_from_signal_handler(error)
            raise self._lost_response(error, seconds) from None
        return self._first_result(self._decode(*response), kind)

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
        result = (await self._send(method, _REST_PATH + path, body, seconds)).result
        try:
            return msgspec.convert(result, kind)
        except ValueError:
            raise self._malformed_response() from None

    async def system_id(self, seconds: float) -> str:
        """Return the id of the system that the gateway serves. The request needs no token."""
        result = (await self._send("GET", "/system", None, seconds)).result
        if isinstance(result, dict) and isinstance(found := result.get("id"), str):
            return found
        raise self._malformed_response()

    async def _send(self, method: str, path: str, body: object, seconds: float) -> _SuccessBody:
        data = b"" if body is None else _encode(body)
        connections = HttpConnections.of_running_loop()
        failure: Error
        try:
            async with asyncio.timeout(seconds):
                status, content = await connections.request(
                    method, self.url + path, self._token, data, self._proxy
                )
            return self._decode(status, content)
        except aiohttp.InvalidURL:  # its text has the proxy's password
            advice = "Check the URL, and the variables HTTP_PROXY and HTTPS_PROXY."
            failure = Unreachable(self.url, "the URL or its proxy is malformed", advice)
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            failure = Unreachable(self.url, str(error), _NOT_RUNNING_ADVICE)
        except (aiohttp.ClientError, OSError) as error:
            failure = self._lost_response(error, seconds)
        except ValueError:
            failure = self._malformed_response()
        raise failure  # without a context, because aiohttp's errors hold the request's headers

    def _decode(self, status: int, content: bytes) -> _SuccessBody:
        if status != 200:
            raise self._error_from_status(status, content)
        try:
            return _DECODER.decode(content)
        except ValueError as error:
            reraise_if_from_signal_handler(error)
            raise self._malformed_response() from None

    def _lost_response(self, error: Exception, seconds: float) -> NoReply:
        if isinstance(error, TimeoutError):
            return NoReply(self.url, f"no response within {seconds:g} s")
        return NoReply(self.url, f"the connection failed ({type(error).__name__})")

    def _error_from_status(self, status: int, content: bytes) -> Error:
        try:
            body = msgspec.json.decode(content, type=_ErrorBody)
        except ValueError:
            body = _ErrorBody()
        if body.raylite is not None:
            return body.raylite.to_error()
        text = body.message or "; ".join(str(one.get("message")) for one in body.errors)
        reason = f"HTTP status {status}: {text.partition('. Nothing was run')[0]}".removesuffix(": ")
        if status in (401, 403):
            return Unauthorized(
                self.url, reason, f"Pass a token with enough access, or set {TOKEN_VARIABLE}."
            )
        if status in (408, 429) or (status == 503 and body.code == REJECTED_CODE):
            return Unreachable(self.url, reason)
        if 300 <= status < 500 and status not in (424, 499):
            advice = "Check the URL. It must lead to a gateway of raylite 0.3 or later, without a redirect."
            return ParameterError(f"{self.url}: {reason}", "" if status in (400, 413) else advice)
        return NoReply(self.url, reason)  # a proxy may have lost the gateway after it sent the request

    def _malformed_response(self) -> NoReply:
        return NoReply(self.url, "the response is not that of a raylite gateway")


def _encode(body: object) -> bytes:
    data = msgspec.json.encode(body)
    if len(data) > limits.HRANA_BODY_BYTES:
        raise LimitExceeded("the request", len(data), limits.HRANA_BODY_BYTES, "bytes of JSON")
    return data


async def retry_read(attempt: Callable[[], Awaitable[ResultT]]) -> ResultT:
    """Run a request that changes nothing. Retry briefly, so that a load balancer can choose another gateway."""

    async def read() -> ResultT:
        try:
            return await attempt()
        except NoReply as error:
            raise Unreachable(error.database, error.reason) from None

    return await retry(read, {Unreachable: limits.CONNECT_TIMEOUT_SECONDS})
