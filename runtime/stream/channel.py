"""A channel: one of the byte streams that share a multiplexed socket, with its own flow control.

A channel is the asyncio transport of an ordinary `Connection`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final, Protocol

from raylite.protocol import limits
from raylite.runtime.stream.channel_codec import (
    CLOSE_FRAME_KIND,
    CREDIT_FRAME_KIND,
    DATA_FRAME_KIND,
    MAX_DATA_FRAME_PAYLOAD_BYTES,
    encode_close_reason,
    encode_flow_control_credit,
)
from raylite.runtime.stream.codec import ProtocolViolation
from raylite.runtime.stream.connection import Connection

FLOW_CONTROL_WINDOW_BYTES: Final = limits.MAX_INFLIGHT_BYTES_PER_PEER
"""A channel's flow control window: the bytes that it may send before the peer has read them.

A smaller window would slow replication between regions.
"""
MIN_CREDIT_GRANT_BYTES: Final = FLOW_CONTROL_WINDOW_BYTES // 8
"""The minimum flow control credit in one CREDIT frame, so that small messages do not each need such a frame."""


class Multiplexer(Protocol):
    """The interface through which a channel uses the multiplexed socket that it shares with other channels."""

    @property
    def is_send_buffer_full(self) -> bool:
        """Whether the socket's send buffer is full, so that channels must buffer their data."""

    def send_frame(self, kind: int, number: int, payload: bytes | bytearray | memoryview = b"") -> None:
        """Queue a frame of type `kind` for channel `number`. It is sent when the socket is next flushed."""

    def schedule_channel_send(self, channel: MultiplexedChannel) -> None:
        """Queue a channel that has unsent data, so that a later flush sends its next frame."""

    def add_buffered_bytes(self, size: int) -> None:
        """Add `size`, which may be negative, to the total of bytes buffered by all channels."""

    def remove_channel(self, channel: MultiplexedChannel, reason: str) -> None:
        """Remove a closed channel, and schedule `connection_lost` on the channel's connection."""


class MultiplexedChannel(asyncio.Transport):
    """The asyncio transport of one connection that shares a multiplexed socket with other connections.

    Attributes:
        connection: The protocol. The multiplexed socket sets it before any data arrives.
        buffered_bytes: The size of the writes that are not completely sent, plus what arrived while reading was paused.
    """

    __slots__ = (
        "_backlog_offset",
        "_is_closed",
        "_is_closing",
        "_is_reading",
        "_is_writing_paused",
        "_multiplexer",
        "_owed_credit_bytes",
        "_paused_bytes",
        "_send_backlog",
        "_send_credit_bytes",
        "buffered_bytes",
        "channel_number",
        "connection",
    )  # fmt: skip

    connection: Connection

    def __init__(self, shared_socket: Multiplexer, number: int) -> None:
        super().__init__()
        self.channel_number = number
        self.buffered_bytes = 0
        self._multiplexer = shared_socket
        # An empty deque is larger than the rest of a channel.
        self._send_backlog: deque[memoryview] | None = None
        self._backlog_offset = 0
        self._send_credit_bytes = FLOW_CONTROL_WINDOW_BYTES
        self._owed_credit_bytes = 0
        self._paused_bytes = 0
        self._is_reading = True
        self._is_writing_paused = self._is_closing = self._is_closed = False

    # Called by the connection

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send bytes. The caller must not change them afterwards."""
        if self._is_closing:
            return
        size = len(data)
        shared_socket = self._multiplexer
        if self._send_backlog is None:
            if (
                size <= MAX_DATA_FRAME_PAYLOAD_BYTES
                and size <= self._send_credit_bytes
                and not shared_socket.is_send_buffer_full
            ):
                self._send_credit_bytes -= size
                shared_socket.send_frame(DATA_FRAME_KIND, self.channel_number, data)
                return
            self._send_backlog = deque()
        self._send_backlog.append(memoryview(data))
        shared_socket.schedule_channel_send(self)
        self._add_buffered_bytes(size)
        if not self._is_writing_paused and self.get_write_buffer_size() > limits.SOCKET_WRITE_BUFFER_BYTES:
            self._is_writing_paused = True
            self.connection.pause_writing()

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes that have been written but not yet passed to the shared socket."""
        return self.buffered_bytes - self._paused_bytes - self._backlog_offset

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Ignore the requested limits, because a channel always pauses writes above `SOCKET_WRITE_BUFFER_BYTES`."""

    def pause_reading(self) -> None:
        """Stop granting flow control credit to the peer, so that it stops sending.

        The connection buffers whatever the peer sends with the credit that it still has.
        """
        self._is_reading = False

    def resume_reading(self) -> None:
        """Resume granting flow control credit to the peer."""
        if not self._is_closed:
            self._is_reading = True
            self._add_buffered_bytes(-self._paused_bytes)
            self._paused_bytes = 0
            self._grant_credit_to_peer()

    def is_closing(self) -> bool:
        """Return whether the channel is closing or closed, in which case writes are discarded."""
        return self._is_closing

    def close(self) -> None:
        """Close the channel once its buffered data has been sent."""
        self._is_closing = True
        if self._send_backlog is None:
            self.close_and_notify_peer("")

    def abort(self) -> None:
        """Close the channel, and discard its unsent data."""
        self.close_and_notify_peer("the channel was reset")

    # Called by the multiplexed socket

    def receive(self, data: memoryview) -> None:
        """Pass received bytes to the connection. Raise `ProtocolViolation` if they exceed the flow control window."""
        self._owed_credit_bytes += len(data)
        if self._owed_credit_bytes > FLOW_CONTROL_WINDOW_BYTES:
            raise ProtocolViolation("the peer sent more than the channel's window")
        if self._is_closing:
            return
        if self._is_reading:
            self._grant_credit_to_peer()
        else:
            self._paused_bytes += len(data)
            self._add_buffered_bytes(len(data))
        self.connection.data_received(bytes(data))

    def add_send_credit(self, size: int) -> None:
        """Add flow control credit from the peer, so that `size` more bytes may be sent.

        Raises `ProtocolViolation` if the credit then exceeds the window.
        """
        self._send_credit_bytes += size
        if self._send_credit_bytes > FLOW_CONTROL_WINDOW_BYTES:
            raise ProtocolViolation("the peer returned more credit than the channel has used")
        if self._send_backlog is not None:
            self._multiplexer.schedule_channel_send(self)

    def send_data_frame(self) -> int:
        """Send one DATA frame of buffered data and return its size. The channel reschedules itself if data is left."""
        if self._send_backlog is None or not self._send_credit_bytes:
            return 0
        first = self._send_backlog[0]
        data = first[
            self._backlog_offset : self._backlog_offset
            + min(MAX_DATA_FRAME_PAYLOAD_BYTES, self._send_credit_bytes)
        ]
        self._send_credit_bytes -= len(data)
        self._backlog_offset += len(data)
        self._multiplexer.send_frame(DATA_FRAME_KIND, self.channel_number, data)
        if self._backlog_offset == len(first):
            self._send_backlog.popleft()
            self._backlog_offset = 0
            self._add_buffered_bytes(-len(first))
        if self._send_backlog:
            self._multiplexer.schedule_channel_send(self)
        else:
            self._send_backlog = None
        if self._is_closing:
            self.close()
        elif (
            self._is_writing_paused and self.get_write_buffer_size() <= limits.SOCKET_WRITE_BUFFER_BYTES // 4
        ):
            self._is_writing_paused = False
            self.connection.resume_writing()
        return len(data)

    def close_and_notify_peer(self, reason: str) -> None:
        """Close the channel at once and send CLOSE to the peer. `reason` is empty for an orderly close."""
        if not self._is_closed:
            self._multiplexer.send_frame(CLOSE_FRAME_KIND, self.channel_number, encode_close_reason(reason))
            self.close_without_notifying_peer(reason)

    def close_without_notifying_peer(self, reason: str) -> None:
        """Close the channel without telling the peer. `connection_lost` follows in the next event loop iteration."""
        if not self._is_closed:
            self._is_closed = self._is_closing = True
            self._add_buffered_bytes(-self.buffered_bytes)
            self._send_backlog = None
            self._backlog_offset = 0
            self._paused_bytes = 0
            self._multiplexer.remove_channel(self, reason)

    def _add_buffered_bytes(self, size: int) -> None:
        self.buffered_bytes += size
        self._multiplexer.add_buffered_bytes(size)

    def _grant_credit_to_peer(self) -> None:
        if self._owed_credit_bytes >= MIN_CREDIT_GRANT_BYTES:
            self._multiplexer.send_frame(
                CREDIT_FRAME_KIND, self.channel_number, encode_flow_control_credit(self._owed_credit_bytes)
            )
            self._owed_credit_bytes = 0
