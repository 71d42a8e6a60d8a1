"""Stop a query that has timed out, or was cancelled or interrupted."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from raylite.actors.sqlite.apsw_types import Connection
from raylite.protocol.errors import Cancelled, Error, LimitExceeded
from raylite.runtime.platform.cancellation import cancelled_query_numbers
from raylite.runtime.platform.machine import boottime

_QUERY_TIMEOUT_ADVICE: Final = (
    "Add an index, split the work or set a longer timeout. "
    "A statement can run until its query or transaction times out."
)
_IMPORT_TIMEOUT_ADVICE: Final = "Import the data as several smaller SQL files."


class QueryDeadline:
    """The deadline of the query on one connection. Any thread may call `interrupt` and `interrupt_with_timeout`.

    Attributes:
        ends_at: The `boottime` at which the query times out. Infinite between queries.
        interruption_error: Why the query was stopped, if it was.
        raise_if_import_aborted: Set during an import or table load. It is polled, and raises to abort that job.
        raise_if_cursor_closed: Set while a cursor is filled. It is polled, and raises once the cursor is closed.
        pause_under_memory_pressure: Set if several databases share the process. The progress handler calls it, and it
            blocks while the query is paused so that another query can use SQLite's heap.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._started_at = 0.0
        self._cancellation_id = 0
        self.ends_at = math.inf
        self.interruption_error: Error | None = None
        self.raise_if_import_aborted: Callable[[], None] | None = None
        self.raise_if_cursor_closed: Callable[[], None] | None = None
        self.pause_under_memory_pressure: Callable[[], None] | None = None

    @property
    def is_query_running(self) -> bool:
        return self.ends_at < math.inf

    def start(self, now: float, seconds: float, number: int) -> None:
        """Start timing a query. `number` identifies it for cancellation."""
        self.interruption_error = self.raise_if_import_aborted = None
        self._started_at = now
        self._cancellation_id = number
        self.ends_at = now + max(0.0, seconds)

    def clear(self) -> None:
        """Stop timing, because the query has ended."""
        self.ends_at = math.inf
        self.raise_if_import_aborted = None
        self.raise_if_cursor_closed = None

    def extend(self, seconds: float) -> None:
        """Let the query run until `seconds` after its start."""
        self.ends_at = max(self.ends_at, self._started_at + seconds)

    def raise_if_expired_or_interrupted(self, now: float) -> None:
        """Raise if the query has timed out, or was cancelled or interrupted. Called before each statement."""
        if self.interruption_error is not None:
            raise self.interruption_error
        if self._cancellation_id in cancelled_query_numbers:
            raise Cancelled("the query")
        if now > self.ends_at:
            raise self._build_timeout_error()

    def should_stop(self, now: float) -> bool:
        """Return whether the running statement must stop, and if so set `interruption_error`.

        SQLite's progress handler calls this.
        """
        if self.pause_under_memory_pressure is not None:
            self.pause_under_memory_pressure()
        if self._cancellation_id in cancelled_query_numbers:
            self.interruption_error = Cancelled("the query")
            return True
        if (check := self.raise_if_import_aborted or self.raise_if_cursor_closed) is not None:
            try:
                check()
            except Error as error:
                self.interruption_error = error
                return True
        if now <= self.ends_at:
            return False
        self.interruption_error = self._build_timeout_error()
        return True

    def interrupt(self, error: Error) -> None:
        """Make the running statement roll back at its next step, and the query fail with `error`."""
        self.interruption_error = error
        self._connection.interrupt()

    def interrupt_with_timeout(self) -> None:
        """Interrupt the running statement with a timeout error."""
        self.interrupt(self._build_timeout_error())

    def _build_timeout_error(self) -> Error:
        took = boottime() - self._started_at
        allowed = max(0.0, self.ends_at - self._started_at)
        advice = _QUERY_TIMEOUT_ADVICE if self.raise_if_import_aborted is None else _IMPORT_TIMEOUT_ADVICE
        return build_query_timeout_error(took, allowed, advice)


def build_query_timeout_error(
    took: float, allowed: float, advice: str = _QUERY_TIMEOUT_ADVICE
) -> LimitExceeded:
    """Return the error for a statement that ran for `took` seconds with a timeout of `allowed` seconds."""
    return LimitExceeded("the statement's run time", round(took, 3), round(allowed, 3), "seconds", advice)
