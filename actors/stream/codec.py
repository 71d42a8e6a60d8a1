"""Frames and payloads of the stream: bytes in, values out, no I/O.

A frame, big-endian: u32 length of what follows it, u8 kind, u64 request number, payload. A payload is one struct
of the closed union `Payload` as MessagePack. Whatever else arrives is a `Violation`, and the connection ends.
"""

from __future__ import annotations

import math
import struct
from itertools import chain
from typing import Final, NamedTuple

import msgspec

from raylite.actors.core.messages import ReplicationMessage
from raylite.policies.errors import ParameterError
from raylite.policies.features.calls import Call, CallFailure
from raylite.policies.features.transfer import OpenExport, RunImport, TransferReply, TransferRequest
from raylite.policies.query import KEY_BYTES, Answer, Failure, Mode, Query, check_values

Payload = ReplicationMessage | Query | Call | Answer | Failure | CallFailure | TransferRequest | TransferReply

REQUEST: Final = 1
REPLY: Final = 2
EMPTY: Final = 3
"""A reply without a payload: the request was taken, there is nothing to say."""
PING: Final = 4
PONG: Final = 5
GOAWAY: Final = 6
"""The last frame of an actor that stops. No request above the frame's number has run, or ever will."""
HELLO: Final = 16
WELCOME: Final = 17
PROOF: Final = 18
REFUSAL: Final = 19

HEADER: Final = struct.Struct(">IBQ")
_LENGTH: Final = struct.Struct(">I")
_LENGTH_BYTES: Final = 4
_BLANK: Final = bytes(HEADER.size)
_LEAST: Final = HEADER.size - _LENGTH_BYTES


class Violation(Exception):
    """The peer sent what the protocol does not have; the connection cannot go on. It never crosses a wire."""


class Frame(NamedTuple):
    """One whole frame. payload: a view that holds until the next `Frames.feed`."""

    kind: int
    number: int
    payload: memoryview


class Frames:
    """Cuts a stream of bytes into frames.

    Holds at most what was fed and not yet taken; a length outside 9 to `limit` bytes is a `Violation` as soon as
    its four bytes are there, so nothing is ever allocated for it.
    """

    __slots__ = ("_at", "_data", "limit")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._data: bytes | bytearray = b""
        self._at = 0

    def feed(self, data: bytes) -> None:
        """Append what has arrived."""
        if self._at == len(self._data):
            self._data, self._at = data, 0
            return
        if self._at or not isinstance(self._data, bytearray):
            self._data, self._at = bytearray(memoryview(self._data)[self._at :]), 0
        self._data += data

    def next(self) -> Frame | None:
        """The next whole frame, None if more bytes are needed; raises `Violation`."""
        data, at = self._data, self._at
        held = len(data) - at
        if held < _LENGTH_BYTES:
            if not held:
                self._data, self._at = b"", 0
            return None
        (length,) = _LENGTH.unpack_from(data, at)
        if not _LEAST <= length <= self.limit:
            raise Violation(f"invalid frame length: {length} bytes (allowed: {_LEAST} to {self.limit})")
        if held < _LENGTH_BYTES + length:
            return None
        _, kind, number = HEADER.unpack_from(data, at)
        self._at = end = at + _LENGTH_BYTES + length
        return Frame(kind, number, memoryview(data)[at + HEADER.size : end])


def append_frame(
    buffer: bytearray, kind: int, number: int, payload: bytes | bytearray | memoryview = b""
) -> None:
    """Put a frame with these payload bytes at the end of `buffer`."""
    buffer += HEADER.pack(_LEAST + len(payload), kind, number)
    buffer += payload


def append_payload(buffer: bytearray, kind: int, number: int, payload: Payload) -> int:
    """Put a frame with this payload at the end of `buffer`; returns the payload's size in bytes.

    Raises `ParameterError` for a query with values that are none of SQLite's, or that cannot be encoded, and
    ValueError, TypeError or OverflowError for another payload that cannot; the buffer is then as before.
    """
    start = len(buffer)
    buffer += _BLANK
    try:
        if isinstance(payload, Query):
            check_values([one.params for one in payload.statements])
            if payload.mode is Mode.MANY:
                check_values(chain.from_iterable([one.rows for one in payload.statements]))
        _ENCODER.encode_into(payload, buffer, start + HEADER.size)
    except (ValueError, TypeError, OverflowError) as error:
        del buffer[start:]
        if isinstance(payload, Query):
            cause = "an integer does not fit in 64 bits" if "serialize ints" in str(error) else error
            raise ParameterError(f"the query cannot be sent: {cause}") from error
        raise
    size = len(buffer) - start - HEADER.size
    HEADER.pack_into(buffer, start, _LEAST + size, kind, number)
    return size


def encode_payload(payload: Payload) -> bytes:
    """The bytes of a payload, for a way without frames; raises as `append_payload`."""
    buffer = bytearray()
    append_payload(buffer, REQUEST, 0, payload)
    return bytes(memoryview(buffer)[HEADER.size :])


def decode_payload(encoded: bytes | memoryview) -> Payload:
    """The payload of these bytes; raises `Violation` if they are none."""
    try:
        found = _DECODER.decode(encoded)
        if isinstance(found, Answer):
            for one in found.results:
                check_values(one.rows)
        elif isinstance(found, Query):
            check_values([one.params for one in found.statements])
            if found.mode is Mode.MANY:
                check_values(chain.from_iterable([one.rows for one in found.statements]))
            if len(found.key) not in (0, KEY_BYTES):
                raise ValueError(f"idempotency key has {len(found.key)} bytes, expected {KEY_BYTES}")
        if isinstance(found, Query | OpenExport | RunImport) and math.isnan(found.seconds):
            raise ValueError("timeout is NaN")
    except (ValueError, TypeError, RecursionError) as error:
        raise Violation(f"invalid message: {error}") from error
    return found


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final[msgspec.msgpack.Decoder[Payload]] = msgspec.msgpack.Decoder(Payload)
