"""Asks the followers to compact the entries that cold storage holds, and repeats a request that a follower missed."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raylite.actors.core import messages as m
from raylite.actors.core.primary import PrimaryCore
from raylite.actors.core.progress import PeerProgress, PeerState
from raylite.actors.service.links import ActorLink
from raylite.policies.bookmark import Bookmark
from raylite.policies.quorum import Member


class CompactionRequester:
    """Sends and retries a primary's requests that its followers compact their logs.

    A follower compacts only up to the commit index that it knows.
    """

    def __init__(self, core: PrimaryCore, link: Callable[[Member], ActorLink]) -> None:
        self._core, self._link = core, link
        self._target_position: Bookmark | None = None
        self._acknowledged: set[str] = set()
        self._peers_to_retry: set[str] = set()

    def start(self, uploaded: Bookmark) -> None:
        """Ask all followers to compact their logs up to this committed entry."""
        self._target_position, self._acknowledged, self._peers_to_retry = uploaded, set(), set()
        for peer in self._eligible_followers():
            self._send(peer, uploaded)

    def is_unacknowledged(self, peer_id: str) -> bool:
        """Return whether this follower has not acknowledged the latest compaction request."""
        return self._target_position is not None and peer_id not in self._acknowledged

    def repeat(self, peer_id: str) -> None:
        """Send an unacknowledged compaction request again once this follower has caught up."""
        if self.is_unacknowledged(peer_id):
            self._peers_to_retry.add(peer_id)

    def tick(self) -> None:
        """Resend the compaction request to each follower that awaits a retry and has now caught up."""
        if self._peers_to_retry and self._target_position is not None:
            for peer in self._eligible_followers():
                if peer.id in self._peers_to_retry and _was_sent_commit(peer, self._target_position):
                    self._send(peer, self._target_position)

    def _eligible_followers(self) -> list[PeerProgress]:
        leader = self._core.leader
        return [one for one in leader.peers.values() if one.member and not one.conflict] if leader else []

    def _send(self, peer: PeerProgress, uploaded: Bookmark) -> None:
        assert peer.member is not None, "only followers compact"
        assert self._core.history is not None, "a leader has a history"
        is_complete = _was_sent_commit(peer, uploaded)
        (self._peers_to_retry.discard if is_complete else self._peers_to_retry.add)(peer.id)
        request = m.Compact(self._core.database, peer.member.incarnation, uploaded, self._core.history.epochs)
        self._link(peer.member).post(
            request, partial(self._on_response, peer.id, uploaded if is_complete else None)
        )

    def _on_response(self, peer_id: str, uploaded: Bookmark | None, reply: object) -> None:
        if isinstance(reply, m.Compacted) and uploaded == self._target_position:
            self._acknowledged.add(peer_id)


def _was_sent_commit(peer: PeerProgress, uploaded: Bookmark) -> bool:
    """Return whether the follower was sent both the entry `uploaded` and a commit index that covers it."""
    if peer.state is not PeerState.STREAMING or peer.sent_commit_position is None:
        return False
    return min(peer.sent_commit_position.sequence, peer.next_position.sequence) >= uploaded.sequence
