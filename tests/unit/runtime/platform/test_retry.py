import asyncio
from math import inf

import pytest

from raylite.policies.backoff import Backoff
from raylite.protocol import limits
from raylite.protocol.errors import Error, Unreachable
from raylite.runtime.platform import machine, retry


@pytest.fixture
def pauses(monkeypatch):
    """The pauses so far. They take no time, but advance the clock of `retry`."""

    async def sleep(seconds):
        found.append(seconds)

    found = []
    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(retry, "boottime", lambda: sum(found))
    monkeypatch.setattr(machine.current_machine, "random", lambda: 1.0)
    return found


def fail(times):
    errors = [Unreachable("the bucket", "it is down")] * times

    async def attempt():
        if errors:
            raise errors.pop()
        return "done"

    return attempt


@pytest.mark.parametrize(
    ("pause", "expected"),
    [((), [limits.RETRY_DELAY_SECONDS] * 4), ((2.0,), [2, 2, 2, 2]), ((Backoff(1.0, 5.0),), [1, 2, 4, 5])],
)
def test_pauses_are_fixed_or_follow_the_backoff(pauses, pause, expected):
    assert asyncio.run(retry.retry(fail(4), {Error: inf}, *pause)) == "done"
    assert pauses == expected


@pytest.mark.parametrize(
    ("patience", "expected"),
    [({Error: 2.5}, [1, 2]), ({Unreachable: 0.0, Error: inf}, []), ({OSError: inf}, [])],
)
def test_first_matching_class_decides_when_the_error_is_raised(pauses, patience, expected):
    with pytest.raises(Unreachable):
        asyncio.run(retry.retry(fail(4), patience, Backoff(1.0, 5.0)))
    assert pauses == expected
