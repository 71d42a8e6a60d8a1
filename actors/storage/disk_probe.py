"""Finds out whether a node's disk takes writes, for the time in which no follower there can tell."""

from __future__ import annotations

import asyncio
import math
import os
from pathlib import Path
from typing import Final

from raylite.runtime.platform import machine, threads
from raylite.runtime.platform.machine import boottime, describe_exception

_VALID_SECONDS: Final = 0.5
_WAIT_SECONDS: Final = 0.1
HANG_SECONDS: Final = 10.0
"""Time after which a disk that has not finished one small write counts as failed."""


class DiskProbe:
    """Writes and fsyncs one byte on request. It uses one thread at most, because a failing disk may never respond."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._write: asyncio.Task[None] | None = None
        self._began_at = -math.inf
        self._problem = ""

    async def problem(self) -> str:
        """Return why the disk cannot be written, or "". If the disk is slow, return the previous result."""
        if self._write is None or (self._write.done() and boottime() - self._began_at > _VALID_SECONDS):
            self._began_at = boottime()
            self._write = asyncio.create_task(threads.run_in_thread(self._write_one_byte))
        await asyncio.wait([self._write], timeout=_WAIT_SECONDS)
        if not self._write.done() and boottime() - self._began_at > HANG_SECONDS:
            return f"{self._directory}: a write has taken more than {HANG_SECONDS:g} s"
        return self._problem

    def _write_one_byte(self) -> None:
        path = self._directory / "probe"
        try:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                path.unlink(missing_ok=True)
                os.write(descriptor, b"\n")
                machine.current_machine.fsync_file_data(descriptor)
            finally:
                os.close(descriptor)
        except OSError as error:
            self._problem = f"{self._directory}: {describe_exception(error, str(path))}"
        else:
            self._problem = ""
