"""What a leader knows of a peer, step by step."""

from __future__ import annotations

import pytest

from raylite.actors.core.progress import PeerProgress, PeerReplicationState
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.limits import LEADER_HEARTBEAT_INTERVAL_SECONDS, RETRY_DELAY_SECONDS
from raylite.protocol.quorum import Member

START = empty_log_bookmark("db")
OVERDUE = 4 * RETRY_DELAY_SECONDS


def streaming(now: float = 0.0) -> PeerProgress:
    """A follower that agreed with everything below ordinal 3."""
    peer = PeerProgress("a/1", Member("a", "1"), START, now)
    peer.enter_probing_state(3, START, 1, now)
    peer.record_send(1, 0, now)
    peer.record_ack(1, now, lease_granted=True)
    peer.start_streaming_from(3, START)
    return peer


def busy(state: PeerReplicationState, now: float) -> PeerProgress:
    """A peer that was asked what it holds, or for which what it lacks is being read, since `now`."""
    peer = streaming()
    if state is PeerReplicationState.PROBING:
        peer.enter_probing_state(3, START, 9, now)
    else:
        peer.start_catch_up(START, now)
    return peer


def test_a_new_peer_is_away_and_is_sent_nothing() -> None:
    peer = PeerProgress("a/1", Member("a", "1"), START, 0.0)
    assert not peer.is_connected
    assert not peer.can_send_chunks(1 << 20)
    assert not peer.was_message_sent_since_probe(5)
    assert not peer.is_heartbeat_due(100.0)
    assert not peer.should_retry_catch_up_fetch()
    assert not peer.is_reply_overdue(100.0)


def test_the_lease_counts_from_when_the_answered_message_was_sent() -> None:
    peer = streaming(now=1.0)
    assert peer.lease_started_at == 1.0
    peer.record_send(2, 10, 2.0)
    peer.record_send(3, 10, 3.0)
    peer.record_ack(3, 9.0, lease_granted=True)
    assert peer.lease_started_at == 3.0
    assert peer.last_reply_at == 9.0


def test_an_answer_that_renewed_no_lease_or_comes_twice_moves_no_lease() -> None:
    peer = streaming()
    peer.record_send(2, 10, 2.0)
    peer.record_ack(2, 2.5, lease_granted=False)
    peer.record_ack(2, 2.6, lease_granted=True)
    peer.record_ack(7, 2.7, lease_granted=True)
    assert peer.lease_started_at == 0.0


def test_what_was_on_its_way_over_a_lost_connection_is_never_answered() -> None:
    peer = streaming()
    peer.record_send(2, 10, 5.0)
    peer.disconnect()
    peer.enter_probing_state(3, START, 3, 6.0)
    peer.record_ack(2, 6.0, lease_granted=True)
    assert peer.lease_started_at == 0.0


def test_an_answer_to_one_message_says_nothing_of_when_earlier_ones_renewed() -> None:
    peer = streaming()
    peer.record_send(2, 10, 2.0)
    peer.record_send(3, 10, 3.0)
    peer.record_ack(3, 4.0, lease_granted=False)
    assert peer.lease_started_at == 0.0


def test_only_so_many_bytes_are_on_their_way() -> None:
    peer = streaming()
    assert peer.can_send_chunks(100)
    peer.record_send(2, 60, 0.0)
    assert peer.can_send_chunks(100)
    peer.record_send(3, 60, 0.0)
    assert not peer.can_send_chunks(100)
    peer.record_ack(2, 0.1, lease_granted=True)
    assert peer.can_send_chunks(100)
    peer.disconnect()
    assert not peer.can_send_chunks(100)


@pytest.mark.parametrize("state", [PeerReplicationState.PROBING, PeerReplicationState.CATCHING_UP])
def test_nothing_is_streamed_to_a_peer_of_which_it_is_not_known_what_it_holds(
    state: PeerReplicationState,
) -> None:
    peer = busy(state, 0.0)
    assert peer.state is state
    assert not peer.can_send_chunks(1 << 20)
    assert not peer.is_heartbeat_due(10.0)


def test_answers_to_what_was_sent_before_a_probe_are_not_expected() -> None:
    peer = streaming()
    peer.record_send(2, 10, 0.0)
    peer.enter_probing_state(3, START, 3, 0.0)
    assert not peer.was_message_sent_since_probe(2)
    assert peer.was_message_sent_since_probe(3)
    peer.disconnect()
    assert not peer.was_message_sent_since_probe(3)


def test_what_was_read_for_a_peer_is_what_its_next_answer_should_be_to() -> None:
    peer = streaming()
    peer.start_catch_up(START, 1.0)
    peer.record_catch_up_chunks_sent(5, START, 1.0)
    assert (peer.catch_up_fetch_start_position, peer.last_catch_up_position_sent) == (START, START)
    assert not peer.was_message_sent_since_probe(4)
    assert peer.was_message_sent_since_probe(5)
    peer.start_streaming_from(4, START)
    assert (
        peer.catch_up_fetch_start_position,
        peer.last_catch_up_position_sent,
        peer.next_chunk_ordinal,
    ) == (None, None, 4)


def test_a_peer_is_stuck_when_the_oldest_message_has_no_answer_and_nothing_else_was_heard() -> None:
    peer = streaming()
    assert not peer.is_reply_overdue(100.0)
    peer.record_send(2, 10, 1.0)
    peer.record_send(3, 10, 2.0)
    assert not peer.is_reply_overdue(0.99 + OVERDUE)
    assert peer.is_reply_overdue(1.01 + OVERDUE)
    peer.record_reply(2.0)
    assert not peer.is_reply_overdue(1.99 + OVERDUE)
    peer.record_ack(2, 2.0, lease_granted=True)
    peer.record_ack(3, 2.0, lease_granted=True)
    assert not peer.is_reply_overdue(100.0)


@pytest.mark.parametrize("state", [PeerReplicationState.PROBING, PeerReplicationState.CATCHING_UP])
def test_a_question_or_a_read_that_is_not_answered_is_stuck_too(state: PeerReplicationState) -> None:
    peer = busy(state, 5.0)
    assert not peer.is_reply_overdue(4.99 + OVERDUE)
    assert peer.is_reply_overdue(5.01 + OVERDUE)


def test_a_heartbeat_is_due_when_nothing_was_sent_for_a_while() -> None:
    peer = streaming()
    peer.record_send(2, 10, 1.0)
    assert not peer.is_heartbeat_due(0.99 + LEADER_HEARTBEAT_INTERVAL_SECONDS)
    assert peer.is_heartbeat_due(1.01 + LEADER_HEARTBEAT_INTERVAL_SECONDS)


def test_a_read_that_came_to_nothing_is_tried_again_unless_the_disk_is_full() -> None:
    peer = streaming()
    peer.start_catch_up(START, 0.0)
    assert not peer.should_retry_catch_up_fetch()
    peer.record_failed_catch_up_fetch()
    assert peer.should_retry_catch_up_fetch()
    peer.record_disk_full(0.0)
    assert not peer.should_retry_catch_up_fetch()
    assert peer.is_heartbeat_due(1.0)
    peer.record_ack(9, 1.0, lease_granted=True, has_space=True)
    assert peer.should_retry_catch_up_fetch()


def test_a_full_peer_gets_nothing_until_it_says_that_there_is_room() -> None:
    peer = streaming()
    peer.record_disk_full(1.0)
    assert (peer.has_low_disk_space, peer.is_disk_full, peer.last_reply_at) == (True, True, 1.0)
    assert not peer.can_send_chunks(100)
    peer.record_ack(2, 2.0, lease_granted=True, has_space=False)
    assert (peer.has_low_disk_space, peer.is_disk_full) == (True, True)
    peer.record_ack(3, 3.0, lease_granted=True, has_space=True)
    assert (peer.has_low_disk_space, peer.is_disk_full) == (False, False)
    assert peer.can_send_chunks(100)


def test_a_peer_with_little_room_is_still_sent_what_there_is() -> None:
    peer = streaming()
    peer.record_ack(2, 2.0, lease_granted=True, has_space=False)
    assert (peer.has_low_disk_space, peer.is_disk_full) == (True, False)
    assert peer.can_send_chunks(100)


def test_who_answers_anything_does_not_refuse_any_more() -> None:
    peer = streaming()
    peer.has_no_log = True
    peer.record_reply(1.0)
    assert not peer.has_no_log
