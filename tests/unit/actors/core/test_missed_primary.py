"""When a follower misses a primary: only one that it heard itself, that released nothing, and for two leases."""

from __future__ import annotations

import pytest

from raylite.actors.core.follower import FollowerLog
from raylite.actors.core.log import StoredLog
from raylite.actors.core.log_index import LogIndex
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication import messages as m

PLACE = empty_log_bookmark("db")
MEMBERS = Members(tuple(Member(f"follower:{number}", "mine") for number in range(5)))


def follower(*, promised: int = 0) -> FollowerLog:
    """One that starts at time 0."""
    return FollowerLog("db", "mine", StoredLog(LogIndex(PLACE, MEMBERS)), promised=promised, started=0.0)


def hear(log: FollowerLog, epoch: int, now: float) -> None:
    beat = m.AppendRequest("db", "mine", 1, epoch, f"directory-{epoch}", PLACE, [], PLACE, PLACE)
    log.receive(beat, None, now)


def test_a_primary_is_missed_from_the_end_of_its_lease_on() -> None:
    log = follower()
    hear(log, 1, 10.0)
    assert log.seconds_since_lease_expired(10.0 + DEFAULT_CONFIG.lease_seconds) == 0
    assert log.seconds_since_lease_expired(10.0 + 2 * DEFAULT_CONFIG.lease_seconds) == pytest.approx(
        DEFAULT_CONFIG.lease_seconds
    )
    hear(log, 1, 20.0)
    assert log.seconds_since_lease_expired(20.0 + DEFAULT_CONFIG.lease_seconds) == 0


@pytest.mark.parametrize("promised", [0, 3])
def test_nobody_is_missed_who_was_not_heard_since_the_start(promised: int) -> None:
    assert follower(promised=promised).seconds_since_lease_expired(1000.0) == 0


def test_whoever_released_his_lease_is_not_missed() -> None:
    log = follower()
    hear(log, 1, 10.0)
    log.receive(m.ReleaseLeaseRequest("db", "mine", 1), None, 11.0)
    assert log.seconds_since_lease_expired(1000.0) == 0


def test_a_successor_that_never_came_is_missed_like_the_one_before() -> None:
    log = follower()
    hear(log, 1, 10.0)
    log.receive(
        m.EpochPromiseRequest("db", "mine", 1, 2, "another"), None, 10.0 + DEFAULT_CONFIG.lease_seconds
    )
    assert log.seconds_since_lease_expired(10.0 + 2 * DEFAULT_CONFIG.lease_seconds) > 0
    hear(log, 2, 20.0)
    assert log.seconds_since_lease_expired(20.0 + DEFAULT_CONFIG.lease_seconds) == 0
