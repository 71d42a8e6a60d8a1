"""Asks the followers to compact the entries that cold storage holds, and repeats a request that a follower missed."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raylite.actors.core.primary import PrimaryStateMachine
from raylite.actors.core.progress import PeerProgress, PeerReplicationState
from raylite.actors.primary.follower_link import FollowerLink
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.quorum import Member
from raylite.protocol.replication import messages as m


class CompactionRequester:
    """Sends and retries a primary's requests that its followers compact their logs.

    A follower compacts only up to the commit index that it knows.
    """

    def __init__(self, core: PrimaryStateMachine, link: Callable[[Member], FollowerLink]) -> None:
        self._state_machine = core
        self._get_follower_link = link
        self._target: Bookmark | None = None
        self._acknowledged: set[str] = set()
        self._followers_to_retry: set[str] = set()

    def request_compaction(self, uploaded: Bookmark) -> None:
        """Ask all followers to compact their logs up to this committed entry."""
        self._target = uploaded
        self._acknowledged = set()
        self._followers_to_retry = set()
        for peer in self._non_conflicting_followers():
            self._send_request(peer, uploaded)

    def is_awaiting_ack_from(self, peer_id: str) -> bool:
        """Return whether this follower has not acknowledged the latest compaction request."""
        return self._target is not None and peer_id not in self._acknowledged

    def schedule_retry(self, peer_id: str) -> None:
        """Send an unacknowledged compaction request again once this follower has caught up."""
        if self.is_awaiting_ack_from(peer_id):
            self._followers_to_retry.add(peer_id)

    def send_due_retries(self) -> None:
        """Resend the compaction request to each follower that awaits a retry and has now caught up."""
        if self._followers_to_retry and self._target is not None:
            for peer in self._non_conflicting_followers():
                if peer.id in self._followers_to_retry and _was_follower_sent_commit(peer, self._target):
                    self._send_request(peer, self._target)

    def _non_conflicting_followers(self) -> list[PeerProgress]:
        leader = self._state_machine.leader
        return (
            [
                one
                for one in leader.peers.values()
                if one.follower_member and not one.conflicting_commit_position
            ]
            if leader
            else []
        )

    def _send_request(self, peer: PeerProgress, uploaded: Bookmark) -> None:
        assert peer.follower_member is not None, "only followers compact"
        assert self._state_machine.log_history is not None, "a leader has a history"
        is_complete = _was_follower_sent_commit(peer, uploaded)
        (self._followers_to_retry.discard if is_complete else self._followers_to_retry.add)(peer.id)
        request = m.CompactLogRequest(
            self._state_machine.database_id,
            peer.follower_member.incarnation,
            uploaded,
            self._state_machine.log_history.epoch_table,
        )
        self._get_follower_link(peer.follower_member).send_after_appends(
            request, partial(self._on_response, peer.id, uploaded if is_complete else None), may_wait=True
        )

    def _on_response(self, peer_id: str, uploaded: Bookmark | None, reply: object) -> None:
        if isinstance(reply, m.CompactLogReply) and uploaded == self._target:
            self._acknowledged.add(peer_id)


def _was_follower_sent_commit(peer: PeerProgress, uploaded: Bookmark) -> bool:
    """Return whether the follower was sent the log entry at `uploaded`, and was told that this entry is committed."""
    if peer.state is not PeerReplicationState.STREAMING or peer.sent_commit_position is None:
        return False
    return (
        min(peer.sent_commit_position.sequence, peer.position_before_next_chunk.sequence) >= uploaded.sequence
    )
