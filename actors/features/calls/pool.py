"""The pool of reusable child processes in which primaries run users' functions. A host has one for all primaries."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from raylite.actors.features.calls import process
from raylite.actors.features.calls.process import ChildProcessHandle, describe_exit_status
from raylite.actors.features.calls.protocol import FROM_PROCESS_CODEC
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.features.calls import Call
from raylite.runtime.platform import machine
from raylite.runtime.platform.child import PIPE_POLL_SECONDS, MessageChannel
from raylite.runtime.platform.machine import boottime, describe_exception

ProcessAvailableCallback = Callable[[Error | None], None]
"""The callback of a database that waits for a function process.

It receives None when a process is free, or the error if a process could not be started.
"""

_PROCESS_NAME_IN_ERRORS: Final = "the process that runs functions"


class FunctionProcess:
    """A child process that is ready to run users' functions. One thread at a time may use it.

    Attributes:
        is_closed: Whether the process was killed.
        call_started_in_advance: A call that the process has started by itself, and that no `FunctionCallRunner` serves
            yet.
        resident_bytes: Its memory at the time `memory_measured_at`.
    """

    def __init__(self, child: ChildProcessHandle) -> None:
        self.os_process = child
        self.message_channel = MessageChannel(child, FROM_PROCESS_CODEC)
        self.is_closed = False
        self.call_started_in_advance: Call | None = None
        self.resident_bytes = 0
        self.memory_measured_at = 0.0

    def close(self) -> int | None:
        """Kill the process, and return its `Popen.returncode`."""
        self.is_closed = True
        return self.os_process.kill()


class FunctionProcessPool:
    """A pool of up to `size` child processes that run users' functions. They are started on demand.

    Each is lent to one database at a time. A database takes a process only when its writer is free, and
    databases that wait take turns. Call all methods on the event loop.
    """

    def __init__(self, config: Config, size: int) -> None:
        self._config = config
        self._max_processes = size
        self._loop = asyncio.get_running_loop()
        self._idle_processes: list[tuple[FunctionProcess, float]] = []
        self._waiters: dict[ProcessAvailableCallback, None] = {}
        self._reserved_processes: dict[
            ProcessAvailableCallback, tuple[FunctionProcess, asyncio.TimerHandle]
        ] = {}
        self._process_count = self._starting_count = 0
        self._idle_timer: asyncio.TimerHandle | None = None
        self._is_stopped = False

    def try_acquire(self, borrower: ProcessAvailableCallback) -> FunctionProcess | None:
        """Borrow a child process that runs users' functions. The caller must `release` it.

        If none is free, return None. The callback `borrower` is then called with None once one is free, or
        with the error if none could be started.
        """
        if borrower in self._reserved_processes:
            offered, timer = self._reserved_processes.pop(borrower)
            timer.cancel()
            return offered
        while self._idle_processes:
            idle, _ = self._idle_processes.pop()
            if idle.os_process.is_alive():
                return idle
            self._discard_process(idle)
        self._waiters[borrower] = None
        self._start_process_if_needed()
        return None

    def release(self, used: FunctionProcess) -> None:
        """Return a borrowed process to the pool, and reserve it for the next waiting database, if any."""
        if used.is_closed or self._is_stopped:
            self._discard_process(used)
            self._start_process_if_needed()
        elif self._waiters:
            borrower = next(iter(self._waiters))
            del self._waiters[borrower]
            # The borrower's writer may be busy, or held by a transaction for much longer.
            self._reserved_processes[borrower] = (
                used,
                self._loop.call_later(limits.SLOW_QUERY_THRESHOLD_SECONDS, self.cancel_wait, borrower),
            )
            self._loop.call_soon(borrower, None)
        else:
            self._idle_processes.append((used, boottime()))
            if self._idle_timer is None:
                self._idle_timer = self._loop.call_later(limits.CALL_IDLE_SECONDS, self._end_idle_processes)

    def cancel_wait(self, borrower: ProcessAvailableCallback) -> None:
        """Remove the borrower from the wait queue, and release any process that was reserved for it."""
        self._waiters.pop(borrower, None)
        if borrower in self._reserved_processes:
            offered, timer = self._reserved_processes.pop(borrower)
            timer.cancel()
            self.release(offered)

    async def stop(self) -> None:
        """End all processes. One that is in use ends when it is released. Safe to repeat."""
        self._is_stopped = True
        self._waiters.clear()
        for borrower in [*self._reserved_processes]:
            self.cancel_wait(borrower)
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        while self._idle_processes:
            self._discard_process(self._idle_processes.pop()[0])
        deadline = boottime() + limits.STUCK_SECONDS
        while self._starting_count and boottime() < deadline:  # noqa: ASYNC110 - only while a process starts
            await asyncio.sleep(PIPE_POLL_SECONDS)

    def _discard_process(self, ended: FunctionProcess) -> None:
        ended.close()
        self._process_count -= 1

    def _end_idle_processes(self) -> None:
        self._idle_timer = None
        now = boottime()
        while (
            self._idle_processes
            and self._idle_processes[0][1] + limits.CALL_IDLE_SECONDS <= now + PIPE_POLL_SECONDS
        ):
            self._discard_process(self._idle_processes.pop(0)[0])
        if self._idle_processes:
            seconds = self._idle_processes[0][1] + limits.CALL_IDLE_SECONDS - now
            self._idle_timer = self._loop.call_later(seconds, self._end_idle_processes)

    def _start_process_if_needed(self) -> None:
        if (
            self._is_stopped
            or self._starting_count >= len(self._waiters)
            or self._process_count >= self._max_processes
        ):
            return
        self._process_count += 1
        self._starting_count += 1
        try:
            machine.current_machine.start_thread(self._start_process, "function process")
        except RuntimeError as error:
            self._loop.call_soon(
                self._on_process_start_finished,
                Unreachable(_PROCESS_NAME_IN_ERRORS, f"it could not be started: {error}"),
            )

    def _start_process(self) -> None:
        """Start a process and wait until it is ready. This runs on its own thread."""
        outcome: FunctionProcess | Error
        try:
            outcome = self._wait_until_process_ready(FunctionProcess(process.start(self._config)))
        except OSError as error:
            outcome = Unreachable(
                _PROCESS_NAME_IN_ERRORS, f"it could not be started: {describe_exception(error)}"
            )
        try:
            self._loop.call_soon_threadsafe(self._on_process_start_finished, outcome)
        except RuntimeError:  # the loop is closed
            if isinstance(outcome, FunctionProcess):
                outcome.close()

    def _wait_until_process_ready(self, new: FunctionProcess) -> FunctionProcess | Error:
        deadline = boottime() + limits.ACTOR_START_TIMEOUT_SECONDS

        def check() -> None:
            if self._is_stopped or boottime() > deadline:
                raise TimeoutError

        with contextlib.suppress(OSError, EOFError, ValueError, Error):
            new.message_channel.receive(check)
            return new
        reason = f"it ended with {describe_exit_status(new.close())} before it was ready"
        return Unreachable(
            _PROCESS_NAME_IN_ERRORS, reason, "See the primary's log in Ray for the process's output."
        )

    def _on_process_start_finished(self, outcome: FunctionProcess | Error) -> None:
        self._starting_count -= 1
        if isinstance(outcome, FunctionProcess):
            self.release(outcome)
            return
        self._process_count -= 1
        if not self._process_count:  # otherwise the waiting borrowers get one of the others
            waiting = self._waiters
            self._waiters = {}
            for borrower in waiting:
                borrower(outcome)
