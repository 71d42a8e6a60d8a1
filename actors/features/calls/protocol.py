"""The messages between a primary and a function's process.

The process sends `Ready` once. For each `Invoke` it then sends any number of `Step` and `Printed`, and one `Finished`.
The primary responds to a `Step` with an `Answer` or a `Failure`. Pickles are opaque bytes to the primary.

An `Invoke` that arrives just before an `Answer` offers the next call. The process starts that call without a further
message if `Finished.starts_next_call` says so, which saves one round trip for each call of a group.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raylite.actors.platform.child import MessageCodec
from raylite.policies import limits
from raylite.policies.query import Answer, Failure, Mode, Statement

SHORT_CALL_THRESHOLD_SECONDS: Final = 0.005
"""A user's function that ends within this time is assumed to have used little memory, and delayed no other call."""


class Invoke(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The primary's request that a child process run a user's pickled function, with a timeout of `seconds`.

    The other fields are copied from the client's `Call`.
    """

    database: str
    database_id: str
    pickled_function: bytes
    function_digest: bytes
    pickled_arguments: bytes
    session_counters: tuple[int, int]
    seconds: float


class Ready(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The process's first message: it has imported its modules, and can run a function."""


class Step(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A message in which a user's function asks the primary to run a query in the call's transaction.

    See `Query` for the fields.
    """

    query_mode: Mode
    statements: tuple[Statement, ...]
    seconds: float
    session_counters: tuple[int, int]


class Printed(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A function's output to `sys.stdout` or `sys.stderr`. It is sent at once, because the process may be killed."""

    data: bytes
    is_stderr: bool


class Finished(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The process's message that the function has returned or raised.

    Attributes:
        pickled_result: The pickled return value or exception. See `CallOutput`.
        keeps_writes: Whether its writes are to be kept.
        session_counters: The session's `last_insert_rowid()` and `changes()` after the function.
        failure: The reason, traceback and advice of a `FunctionError`, or None if the function returned.
        is_out_of_memory: Whether the failure was a `MemoryError`.
        must_end_process: Whether the process must not run another function, because this one left a thread behind.
        starts_next_call: Whether the process starts the next call, which the primary sent in advance.
    """

    pickled_result: bytes
    keeps_writes: bool
    session_counters: tuple[int, int]
    failure: tuple[str, str, str] | None = None
    is_out_of_memory: bool = False
    must_end_process: bool = False
    starts_next_call: bool = False


MessageToProcess = Invoke | Answer | Failure
MessageFromProcess = Ready | Step | Printed | Finished

_MSGPACK_ENCODER: Final = msgspec.msgpack.Encoder()
_MESSAGE_NAME_IN_ERRORS: Final = "a function's query or result"
TO_PROCESS_CODEC: Final[MessageCodec[MessageToProcess]] = MessageCodec(
    _MSGPACK_ENCODER,
    msgspec.msgpack.Decoder(MessageToProcess),
    limits.MAX_FRAME_BYTES,
    _MESSAGE_NAME_IN_ERRORS,
)
FROM_PROCESS_CODEC: Final[MessageCodec[MessageFromProcess]] = MessageCodec(
    _MSGPACK_ENCODER,
    msgspec.msgpack.Decoder(MessageFromProcess),
    limits.MAX_FRAME_BYTES,
    _MESSAGE_NAME_IN_ERRORS,
)
