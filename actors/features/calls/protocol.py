"""The messages between a primary and a function's process: MessagePack, each preceded by its length.

The process sends `Ready` once. For each `Invoke` it then sends any number of `Step` and `Printed`, and one `Finished`.
The primary responds to a `Step` with an `Answer` or a `Failure`. Pickles are opaque bytes to the primary.

An `Invoke` that arrives just before an `Answer` offers the next call. The process starts that call without a further
message if `Finished.continues` says so, which saves one round trip for each call of a group.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Final, Generic, Protocol, TypeVar

import msgspec

from raylite.policies import limits
from raylite.policies.config import Config
from raylite.policies.errors import LimitExceeded
from raylite.policies.query import Answer, Failure, Mode, Statement

M = TypeVar("M")
_HEADER: Final = struct.Struct("<Q")
QUICK_SECONDS: Final = 0.005
"""A function that returns within this time cannot have touched much memory, or made its group slow."""


class Setup(msgspec.Struct, frozen=True):
    """What a new process needs to know. It is passed on the command line, as JSON."""

    config: Config
    parent_pid: int


class Invoke(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Run a function. See `Call` and `Query` for the fields. The process is killed after `seconds`."""

    database: str
    database_id: str
    code: bytes
    digest: bytes
    arguments: bytes
    recalls: tuple[int, int]
    seconds: float


class Ready(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The process has imported its modules."""


class Step(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Run a query in the function's transaction. See `Query`."""

    mode: Mode
    statements: tuple[Statement, ...]
    seconds: float
    recalls: tuple[int, int]


class Printed(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The function wrote to `sys.stdout` or `sys.stderr`. It is sent at once, because the process may be killed."""

    data: bytes
    is_stderr: bool


class Finished(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The function has ended.

    Attributes:
        pickled: See `Returned`.
        commits: Whether its writes are to be kept.
        recalls: See `Query`.
        failure: The reason, traceback and advice of a `FunctionError`, or None if the function returned.
        is_out_of_memory: Whether the failure was a `MemoryError`.
        is_last: Whether the process must not run another function, because this one left a thread behind.
        continues: Whether the process starts the call that was offered to it.
    """

    pickled: bytes
    commits: bool
    recalls: tuple[int, int]
    failure: tuple[str, str, str] | None = None
    is_out_of_memory: bool = False
    is_last: bool = False
    continues: bool = False


ToProcess = Invoke | Answer | Failure
FromProcess = Ready | Step | Printed | Finished


class Pipe(Protocol):
    """One end of a byte stream. Both methods block, at the primary's end for a few milliseconds at most.

    Both raise `EOFError` or `OSError` if the other process has exited.
    """

    def send(self, data: bytes | bytearray | memoryview) -> int:
        """Send some of the data, and return the number of bytes."""
        ...

    def receive(self) -> bytes:
        """Return the bytes that have arrived, if any."""
        ...


class Channel(Generic[M]):
    """Sends messages over a pipe, and receives messages of type `M`. One thread at a time may use it.

    `check` is called whenever a message is incomplete, and raises to end the wait. The channel is unusable after that.
    """

    def __init__(self, pipe: Pipe, decoder: msgspec.msgpack.Decoder[M]) -> None:
        self._pipe, self._decoder = pipe, decoder
        self._received = bytearray()

    def send(self, *messages: ToProcess | FromProcess, check: Callable[[], None] | None = None) -> None:
        """Send messages together, so that the other process wakes once."""
        data = bytearray()
        for message in messages:
            start = len(data)
            _ENCODER.encode_into(message, data, start + _HEADER.size)
            _HEADER.pack_into(data, start, len(data) - start - _HEADER.size)
        sent = self._pipe.send(data)
        while sent < len(data):
            if check is not None:
                check()
            sent += self._pipe.send(memoryview(data)[sent:])

    def receive(self, check: Callable[[], None] | None = None) -> M:
        """Return the next message. Raise `ValueError` if it is invalid, and `LimitExceeded` if it is too large."""
        received = self._received
        if not received:
            received += self._pipe.receive()
        while True:
            if len(received) >= _HEADER.size:
                (size,) = _HEADER.unpack_from(received)
                if size > limits.FRAME_BYTES:
                    raise LimitExceeded("a function's query or result", size, limits.FRAME_BYTES, "bytes")
                if len(received) >= (end := _HEADER.size + size):
                    message = self._decoder.decode(memoryview(received)[_HEADER.size : end])
                    del received[:end]
                    return message
            if check is not None:
                check()
            received += self._pipe.receive()


_ENCODER: Final = msgspec.msgpack.Encoder()
TO_PROCESS: Final[msgspec.msgpack.Decoder[ToProcess]] = msgspec.msgpack.Decoder(ToProcess)
FROM_PROCESS: Final[msgspec.msgpack.Decoder[FromProcess]] = msgspec.msgpack.Decoder(FromProcess)
