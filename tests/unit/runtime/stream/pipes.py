"""Multiplexed sockets over a pipe in memory, on virtual time."""

from __future__ import annotations

import asyncio

from tests.unit.stream_world import DIALLER, KEY

from raylite.runtime.stream.codec import (
    FrameParser,
    WireMessage,
    append_frame,
)
from raylite.runtime.stream.connection import Connection, RequestHandler, WriteBatcher
from raylite.runtime.stream.group import LocalActorConnectionContext
from raylite.runtime.stream.handshake import Identity, Peer
from raylite.runtime.stream.multiplexed_socket import MultiplexedSocket

HOST = "host:enam:0"
LATENCY_SECONDS = 0.01


def echo(connection: Connection, message: WireMessage) -> WireMessage:
    return message


class Pipe(asyncio.Transport):
    """One direction of a socket. It pauses its writer at 1 MiB in flight."""

    writer: MultiplexedSocket
    reader: MultiplexedSocket

    def __init__(self) -> None:
        super().__init__()
        self.writes = self.written_bytes = self._in_flight = 0
        self.is_stalled = False
        self._sent: list[bytes] = []

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return self._in_flight

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.writes += 1
        self.written_bytes += len(data)
        self._in_flight += len(data)
        self._sent.append(bytes(data))
        asyncio.get_running_loop().call_later(LATENCY_SECONDS, self._arrive)
        if self._in_flight > 1 << 20:
            self.writer.pause_writing()

    def _arrive(self) -> None:
        if not self.is_stalled:
            data = self._sent.pop(0)
            self._in_flight -= len(data)
            self.reader.data_received(data)
            if not self._in_flight:
                self.writer.resume_writing()

    def abort(self) -> None:
        loop = asyncio.get_running_loop()
        loop.call_soon(self.writer.connection_lost, None)
        loop.call_later(2 * LATENCY_SECONDS, self.reader.connection_lost, None)

    close = abort


class World:
    """A multiplexed socket to a host whose guests are in `parties`."""

    def __init__(self, delay: float = 0.0) -> None:
        loop = asyncio.get_running_loop()
        self.crashes: list[tuple[str, BaseException]] = []
        self.parties: dict[str, LocalActorConnectionContext] = {}
        self.caller = LocalActorConnectionContext(
            DIALLER, echo, lambda error: self.crashes.append(("caller", error))
        )
        self.out, self.back, self.write_batcher = Pipe(), Pipe(), WriteBatcher(loop)
        self.dialler = MultiplexedSocket(
            self.out, FrameParser(0), Peer(HOST, "enam", "1"), write_batcher=self.write_batcher, delay=delay
        )
        self.listener = MultiplexedSocket(
            self.back,
            FrameParser(0),
            Peer("host:weur:0", "weur", "2"),
            write_batcher=WriteBatcher(loop),
            find=self.parties.get,
        )
        self.out.writer = self.back.reader = self.dialler
        self.back.writer = self.out.reader = self.listener

    async def open(self, name: str, handler: RequestHandler = echo) -> Connection:
        identity = Identity(name, "enam", KEY)
        self.parties[name] = LocalActorConnectionContext(
            identity, handler, lambda error: self.crashes.append((name, error))
        )
        return await self.dialler.open_channel(name, self.caller, Connection)

    def inject(self, kind: int, number: int, payload: bytes = b"") -> None:
        frame = bytearray()
        append_frame(frame, kind, number, payload)
        self.listener.data_received(bytes(frame))
