"""The checker of tests/operations notices each kind of wrong outcome."""

import pytest
from tests.operations.history import Event, backup_violations, longest_pause, violations
from tests.operations.programs import DATABASES, REST_SECONDS
from tests.operations.soak.resources import growth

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


@pytest.mark.parametrize(
    ("step", "time", "copies", "expected"),
    [
        ("write", 5, 1, []),
        ("write", 5, 0, ["lost"]),
        ("write", 5, None, ["missing"]),
        ("write", 15, 0, []),
        ("write", 15, 1, []),
        ("write", 25, 1, ["applied despite its error"]),
        ("erase", 5, None, []),
        ("erase", 5, 0, ["back after its erasure"]),
        ("erase", 15, None, []),
        ("erase", 25, None, ["missing"]),
    ],
)
def test_backup_violations(step, time, copies, expected):
    events = [WRITE._replace(step="create"), WRITE._replace(step=step, began=time, time=time)]
    restored = {} if copies is None else {"shop": {"marks": [["client", 0]] * copies, "total": copies}}
    assert [one.partition(":")[0] for one in backup_violations(events, restored, 10, 20)] == expected


def test_growth_finds_a_leak_on_one_node_and_ignores_a_spike():
    def sample(descriptors):
        parts = {"w1 host": descriptors, "w2 host": 1000}
        return {"memory_mb": {"w1 host": 1}, "threads": {"w1 host": 1}, "descriptors": parts}

    level = [sample(100)] * 3
    assert not growth(level, [sample(100), sample(900), sample(100)], ["w1", "w2"])
    assert growth(level, [sample(120)] * 3, ["w1", "w2"]) == ["descriptors of w1 grew from 100 to 120"]
