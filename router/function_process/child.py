"""The main program of a process that runs functions. The primary starts it (`actors/features/calls/process.py`).

This module and its imports must not import Ray, which would make the process large and slow to start.
"""

from __future__ import annotations

import io
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NoReturn

import msgspec

from raylite.actors.features.calls.process import RECEIVE_BYTES
from raylite.actors.features.calls.protocol import TO_PROCESS, Channel, Finished, Invoke, Ready, Setup
from raylite.actors.platform import machine
from raylite.router.function_process.runner import Runner

_PARENT_CHECK_SECONDS: Final = 0.25
"""How long the process can outlive its parent, unless a function holds the GIL."""
_ALARM_SECONDS: Final = 2.0
"""Time after a function's deadline at which the kernel ends the process, in case the parent is paused or gone."""
_SPARE_ADDRESS_BYTES: Final = 4 << 30
"""Address space beyond the memory limit, which the primary enforces. Libraries reserve much more than they use."""
_OWN_THREAD: Final = "raylite"
"""The name of raylite's own threads."""


def main(setup_json: str, descriptor: int) -> NoReturn:
    """Run functions until the primary closes the socket or is gone."""
    setup, pid = msgspec.json.decode(setup_json, type=Setup), os.getpid()
    threading.Thread(
        target=_exit_with_parent, args=(setup.parent_pid,), name=_OWN_THREAD, daemon=True
    ).start()
    machine.here.limit_memory(setup.config.function_memory_bytes + _SPARE_ADDRESS_BYTES)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
    channel = Channel(_Socket(descriptor), TO_PROCESS)
    runner = Runner(channel, setup.config)
    streams = [_text_stream(partial(runner.print, is_stderr=is_stderr)) for is_stderr in (False, True)]

    def run(invoke: Invoke) -> Finished:
        sys.stdout, sys.stderr = streams
        signal.setitimer(signal.ITIMER_REAL, max(0.0, invoke.seconds) + _ALARM_SECONDS)
        finished = runner.run(invoke)
        signal.setitimer(signal.ITIMER_REAL, 0)
        if os.getpid() != pid:  # the function forked, and both processes returned
            os._exit(0)
        if any(one.name != _OWN_THREAD for one in threading.enumerate()[1:]):
            return msgspec.structs.replace(finished, is_last=True)
        return finished

    with suppress(ConnectionError, EOFError):
        channel.send(Ready())
        runner.serve(run)
    _exit()


def _exit_with_parent(parent_pid: int) -> NoReturn:
    # End of file on the socket is not enough: a function may be running, and a fork of the parent can keep it open.
    while os.getppid() == parent_pid:
        time.sleep(_PARENT_CHECK_SECONDS)
    _exit()


def _exit() -> NoReturn:
    """End this process, and any that a function has started. It leads its own process group."""
    with suppress(OSError):
        os.killpg(os.getpid(), signal.SIGKILL)
    os._exit(0)


class _Socket:
    """See `Pipe`."""

    def __init__(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=descriptor)
        self._socket.setblocking(True)
        self._socket.set_inheritable(False)
        os.register_at_fork(after_in_child=self._socket.close)

    def send(self, data: bytes | bytearray | memoryview) -> int:
        return self._socket.send(data)

    def receive(self) -> bytes:
        if data := self._socket.recv(RECEIVE_BYTES):
            return data
        raise EOFError


class _Output(io.RawIOBase):
    def __init__(self, send: Callable[[bytes], None]) -> None:
        self._send = send

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        with suppress(OSError):  # in a fork
            self._send(bytes(data))
        return len(data)

    def close(self) -> None:
        """Stay open for the next function."""


def _text_stream(send: Callable[[bytes], None]) -> io.TextIOWrapper[Any]:
    output: Any = _Output(send)
    return io.TextIOWrapper(output, "utf-8", "backslashreplace", write_through=True)
