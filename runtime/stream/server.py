"""Listens for and dials connections between processes. They are authenticated and pipelined, and use no pickle.

`Server.start` listens and `connect` dials. Both yield a `Connection`, on which either side can send requests.
Each peer costs one write per turn of the event loop, however many messages are sent in that turn.
`connect_multiplexed_socket` dials a socket that carries many connections. Every server accepts both kinds of socket.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import ExitStack
from copy import copy
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, Generic, TypeVar, cast

from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.system import Settings
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import describe_exception
from raylite.runtime.platform.retry import back_off
from raylite.runtime.stream.codec import Frame, FrameParser, ProtocolViolation, WireMessage
from raylite.runtime.stream.compression import FrameCompressor
from raylite.runtime.stream.connection import (
    Connection,
    RequestHandler,
    UnexpectedErrorCallback,
    WriteBatcher,
)
from raylite.runtime.stream.group import ConnectionGroup, LocalActorConnectionContext
from raylite.runtime.stream.handshake import (
    CLIENT_NAME_PREFIX,
    ClientHandshake,
    Endpoint,
    HandshakeRefused,
    Identity,
    Peer,
    ServerHandshake,
    TlsContexts,
)
from raylite.runtime.stream.multiplexed_socket import FindLocalActorByName, MultiplexedSocket
from raylite.runtime.stream.ports import listen

_PORT_RETRY_BACKOFF = Backoff(0.1, 5.0)
_ProtocolT = TypeVar("_ProtocolT", Connection, MultiplexedSocket)
RegionDelayFunction = Callable[[str, str], float]
"""Returns the simulated one-way delay between two regions, in seconds. Each write of a connection is delayed by it."""


def simulated_region_delay(settings: Settings) -> RegionDelayFunction | None:
    """Return a function for the one-way delay between two regions in seconds, or None if none is simulated."""
    regions = settings.regions
    return (
        (lambda one, other: (regions.round_trip_ms(one, other) or 0.0) / 2000)
        if settings.simulates_wan_latency
        else None
    )


def reject_all_requests(connection: Connection, payload: WireMessage) -> None:
    """Reject an incoming request. This is the request handler of a client, which only sends requests."""
    raise Unreachable("the connecting process", "the client side of this connection does not accept requests")


def report_crash_to_event_loop(error: BaseException) -> None:
    """Pass a handler's exception to the event loop's exception handler. This is the default `on_crash`."""
    asyncio.get_running_loop().call_exception_handler(
        {"message": "a stream handler crashed", "exception": error}
    )


@dataclass(frozen=True, slots=True)
class _ConnectionFactory:
    """Turns a socket that has completed its handshake into a `Connection` or a `MultiplexedSocket`."""

    identity: Identity
    simulated_region_delay: RegionDelayFunction | None
    write_batcher: WriteBatcher

    def create_connection(
        self,
        local_actor: LocalActorConnectionContext,
        transport: asyncio.Transport,
        frames: FrameParser,
        peer: Peer,
    ) -> Connection:
        """Create a `Connection` on an authenticated socket.

        After storing the connection, the caller must call `Connection.handle_received_frames` for any bytes that
        followed the handshake.
        """
        connection = Connection(
            transport,
            frames,
            peer,
            local_actor.request_handler,
            local_actor.on_crash,
            write_batcher=self.write_batcher,
            delay=self._delay_seconds(peer),
            compressor=self._compressor_for(peer),
        )
        frames.max_frame_bytes = limits.MAX_FRAME_BYTES
        local_actor.connections.add(connection)
        frames.accepts_compressed = True
        set_dead_peer_timeout(transport.get_extra_info("socket"))
        transport.set_protocol(connection)
        return connection

    def create_multiplexed_socket(
        self, find: FindLocalActorByName | None, transport: asyncio.Transport, frames: FrameParser, peer: Peer
    ) -> MultiplexedSocket:
        """Create a `MultiplexedSocket` on an authenticated socket.

        After storing the result, the caller must call `MultiplexedSocket.handle_received_frames` for any bytes that
        followed the handshake.
        """
        shared_socket = MultiplexedSocket(
            transport,
            frames,
            peer,
            write_batcher=self.write_batcher,
            delay=self._delay_seconds(peer),
            compressor=self._compressor_for(peer),
            find=find,
        )
        frames.accepts_compressed = True
        set_dead_peer_timeout(transport.get_extra_info("socket"))
        transport.set_protocol(shared_socket)
        return shared_socket

    def _compressor_for(self, peer: Peer) -> FrameCompressor | None:
        is_distant_actor = peer.region != self.identity.region and not peer.actor_name.startswith(
            CLIENT_NAME_PREFIX
        )
        return FrameCompressor() if self.identity.compresses and is_distant_actor else None

    def _delay_seconds(self, peer: Peer) -> float:
        return (
            0.0
            if self.simulated_region_delay is None
            else self.simulated_region_delay(self.identity.region, peer.region)
        )


class Server:
    """Accepts connections for one actor and any primaries and replicas that it hosts, and routes each to its actor.

    `failed_handshake_count` counts the sockets that closed before they were authenticated.
    """

    def __init__(
        self,
        local_actor: LocalActorConnectionContext,
        factory: _ConnectionFactory,
        find_guest: FindLocalActorByName,
    ) -> None:
        self._endpoint = Endpoint("", 0, local_actor.identity.actor_name, local_actor.identity.region)
        self._port_error: Unreachable | None = None
        self._port_task: asyncio.Task[None] | None = None
        self.failed_handshake_count = 0
        self._local_actor = local_actor
        self._connection_factory = factory
        self._find_hosted_actor = find_guest
        self._handshaking: dict[_ServerHandshakeProtocol, None] = {}
        self._multiplexed_sockets: dict[MultiplexedSocket, None] = {}
        self._tcp_listener: asyncio.Server | None = None
        self._unix_listener: asyncio.Server | None = None

    @classmethod
    async def start(
        cls, identity: Identity, handler: RequestHandler, host: str, *,
        on_crash: UnexpectedErrorCallback = report_crash_to_event_loop,
        tls: TlsContexts | None = None, distance: RegionDelayFunction | None = None,
        write_batcher: WriteBatcher | None = None,
        connections: ConnectionGroup | None = None, find_guest: FindLocalActorByName = lambda name: None,
        ports: range | None = None,
    ) -> Server:  # fmt: skip
        """Start and return a server that listens at the address `host`, on a free port.

        The actor's own connections are added to the group `connections`. Once that group is fenced (rejects
        requests), the server accepts no new ones.

        With `ports`, the server uses a port of that range. If none is free, the server keeps trying in the
        background, because a restart of the actor would not free one.

        Raises OSError if the address cannot be bound.
        """
        loop = asyncio.get_running_loop()
        local_actor = LocalActorConnectionContext(
            identity, handler, on_crash, connections or ConnectionGroup()
        )
        server = cls(
            local_actor,
            _ConnectionFactory(identity, distance, write_batcher or WriteBatcher(loop)),
            find_guest,
        )
        if ports is None:
            await server._listen(host, tls, host, 0)
        elif not await server._try_listen_in_port_range(host, tls, ports):
            server._port_task = loop.create_task(server._wait_for_port(host, tls, ports))
        return server

    async def _listen(self, host: str, tls: TlsContexts | None, *address: Any, **options: Any) -> None:
        """Start to accept connections. `address` and `options` are passed to asyncio's `create_server`."""
        loop = asyncio.get_running_loop()
        identity = self._local_actor.identity
        accepted = partial(_ServerHandshakeProtocol, self, identity)
        if tls is not None:
            options |= {"ssl": tls.server, "ssl_handshake_timeout": limits.HANDSHAKE_TIMEOUT_SECONDS}
        self._tcp_listener = listener = await loop.create_server(accepted, *address, **options)
        bound: int = listener.sockets[0].getsockname()[1]
        unix_socket = machine.current_machine.listen_on_unix_socket(host, bound) if tls is None else None
        if unix_socket is not None:
            self._unix_listener = await loop.create_unix_server(accepted, sock=unix_socket)
        self._endpoint = Endpoint(host, bound, identity.actor_name, identity.region)
        self._port_error = None

    async def _try_listen_in_port_range(self, host: str, tls: TlsContexts | None, ports: range) -> bool:
        try:
            listener = listen(host, ports)
        except Unreachable as error:
            self._port_error = error
            return False
        await self._listen(host, tls, sock=listener)
        return True

    async def _wait_for_port(self, host: str, tls: TlsContexts | None, ports: range) -> None:
        try:
            for attempt in count():
                await back_off(_PORT_RETRY_BACKOFF, attempt)
                if await self._try_listen_in_port_range(host, tls, ports):
                    return
        except Exception as error:  # noqa: BLE001 - no caller awaits this task
            self._local_actor.on_crash(error)

    @property
    def endpoint(self) -> Endpoint:
        """Where the server listens. Raises `Unreachable` while it waits for a free port."""
        if self._port_error is not None:
            raise copy(self._port_error)
        return self._endpoint

    @property
    def listen_error_messages(self) -> tuple[str, ...]:
        """A status message that says why the server has no port to listen on. Empty while it listens."""
        error = self._port_error
        return () if error is None else (f"{error.summary}. {error.advice}",)

    @property
    def connections(self) -> frozenset[Connection]:
        """The connections that are open now."""
        return frozenset(connection for connection in self._local_actor.connections if connection.is_open)

    @property
    def multiplexed_sockets(self) -> tuple[MultiplexedSocket, ...]:
        """The accepted multiplexed sockets that are open now."""
        return tuple(shared_socket for shared_socket in self._multiplexed_sockets if shared_socket.is_open)

    @property
    def pending_handshake_count(self) -> int:
        """The number of sockets whose handshake is still in progress."""
        return len(self._handshaking)

    async def stop(self) -> None:
        """Stop listening, close every connection, cancel the running handlers, and wait for them."""
        if self._port_task is not None:
            self._port_task.cancel()
            await asyncio.wait([self._port_task])
        listeners = [one for one in (self._tcp_listener, self._unix_listener) if one is not None]
        await _close_listeners(listeners)
        for accepted in list(self._handshaking):
            accepted.close()
        self._local_actor.connections.reject_incoming_requests(self._local_actor.identity.actor_name)
        shared_sockets = [*self._multiplexed_sockets]
        for shared_socket in shared_sockets:
            shared_socket.close()
        await self._local_actor.connections.stop()
        for shared_socket in shared_sockets:
            await shared_socket.wait_closed()
        for one in listeners:
            await one.wait_closed()

    def on_handshake_started(self, accepted: _ServerHandshakeProtocol) -> None:
        """Track a socket's handshake. If too many are in progress, drop the oldest."""
        self._handshaking[accepted] = None
        if len(self._handshaking) > limits.MAX_PENDING_HANDSHAKES:
            next(iter(self._handshaking)).close()

    def on_handshake_failed(self, accepted: _ServerHandshakeProtocol) -> None:
        """Count a failed handshake and stop tracking its socket, which closed before it was authenticated."""
        self._handshaking.pop(accepted, None)
        self.failed_handshake_count += 1

    def on_handshake_completed(
        self,
        accepted: _ServerHandshakeProtocol,
        handshake: ServerHandshake,
        transport: asyncio.Transport,
        frames: FrameParser,
        peer: Peer,
    ) -> None:
        """Turn an authenticated socket into a connection to the requested actor, or into a multiplexed socket."""
        local_actor = self.find_actor(handshake.expected_actor_name)
        if local_actor is None:  # the actor stopped during the handshake
            transport.abort()
            return
        self._handshaking.pop(accepted, None)
        if handshake.is_multiplexed:
            shared_socket = self._connection_factory.create_multiplexed_socket(
                self.find_actor, transport, frames, peer
            )
            self._multiplexed_sockets[shared_socket] = None
            shared_socket.on_closed(lambda: self._multiplexed_sockets.pop(shared_socket))
            shared_socket.handle_received_frames()
        else:
            connection = self._connection_factory.create_connection(local_actor, transport, frames, peer)
            connection.waits_for_peer_close = True
            connection.handle_received_frames()

    def find_actor(self, actor: str) -> LocalActorConnectionContext | None:
        """Return the server's own actor, or the hosted primary or replica, that has this name.

        Return None if there is no such actor, or if it has been fenced (told to stop serving).
        """
        own = self._local_actor
        if own.connections.rejects_incoming_requests:
            return None
        try:
            local_actor = own if actor == own.identity.actor_name else self._find_hosted_actor(actor)
        except Exception as error:  # noqa: BLE001 - a host's bug goes to on_crash, not into the event loop
            own.on_crash(error)
            return None
        return (
            None if local_actor is None or local_actor.connections.rejects_incoming_requests else local_actor
        )

    def handshake_identity_of_actor(self, actor: str) -> Identity | None:
        """Return the named actor's handshake identity, or None if it is not here or has stopped serving."""
        local_actor = self.find_actor(actor)
        return None if local_actor is None else local_actor.identity


async def _close_listeners(listeners: list[asyncio.Server]) -> None:
    """Stop accepting, and let each socket that is already accepted reach its protocol, which can then close it."""
    loop = asyncio.get_running_loop()
    try:
        # asyncio's own loop builds the transport one turn after `accept`, and leaks it if the listener has closed.
        if isinstance(loop, asyncio.SelectorEventLoop):
            for listener in listeners:
                for one in listener.sockets:
                    loop.remove_reader(one)
            await asyncio.sleep(0)
            await asyncio.sleep(0)  # the turn of `connection_made`
    finally:
        for listener in listeners:
            listener.close()


class _ServerHandshakeProtocol(asyncio.Protocol):
    """The asyncio protocol that runs the handshake on an accepted socket, until the client is authenticated.

    The server limits the size of handshake frames, the duration of a handshake, and how many run at once.
    """

    def __init__(self, server: Server, identity: Identity) -> None:
        self._server = server
        self._frame_parser = FrameParser(limits.MAX_HANDSHAKE_FRAME_BYTES)
        self._handshake = ServerHandshake(identity, server.handshake_identity_of_actor)
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's transports are not subclasses
        self._timer = asyncio.get_running_loop().call_later(limits.HANDSHAKE_TIMEOUT_SECONDS, self.close)
        self._server.on_handshake_started(self)

    def data_received(self, data: bytes) -> None:
        self._frame_parser.feed(data)
        try:
            self._handle_frames()
        except (ProtocolViolation, HandshakeRefused) as refusal:
            self.close(refusal.refusal_frame_to_send if isinstance(refusal, HandshakeRefused) else b"")

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_timer()
        self._server.on_handshake_failed(self)

    def close(self, response: bytes = b"") -> None:
        """Close the socket, after sending `response` if there is one."""
        if self._transport is None:
            return
        if response and not self._transport.is_closing():
            self._transport.write(response)
            self._transport.close()
        else:
            self._transport.abort()

    def _handle_frames(self) -> None:
        while self._transport is not None and not self._transport.is_closing():
            frame = self._frame_parser.next_frame()
            if frame is None:
                return
            result = self._handshake.receive(frame)
            if isinstance(result, Peer):
                self._cancel_timer()
                self._server.on_handshake_completed(
                    self, self._handshake, self._transport, self._frame_parser, result
                )
                return
            self._transport.write(result)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


async def connect(
    identity: Identity, endpoint: Endpoint, handler: RequestHandler, *,
    on_crash: UnexpectedErrorCallback = report_crash_to_event_loop,
    tls: TlsContexts | None = None, distance: RegionDelayFunction | None = None,
    write_batcher: WriteBatcher | None = None,
    seconds: float = limits.CONNECT_TIMEOUT_SECONDS, connections: ConnectionGroup | None = None,
) -> Connection:  # fmt: skip
    """Connect to the actor at `endpoint` within `seconds`, and return the authenticated connection.

    `handler` serves the peer's requests. The connection is added to the group `connections`, if given.

    Raises `Unauthorized` if the peer has a different authentication key. Raises `Unreachable` if nothing
    responds at the address, another actor listens there, or the peer uses another protocol version.
    """
    factory = _ConnectionFactory(
        identity, distance, write_batcher or WriteBatcher(asyncio.get_running_loop())
    )
    local_actor = LocalActorConnectionContext(identity, handler, on_crash, connections or ConnectionGroup())
    return await _dial(
        ClientHandshake(identity, endpoint),
        endpoint,
        partial(factory.create_connection, local_actor),
        tls,
        seconds,
    )


async def connect_multiplexed_socket(
    identity: Identity,
    endpoint: Endpoint,
    *,
    write_batcher: WriteBatcher,
    tls: TlsContexts | None = None,
    distance: RegionDelayFunction | None = None,
) -> MultiplexedSocket:
    """Return an authenticated multiplexed socket to the process at an endpoint.

    Raises `Unauthorized` if the peer has another key, and `Unreachable` for the other failures of `connect`.
    """
    opened = partial(_ConnectionFactory(identity, distance, write_batcher).create_multiplexed_socket, None)
    handshake = ClientHandshake(identity, endpoint, is_multiplexed=True)
    return await _dial(handshake, endpoint, opened, tls, limits.CONNECT_TIMEOUT_SECONDS)


async def _dial(
    handshake: ClientHandshake, endpoint: Endpoint,
    opened: Callable[[asyncio.Transport, FrameParser, Peer], _ProtocolT],
    tls: TlsContexts | None, seconds: float,
) -> _ProtocolT:  # fmt: skip
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[_ProtocolT] = loop.create_future()
    # retrieve the error, so that asyncio does not log it if nothing awaits it
    ready.add_done_callback(lambda _: ready.cancelled() or ready.exception())
    context = None if tls is None else tls.client
    try:
        async with asyncio.timeout(seconds):
            caller = partial(_ClientHandshakeProtocol, handshake, endpoint, opened, ready)
            unix_socket = (
                machine.current_machine.connect_to_unix_socket(endpoint.host, endpoint.port)
                if tls is None
                else None
            )
            if unix_socket is not None:
                transport, _ = await loop.create_unix_connection(caller, sock=unix_socket)
            else:
                transport, _ = await loop.create_connection(caller, endpoint.host, endpoint.port, ssl=context)
            with ExitStack() as undo:
                undo.callback(transport.abort)
                connection = await ready
                undo.pop_all()
            return connection
    except TimeoutError:
        raise Unreachable(str(endpoint), f"could not connect: no response within {seconds:g} s") from None
    except OSError as error:
        raise Unreachable(str(endpoint), f"could not connect: {describe_exception(error)}") from error


class _ClientHandshakeProtocol(asyncio.Protocol, Generic[_ProtocolT]):
    """The asyncio protocol that runs the handshake on an outgoing socket, until the listener is authenticated."""

    def __init__(
        self, handshake: ClientHandshake, endpoint: Endpoint,
        opened: Callable[[asyncio.Transport, FrameParser, Peer], _ProtocolT],
        ready: asyncio.Future[_ProtocolT],
    ) -> None:  # fmt: skip
        self._handshake = handshake
        self._endpoint = endpoint
        self._create_protocol: Callable[[asyncio.Transport, FrameParser, Peer], _ProtocolT] = opened
        self._authenticated: asyncio.Future[_ProtocolT] = ready
        self._frame_parser = FrameParser(limits.MAX_HANDSHAKE_FRAME_BYTES)
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's transports are not subclasses
        self._transport.write(self._handshake.encode_hello())

    def data_received(self, data: bytes) -> None:
        self._frame_parser.feed(data)
        try:
            frame = self._frame_parser.next_frame()
            if frame is not None:
                self._handle_frame(frame)
        except ProtocolViolation as violation:
            self._fail_handshake(
                Unreachable(
                    str(self._endpoint),
                    f"could not connect, because the peer sent an invalid handshake ({violation})",
                )
            )
        except Error as error:
            self._fail_handshake(error)

    def connection_lost(self, exc: Exception | None) -> None:
        reason = (
            f"connection lost: {describe_exception(exc)}"
            if exc
            else "the peer closed the connection during the handshake"
        )
        self._fail_handshake(Unreachable(str(self._endpoint), reason))

    def _handle_frame(self, frame: Frame) -> None:
        transport = self._transport
        if transport is None or self._authenticated.done():
            return
        peer, proof = self._handshake.receive(frame)
        transport.write(proof)
        connection = self._create_protocol(transport, self._frame_parser, peer)
        self._authenticated.set_result(connection)
        connection.handle_received_frames()

    def _fail_handshake(self, error: Error) -> None:
        if not self._authenticated.done():
            self._authenticated.set_exception(error)


def set_dead_peer_timeout(connected: socket.socket) -> None:
    """Make a TCP socket fail if its peer goes silent. The kernel would wait 15 minutes for a vanished machine."""
    if connected.family is not socket.AF_UNIX:
        machine.current_machine.set_tcp_ack_timeout(connected, limits.TCP_TIMEOUT_SECONDS)
