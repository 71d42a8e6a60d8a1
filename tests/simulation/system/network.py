"""Connections between simulated processes: in order, delayed, cut in one direction or both, reset, or silently gone."""

from __future__ import annotations

import asyncio
import contextvars
import errno
import socket
from collections import deque
from collections.abc import Callable
from itertools import count, product
from typing import Any

from tests.simulation.system.loop import Loop, Process, running

_SYSTEM_BYTES = 256 << 10
"""What the operating systems of both sides hold of a connection, beyond what its writer counts as waiting."""
_SYN_SECONDS = 1.0
_RETRANSMIT_SECONDS = 3.0
_ROUND_TRIP_SECONDS = {("enam", "weur"): 0.08, ("weur", "apac"): 0.16, ("enam", "apac"): 0.2}
ONE_WAY_SECONDS = {
    pair: trip / 2 for (a, b), trip in _ROUND_TRIP_SECONDS.items() for pair in ((a, b), (b, a))
}


class Connected(Loop):
    """A loop whose processes reach each other by `network`, and nobody else."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.network = Network(self)

    async def create_server(self, *address: Any, **_: Any) -> Any:
        return self.network.listen(address[0], address[1])

    async def create_connection(self, *address: Any, **_: Any) -> Any:
        return await self.network.connect(*address)


class Network:
    """Who listens where. Until it is healed nothing gets out of nodes that are mute, and nothing reaches deaf ones."""

    def __init__(self, loop: Loop) -> None:
        self.loop = loop
        self.delay = (0.0001, 0.002)
        self.mute, self.deaf = set[str](), set[str]()
        self.cuts: set[tuple[str, str]] = set()
        self.extra_delays: dict[tuple[str, str], float] = {}
        self.regions: dict[str, str] = {}
        """The region of each node that is at a distance from the other regions."""
        self.messages = 0
        self._listeners: dict[tuple[str, int], Listener] = {}
        self._ports = count(20_000)
        self._transports: dict[Transport, None] = {}

    def is_cut(self, one: str, other: str) -> bool:
        """Whether what the first node sends does not reach the second one now."""
        return one in self.mute or other in self.deaf or (one, other) in self.cuts

    def cut(self, some, others) -> None:
        """Separate two groups of nodes in both directions."""
        self.cuts |= {*product(some, others), *product(others, some)}

    def latency(self) -> float:
        """How long the next thing that is sent takes."""
        return self.loop.random.uniform(*self.delay)

    def distance(self, one: str, other: str) -> float:
        """Return the seconds that the regions of two nodes add to a message between them."""
        return ONE_WAY_SECONDS.get((self.regions.get(one), self.regions.get(other)), 0.0)

    def listen(self, factory: Callable[[], asyncio.BaseProtocol], host: str) -> Listener:
        """Somebody listens on a free port."""
        process = running.get()
        assert process is not None, "only processes listen"
        address = host, next(self._ports)
        listener = self._listeners[address] = Listener(self, factory, address, process)
        process.at_death.append(listener.close)
        return listener

    def forget(self, address: tuple[str, int]) -> None:
        """Nobody listens there any more."""
        self._listeners.pop(address, None)

    async def connect(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> tuple[Transport, asyncio.BaseProtocol]:
        """A connection, once it gets through; raises `ConnectionRefusedError`."""
        me = running.get()
        assert me is not None, "only processes dial"
        while True:
            await asyncio.sleep(2 * (self.latency() + self.distance(me.node, host)))
            listener = self._listeners.get((host, port))
            there = listener.process.node if listener else host
            if not (self.is_cut(me.node, there) or self.is_cut(there, me.node)):
                break
            await asyncio.sleep(_SYN_SECONDS)
        if listener is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, f"nobody listens on {host}:{port}")
        here, peer = (
            Transport(self, me, contextvars.copy_context()),
            Transport(self, listener.process, listener.context),
        )
        here.peer, peer.peer = peer, here
        self._transports[here] = self._transports[peer] = None
        self.loop.call_soon(peer.accept, listener.factory, context=listener.context.copy())
        protocol = factory()
        here.open(protocol)
        return here, protocol

    def heal(self, only: str = "") -> None:
        """Everything gets through again, and what waited arrives."""
        self.mute.clear()
        self.deaf.clear()
        self.cuts = {link for link in self.cuts if only and only not in link}
        for transport in list(self._transports):
            transport.flush()
            if transport.is_lost and not transport.dead:
                self.ended(transport)

    def reset(self, process: Process) -> None:
        """All connections of a process break, as by a firewall that forgets them."""
        for transport in list(self._transports):
            if transport.process is process and not transport.is_closing():
                self.loop.call_soon(transport.abort, context=transport.context.copy())

    def end(self, process: Process, *, power: bool) -> None:
        """A process died: its system tells its peers, unless that is gone as well."""
        for transport in list(self._transports):
            if transport.process is process:
                transport.die(told=not power)

    def power_on(self, node: str) -> None:
        """A node's system is up again: it knows none of the connections that its peers still believe in."""
        for transport in list(self._transports):
            if transport.process.node == node and transport.dead:
                self.loop.call_later(
                    self.loop.random.uniform(0, _RETRANSMIT_SECONDS),
                    transport.die,
                    context=contextvars.Context(),
                )

    def ended(self, transport: Transport) -> None:
        """Nothing comes of this one any more, but what waits for the network to heal."""
        if not transport.waits:
            self._transports.pop(transport, None)


class Listener:
    """A server's socket, and what `asyncio.Server` shows of it."""

    def __init__(
        self,
        network: Network,
        factory: Callable[[], asyncio.BaseProtocol],
        address: tuple[str, int],
        process: Process,
    ) -> None:
        self.factory, self.process, self.context = factory, process, contextvars.copy_context()
        self.sockets = [self]
        self._network, self._address = network, address

    def getsockname(self) -> tuple[str, int]:
        return self._address

    def close(self) -> None:
        self._network.forget(self._address)

    async def wait_closed(self) -> None:
        """At once."""


class Transport(asyncio.Transport):
    """One side of a connection. Its protocol is called in the context of its process."""

    def __init__(self, network: Network, process: Process, context: contextvars.Context) -> None:
        super().__init__()
        self.process, self.context, self.peer = process, context, self
        self.dead = False
        self._network, self._loop = network, network.loop
        self._protocol: Any = None
        self._closing = self._lost = self._paused = self._full = self._impatient = False
        self._high = 64 << 10
        self._patience = 900.0
        self._unread_bytes = 0
        self._arrives = 0.0
        self._sending: deque[tuple[str, bytes]] = deque()
        self._unread: deque[tuple[str, bytes]] = deque()

    def accept(self, factory: Callable[[], asyncio.BaseProtocol]) -> None:
        """The listener's side begins."""
        self.open(factory())

    def open(self, protocol: asyncio.BaseProtocol) -> None:
        """From here on `protocol` hears what arrives."""
        self._protocol = protocol
        protocol.connection_made(self)
        self._read()

    # What protocols call

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def is_closing(self) -> bool:
        return self._closing

    family = socket.AF_INET

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self if name == "socket" else default

    def set_timeout(self, seconds: float) -> None:
        """See `Machine.set_tcp_ack_timeout`."""
        self._patience = seconds

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high = high or 64 << 10

    def get_write_buffer_size(self) -> int:
        return max(0, self._unread_bytes - _SYSTEM_BYTES)

    def pause_reading(self) -> None:
        self._paused = True

    def resume_reading(self) -> None:
        self._paused = False
        self._loop.call_soon(self._read)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._closing:
            return
        self._unread_bytes += len(data)
        self._send("data", bytes(data))
        if not self._full and self.get_write_buffer_size() > self._high:
            self._full = True
            self._protocol.pause_writing()

    def close(self) -> None:
        self._end("")

    def abort(self) -> None:
        self._end("reset by peer")

    # What happens to it

    @property
    def waits(self) -> bool:
        """Whether something that it sent has not got through."""
        return bool(self._sending)

    @property
    def is_lost(self) -> bool:
        """Whether its own side is done with it."""
        return self._lost

    def die(self, *, told: bool = True) -> None:
        """Its process is gone. told: the peer hears of it."""
        self.dead = True
        self._closing = self._lost = True
        if told:
            self._send("end", b"its process ended")
            self._network.ended(self)

    def flush(self) -> None:
        """Sends what waits, if it gets through."""
        if self._network.is_cut(self.process.node, self.peer.process.node):
            return
        link = self.process.node, self.peer.process.node
        distance = self._network.extra_delays.get(link, 0.0) + self._network.distance(*link)
        while self._sending:
            self._arrives = max(self._arrives, self._loop.now + self._network.latency() + distance)
            context = self.peer.context.copy()
            self._loop.call_at(self._arrives, self.peer._arrive, *self._sending.popleft(), context=context)

    def _send(self, kind: str, data: bytes) -> None:
        self._network.messages += 1
        self._sending.append((kind, data))
        self.flush()
        if (self._sending or self.peer.dead) and not self._impatient and kind == "data":
            self._impatient = True
            self._loop.call_later(self._patience, self._tire, context=self.context.copy())

    def _tire(self) -> None:
        """Its system gives up if the peer's has still not acknowledged anything."""
        self._impatient = False
        if (self._sending or self.peer.dead) and not self._closing:
            self._closing = True
            self._lose(TimeoutError(errno.ETIMEDOUT, "the other side is silent"))

    def _end(self, why: str) -> None:
        if self._closing:
            return
        self._closing = True
        self._send("end", why.encode())
        self._loop.call_soon(self._lose, None)

    def _arrive(self, kind: str, data: bytes) -> None:
        self._unread.append((kind, data))
        if self._protocol is not None:
            self._read()

    def _read(self) -> None:
        while self._unread and not self._paused and not self._lost:
            kind, data = self._unread.popleft()
            if kind == "data":
                self.peer._taken(len(data))
                if not self._closing:
                    self._protocol.data_received(data)
            else:
                self._closing = True
                self._lose(ConnectionResetError(errno.ECONNRESET, data.decode()) if data else None)

    def _taken(self, size: int) -> None:
        self._unread_bytes -= size
        if self._full and self.get_write_buffer_size() <= self._high // 4 and not self._lost:
            self._full = False
            self._loop.call_soon(self._protocol.resume_writing, context=self.context.copy())

    def _lose(self, error: Exception | None) -> None:
        if self._lost or self._protocol is None:
            return
        self._lost = True
        self._network.ended(self)
        self._protocol.connection_lost(error)
