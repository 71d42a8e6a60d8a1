"""Read this machine's process table."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import NamedTuple

import psutil


class ProcessInfo(NamedTuple):
    """The ids of a running process, its parent and its session."""

    pid: int
    parent_pid: int
    session_id: int


def all_pids() -> frozenset[int]:
    """Return the ids of all processes."""
    return frozenset(psutil.pids())


def find_process(pid: int) -> ProcessInfo | None:
    """Return the process with this id. Return None if it has exited, or if this user may not inspect it."""
    try:
        process = psutil.Process(pid)
        with process.oneshot():
            if process.status() == psutil.STATUS_ZOMBIE:
                return None
            return ProcessInfo(pid, process.ppid(), os.getsid(pid))
    except (psutil.Error, ProcessLookupError, PermissionError):
        return None


def running_processes() -> Iterator[ProcessInfo]:
    """Yield every running process."""
    # macOS lists its kernel as 0, which is its own parent and no id for `getsid`.
    for pid in sorted(all_pids() - {0}):
        if (process := find_process(pid)) is not None:
            yield process


def command_line_contains(pid: int, temp_dir: str) -> bool:
    """Return whether the command line of process `pid` contains `temp_dir`.

    This tells a process of raylite's Ray node from an unrelated process that has reused its id.
    """
    try:
        return bool(temp_dir) and temp_dir in " ".join(psutil.Process(pid).cmdline())
    except psutil.Error:
        return False
