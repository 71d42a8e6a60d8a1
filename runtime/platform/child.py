"""Child processes: how one starts, exchanges messages with its parent, and ends with it.

The two processes share a socket pair. A message is MessagePack, preceded by its length.
This module uses real processes and the real clock. The simulator can replace a `Pipe`, and keep the `MessageChannel`
over it.
"""

from __future__ import annotations

import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Generic, NoReturn, Protocol, TypeVar

import msgspec

from raylite.protocol.errors import LimitExceeded
from raylite.runtime.platform import machine

ReceivedMessageT = TypeVar("ReceivedMessageT")

PIPE_POLL_SECONDS: Final = 0.02
"""The longest time for which the parent blocks in one send or receive, before it can check for a timeout."""
PARENT_WATCH_THREAD_NAME: Final = "raylite"
"""The name of the thread with which a child watches its parent."""
_PARENT_ALIVE_POLL_SECONDS: Final = 0.25
"""The interval at which a child checks that its parent is alive. A thread that holds the GIL can delay the check."""
_SIGALRM_AFTER_DEADLINE_SECONDS: Final = 2.0
"""How long after its deadline SIGALRM kills a child process, in case the parent is paused or gone."""
_REAP_TIMEOUT_SECONDS: Final = 1.0
"""Maximum wait for a killed child. A process that is blocked on a disk cannot exit until the disk responds."""
_DEFAULT_PIPE_READ_BYTES: Final = 64 << 10
_LARGE_MESSAGE_READ_BYTES: Final = 1 << 20
"""The maximum size of one read from the pipe, once the message is known to be large."""
_MESSAGE_LENGTH_PREFIX: Final = struct.Struct("<Q")

_CHILD_STARTUP_SCRIPT: Final = """\
import sys
_, module, setup, descriptor, parent_pid, directory, *sys.path = sys.argv
if directory:
    package = sys.modules["raylite"] = type(sys)("raylite")
    package.__path__ = [directory]
from importlib import import_module
from raylite.runtime.platform.child import PipeToParent
import_module(module).main(setup, PipeToParent(int(descriptor), int(parent_pid)))
"""
"""The Python source that a child process runs at startup.

It gets the parent's module path, which a Ray runtime environment may have changed.

With a `directory`, an empty package stands in for `raylite`, so that the child does not import the client.
"""
_PACKAGE_DIRECTORY: Final = str(Path(__file__).absolute().parents[2])


class Pipe(Protocol):
    """One end of the byte stream between a parent process and its child.

    `send` and `receive` block, in the parent for at most `PIPE_POLL_SECONDS`. Both raise `EOFError` or `OSError` if the
    other process has exited.
    """

    def send(self, data: bytes | bytearray | memoryview) -> int:
        """Send some of the data, and return the number of bytes sent."""

    def receive(self, size: int) -> bytes:
        """Return up to `size` bytes from the other process, or no bytes if none arrive in time."""


@dataclass(frozen=True, slots=True)
class MessageCodec(Generic[ReceivedMessageT]):
    """The encoder, decoder and size limit for one end of a `MessageChannel`.

    Attributes:
        max_message_bytes: The size of the largest message that this end accepts.
        message_name_in_size_error: How an error describes a larger message.
    """

    encoder: msgspec.msgpack.Encoder
    decoder: msgspec.msgpack.Decoder[ReceivedMessageT]
    max_message_bytes: int = sys.maxsize
    message_name_in_size_error: str = "a message"


class MessageChannel(Generic[ReceivedMessageT]):
    """Sends and receives length-prefixed messages over a pipe. One thread at a time may use it.

    `send` and `receive` call their `check` argument while a message is incomplete. It may raise to abort
    the wait, after which the channel is unusable.
    """

    def __init__(self, pipe: Pipe, codec: MessageCodec[ReceivedMessageT]) -> None:
        self._pipe = pipe
        self._codec = codec
        self._receive_buffer = bytearray()

    def send(self, *messages: object, check: Callable[[], None] | None = None) -> None:
        """Send messages in one write, so that the other process wakes once."""
        data = bytearray()
        for message in messages:
            start = len(data)
            self._codec.encoder.encode_into(message, data, start + _MESSAGE_LENGTH_PREFIX.size)
            _MESSAGE_LENGTH_PREFIX.pack_into(data, start, len(data) - start - _MESSAGE_LENGTH_PREFIX.size)
        sent = self._pipe.send(data)
        while sent < len(data):
            if check is not None:
                check()
            sent += self._pipe.send(memoryview(data)[sent:])

    def receive(self, check: Callable[[], None] | None = None) -> ReceivedMessageT:
        """Return the next message. Raise `ValueError` if it is invalid, and `LimitExceeded` if it is too large."""
        received = self._receive_buffer
        codec = self._codec
        wanted = _DEFAULT_PIPE_READ_BYTES
        if not received:
            received += self._pipe.receive(wanted)
        while True:
            if len(received) >= _MESSAGE_LENGTH_PREFIX.size:
                (size,) = _MESSAGE_LENGTH_PREFIX.unpack_from(received)
                if size > codec.max_message_bytes:
                    raise LimitExceeded(
                        codec.message_name_in_size_error, size, codec.max_message_bytes, "bytes"
                    )
                if len(received) >= (end := _MESSAGE_LENGTH_PREFIX.size + size):
                    message = codec.decoder.decode(memoryview(received)[_MESSAGE_LENGTH_PREFIX.size : end])
                    del received[:end]
                    return message
                wanted = min(end - len(received), _LARGE_MESSAGE_READ_BYTES)
            if check is not None:
                check()
            received += self._pipe.receive(wanted)


class ChildProcess:
    """A Python process, and the parent's end of its `Pipe`. Raises `OSError` if the process cannot be started.

    Args:
        module: The module whose `main(setup_json, parent)` the child runs. `parent` is a `PipeToParent`.
        setup: What the child needs to know at its start. It is passed on the command line, as JSON.
        runs_user_code: If set, the child is a complete Python that keeps the parent's standard output. It leads its own
            process group, so that `kill` also ends the processes that it starts. Otherwise the child skips `site`, and
            with it any `.pth` file that imports other packages, so that it is small and starts quickly.
        environment: The child's environment variables. By default it inherits them.
    """

    def __init__(
        self,
        module: str,
        setup: msgspec.Struct,
        *,
        runs_user_code: bool,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self._is_group_leader = runs_user_code
        self._is_killed = False
        options, directory = ([], "") if runs_user_code else (["-S"], _PACKAGE_DIRECTORY)
        command = [
            sys.executable,
            *options,
            "-c",
            _CHILD_STARTUP_SCRIPT,
            module,
            msgspec.json.encode(setup).decode(),
        ]
        self._socket, theirs = socket.socketpair()
        with theirs:
            try:
                # The kernel's timeouts need one system call for each message, whereas Python's need two.
                timeout = struct.pack("ll", 0, int(PIPE_POLL_SECONDS * 1e6))
                self._socket.setblocking(True)  # whatever `socket.setdefaulttimeout` says
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeout)
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, timeout)
                self._process = subprocess.Popen(
                    [*command, str(theirs.fileno()), str(os.getpid()), directory, *map(str, sys.path)],
                    stdin=subprocess.DEVNULL,
                    stdout=None if runs_user_code else subprocess.DEVNULL,
                    pass_fds=[theirs.fileno()],
                    env=environment,
                    start_new_session=runs_user_code,
                )
            except BaseException:
                self._socket.close()
                raise

    @property
    def pid(self) -> int:
        return self._process.pid

    def send(self, data: bytes | bytearray | memoryview) -> int:
        """Send some of the data to the child. Return the number of bytes sent, which is 0 after a timeout."""
        try:
            return self._socket.send(data)
        except BlockingIOError:
            return 0

    def receive(self, size: int) -> bytes:
        """Return up to `size` bytes from the child, or no bytes after a timeout. Raise `EOFError` if it has exited."""
        try:
            if data := self._socket.recv(size):
                return data
        except BlockingIOError:
            if self.is_alive():  # a fork of the child can keep the socket open
                return b""
        raise EOFError

    def is_alive(self) -> bool:
        return self._process.poll() is None

    def resident_bytes(self) -> int:
        """Return the resident set size of the child process in bytes."""
        return machine.current_machine.resident_bytes(self.pid)

    def kill(self) -> int | None:
        """End and reap the child. Return its `Popen.returncode`. Safe to repeat."""
        if not self._is_killed:
            self._is_killed = True
            if self._is_group_leader:
                # macOS reports a group of zombies as `PermissionError`.
                with suppress(ProcessLookupError, PermissionError):
                    os.killpg(self.pid, signal.SIGKILL)
            else:
                self._process.kill()
            self._socket.close()
            # After a timeout, `subprocess` reaps the child when it starts another process.
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_REAP_TIMEOUT_SECONDS)
        return self._process.returncode


class PipeToParent:
    """A child process's end of the pipe to its parent. Once this object exists, the child exits if its parent dies."""

    def __init__(self, descriptor: int, pid: int) -> None:
        self._socket = socket.socket(fileno=descriptor)
        self._socket.setblocking(True)
        self._socket.set_inheritable(False)
        os.register_at_fork(after_in_child=self._socket.close)
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
        threading.Thread(
            target=_exit_when_parent_dies, args=(pid,), name=PARENT_WATCH_THREAD_NAME, daemon=True
        ).start()

    def send(self, data: bytes | bytearray | memoryview) -> int:
        """Send some of the data to the parent, and return the number of bytes sent."""
        return self._socket.send(data)

    def receive(self, size: int) -> bytes:
        """Wait for up to `size` bytes from the parent. Raise `EOFError` if it has closed the socket."""
        if data := self._socket.recv(size):
            return data
        raise EOFError

    def wait_for_data(self, seconds: float) -> bool:
        """Wait until `receive` would not block. Return False after `seconds`."""
        return machine.current_machine.wait_for_descriptor_ready(
            self._socket.fileno(), seconds, writing=False
        )


def set_kill_alarm(seconds: float) -> None:
    """Set a SIGALRM timer that kills this child process shortly after `seconds`. `clear_kill_alarm` cancels it."""
    signal.setitimer(signal.ITIMER_REAL, max(0.0, seconds) + _SIGALRM_AFTER_DEADLINE_SECONDS)


def clear_kill_alarm() -> None:
    """Cancel the SIGALRM timer that `set_kill_alarm` started."""
    signal.setitimer(signal.ITIMER_REAL, 0)


def exit_child_process() -> NoReturn:
    """Exit the calling child process with status 0 or, if it leads a process group, kill the whole group."""
    with suppress(OSError):
        os.killpg(os.getpid(), signal.SIGKILL)
    os._exit(0)


def _exit_when_parent_dies(parent_pid: int) -> NoReturn:
    # End of file on the socket is not enough: the child may be busy, and a fork of the parent can keep the socket open.
    # This thread also runs during a long SQLite step, because APSW releases the GIL.
    while os.getppid() == parent_pid:
        time.sleep(_PARENT_ALIVE_POLL_SECONDS)
    exit_child_process()
