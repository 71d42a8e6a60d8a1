"""The messages between a primary and a function's process.

The process sends `ProcessReadyMessage` once. For each `RunFunctionRequest` it then sends any number of
`FunctionQueryRequest` and `PrintedOutputMessage`, and one `FunctionFinishedMessage`. The primary responds to a
`FunctionQueryRequest` with an `Answer` or a `Failure`. Pickles are opaque bytes to the primary.

An `RunFunctionRequest` that arrives just before an `Answer` offers the next call. The process starts that call without
a further message if `FunctionFinishedMessage.starts_next_call` says so, which saves one round trip for each call of a
group.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raylite.protocol import limits
from raylite.protocol.query import Answer, Failure, Mode, Statement
from raylite.runtime.platform.child import MessageCodec

SHORT_CALL_THRESHOLD_SECONDS: Final = 0.005
"""A user's function that ends within this time is assumed to have used little memory, and delayed no other call."""


class RunFunctionRequest(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The primary's request that a child process run a user's pickled function, with a timeout of `timeout_seconds`.

    The other fields are copied from the client's `Call`.
    """

    database_name: str
    database_id: str
    pickled_function: bytes
    function_digest: bytes
    pickled_arguments: bytes
    last_rowid_and_changes: tuple[int, int]
    timeout_seconds: float


class ProcessReadyMessage(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The process's first message: it has imported its modules, and can run a function."""


class FunctionQueryRequest(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A message in which a user's function asks the primary to run a query in the call's transaction.

    See `Query` for the fields.
    """

    query_mode: Mode
    statements: tuple[Statement, ...]
    seconds: float
    last_rowid_and_changes: tuple[int, int]


class PrintedOutputMessage(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A function's output to `sys.stdout` or `sys.stderr`. It is sent at once, because the process may be killed."""

    data: bytes
    is_stderr: bool


class FunctionFinishedMessage(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The process's message that the function has returned or raised.

    Attributes:
        pickled_result: The pickled return value or exception. See `FunctionCallOutput`.
        should_commit_writes: Whether its writes are to be kept.
        last_rowid_and_changes: The session's `last_insert_rowid()` and `changes()` after the function.
        failure: The reason, traceback and advice of a `FunctionError`, or None if the function returned.
        is_out_of_memory: Whether the failure was a `MemoryError`.
        must_end_process: Whether the process must not run another function, because this one left a thread behind.
        starts_next_call: Whether the process starts the next call, which the primary sent in advance.
    """

    pickled_result: bytes
    should_commit_writes: bool
    last_rowid_and_changes: tuple[int, int]
    failure: tuple[str, str, str] | None = None
    is_out_of_memory: bool = False
    must_end_process: bool = False
    starts_next_call: bool = False


MessageToProcess = RunFunctionRequest | Answer | Failure
MessageFromProcess = (
    ProcessReadyMessage | FunctionQueryRequest | PrintedOutputMessage | FunctionFinishedMessage
)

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
