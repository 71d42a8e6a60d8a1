"""A wait that ended without its condition would let other tests pass without checking anything."""

import pytest
from tests.support.virtual_loop import now, run
from tests.support.waiting import until, wait_until


def test_blocking_wait_returns_the_first_true_result():
    results = iter([None, 0, "found"])
    assert wait_until(lambda: next(results)) == "found"


def test_blocking_wait_fails_at_its_deadline():
    with pytest.raises(AssertionError, match="waiting for a reply"):
        wait_until(lambda: False, 0.01, what="a reply")


def test_blocking_wait_ignores_only_the_given_errors():
    divisors = iter([0, 1, 0])
    assert wait_until(lambda: 2 / next(divisors), ignoring=[ZeroDivisionError]) == 2
    with pytest.raises(ZeroDivisionError):
        wait_until(lambda: 2 / next(divisors), ignoring=[OSError])


@pytest.mark.parametrize("is_async", [False, True])
def test_async_wait_ends_at_its_condition_or_its_deadline(is_async):
    async def case():
        due = now() + 5

        async def is_due():
            return now() >= due

        condition = is_due if is_async else lambda: now() >= due
        with pytest.raises(TimeoutError):
            await until(condition, 4)
        assert await until(condition, 2) is True

    run(case())
