"""The frames of a multiplexed socket. They have the layout of `codec`, and their number identifies a channel.

    OPEN    dialler   the target actor, and the caller's name and region; numbers only increase
    ACCEPT  listener  the target exists; the dialler waits for this only if the target is a hosted primary or replica
    REFUSE  listener  a reason; the target has received nothing, and never will
    DATA    both      at most MAX_DATA_FRAME_PAYLOAD_BYTES of the channel's byte stream
    CREDIT  both      u32: the peer may send this many more bytes
    CLOSE   both      a reason, or nothing for an orderly close; ends both directions

The dialler also sends PING, and the listener responds with PONG. Frames for a closed channel are ignored.
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec

from raylite.runtime.stream.codec import FRAME_HEADER_STRUCT, ProtocolViolation

OPEN_FRAME_KIND: Final = 32
ACCEPT_FRAME_KIND: Final = 33
REFUSE_FRAME_KIND: Final = 34
DATA_FRAME_KIND: Final = 35
CREDIT_FRAME_KIND: Final = 36
CLOSE_FRAME_KIND: Final = 37

MAX_DATA_FRAME_PAYLOAD_BYTES: Final = 64 << 10
"""The largest payload of a DATA frame, which is what one channel may send before the next has its turn."""
MAX_CHANNEL_FRAME_BYTES: Final = MAX_DATA_FRAME_PAYLOAD_BYTES + FRAME_HEADER_STRUCT.size
_MAX_CLOSE_REASON_BYTES: Final = 1024
_FLOW_CONTROL_CREDIT_STRUCT: Final = struct.Struct(">I")


class OpenChannelRequest(msgspec.Struct, frozen=True, array_like=True):
    """The payload of an OPEN frame, which asks the peer process to open a channel to one of its actors."""

    target_actor_name: str
    caller_actor_name: str
    caller_region: str


_OPEN_REQUEST_DECODER: Final = msgspec.msgpack.Decoder(OpenChannelRequest)


def encode_open_request(request: OpenChannelRequest) -> bytes:
    """Encode a request to open a channel as the payload of an OPEN frame."""
    return msgspec.msgpack.encode(request)


def decode_open_request(payload: bytes | memoryview) -> OpenChannelRequest:
    """Decode a request to open a channel from an OPEN frame's payload, or raise `ProtocolViolation`."""
    try:
        return _OPEN_REQUEST_DECODER.decode(payload)
    except (ValueError, RecursionError) as error:
        raise ProtocolViolation(f"invalid request to open a channel: {error}") from error


def encode_flow_control_credit(size: int) -> bytes:
    """Encode a grant of `size` bytes of flow control credit as the payload of a CREDIT frame."""
    return _FLOW_CONTROL_CREDIT_STRUCT.pack(size)


def decode_flow_control_credit(payload: bytes | memoryview) -> int:
    """Return the bytes of flow control credit in a CREDIT frame's payload, or raise `ProtocolViolation`."""
    if len(payload) != _FLOW_CONTROL_CREDIT_STRUCT.size:
        raise ProtocolViolation(
            f"a credit has {len(payload)} bytes, expected {_FLOW_CONTROL_CREDIT_STRUCT.size}"
        )
    return int(_FLOW_CONTROL_CREDIT_STRUCT.unpack(payload)[0])


def encode_close_reason(reason: str) -> bytes:
    """Encode the reason for refusing or closing a channel as the payload of a REFUSE or CLOSE frame."""
    return reason.encode(errors="replace")[:_MAX_CLOSE_REASON_BYTES]


def decode_close_reason(payload: bytes | memoryview) -> str:
    """Return the reason for refusing or closing a channel from the payload of a REFUSE or CLOSE frame."""
    return bytes(payload[:_MAX_CLOSE_REASON_BYTES]).decode(errors="replace")
