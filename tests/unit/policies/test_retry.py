"""The states of a write across its attempts."""

from __future__ import annotations

import pytest

from raylite.policies.retry import WriteAttemptEvent, WriteAttemptState


def test_rejected_first_attempt_leaves_the_write_not_applied() -> None:
    in_flight = WriteAttemptState.NOT_APPLIED.next_state(WriteAttemptEvent.SENT)
    assert in_flight.is_outcome_unknown
    assert in_flight.next_state(WriteAttemptEvent.REJECTED) is WriteAttemptState.NOT_APPLIED


@pytest.mark.parametrize("event", WriteAttemptEvent)
def test_only_an_answer_ends_doubt(event: WriteAttemptEvent) -> None:
    in_doubt = WriteAttemptState.IN_FLIGHT.next_state(WriteAttemptEvent.LOST)
    assert in_doubt.next_state(event).is_outcome_unknown == (event is not WriteAttemptEvent.ANSWERED)


@pytest.mark.parametrize("state", [WriteAttemptState.IN_FLIGHT, WriteAttemptState.DONE])
def test_write_in_flight_or_done_cannot_be_sent(state: WriteAttemptState) -> None:
    with pytest.raises(RuntimeError, match="SENT"):
        state.next_state(WriteAttemptEvent.SENT)
