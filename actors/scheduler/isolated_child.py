"""The child process of an `IsolatedReader`. Its standard input is a socket that is connected to the parent.

This module and its imports must not import Ray, which would make the process large and slow to start.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import threading
import time
from contextlib import suppress
from typing import Final, NoReturn

from raylite.actors.scheduler.isolated_protocol import (
    HEADER,
    REQUEST_DECODER,
    SETUP_DECODER,
    File,
    Setup,
    frame,
)
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import Execution
from raylite.policies.errors import Error

_PARENT_CHECK_SECONDS: Final = 0.25
"""How long the child can outlive its parent."""
_ALARM_SECONDS: Final = 2.0
"""Time after a query's deadline at which the kernel ends the child, in case the parent is paused and cannot."""


def main(setup_json: str) -> NoReturn:
    """Serve queries until the child is idle or the parent is gone, then exit with status 0."""
    setup = SETUP_DECODER.decode(setup_json)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the whole process group
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
    threading.Thread(target=_exit_with_parent, args=(setup.parent_pid,), daemon=True).start()
    channel = socket.socket(fileno=0)
    with suppress(ConnectionError, EOFError):
        _Server(setup, channel).serve()
    os._exit(0)


def _exit_with_parent(parent_pid: int) -> NoReturn:
    # This runs during a long SQLite step too, because APSW releases the GIL. End of file on the socket would not be
    # reliable: a fork of the parent can keep the other end open.
    while os.getppid() == parent_pid:
        time.sleep(_PARENT_CHECK_SECONDS)
    os._exit(0)


class _Server:
    def __init__(self, setup: Setup, channel: socket.socket) -> None:
        self._setup, self._channel = setup, channel
        self._engine: Engine | None = None

    def serve(self) -> None:
        while select.select([self._channel], [], [], self._setup.idle_seconds)[0]:
            self._channel.sendall(frame(self._execute_next()))

    def _execute_next(self) -> Execution:
        (size,) = HEADER.unpack(self._receive(HEADER.size))
        request = REQUEST_DECODER.decode(self._receive(size))
        try:
            engine = self._engine = self._engine or self._connect(request.file)
        except Error as error:
            return Execution([], False, error)
        engine.set_counters(request.counters)
        seconds = max(0.0, request.deadline - time.monotonic())
        signal.setitimer(signal.ITIMER_REAL, seconds + _ALARM_SECONDS)
        execution = engine.execute(request.query, seconds)
        signal.setitimer(signal.ITIMER_REAL, 0)
        if not self._setup.keeps_file_open:
            self._engine = None
            engine.close()
        return execution

    def _connect(self, file: File) -> Engine:
        connect = Engine.beside if file.on_primary else Engine.reader
        return connect(os.fsdecode(file.path), config=self._setup.config)

    def _receive(self, size: int) -> bytearray:
        data = bytearray(size)
        rest = memoryview(data)
        while rest:
            count = self._channel.recv_into(rest)
            if not count:
                raise EOFError
            rest = rest[count:]
        return data
