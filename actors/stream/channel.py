"""A channel: one of the byte streams that share a multiplexed socket, with its own flow control.

A channel is the asyncio transport of an ordinary `Connection`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final, Protocol

from raylite.actors.stream.codec import ProtocolViolation
from raylite.actors.stream.connection import Connection
from raylite.actors.stream.trunk_codec import (
    CLOSE,
    CREDIT,
    DATA,
    MAX_DATA_BYTES,
    encode_credit,
    encode_reason,
)
from raylite.policies import limits

WINDOW_BYTES: Final = limits.PEER_INFLIGHT_BYTES
"""A channel's flow control window: the bytes that it may send before the peer has read them.

A smaller window would slow replication between regions.
"""
_CREDIT_STEP_BYTES: Final = WINDOW_BYTES // 8
"""The minimum flow control credit in one CREDIT frame, so that small messages do not each need such a frame."""


class Multiplexer(Protocol):
    """The interface through which a channel uses the multiplexed socket that it shares with other channels."""

    @property
    def is_full(self) -> bool:
        """Whether the socket's send buffer is full, so that channels must buffer their data."""
        ...

    def send(self, kind: int, number: int, payload: bytes | bytearray | memoryview = b"") -> None:
        """Queue a frame for the next flush."""
        ...

    def schedule(self, channel: TrunkChannel) -> None:
        """Queue a channel that has unsent data, so that a later flush sends its next frame."""
        ...

    def add_buffered_bytes(self, size: int) -> None:
        """Add `size`, which may be negative, to the total of bytes buffered by all channels."""
        ...

    def remove(self, channel: TrunkChannel, reason: str) -> None:
        """Remove a closed channel, and schedule `connection_lost` on the channel's connection."""
        ...


class TrunkChannel(asyncio.Transport):
    """The asyncio transport of one connection that shares a multiplexed socket with other connections.

    Attributes:
        connection: The protocol. The multiplexed socket sets it before any data arrives.
        buffered_bytes: The size of the writes that are not completely sent, plus what arrived while reading was paused.
    """

    __slots__ = (
        "_backlog",
        "_credit",
        "_is_closing",
        "_is_ended",
        "_is_full",
        "_is_reading",
        "_offset",
        "_owed_credit",
        "_trunk",
        "_unread_bytes",
        "buffered_bytes",
        "connection",
        "number",
    )  # fmt: skip

    connection: Connection

    def __init__(self, trunk: Multiplexer, number: int) -> None:
        super().__init__()
        self.number, self.buffered_bytes = number, 0
        self._trunk = trunk
        self._backlog: deque[memoryview] | None = None  # an empty deque is larger than the rest of a channel
        self._offset = 0
        self._credit, self._owed_credit, self._unread_bytes = WINDOW_BYTES, 0, 0
        self._is_reading = True
        self._is_full = self._is_closing = self._is_ended = False

    # Called by the connection

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send bytes. The caller must not change them afterwards."""
        if self._is_closing:
            return
        size, trunk = len(data), self._trunk
        if self._backlog is None:
            if size <= MAX_DATA_BYTES and size <= self._credit and not trunk.is_full:
                self._credit -= size
                trunk.send(DATA, self.number, data)
                return
            self._backlog = deque()
        self._backlog.append(memoryview(data))
        trunk.schedule(self)
        self._add_buffered_bytes(size)
        if not self._is_full and self.get_write_buffer_size() > limits.WRITE_BUFFER_BYTES:
            self._is_full = True
            self.connection.pause_writing()

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes that have been written but not yet passed to the shared socket."""
        return self.buffered_bytes - self._unread_bytes - self._offset

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing, because every connection has the limit WRITE_BUFFER_BYTES."""

    def pause_reading(self) -> None:
        """Stop granting flow control credit to the peer. The connection buffers the data that is still allowed."""
        self._is_reading = False

    def resume_reading(self) -> None:
        """Resume granting flow control credit to the peer."""
        if not self._is_ended:
            self._is_reading = True
            self._add_buffered_bytes(-self._unread_bytes)
            self._unread_bytes = 0
            self._return_credit()

    def is_closing(self) -> bool:
        """Return whether the channel is closing or closed, in which case writes are discarded."""
        return self._is_closing

    def close(self) -> None:
        """Close the channel once its buffered data has been sent."""
        self._is_closing = True
        if self._backlog is None:
            self.reset("")

    def abort(self) -> None:
        """Close the channel, and discard its unsent data."""
        self.reset("the channel was reset")

    # Called by the multiplexed socket

    def receive(self, data: memoryview) -> None:
        """Pass received bytes to the connection. Raise `ProtocolViolation` if they exceed the flow control window."""
        self._owed_credit += len(data)
        if self._owed_credit > WINDOW_BYTES:
            raise ProtocolViolation("the peer sent more than the channel's window")
        if self._is_closing:
            return
        if self._is_reading:
            self._return_credit()
        else:
            self._unread_bytes += len(data)
            self._add_buffered_bytes(len(data))
        self.connection.data_received(bytes(data))

    def add_credit(self, size: int) -> None:
        """Add flow control credit from the peer, so that `size` more bytes may be sent.

        Raises `ProtocolViolation` if the credit then exceeds the window.
        """
        self._credit += size
        if self._credit > WINDOW_BYTES:
            raise ProtocolViolation("the peer returned more credit than the channel has used")
        if self._backlog is not None:
            self._trunk.schedule(self)

    def send_data_frame(self) -> int:
        """Send one DATA frame of buffered data and return its size. The channel reschedules itself if data is left."""
        if self._backlog is None or not self._credit:
            return 0
        first = self._backlog[0]
        data = first[self._offset : self._offset + min(MAX_DATA_BYTES, self._credit)]
        self._credit -= len(data)
        self._offset += len(data)
        self._trunk.send(DATA, self.number, data)
        if self._offset == len(first):
            self._backlog.popleft()
            self._offset = 0
            self._add_buffered_bytes(-len(first))
        if self._backlog:
            self._trunk.schedule(self)
        else:
            self._backlog = None
        if self._is_closing:
            self.close()
        elif self._is_full and self.get_write_buffer_size() <= limits.WRITE_BUFFER_BYTES // 4:
            self._is_full = False
            self.connection.resume_writing()
        return len(data)

    def reset(self, reason: str) -> None:
        """Close the channel at once and send CLOSE to the peer. `reason` is empty for an orderly close."""
        if not self._is_ended:
            self._trunk.send(CLOSE, self.number, encode_reason(reason))
            self.end(reason)

    def end(self, reason: str) -> None:
        """Close the channel without telling the peer. `connection_lost` follows in the next event loop iteration."""
        if not self._is_ended:
            self._is_ended = self._is_closing = True
            self._add_buffered_bytes(-self.buffered_bytes)
            self._backlog, self._offset, self._unread_bytes = None, 0, 0
            self._trunk.remove(self, reason)

    def _add_buffered_bytes(self, size: int) -> None:
        self.buffered_bytes += size
        self._trunk.add_buffered_bytes(size)

    def _return_credit(self) -> None:
        if self._owed_credit >= _CREDIT_STEP_BYTES:
            self._trunk.send(CREDIT, self.number, encode_credit(self._owed_credit))
            self._owed_credit = 0
