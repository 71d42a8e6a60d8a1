"""What a client knows about the outcome of one write, across all attempts to send it."""

from __future__ import annotations

import enum
from typing import Final


class WriteAttemptEvent(enum.StrEnum):
    """An event in one of a client's attempts to send a write to the primary."""

    SENT = enum.auto()
    """The client has handed an attempt of the write to the transport."""
    REJECTED = enum.auto()
    """This attempt of the write certainly did not run. This says nothing about earlier attempts."""
    LOST = enum.auto()
    """This attempt of the write may have run, but the client got no response with its result."""
    ANSWERED = enum.auto()
    """The primary reported the outcome of the write itself: a result or an SQL error."""


class WriteAttemptState(enum.StrEnum):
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
    def is_outcome_unknown(self) -> bool:
        """Whether the write may or may not have been applied, which a client that gives up now must report."""
        return self in (WriteAttemptState.IN_FLIGHT, WriteAttemptState.IN_DOUBT)

    def next_state(self, event: WriteAttemptEvent) -> WriteAttemptState:
        """Return the state of the write after this event.

        Raises:
            RuntimeError: The event cannot happen in this state.
        """
        state = WRITE_ATTEMPT_STATE_TRANSITIONS.get((self, event))
        if state is None:
            raise RuntimeError(f"a write in state {self.name} cannot have the event {event.name}")
        return state


WRITE_ATTEMPT_STATE_TRANSITIONS: Final = {
    (WriteAttemptState.NOT_APPLIED, WriteAttemptEvent.SENT): WriteAttemptState.IN_FLIGHT,
    (WriteAttemptState.IN_FLIGHT, WriteAttemptEvent.REJECTED): WriteAttemptState.NOT_APPLIED,
    (WriteAttemptState.IN_FLIGHT, WriteAttemptEvent.LOST): WriteAttemptState.IN_DOUBT,
    (WriteAttemptState.IN_FLIGHT, WriteAttemptEvent.ANSWERED): WriteAttemptState.DONE,
    (WriteAttemptState.IN_DOUBT, WriteAttemptEvent.SENT): WriteAttemptState.IN_DOUBT,
    (WriteAttemptState.IN_DOUBT, WriteAttemptEvent.REJECTED): WriteAttemptState.IN_DOUBT,
    (WriteAttemptState.IN_DOUBT, WriteAttemptEvent.LOST): WriteAttemptState.IN_DOUBT,
    (WriteAttemptState.IN_DOUBT, WriteAttemptEvent.ANSWERED): WriteAttemptState.DONE,
}
