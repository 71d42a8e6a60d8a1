"""The port through which a primary starts a function's process, and its implementation with a real process."""

from __future__ import annotations

import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

import msgspec

from raylite.actors.features.calls.protocol import Pipe, Setup
from raylite.actors.platform import machine
from raylite.policies.config import Config
from raylite.policies.features.calls import FUNCTION_PROCESS_VARIABLE

POLL_SECONDS: Final = 0.02
"""Interval at which a thread that waits for a function checks its limits."""
RECEIVE_BYTES: Final = 64 << 10
_REAP_SECONDS: Final = 1.0
"""Maximum wait for a killed process. One that is blocked on a disk cannot exit until the disk responds."""
_BOOTSTRAP: Final = """\
import sys
_, setup, descriptor, *sys.path = sys.argv
from raylite.router.function_process.child import main
main(setup, int(descriptor))
"""
"""The process gets this process's module path, which a Ray runtime environment may have changed."""


class Child(Pipe, Protocol):
    """A process that runs functions, and the primary's end of its pipe."""

    def is_alive(self) -> bool:
        """Return whether the process is still running."""
        ...

    def resident_bytes(self) -> int:
        """Return the process's physical memory."""
        ...

    def kill(self) -> int | None:
        """End the process and the processes that it started. Return its `Popen.returncode`. Safe to repeat."""
        ...


class ChildProcess:
    """A `Child` of the operating system. Raises `OSError` if it cannot be started."""

    def __init__(self, config: Config) -> None:
        setup = msgspec.json.encode(Setup(config, os.getpid())).decode()
        # NumPy would otherwise start a thread and reserve a buffer for each core.
        environment = {"OPENBLAS_NUM_THREADS": "1", **os.environ, FUNCTION_PROCESS_VARIABLE: "1"}
        self._socket, theirs = socket.socketpair()
        self._is_killed = False
        with theirs:
            try:
                # The kernel's timeouts need one system call for each message, whereas Python's need two.
                timeout = struct.pack("ll", 0, int(POLL_SECONDS * 1e6))
                self._socket.setblocking(True)
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeout)
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, timeout)
                self._process = subprocess.Popen(
                    [sys.executable, "-c", _BOOTSTRAP, setup, str(theirs.fileno()), *map(str, sys.path)],
                    stdin=subprocess.DEVNULL,
                    pass_fds=[theirs.fileno()],
                    env=environment,
                    start_new_session=True,
                )
            except BaseException:
                self._socket.close()
                raise

    def send(self, data: bytes | bytearray | memoryview) -> int:
        """See `Pipe`."""
        try:
            return self._socket.send(data)
        except BlockingIOError:
            return 0

    def receive(self) -> bytes:
        """See `Pipe`."""
        try:
            if data := self._socket.recv(RECEIVE_BYTES):
                return data
        except BlockingIOError:
            if self.is_alive():  # a fork of the process can keep the socket open
                return b""
        raise EOFError

    def is_alive(self) -> bool:
        """See `Child`."""
        return self._process.poll() is None

    def resident_bytes(self) -> int:
        """See `Child`."""
        return machine.here.resident_bytes(self._process.pid)

    def kill(self) -> int | None:
        """See `Child`."""
        if not self._is_killed:
            self._is_killed = True
            with suppress(
                ProcessLookupError, PermissionError
            ):  # macOS reports a group of zombies as the latter
                os.killpg(self._process.pid, signal.SIGKILL)
            self._socket.close()
            with suppress(
                subprocess.TimeoutExpired
            ):  # `subprocess` then reaps it when it starts another process
                self._process.wait(_REAP_SECONDS)
        return self._process.returncode


start: Callable[[Config], Child] = ChildProcess
"""Starts a process. The simulator replaces it."""


def describe_exit(status: int | None) -> str:
    """Return the words for a `Popen.returncode`, such as "exit status 3"."""
    if status is None or status >= 0:
        return "no exit status" if status is None else f"exit status {status}"
    return f"signal {-status} ({signal.strsignal(-status)})"
