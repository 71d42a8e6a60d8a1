"""Stops a statement that has run past its timeout, and detects one that cannot be stopped."""

from __future__ import annotations

from raylite.actors.sqlite.engine import Engine
from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded
from raylite.runtime.platform.machine import boottime


def interrupt_overdue_statement(engine: Engine) -> LimitExceeded | None:
    """Interrupt the engine's statement if it has run past its timeout.

    Return an error if it still runs `limits.STUCK_SECONDS` after its timeout, or else None. SQLite notices
    an interrupt only between steps, and one step can take hours. Only ending the process stops such a step.
    """
    late = boottime() - engine.query_times_out_at
    if late <= 0:
        return None
    engine.time_out_query()
    if late <= limits.STUCK_SECONDS:
        return None
    return LimitExceeded(
        "the time that a statement kept running after its timeout",
        round(late, 3),
        limits.STUCK_SECONDS,
        "seconds",
        "raylite restarts the actor that ran the statement. Simplify the statement before you run it again.",
    )
