"""Runs the queries of read-only clients in a child process that can be killed.

SQLite checks for an interrupt only between the steps of its virtual machine. One step, such as `instr()` on very large
strings, can take minutes, and only the end of its process stops it. That process must not be a primary or a replica.

This module uses real processes and the real clock, so it cannot run in the simulator.
"""

from __future__ import annotations

import threading
import time
from typing import Final

from raylite.actors.scheduler.subprocess_protocol import (
    FROM_CHILD_CODEC,
    ChildProcessSettings,
    DatabaseFileToOpen,
    SubprocessReadRequest,
)
from raylite.actors.sqlite.deadline import build_query_timeout_error
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.protocol.config import Config
from raylite.protocol.errors import Cancelled, Error, Interrupted, Unreachable
from raylite.protocol.query import Mode, Query, Statement
from raylite.protocol.sql.validation import validate_query
from raylite.runtime.platform.cancellation import cancelled_query_numbers
from raylite.runtime.platform.child import ChildProcess, MessageChannel

CHILD_IDLE_EXIT_SECONDS: Final = 60.0
"""Time without a query after which the child process exits, to free its memory."""
_KILL_DELAY_AFTER_TIMEOUT_SECONDS: Final = 0.2
"""Time after a query's deadline in which the child process may report the timeout, before it is killed.

Clients wait 0.5 s past the deadline.
"""
_ROLLBACK_SECONDS: Final = 1.0
_CHILD_NAME_IN_ERRORS: Final = "the process that runs read-only queries"
_CHILD_PROCESS_MAIN_MODULE: Final = "raylite.actors.scheduler.subprocess_main"


class SubprocessReader:
    """A child process that runs one read-only query at a time. The process starts on demand.

    Args:
        config: The limits that apply to queries.
        keeps_file_open: Whether the child keeps its connection between queries, which must then name the same file.
            Otherwise it closes the file before it responds, unless a transaction is open.
    """

    def __init__(self, config: Config, *, keeps_file_open: bool) -> None:
        self._config = config
        self._keeps_file_open = keeps_file_open
        self._file_open_in_child: DatabaseFileToOpen | None = None
        self._lock = threading.Lock()
        self._child_process: ChildProcess | None = None
        self._is_interrupted = self._is_closed = False

    @property
    def pid(self) -> int | None:
        """The child's process id, or None if no child was started or the last one was reaped."""
        child = self._child_process
        return None if child is None else child.pid

    def execute(
        self, query: Query, seconds: float, counters: tuple[int, int, int], file: DatabaseFileToOpen
    ) -> ExecutionResult:
        """Run a query in the child process, and block until it ends. `seconds` includes the time to start the child.

        Errors are returned in the result, as by `Engine.execute`. The error is `Unreachable` if the child cannot start
        or dies, and `Interrupted` after `close`. For `counters`, see `Engine.set_change_counters`.

        Another connection must keep `file` open in WAL mode.
        """
        seconds = min(max(0.0, seconds), self._config.max_query_seconds)
        request = SubprocessReadRequest(query, time.monotonic() + seconds, counters, file)
        with self._lock:
            self._is_interrupted = False
            if self._keeps_file_open:
                self._file_open_in_child = file
            try:
                validate_query(query)  # some invalid values cannot be encoded
                return self._execute_in_child_process(request, seconds)
            except Error as error:
                return ExecutionResult([], False, error.with_traceback(None))

    def roll_back(self, query: Query, file: DatabaseFileToOpen) -> None:
        """End the transaction of `query`, and block until the child has closed the file or was killed."""
        if self._child_process is None:
            return
        rollback = Query(
            query.database, Mode.ROLLBACK, (Statement("ROLLBACK"),), "", _ROLLBACK_SECONDS,
            transaction=query.transaction,
        )  # fmt: skip
        if self.execute(rollback, _ROLLBACK_SECONDS, (0, 0, 0), file).error is not None:
            with self._lock:
                self._kill_child()

    def interrupt(self) -> None:
        """End the running query, if there is one, with `Interrupted`. Any thread may call this."""
        self._is_interrupted = True

    def kill_child_if_file_open(self, file: DatabaseFileToOpen) -> None:
        """Kill the child process if it may have this file open. The reader must not be running a query."""
        if self._file_open_in_child == file:
            with self._lock:
                self._kill_child()

    def close(self) -> None:
        """Interrupt the running query, then kill and reap the child. Any thread may call this, more than once."""
        self._is_closed = True
        with self._lock:
            self._kill_child()

    def _execute_in_child_process(self, request: SubprocessReadRequest, seconds: float) -> ExecutionResult:
        self._raise_if_interrupted(request.query)
        if self._child_process is not None and not self._child_process.is_alive():
            self._kill_child()
        while True:
            reused = self._child_process is not None
            child = self._child_process = self._child_process or self._start_child()
            try:
                return self._send_and_receive(child, request, seconds)
            except (OSError, EOFError):
                self._kill_child()
            except BaseException:
                self._kill_child()  # its response must not be taken for that of the next query
                raise
            # Status 0 means that the child reached its idle timeout just as the query was sent.
            status = child.kill()
            if not reused or status != 0:
                how = f"signal {-status}" if status and status < 0 else f"status {status}"
                raise Unreachable(_CHILD_NAME_IN_ERRORS, f"the process ended unexpectedly with {how}")

    def _start_child(self) -> ChildProcess:
        setup = ChildProcessSettings(self._config, self._keeps_file_open, CHILD_IDLE_EXIT_SECONDS)
        try:
            return ChildProcess(_CHILD_PROCESS_MAIN_MODULE, setup, runs_user_code=False)
        except OSError as error:
            raise Unreachable(_CHILD_NAME_IN_ERRORS, f"the process could not be started: {error}") from error

    def _send_and_receive(
        self, child: ChildProcess, request: SubprocessReadRequest, seconds: float
    ) -> ExecutionResult:
        """Send a request and receive its response. Raise `OSError` or `EOFError` if the child has exited."""
        kill_at = request.deadline + _KILL_DELAY_AFTER_TIMEOUT_SECONDS

        def check_wait() -> None:
            self._raise_if_interrupted(request.query)
            now = time.monotonic()
            if now > kill_at:
                raise build_query_timeout_error(now - request.deadline + seconds, seconds)

        channel = MessageChannel(child, FROM_CHILD_CODEC)
        channel.send(request, check=check_wait)
        return channel.receive(check_wait)

    def _raise_if_interrupted(self, query: Query) -> None:
        if self._is_interrupted or self._is_closed:
            raise Interrupted("the query")
        if query.number in cancelled_query_numbers:
            raise Cancelled("the query")

    def _kill_child(self) -> None:
        child = self._child_process
        self._child_process = None
        if child is not None:
            child.kill()
