"""The frames of a trunk. They have the layout of `codec`, and their number identifies a channel.

    OPEN    dialler   the target actor, and the caller's name and region; numbers only increase
    ACCEPT  listener  the target exists; the dialler waits for this only if the target is a hosted primary or replica
    REFUSE  listener  a reason; the target has received nothing, and never will
    DATA    both      at most MAX_DATA_BYTES of the channel's byte stream
    CREDIT  both      u32: the peer may send this many more bytes
    CLOSE   both      a reason, or nothing for an orderly close; ends both directions

The dialler also sends PING, and the listener responds with PONG. Frames for a closed channel are ignored.
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec

from raylite.actors.stream.codec import HEADER, ProtocolViolation

OPEN: Final = 32
ACCEPT: Final = 33
REFUSE: Final = 34
DATA: Final = 35
CREDIT: Final = 36
CLOSE: Final = 37

MAX_DATA_BYTES: Final = 64 << 10
"""The largest payload of a DATA frame, which is what one channel may send before the next has its turn."""
MAX_TRUNK_FRAME_BYTES: Final = MAX_DATA_BYTES + HEADER.size
_MAX_REASON_BYTES: Final = 1024
_CREDIT_STRUCT: Final = struct.Struct(">I")


class OpenChannel(msgspec.Struct, frozen=True, array_like=True):
    """The payload of OPEN."""

    target: str
    caller: str
    region: str


_OPEN_DECODER: Final = msgspec.msgpack.Decoder(OpenChannel)


def encode_open(request: OpenChannel) -> bytes:
    """Return the payload of OPEN."""
    return msgspec.msgpack.encode(request)


def decode_open(payload: bytes | memoryview) -> OpenChannel:
    """Decode the payload of OPEN, or raise `ProtocolViolation`."""
    try:
        return _OPEN_DECODER.decode(payload)
    except (ValueError, RecursionError) as error:
        raise ProtocolViolation(f"invalid request to open a channel: {error}") from error


def encode_credit(size: int) -> bytes:
    """Return the payload of CREDIT."""
    return _CREDIT_STRUCT.pack(size)


def decode_credit(payload: bytes | memoryview) -> int:
    """Decode the payload of CREDIT, or raise `ProtocolViolation`."""
    if len(payload) != _CREDIT_STRUCT.size:
        raise ProtocolViolation(f"a credit has {len(payload)} bytes, expected {_CREDIT_STRUCT.size}")
    return int(_CREDIT_STRUCT.unpack(payload)[0])


def encode_reason(reason: str) -> bytes:
    """Return the payload of REFUSE or CLOSE."""
    return reason.encode(errors="replace")[:_MAX_REASON_BYTES]


def decode_reason(payload: bytes | memoryview) -> str:
    """Decode the payload of REFUSE or CLOSE."""
    return bytes(payload[:_MAX_REASON_BYTES]).decode(errors="replace")
