"""What a gateway says of changes whose answer it does not get."""

from __future__ import annotations

import pytest

from raylite.gateway.http.envelope import OUTCOME_UNKNOWN_HTTP_STATUS, error_response
from raylite.protocol.errors import DatabaseExists, OutcomeUnknown, Unreachable
from raylite.runtime.ports.rpc import outcome_unknown_if_unreachable


def test_a_change_without_an_answer_is_none_that_clients_repeat() -> None:
    with (
        pytest.raises(
            OutcomeUnknown, match=r"shop: raylite could not confirm .* \(registry: no answer"
        ) as unknown,
        outcome_unknown_if_unreachable("shop"),
    ):
        raise Unreachable("registry", "no answer within 10 s")
    assert error_response(unknown.value).status_code == OUTCOME_UNKNOWN_HTTP_STATUS


def test_what_the_registry_refuses_stays_what_it_is() -> None:
    with pytest.raises(DatabaseExists), outcome_unknown_if_unreachable("shop"):
        raise DatabaseExists("shop")
