"""Gives up the requests that a gateway cannot serve during a partition (docs/operations/gateways.md).

Every request is first tried, because a replica may serve it and all other gateways may be in the same state.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable
from typing import Final

from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from raylite.gateway.http.envelope import OUTCOME_UNKNOWN_HTTP_STATUS
from raylite.gateway.http.event_source import is_event_source_request, send_retryable_errors_as_events
from raylite.gateway.http.gate import RETRY_SOON_SECONDS, rejection_response
from raylite.gateway.partitions.reach import Reach, ReachWatch
from raylite.gateway.partitions.tracking import TrackedRequest, TrackingTransport, current_request
from raylite.protocol import limits
from raylite.runtime.platform.work_queue import WorkQueue

_SWEEP_SECONDS: Final = 0.1
_PING_SECONDS: Final = 1.0
_REPEAT_HEADER: Final = (b"x-raylite-repeat", b"1")
"""A proxy's promise to repeat a request at another gateway after the status 421."""
_QUERY_PATH: Final = re.compile(
    r"/db/|/d1/|(?:/client/v4/accounts/[^/]+/d1/database/[^/]+)?/(?:query|raw|execute)$"
)
"""The routes whose requests have no effect but their queries."""
_LOCAL_PATH: Final = re.compile(r"/(?:health|ready|metrics|system)$|/client/v4/(?:d1-|.*/(?:import|export)$)")
"""The routes whose state is on this gateway."""


class SheddingMiddleware:
    """Ends a stalled request with 503 or 421 if nothing of it has run, and otherwise with 424."""

    def __init__(self, application: ASGIApp, watch: ReachWatch, transport: TrackingTransport) -> None:
        self._application = application
        self._watch = watch
        self._transport = transport
        self._requests: dict[TrackedRequest, None] = {}

    async def run(self, jobs: WorkQueue) -> None:
        """Watch the nodes, and give up stalled requests while some are out of reach, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch.run(jobs))
            group.create_task(self._close_silent_connections())
            while await self._watch.is_cut.wait():
                for request in self._requests:
                    if request.is_tracked and not request.is_shed and request.is_stalled:
                        request.is_shed = True
                        request.task.cancel()
                await asyncio.sleep(_SWEEP_SECONDS)

    async def _close_silent_connections(self) -> None:
        while await self._watch.is_cut.wait():
            await self._transport.close_silent_connections(_PING_SECONDS)
            await asyncio.sleep(_PING_SECONDS)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        path = scope.get("path", "").removeprefix(scope.get("root_path", ""))
        is_query = _QUERY_PATH.match(path)
        if scope["type"] != "http" or (not is_query and _LOCAL_PATH.match(path)):
            await self._application(scope, receive, send)
        elif is_query or scope["method"] in ("GET", "HEAD"):
            await self._serve_unless_stalled(scope, receive, send)
        elif self._watch.reach <= Reach.NO_QUORUM:  # the registry's changes are not tracked
            await self._shed(self.send_elsewhere(scope, str(self._watch)), scope, receive, send)
        else:
            await self._application(scope, receive, send)

    @property
    def is_cut_off(self) -> bool:
        """Whether the gateway gives up the requests that stall."""
        return self._watch.reach is not Reach.WHOLE

    def new_request(self) -> TrackedRequest:
        """Return the argument of `run_unless_stalled` for the current task."""
        return TrackedRequest(self._watch)

    async def run_unless_stalled(
        self, request: TrackedRequest, work: Awaitable[None], scope: Scope | None = None
    ) -> Response | None:
        """Run a request's work. If it stalls, cancel it and return the response to send instead."""
        self._requests[request] = None
        token = current_request.set(request)
        try:
            await work
        except asyncio.CancelledError:
            if not request.is_shed:
                raise
        finally:
            current_request.reset(token)
            del self._requests[request]
            may_have_applied = request.is_shed and request.may_have_applied
            # A task that the request has started keeps this object.
            request.is_tracked, request.writes, request.last = request.is_shed, [], None
        if not request.is_shed:
            return None
        request.task.uncancel()
        if not may_have_applied:
            return self.send_elsewhere(scope, str(self._watch))
        text = "A write may or may not have taken effect. Check whether it did before you retry the request."
        return rejection_response(OUTCOME_UNKNOWN_HTTP_STATUS, f"{self._watch}. {text}")

    def send_elsewhere(self, scope: Scope | None, reason: str) -> Response:
        """Return the response to a request of which nothing has run. `scope` is given if a proxy sees the response."""
        status = 421 if scope is not None and _REPEAT_HEADER in scope["headers"] else 503
        return rejection_response(
            status, f"{reason}. Nothing was run. Try another gateway.", RETRY_SOON_SECONDS
        )

    async def _serve_unless_stalled(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_unless_shed(message: Message) -> None:
            if not request.is_shed:
                request.is_tracked = False
                await send(message)

        request = self.new_request()
        work = self._application(scope, receive, send_unless_shed)
        if response := await self.run_unless_stalled(request, work, scope):
            await self._shed(response, scope, receive, send)

    async def _shed(self, response: Response, scope: Scope, receive: Receive, send: Send) -> None:
        with contextlib.suppress(TimeoutError):  # a close with unread data would reset the connection
            async with asyncio.timeout(limits.CONNECTION_CLOSE_TIMEOUT_SECONDS):
                while (await asyncio.wait_for(receive(), _SWEEP_SECONDS)).get("more_body"):
                    pass
        if response.status_code == 503 and is_event_source_request(scope):
            send = send_retryable_errors_as_events(send)
        response.headers["connection"] = "close"  # a balancer of connections then chooses again
        await response(scope, receive, send)
