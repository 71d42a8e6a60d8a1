"""Shows output that is taller than the terminal in the user's pager."""

from __future__ import annotations

import io
import os
import shlex
import shutil
import subprocess
from collections.abc import Callable
from contextlib import suppress
from typing import IO, Final

from rich.cells import cell_len

_RESERVED_LINES: Final = 2
"""The lines below a result, for its row count and the next prompt."""


class PagerClosed(Exception):
    """The user quit the pager before the end of the output."""


def default_pager_command() -> str:
    """Return $PAGER, or else `less` if it is installed. "" means no pager."""
    return os.environ.get("PAGER", "less" if shutil.which("less") else "").strip()


class PagedOutput(io.TextIOBase):
    """The output of one command. It holds back one screen of text, and starts the pager if more follows.

    The pager reads a pipe, so the shell fetches further rows only as the user scrolls.
    """

    def __init__(self, terminal: IO[str], command: str, warn: Callable[[str], None]) -> None:
        self._terminal = terminal
        self._command = command
        self._warn = warn
        self._width, height = shutil.get_terminal_size()
        self._lines_left = height - _RESERVED_LINES
        self._held_text = ""
        self._destination: IO[str] | None = None
        self._process: subprocess.Popen[str] | None = None

    def isatty(self) -> bool:
        """Return True, because the text ends up in a terminal."""
        return True

    def write(self, text: str) -> int:
        """Write whole lines. Raise `PagerClosed` if the pager has exited."""
        self._held_text += text
        if self._destination is None:
            self._lines_left -= sum(max(1, -(-cell_len(one) // self._width)) for one in text.splitlines())
            if self._lines_left >= 0:
                return len(text)
            self._destination = self._start_pager()
        held = self._held_text
        self._held_text = ""
        try:
            self._destination.write(held)
        except BrokenPipeError:
            raise PagerClosed from None
        return len(text)

    def close(self) -> None:
        """Print output that fits the screen, or wait until the user quits the pager."""
        if self.closed:
            return
        super().close()
        if self._process is None:
            self._terminal.write(self._held_text)
            self._terminal.flush()
            return
        assert self._destination is not None, "it is the pager's input"
        # `less` survives Ctrl-C and keeps the terminal, so the prompt must not return before it exits.
        while self._process.returncode is None:
            with suppress(KeyboardInterrupt, BrokenPipeError):
                self._destination.close()
                self._process.wait()
        if self._process.returncode > 0:
            self._report_failure(f"exit status {self._process.returncode}")

    def _start_pager(self) -> IO[str]:
        """Return the pager's input, or the terminal if the pager cannot start."""
        try:
            self._process = subprocess.Popen(
                shlex.split(self._command),
                bufsize=1,
                stdin=subprocess.PIPE,
                stdout=self._terminal,
                env={"LESS": "FX", **os.environ},  # the text stays on the screen afterwards
                errors="backslashreplace",
            )
        except (OSError, ValueError) as error:
            self._report_failure(str(error))
            return self._terminal
        assert self._process.stdin is not None, "it is a pipe"
        return self._process.stdin

    def _report_failure(self, reason: str) -> None:
        self._warn(f"The pager `{self._command}` failed ({reason}). Set PAGER, or enter .pager off")
