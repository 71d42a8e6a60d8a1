"""Starts the child processes that run users' functions, behind an interface that the simulator can replace."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from typing import Final, Protocol

from raylite.protocol.config import Config
from raylite.protocol.features.calls import IS_USER_FUNCTION_PROCESS_ENV_VAR
from raylite.runtime.platform.child import ChildProcess, Pipe

_CHILD_PROCESS_MAIN_MODULE: Final = "raylite.client.function_process.child"


class ChildProcessHandle(Pipe, Protocol):
    """The primary's interface to a child process that runs users' functions, including the pipe to it."""

    def is_alive(self) -> bool:
        """Return whether the process is still running."""

    def resident_bytes(self) -> int:
        """Return the process's resident memory in bytes."""

    def kill(self) -> int | None:
        """End the process and the processes that it started. Return its `Popen.returncode`. Safe to repeat."""


def _start_process(config: Config) -> ChildProcessHandle:
    # NumPy would otherwise start a thread and reserve a buffer for each core.
    environment = {"OPENBLAS_NUM_THREADS": "1", **os.environ, IS_USER_FUNCTION_PROCESS_ENV_VAR: "1"}
    return ChildProcess(_CHILD_PROCESS_MAIN_MODULE, config, runs_user_code=True, environment=environment)


start: Callable[[Config], ChildProcessHandle] = _start_process
"""The function that starts a child process for users' functions, or raises `OSError`. The simulator replaces it."""


def describe_exit_status(status: int | None) -> str:
    """Return a description of a `Popen.returncode`, such as "exit status 3"."""
    if status is None or status >= 0:
        return "no exit status" if status is None else f"exit status {status}"
    return f"signal {-status} ({signal.strsignal(-status)})"
