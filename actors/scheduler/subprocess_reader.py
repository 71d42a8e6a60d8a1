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
        keeps_file_open: Whether the child keeps a connection to each file between queries, within a memory budget.
            Otherwise it closes the file before it responds, unless a transaction is open.
    """

    def __init__(self, config: Config, *, keeps_file_open: bool) -> None:
        self._config = config
        self._keeps_file_open = keeps_file_open
        self._opened_files: set[DatabaseFileToOpen] = set()
        self._files_to_close: list[DatabaseFileToOpen] = []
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

        Unless the WAL of `file` is empty, another connection must keep it open.
        """
        seconds = min(max(0.0, seconds), self._config.max_query_seconds)
        deadline = time.monotonic() + seconds
        with self._lock:
            self._is_interrupted = False
            try:
                validate_query(query)  # some invalid values cannot be encoded
                self._raise_if_interrupted(query)
                closed = [self._files_to_close.pop() for _ in range(len(self._files_to_close))]
                request = SubprocessReadRequest(query, deadline, counters, file, closed)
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

    def has_opened(self, file: DatabaseFileToOpen) -> bool:
        """Return whether the child may have a connection to this file."""
        return file in self._opened_files

    def close_file(self, file: DatabaseFileToOpen) -> None:
        """Have the child close a file before its next query, or end the child if it has no other file.

        The reader may be running a query of another file.
        """
        if file in self._opened_files:
            self._opened_files.discard(file)
            self._files_to_close.append(file)
            if not self._opened_files and self._lock.acquire(blocking=False):
                try:
                    self._kill_child()
                finally:
                    self._lock.release()

    def close(self) -> None:
        """Interrupt the running query, then kill and reap the child. Any thread may call this, more than once."""
        self._is_closed = True
        with self._lock:
            self._kill_child()

    def _execute_in_child_process(self, request: SubprocessReadRequest, seconds: float) -> ExecutionResult:
        if self._child_process is not None and not self._child_process.is_alive():
            self._kill_child()
        while True:
            reused = self._child_process is not None
            child = self._child_process = self._child_process or self._start_child()
            if self._keeps_file_open:
                self._opened_files.add(request.file)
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
        self._opened_files.clear()
        if child is not None:
            child.kill()
