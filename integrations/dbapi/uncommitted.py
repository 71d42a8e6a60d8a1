"""Warn when a connection ends with writes that were neither committed nor rolled back."""

from __future__ import annotations

import inspect
import os
import warnings
import weakref


class UncommittedWritesWarning(RuntimeWarning):
    """A connection was closed, garbage collected or left open at exit, and its uncommitted writes were discarded.

    This class does not inherit from `ResourceWarning`, because Python hides resource warnings by default.
    """


class UncommittedWriteTracker:
    """Tracks whether one connection has uncommitted writes. The connection's lock protects it."""

    def __init__(self) -> None:
        self._connected_from = _caller_location()
        self._finalizer: weakref.finalize[[str, int], UncommittedWriteTracker] | None = None

    def __bool__(self) -> bool:
        return self._finalizer is not None and self._finalizer.alive

    def record_write(self) -> None:
        """Record an uncommitted write, so that garbage collection or interpreter exit emits a warning until `clear`."""
        if not self:
            self._finalizer = weakref.finalize(
                self, _warn_discarded_writes, self._connected_from, os.getpid()
            )

    def clear(self) -> None:
        """Cancel the pending warning, because the transaction has ended."""
        if self._finalizer is not None:
            self._finalizer.detach()

    def warn_discarded_writes(self) -> None:
        """Emit an `UncommittedWritesWarning` now."""
        _warn_discarded_writes(self._connected_from, os.getpid())


def _caller_location() -> str:
    """Return the file and line of the nearest caller outside raylite."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith("raylite."):
        frame = frame.f_back
    return "an unknown location" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"


def _warn_discarded_writes(opened_at: str, pid: int) -> None:
    if pid != os.getpid():  # a forked child does not end its parent's transaction
        return
    message = (
        f"The raylite.dbapi connection opened at {opened_at} ended with uncommitted writes, which were discarded. "
        "Call commit() or rollback(), or connect with autocommit=True to commit each statement."
    )
    warnings.warn(message, UncommittedWritesWarning, stacklevel=1)
