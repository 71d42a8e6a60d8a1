"""Connections for a thread that blocks until each response arrives, with no event loop in between."""

from __future__ import annotations

import contextlib
import os
import socket
import weakref
from dataclasses import dataclass
from typing import Any, Final

from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded, NoReply, Unreachable
from raylite.protocol.query import Answer, Failure, Query
from raylite.runtime.platform import machine
from raylite.runtime.platform.machine import boottime, describe_exception
from raylite.runtime.platform.signals import reraise_if_from_signal_handler
from raylite.runtime.stream import channel_codec as wire
from raylite.runtime.stream.channel import FLOW_CONTROL_WINDOW_BYTES, MIN_CREDIT_GRANT_BYTES
from raylite.runtime.stream.codec import (
    FRAME_HEADER_STRUCT,
    GOAWAY,
    REPLY_FRAME_KIND,
    REQUEST_FRAME_KIND,
    Frame,
    FrameParser,
    ProtocolViolation,
    append_frame,
    append_message_frame,
    decode_wire_message,
)
from raylite.runtime.stream.handshake import ClientHandshake, Endpoint, Identity, TlsContexts
from raylite.runtime.stream.server import RegionDelayFunction, set_dead_peer_timeout

_RECV_BUFFER_BYTES = 1 << 16
MAX_CHANNELS_PER_BLOCKING_SOCKET: Final = 128
"""The channels that a blocking socket to a host keeps open. Each takes a few KB there, and no round trip to reopen."""


class BlockingConnection:
    """An authenticated blocking connection to one actor, with one query in flight at a time.

    Attributes:
        is_idle: Whether every query has its response. Only then may another query be sent.
    """

    _is_multiplexed = False

    def __init__(
        self,
        identity: Identity,
        endpoint: Endpoint,
        tls: TlsContexts | None,
        distance: RegionDelayFunction | None,
        seconds: float,
    ) -> None:
        """Connect within `seconds`. Raise `Unauthorized` for a wrong key, and `Unreachable` for other failures."""
        self._actor_name = endpoint.actor
        self._creator_pid = os.getpid()
        self._last_number = 0
        self._delay_seconds = distance(identity.region, endpoint.region) if distance else 0.0
        self._frame_parser = FrameParser(limits.MAX_HANDSHAKE_FRAME_BYTES)
        self._deadline = boottime() + seconds
        # A `str` would pass through the IDNA codec, and Python 3.11 replaces a signal handler's exception there.
        host: Any = endpoint.host.encode()
        try:
            unix_socket = (
                machine.current_machine.connect_to_unix_socket(endpoint.host, endpoint.port)
                if tls is None
                else None
            )
            self._socket = unix_socket or socket.create_connection((host, endpoint.port), seconds)
            self._socket.settimeout(seconds)
        except OSError as error:
            reraise_if_from_signal_handler(error)
            raise Unreachable(str(endpoint), f"could not connect: {describe_exception(error)}") from error
        with contextlib.ExitStack() as undo:
            undo.callback(lambda: self._socket.close())  # noqa: PLW0108 - TLS replaces the socket
            try:
                set_dead_peer_timeout(self._socket)
                if unix_socket is None:
                    self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if tls is not None:
                    self._socket = tls.client.wrap_socket(self._socket, server_hostname=host)
                handshake = ClientHandshake(identity, endpoint, is_multiplexed=self._is_multiplexed)
                self._socket.sendall(handshake.encode_hello())
                _, proof = handshake.receive(self._read_frame())
                self._socket.sendall(proof)
            except (OSError, ProtocolViolation) as error:
                reraise_if_from_signal_handler(error)
                raise Unreachable(str(endpoint), f"could not connect: {describe_exception(error)}") from error
            undo.pop_all()
        self._frame_parser.max_frame_bytes = limits.MAX_FRAME_BYTES
        self.is_idle = True
        weakref.finalize(self, self._socket.close).atexit = False  # exit handlers may still run queries

    def send(self, query: Query, seconds: float) -> None:
        """Send a query within `seconds`. After a raylite `Error`, the actor has not received it."""
        if os.getpid() != self._creator_pid:
            raise Unreachable(
                self._actor_name,
                "the connection cannot be used, because it was opened before this process forked",
            )
        request = bytearray()
        size = append_message_frame(request, REQUEST_FRAME_KIND, self._last_number + 1, query)
        if size + FRAME_HEADER_STRUCT.size > limits.MAX_FRAME_BYTES:
            raise LimitExceeded(
                "the encoded request", size, limits.MAX_FRAME_BYTES - FRAME_HEADER_STRUCT.size, "bytes"
            )
        self.is_idle = False
        self._last_number += 1
        if self._delay_seconds:
            machine.current_machine.sleep(self._delay_seconds)
        try:
            self._write_request(request, seconds)
        except (OSError, ProtocolViolation) as error:  # the actor discards an incomplete frame
            reraise_if_from_signal_handler(error)
            self.shut_down()
            raise Unreachable(
                self._actor_name, f"could not send the query: {describe_exception(error)}"
            ) from error

    def receive(self, seconds: float) -> Answer | Failure | None:
        """Return the response to the query, or raise `NoReply`. Raise `Unreachable` if the query never ran.

        Return None if the response is still incomplete after `seconds`. A later call continues to wait for it.
        """
        self._deadline = boottime() + seconds
        try:
            frame = self._read_response()
            if frame.kind == GOAWAY and frame.request_number < self._last_number:
                raise Unreachable(self._actor_name, "the actor stopped before it received the query")
            response = decode_wire_message(frame.payload)
            is_reply = frame.kind == REPLY_FRAME_KIND and frame.request_number == self._last_number
            if not is_reply or not isinstance(response, (Answer, Failure)):
                raise ProtocolViolation(
                    f"expected the response to the query, received a frame of kind {frame.kind}"
                )
        except (OSError, ProtocolViolation) as error:
            reraise_if_from_signal_handler(error)
            if isinstance(error, TimeoutError):
                return None
            self.shut_down()
            raise NoReply(
                self._actor_name, f"no reply to the query arrived ({describe_exception(error)})"
            ) from error
        self.is_idle = True
        return response

    def shut_down(self) -> None:
        """End the connection, and wake a thread that waits on it. Any thread may call this, repeatedly.

        The descriptor stays open until this object is collected, so that such a thread never uses a reused one.
        """
        if os.getpid() == self._creator_pid:
            try:  # `SSLSocket.shutdown` would switch the other thread to plain text
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)
            except OSError as error:
                reraise_if_from_signal_handler(error)

    def _write_request(self, request: bytearray, seconds: float) -> None:
        self._socket.settimeout(seconds)
        self._socket.sendall(request)

    def _read_response(self) -> Frame:
        return self._read_frame()

    def _read_frame(self) -> Frame:
        """Read the next frame before the deadline."""
        while (frame := self._frame_parser.next_frame()) is None:
            self._socket.settimeout(max(0.001, self._deadline - boottime()))
            data = self._socket.recv(_RECV_BUFFER_BYTES)
            if not data:
                raise ConnectionError("the peer closed the connection")
            self._frame_parser.feed(data)
        return frame


@dataclass(frozen=True, slots=True, eq=False)
class Guest:
    """One run of a hosted primary or replica. A later run needs another object, and so gets a new channel."""

    actor: str


@dataclass(slots=True)
class _Channel:
    number: int
    send_credit_bytes: int = FLOW_CONTROL_WINDOW_BYTES
    owed_credit_bytes: int = 0


class BlockingHostConnection(BlockingConnection):
    """A blocking connection to all guests of a host, which sees it as a multiplexed socket (see `channel_codec`).

    Attributes:
        guest: The actor that gets the next query. Set it before `send`.
    """

    _is_multiplexed = True
    guest: Guest

    def __init__(
        self,
        identity: Identity,
        endpoint: Endpoint,
        tls: TlsContexts | None,
        distance: RegionDelayFunction | None,
        seconds: float,
    ) -> None:
        super().__init__(identity, endpoint, tls, distance, seconds)
        self._identity = identity
        self._channels: dict[Guest, _Channel] = {}  # the least recently used comes first
        self._channel = _Channel(0)
        self._responses = FrameParser(limits.MAX_FRAME_BYTES)

    def _write_request(self, request: bytearray, seconds: float) -> None:
        self._deadline = boottime() + seconds
        frames = bytearray()
        channel = self._channels.get(self.guest)
        if channel is not self._channel:
            channel = self._switch_channel(frames)
        for start in range(0, len(request), wire.MAX_DATA_FRAME_PAYLOAD_BYTES):
            data = request[start : start + wire.MAX_DATA_FRAME_PAYLOAD_BYTES]
            while channel.send_credit_bytes < len(data):
                self._handle_next_frame()
            channel.send_credit_bytes -= len(data)
            append_frame(frames, wire.DATA_FRAME_KIND, channel.number, data)
            self._socket.settimeout(max(0.001, self._deadline - boottime()))
            self._socket.sendall(frames)
            frames.clear()

    def _switch_channel(self, frames: bytearray) -> _Channel:
        """Make the guest's channel the current one. Append the frames that must precede the query."""
        self._actor_name = self.guest.actor
        channel = self._channels.pop(self.guest, None)
        if channel is None:
            if len(self._channels) >= MAX_CHANNELS_PER_BLOCKING_SOCKET:
                oldest = self._channels.pop(next(iter(self._channels)))
                append_frame(frames, wire.CLOSE_FRAME_KIND, oldest.number)
            channel = _Channel(self._last_number)
            request = wire.OpenChannelRequest(
                self.guest.actor, self._identity.actor_name, self._identity.region
            )
            append_frame(frames, wire.OPEN_FRAME_KIND, channel.number, wire.encode_open_request(request))
        self._channel = self._channels[self.guest] = channel
        self._responses = FrameParser(limits.MAX_FRAME_BYTES)  # the last guest may have added a GOAWAY
        return channel

    def _read_response(self) -> Frame:
        while (frame := self._responses.next_frame()) is None:
            self._handle_next_frame()
        return frame

    def _handle_next_frame(self) -> None:
        kind, number, payload = self._read_frame()
        channel = self._channel
        if number != channel.number:  # a guest without a query sends frames only when it stops
            self._channels = {guest: one for guest, one in self._channels.items() if one.number != number}
        elif kind == wire.DATA_FRAME_KIND:
            self._responses.feed(bytes(payload))
            channel.owed_credit_bytes += len(payload)
            if channel.owed_credit_bytes >= MIN_CREDIT_GRANT_BYTES:
                grant = bytearray()
                credit = wire.encode_flow_control_credit(channel.owed_credit_bytes)
                append_frame(grant, wire.CREDIT_FRAME_KIND, number, credit)
                self._socket.sendall(grant)
                channel.owed_credit_bytes = 0
        elif kind == wire.CREDIT_FRAME_KIND:
            channel.send_credit_bytes += wire.decode_flow_control_credit(payload)
        elif kind == wire.REFUSE_FRAME_KIND:
            raise Unreachable(self._actor_name, wire.decode_close_reason(payload))
        elif kind == wire.CLOSE_FRAME_KIND:
            raise ConnectionError(wire.decode_close_reason(payload) or "the peer closed the connection")
        elif kind != wire.ACCEPT_FRAME_KIND:
            raise ProtocolViolation(f"unexpected frame of kind {kind} for channel {number}")
