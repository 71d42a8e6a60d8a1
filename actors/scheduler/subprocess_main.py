"""The main program of an `SubprocessReader`'s child process.

This module and its imports must not import Ray, which would make the process large and slow to start.
"""

from __future__ import annotations

import os
import pkgutil
import signal
import time
from contextlib import suppress
from typing import NoReturn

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
from raylite.runtime.platform.child import (
    MessageChannel,
    PipeToParent,
    clear_kill_alarm,
    exit_child_process,
    set_kill_alarm,
)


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
        self._engine: Engine | None = None

    @property
    def is_in_transaction(self) -> bool:
        return self._engine is not None and self._engine.in_transaction

    def execute(self, request: SubprocessReadRequest) -> ExecutionResult:
        try:
            engine = self._engine = self._engine or self._open_sqlite_engine(request.file)
        except Error as error:
            return ExecutionResult([], False, error)
        engine.set_change_counters(request.writer_change_counters)
        seconds = max(0.0, request.deadline - time.monotonic())
        set_kill_alarm(seconds)
        execution = engine.execute(request.query, seconds)
        clear_kill_alarm()
        if not (self._settings.keeps_file_open or engine.in_transaction):
            self._engine = None
            engine.close()
        return execution

    def _open_sqlite_engine(self, file: DatabaseFileToOpen) -> Engine:
        connect = Engine.open_primary_reader if file.is_primary_file else Engine.open_replica_reader
        extensions = [pkgutil.resolve_name(name) for name in file.extensions]
        return connect(os.fsdecode(file.path), self._settings.config, extensions)
