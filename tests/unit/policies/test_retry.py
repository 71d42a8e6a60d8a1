"""The states of a write across its attempts."""

from __future__ import annotations

import pytest

from raylite.policies.retry import RetryEvent, RetryState


def test_rejected_first_attempt_leaves_the_write_not_applied() -> None:
    in_flight = RetryState.NOT_APPLIED.after(RetryEvent.SENT)
    assert in_flight.is_uncertain
    assert in_flight.after(RetryEvent.REJECTED) is RetryState.NOT_APPLIED


@pytest.mark.parametrize("event", RetryEvent)
def test_only_an_answer_ends_doubt(event: RetryEvent) -> None:
    in_doubt = RetryState.IN_FLIGHT.after(RetryEvent.LOST)
    assert in_doubt.after(event).is_uncertain == (event is not RetryEvent.ANSWERED)


@pytest.mark.parametrize("state", [RetryState.IN_FLIGHT, RetryState.DONE])
def test_write_in_flight_or_done_cannot_be_sent(state: RetryState) -> None:
    with pytest.raises(RuntimeError, match="SENT"):
        state.after(RetryEvent.SENT)
