"""Runs one command with a deadline, and ends every process that the command started.

`.ci/run` runs itself through this file before it has installed anything, so the file uses only the standard library.
"""

from __future__ import annotations

import ctypes
import math
import os
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

CLEANUP_SECONDS = 20
"""How long an interrupted suite may take to remove its mounts and network namespaces."""
_PR_SET_CHILD_SUBREAPER = 36


def run(command: Sequence[str], log: Path | None, seconds: float) -> int | None:
    """Return the command's exit status, or None if it missed the deadline. The caller has no other children."""
    # Ray's processes detach from their parents. A subreaper inherits them, and so can tell them from other programs.
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "cannot adopt the processes of a suite")
    redirections: list[tuple[int | str, ...]] = [(os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)]
    if log is not None:
        redirections += [
            (os.POSIX_SPAWN_OPEN, 1, str(log), os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ]
    pid = os.posix_spawnp(
        command[0],
        list(command),
        os.environ | {"PYTHONUNBUFFERED": "1"},
        file_actions=redirections,
        setpgroup=0,
        setsigdef=(signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGPIPE),  # ignored here
    )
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


def _children() -> list[int]:
    found = []
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):  # the process has ended
            if b"\nPPid:\t%d\n" % os.getpid() in Path("/proc", pid, "status").read_bytes():
                found.append(int(pid))
    return found


def _kill_descendants() -> None:
    """Kill one generation at a time. This process adopts the children of each process that it kills."""
    deadline = time.monotonic() + CLEANUP_SECONDS
    while (children := _children()) and time.monotonic() < deadline:
        for pid in children:
            os.kill(pid, signal.SIGKILL)
        time.sleep(0.05)
        _reap()


if __name__ == "__main__":
    # The calling shell sends SIGTERM when it ends. A second signal from the terminal would interrupt the clean-up.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(run(sys.argv[1:], None, math.inf))
    except KeyboardInterrupt:
        sys.exit("Interrupted.")
