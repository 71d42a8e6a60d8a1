"""A client's connections to actors."""

from __future__ import annotations

import asyncio
import os
from functools import cached_property, partial
from typing import Final

from raylite.protocol import limits
from raylite.protocol.errors import Error, NoReply, Unreachable
from raylite.protocol.hosting import is_host
from raylite.protocol.system import Settings
from raylite.router.transport.blocking_pool import BlockingConnectionPool, BorrowedConnection
from raylite.router.transport.channels import HostedActorConnection, MultiplexedChannelCache
from raylite.router.transport.latency import RoundTripSamples, ping_until_closed
from raylite.runtime.ports.peers import PeerActorClient
from raylite.runtime.stream.blocking import BlockingConnection, BlockingHostConnection
from raylite.runtime.stream.connection import Connection, WriteBatcher
from raylite.runtime.stream.group import LocalActorConnectionContext
from raylite.runtime.stream.handshake import CLIENT_NAME_PREFIX, Endpoint, Identity, tls_from_environment
from raylite.runtime.stream.multiplexed_socket import MultiplexedSocket
from raylite.runtime.stream.server import (
    connect,
    reject_all_requests,
    report_crash_to_event_loop,
    simulated_region_delay,
)
from raylite.runtime.stream.socket_pool import MultiplexedSocketPool

_DEPARTED_PING_SECONDS: Final = 0.2
"""Time in which an actor that has reportedly left must respond to keep its connection."""
_DEPARTED_CLOSE_SECONDS: Final = 1.0
"""Time that it then has to close the connection itself, which tells the client which requests never ran."""


class ConnectionPool:
    """A client's connections to primaries and replicas.

    The event loop uses one multiplexed connection per actor. Other threads borrow blocking connections.

    A dedicated actor has its own socket. A primary or replica in a host actor has a channel on the
    shared socket to that host actor, and shares that host's blocking connections.
    """

    def __init__(
        self, settings: Settings, region: str, peers: PeerActorClient, round_trips: RoundTripSamples
    ) -> None:
        self._actor_client = peers
        self._round_trips = round_trips
        self._client_identity = Identity(
            f"{CLIENT_NAME_PREFIX}{os.getpid()}", region, settings.connection_auth_key
        )
        self._region_delay = simulated_region_delay(settings)
        self._tls_contexts = tls_from_environment(os.environ)
        self._dial_tasks: dict[str, asyncio.Task[Connection]] = {}
        self._dial_deadlines: dict[str, asyncio.Timeout] = {}
        self._unshared: dict[str, Connection] = {}
        self._ping_tasks: set[asyncio.Task[None]] = set()
        self._blocking_pools: dict[str, BlockingConnectionPool] = {}
        self._host_blocking_pools: dict[MultiplexedSocket, BlockingConnectionPool] = {}
        self._local_actor = LocalActorConnectionContext(
            self._client_identity, reject_all_requests, report_crash_to_event_loop
        )
        self._channels = MultiplexedChannelCache(settings.config.transaction_seconds)

    @cached_property
    def _host_actor_socket_pool(self) -> MultiplexedSocketPool:
        return MultiplexedSocketPool(
            self._client_identity,
            self._actor_client.endpoint,
            WriteBatcher(asyncio.get_running_loop()),
            tls=self._tls_contexts,
            distance=self._region_delay,
            round_trips=self._round_trips,
        )

    @property
    def connections(self) -> tuple[Connection, ...]:
        """The event loop's open connections."""
        return (*self._unshared.values(), *self._channels)

    def get_if_open(self, actor: str) -> Connection | None:
        """Return the connection to the actor if one is open."""
        return self._unshared.get(actor) or self._channels.get(actor)

    async def acquire(self, actor: str, seconds: float) -> Connection:
        """Return the connection to the actor, and dial if necessary. Raise `Unreachable` after `seconds`."""
        if (connection := self.get_if_open(actor)) is not None:
            return connection
        try:
            return await asyncio.wait_for(self.get_or_dial(actor), seconds)
        except (Unreachable, TimeoutError) as error:
            self._round_trips.discard_round_trips(actor)
            # The summary would show the node's address to HTTP clients.
            outcome = f"failed ({error.reason})" if isinstance(error, Unreachable) else "timed out"
            raise Unreachable(actor, f"the attempt to connect to this actor {outcome}") from None

    async def get_or_dial(self, actor: str) -> Connection:
        """Return the connection to the actor, and connect first if necessary, without a timeout.

        Concurrent callers share one connection attempt, which continues if a caller is cancelled.
        """
        if (connection := self.get_if_open(actor)) is not None:
            return connection
        dial = self._dial_tasks.get(actor)
        if dial is None or dial.done():
            dial = self._dial_tasks[actor] = asyncio.create_task(self._dial(actor))
            dial.add_done_callback(partial(self._on_dial_done, actor))
        return await asyncio.shield(dial)

    async def get_or_dial_at(self, endpoint: Endpoint) -> Connection:
        """Try a known endpoint before the actor's name, because Ray's calls resume late after a partition."""
        try:
            return self.get_if_open(endpoint.actor) or await self._connect_over_unshared_socket(
                endpoint.actor, endpoint
            )
        except Error:
            return await self.get_or_dial(endpoint.actor)

    def _on_dial_done(self, actor: str, dial: asyncio.Task[Connection]) -> None:
        if self._dial_tasks.get(actor) is dial:
            del self._dial_tasks[actor]
        if not dial.cancelled():
            dial.exception()  # retrieve it, because every waiter may have timed out

    def drop_if_silent(self, actor: str) -> None:
        """Stop waiting for an actor that has moved.

        A machine that loses power closes no connection. Nor does a primary that is cut off from the registry.
        """

        async def check(connection: Connection) -> None:
            try:
                await connection.ping(_DEPARTED_PING_SECONDS)
            except NoReply:
                connection.close("the actor does not respond, and has moved")
            except Error:
                return  # the actor is closing the connection in an orderly way
            await asyncio.sleep(_DEPARTED_CLOSE_SECONDS)
            process = connection.host_actor if isinstance(connection, HostedActorConnection) else actor
            if process != self._actor_client.cached_process_of(actor):
                connection.close("the actor has moved")

        if (deadline := self._dial_deadlines.pop(actor, None)) is not None:
            deadline.reschedule(0)
        if (connection := self.get_if_open(actor)) is not None:
            task = asyncio.create_task(check(connection))
            self._ping_tasks.add(task)
            task.add_done_callback(self._ping_tasks.discard)

    async def close_silent_connections(self, seconds: float) -> None:
        """Ping every actor, and close the connections of those that do not respond in time."""

        async def check(connection: Connection) -> None:
            try:
                await connection.ping(seconds)
            except NoReply:
                connection.close("the actor does not respond")

        await asyncio.gather(*map(check, self.connections), return_exceptions=True)

    async def _dial(self, actor: str) -> Connection:
        try:
            async with asyncio.timeout(None) as self._dial_deadlines[actor]:
                return await self._connect(actor)
        except TimeoutError:
            raise Unreachable(actor, "the actor has moved") from None
        finally:
            self._dial_deadlines.pop(actor, None)

    async def _connect(self, actor: str) -> Connection:
        if is_host(host := self._actor_client.cached_process_of(actor)):
            return await self._open_channel_on_shared_socket(
                actor, host, await self._host_actor_socket_pool.socket_to_process(host)
            )
        endpoint = await self._actor_client.endpoint(actor)
        if endpoint.host_actor:
            return await self._open_channel_on_shared_socket(
                actor, endpoint.host_actor, await self._host_actor_socket_pool.socket_to_endpoint(endpoint)
            )
        return await self._connect_over_unshared_socket(actor, endpoint)

    async def _open_channel_on_shared_socket(
        self, actor: str, host: str, shared_socket: MultiplexedSocket
    ) -> Connection:
        # After a refusal the caller refreshes its route, and with it the host. Asking the registry here instead
        # would cost one call for each guest of a host that has restarted.
        connection = await shared_socket.open_channel(
            actor, self._local_actor, HostedActorConnection, waits=False
        )
        connection.attach_to_host(host, self._blocking_pool_of_host(shared_socket))
        self._channels.add(actor, connection)
        return connection

    def _blocking_pool_of_host(self, shared_socket: MultiplexedSocket) -> BlockingConnectionPool:
        pools = self._host_blocking_pools
        if shared_socket not in pools:
            endpoint = self._host_actor_socket_pool.endpoint_of(shared_socket)
            pools[shared_socket] = self._create_blocking_pool(BlockingHostConnection, endpoint)
            shared_socket.on_closed(lambda: pools.pop(shared_socket).close())
        return pools[shared_socket]

    def _create_blocking_pool(
        self, kind: type[BlockingConnection], endpoint: Endpoint
    ) -> BlockingConnectionPool:
        return BlockingConnectionPool(
            partial(kind, self._client_identity, endpoint, self._tls_contexts, self._region_delay)
        )

    async def _connect_over_unshared_socket(self, actor: str, endpoint: Endpoint) -> Connection:
        connection = await connect(
            self._client_identity,
            endpoint,
            reject_all_requests,
            tls=self._tls_contexts,
            distance=self._region_delay,
            connections=self._local_actor.connections,
        )
        try:
            first_ms = 1000 * await connection.ping(limits.CONNECT_TIMEOUT_SECONDS)
        except Error as error:  # no request has been sent yet
            connection.close()
            raise Unreachable(
                actor, "the actor accepted the connection but did not respond to a ping"
            ) from error
        except asyncio.CancelledError:
            connection.close()
            raise
        self._unshared[actor] = connection
        self._blocking_pools[actor] = self._create_blocking_pool(BlockingConnection, endpoint)
        connection.on_closed(lambda _: self._on_connection_closed(actor, connection))
        self._round_trips.discard_round_trips(actor)
        self._round_trips.record_round_trip(actor, first_ms)
        task = asyncio.create_task(
            ping_until_closed(connection, partial(self._round_trips.record_round_trip, actor))
        )
        self._ping_tasks.add(task)
        task.add_done_callback(self._ping_tasks.discard)
        return connection

    def _on_connection_closed(self, actor: str, connection: Connection) -> None:
        if self._unshared.get(actor) is connection:
            del self._unshared[actor]
            self._blocking_pools.pop(actor).close()

    def borrow_blocking_socket(self, actor: str) -> BorrowedConnection | None:
        """Lend a blocking connection, if the event loop is connected to this actor."""
        pool = self._blocking_pools.get(actor)
        return pool.borrow() if pool else self._channels.borrow_blocking_socket(actor)

    async def close(self) -> None:
        for task in (*self._ping_tasks,):
            task.cancel()
        dials = list(self._dial_tasks.values())
        self._dial_tasks = {}
        for dial in dials:
            dial.cancel()
        await asyncio.gather(*dials, return_exceptions=True)
        await self._host_actor_socket_pool.stop()
        await self._local_actor.connections.stop()
        for pool in self._blocking_pools.values():
            pool.close()
