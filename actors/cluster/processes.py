"""Read this machine's process table."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple


class ProcessInfo(NamedTuple):
    """The ids of a running process, its parent and its session."""

    pid: int
    parent: int
    session: int


def find(pid: int) -> ProcessInfo | None:
    """Return the process with this id, or None if it has exited."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return None
    return None if fields[0] == b"Z" else ProcessInfo(pid, int(fields[1]), int(fields[3]))


def running() -> Iterator[ProcessInfo]:
    """Yield every running process."""
    for folder in Path("/proc").iterdir():
        if folder.name.isdecimal() and (process := find(int(folder.name))) is not None:
            yield process


def uses(pid: int, temp_dir: str) -> bool:
    """Return whether a process names this directory on its command line. A reused process id does not."""
    try:
        return bool(temp_dir) and temp_dir.encode() in Path(f"/proc/{pid}/cmdline").read_bytes()
    except (FileNotFoundError, ProcessLookupError):
        return False
