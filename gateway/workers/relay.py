"""Passes a request's ASGI messages to the worker that owns its state, which admits and serves it like any other.

A link carries one request at a time, so a slow client holds back only its own response.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from raylite.gateway.http.budget import Budget, Client
from raylite.gateway.http.envelope import OUTCOME_UNKNOWN_HTTP_STATUS
from raylite.gateway.http.gate import GATEWAY_STOPPED_MESSAGE, rejection_response
from raylite.gateway.http.origins import checked_origins, with_cors_headers
from raylite.gateway.http.waiting import run_until_waiting
from raylite.gateway.workers.links import Address, Link
from raylite.gateway.workers.ownership import FIRST_WORKER, owner_of
from raylite.protocol import limits
from raylite.protocol.errors import Overloaded
from raylite.protocol.gateways import GatewayOptions

_MAX_IDLE_LINKS_PER_WORKER: Final = 64
_WORKER_DOWN_MESSAGE: Final = (
    "the gateway's worker for this request is restarting or overloaded. Nothing was run. Try again."
)


class Relay:
    """One worker's ASGI application, which serves a request itself or relays it.

    Args:
        index: This worker's position in `addresses`.
        addresses: Where each worker receives relayed requests.
        options: The gateway's options.
        are_all_running: Tells the first worker whether `/ready` may succeed.
    """

    _application: ASGIApp

    def __init__(
        self,
        index: int,
        addresses: Sequence[Address],
        options: GatewayOptions,
        are_all_running: Callable[[], bool] = lambda: True,
    ) -> None:
        self._index = index
        self._addresses = addresses
        self._origins = checked_origins(options.allowed_origins)
        self._are_all_running = are_all_running
        self._rates = Budget(options.max_requests_per_second)
        self._idle_links: list[list[Link]] = [[] for _ in addresses]

    @asynccontextmanager
    async def serving(self, application: ASGIApp) -> AsyncGenerator[None]:
        """Serve the requests that this worker owns with `application`, for the duration of the block."""
        self._application = application
        try:
            async with self._addresses[self._index].serving(self._serve_link):
                yield
        finally:
            for links in self._idle_links:
                while links:
                    links.pop().close()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request from a client's connection."""
        owner = owner_of(scope["path"], len(self._addresses)) if scope["type"] == "http" else None
        if owner is None or owner == self._index:
            await self._serve(scope, receive, send)
        elif rejection := await self._relay(owner, scope, receive, send):
            await with_cors_headers(rejection, self._origins)(scope, receive, send)

    async def count_request(self, client: Client) -> float:
        """Do `Client.count_request` at the first worker, so that `--rate` holds for the whole gateway."""
        if self._index == FIRST_WORKER:
            return self._rates.client(client.name).count_request()
        try:
            async with asyncio.timeout(limits.HTTP_TURN_SECONDS), self._link_to(FIRST_WORKER) as link:
                link.post({"type": "count", "client": client.name})
                return float((await link.receive())["wait_seconds"])
        except OSError:
            raise Overloaded("the gateway's first worker did not check the rate limit", 0) from None

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_unready = scope["path"] == "/ready" and not self._are_all_running()
        await (JSONResponse({"ready": False}, 503) if is_unready else self._application)(scope, receive, send)

    # The worker that has the client's connection

    @asynccontextmanager
    async def _link_to(self, worker: int) -> AsyncGenerator[Link]:
        idle = self._idle_links[worker]
        while idle and not idle[-1].is_open:
            idle.pop().close()
        link = idle.pop() if idle else await self._addresses[worker].connect()
        try:
            yield link
        except BaseException:
            link.close()  # the next request must not get the rest of this response
            raise
        idle.append(link)
        if len(idle) > _MAX_IDLE_LINKS_PER_WORKER:
            idle.pop(0).close()

    async def _relay(self, owner: int, scope: Scope, receive: Receive, send: Send) -> ASGIApp | None:
        """Relay a request and its response. If the owner sends none, return the response to send instead.

        The owner enforces the request's deadlines, and the supervisor kills an owner that hangs.
        """
        rejection: tuple[int, str, float] | None = (503, _WORKER_DOWN_MESSAGE, 1.0)
        # A server that is stopping cancels the request. It would then respond with 500, which clients retry.
        with suppress(OSError, asyncio.CancelledError):
            async with self._link_to(owner) as link:
                rejection = (OUTCOME_UNKNOWN_HTTP_STATUS, GATEWAY_STOPPED_MESSAGE, 0.0)
                passing = asyncio.create_task(_pass_body_and_disconnect(receive, link))
                try:
                    link.post(scope)
                    while (message := await link.receive())["type"] != "end":
                        rejection = None
                        if sending := run_until_waiting(send(message)):
                            await _wait_for_client(sending)
                finally:
                    passing.cancel()
        return rejection_response(*rejection) if rejection else None

    # The owner

    async def _serve_link(self, link: Link) -> None:
        task = asyncio.current_task()
        assert task is not None
        while not task.cancelling():  # the application turns a cancellation into a response
            # Any other message is the unread rest of the previous request.
            message = await link.receive()
            if message["type"] == "count":
                link.post({"wait_seconds": self._rates.client(message["client"]).count_request()})
            elif message["type"] == "http":
                message["headers"] = [*map(tuple, message["headers"])]
                client = _RelayedClient(link)
                await self._serve(message, client.receive, client.send)
                await client.release_link()
                link.post({"type": "end"})


async def _pass_body_and_disconnect(receive: Receive, link: Link) -> None:
    with suppress(ConnectionError):
        while True:
            await link.send(message := await receive())
            if message["type"] == "http.disconnect":
                return


async def _wait_for_client(sending: Awaitable[None]) -> None:
    async with asyncio.timeout(limits.HTTP_SENDING_SECONDS):
        await sending


class _RelayedClient:
    """ASGI's `receive` and `send` for one relayed request. The loss of the link counts as a disconnect."""

    def __init__(self, link: Link) -> None:
        self._is_gone = False
        self._link = link
        self._receiving = asyncio.Lock()

    async def release_link(self) -> None:
        """Wait until no task of the request reads the link. One that was cancelled leaves only in its next turn."""
        self._is_gone = True
        if self._receiving.locked():
            async with asyncio.timeout(limits.CONNECTION_CLOSE_TIMEOUT_SECONDS), self._receiving:
                pass

    async def receive(self) -> Message:
        async with self._receiving:
            with suppress(ConnectionError):
                if not self._is_gone and (message := await self._link.receive())["type"] == "http.request":
                    return message
            self._is_gone = True
        return {"type": "http.disconnect"}

    async def send(self, message: Message) -> None:
        if not self._is_gone:
            with suppress(ConnectionError):
                await self._link.send(message)
