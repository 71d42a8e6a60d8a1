"""Batching and flow control for the appends that a leader sends from its in-memory window of log chunks."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from raylite.actors.core.progress import PeerProgress
from raylite.actors.core.quorum import CommitIndex
from raylite.actors.core.window import RecentLogChunkWindow
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark


class SendAppend(msgspec.Struct, frozen=True):
    """An effect: send a follower or replica an `AppendRequest` with a range of the leader's log chunks.

    The range is `first_chunk_ordinal` to `end_chunk_ordinal - 1`. An empty range makes it a heartbeat.
    """

    peer_id: str
    message_number: int
    previous_position: Bookmark
    first_chunk_ordinal: int
    end_chunk_ordinal: int
    end_position: Bookmark
    commit_position: Bookmark


class ReplicationFlowLimits(msgspec.Struct, frozen=True):
    """A leader's limits on memory and flow control.

    Attributes:
        chunk_window_bytes: Size of the leader's in-memory window of recent chunks.
        max_append_bytes: Size of one append.
        max_inflight_bytes: Unacknowledged data per peer.
        max_chunks_withheld_from_replicas: If more chunks than this are uncommitted, replicas receive them before the
            commit.
        follower_batch_bytes: The most data that is collected for the followers beyond the quorum. With 0, every
            follower gets each entry at once.
    """

    chunk_window_bytes: int = limits.IN_MEMORY_LOG_BYTES
    max_append_bytes: int = limits.MAX_APPEND_MESSAGE_BYTES
    max_inflight_bytes: int = limits.MAX_INFLIGHT_BYTES_PER_PEER
    max_chunks_withheld_from_replicas: int = limits.MAX_CHUNKS_WITHHELD_FROM_REPLICAS
    follower_batch_bytes: int = 0


DEFAULT_FLOW_LIMITS = ReplicationFlowLimits()


class AppendSender:
    """Builds the appends, heartbeats and log probes that a leader sends to its followers and replicas.

    Attributes:
        last_message_number: The latest message number, shared by all peers.
        batched_followers: The followers that get no chunks until `end_batch`, because the others form a quorum.
        deferred_chunk_count: How many of the newest chunks wait to share an append with later ones.
    """

    def __init__(
        self, window: RecentLogChunkWindow, commit_index: CommitIndex, bounds: ReplicationFlowLimits
    ) -> None:
        self._window = window
        self._commit_index = commit_index
        self._flow_limits = bounds
        self.last_message_number = self.deferred_chunk_count = 0
        self.batched_followers: list[PeerProgress] = []
        self._batch_full_at_bytes = 0

    def start_batch(self, peers: Iterable[PeerProgress]) -> None:
        """Start to collect chunks for the followers that the latest commit did not need, unless a batch is open."""
        batch_bytes = self._flow_limits.follower_batch_bytes
        if batch_bytes and not self.batched_followers:
            self._batch_full_at_bytes = self._window.total_added_bytes + batch_bytes
            end = self._window.end_chunk_ordinal - self.deferred_chunk_count
            self.batched_followers = [
                peer
                for peer in peers
                if peer.follower_member is not None
                and peer.acked_chunk_ordinal < self._commit_index.committed_chunk_ordinal
                and peer.next_chunk_ordinal == end  # a backlog must not wait
            ]

    @property
    def is_batch_full(self) -> bool:
        """Whether the log has grown by more than `follower_batch_bytes` since the latest batch started."""
        return self._window.total_added_bytes > self._batch_full_at_bytes

    def end_batch(self, peers: Iterable[PeerProgress], now: float) -> list[SendAppend]:
        """Return appends with the collected chunks. All followers then get each entry, until the next commit."""
        batched = self.batched_followers
        self.batched_followers = []
        end = self._window.end_chunk_ordinal
        return [
            append
            for peer in peers
            if peer.next_chunk_ordinal < end and peer in batched
            for append in self.send_pending_chunks(peer, now)
        ]

    def send_pending_chunks(self, peer: PeerProgress, now: float) -> list[SendAppend]:
        """Return appends with the chunks that the peer lacks, as many as flow control allows.

        Unless the backlog is large, a replica receives an entry only once it is committed. One message then carries
        both the entry and its commit.
        """
        if peer in self.batched_followers:
            return []
        appends: list[SendAppend] = []
        ahead = (
            peer.follower_member is not None
            or self._commit_index.uncommitted_chunk_count
            > self._flow_limits.max_chunks_withheld_from_replicas
        )
        limit = (
            self._window.end_chunk_ordinal - self.deferred_chunk_count
            if ahead
            else self._commit_index.committed_chunk_ordinal
        )
        while peer.next_chunk_ordinal < limit and peer.can_send_chunks(self._flow_limits.max_inflight_bytes):
            first = peer.next_chunk_ordinal
            previous = peer.position_before_next_chunk
            end = first + 1
            last = self._window.chunk_at_ordinal(first)
            size = last.size_bytes
            while (
                end < limit
                and size + (following := self._window.chunk_at_ordinal(end)).size_bytes
                <= self._flow_limits.max_append_bytes
            ):
                end = end + 1
                size = size + following.size_bytes
                last = following
            self.last_message_number += 1
            peer.record_send(self.last_message_number, size, now)
            peer.next_chunk_ordinal = end
            peer.position_before_next_chunk = last.position
            commit_position = peer.sent_commit_position = self._commit_position_to_send(peer, end)
            appends.append(
                SendAppend(
                    peer.id, self.last_message_number, previous, first, end, last.position, commit_position
                )
            )
        return appends

    def send_chunks_or_heartbeat(self, peer: PeerProgress, now: float) -> list[SendAppend]:
        """Return the pending appends or else a heartbeat, so that the peer learns the commit position immediately."""
        return self.send_pending_chunks(peer, now) or [self.send_heartbeat(peer, now)]

    def send_heartbeat(self, peer: PeerProgress, now: float) -> SendAppend:
        """Return an append without chunks, which renews the lease and carries the commit position."""
        self.last_message_number += 1
        peer.record_send(self.last_message_number, 0, now)
        position = (
            peer.position_before_next_chunk
            if peer.catch_up_fetch_start_position is None
            else peer.catch_up_fetch_start_position
        )
        commit_position = peer.sent_commit_position = self._commit_position_to_send(
            peer, peer.next_chunk_ordinal
        )
        return SendAppend(
            peer.id,
            self.last_message_number,
            position,
            peer.next_chunk_ordinal,
            peer.next_chunk_ordinal,
            position,
            commit_position,
        )

    def send_log_match_probe(self, peer: PeerProgress, now: float) -> SendAppend:
        """Return an empty append whose reply shows whether the peer holds the leader's whole log."""
        end = self._window.end_chunk_ordinal
        peer.enter_probing_state(
            end, self._window.position_before_chunk(end), self.last_message_number + 1, now
        )
        return self.send_heartbeat(peer, now)

    def _commit_position_to_send(self, peer: PeerProgress, end: int) -> Bookmark:
        """Return the commit position to send in an append whose chunks end at ordinal `end`.

        For a replica, it is capped at the last complete entry up to `end`.
        """
        if peer.follower_member is not None or end >= self._commit_index.committed_chunk_ordinal:
            return self._commit_index.position
        return self._window.position_before_chunk(self._window.round_down_to_entry_end(end))
