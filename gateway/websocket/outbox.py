"""Sends the messages of one WebSocket. Those that wait together share a frame."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from contextlib import aclosing, suppress
from typing import Final

import msgspec
from starlette.types import Message, Send

from raylite.gateway.http.budget import Client, Ticket
from raylite.gateway.http.results import count_columns, dropped_rows_error, encode_in_parts, is_reserved
from raylite.gateway.http.waiting import run_until_waiting
from raylite.protocol import limits, websocket
from raylite.protocol.errors import LimitExceeded, Overloaded
from raylite.protocol.query import Answer, Rows

WRITE_BUFFER_BYTES: Final = 16 << 10
"""The size of the server's buffer above which ASGI's `send` waits. It is part of a connection's fixed memory."""
_PART_BYTES: Final = 64 << 10
_FULL_FRAME_BYTES: Final = 128 << 10
_BEHIND_BYTES: Final = 1 << 20


class Outbox:
    """The messages that the server has not yet written. They count as the client's memory.

    ASGI's `send` waits for the earlier frames, and then buffers its own. A frame therefore counts until the next
    `send` returns.
    """

    def __init__(self, send: Send, client: Client) -> None:
        self._send = send
        self._ticket = Ticket(client, "")
        self._memory = self._ticket.memory
        self._messages: deque[bytes] = deque()
        self._parts: deque[tuple[bytes, asyncio.Future[None]]] = deque()
        self._message_bytes = self._buffered_bytes = 0
        self._is_due = asyncio.Event()
        self._has_sent = asyncio.Event()
        self._sending = asyncio.Lock()
        self._waiting_reads = asyncio.Lock()
        self.is_closing = self._is_heartbeat_due = False

    @property
    def is_empty(self) -> bool:
        """Whether no message waits."""
        return not self._messages

    @property
    def is_behind(self) -> bool:
        """Whether a read must call `wait_until_caught_up`."""
        return self._message_bytes > _BEHIND_BYTES

    @property
    def needs_heartbeat(self) -> bool:
        """Whether a large frame still counts, because no other has followed it."""
        return self._buffered_bytes > WRITE_BUFFER_BYTES

    def check_memory(self) -> None:
        """Raise `Overloaded` if the connection is behind, and its client has used up its memory."""
        if self.is_behind:
            self._memory.grow(0)

    async def wait_until_caught_up(self) -> None:
        """Wait in order until the client has read most responses. Raise `Overloaded` if the connection ends first."""
        async with self._waiting_reads:
            while self.is_behind and not self.is_closing:
                self._has_sent.clear()
                await self._has_sent.wait()
        if self.is_closing:
            raise Overloaded("the client has not read the earlier responses on its connection", _BEHIND_BYTES)

    def post(self, message: websocket.GatewayMessage) -> None:
        """Queue a message, unless the connection has ended."""
        if not self.is_closing:
            self._messages.append(self._encode(message))
            self._is_due.set()

    def send_heartbeat(self) -> None:
        """Send a frame, even if it has no messages."""
        self._is_heartbeat_due = True
        self._is_due.set()

    def close(self) -> None:
        """Close the connection after the queued messages."""
        self.is_closing = True
        self._is_due.set()

    async def send_answer(self, number: int, answer: Answer, ticket: Ticket, *, is_urgent: bool) -> None:
        """Send an answer of `run_within_share`. Large results go in parts, so that other responses can overtake them.

        An urgent answer goes ahead of the waiting messages, and does not wait for the end of the loop's iteration.

        Raise the errors of `encode_results` if the results do not fit the client's share.
        """
        ends_burst = len(self._messages) + 1 == limits.WEBSOCKET_BURST_READS and not answer.wrote
        try:
            if is_reserved(answer.results):
                await self._send_batches(number, answer.results, ticket)
            elif (is_urgent or ends_burst) and not self.is_closing:
                self._messages.appendleft(self._encode(websocket.Answered(number, answer)))
                if not self._sending.locked():
                    await self._send_frame()
                if self._messages:
                    self._is_due.set()
                return
        except (LimitExceeded, Overloaded) as error:
            raise dropped_rows_error(error, answer.results) from None
        except (OSError, RuntimeError):  # the client reads too slowly, or has left
            self._abandon()
        else:
            self.post(websocket.Answered(number, answer))

    def _encode(self, message: websocket.GatewayMessage) -> bytes:
        data = websocket.encode(message)
        self._message_bytes += len(data)
        self._memory.add(len(data))
        return data

    async def _send_batches(self, number: int, results: Sequence[Rows], ticket: Ticket) -> None:
        """Send the rows, and empty their lists."""
        index = 0
        batches, column_count = [one.rows for one in results], count_columns(results)
        arrays = encode_in_parts(ticket, batches, lambda _, rows: websocket.encode(rows), column_count)
        async with aclosing(arrays):
            async for array in arrays:
                if array is None:
                    index += 1
                else:
                    await self._send_rows(number, index, array, ticket)

    async def _send_rows(self, number: int, index: int, array: bytes, ticket: Ticket) -> None:
        for at in range(0, len(array), _PART_BYTES):
            await ticket.client.pause()
            if self.is_closing:
                raise ConnectionResetError
            end = at + _PART_BYTES
            part = websocket.encode(websocket.RowsPart(number, index, array[at:end], end >= len(array)))
            self._memory.add(len(part))
            self._parts.append((part, taken := asyncio.get_running_loop().create_future()))
            self._is_due.set()
            await ticket.wait_for_client(taken, limits.HTTP_SENDING_SECONDS)

    async def run(self) -> None:
        """Send frames until `close` is called, or the client leaves or stops reading."""
        try:
            with suppress(OSError, RuntimeError):  # ASGI servers raise either after a disconnect
                while self._messages or not self.is_closing:
                    if self._messages or self._parts or self._is_heartbeat_due:
                        await self._send_frame()
                    else:
                        self._is_due.clear()
                        await self._is_due.wait()
                async with self._sending:
                    await self._send_in_time({"type": "websocket.close", "code": websocket.NORMAL_CLOSURE})
        finally:
            self._abandon()

    async def _send_frame(self) -> None:
        """Send the first messages, and a part of a large result."""
        async with self._sending:
            taken: list[msgspec.Raw] = []
            size = 0
            while self._messages and size < _FULL_FRAME_BYTES:
                taken.append(data := msgspec.Raw(self._messages.popleft()))
                size += len(data)
            self._message_bytes -= size
            if self._parts:
                part, waiter = self._parts.popleft()
                taken.append(msgspec.Raw(part))
                size += len(part)
                _wake(waiter)
            self._is_heartbeat_due = False
            frame = websocket.encode(taken)
            taken.clear()
            await self._send_in_time({"type": "websocket.send", "bytes": frame})
            self._memory.add(-self._buffered_bytes)
            self._buffered_bytes = size
        self._has_sent.set()

    async def _send_in_time(self, message: Message) -> None:
        if sending := run_until_waiting(self._send(message)):
            await self._ticket.wait_for_client(sending, limits.HTTP_SENDING_SECONDS)

    def _abandon(self) -> None:
        """Drop what the client will never read."""
        self.close()
        self._messages.clear()
        while self._parts:
            _wake(self._parts.pop()[1])
        self._message_bytes = 0
        self._has_sent.set()
        self._ticket.close()


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
