"""Encodes and decodes the frames and payloads of the wire protocol, without I/O.

A frame is big-endian: the length of the rest (u32), the kind (u8), the request number (u64), and the payload.
A payload is one struct of the closed union `WireMessage`, in MessagePack. Any other input raises
`ProtocolViolation`, which ends the connection.
"""

from __future__ import annotations

import math
import struct
from itertools import chain
from typing import Final, NamedTuple

import msgspec

from raylite.protocol.errors import ParameterError
from raylite.protocol.features.calls import Call, FunctionCallFailure
from raylite.protocol.features.transfer import (
    RunImportRequest,
    StartExportRequest,
    TransferReply,
    TransferRequest,
)
from raylite.protocol.query import (
    IDEMPOTENCY_KEY_BYTES,
    Answer,
    Failure,
    Mode,
    Query,
    SpeculativeQuery,
    check_value_types,
)
from raylite.protocol.replication.messages import Message, ReplicationMessage
from raylite.runtime.platform.signals import reraise_if_from_signal_handler
from raylite.runtime.stream.compression import FrameDecompressor

WireMessage = (
    ReplicationMessage
    | Query
    | SpeculativeQuery
    | Call
    | Answer
    | Failure
    | FunctionCallFailure
    | TransferRequest
    | TransferReply
)

REQUEST_FRAME_KIND: Final = 1
REPLY_FRAME_KIND: Final = 2
EMPTY_REPLY_FRAME_KIND: Final = 3
"""A reply without a payload, which only acknowledges the request."""
PING: Final = 4
PONG: Final = 5
GOAWAY: Final = 6
"""The last frame of a stopping actor. Requests numbered above the frame's number have not run and never will."""
COMPRESSED: Final = 7
"""A block of the zstd stream that carries frames between regions."""
HANDSHAKE_HELLO: Final = 16
HANDSHAKE_WELCOME: Final = 17
HANDSHAKE_AUTH_PROOF: Final = 18
HANDSHAKE_REFUSAL: Final = 19

FRAME_HEADER_STRUCT: Final = struct.Struct(">IBQ")
_FRAME_LENGTH_STRUCT: Final = struct.Struct(">I")
_FRAME_LENGTH_FIELD_BYTES: Final = 4
_FRAME_HEADER_BYTES = FRAME_HEADER_STRUCT.size
_FRAME_HEADER_PLACEHOLDER: Final = bytes(FRAME_HEADER_STRUCT.size)
_MIN_FRAME_LENGTH: Final = FRAME_HEADER_STRUCT.size - _FRAME_LENGTH_FIELD_BYTES


class ProtocolViolation(Exception):
    """The peer sent bytes that the protocol does not allow, so the connection must end.

    The exception stays in this process, and is never sent to the peer as a reply.
    """


class Frame(NamedTuple):
    """One complete frame. `payload` is a view that is valid until the next `FrameParser.feed`."""

    kind: int
    request_number: int
    payload: memoryview


class FrameParser:
    """Splits a byte stream into frames.

    It buffers only the bytes that were fed and not yet returned. A length outside 9 to `limit` bytes raises
    `ProtocolViolation` as soon as its four bytes have arrived, so no memory is allocated for such a frame.
    Once `accepts_compressed` is set, it returns the frames inside COMPRESSED frames.
    """

    __slots__ = (
        "_decompression",
        "_parse_offset",
        "_received_bytes",
        "accepts_compressed",
        "max_frame_bytes",
    )

    def __init__(self, limit: int) -> None:
        self.max_frame_bytes = limit
        self.accepts_compressed = False
        self._decompression: tuple[FrameDecompressor, FrameParser] | None = None
        self._received_bytes: bytes | bytearray = b""
        self._parse_offset = 0

    def feed(self, data: bytes) -> None:
        if self._parse_offset == len(self._received_bytes):
            self._received_bytes = data
            self._parse_offset = 0
            return
        if self._parse_offset or not isinstance(self._received_bytes, bytearray):
            self._received_bytes = bytearray(memoryview(self._received_bytes)[self._parse_offset :])
            self._parse_offset = 0
        self._received_bytes += data

    def next_frame(self) -> Frame | None:
        """Return the next complete frame, or None if more bytes are needed.

        Raises `ProtocolViolation` if the frame's declared length is too small or exceeds `max_frame_bytes`.
        """
        if self._parse_offset == len(self._received_bytes) and self._decompression is None:
            self._received_bytes = b""
            self._parse_offset = 0
            return None
        while True:
            if self._decompression is not None and (frame := self._decompression[1].next_frame()) is not None:
                return frame
            frame = self._split_next_frame()
            if frame is None or frame.kind != COMPRESSED or not self.accepts_compressed:
                return frame
            self._decompression = self._decompression or (
                FrameDecompressor(),
                FrameParser(self.max_frame_bytes),
            )
            decompressor, inner_frames = self._decompression
            try:
                inner_frames.feed(decompressor.decompress(frame.payload))
            except ValueError as error:
                raise ProtocolViolation(f"invalid compressed frame: {error}") from error

    def _split_next_frame(self) -> Frame | None:
        data = self._received_bytes
        at = self._parse_offset
        if len(data) - at >= _FRAME_HEADER_BYTES:
            length, kind, number = FRAME_HEADER_STRUCT.unpack_from(data, at)
        elif len(data) - at >= _FRAME_LENGTH_FIELD_BYTES:
            (length,) = _FRAME_LENGTH_STRUCT.unpack_from(data, at)
        else:
            if at == len(data):
                self._received_bytes = b""
                self._parse_offset = 0
            return None
        if not _MIN_FRAME_LENGTH <= length <= self.max_frame_bytes:
            raise ProtocolViolation(
                f"invalid frame length: {length} bytes (allowed: {_MIN_FRAME_LENGTH} to {self.max_frame_bytes})"
            )
        if (end := at + _FRAME_LENGTH_FIELD_BYTES + length) > len(data):
            return None
        self._parse_offset = end
        # The constructor of a named tuple is a Python function.
        return tuple.__new__(Frame, (kind, number, memoryview(data)[at + _FRAME_HEADER_BYTES : end]))


def append_frame(
    buffer: bytearray, kind: int, number: int, payload: bytes | bytearray | memoryview = b""
) -> None:
    """Append a frame with an already encoded payload to `buffer`."""
    buffer += FRAME_HEADER_STRUCT.pack(_MIN_FRAME_LENGTH + len(payload), kind, number)
    buffer += payload


def append_message_frame(buffer: bytearray, kind: int, number: int, payload: WireMessage) -> int:
    """Encode the message `payload` as a frame at the end of `buffer`. Return its size without the header.

    Raises `ParameterError` for a query that cannot be encoded or has values that SQLite does not support.
    Raises ValueError, TypeError or OverflowError for any other message that cannot be encoded. An error
    leaves the buffer unchanged.
    """
    start = len(buffer)
    buffer += _FRAME_HEADER_PLACEHOLDER
    try:
        if isinstance(payload, Query):
            check_value_types([one.params for one in payload.statements])
            if payload.mode is Mode.MANY:
                check_value_types(chain.from_iterable([one.rows for one in payload.statements]))
        _ENCODER.encode_into(payload, buffer, start + _FRAME_HEADER_BYTES)
    except (ValueError, TypeError, OverflowError) as error:
        del buffer[start:]
        reraise_if_from_signal_handler(error)
        if isinstance(payload, Query):
            cause = "an integer does not fit in 64 bits" if "serialize ints" in str(error) else error
            raise ParameterError(f"the query cannot be sent: {cause}") from error
        raise
    size = len(buffer) - start - _FRAME_HEADER_BYTES
    FRAME_HEADER_STRUCT.pack_into(buffer, start, _MIN_FRAME_LENGTH + size, kind, number)
    return size


def encode_wire_message(payload: WireMessage) -> bytes:
    """Encode a message as MessagePack, without a frame header. Raises the errors of `append_message_frame`."""
    buffer = bytearray()
    append_message_frame(buffer, REQUEST_FRAME_KIND, 0, payload)
    return bytes(memoryview(buffer)[_FRAME_HEADER_BYTES:])


def decode_wire_message(encoded: bytes | memoryview) -> WireMessage:
    """Decode a request or reply from MessagePack. Raise `ProtocolViolation` if it is invalid.

    An answer's values are not checked. An authenticated actor has read them from SQLite, and a pass over millions of
    them would stall a gateway.
    """
    try:
        payload = _DECODER.decode(encoded)
        if isinstance(payload, (Message, Answer)):
            return payload
        if isinstance(payload, Query):
            check_value_types([one.params for one in payload.statements])
            if payload.mode is Mode.MANY:
                check_value_types(chain.from_iterable([one.rows for one in payload.statements]))
            if len(payload.key) not in (0, IDEMPOTENCY_KEY_BYTES):
                raise ValueError(
                    f"idempotency key has {len(payload.key)} bytes, expected {IDEMPOTENCY_KEY_BYTES}"
                )
        if isinstance(payload, (Query, StartExportRequest, RunImportRequest)) and math.isnan(payload.seconds):
            raise ValueError("timeout is NaN")
    except (ValueError, TypeError, RecursionError) as error:
        raise ProtocolViolation(f"invalid message: {error}") from error
    return payload


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final[msgspec.msgpack.Decoder[WireMessage]] = msgspec.msgpack.Decoder(WireMessage)
