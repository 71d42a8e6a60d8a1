"""Batching and flow control for the appends that a leader sends from its window."""

from __future__ import annotations

import msgspec

from raylite.actors.core.progress import PeerProgress
from raylite.actors.core.quorum import CommitIndex
from raylite.actors.core.window import ChunkWindow
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark


class SendAppend(msgspec.Struct, frozen=True):
    """An effect: send a peer an `Append` with the leader's chunks that have the ordinals `first` to `end - 1`.

    An empty range makes it a heartbeat.
    """

    peer: str
    number: int
    previous: Bookmark
    first: int
    end: int
    position: Bookmark
    committed: Bookmark


class FlowLimits(msgspec.Struct, frozen=True):
    """A leader's limits on memory and flow control.

    Attributes:
        window_bytes: Size of the leader's in-memory window of recent chunks.
        append_bytes: Size of one append.
        inflight_bytes: Unacknowledged data per peer.
        ahead_chunks: If more chunks than this are uncommitted, replicas receive them before the commit.
    """

    window_bytes: int = limits.LOG_WINDOW_BYTES
    append_bytes: int = limits.APPEND_BYTES
    inflight_bytes: int = limits.PEER_INFLIGHT_BYTES
    ahead_chunks: int = limits.REPLICA_AHEAD_CHUNKS


DEFAULT_FLOW_LIMITS = FlowLimits()


class AppendSender:
    """Builds appends, heartbeats and probes. `number` is the latest message number, shared by all peers."""

    def __init__(self, window: ChunkWindow, commit_index: CommitIndex, bounds: FlowLimits) -> None:
        self._window, self._commit_index, self._flow_limits = window, commit_index, bounds
        self.number = 0

    def send_pending(self, peer: PeerProgress, now: float) -> list[SendAppend]:
        """Return appends with the chunks that the peer lacks, as many as flow control allows.

        Unless the backlog is large, a replica receives an entry only once it is committed. One message then carries
        both the entry and its commit.
        """
        appends: list[SendAppend] = []
        ahead = peer.member is not None or self._commit_index.uncommitted > self._flow_limits.ahead_chunks
        limit = self._window.end if ahead else self._commit_index.ordinal
        while peer.next < limit and peer.can_send(self._flow_limits.inflight_bytes):
            first, previous = peer.next, peer.next_position
            end, last = first + 1, self._window.chunk(first)
            size = last.size
            while (
                end < limit
                and size + (following := self._window.chunk(end)).size <= self._flow_limits.append_bytes
            ):
                end, size, last = end + 1, size + following.size, following
            self.number += 1
            peer.record_send(self.number, size, now)
            peer.next, peer.next_position = end, last.position
            commit_position = peer.sent_commit_position = self._commit_position_for(peer, end)
            appends.append(
                SendAppend(peer.id, self.number, previous, first, end, last.position, commit_position)
            )
        return appends

    def send_pending_or_heartbeat(self, peer: PeerProgress, now: float) -> list[SendAppend]:
        """Return the pending appends or else a heartbeat, so that the peer learns the commit position immediately."""
        return self.send_pending(peer, now) or [self.heartbeat(peer, now)]

    def heartbeat(self, peer: PeerProgress, now: float) -> SendAppend:
        """Return an append without chunks, which renews the lease and carries the commit position."""
        self.number += 1
        peer.record_send(self.number, 0, now)
        position = peer.next_position if peer.position is None else peer.position
        commit_position = peer.sent_commit_position = self._commit_position_for(peer, peer.next)
        return SendAppend(peer.id, self.number, position, peer.next, peer.next, position, commit_position)

    def send_probe(self, peer: PeerProgress, now: float) -> SendAppend:
        """Return an empty append whose reply shows whether the peer holds the leader's whole log."""
        end = self._window.end
        peer.start_probe(end, self._window.position(end), self.number + 1, now)
        return self.heartbeat(peer, now)

    def _commit_position_for(self, peer: PeerProgress, end: int) -> Bookmark:
        """Return the commit position to send in an append whose chunks end at ordinal `end`.

        For a replica, it is capped at the last complete entry up to `end`.
        """
        if peer.member is not None or end >= self._commit_index.ordinal:
            return self._commit_index.position
        return self._window.position(self._window.round_down_to_entry(end))
