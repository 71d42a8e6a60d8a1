"""The checker of tests/operations notices each kind of wrong outcome."""

import pytest
from tests.operations.history import Event, longest_pause, violations
from tests.operations.programs import DATABASES, REST_SECONDS

WRITE = Event("client", "shop", 0)


@pytest.mark.parametrize(
    ("event", "copies", "total", "expected"),
    [
        (WRITE, 1, 1, []),
        (WRITE._replace(error="unknown"), 0, 0, []),
        (WRITE._replace(error="unknown"), 1, 1, []),
        (WRITE, 0, 0, ["lost"]),
        (WRITE, 2, 2, ["applied 2 times"]),
        (WRITE, 1, 0, ["torn batch in shop"]),
        (WRITE._replace(error="refused", may_have_applied=False), 1, 1, ["applied despite its error"]),
        (WRITE._replace(step="read", error="old", is_stale=True), 1, 1, ["stale"]),
    ],
)
def test_violations(event, copies, total, expected):
    found = violations([event], {"shop": {"marks": [["client", 0]] * copies, "total": total}})
    assert [one.partition(":")[0] for one in found] == expected


def test_pause_counts_from_the_last_write_before_the_step():
    events = [WRITE._replace(database=name, time=time) for name in DATABASES for time in (0, 19, 26)]
    assert longest_pause(events, 20, 27) == 7 - REST_SECONDS
