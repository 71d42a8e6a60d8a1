"""The main program of a process that runs functions. The primary starts it (`actors/features/calls/process.py`).

This module and its imports must not import Ray, which would make the process large and slow to start.
"""

from __future__ import annotations

import io
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NoReturn

import msgspec

from raylite.actors.features.calls.protocol import (
    TO_PROCESS_CODEC,
    FunctionFinishedMessage,
    ProcessReadyMessage,
    RunFunctionRequest,
)
from raylite.client.function_process.runner import FunctionRunner
from raylite.protocol.config import Config
from raylite.runtime.platform import machine
from raylite.runtime.platform.child import (
    PARENT_WATCH_THREAD_NAME,
    MessageChannel,
    PipeToParent,
    clear_kill_alarm,
    exit_child_process,
    set_kill_alarm,
)

_MEMORY_LIMIT_HEADROOM_BYTES: Final = 4 << 30
"""Address space allowed beyond the memory limit that the primary enforces. Libraries reserve more than they use."""


def main(config_json: str, parent: PipeToParent) -> NoReturn:
    """Run the functions of `Database.call` that the primary sends, until the primary closes the socket or exits."""
    config = msgspec.json.decode(config_json, type=Config)
    pid = os.getpid()
    machine.current_machine.limit_address_space_growth(
        config.function_memory_bytes + _MEMORY_LIMIT_HEADROOM_BYTES
    )
    channel = MessageChannel(parent, TO_PROCESS_CODEC)
    runner = FunctionRunner(channel, config)
    streams = [
        _text_stream_to_primary(partial(runner.forward_printed_output, is_stderr=is_stderr))
        for is_stderr in (False, True)
    ]

    def run(invoke: RunFunctionRequest) -> FunctionFinishedMessage:
        sys.stdout, sys.stderr = streams
        set_kill_alarm(invoke.timeout_seconds)
        finished = runner.run(invoke)
        clear_kill_alarm()
        if os.getpid() != pid:  # the function forked, and both processes returned
            os._exit(0)
        if any(one.name != PARENT_WATCH_THREAD_NAME for one in threading.enumerate()[1:]):
            return msgspec.structs.replace(finished, must_end_process=True)
        return finished

    with suppress(ConnectionError, EOFError):
        channel.send(ProcessReadyMessage())
        runner.serve_calls_from_primary(run)
    exit_child_process()


class _PrintedOutputForwarder(io.RawIOBase):
    def __init__(self, send: Callable[[bytes], None]) -> None:
        self._send_to_primary = send

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        with suppress(OSError):  # in a fork
            self._send_to_primary(bytes(data))
        return len(data)

    def close(self) -> None:
        """Do nothing, so that a user's function cannot close stdout or stderr for later calls in this process."""


def _text_stream_to_primary(send: Callable[[bytes], None]) -> io.TextIOWrapper[Any]:
    output: Any = _PrintedOutputForwarder(send)
    return io.TextIOWrapper(output, "utf-8", "backslashreplace", write_through=True)
