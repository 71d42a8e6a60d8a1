"""The messages between an `SubprocessReader` and its child process."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from raylite.actors.sqlite.engine import EngineExtensionFactories
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.protocol import errors
from raylite.protocol.config import Config
from raylite.protocol.query import Query
from raylite.runtime.platform.child import MessageCodec


class ChildProcessSettings(msgspec.Struct, frozen=True):
    """The startup settings of a child process that runs read-only queries."""

    config: Config
    keeps_file_open: bool
    idle_exit_seconds: float


class DatabaseFileToOpen(msgspec.Struct, frozen=True, array_like=True):
    """Tells a child process which file to open, whether the file is a primary's, and which extensions to load."""

    path: bytes
    is_primary_file: bool
    extensions: tuple[str, ...] = ()


def extension_import_paths(extensions: EngineExtensionFactories) -> tuple[str, ...]:
    """Return the `module:class` paths by which a child process imports these `EngineExtension` classes."""
    return tuple(f"{one.__module__}:{one.__qualname__}" for one in extensions)


class SubprocessReadRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request to the child process to run one read-only query. The response is an `ExecutionResult`.

    `deadline` is on the `time.monotonic` clock, which all processes of a machine share. The child first closes its
    connections to `closed_files`, because `file` may be one of them under a new name.
    """

    query: Query
    deadline: float
    writer_change_counters: tuple[int, int, int]
    file: DatabaseFileToOpen
    closed_files: list[DatabaseFileToOpen]


def _error_decoding_hook(_kind: type, value: Any) -> errors.Error:
    name, fields = value
    return errors.decode(name, tuple(fields))


_MSGPACK_ENCODER: Final = msgspec.msgpack.Encoder(enc_hook=errors.encode)
TO_CHILD_CODEC: Final = MessageCodec(_MSGPACK_ENCODER, msgspec.msgpack.Decoder(SubprocessReadRequest))
FROM_CHILD_CODEC: Final = MessageCodec(
    _MSGPACK_ENCODER, msgspec.msgpack.Decoder(ExecutionResult, dec_hook=_error_decoding_hook)
)
