"""The private connections between a gateway's workers."""

from __future__ import annotations

import asyncio
import hmac
import secrets
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from typing import Final

import msgspec
from starlette.types import Message

from raylite.protocol import limits
from raylite.runtime.platform import machine

_LENGTH_BYTES: Final = 4
_JOINED_BYTES: Final = 64 << 10
_BACKLOG: Final = 2048


class Link:
    """Carries messages in both directions. Its coroutines raise `ConnectionError` once it is closed."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._unsent = bytearray()
        self._next_length = 0

    @property
    def is_open(self) -> bool:
        """Whether neither end is known to have closed the link."""
        return not (self._reader.at_eof() or self._writer.is_closing())

    def post(self, message: Message) -> None:
        """Queue a message. The small messages of one iteration of the event loop share a system call."""
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._flush)
        data = msgspec.msgpack.encode(message)
        self._unsent += len(data).to_bytes(_LENGTH_BYTES) + data
        if len(self._unsent) > _JOINED_BYTES:
            self._flush()

    async def send(self, message: Message) -> None:
        """Queue a message, once the other end has read enough of the earlier ones."""
        await self._writer.drain()
        self.post(message)

    async def receive(self) -> Message:
        """Return the next message. A cancellation loses nothing."""
        try:
            if not self._next_length:
                self._next_length = int.from_bytes(await self._reader.readexactly(_LENGTH_BYTES))
            data = await self._reader.readexactly(self._next_length)
        except asyncio.IncompleteReadError:
            raise ConnectionResetError("the connection was closed") from None
        self._next_length = 0
        message: Message = msgspec.msgpack.decode(data)
        return message

    def close(self) -> None:
        """Close the link after the queued messages."""
        self._flush()
        self._writer.close()

    def _flush(self) -> None:
        data, self._unsent = self._unsent, bytearray()
        if data and not self._writer.is_closing():
            self._writer.write(data)


@dataclass(frozen=True)
class Address:
    """An abstract Unix socket. It leaves no file behind but has no permissions, so a caller presents a secret."""

    name: str = field(default_factory=lambda: f"gateway-{secrets.token_hex(8)}")
    secret: bytes = field(default_factory=secrets.token_bytes, repr=False)

    async def connect(self) -> Link:
        """Return a new link. Raise `OSError` if nobody listens."""
        return Link(*await asyncio.open_unix_connection(sock=self._connect()))

    @asynccontextmanager
    async def serving(self, handle: Callable[[Link], Awaitable[None]]) -> AsyncGenerator[None]:
        """Call `handle` for each link. The end of the block cancels those calls."""
        tasks: set[asyncio.Task[None]] = set()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(Link(reader, writer)) as link, suppress(ConnectionError, TimeoutError, EOFError):
                async with asyncio.timeout(limits.ACTOR_CALL_TIMEOUT_SECONDS):
                    presented = await reader.readexactly(len(self.secret))
                if hmac.compare_digest(presented, self.secret):
                    await handle(link)

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            tasks.add(task := asyncio.create_task(serve(reader, writer)))
            task.add_done_callback(tasks.discard)

        with closing(await asyncio.start_unix_server(accept, sock=self.listen(), backlog=_BACKLOG)) as server:
            try:
                yield
            finally:
                server.close()
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

    def listen(self) -> socket.socket:
        """Return a socket that listens at this address, or raise `OSError`."""
        listener = machine.current_machine.listen_on_unix_socket(self.name, 0)
        if listener is None:
            raise OSError("cannot bind an abstract Unix socket, which --workers needs and only Linux has")
        listener.setblocking(False)
        listener.listen(_BACKLOG)
        return listener

    async def give_socket(self, listener: socket.socket, shared: socket.socket) -> Link:
        """Wait for a call of `take_socket`, send it a copy of `shared`, and return the link to the caller."""
        loop = asyncio.get_running_loop()
        with (await loop.sock_accept(listener))[0] as connected:
            if not hmac.compare_digest(await loop.sock_recv(connected, len(self.secret)), self.secret):
                raise ConnectionRefusedError("another program connected to the worker's socket")
            socket.send_fds(connected, [b"\0"], [shared.fileno()])
            return Link(*await asyncio.open_unix_connection(sock=connected.dup()))

    async def take_socket(self) -> tuple[socket.socket, Link]:
        """Return the socket that `give_socket` sends, and the link to the sender."""
        with self._connect() as connected:
            connected.settimeout(limits.ACTOR_CALL_TIMEOUT_SECONDS)
            _, descriptors, _, _ = await asyncio.to_thread(socket.recv_fds, connected, 1, 1)
            if not descriptors:
                raise ConnectionResetError("the gateway has stopped")
            shared = socket.socket(fileno=descriptors[0])
            shared.set_inheritable(False)
            shared.setblocking(False)  # or `dup` would make it block, in all processes
            return shared, Link(*await asyncio.open_unix_connection(sock=connected.dup()))

    def _connect(self) -> socket.socket:
        connected = machine.current_machine.connect_to_unix_socket(self.name, 0)
        if connected is None:
            raise ConnectionRefusedError("the worker does not accept connections")
        connected.sendall(self.secret)
        return connected
