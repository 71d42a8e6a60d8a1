"""Replaces the content of the primary's database with another SQLite file, for a time-travel restore."""

from __future__ import annotations

import threading
from pathlib import Path

from raylite.actors.features.files.load import opened
from raylite.actors.writer.file import PrimaryFile, Ran
from raylite.actors.writer.jobs import FileJob
from raylite.policies import limits
from raylite.policies.errors import (
    Error,
    Interrupted,
)


class Replacement(FileJob):
    """Makes a database what the whole file at `path` holds. undo: afterwards, text of the entry before it.

    The file may be removed from here on, while this waits for its turn.
    """

    def __init__(self, path: Path, bookmark: str) -> None:
        """Raises `Unreachable` if the file has gone already."""
        self._source = opened(path)
        super().__init__(limits.TRANSFER_SECONDS, bookmark)
        self._in_use = threading.Lock()  # never waited for
        self._is_closed = False
        self.undo = ""

    def close(self) -> None:
        """Close the file. If a stopping primary has left `run` behind, `run` closes the file when it ends."""
        self._is_closed = True
        if self._in_use.acquire(blocking=False):
            self._source.close()

    def run(self, file: PrimaryFile, seconds: float, refusal: Error | None) -> Ran:
        """The work; raises the refusal, if there is one, or what `Engine.replace` raises. Nothing is changed then."""
        if refusal is not None:
            raise refusal.with_traceback(None)
        if not self._in_use.acquire(blocking=False):
            raise Interrupted("the restore")
        try:
            before, ran = file.replace(self._source)
        finally:
            self._in_use.release()
            if self._is_closed:
                self.close()
        self.undo = str(before)
        return ran
