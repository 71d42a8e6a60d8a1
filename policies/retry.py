"""What a client knows about the outcome of one write, across all attempts to send it."""

from __future__ import annotations

import enum
from typing import Final


class RetryEvent(enum.StrEnum):
    """An event in one of a client's attempts to send a write to the primary."""

    SENT = enum.auto()
    """The client has handed an attempt of the write to the transport."""
    REJECTED = enum.auto()
    """This attempt of the write certainly did not run. This says nothing about earlier attempts."""
    LOST = enum.auto()
    """This attempt of the write may have run, but the client got no response with its result."""
    ANSWERED = enum.auto()
    """The primary reported the outcome of the write itself: a result or an SQL error."""


class RetryState(enum.StrEnum):
    """What a client knows about whether its write was applied. A write has at most one attempt in flight."""

    NOT_APPLIED = enum.auto()
    """No attempt of the write has run, and no attempt is in flight."""
    IN_FLIGHT = enum.auto()
    """One attempt of the write is in flight, and no earlier attempt has run."""
    IN_DOUBT = enum.auto()
    """The write may have been applied. Only the primary's response for the same idempotency key ends this state."""
    DONE = enum.auto()
    """The client has received the write's result or SQL error."""

    @property
    def is_uncertain(self) -> bool:
        """Whether the write may or may not have been applied, which a client that gives up now must report."""
        return self in (RetryState.IN_FLIGHT, RetryState.IN_DOUBT)

    def after(self, event: RetryEvent) -> RetryState:
        """Return the state of the write after this event.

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
