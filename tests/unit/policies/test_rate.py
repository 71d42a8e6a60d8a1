"""How many requests a caller may make."""

from __future__ import annotations

from raylite.policies.rate import RateLimiter


def test_a_caller_may_make_a_second_of_requests_at_once_and_then_so_many_a_second() -> None:
    rates = RateLimiter(10.0, max_clients=100)
    allowed = [now for now in range(1000) if rates.try_acquire("a", 5.0 + now / 100) == 0.0]
    assert allowed[:10] == list(range(10))
    assert 10 + 90 <= len(allowed) <= 10 + 101
    assert rates.try_acquire("b", 5.0) == 0.0


def test_a_refused_caller_is_told_when_to_come_again() -> None:
    rates = RateLimiter(2.0, max_clients=100)
    assert [rates.try_acquire("a", 1.0), rates.try_acquire("a", 1.0)] == [0.0, 0.0]
    wait = rates.try_acquire("a", 1.0)
    assert 0 < wait <= 0.5
    assert rates.try_acquire("a", 1.0 + wait + 1e-6) == 0.0


def test_a_rate_below_one_a_second_lets_a_request_through() -> None:
    rates = RateLimiter(0.1, max_clients=100)
    assert rates.try_acquire("a", 0.0) == 0.0
    assert 9 < rates.try_acquire("a", 0.5) < 10
    assert rates.try_acquire("a", 10.2) == 0.0


def test_only_so_many_callers_are_remembered() -> None:
    rates = RateLimiter(1.0, max_clients=2)
    for caller in "abc":
        assert rates.try_acquire(caller, 0.0) == 0.0
    assert rates.try_acquire("c", 0.0) > 0
    assert rates.try_acquire("a", 0.0) == 0.0


def test_a_new_caller_never_waits_for_what_rounding_leaves() -> None:
    for rate in (0.3, 0.7, 1.0, 3.0):
        rates = RateLimiter(rate, 10_000)
        assert [rates.try_acquire(str(one), 1023.9 + one / 997) for one in range(300)] == [0.0] * 300
