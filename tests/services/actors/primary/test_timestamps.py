"""The times that a primary gives to its log entries."""

import time

import pytest

import raylite
from raylite.actors.core.leader import Leader
from raylite.runtime.platform.machine import boottime, wall_us


@pytest.mark.slow
@pytest.mark.parametrize("error_us", [-200_000, 200_000])
def test_delay_in_reading_the_followers_clocks_does_not_misdate_writes(monkeypatch, error_us):
    offset = property(lambda _: wall_us() - int(boottime() * 1e6) + error_us, lambda _, value: None)
    monkeypatch.setattr(Leader, "monotonic_to_unix_offset_us", offset, raising=False)
    with raylite.local():
        db = raylite.connect("shop", create=True)
        db.exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)")
        moment = time.time()
        db.execute("INSERT INTO t VALUES (2)")
        assert db.at(moment).prepare("SELECT n FROM t").raw() == [[1]]
