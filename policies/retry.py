"""What a client knows about the outcome of one write, across all attempts to send it."""

from __future__ import annotations

import enum
from typing import Final


class RetryEvent(enum.StrEnum):
    """Something that happens to one attempt."""

    SENT = enum.auto()
    """The attempt was handed to the transport."""
    REJECTED = enum.auto()
    """The attempt certainly did not run. This says nothing about earlier attempts."""
    LOST = enum.auto()
    """The attempt may have run, but its outcome was not reported."""
    ANSWERED = enum.auto()
    """The primary reported the outcome of the write itself: a result or an SQL error."""


class RetryState(enum.StrEnum):
    """The state of a write. A write has at most one attempt in flight."""

    NOT_APPLIED = enum.auto()
    """No attempt has run, and none is in flight."""
    IN_FLIGHT = enum.auto()
    """One attempt is in flight, and no earlier attempt has run."""
    IN_DOUBT = enum.auto()
    """An attempt may have run. Only the primary's answer for the same idempotency key ends this state."""
    DONE = enum.auto()
    """The outcome is known."""

    @property
    def is_uncertain(self) -> bool:
        """Whether a client that gives up in this state must report an unknown outcome."""
        return self in (RetryState.IN_FLIGHT, RetryState.IN_DOUBT)

    def after(self, event: RetryEvent) -> RetryState:
        """Return the next state.

        Raises:
            RuntimeError: The event cannot happen in this state.
        """
        state = RETRY_TRANSITIONS.get((self, event))
        if state is None:
            raise RuntimeError(f"a write in state {self.name} cannot have the event {event.name}")
        return state


RETRY_TRANSITIONS: Final = {
    (RetryState.NOT_APPLIED, RetryEvent.SENT): RetryState.IN_FLIGHT,
    (RetryState.IN_FLIGHT, RetryEvent.REJECTED): RetryState.NOT_APPLIED,
    (RetryState.IN_FLIGHT, RetryEvent.LOST): RetryState.IN_DOUBT,
    (RetryState.IN_FLIGHT, RetryEvent.ANSWERED): RetryState.DONE,
    (RetryState.IN_DOUBT, RetryEvent.SENT): RetryState.IN_DOUBT,
    (RetryState.IN_DOUBT, RetryEvent.REJECTED): RetryState.IN_DOUBT,
    (RetryState.IN_DOUBT, RetryEvent.LOST): RetryState.IN_DOUBT,
    (RetryState.IN_DOUBT, RetryEvent.ANSWERED): RetryState.DONE,
}
