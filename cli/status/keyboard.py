"""Lets a live view wait for its next frame while it watches the keyboard for `q`."""

from __future__ import annotations

import os
import select
import termios
import time
import tty
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import IO


@contextmanager
def watch_quit_key(keyboard: IO[str] | None) -> Generator[Callable[[float], bool]]:
    """Yield a function that waits for some seconds, and returns True early if the user presses `q`.

    Without a terminal the function only sleeps, and leaves the input unread.
    """
    if keyboard is None or not keyboard.isatty():
        yield _sleep_ignoring_keyboard
        return
    descriptor = keyboard.fileno()

    def wait(seconds: float) -> bool:
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0 and select.select([descriptor], [], [], left)[0]:
            if os.read(descriptor, 1) in (b"q", b"Q", b""):  # b"" means that the terminal has closed
                return True
        return False

    mode = termios.tcgetattr(descriptor)
    try:
        tty.setcbreak(descriptor, termios.TCSANOW)
        yield wait
    finally:
        termios.tcsetattr(descriptor, termios.TCSANOW, mode)


def _sleep_ignoring_keyboard(seconds: float) -> bool:
    time.sleep(seconds)
    return False
