"""The WebSocket that all queries of one event loop and one token share. It runs no task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final, NamedTuple, cast

from aiohappyeyeballs import AddrInfoType

from raylite.protocol import limits, websocket
from raylite.protocol.errors import NoReply
from raylite.protocol.hrana.extension import Open
from raylite.protocol.query import Answer, Failure, Kind, Query
from raylite.router.query.queues import queue_kind
from raylite.router.remote.websocket.uploads import Uploads
from raylite.router.remote.websocket.wire import (
    Destination,
    Wire,
    not_run_error,
    silence_error,
    silence_seconds,
)
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime

ResponseDecoder = Callable[[websocket.Response], Answer | Failure]

RENEWAL_SECONDS: Final = 5.0
"""Time for which a connection stays usable after `renew_at`, and between the attempts to replace it."""
_PARTS_PER_ITERATION: Final = 4


class _Pending(NamedTuple):
    reply: asyncio.Future[Any]
    silence_seconds: float
    decode: Callable[[websocket.Response], object]


class SharedSocket(asyncio.Protocol):
    """A connection that takes queries until it is replaced, is unused or has failed, and closes after their responses.

    Any thread may use its attributes and `is_usable`.

    Attributes:
        handshake: Gets None when a frame has passed in each direction, or else the error.
        renew_at: The `boottime` after which a query should start to open the successor, and postpone this time.
        accepts_more: Whether its address has accepted every blocking connection.
        has_failed: Whether this connection, or a blocking one to its address, was lost, silent or sent away.
        followers: Functions that the loop calls when this connection retires, to close the idle blocking ones.
    """

    address: AddrInfoType
    _transport: asyncio.Transport
    _timer: asyncio.TimerHandle | None = None

    def __init__(self, destination: Destination, on_closed: Callable[[SharedSocket], None]) -> None:
        self.destination = destination
        self._on_closed = on_closed
        self._wire = Wire(destination)
        self.uri = self._wire.uri
        self._loop = asyncio.get_running_loop()
        self.handshake: asyncio.Future[OSError | None] = self._loop.create_future()
        self.has_failed = self.is_replaced = False
        self.accepts_more = True
        self.followers: dict[object, Callable[[], object]] = {}
        # Processes that start together must not all reconnect together.
        share = (1 + machine.current_machine.random()) / 2
        self.renew_at = boottime() + share * limits.WEBSOCKET_LIFETIME_SECONDS
        self._pending: dict[int, _Pending] = {}
        self._unsent: list[websocket.Request] = []
        self._uploads = Uploads()
        self._last_sent_number = 0
        self._silent_ticks = 0
        self._is_write_paused = self._is_part_due = False

    @property
    def is_usable(self) -> bool:
        """Whether the connection takes new queries."""
        return not (self.has_failed or self.is_replaced) and boottime() < self.renew_at + RENEWAL_SECONDS

    def start_request(
        self, database: str, query: Query, encoded: bytes, decode: ResponseDecoder
    ) -> asyncio.Future[Answer | Failure]:
        """Send a query with others of this iteration of the loop, and return a future without a deadline."""
        request = self._wire.new_request(database, encoded, is_write=queue_kind(query) is Kind.WRITE)
        reply: asyncio.Future[Answer | Failure] = self._loop.create_future()
        self._pending[request.number] = _Pending(reply, silence_seconds(query), decode)
        self._unsent.append(request)
        if request.size:
            self._uploads.add(request.number, encoded, is_step=bool(query.step))
            reply.add_done_callback(lambda _: self._withdraw(request.number))
        # A later step may hold the write lock. Other writes share a group commit if they arrive together.
        if query.step or (query.expect_read and len(self._unsent) == limits.WEBSOCKET_BURST_READS):
            self._flush()
        elif len(self._unsent) == 1:
            self._loop.call_soon(self._flush)
        return reply

    def start_lookup(self, database: str, lookup: Open) -> asyncio.Future[websocket.Response]:
        """Send a lookup like a query."""
        request = self._wire.new_lookup(database, lookup)
        reply: asyncio.Future[websocket.Response] = self._loop.create_future()
        self._pending[request.number] = _Pending(reply, limits.URL_SILENCE_SECONDS, lambda response: response)
        self._unsent.append(request)
        if len(self._unsent) == 1:
            self._loop.call_soon(self._flush)
        return reply

    def close(self, reason: str = "the client closed the connection") -> None:
        """End the connection at once, and fail the queries that wait."""
        self.is_replaced = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._send_close_frame()
            self._transport.abort()  # `close` would wait for a silent peer
        self._fail_after(self._last_sent_number)
        for number in [*self._pending]:
            self._fail(number, NoReply(self.destination.url, reason))
        self._on_closed(self)

    # asyncio's callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._transport.write(self._wire.take_output())
        self._timer = self._loop.call_later(limits.WEBSOCKET_HEARTBEAT_SECONDS, self._on_tick)

    def data_received(self, data: bytes) -> None:
        self._silent_ticks = 0
        try:
            for message in self._wire.receive(data):
                self._deliver(message)
            if self._wire.has_ended:
                raise ConnectionResetError("the gateway closed the connection")
        except ConnectionError as error:
            self.connection_lost(error)
            return
        if not self.handshake.done():
            if self._wire.has_frames:
                self.handshake.set_result(None)
            elif self._wire.is_established:
                self._wire.send([])  # a proxy may pass the upgrade, and nothing after it
        if output := self._wire.take_output():
            self._transport.write(output)

    def eof_received(self) -> None:
        self.data_received(b"")

    def connection_lost(self, error: Exception | None) -> None:
        if not self.handshake.done():
            self.handshake.set_result(error if isinstance(error, OSError) else ConnectionResetError())
        if self._timer is not None:
            self.has_failed |= not self.is_replaced
            self.close(f"the connection failed ({error or 'closed'})")

    def pause_writing(self) -> None:
        self._is_write_paused = True

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self._flush()

    def _flush(self) -> None:
        pending = self._pending
        self._unsent = [
            one for one in self._unsent if one.number in pending and not pending[one.number].reply.done()
        ]
        if self._unsent and not (self._is_write_paused or self._transport.is_closing()):
            requests, self._unsent = self._unsent, []
            self._last_sent_number = requests[-1].number
            self._wire.send(requests)
            self._transport.write(self._wire.take_output())
        if self._uploads.has_part and not self._is_part_due:
            self._is_part_due = True
            self._loop.call_soon(self._send_parts)

    def _send_parts(self) -> None:
        """Send a few parts, so that the small queries of the loop's next iteration go before the others."""
        for _ in range(_PARTS_PER_ITERATION):
            self._flush()  # a request goes before its parts
            if (
                self._is_write_paused
                or self._transport.is_closing()
                or not (part := self._uploads.take_part())
            ):
                self._is_part_due = False
                return
            self._wire.send_part(*part)
            self._transport.write(self._wire.take_output())
        self._loop.call_soon(self._send_parts)

    def _withdraw(self, number: int) -> bool:
        """Stop sending a query, and let the gateway free its memory. Return whether the query is incomplete."""
        is_incomplete = self._uploads.remove(number)
        if is_incomplete and number <= self._last_sent_number and not self._transport.is_closing():
            self._wire.send_part(number, b"")
            self._transport.write(self._wire.take_output())
        return is_incomplete

    def _deliver(self, message: websocket.ClientEvent) -> None:
        if isinstance(message, websocket.GoAway):
            self.has_failed = True
            self._fail_after(message.last_number)
        elif isinstance(message, websocket.Continue):
            self._uploads.allow_rest(message.number)
            self._flush()
        elif (pending := self._pending.pop(message.number, None)) and not pending.reply.done():
            try:
                pending.reply.set_result(pending.decode(message))
            except Exception as error:  # noqa: BLE001 - it belongs to the query
                pending.reply.set_exception(error)

    def _on_tick(self) -> None:
        """Count silence in ticks, so that a stall of this process blames no gateway."""
        self._timer = self._loop.call_later(limits.WEBSOCKET_HEARTBEAT_SECONDS, self._on_tick)
        silence = self._silent_ticks * limits.WEBSOCKET_HEARTBEAT_SECONDS
        self._silent_ticks += bool(self._pending)
        self.has_failed |= silence >= limits.URL_SILENCE_SECONDS
        for number, one in [*self._pending.items()]:
            if one.reply.done() or silence >= one.silence_seconds:
                self._fail(number, silence_error(self.destination.url, silence))
        self._flush()
        if self.is_usable:
            return
        while self.followers:
            self.followers.popitem()[1]()
        if self._transport.is_closing():
            self.close()
        elif not self._pending:
            # An abort may drop the frame, and the gateway would then roll back. The next tick aborts.
            self.is_replaced = True
            self._send_close_frame()
            self._transport.close()

    def _send_close_frame(self) -> None:
        # After a cancelled dial, uvloop's transport refuses writes although it is not closing.
        if self._wire.is_established and not self._transport.is_closing():
            self._wire.close()
            self._transport.write(self._wire.take_output())

    def _fail_after(self, last_number: int) -> None:
        for number in [one for one in self._pending if one > last_number]:
            self._fail(number, not_run_error(self.destination.url))

    def _fail(self, number: int, error: Exception) -> None:
        if not (reply := self._pending.pop(number).reply).done():
            reply.set_exception(not_run_error(self.destination.url) if self._withdraw(number) else error)
