"""Gives up the requests that a gateway cannot serve during a partition (docs/operations/gateways.md).

Every request is first tried, because a replica may serve it and all other gateways may be in the same state.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from contextvars import ContextVar
from typing import Final, cast

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from raylite.gateway.http.envelope import OUTCOME_UNKNOWN_HTTP_STATUS
from raylite.gateway.http.event_source import is_event_source_request, send_retryable_errors_as_events
from raylite.gateway.http.gate import rejection_response
from raylite.gateway.partitions.reach import Reach, ReachWatch
from raylite.protocol import limits
from raylite.protocol.errors import Cancelled, NoReply, OutcomeUnknown, Unavailable, Unreachable
from raylite.protocol.features.transfer import TransferReply, TransferRequest
from raylite.protocol.query import Answer, Failure, Mode, Query, error_from_failure
from raylite.router.transport.caller import ClientTransport
from raylite.runtime.platform.machine import boottime

_SWEEP_SECONDS: Final = 0.1
_STALL_SECONDS: Final = 0.5
"""Age at which a request that has had no effect is given up, unless an actor is working on it."""
_IN_DOUBT_SECONDS: Final = 3.0
"""The same for a request that may have had one. Only raylite's client can repeat it."""
_PING_SECONDS: Final = 1.0
_REPEAT_HEADER: Final = (b"x-raylite-repeat", b"1")
"""A proxy's promise to repeat a request at another gateway after the status 421."""
_QUERY_PATH: Final = re.compile(
    r"/db/|/d1/|(?:/client/v4/accounts/[^/]+/d1/database/[^/]+)?/(?:query|raw|execute)$"
)
"""The routes whose requests have no effect but their queries."""
_LOCAL_PATH: Final = re.compile(r"/(?:health|ready|metrics|system)$|/client/v4/(?:d1-|.*/(?:import|export)$)")
"""The routes whose state is on this gateway."""


class _Request:
    """What one HTTP request has sent to actors. It is tracked until its response begins."""

    def __init__(self, watch: ReachWatch) -> None:
        self.watch = watch
        self.task = cast("asyncio.Task[object]", asyncio.current_task())
        self.arrived_at = boottime()
        self.writes: list[asyncio.Future[Answer | Failure]] = []
        self.last: tuple[str, asyncio.Future[Answer | Failure]] | None = None
        self.is_tracked = True
        self.is_shed = False

    def may_send(self, actor: str) -> bool:
        return not (self.watch.reach is Reach.ISOLATED and actor.startswith("primary:"))

    @property
    def may_have_applied(self) -> bool:
        return not all(map(_was_refused, self.writes))

    @property
    def is_stalled(self) -> bool:
        if self.last is not None:
            actor, reply = self.last
            if _has_verdict(reply) if reply.done() else self.may_send(actor):
                return False
        return boottime() - self.arrived_at >= (
            _IN_DOUBT_SECONDS if self.may_have_applied else _STALL_SECONDS
        )


def _outcome(reply: asyncio.Future[Answer | Failure]) -> object:
    """Return the answer or the error, or None if there is neither."""
    found = (reply.exception() or reply.result()) if reply.done() and not reply.cancelled() else None
    return error_from_failure(found) if isinstance(found, Failure) else found


def _was_refused(reply: asyncio.Future[Answer | Failure]) -> bool:
    return isinstance(error := _outcome(reply), Unavailable) and not error.may_have_applied


def _has_verdict(reply: asyncio.Future[Answer | Failure]) -> bool:
    return not isinstance(_outcome(reply), Unavailable | OutcomeUnknown | None)


def _may_write(query: Query) -> bool:
    return not (type(query) is Query and (query.expect_read or query.only_reads))


_current_request: Final[ContextVar[_Request | None]] = ContextVar("request", default=None)


class TrackingTransport(ClientTransport):
    """Records each query in the HTTP request that causes it, and sends no write of a request that was given up."""

    def send_if_connected(self, actor: str, query: Query) -> asyncio.Future[Answer | Failure] | None:
        request = _current_request.get()
        if request is None or not request.is_tracked or query.mode is Mode.ROLLBACK:
            return super().send_if_connected(actor, query)
        request.last = None
        if (request.is_shed and _may_write(query)) or not request.may_send(actor):
            return None
        if (reply := super().send_if_connected(actor, query)) is not None:
            request.last = actor, reply
            if _may_write(query):
                request.writes.append(reply)
        return reply

    async def send_query(self, actor: str, query: Query, seconds: float) -> Answer | Failure:
        request = _current_request.get()
        if request is None or not request.is_tracked or query.mode is Mode.ROLLBACK:
            return await super().send_query(actor, query, seconds)
        request.last = None
        await self._connection_pool.acquire(actor, seconds)
        if request.is_shed and _may_write(query):
            raise Cancelled("the query")
        if (reply := self.send_if_connected(actor, query)) is None:
            raise Unreachable(
                actor, "the connection has closed" if request.may_send(actor) else str(request.watch)
            )
        try:
            return await asyncio.wait_for(reply, seconds)
        except TimeoutError:
            raise NoReply(actor, "no reply in time") from None

    async def send_transfer_request(
        self, actor: str, request: TransferRequest, seconds: float
    ) -> TransferReply | None:
        """A part of an import, an export or a cursor runs to its own deadline."""
        if (current := _current_request.get()) is not None:
            if current.is_shed:
                raise Cancelled("the request")
            current.is_tracked = False
        return await super().send_transfer_request(actor, request, seconds)

    async def close_silent_connections(self) -> None:
        await self._connection_pool.close_silent_connections(_PING_SECONDS)


class SheddingMiddleware:
    """Ends a stalled request with 503 or 421 if nothing of it has run, and otherwise with 424."""

    def __init__(self, application: ASGIApp, watch: ReachWatch, transport: TrackingTransport) -> None:
        self._application = application
        self._watch = watch
        self._transport = transport
        self._requests: dict[_Request, None] = {}

    async def run(self) -> None:
        """Watch the nodes, and give up stalled requests while some are out of reach, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch.run())
            group.create_task(self._close_silent_connections())
            while await self._watch.is_cut.wait():
                for request in self._requests:
                    if request.is_tracked and not request.is_shed and request.is_stalled:
                        request.is_shed = True
                        request.task.cancel()
                await asyncio.sleep(_SWEEP_SECONDS)

    async def _close_silent_connections(self) -> None:
        while await self._watch.is_cut.wait():
            await self._transport.close_silent_connections()
            await asyncio.sleep(_PING_SECONDS)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        path = scope.get("path", "").removeprefix(scope.get("root_path", ""))
        is_query = _QUERY_PATH.match(path)
        if scope["type"] != "http" or (not is_query and _LOCAL_PATH.match(path)):
            await self._application(scope, receive, send)
        elif is_query or scope["method"] in ("GET", "HEAD"):
            await self._serve_unless_stalled(scope, receive, send)
        elif self._watch.reach <= Reach.NO_QUORUM:  # the registry's changes are not tracked
            await self._shed(scope, receive, send, may_have_applied=False)
        else:
            await self._application(scope, receive, send)

    async def _serve_unless_stalled(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_unless_shed(message: Message) -> None:
            if not request.is_shed:
                request.is_tracked = False
                await send(message)

        request = _Request(self._watch)
        self._requests[request] = None
        token = _current_request.set(request)
        try:
            await self._application(scope, receive, send_unless_shed)
        except asyncio.CancelledError:
            if not request.is_shed:
                raise
        finally:
            _current_request.reset(token)
            del self._requests[request]
            may_have_applied = request.is_shed and request.may_have_applied
            # A task that the request has started keeps this object.
            request.is_tracked, request.writes, request.last = request.is_shed, [], None
        if request.is_shed:
            request.task.uncancel()
            await self._shed(scope, receive, send, may_have_applied=may_have_applied)

    async def _shed(self, scope: Scope, receive: Receive, send: Send, *, may_have_applied: bool) -> None:
        with contextlib.suppress(TimeoutError):  # a close with unread data would reset the connection
            async with asyncio.timeout(limits.CONNECTION_CLOSE_TIMEOUT_SECONDS):
                while (await asyncio.wait_for(receive(), _SWEEP_SECONDS)).get("more_body"):
                    pass
        if may_have_applied:
            text = (
                "A write may or may not have taken effect. Check whether it did before you retry the request."
            )
            response = rejection_response(OUTCOME_UNKNOWN_HTTP_STATUS, f"{self._watch}. {text}")
        else:
            status = 421 if _REPEAT_HEADER in scope["headers"] else 503
            response = rejection_response(
                status, f"{self._watch}. Nothing was run. Try another gateway.", 1.0
            )
            if status == 503 and is_event_source_request(scope):
                send = send_retryable_errors_as_events(send)
        response.headers["connection"] = "close"  # a balancer of connections then chooses again
        await response(scope, receive, send)
