"""The entry point for all queries to one database. It chooses between the read path and the write path."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import Final

from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.features.transfer import TransferReply, TransferRequest
from raylite.protocol.query import Kind, Mode, Query
from raylite.protocol.sql.hints import FastStatementCache, looks_like_read
from raylite.router.query import calling_thread
from raylite.router.query.forwarding import ForwardedRead, ForwardedWrite
from raylite.router.query.ports import QueryReply, RouteDirectory, Transport
from raylite.router.query.read import ReadRequest, try_read_on_calling_thread
from raylite.router.query.request import DatabaseRoutingState, QueryRequest
from raylite.router.query.snapshot import SnapshotRequest
from raylite.router.query.write import RevocableWritePermit, WriteRequest

_BLOCKING_WRITE_MODES: Final = frozenset((Mode.RUN, Mode.BATCH, Mode.COMMIT))
"""The kinds of query that are usually short, and whose outcome can be resolved after an interrupt."""


class Router:
    """Routes the queries for one database.

    Any thread may call `try_read_on_calling_thread` and `create_request`, and begin `run_query` (see
    `calling_thread`). All other methods must be called on one event loop.

    Attributes:
        name: The database's name.
        region: The client's region.
        config: The system's timeouts and limits.
        url: The database's URL if the queries go through a gateway, and otherwise "".
    """

    url = ""

    def __init__(
        self,
        name: str,
        region: str,
        transport: Transport,
        directory: RouteDirectory,
        config: Config = DEFAULT_CONFIG,
    ) -> None:
        self.name = name
        self.region = region
        self.config = config
        self._transport = transport
        self._route_directory = directory
        self._routing_state = DatabaseRoutingState(name, transport, directory, FastStatementCache())

    @property
    def newest_seen_bookmark(self) -> str:
        """The newest bookmark in any response so far, or ""."""
        return self._routing_state.newest_seen_bookmark

    @property
    def is_connected(self) -> bool:
        """Whether this process is still connected to the router's system. A URL needs no such connection."""
        return True

    @property
    def url_transport(self) -> str:
        """See `Database.transport`."""
        return ""

    async def run_query(self, query: Query, permit: RevocableWritePermit | None = None) -> QueryReply:
        """Run a query within `query.seconds`. An error that an actor reports is returned as a `Failure`.

        If the calling task is cancelled, a write may still take effect.

        Args:
            query: The query.
            permit: Lets another thread prevent the query from being sent as a write.

        Raises:
            OutcomeUnknown: A write may have taken effect. A read never raises this error.
            Error: No actor responded, and nothing was applied.
        """
        request = self.create_request(query, permit)
        return await request.begin() or await request.wait()

    def forward_query(self, query: Query) -> Awaitable[QueryReply]:
        """Start one attempt of a remote client, which has chosen between a read and a write. See `forwarding`."""
        read = SnapshotRequest if query.replica else ForwardedRead
        request = (read if query.kind.is_read else ForwardedWrite)(query, self._routing_state)
        request.start()
        return request.wait()

    def start_query(self, query: Query, permit: RevocableWritePermit | None = None) -> QueryRequest:
        """Start sending a query, and return its `ReadRequest` or `WriteRequest` without waiting for the reply.

        Raise `Cancelled` if the query must be sent as a write and `permit` has been revoked.
        """
        request = self.create_request(query, permit)
        request.start()
        return request

    def create_request(self, query: Query, permit: RevocableWritePermit | None = None) -> QueryRequest:
        """Return the request for a query, without sending it."""
        kind = query.kind
        state = self._routing_state
        request: QueryRequest
        if kind is Kind.READ_TRANSACTION:
            request = (SnapshotRequest if query.replica else ReadRequest)(query, state)
        elif not query.key and (kind.is_read or looks_like_read(query)):
            request = ReadRequest(query, state, permit)
        else:
            request = WriteRequest(query, state, permit)
        if calling_thread.may_block() and self._suits_blocking_socket(request):
            request.use_blocking_socket()
        return request

    def _suits_blocking_socket(self, request: QueryRequest) -> bool:
        """A read needs the event loop for hedging, unless `try_read_on_calling_thread` finds it fast."""
        return isinstance(request, WriteRequest) and request.query.mode in _BLOCKING_WRITE_MODES

    def try_read_on_calling_thread(
        self, query: Query, seen: Bookmark | None, *, waits: bool
    ) -> QueryReply | None:
        """Try to run a read on the calling thread. Only SQL that was fast when it last ran is eligible.

        The thread reads the nearest replica's file if the file is on this node. Otherwise it uses a blocking socket.

        Args:
            query: The query.
            seen: The oldest state that the query may see.
            waits: Whether the thread may block on a socket. A thread that runs an event loop must not.

        Returns:
            The reply, or None if the caller must use `run_query`.
        """
        return try_read_on_calling_thread(query, self._routing_state, self.region, seen, may_block=waits)

    def transport_and_route_directory(self) -> tuple[Transport, RouteDirectory]:
        """Return the router's current `Transport` and `RouteDirectory`.

        A database handle's router can reconnect a disconnected client when it is used. Background tasks must
        not cause that, so they use these objects directly.
        """
        return self._transport, self._route_directory

    async def get_actors_nearest_first(self) -> list[str]:
        """Return the actors of the primary and all usable replicas, nearest first."""
        return (await self._route_directory.get_route(self.name)).actors_nearest_first

    async def get_primary_actor_name(self) -> str:
        return (await self._route_directory.get_route(self.name)).primary

    async def primary_region(self) -> str:
        """Return where the primary runs now, or "" if that is not known soon. Its route names only its home.

        This wakes the database. With a cached route and an open connection, no message leaves the region.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(limits.CONNECT_TIMEOUT_SECONDS):
                route = await self._route_directory.get_route(self.name)
                return await self._transport.region_of(route.primary, limits.CONNECT_TIMEOUT_SECONDS)
        return ""

    async def send_transfer_request(
        self, actor: str, request: TransferRequest, seconds: float
    ) -> TransferReply | None:
        """Send one request of an export or import to an actor, without retries.

        See `Transport.send_transfer_request`.
        """
        return await self._transport.send_transfer_request(actor, request, seconds)
