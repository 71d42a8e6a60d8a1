"""The main program of an `SubprocessReader`'s child process.

This module and its imports must not import Ray, which would make the process large and slow to start.
"""

from __future__ import annotations

import os
import pkgutil
import signal
import time
from contextlib import suppress
from typing import Final, NoReturn

import apsw
import msgspec

from raylite.actors.scheduler.subprocess_protocol import (
    TO_CHILD_CODEC,
    ChildProcessSettings,
    DatabaseFileToOpen,
    SubprocessReadRequest,
)
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.protocol.errors import Error
from raylite.runtime.platform import machine
from raylite.runtime.platform.child import (
    MessageChannel,
    PipeToParent,
    clear_kill_alarm,
    exit_child_process,
    set_kill_alarm,
)

HEAP_TO_IDLE_CONNECTIONS_RATIO: Final = 8
"""A child's idle connections may take an eighth of SQLite's heap."""
_DESCRIPTORS_PER_CONNECTION: Final = 4


def main(setup_json: str, parent: PipeToParent) -> NoReturn:
    """Run the parent process's read-only queries in this child process.

    Exit with status 0 when the parent is gone, or no query has arrived within the idle timeout.
    """
    setup = msgspec.json.decode(setup_json, type=ChildProcessSettings)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the whole process group
    channel = MessageChannel(parent, TO_CHILD_CODEC)
    server = _ReadOnlyQueryServer(setup)
    with suppress(ConnectionError, EOFError):
        while server.is_in_transaction or parent.wait_for_data(setup.idle_exit_seconds):
            channel.send(server.execute(channel.receive()))
    exit_child_process()


class _ReadOnlyQueryServer:
    def __init__(self, setup: ChildProcessSettings) -> None:
        self._settings = setup
        self._engines: dict[DatabaseFileToOpen, Engine] = {}  # the least recently used first
        self._max_engines = machine.current_machine.file_descriptor_limit() // _DESCRIPTORS_PER_CONNECTION
        self._max_heap_bytes = setup.config.sqlite_heap_bytes // HEAP_TO_IDLE_CONNECTIONS_RATIO
        self.is_in_transaction = False

    def execute(self, request: SubprocessReadRequest) -> ExecutionResult:
        engines = self._engines
        for file in request.closed_files:
            if file in engines:
                engines.pop(file).close()
        engine = engines.pop(request.file, None)
        while engines and (len(engines) >= self._max_engines or apsw.memory_used() > self._max_heap_bytes):
            engines.pop(next(iter(engines))).close()
        try:
            engine = engine or self._open_sqlite_engine(request.file)
        except Error as error:
            return ExecutionResult([], False, error)
        engine.set_change_counters(request.writer_change_counters)
        seconds = max(0.0, request.deadline - time.monotonic())
        set_kill_alarm(seconds)
        execution = engine.execute(request.query, seconds)
        clear_kill_alarm()
        self.is_in_transaction = engine.in_transaction
        if self._settings.keeps_file_open or engine.in_transaction:
            engines[request.file] = engine
        else:
            engine.close()
        return execution

    def _open_sqlite_engine(self, file: DatabaseFileToOpen) -> Engine:
        connect = Engine.open_primary_reader if file.is_primary_file else Engine.open_replica_reader
        extensions = [pkgutil.resolve_name(name) for name in file.extensions]
        return connect(os.fsdecode(file.path), self._settings.config, extensions)
