"""Serves one client's WebSocket. Each query passes the layers that an HTTP request passes, in the same order."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Send

from raylite.gateway.attempts.open_work import OpenWork
from raylite.gateway.hrana.forwarding import Forwarder, count_long_poll
from raylite.gateway.hrana.routes import (
    authorize_query,
    error_body_and_status,
    malformed_body_error,
    max_body_bytes,
    target_of_lookup,
)
from raylite.gateway.http.access import Access
from raylite.gateway.http.budget import Client, Ticket
from raylite.gateway.http.error_text import error_details
from raylite.gateway.http.gate import AdmissionMiddleware, login_failure_response
from raylite.gateway.http.ports import Authorizer, DatabaseFinder
from raylite.gateway.http.reading import (
    UNREFUSED_MESSAGE_BYTES,
    body_timeout_error,
    body_too_large_error,
    normalize_database_name_or_id,
    rejecting,
    reserve_for_body,
)
from raylite.gateway.http.shedding import SheddingMiddleware
from raylite.gateway.partitions.tracking import keep_request_here
from raylite.gateway.websocket.large_queries import QueryDecoder, Upload
from raylite.gateway.websocket.outbox import Outbox
from raylite.policies.shares import Hold
from raylite.protocol import limits, websocket
from raylite.protocol.errors import Error, LimitExceeded, Overloaded
from raylite.protocol.hrana.extension import Open
from raylite.protocol.query import RESEND_AS_WRITE_RESPONSE, Answer, error_from_failure

FRAME_HANDLER_EXTENSION: Final = "raylite.frames"
"""An ASGI extension. The server offers each frame to its function `take`, and queues those that it declines."""
_TASK_BYTES: Final = 8 << 10
"""The memory of a request that waits, without its message."""


@dataclass(frozen=True)
class GatewayLayers:
    """What the WebSockets share with the HTTP API.

    Attributes:
        is_leaving: Returns whether the gateway is about to stop.
        on_requests: Gets the number of requests in each frame.
    """

    shedding: SheddingMiddleware
    admission: AdmissionMiddleware
    authorizer: Authorizer
    databases: DatabaseFinder
    open_work: OpenWork
    is_leaving: Callable[[], bool] = lambda: False
    on_requests: Callable[[int], None] = lambda _: None

    def should_send_clients_away(self) -> bool:
        """Return whether another gateway would serve them better. If there is none, they return by HTTP."""
        return self.is_leaving() or self.shedding.is_cut_off


class ClientConnection:
    """An accepted WebSocket.

    Args:
        layers: The gateway.
        handshake: The request that opened the connection. Its token is checked for each query.
        client: Pays for the connection's time.
        memory: The connection's part of `Budget.websockets`.
        send: ASGI's function.
    """

    _timer: asyncio.TimerHandle

    def __init__(
        self, layers: GatewayLayers, handshake: Request, client: Client, memory: Hold, send: Send
    ) -> None:
        self._layers = layers
        self._handshake = handshake
        self._client = client
        self._memory = memory
        self._outbox = Outbox(send, client)
        self._uploads: dict[int, Upload] = {}
        self._loop = asyncio.get_running_loop()
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._last_number = self._last_number_at_tick = 0
        self._idle_seconds = 0.0
        self._is_accepting = True
        self._has_waiting_frame = self._has_client_died = False

    async def serve(self, receive: Receive) -> None:
        """Serve until the connection and its requests have ended.

        A disconnect cancels no query, because the client retries under the same query id.
        """
        reading = asyncio.create_task(self._client.metered(self._read(receive)))
        self._on_tick()
        try:
            await self._outbox.run()
            self._is_accepting = False
            await asyncio.wait([reading], timeout=limits.CONNECTION_CLOSE_TIMEOUT_SECONDS)
            if self._tasks:
                await asyncio.wait(self._tasks.values())
        finally:
            self._timer.cancel()
            for task in (reading, *self._tasks.values()):
                task.cancel()

    async def _read(self, receive: Receive) -> None:
        extension = (self._handshake.scope.get("extensions") or {}).get(FRAME_HANDLER_EXTENSION, {})
        while True:
            extension["take"] = self._take_frame_if_due
            message = await receive()
            del extension["take"]  # no later frame may overtake this one
            if message["type"] != "websocket.receive":
                break
            self._has_waiting_frame = True
            try:
                await self._client.pause()
            except Overloaded:
                self._go_away()
            self._has_waiting_frame = False
            self._take_frame(message.get("bytes") or b"")
        self._is_accepting = False
        self._outbox.close()
        for upload in self._uploads.values():
            upload.add(b"")
        if message.get("code") != websocket.NORMAL_CLOSURE:
            self._has_client_died = True
            self._layers.open_work.roll_back_carried_by(self._handshake)

    def _take_frame_if_due(self, frame: bytes) -> bool:
        if is_due := self._client.has_turn():
            self._client.run_slice(self._take_frame, frame)
        return is_due

    def _take_frame(self, frame: bytes) -> None:
        try:
            if (self._is_accepting or self._uploads) and not self._outbox.is_closing:
                self._start_requests(frame)
        except (ValueError, Overloaded, LimitExceeded):
            self._go_away()

    def _start_requests(self, frame: bytes) -> None:
        requests = websocket.decode_requests(frame)
        if not requests:
            self._outbox.send_heartbeat()
        queries = []
        for request in requests:
            if request.part is None:
                queries.append(request)
            elif (upload := self._uploads.get(request.number)) is not None:
                upload.add(request.part)
        if not self._is_accepting:
            return
        self._layers.on_requests(len(queries))
        self._outbox.check_memory()
        for request in queries:
            if request.number <= self._last_number:
                raise ValueError("the numbers do not increase")
            request.query = request.query.copy()  # it would keep the whole frame in memory
            self._memory.grow(_TASK_BYTES + len(request.query))
            self._last_number = request.number
            if request.size:
                memory = Hold(self._client.budget.websockets, self._client.name)
                self._uploads[request.number] = Upload(request.size, memory)
            self._tasks[request.number] = self._loop.create_task(self._serve_unless_stalled(request))

    def _on_tick(self) -> None:
        self._timer = self._loop.call_later(limits.WEBSOCKET_HEARTBEAT_SECONDS, self._on_tick)
        if self._tasks or self._has_waiting_frame or self._outbox.needs_heartbeat:
            self._outbox.send_heartbeat()
        is_idle = not self._tasks and self._last_number == self._last_number_at_tick
        self._idle_seconds = self._idle_seconds + limits.WEBSOCKET_HEARTBEAT_SECONDS if is_idle else 0.0
        self._last_number_at_tick = self._last_number
        if self._idle_seconds > limits.HTTP_KEEPALIVE_SECONDS or self._layers.should_send_clients_away():
            self._go_away()

    def _go_away(self) -> None:
        if self._is_accepting:
            self._is_accepting = False
            self._outbox.post(websocket.GoAway(self._last_number))
        if not self._tasks:
            self._outbox.close()

    # One request

    async def _serve_unless_stalled(self, request: websocket.Request) -> None:
        shedding = self._layers.shedding
        try:
            if refusal := await shedding.run_unless_stalled(shedding.new_request(), self._identify(request)):
                self._go_away()
                self._refuse(request, refusal)
        finally:
            self._memory.add(-_TASK_BYTES - len(request.query))
            del self._tasks[request.number]
            if request.size:
                self._uploads.pop(request.number).close()
            if not self._is_accepting:
                self._go_away()

    async def _identify(self, request: websocket.Request) -> None:
        try:
            client, who = await self._layers.admission.identify(self._handshake)
        except Error as error:
            self._refuse(request, login_failure_response(error))
            return
        if client is not self._client:  # as after a revocation
            self._go_away()
        await client.metered(self._admit(request, Ticket(client, who, self._outbox)))

    async def _admit(self, request: websocket.Request, ticket: Ticket) -> None:
        try:
            if rejection := await self._layers.admission.admit(ticket):
                self._refuse(request, rejection)
                return
            name = normalize_database_name_or_id(request.database)
            access = Access(self._handshake, self._layers.authorizer, name, ticket)
            target = await authorize_query(access, self._layers.databases)
            if request.lookup is not None:
                target = await target_of_lookup(access, self._layers.databases, target, request.lookup)
                await self._look_up(request.number, Forwarder(access, target), request.lookup)
                return
            message = await self._receive_query(request, access)
            if message.watch is not None:
                count_long_poll(access)
            await self._forward(request.number, Forwarder(access, target), message)
        except Exception as error:  # noqa: BLE001 - an unexpected one is logged
            body, status = error_body_and_status(self._handshake, error)
            if status == 429:
                await asyncio.sleep(ticket.client.count_rejection())
            self._outbox.post(websocket.Refused(request.number, status, msgspec.json.encode(body)))
        finally:
            ticket.close()

    async def _receive_query(self, request: websocket.Request, access: Access) -> websocket.SocketQuery:
        """Return a request's query once the client has the memory for it, or raise `RejectedRequest`."""
        size = request.size or len(request.query)
        ticket = access.ticket
        try:
            if not request.size and size <= UNREFUSED_MESSAGE_BYTES:
                return websocket.decode_query(request.query)
            if size > max_body_bytes(access):
                raise body_too_large_error(max_body_bytes(access))
            with rejecting(503):
                await reserve_for_body(ticket, size, is_write=request.is_write)
                data = await self._receive_parts(request.number, ticket) if request.size else request.query
                self._memory.add(-len(request.query))
                request.query = msgspec.Raw()
                return await QueryDecoder(ticket).decode(data)
        except ValueError as error:
            raise malformed_body_error(error) from None

    async def _receive_parts(self, number: int, ticket: Ticket) -> bytearray:
        upload = self._uploads[number]
        upload.on_reserved()
        if upload.size > limits.WEBSOCKET_UNASKED_BYTES:
            self._outbox.post(websocket.Continue(number))
        try:
            await ticket.wait_for_client(upload.wait(), limits.HTTP_BODY_SECONDS)
        except TimeoutError:
            raise body_timeout_error() from None
        return upload.take()

    async def _look_up(self, number: int, forwarder: Forwarder, lookup: Open) -> None:
        try:
            self._outbox.post(websocket.Found(number, await forwarder.look_up(lookup)))
        except Error as error:
            self._outbox.post(websocket.Failed(number, error_details(error)))

    async def _forward(self, number: int, forwarder: Forwarder, message: websocket.SocketQuery) -> None:
        try:
            query = await forwarder.check_query(message)
            answer = await forwarder.run_query(query)
            keep_request_here()
            if query.transaction and self._has_client_died:  # this step was still in a queue
                self._layers.open_work.roll_back_carried_by(self._handshake)
            if isinstance(answer, Answer):
                holds_lock = bool(query.transaction) and not (query.key or query.expect_read)
                is_urgent = holds_lock or (len(self._tasks) == 1 and self._outbox.is_empty)
                await self._outbox.send_answer(number, answer, forwarder.access.ticket, is_urgent=is_urgent)
            elif answer == RESEND_AS_WRITE_RESPONSE:
                self._outbox.post(websocket.Answered(number, None))
            else:
                details = error_details(error_from_failure(answer), answer.bookmark)
                self._outbox.post(websocket.Failed(number, details))
        except Error as error:
            self._outbox.post(websocket.Failed(number, error_details(error)))

    def _refuse(self, request: websocket.Request, response: Response) -> None:
        self._outbox.post(websocket.Refused(request.number, response.status_code, bytes(response.body)))
