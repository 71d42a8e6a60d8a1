"""Computes how long after a database opens its overdue periodic background work starts."""

from __future__ import annotations

from typing import Final

from raylite.runtime.platform import machine

_MAX_OVERDUE_WORK_JITTER_SECONDS: Final = 30.0
"""The range of the random delay before overdue background work, so that databases that open together spread it out."""
_MIN_OVERDUE_WORK_DELAY_SECONDS: Final = 0.25
"""The minimum delay before overdue background work, which lets the query that woke the database run first."""


def start_delay_for_overdue_work(overdue_seconds: float, period_seconds: float) -> float:
    """Return a random delay, in seconds, before a newly opened database starts its overdue periodic work.

    The delay shrinks as the work falls further behind, so that the work still runs in a database that wakes
    from hibernation only briefly.
    """
    slack = max(0.0, 1.0 - overdue_seconds / period_seconds)
    return min(
        _MIN_OVERDUE_WORK_DELAY_SECONDS
        + _MAX_OVERDUE_WORK_JITTER_SECONDS * slack * machine.current_machine.random(),
        0.1 * period_seconds,
    )
