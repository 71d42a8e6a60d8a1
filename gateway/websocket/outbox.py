"""Sends the messages of one WebSocket. Those that wait together share a frame."""

from __future__ import annotations

import asyncio
from contextlib import aclosing, suppress
from typing import Final

import msgspec
from starlette.types import Message, Send

from raylite.client.execution.cursors import RowBatch
from raylite.gateway.http.budget import Ticket
from raylite.gateway.http.results import dropped_rows_error, encode_in_parts, is_small
from raylite.gateway.http.waiting import run_until_waiting
from raylite.policies.shares import Hold
from raylite.protocol import limits, websocket
from raylite.protocol.errors import LimitExceeded, Overloaded
from raylite.protocol.query import Answer

_PART_BYTES: Final = 64 << 10


class Outbox:
    """The messages that the server has not yet taken. They count in `memory`."""

    def __init__(self, send: Send, memory: Hold) -> None:
        self._send = send
        self._memory = memory
        self._messages: list[msgspec.Raw] = []
        self._is_due = asyncio.Event()
        self._flushes: list[asyncio.Future[None]] = []
        self.is_closing = self._is_heartbeat_due = False

    @property
    def is_empty(self) -> bool:
        """Whether no message waits."""
        return not self._messages

    def post(self, message: websocket.GatewayMessage) -> None:
        """Queue a message, unless the connection has ended."""
        if not self.is_closing:
            data = websocket.encode(message)
            self._memory.add(len(data))
            self._messages.append(msgspec.Raw(data))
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
        """Send an answer. Large results go in parts, one in each frame, so that other responses can overtake them.

        An urgent answer is sent at once, ahead of the waiting messages in the same frame.

        Raise the errors of `encode_results` if the results do not fit the client's share.
        """
        batches = []
        column_count = 0
        for one in answer.results:
            batches.append(one.rows)
            column_count += len(one.columns)
        ends_burst = len(self._messages) + 1 == limits.WEBSOCKET_BURST_READS and not answer.wrote
        try:
            if not is_small(batches, column_count):
                await self._send_batches(number, batches, column_count, ticket)
            elif (is_urgent or ends_burst) and not (self.is_closing or self._flushes):
                frame = websocket.encode([websocket.Answered(number, answer), *self._messages])
                if self._messages:
                    self._memory.add(-sum(map(len, self._messages)))
                    self._messages = []
                if sending := run_until_waiting(self._send({"type": "websocket.send", "bytes": frame})):
                    ticket.memory.add(len(frame))
                    await ticket.wait_for_client(sending, limits.HTTP_SENDING_SECONDS)
                return
        except (LimitExceeded, Overloaded) as error:
            raise dropped_rows_error(error, answer.results) from None
        except (OSError, RuntimeError):  # the client reads too slowly, or has left
            self.close()
        else:
            self.post(websocket.Answered(number, answer))

    async def _send_batches(
        self, number: int, batches: list[RowBatch], column_count: int, ticket: Ticket
    ) -> None:
        """Send the rows, and empty the batches."""
        index = 0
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
            self.post(websocket.RowsPart(number, index, array[at:end], end >= len(array)))
            self._flushes.append(flush := asyncio.get_running_loop().create_future())
            await ticket.wait_for_client(flush, limits.HTTP_SENDING_SECONDS)

    async def run(self) -> None:
        """Send frames until `close` is called, or the client leaves or stops reading."""
        flushes: list[asyncio.Future[None]] = []
        try:
            with suppress(OSError, RuntimeError):  # ASGI servers raise either after a disconnect
                while self._messages or not self.is_closing:
                    await self._is_due.wait()
                    self._is_due.clear()
                    if not (self._messages or self._is_heartbeat_due):
                        continue
                    self._is_heartbeat_due = False
                    frame = websocket.encode(self._messages)
                    size = sum(map(len, self._messages))
                    flushes, self._flushes, self._messages = self._flushes, [], []
                    await self._send_in_time({"type": "websocket.send", "bytes": frame})
                    self._memory.add(-size)
                    _wake(flushes)
                await self._send_in_time({"type": "websocket.close", "code": websocket.NORMAL_CLOSURE})
        finally:
            self.is_closing = True
            _wake(flushes + self._flushes)

    async def _send_in_time(self, message: Message) -> None:
        if sending := run_until_waiting(self._send(message)):
            async with asyncio.timeout(limits.HTTP_SENDING_SECONDS):
                await sending


def _wake(waiters: list[asyncio.Future[None]]) -> None:
    for one in waiters:
        if not one.done():
            one.set_result(None)
