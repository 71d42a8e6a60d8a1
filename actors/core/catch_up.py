"""Catch-up for followers and replicas that need log chunks which the leader no longer keeps in memory.

The leader reads the missing chunks from an up-to-date follower and forwards them.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from raylite.actors.core.progress import PeerProgress, PeerReplicationState
from raylite.actors.core.quorum import CommitIndex
from raylite.actors.core.sending import AppendSender, SendAppend
from raylite.actors.core.window import RecentLogChunkWindow
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.quorum import Member
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import Chunk
from raylite.protocol.replication.log_base import LogBase


class FetchChunksFromFollower(msgspec.Struct, frozen=True):
    """An effect: read the log chunks after `after_position` from `source_follower`, for a lagging peer.

    Pass the reply and `peer_id` to `Leader.on_fetch_reply`.
    """

    peer_id: str
    source_follower: Member
    after_position: Bookmark


class ForwardChunksToLaggingPeer(msgspec.Struct, frozen=True):
    """An effect: send a lagging peer an `AppendRequest` with the log chunks that were fetched from another follower."""

    peer_id: str
    message_number: int
    previous_position: Bookmark
    chunks: Sequence[bytes]
    end_position: Bookmark
    commit_position: Bookmark


class SendResetLogBase(msgspec.Struct, frozen=True):
    """An effect: tell a lagging follower to restart its log after the committed entry `new_log_base`.

    The other followers have compacted the entries that it lacks.
    """

    peer_id: str
    message_number: int
    new_log_base: LogBase


class PeerCatchUp:
    """Catches up a lagging follower or replica with log chunks that are read from an up-to-date follower.

    Only chunks that are in the leader's log are forwarded.
    """

    def __init__(
        self,
        window: RecentLogChunkWindow,
        peers: dict[str, PeerProgress],
        commit_index: CommitIndex,
        sender: AppendSender,
    ) -> None:
        self._window = window
        self._peers = peers
        self._commit_index = commit_index
        self._sender = sender

    def start_fetching_chunks(
        self, peer: PeerProgress, after: Bookmark, now: float
    ) -> list[FetchChunksFromFollower]:
        """Request the log chunks after position `after` from another follower, on behalf of a lagging peer.

        If no follower can supply them, the next tick retries.
        """
        peer.start_catch_up(after, now)
        peer.chunk_window_start_at_last_fetch = self._window.start_position
        source = None if peer.is_disk_full else self._choose_source_follower(peer, after)
        if source is None:
            peer.record_failed_catch_up_fetch()
            return []
        return [FetchChunksFromFollower(peer.id, source, after)]

    def start_fetches_for_lagging_peers(self, now: float) -> list[FetchChunksFromFollower]:
        """Return effects that fetch from a follower the log chunks that peers need but the leader has evicted.

        Only peers to which the leader is currently streaming its log are considered.
        """
        behind = [
            peer
            for peer in self._peers.values()
            if peer.state is PeerReplicationState.STREAMING
            and peer.next_chunk_ordinal < self._window.first_chunk_ordinal
        ]
        return [
            fetch
            for peer in behind
            for fetch in self.start_fetching_chunks(peer, peer.position_before_next_chunk, now)
        ]

    def on_append_acknowledged(
        self, peer: PeerProgress, reply: m.AppendReply, now: float
    ) -> list[FetchChunksFromFollower]:
        """Fetch more chunks for a peer that acknowledged a position older than the leader's in-memory window.

        Stale replies are ignored.
        """
        probed = peer.state is PeerReplicationState.PROBING and peer.was_message_sent_since_probe(
            reply.message_number
        )
        if probed or (
            peer.state is PeerReplicationState.CATCHING_UP
            and reply.match_position == peer.last_catch_up_position_sent
        ):
            return self.start_fetching_chunks(peer, reply.match_position, now)
        return []

    def forward_chunks(
        self, peer: PeerProgress, reply: m.ReadChunksReply, chunks: Sequence[Chunk], now: float
    ) -> list[ForwardChunksToLaggingPeer]:
        """Send the lagging peer those of the fetched chunks that are known to belong to this leader's log."""
        count = next(
            (
                i
                for i, chunk in enumerate(chunks)
                if not self.is_in_leader_log(chunk.position, peer.chunk_window_start_at_last_fetch)
            ),
            len(chunks),
        )
        if count == 0:
            peer.record_failed_catch_up_fetch()
            return []
        self._sender.last_message_number += 1
        number = self._sender.last_message_number
        position = chunks[count - 1].position
        peer.record_catch_up_chunks_sent(number, position, now)
        commit_position = self._commit_position_capped_to_chunks(chunks[:count])
        return [
            ForwardChunksToLaggingPeer(
                peer.id, number, reply.after_position, reply.chunks[:count], position, commit_position
            )
        ]

    def send_new_log_base(self, peer: PeerProgress, base: LogBase, now: float) -> list[SendResetLogBase]:
        """Tell a lagging follower to discard its log and continue after the committed entry `base`.

        Only cold storage has the earlier entries.
        """
        self._sender.last_message_number += 1
        peer.record_catch_up_chunks_sent(self._sender.last_message_number, base.position, now)
        return [SendResetLogBase(peer.id, self._sender.last_message_number, base)]

    def on_log_rebased_reply(
        self, peer: PeerProgress, reply: m.ResetLogBaseReply, now: float
    ) -> Sequence[FetchChunksFromFollower | SendAppend]:
        """Handle a follower's confirmation that its log now starts at a later entry. Send it any entries after that."""
        if peer.state is not PeerReplicationState.CATCHING_UP or not peer.was_message_sent_since_probe(
            reply.message_number
        ):
            return []
        peer.record_reply(now)
        ordinal = self._window.chunk_ordinal_after_position(reply.position)
        if ordinal is None:
            return self.start_fetching_chunks(peer, reply.position, now)
        peer.start_streaming_from(ordinal, reply.position)
        return self._sender.send_chunks_or_heartbeat(peer, now)

    def _commit_position_capped_to_chunks(self, chunks: Sequence[Chunk]) -> Bookmark:
        """Return the commit position to send with these chunks, capped at their last complete entry."""
        committed = self._commit_index.position
        whole = next((chunk.position for chunk in reversed(chunks) if chunk.is_last_in_entry), committed)
        return min(whole, committed, key=lambda position: position.sequence)

    def _choose_source_follower(self, peer: PeerProgress, after: Bookmark) -> Member | None:
        """Return a follower from which to read the log chunks that `peer` lacks, or None if there is none.

        The follower must have acknowledged both the position `after` and every chunk that the leader no longer
        keeps in memory.
        """
        needed = max(self._window.first_chunk_ordinal, self._window.chunk_ordinal_after_position(after) or 0)
        sources = [
            one.follower_member
            for one in self._peers.values()
            if one.follower_member
            and one.follower_member != peer.follower_member
            and one.acked_chunk_ordinal >= needed
            and one.state is PeerReplicationState.STREAMING
        ]
        return sources[self._sender.last_message_number % len(sources)] if sources else None

    def is_in_leader_log(self, position: Bookmark, matched: Bookmark) -> bool:
        """Return whether a position read from a follower is certainly in the leader's log.

        The follower's log is known to match the leader's up to `matched`.
        """
        before = (position.epoch, position.sequence) <= (matched.epoch, matched.sequence)
        return before or self._window.chunk_ordinal_after_position(position) is not None
