"""The messages between an `IsolatedReader` and its child process: MessagePack, each preceded by its length."""

from __future__ import annotations

import struct
from typing import Any, Final

import msgspec

from raylite.actors.sqlite.execution import Execution
from raylite.policies import errors
from raylite.policies.config import Config
from raylite.policies.query import Query

HEADER: Final = struct.Struct("<Q")


class Setup(msgspec.Struct, frozen=True):
    """What the child needs to know. It is passed on the command line, as JSON."""

    config: Config
    keeps_file_open: bool
    parent_pid: int
    idle_seconds: float


class File(msgspec.Struct, frozen=True, array_like=True):
    """A database file, and whether it is a primary's or a replica's."""

    path: bytes
    on_primary: bool


class Request(msgspec.Struct, frozen=True, array_like=True):
    """One query. The response is an `Execution`.

    `deadline` is on the `time.monotonic` clock, which all processes of a machine share.
    """

    query: Query
    deadline: float
    counters: tuple[int, int, int]
    file: File


def _decode_error(_kind: type, value: Any) -> errors.Error:
    name, fields = value
    return errors.decode(name, tuple(fields))


def frame(message: Request | Execution) -> bytearray:
    """Encode a message, including its header."""
    data = bytearray(HEADER.size)
    _ENCODER.encode_into(message, data, HEADER.size)
    HEADER.pack_into(data, 0, len(data) - HEADER.size)
    return data


_ENCODER: Final = msgspec.msgpack.Encoder(enc_hook=errors.encode)
SETUP_DECODER: Final = msgspec.json.Decoder(Setup)
REQUEST_DECODER: Final = msgspec.msgpack.Decoder(Request)
RESPONSE_DECODER: Final = msgspec.msgpack.Decoder(Execution, dec_hook=_decode_error)
