"""A reign's own part: who is admitted, who answers, and which followers it needs."""

from __future__ import annotations

import msgspec
import pytest
from tests.scenarios.names import DATABASE, Entries, member_of, members_of

from raylite.actors.core.gate import ResponseAwaitingCommit
from raylite.actors.core.primary import PrimaryPhase, PrimaryStateMachine
from raylite.actors.core.progress import follower_peer_id
from raylite.actors.core.sending import SendAppend
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import BookmarkError, NotPrimary, Overloaded
from raylite.protocol.limits import LEASE_CLOCK_DRIFT_SECONDS, WAITING_QUERIES
from raylite.protocol.replication import messages as m

MEMBERS = members_of("a,b,c")
A, B, C = (follower_peer_id(member) for member in MEMBERS.all_members)


def reign(entries: Entries) -> PrimaryStateMachine:
    """A reign that is open, in epoch 1, with a and b."""
    start = entries.positions["0/0"]
    core = PrimaryStateMachine(DATABASE, "shop", MEMBERS, "directory", jitter=0.0)
    core.tick(0.0)
    for peer in (A, B):
        core.on_follower_connected(peer, 0.0)
        core.on_reply(peer, m.EpochPromiseReply(DATABASE, 0, 1, start, start, start, MEMBERS), 0.0)
    (first,) = entries.make(start, ["1/1"])
    core.replicate([first], 0.0)
    for number, peer in enumerate((A, B), 1):
        core.on_reply(peer, m.AppendReply(DATABASE, number, 1, first.position), 0.0)
    core.on_replay_finished()
    assert core.phase is PrimaryPhase.OPEN
    return core


def test_so_many_queries_run_or_wait_and_no_more_until_one_is_dismissed() -> None:
    core = reign(Entries())
    assert core.query_response_gate is not None
    for _ in range(2 * WAITING_QUERIES):
        core.query_response_gate.admit(None, 0.0)
    with pytest.raises(Overloaded):
        core.query_response_gate.admit(None, 0.0)
    core.query_response_gate.release_query_slot()
    core.query_response_gate.admit(None, 0.0)


def test_who_is_refused_takes_no_place() -> None:
    core = reign(Entries())
    core.stop()
    assert core.query_response_gate is not None
    for _ in range(2 * WAITING_QUERIES + 1):
        with pytest.raises(NotPrimary):
            core.query_response_gate.admit(None, 0.0)


def test_connections_are_needed_to_all_members_and_to_newcomers() -> None:
    core = PrimaryStateMachine(DATABASE, "shop", MEMBERS, "directory", jitter=0.0)
    assert core.followers_to_connect == MEMBERS.all_members
    core = reign(Entries())
    assert core.followers_to_connect == MEMBERS.all_members
    core.change_members(members_of("a,b,d").current, 0.0)
    assert core.followers_to_connect == (*MEMBERS.all_members, member_of("d"))


def test_a_newcomer_that_is_connected_from_an_earlier_membership_is_asked_at_once() -> None:
    core = reign(Entries())
    newcomer = follower_peer_id(member_of("d"))
    core.on_follower_connected(newcomer, 0.0)
    asked = core.change_members(members_of("a,b,d").current, 0.0)
    assert [effect.peer_id for effect in asked if isinstance(effect, SendAppend)] == [newcomer]
    core.on_peer_disconnected(newcomer)
    assert not any(
        isinstance(one, SendAppend) for one in core.change_members(members_of("a,b,d").current, 0.0)
    )


def test_what_is_committed_is_unknown_until_the_reign_has_a_log() -> None:
    core = PrimaryStateMachine(DATABASE, "shop", MEMBERS, "directory", jitter=0.0)
    core.on_peer_disconnected(A)
    assert core.commit_position is None
    assert core.query_response_gate is None
    assert core.on_fetch_reply(A, m.NoSuchLog(DATABASE, 0), [], 0.0) == []
    assert core.on_chunks_unavailable(A, 0, 0.0) == []
    assert core.change_members(MEMBERS.current, 0.0) == []
    entries = Entries()
    assert core.replicate(entries.make(entries.positions["0/0"], ["1/1"]), 0.0) == []
    core.on_replay_finished()
    assert core.phase is PrimaryPhase.TAKING_OVER
    entries = Entries()
    core = reign(entries)
    assert core.commit_position == entries.positions["1/1"]


def test_followers_that_are_connected_are_asked_as_the_reign_begins() -> None:
    start = Entries().positions["0/0"]
    core = PrimaryStateMachine(DATABASE, "shop", MEMBERS, "directory", jitter=0.0)
    core.tick(0.0)
    for peer in (A, B, C):
        core.on_follower_connected(peer, 0.0)
    core.on_peer_disconnected(B)
    promised = m.EpochPromiseReply(DATABASE, 0, 1, start, start, start, MEMBERS)
    assert core.on_reply(A, promised, 0.0) == []
    begun = core.on_reply(B, promised, 0.0)
    assert [effect.peer_id for effect in begun if isinstance(effect, SendAppend)] == [A, C]


def test_the_followers_that_agree_are_told() -> None:
    core = reign(Entries())
    assert core.leader is not None
    assert [member.follower for member in core.leader.followers_with_matching_log] == ["a", "b"]


def test_another_database_s_bookmark_is_refused_even_where_a_later_reign_is_possible() -> None:
    core = reign(Entries())
    assert core.query_response_gate is not None
    foreign = msgspec.structs.replace(empty_log_bookmark("another"), epoch=7, sequence=7)
    with pytest.raises(BookmarkError):
        core.query_response_gate.admit(foreign, 0.0)
    beyond_the_lease = m.MIN_LEASE_SECONDS - LEASE_CLOCK_DRIFT_SECONDS
    for number, peer in enumerate((A, B), 3):
        core.on_reply(
            peer, m.LogMismatch(DATABASE, number, 1, foreign, empty_log_bookmark(DATABASE)), beyond_the_lease
        )
    with pytest.raises(BookmarkError):
        core.query_response_gate.admit(foreign, beyond_the_lease)


def test_promises_of_others_than_the_members_count_for_nothing() -> None:
    start = Entries().positions["0/0"]
    core = PrimaryStateMachine(DATABASE, "shop", MEMBERS, "directory", jitter=0.0)
    core.tick(0.0)
    for peer in (A, "a/2", "x/x.1"):
        assert (
            core.on_reply(peer, m.EpochPromiseReply(DATABASE, 0, 1, start, start, start, MEMBERS), 0.0) == []
        )
        assert core.on_follower_connected("x/x.1", 0.0) == []
    assert core.phase is PrimaryPhase.TAKING_OVER


def test_gate_holds_every_admitted_query_including_transaction_steps() -> None:
    entries = Entries()
    core = reign(entries)
    assert core.query_response_gate is not None
    assert core.commit_position is not None
    (pending,) = entries.make(core.commit_position, ["1/2"])
    core.replicate([pending], 0.0)
    for number in range(3 * WAITING_QUERIES):
        core.query_response_gate.admit(None, 0.0, in_transaction=number >= 2 * WAITING_QUERIES)
        assert (
            core.query_response_gate.on_query_finished(
                ResponseAwaitingCommit(number, pending.position, True, 30.0), 0.0
            )
            == []
        )
    with pytest.raises(Overloaded):
        core.query_response_gate.admit(None, 0.0, in_transaction=True)
    assert len(core.query_response_gate.on_committed(pending.position, 0.0)) == 3 * WAITING_QUERIES
