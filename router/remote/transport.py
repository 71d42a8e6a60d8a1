"""Implements `Transport` and `RouteDirectory` on a gateway, so that sessions and retries work as in the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count
from typing import TypeVar, cast

import msgspec

from raylite.protocol import limits, websocket
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.config import Config
from raylite.protocol.errors import (
    DatabaseNotFound,
    Error,
    Invalid,
    NoReply,
    NotAllowed,
    TransactionLost,
    Unreachable,
)
from raylite.protocol.features.transfer import TransferReply, TransferRequest
from raylite.protocol.hrana import extension as x
from raylite.protocol.hrana.errors import ErrorDetails
from raylite.protocol.query import (
    RESEND_AS_WRITE_RESPONSE,
    Answer,
    Failure,
    Kind,
    Mode,
    Query,
    SpeculativeQuery,
    error_to_failure,
)
from raylite.router.background import background
from raylite.router.query.ports import BlockingSocket, DatabaseRoute, QueryReply
from raylite.router.query.queues import QueryQueues, queue_kind
from raylite.router.query.read import try_read_on_calling_thread
from raylite.router.query.request import QueryRequest
from raylite.router.query.rollback import rollback_after
from raylite.router.query.router import Router
from raylite.router.remote.address import DatabaseUrl
from raylite.router.remote.connections import GatewayConnections
from raylite.router.remote.gateway import GatewayClient, retry_read
from raylite.router.remote.responses import HttpResponse, error_from_response
from raylite.router.remote.websocket.blocking import Loan, borrow
from raylite.router.remote.websocket.shared import SharedSocket
from raylite.router.remote.websocket.wire import fits_frame, silence_seconds
from raylite.runtime.platform.machine import boottime

ResponseT = TypeVar("ResponseT")


async def look_up(gateway: GatewayClient, name: str, *, locate: bool = False) -> x.Opened:
    """Return the database that has this name now. Raise `UnsupportedVersion` if the gateway is too old.

    Retries use HTTP, which waits for a slow gateway. A WebSocket gives up after a short silence.
    """
    lookup, seconds, attempts = x.Open(locate), limits.ACTOR_START_TIMEOUT_SECONDS, count()

    async def attempt() -> x.Opened:
        if next(attempts) == 0:
            return await _send_lookup(gateway, name, lookup, seconds)
        return await _call(gateway, name, lookup, x.Opened, seconds)

    found = await retry_read(attempt)
    gateway.accept_protocol(found.protocol)
    return found


async def _send_lookup(gateway: GatewayClient, name: str, lookup: x.Open, seconds: float) -> x.Opened:
    """Use the connection that the queries will take."""
    connections = GatewayConnections.of_running_loop()
    await connections.close_when_loop_ends()
    destination = gateway.websocket_destination
    if destination is None or (socket := await connections.websockets.acquire(destination, seconds)) is None:
        return await _call(gateway, name, lookup, x.Opened, seconds)
    try:
        async with asyncio.timeout(seconds):
            response = await socket.start_lookup(name, lookup)
    except TimeoutError:
        raise NoReply(gateway.url, f"no response within {seconds:g} s") from None
    if isinstance(response, websocket.Found):
        return response.opened
    if isinstance(response, websocket.Failed):
        raise response.error.to_error()
    raise _error_from_refusal(gateway, response)


def _error_from_refusal(gateway: GatewayClient, response: websocket.Response) -> Error:
    if isinstance(response, websocket.Refused):
        return error_from_response(gateway.url, HttpResponse(response.status, response.body))
    return NoReply(gateway.url, "the response is malformed")


async def _call(
    gateway: GatewayClient, name: str, request: x.ExtensionRequest, kind: type[ResponseT], seconds: float
) -> ResponseT:
    response = await gateway.pipeline(name, request, kind, seconds)
    if isinstance(response, ErrorDetails):
        raise response.to_error()
    return response


class _BorrowedSocket:
    """A `BlockingSocket` to a gateway. It gives its connection back with the response, also in a transaction."""

    _query: Query

    def __init__(self, transport: GatewayTransport, connections: GatewayConnections, loan: Loan) -> None:
        self._transport = transport
        self._connections = connections
        self._loan = loan
        self.release = loan.end

    def send(self, query: Query, seconds: float) -> None:
        self._query = query
        self._loan.send(
            self._transport.name, self._transport.encode_attempt(self._connections, query), seconds
        )

    def receive(self, seconds: float) -> Answer | Failure:
        query = self._query
        response = self._loan.receive(
            max(seconds, query.seconds + limits.CLIENT_WAIT_PAST_TIMEOUT_SECONDS), silence_seconds(query)
        )
        return self._transport.decode_response(self._connections, query, response)


class GatewayTransport:
    """Sends one database's requests to a gateway, which is the only actor on the database's route.

    Attributes:
        last_used: How the latest query was sent: `websocket`, `http`, or "" before the first.
    """

    last_used = ""

    def __init__(self, gateway: GatewayClient, name: str, database_id: str) -> None:
        self._gateway = gateway
        self.name = name
        self._database_id = database_id
        self._opened_at = boottime()
        self._route: DatabaseRoute | None = DatabaseRoute(database_id, gateway.url, [gateway.url])
        self._cancellations: set[asyncio.Task[None]] = set()

    async def send_query(self, actor: str, query: Query, seconds: float) -> Answer | Failure:
        connections = GatewayConnections.of_running_loop()
        if (kind := queue_kind(query)) is None:
            return await self._send(connections, query)
        key = query.database, kind
        if not connections.queues.try_enter(key):
            query = await self._wait_for_turn(connections.queues, key, query, seconds)
        try:
            return await self._send(connections, query)
        finally:
            connections.queues.leave(key)

    async def _wait_for_turn(self, queues: QueryQueues, key: Hashable, query: Query, seconds: float) -> Query:
        """Take a place in a queue, and return the query with the time that it has left."""
        until = boottime() + seconds
        try:
            async with asyncio.timeout(seconds):
                await queues.enter(key)
        except TimeoutError:
            reason = f"the query timed out after {seconds:.3g} s behind this client's earlier queries"
            raise Unreachable(self._gateway.url, reason) from None
        return msgspec.structs.replace(query, seconds=max(0.001, until - boottime()))

    def send_if_connected(self, actor: str, query: Query) -> asyncio.Future[Answer | Failure]:
        """Start the first attempt. It needs no task if a WebSocket is open, and the query need not wait for others."""
        connections = GatewayConnections.of_running_loop()
        socket = connections.websockets.get_if_open(self._gateway.websocket_destination)
        if socket is not None and type(query) in (Query, SpeculativeQuery):
            if (kind := queue_kind(query)) is None:
                return self._send_on_socket(connections, socket, query)
            if connections.queues.try_enter(key := (query.database, kind)):
                try:
                    reply = self._send_on_socket(connections, socket, query)
                except BaseException:
                    connections.queues.leave(key)
                    raise
                reply.add_done_callback(lambda _: connections.queues.leave(key))
                return reply
        return asyncio.create_task(self.send_query(actor, query, query.seconds))

    def borrow_blocking_socket(self, actor: str) -> BlockingSocket | None:
        connections = GatewayConnections.of(
            background.loop
        )  # that loop connects, retries, cancels and rolls back
        socket = connections.websockets.get_if_open(self._gateway.websocket_destination)
        loan = None if socket is None else borrow(socket)
        return None if loan is None else _BorrowedSocket(self, connections, loan)

    async def _send(self, connections: GatewayConnections, query: Query) -> Answer | Failure:
        if type(query) not in (Query, SpeculativeQuery):
            raise NotAllowed(
                "`call` on a database that was opened by URL",
                "A gateway never runs a client's code. Use `transaction()` or `batch()`, or connect by name.",
            )
        destination = self._gateway.websocket_destination
        if destination is None:
            return await self._post(connections, query)
        until = boottime() + query.seconds
        await connections.close_when_loop_ends()
        socket = await connections.websockets.acquire(destination, query.seconds)
        if (left := until - boottime()) < query.seconds - limits.CLIENT_WAIT_PAST_TIMEOUT_SECONDS / 2:
            query = msgspec.structs.replace(query, seconds=max(0.001, left))
        if socket is None:
            return await self._post(connections, query)
        try:
            async with asyncio.timeout(query.seconds + limits.CLIENT_WAIT_PAST_TIMEOUT_SECONDS):
                return await self._send_on_socket(connections, socket, query)
        except TimeoutError:
            raise NoReply(self._gateway.url, f"no response within {query.seconds:g} s") from None

    async def _post(self, connections: GatewayConnections, query: Query) -> Answer | Failure:
        """Each request needs a connection, so a burst takes turns. A slow query passes its turn on while it runs."""
        if queue_kind(query) is None:
            return await self._post_now(connections, query)
        turns, key = connections.http_turns, self._gateway.url
        if not turns.try_enter(key):
            query = await self._wait_for_turn(turns, key, query, query.seconds)
        with ExitStack() as turn:
            turn.callback(turns.leave, key)
            turn.callback(asyncio.get_running_loop().call_later(limits.URL_TURN_SECONDS, turn.close).cancel)
            return await self._post_now(connections, query)

    async def _post_now(self, connections: GatewayConnections, query: Query) -> Answer | Failure:
        self.last_used = "http"
        request = x.RunQuery.from_query(query, self._begin_attempt(connections, query))
        seconds = query.seconds + limits.CLIENT_WAIT_PAST_TIMEOUT_SECONDS
        try:
            response = await self._gateway.pipeline(
                self.name, request, x.QueryResponse, seconds, is_write=queue_kind(query) is Kind.WRITE
            )
        except Invalid as error:
            self._on_refused(query, error)
            raise
        return self._end_attempt(connections, query, self._decode(response))

    def _send_on_socket(
        self, connections: GatewayConnections, socket: SharedSocket, query: Query
    ) -> asyncio.Future[Answer | Failure]:
        decode = partial(self.decode_response, connections, query)
        return socket.start_request(self.name, query, self.encode_attempt(connections, query), decode)

    def encode_attempt(self, connections: GatewayConnections, query: Query) -> bytes:
        """Begin an attempt on a WebSocket, and return its message."""
        self.last_used = "websocket"
        return websocket.encode(
            websocket.SocketQuery.from_query(query, self._begin_attempt(connections, query))
        )

    def decode_response(
        self, connections: GatewayConnections, query: Query, response: websocket.Response
    ) -> Answer | Failure:
        """End an attempt on a WebSocket, with the result or error that it would have over HTTP."""
        if isinstance(response, websocket.Answered):
            return self._end_attempt(connections, query, response.answer or RESEND_AS_WRITE_RESPONSE)
        if isinstance(response, websocket.Failed):
            return self._end_attempt(connections, query, self._decode(response.error))
        error = _error_from_refusal(self._gateway, response)
        if isinstance(error, Invalid):
            self._on_refused(query, error)
        raise error

    def _begin_attempt(self, connections: GatewayConnections, query: Query) -> str:
        """Return the query's id, and add its transaction to those that the pool rolls back when it closes."""
        if query.transaction and not query.step:
            connections.rollbacks.put(
                query.transaction.hex(), partial(self._post, connections, rollback_after(query))
            )
        return f"{connections.client_id}.{query.number}"

    def _on_refused(self, query: Query, error: Invalid) -> None:
        if isinstance(error, DatabaseNotFound):
            self._route = None  # the retry's lookup then ends the request
        elif query.repeated:  # only the primary knows what became of the earlier attempt
            raise Unreachable(self._gateway.url, error.summary) from error

    def _end_attempt(
        self, connections: GatewayConnections, query: Query, answer: Answer | Failure
    ) -> Answer | Failure:
        if isinstance(answer, Answer) and not query.transaction:
            return answer
        error_name = answer.error_class_name if isinstance(answer, Failure) else ""
        if error_name == TransactionLost.__name__ or query.mode in (Mode.COMMIT, Mode.ROLLBACK):
            connections.rollbacks.pop(query.transaction.hex(), None)
        if error_name == DatabaseNotFound.__name__:
            self._route = None
        return answer

    def _decode(self, response: x.QueryResponse | ErrorDetails) -> Answer | Failure:
        if isinstance(response, ErrorDetails):
            return error_to_failure(response.to_error(), response.bookmark)
        try:
            return RESEND_AS_WRITE_RESPONSE if response.needs_writer else response.to_answer()
        except (Invalid, ValueError) as error:
            raise NoReply(self._gateway.url, "the response is malformed") from error

    async def send_transfer_request(
        self, actor: str, request: TransferRequest, seconds: float
    ) -> TransferReply | None:
        message = x.Transfer.from_message(request, actor, seconds)
        seconds += limits.CLIENT_WAIT_PAST_TIMEOUT_SECONDS
        response = await _call(self._gateway, self.name, message, x.Transfer, seconds)
        try:
            return cast("TransferReply | None", response.to_message())
        except Invalid as error:
            raise NoReply(self._gateway.url, "the response is malformed") from error

    async def region_of(self, actor: str, seconds: float) -> str:
        found = await _send_lookup(self._gateway, self.name, x.Open(primary_region=True), seconds)
        return found.primary_region

    def cancel_query(self, actors: Sequence[str], number: int) -> None:
        """Ask the gateway to interrupt a query, without waiting."""
        task = asyncio.create_task(self._cancel(number))
        self._cancellations.add(task)
        task.add_done_callback(self._cancellations.discard)

    async def _cancel(self, number: int) -> None:
        request = x.Cancel(f"{GatewayConnections.of_running_loop().client_id}.{number}")
        with suppress(Error):  # the query then stops at its timeout
            await self._gateway.pipeline(self.name, request, x.Cancel, limits.CONNECT_TIMEOUT_SECONDS)

    def cached_route(self, name: str) -> DatabaseRoute | None:
        """Return the route, or None after the gateway has failed to find the database."""
        return self._route

    async def get_route(self, name: str) -> DatabaseRoute:
        """Return the route, and look up the database if it may have been deleted."""
        if (route := self._route) is None:
            found = await look_up(self._gateway, self.name)
            route = DatabaseRoute(found.database_id, self._gateway.url, [self._gateway.url])
            if found.database_id == self._database_id:
                self._route = route
            elif (
                boottime() > self._opened_at + limits.CONFIRM_SECONDS
            ):  # until then, this gateway may be behind
                raise DatabaseNotFound(self.name, found.database_id)
        return route

    async def wait_for_route_change(self, name: str, failed: DatabaseRoute | None, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def local_replica_file(self, route: DatabaseRoute) -> None:
        """Return None, because this process has no access to replicas' files."""

    def on_database_reachable_again(self, name: str) -> None:
        """Do nothing, because the gateway keeps the routes."""

    def request_on_demand_replica(self, name: str, route: DatabaseRoute) -> None:
        """Do nothing, because the gateway starts replicas."""

    async def report_unresponsive_primary(self, name: str) -> None:
        """Do nothing, because the gateway watches the primary."""


class GatewayRouter(Router):
    """The router of a handle that has a URL. It works on any event loop, and after a fork."""

    def __init__(
        self, gateway: GatewayClient, name: str, database_id: str, region: str, config: Config
    ) -> None:
        transport = self._gateway_transport = GatewayTransport(gateway, name, database_id)
        super().__init__(name, region, transport, transport, config)
        self.gateway = gateway
        self.database_id = database_id
        self.url = str(DatabaseUrl(gateway.url, name))

    @property
    def url_transport(self) -> str:
        return self._gateway_transport.last_used

    def try_read_on_calling_thread(
        self, query: Query, seen: Bookmark | None, *, waits: bool
    ) -> QueryReply | None:
        """Wait for the whole timeout, because rows can be slow to arrive, and the socket notices a silent gateway."""
        if not (waits and fits_frame(query)):
            return None
        return try_read_on_calling_thread(
            query, self._routing_state, self.region, seen, may_block=True, wait_seconds=query.seconds
        )

    def _suits_blocking_socket(self, request: QueryRequest) -> bool:
        """The event loop keeps waiting for an interrupted script, whose outcome has no key to resolve it by."""
        return request.query.mode is not Mode.SCRIPT and fits_frame(request.query)

    async def look_up(self, *, locate: bool = False) -> x.Opened:
        """Look up the database. Raise `DatabaseNotFound` if another one has its name now."""
        found = await look_up(self.gateway, self.name, locate=locate)
        if found.database_id != self.database_id:
            raise DatabaseNotFound(self.name, found.database_id)
        return found

    async def get_actors_nearest_first(self) -> list[str]:
        """Return the actors behind the gateway, because an export must stay with one of them."""
        return (await self.look_up(locate=True)).actors

    async def get_primary_actor_name(self) -> str:
        """Return the primary behind the gateway."""
        return (await self.look_up(locate=True)).primary
