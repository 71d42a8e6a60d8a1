"""Runs one command with a deadline, and ends every process that the command started."""

from __future__ import annotations

import ctypes
import os
import signal
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil

CLEANUP_SECONDS = 20
"""How long an interrupted suite may take to remove its mounts and network namespaces."""
_PR_SET_CHILD_SUBREAPER = 36


def run(command: Sequence[str], log: Path, seconds: float) -> int | None:
    """Return the command's exit status, or None if it missed the deadline. The caller has no other children."""
    # Ray's processes detach from their parents. A subreaper inherits them, and so can tell them from other programs.
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "cannot adopt the processes of a suite")
    redirections = [
        (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
        (os.POSIX_SPAWN_OPEN, 1, str(log), os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644),
        (os.POSIX_SPAWN_DUP2, 1, 2),
    ]
    environment = os.environ | {"PYTHONUNBUFFERED": "1"}
    pid = os.posix_spawnp(command[0], list(command), environment, file_actions=redirections, setpgroup=0)
    status = None
    try:
        status = _wait(pid, seconds)
        return status
    finally:
        try:
            if status is None:
                with suppress(ProcessLookupError):
                    os.killpg(pid, signal.SIGINT)
                    _wait(pid, CLEANUP_SECONDS)
        finally:
            _kill_descendants()


def _wait(pid: int, seconds: float) -> int | None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if (status := _reap().get(pid)) is not None:
            return status
        time.sleep(0.05)
    return None


def _reap() -> dict[int, int]:
    """Return the exit statuses of the children that have ended. To a test, an unreaped process seems to be alive."""
    statuses = {}
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            statuses[ended[0]] = os.waitstatus_to_exitcode(ended[1])
    return statuses


def _kill_descendants() -> None:
    deadline = time.monotonic() + CLEANUP_SECONDS
    while (descendants := psutil.Process().children(recursive=True)) and time.monotonic() < deadline:
        for process in descendants:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        time.sleep(0.05)
        _reap()
