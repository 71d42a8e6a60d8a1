"""The main program of an `IsolatedReader`'s child process.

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

from raylite.actors.platform.child import MessageChannel, Parent, clear_kill_alarm, exit_child, set_kill_alarm
from raylite.actors.scheduler.isolated_protocol import (
    TO_CHILD_CODEC,
    ChildSetup,
    DatabaseFile,
    IsolatedRequest,
)
from raylite.actors.sqlite.engine import Engine
from raylite.actors.sqlite.execution import Execution
from raylite.policies.errors import Error


def main(setup_json: str, parent: Parent) -> NoReturn:
    """Serve queries until the child is idle or the parent is gone, then exit with status 0."""
    setup = msgspec.json.decode(setup_json, type=ChildSetup)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the whole process group
    channel, server = MessageChannel(parent, TO_CHILD_CODEC), _Server(setup)
    with suppress(ConnectionError, EOFError):
        while parent.wait_for_data(setup.idle_seconds):
            channel.send(server.execute(channel.receive()))
    exit_child()


class _Server:
    def __init__(self, setup: ChildSetup) -> None:
        self._setup = setup
        self._engine: Engine | None = None

    def execute(self, request: IsolatedRequest) -> Execution:
        try:
            engine = self._engine = self._engine or self._connect(request.file)
        except Error as error:
            return Execution([], False, error)
        engine.set_counters(request.counters)
        seconds = max(0.0, request.deadline - time.monotonic())
        set_kill_alarm(seconds)
        execution = engine.execute(request.query, seconds)
        clear_kill_alarm()
        if not self._setup.keeps_file_open:
            self._engine = None
            engine.close()
        return execution

    def _connect(self, file: DatabaseFile) -> Engine:
        connect = Engine.primary_reader if file.on_primary else Engine.replica_reader
        extensions = [pkgutil.resolve_name(name) for name in file.extensions]
        return connect(os.fsdecode(file.path), self._setup.config, extensions)
