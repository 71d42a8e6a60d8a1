"""The lease stays safe when processes have different `lease_seconds`."""

from __future__ import annotations

import pytest
from tests.scenarios.names import DATABASE, members_of

from raylite.actors.core.follower import FollowerLog, SendReply
from raylite.actors.core.log import StoredLog
from raylite.actors.core.log_index import LogIndex
from raylite.actors.core.primary import PrimaryStateMachine
from raylite.actors.core.progress import follower_peer_id
from raylite.actors.core.sending import SendAppend
from raylite.actors.core.takeover import LogChosenAtTakeover
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.replication import messages as m

MEMBERS = members_of("a,b,c")
START = empty_log_bookmark(DATABASE)


def follower(lease_seconds: float, *, promised: int = 0, started: float = 0.0) -> FollowerLog:
    held = StoredLog(LogIndex(START, MEMBERS))
    return FollowerLog(DATABASE, "i", held, promised=promised, started=started, lease_seconds=lease_seconds)


def heartbeat(number: int) -> m.AppendRequest:
    return m.AppendRequest(DATABASE, "i", number, 1, "old", START, [], START, START)


def promise_time(log: FollowerLog, now: float) -> float:
    """Ask for a promise as a new primary, and return when the follower gives it."""
    effects = log.receive(m.EpochPromiseRequest(DATABASE, "i", 1, 2, "new"), None, now)
    while not effects:
        now += 1 / 16
        effects = log.tick(now)
    assert isinstance(effects[-1], SendReply)
    assert isinstance(effects[-1].message, m.EpochPromiseReply)
    return now


@pytest.mark.parametrize("primary_seconds", [2.0, 30.0])
@pytest.mark.parametrize("follower_seconds", [0.5, 2.0, 30.0])
@pytest.mark.parametrize("restart_seconds", [None, 2.0, 30.0])
def test_primary_stops_reading_before_any_follower_promises(
    primary_seconds: float, follower_seconds: float, restart_seconds: float | None
) -> None:
    core = PrimaryStateMachine(DATABASE, "shop", MEMBERS, "old", jitter=0.0, lease_seconds=primary_seconds)
    core.become_leader(LogChosenAtTakeover(1, START, START, MEMBERS.current[0], MEMBERS, (), 0), 0.0)
    logs = {follower_peer_id(member): follower(follower_seconds) for member in MEMBERS.current}
    for peer, log in logs.items():
        (probe,) = core.on_follower_connected(peer, 0.0)
        assert isinstance(probe, SendAppend)
        reply = log.receive(heartbeat(probe.message_number), None, 0.0)[-1]
        assert isinstance(reply, SendReply)
        core.on_reply(peer, reply.message, 0.0)
    assert core.leader is not None
    assert core.leader.holds_lease(1.0)

    for log in logs.values():
        asked = log if restart_seconds is None else follower(restart_seconds, promised=log.promised_epoch)
        assert not core.leader.holds_lease(promise_time(asked, 0.0))


def test_follower_defers_takeover_for_the_configured_lease() -> None:
    log = follower(10.0)
    log.receive(heartbeat(1), None, 5.0)
    assert promise_time(log, 5.0) == 15.0


def test_long_lease_does_not_delay_a_restart() -> None:
    assert promise_time(follower(30.0, promised=1, started=5.0), 5.0) == 5.0 + m.MIN_LEASE_SECONDS


def test_takeover_asks_again_after_two_configured_leases() -> None:
    core = PrimaryStateMachine(DATABASE, "shop", MEMBERS, "new", jitter=0.0, lease_seconds=10.0)
    assert core.tick(0.0)
    assert not core.tick(19.9)
    assert core.tick(20.0)
