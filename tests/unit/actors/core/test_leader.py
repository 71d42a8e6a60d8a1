"""What a leader holds to whoever drives it."""

from __future__ import annotations

from tests.scenarios.names import DATABASE, Entries, members_of

from raylite.actors.core.catch_up import FetchChunksFromFollower
from raylite.actors.core.leader import Leader, ProposeMembers
from raylite.actors.core.progress import follower_peer_id
from raylite.actors.core.takeover import LogChosenAtTakeover
from raylite.protocol.replication import messages as m

MEMBERS = members_of("a")
A = follower_peer_id(MEMBERS.current[0])


def test_members_change_only_once_an_entry_of_the_own_epoch_is_committed() -> None:
    entries = Entries()
    start, following = entries.positions["0/0"], members_of("a,b").current
    leader = Leader(DATABASE, LogChosenAtTakeover(1, start, start, MEMBERS.current[0], MEMBERS, (), 0), 0.0)
    leader.on_follower_connected(A, 0.0)
    leader.on_reply(A, m.AppendReply(DATABASE, 1, 1, start), 0.0)
    assert leader.change_members(following, 0.0) == []
    (first,) = entries.make(start, ["1/1"])
    leader.propose([first], 0.0)
    assert leader.change_members(following, 0.0) == []
    assert list(leader.peers) == [A]
    leader.on_reply(A, m.AppendReply(DATABASE, 2, 1, first.position), 0.0)
    assert leader.change_members(following, 0.0) == []
    b = follower_peer_id(following[1])
    leader.on_follower_connected(b, 0.0)
    assert ProposeMembers(members_of("a|a,b")) in leader.on_reply(
        b, m.AppendReply(DATABASE, 3, 1, first.position), 0.0
    )


def test_once_fenced_a_leader_hears_nothing_and_may_answer_nothing() -> None:
    entries = Entries()
    start = entries.positions["0/0"]
    leader = Leader(DATABASE, LogChosenAtTakeover(1, start, start, MEMBERS.current[0], MEMBERS, (), 0), 0.0)
    leader.on_follower_connected(A, 0.0)
    leader.on_reply(A, m.AppendReply(DATABASE, 1, 1, start), 0.0)
    (first,) = entries.make(start, ["1/1"])
    leader.propose([first], 0.0)
    assert leader.holds_lease(0.0)
    leader.on_reply(A, m.StaleEpoch(DATABASE, 2, 2), 0.0)
    assert not leader.holds_lease(0.0)
    assert leader.on_reply(A, m.AppendReply(DATABASE, 2, 1, first.position), 0.0) == []
    assert leader.commit_position == start


def test_a_follower_on_a_slow_connection_goes_on_within_a_large_entry() -> None:
    """It was sent the same first part again and again, for each came later than one waits."""
    entries, members = Entries(), members_of("a,b")
    start = entries.positions["0/0"]
    half, *_, tail = entries.make(start, ["1/1*3"])
    a, b = (follower_peer_id(one) for one in members.current)
    leader = Leader(
        DATABASE, LogChosenAtTakeover(2, tail.position, start, members.current[0], members, (), 0), 0.0
    )
    leader.on_follower_connected(a, 0.0)
    leader.on_reply(a, m.AppendReply(DATABASE, 1, 2, tail.position), 0.0)
    leader.on_follower_connected(b, 0.0)

    def mismatch() -> object:
        (fetch,) = leader.on_reply(b, m.LogMismatch(DATABASE, 9, 2, start, start), 0.0)
        assert isinstance(fetch, FetchChunksFromFollower)
        return fetch.after_position

    assert mismatch() == start
    leader.on_reply(b, m.AppendReply(DATABASE, 1, 2, half.position), 0.0)
    assert mismatch() == half.position
    assert mismatch() == start, "if it does not hold that after all"
    leader.on_reply(b, m.AppendReply(DATABASE, 1, 2, half.position), 0.0)
    leader.on_peer_disconnected(b)
    leader.on_follower_connected(b, 0.0)
    assert mismatch() == start, "it may have started anew"
