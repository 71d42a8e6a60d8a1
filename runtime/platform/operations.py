"""The progress of this process's long operations, which threads report and an actor's status shows."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Final

_running: Final[dict[object, tuple[str, str]]] = {}


@contextmanager
def track(database_id: str, step: str, total: int, unit: str = "pages") -> Generator[Callable[[int], None]]:
    """List an operation during the block. Yield a function that takes the amount done since its last call."""
    key = object()
    done = 0

    def advance(amount: int) -> None:
        nonlocal done
        done += amount
        _running[key] = database_id, f"{step}: {done:,} of {total:,} {unit}"

    advance(0)
    try:
        yield advance
    finally:
        del _running[key]


def describe(database_id: str) -> tuple[str, ...]:
    """Return the progress of each operation that runs for a database."""
    return tuple(text for owner, text in _running.copy().values() if owner == database_id)
