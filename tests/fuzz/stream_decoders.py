"""Decoders of what a connection brings: frames, payloads of every kind, the hello, and channel frames."""

from __future__ import annotations

from typing import get_args, get_type_hints

import msgspec
from tests.fuzz.decoder import Decoder
from tests.fuzz.storage_decoders import MEMBERS, PLACE, ROWS, WRITE

from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Unauthorized, Unreachable
from raylite.protocol.features.transfer import TransferFormat, TransferReply, TransferRequest
from raylite.protocol.query import Answer, Failure, Mode, Query, Rows, Statement, error_from_failure
from raylite.protocol.quorum import Members
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.log_base import LogBase
from raylite.protocol.replication.messages import ReadPriority, ReplicationMessage
from raylite.runtime.stream import channel_codec
from raylite.runtime.stream.codec import (
    REQUEST_FRAME_KIND,
    Frame,
    FrameParser,
    ProtocolViolation,
    append_frame,
    decode_wire_message,
    encode_wire_message,
)
from raylite.runtime.stream.handshake import (
    ClientHandshake,
    Endpoint,
    HandshakeRefused,
    Identity,
    ServerHandshake,
)

FRAME_LIMIT = 4096
KEY = bytes(32)
_BASE = LogBase(PLACE, MEMBERS, ((1, 1),), 5)
_SAMPLES: dict[object, object] = {
    ReadPriority: ReadPriority.UPLOAD,
    str: "text", int: 3, float: 0.5, bool: True, bytes: b"bytes", Bookmark: PLACE, Members: MEMBERS, LogBase: _BASE,
    Bookmark | None: PLACE, LogBase | None: _BASE, list[bytes]: [WRITE], TransferFormat: TransferFormat.SQLITE,
    tuple[tuple[int, int], ...]: ((1, 1), (3, 9)), tuple[str, ...]: ("database",), list[Rows]: [ROWS],
    tuple[tuple[str, str], ...]: (("database", "incarnation"),), float | None: 0.5,
    tuple[Bookmark | None, ...]: (PLACE, None), Failure | None: Failure("CursorLost", ("shop", "text")),
    list[m.AppendRequest]: [m.AppendRequest("database", "incarnation", 1, 1, "", PLACE, [WRITE], PLACE, PLACE)],
    list[m.FollowerReply | None]: [m.AppendReply("database", 1, 1, PLACE), None], dict[str, Bookmark]: {"id": PLACE},
}  # fmt: skip


def _message(kind: type[msgspec.Struct]) -> bytes:
    """A message of this kind with something in every field."""
    hints = get_type_hints(kind)
    return msgspec.msgpack.encode([kind.__name__, *(_SAMPLES[hints[one]] for one in kind.__struct_fields__)])


def _payloads() -> tuple[bytes, ...]:
    kinds = (*get_args(ReplicationMessage), *get_args(TransferRequest), *get_args(TransferReply))
    query = Query(
        "shop", Mode.BATCH, (Statement("SELECT ?, ?", (1, b"x")), Statement("SELECT 1")), str(PLACE), 5.0, True,
        "", b"k" * 16, str(PLACE), True,
    )  # fmt: skip
    answer = Answer([ROWS], str(PLACE), "primary", "weur", True, False)
    failures = Failure("StatementError", ("no such table", "SELECT 1", 7)), Failure("OutcomeNotKept", (9,))
    own = tuple(encode_wire_message(one) for one in (query, answer, *failures))
    return (*map(_message, kinds), *own)


def _payload(data: bytes) -> bytes:
    found = decode_wire_message(data)
    if isinstance(found, Failure):
        assert isinstance(str(error_from_failure(found)), str)
    if isinstance(found, Query):
        assert found.seconds == found.seconds, "no deadline comes of what is no number"
    return encode_wire_message(found)


def _framed(*payloads: bytes) -> bytes:
    buffer = bytearray()
    for number, payload in enumerate(payloads):
        append_frame(buffer, REQUEST_FRAME_KIND, number, payload)
    return bytes(buffer)


def _frames(data: bytes) -> bytes:
    """The whole frames at the beginning, however they arrive."""
    frames, found = FrameParser(FRAME_LIMIT), bytearray()
    for first in range(0, len(data), 700):
        frames.feed(data[first : first + 700])
        while (frame := frames.next_frame()) is not None:
            append_frame(found, frame.kind, frame.request_number, bytes(frame.payload))
    assert data.startswith(found)
    return bytes(found)


def _taken(data: bytes) -> Frame:
    frames = FrameParser(FRAME_LIMIT)
    frames.feed(data)
    frame = frames.next_frame()
    if frame is None:
        raise ProtocolViolation("no whole frame")
    return frame


_DIALLER = Identity("replica:1", "weur", KEY)
_LISTENER = Identity("follower:1", "enam", KEY)
_STRANGER = Identity("follower:1", "enam", b"other key")
_ENDPOINT = Endpoint("127.0.0.1", 1, "follower:1", "enam")
_DIALLING = ClientHandshake(_DIALLER, _ENDPOINT)
_LISTENING = ServerHandshake(_LISTENER)
_WELCOME = _LISTENING.receive(_taken(_DIALLING.encode_hello()))
_REFUSED = ServerHandshake(_STRANGER).receive(_taken(_DIALLING.encode_hello()))
assert isinstance(_WELCOME, bytes)
assert isinstance(_REFUSED, bytes)
_PEER, _PROOF = _DIALLING.receive(_taken(_WELCOME))


def _hello(data: bytes) -> None:
    assert isinstance(ServerHandshake(_LISTENER).receive(_taken(data)), bytes), "nobody is believed at once"


def _welcome(data: bytes) -> bytes:
    peer, proof = _DIALLING.receive(_taken(data))
    assert (peer, proof) == (_PEER, _PROOF)
    return _WELCOME if isinstance(_WELCOME, bytes) else b""


def _proof(data: bytes) -> bytes:
    assert not isinstance(_LISTENING.receive(_taken(data)), bytes)
    return _PROOF


def _open(data: bytes) -> bytes:
    return channel_codec.encode_open_request(channel_codec.decode_open_request(data))


def _credit(data: bytes) -> bytes:
    return channel_codec.encode_flow_control_credit(channel_codec.decode_flow_control_credit(data))


def _reason(data: bytes) -> None:
    assert (
        len(channel_codec.encode_close_reason(channel_codec.decode_close_reason(data)))
        < channel_codec.MAX_DATA_FRAME_PAYLOAD_BYTES
    )


_OPENS = (
    channel_codec.OpenChannelRequest("follower:1", "primary:shop", "weur"),
    channel_codec.OpenChannelRequest("", "", ""),
)
_MULTIPLEXED_HELLO = ClientHandshake(_DIALLER, _ENDPOINT, is_multiplexed=True).encode_hello()

DECODERS = (
    Decoder(
        "a channel's opening",
        tuple(map(channel_codec.encode_open_request, _OPENS)),
        _open,
        (ProtocolViolation,),
    ),
    Decoder(
        "a channel's credit",
        tuple(map(channel_codec.encode_flow_control_credit, (0, 1 << 20))),
        _credit,
        (ProtocolViolation,),
    ),
    Decoder("a channel's reason", (b"the channel was reset", "caf\u00e9".encode()), _reason, ()),
    Decoder("a payload", _payloads(), _payload, (ProtocolViolation,)),
    Decoder(
        "frames", (_framed(b"", b"payload", WRITE), _framed(*_payloads()[:3])), _frames, (ProtocolViolation,)
    ),
    Decoder(
        "a hello",
        (_DIALLING.encode_hello(), _MULTIPLEXED_HELLO, _framed(b"x")),
        _hello,
        (ProtocolViolation, HandshakeRefused),
    ),
    Decoder(
        "a welcome",
        (_WELCOME, _REFUSED),
        _welcome,
        (ProtocolViolation, Unauthorized, Unreachable),
    ),
    Decoder("a proof", (_PROOF, _framed(b"x")), _proof, (ProtocolViolation, HandshakeRefused)),
)
