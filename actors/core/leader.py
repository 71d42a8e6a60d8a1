"""The leader of one epoch, which replicates and commits log entries (docs/internals/protocol.md).

Followers are voters and replicas are learners: both get the same messages, but only followers count towards a quorum.
The leader holds only the metadata of chunks. Its effects name chunks by ordinal or carry fetched bytes, and the caller
turns them into `AppendRequest` messages.

Membership changes use joint consensus, one change at a time. A first log entry makes both the old and the new member
set count, and a second one only the new set. A membership takes effect when its entry is written, and the next step
waits until that entry is committed.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from raylite.actors.core.catch_up import (
    FetchChunksFromFollower,
    ForwardChunksToLaggingPeer,
    PeerCatchUp,
    SendResetLogBase,
)
from raylite.actors.core.progress import STREAMING, PeerProgress, PeerReplicationState, follower_peer_id
from raylite.actors.core.quorum import CommitIndex, Voters
from raylite.actors.core.sending import DEFAULT_FLOW_LIMITS, AppendSender, ReplicationFlowLimits, SendAppend
from raylite.actors.core.takeover import LogChosenAtTakeover
from raylite.actors.core.window import RecentLogChunkWindow
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.limits import MAX_FOLLOWER_CLOCK_SKEW_SECONDS
from raylite.protocol.quorum import Member, Members, is_quorum
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import Chunk


class ProposeMembers(msgspec.Struct, frozen=True):
    """An effect: create a membership-change log entry with these members, and pass it to `Leader.propose`."""

    members: Members


class MembershipChange:
    """Tracks a joint-consensus membership change: new followers catch up, then its entries are committed.

    Attributes:
        target_members: The new member set, while its new followers are catching up.
        _proposed_members: The membership whose log entry has been requested but not yet written.
        _pending_entry_end: The leader's chunk number at which the newest membership entry
            ends, or 0 once that entry is committed.
        _awaits_first_commit: Nothing is committed in this epoch yet, so the only copy of the log
            that was chosen at the takeover may be on a follower that is no longer a member.
        _has_logged_members: A membership entry has been written in this epoch.
    """

    def __init__(self, voters: Voters, commit_index: CommitIndex) -> None:
        self._voters = voters
        self._commit_index = commit_index
        self.target_members: tuple[Member, ...] = ()
        self._start_ordinal = 0
        self._proposed_members: Members | None = None
        self._pending_entry_end = 0
        self._awaits_first_commit = True
        self._has_logged_members = False

    @property
    def pending_member_replacement(self) -> tuple[Member, Member] | None:
        """The member to be replaced and its replacement, while the replacement is catching up. Otherwise None."""
        pairs = zip(self._voters.members.current, self.target_members, strict=False)
        return next((pair for pair in pairs if pair[0] != pair[1]), None)

    @property
    def in_progress(self) -> bool:
        """Whether a membership change may be unfinished or uncommitted, including one from an earlier leader."""
        changes = self.target_members or self._proposed_members or self._voters.members.incoming
        return bool(changes or self._pending_entry_end or self._awaits_first_commit)

    def start(self, following: tuple[Member, ...], now: float) -> list[ProposeMembers]:
        """Start a change to the member set `following`. New followers must first store what is committed now.

        Nothing happens while another change is in the log. A change that still waits for its new followers is
        superseded by this one, or cancelled if `following` equals the current members.
        """
        is_in_log = self._voters.members.incoming or self._proposed_members is not None
        if is_in_log or not self._commit_index.has_committed_in_epoch:
            return []
        self.target_members = following if following != self._voters.members.current else ()
        self._start_ordinal = self._commit_index.committed_chunk_ordinal
        self._voters.drop_former_members(following)
        self._voters.add_followers(following, now)
        return self.propose_if_caught_up()

    def propose_if_caught_up(self) -> list[ProposeMembers]:
        """Propose the joint membership if every new follower has caught up and stored a membership."""
        if (
            not self.target_members
            or self._proposed_members is not None
            or self._pending_entry_end
            or not self._are_new_followers_caught_up()
        ):
            return []
        target = self.target_members
        self.target_members = ()
        return self._propose_members(Members(self._voters.members.current, target))

    def propose_current_members(self) -> list[ProposeMembers]:
        """Propose the current membership again, for a follower that never received the initial member list.

        One such entry per epoch is enough, because it reaches every follower.
        """
        if (
            self._has_logged_members
            or self._proposed_members is not None
            or not self._commit_index.has_committed_in_epoch
        ):
            return []
        return self._propose_members(self._voters.members)

    def on_entry_appended(self, members: Members, ordinal: int, now: float) -> None:
        """Make `members` the voters, because their membership entry was appended to the log.

        The entry ends at the chunk number `ordinal`.
        """
        self._has_logged_members = True
        self._proposed_members = None
        self._pending_entry_end = ordinal
        self._voters.set_members(members, now)

    def on_commit_advanced(self) -> list[ProposeMembers]:
        """Take the next step of the membership change, if any, after the commit index has advanced."""
        following = self._voters.members.incoming
        if self._pending_entry_end > self._commit_index.committed_chunk_ordinal:
            return []
        if not (self._pending_entry_end or self.target_members or following or self._awaits_first_commit):
            return []
        self._pending_entry_end = 0
        self._awaits_first_commit = False
        if following:
            return self._propose_members(Members(following)) if self._proposed_members is None else []
        self._voters.drop_former_members(self.target_members)
        return self.propose_if_caught_up()

    def _are_new_followers_caught_up(self) -> bool:
        current = self._voters.members.current
        newcomers = [member for member in self.target_members if member not in current]
        # Under steady writes, a follower farther away than the quorum never has the newest commit. Its lag is still
        # bounded, because only an acknowledgement within the leader's window of chunks counts.
        committed = self._start_ordinal
        return self.target_members != current and all(
            self._voters.acked_chunk_ordinal(one) >= committed and self._voters.can_join_takeover(one)
            for one in newcomers
        )

    def _propose_members(self, members: Members) -> list[ProposeMembers]:
        self._proposed_members = members
        return [ProposeMembers(members)]


class CommitPositionAdvanced(msgspec.Struct, frozen=True):
    """An effect that reports that a quorum has committed the log up to and including `position`."""

    position: Bookmark


class FencedByHigherEpoch(msgspec.Struct, frozen=True):
    """An effect that tells this leader to stop, because a follower has promised the higher `epoch`."""

    epoch: int


class NotifyReplicaOfDivergence(msgspec.Struct, frozen=True):
    """An effect: tell a replica that its last entry is not in the leader's log."""

    peer_id: str


class AnnounceCommit(msgspec.Struct, frozen=True):
    """An effect: tell these followers the commit position with the host's next message to each. They do not reply."""

    peer_ids: tuple[str, ...]
    position: Bookmark


Effect = (
    SendAppend
    | AnnounceCommit
    | ForwardChunksToLaggingPeer
    | FetchChunksFromFollower
    | SendResetLogBase
    | CommitPositionAdvanced
    | FencedByHigherEpoch
    | NotifyReplicaOfDivergence
    | ProposeMembers
)


class Leader:
    """The replication state of a primary during its epoch.

    Attributes:
        peers: The followers and replicas, by peer id.
        voters: The peers that count towards a quorum.
        commit_index: How far the log is committed.
        has_follower_low_on_space: A follower has reported low disk space, and has not yet reported free space again.
        monotonic_to_unix_offset_us: The offset from this process's monotonic clock to Unix time, in microseconds. None
            means that the local wall clock is used.
    """

    def __init__(
        self,
        database_id: str,
        adopted: LogChosenAtTakeover,
        now: float,
        bounds: ReplicationFlowLimits = DEFAULT_FLOW_LIMITS,
    ) -> None:
        self.database_id = database_id
        self.epoch = adopted.epoch
        self.monotonic_to_unix_offset_us = adopted.clock_offset_us
        self._has_refined_clock = False
        self.is_fenced = self.has_follower_low_on_space = False
        self.chunk_window = RecentLogChunkWindow(adopted.tail)
        self.peers: dict[str, PeerProgress] = {}
        self.voters = self._make_voters(adopted.members, now)
        # The adopted log may exist only on its source, and end with the entry that removes that follower.
        self.voters.add_followers((adopted.source_follower,), now)
        self.commit_index = CommitIndex(self.chunk_window, self.voters, adopted.commit_position, now)
        self._membership_change = self._make_membership_change()
        self._flow_limits = bounds
        self._sender = self._make_append_sender()
        self._catch_up = self._make_peer_catch_up()

    def _make_voters(self, members: Members, now: float) -> Voters:
        return Voters(members, self.peers, self.chunk_window, now)

    def _make_replica_peer(self, replica: str, committed: Bookmark, now: float) -> PeerProgress:
        return PeerProgress(replica, None, committed, now)

    def _make_membership_change(self) -> MembershipChange:
        return MembershipChange(self.voters, self.commit_index)

    def _make_append_sender(self) -> AppendSender:
        return AppendSender(self.chunk_window, self.commit_index, self._flow_limits)

    def _make_peer_catch_up(self) -> PeerCatchUp:
        return PeerCatchUp(self.chunk_window, self.peers, self.commit_index, self._sender)

    # State

    @property
    def members(self) -> Members:
        """The membership that is currently in effect."""
        return self.voters.members

    @property
    def is_changing_members(self) -> bool:
        """Whether a membership change is in progress, or the membership is not yet known to be committed."""
        return self._membership_change.in_progress

    @property
    def pending_member_replacement(self) -> tuple[Member, Member] | None:
        """The member to be replaced and its replacement, while the replacement is catching up. Otherwise None."""
        return self._membership_change.pending_member_replacement

    def is_new_follower_progressing(self, newcomer: Member, now: float) -> bool:
        """Return whether a new follower is responsive and accepts appends."""
        peer = self.peers[follower_peer_id(newcomer)]
        return peer.is_responsive(now) and not (peer.is_disk_full or peer.has_no_log)

    @property
    def is_rejoining_or_replacing_follower(self) -> bool:
        """Whether a follower is about to rejoin or to be replaced."""
        return self.is_changing_members or any(one.has_no_log for one in self.peers.values())

    @property
    def conflicting_follower_commits(self) -> dict[Member, Bookmark]:
        """The followers that hold committed entries which this log lacks, with their commit positions."""
        return {
            one.follower_member: one.conflicting_commit_position
            for one in self.peers.values()
            if one.follower_member and one.conflicting_commit_position
        }

    @property
    def commit_position(self) -> Bookmark:
        """The position of the newest committed entry."""
        return self.commit_index.position

    @property
    def followers_with_matching_log(self) -> list[Member]:
        """The followers that have acknowledged all of the log before the chunks that the leader has in memory."""
        return self.voters.followers_that_acked_chunks(self.chunk_window.first_chunk_ordinal)

    def is_log_chosen_at_takeover_unavailable(self, now: float) -> bool:
        """Return whether no follower can supply the log that this leader chose to continue at its takeover.

        That is the case if a quorum reports that it lacks that log, and no responsive follower has it.
        """
        there = [
            peer for peer in self.peers.values() if peer.follower_member is not None and peer.is_connected
        ]
        without = [
            peer.follower_member
            for peer in there
            if peer.follower_member and peer.state is PeerReplicationState.CATCHING_UP
        ]
        has_log = any(
            peer.acked_chunk_ordinal >= self.chunk_window.first_chunk_ordinal and peer.is_responsive(now)
            for peer in there
        )
        return not has_log and is_quorum(self.members, without)

    def is_position_committed(self, position: Bookmark, matched: Bookmark) -> bool:
        """Return whether a log position that was read from a follower is in a committed entry of this log.

        The follower's log must be known to match this leader's up to `matched`. For a follower chosen from
        `followers_with_matching_log`, pass the start position that `chunk_window` had at that time.
        """
        return position.sequence <= self.commit_position.sequence and self._catch_up.is_in_leader_log(
            position, matched
        )

    def can_commit(self, now: float) -> bool:
        """Return whether a quorum responds and has disk space."""
        if self.has_follower_low_on_space:
            return self.voters.has_quorum_with_disk_space(now)
        return self.voters.has_responsive_quorum(now)

    def holds_lease(self, now: float) -> bool:
        """Return whether the lease is valid, which proves that no other leader has committed anything yet."""
        return not self.is_fenced and self.voters.grant_lease(now)

    # Events

    def propose(self, chunks: Sequence[Chunk], now: float, *, defer: bool = False) -> list[Effect]:
        """Append new chunks of this epoch to the log and replicate them. They must follow the last proposed chunk.

        With `defer`, the chunks are sent by the next call without it, which need not add any chunks.
        """
        for chunk in chunks:
            self.chunk_window.add(chunk)
            if chunk.new_members is not None and chunk.is_last_in_entry:
                self._membership_change.on_entry_appended(
                    chunk.new_members, self.chunk_window.end_chunk_ordinal, now
                )
        if defer:
            self._sender.deferred_chunk_count += len(chunks)
            return []
        self._sender.deferred_chunk_count = 0
        if self._sender.is_batch_full:
            self._sender.batched_followers.clear()
        return [ship for peer in self.peers.values() for ship in self._sender.send_pending_chunks(peer, now)]

    def change_members(self, following: tuple[Member, ...], now: float) -> Sequence[Effect]:
        """Start a membership change to the member set `following`.

        Does nothing while another change is in the log, or before this epoch's first commit.
        """
        return self._membership_change.start(following, now)

    def on_follower_connected(self, peer_id: str, now: float) -> list[Effect]:
        """Handle a new connection to a follower by probing where its log ends."""
        peer = self.peers.get(peer_id)
        return [] if peer is None else [self._sender.send_log_match_probe(peer, now)]

    def add_replica(self, replica: str, committed: Bookmark, now: float) -> Sequence[Effect]:
        """Start replicating to a newly connected replica that has the log up to `committed`."""
        peer = self.peers[replica] = self._make_replica_peer(replica, committed, now)
        ordinal = self.chunk_window.chunk_ordinal_after_position(committed)
        if ordinal is not None:
            peer.start_streaming_from(ordinal, committed)
            return self._sender.send_chunks_or_heartbeat(peer, now)
        if committed.sequence >= self.chunk_window.start_position.sequence:
            return self._drop_diverged_replica(peer)
        return self._catch_up.start_fetching_chunks(peer, committed, now)

    def on_peer_disconnected(self, peer_id: str) -> None:
        """Handle a lost connection. A replica is forgotten, but a follower stays a member."""
        peer = self.peers.get(peer_id)
        if peer is None:
            return
        peer.disconnect()
        if peer.follower_member is None:
            del self.peers[peer_id]

    def stop_replicating_to_follower(self, peer_id: str, committed: Bookmark, now: float) -> None:
        """Stop replicating to a follower that has a committed entry which this log lacks, to preserve its log."""
        peer = self.peers[peer_id]
        peer.record_reply(now)
        peer.stop_replicating_diverged_log(committed)

    def on_chunks_unavailable(self, peer_id: str, first: int, now: float) -> Sequence[Effect]:
        """Fetch a peer's next log chunks from a follower, because the primary no longer has their data to send.

        `first` is the number of the first missing chunk, in this leader's own numbering.
        """
        peer = self.peers.get(peer_id)
        if peer is None:
            return []
        if first < self.chunk_window.first_chunk_ordinal:
            return [self._sender.send_log_match_probe(peer, now)]
        return self._catch_up.start_fetching_chunks(peer, self.chunk_window.position_before_chunk(first), now)

    def tick(self, now: float) -> list[Effect]:
        """Send batches and due heartbeats, and retry overdue requests. Call this at least ten times per lease."""
        self._update_clock_offset(now)
        self.has_follower_low_on_space = any(peer.has_low_disk_space for peer in self.peers.values())
        # This also lets the batched followers stand in for one that has stalled or failed.
        effects: list[Effect] = [*self._sender.end_batch(self.peers.values(), now)]
        for peer in self.peers.values():
            if peer.is_reply_overdue(now):
                effects.append(self._sender.send_log_match_probe(peer, now))
            elif self._is_heartbeat_due(peer, now):
                effects.append(self._sender.send_heartbeat(peer, now))
            elif peer.should_retry_catch_up_fetch() and peer.catch_up_fetch_start_position is not None:
                effects += self._catch_up.start_fetching_chunks(peer, peer.catch_up_fetch_start_position, now)
        return effects

    def _is_heartbeat_due(self, peer: PeerProgress, now: float) -> bool:
        return peer.is_heartbeat_due(now)

    def _update_clock_offset(self, now: float) -> None:
        """Correct the offset from this leader's monotonic clock to Unix time, using the followers' median clock.

        The first offset from append replies always replaces the less exact one from the takeover. Later offsets
        are adopted only if they differ by more than the allowed clock skew. Most clocks may have been wrong at
        the takeover, for example if all followers share a machine that had just booted.
        """
        current = self.monotonic_to_unix_offset_us
        if current is None:
            return
        skew_us = MAX_FOLLOWER_CLOCK_SKEW_SECONDS * 1e6 if self._has_refined_clock else -1
        for peer in self.peers.values():
            if peer.clock_offset_us is not None and abs(peer.clock_offset_us - current) > skew_us:
                break
        else:
            return
        middle = self.voters.median_clock_offset_us(now)
        if middle is not None and abs(middle - current) > skew_us:
            self.monotonic_to_unix_offset_us = middle
            self._has_refined_clock = True

    # Replies

    def on_reply(self, peer_id: str, reply: m.FollowerReply, now: float) -> Sequence[Effect]:
        """Handle a peer's reply to an append, or to a request to restart its log at a later entry."""
        peer = self.peers.get(peer_id)
        if peer is None or self.is_fenced:
            return []
        if (
            type(reply) is m.AppendReply
            and reply.epoch == self.epoch
            and peer.conflicting_commit_position is None
        ):
            return self._on_append_reply(peer, reply, now)
        match reply:
            case m.LogMismatch() if reply.epoch == self.epoch:
                return self._on_log_mismatch(peer, reply, now)
            case m.ResetLogBaseReply() if reply.epoch == self.epoch:
                return self._catch_up.on_log_rebased_reply(peer, reply, now)
            case m.DiskFull() if reply.epoch == self.epoch:
                return self._on_disk_full(peer, reply, now)
            case m.NoSuchLog():
                peer.has_no_log = True
                peer.conflicting_commit_position = None
                return []
            case m.StaleEpoch() if reply.epoch > self.epoch:
                self.is_fenced = True
                return [FencedByHigherEpoch(reply.epoch)]
            case _:
                return []

    def on_fetch_reply(
        self, peer_id: str, reply: m.FollowerReply, chunks: Sequence[Chunk], now: float
    ) -> Sequence[Effect]:
        """Handle a follower's reply to a read of the log chunks that a lagging peer lacks.

        `chunks` is the metadata of `reply.chunks`.
        """
        peer = self.peers.get(peer_id)
        if (
            peer is None
            or peer.state is not PeerReplicationState.CATCHING_UP
            or peer.catch_up_fetch_start_position is None
        ):
            return []
        match reply:
            case m.ReadChunksReply() if reply.after_position == peer.catch_up_fetch_start_position:
                return self._catch_up.forward_chunks(peer, reply, chunks, now)
            case m.PositionNotFound() if reply.after_position == peer.catch_up_fetch_start_position:
                return self._on_position_not_found(peer, reply, now)
            case m.ReadChunksReply() | m.PositionNotFound():  # the reply to an earlier fetch
                return []
            case _:
                peer.record_failed_catch_up_fetch()
                return []

    def _on_position_not_found(
        self, peer: PeerProgress, reply: m.PositionNotFound, now: float
    ) -> Sequence[Effect]:
        """Handle a follower's reply that it lacks the log position from which a lagging peer must catch up.

        Usually that follower has compacted its log. A lagging follower then restarts its log after the last
        compacted entry, and a lagging replica rebuilds its database file. The peer's log may end in the middle
        of that very entry.
        """
        lags = (
            reply.after_position.sequence <= reply.log_base_position.sequence
            and reply.after_position != reply.log_base_position
        )
        compacted = lags and self._catch_up.is_in_leader_log(
            reply.log_base_position, peer.chunk_window_start_at_last_fetch
        )
        if peer.follower_member is None and (
            compacted or self._is_outside_in_memory_log(reply.after_position)
        ):
            return self._drop_diverged_replica(peer)
        if peer.follower_member is not None and compacted and reply.log_base_metadata is not None:
            return self._catch_up.send_new_log_base(peer, reply.log_base_metadata, now)
        peer.record_failed_catch_up_fetch()
        return []

    def _on_append_reply(self, peer: PeerProgress, reply: m.AppendReply, now: float) -> Sequence[Effect]:
        peer.record_ack(
            reply.message_number,
            now,
            lease_granted=reply.lease_granted,
            has_space=reply.has_space,
            wall_us=reply.wall_clock_us,
        )
        peer.log_has_membership = reply.log_has_membership
        self.has_follower_low_on_space = self.has_follower_low_on_space or not reply.has_space
        ordinal = self.chunk_window.chunk_ordinal_after_position(reply.match_position)
        if ordinal is None:
            peer.acked_position_while_lagging = reply.match_position
            return self._catch_up.on_append_acknowledged(peer, reply, now)
        peer.acked_chunk_ordinal = max(peer.acked_chunk_ordinal, ordinal)
        if peer.state is not STREAMING and peer.was_message_sent_since_probe(reply.message_number):
            peer.start_streaming_from(ordinal, reply.match_position)
        effects: list[Effect] = []
        if peer.follower_member is not None and ordinal > self.commit_index.committed_chunk_ordinal:
            effects += self._advance_commit(now)
        if peer.next_chunk_ordinal < self.chunk_window.end_chunk_ordinal:
            effects += self._sender.send_pending_chunks(peer, now)
        if not reply.log_has_membership and peer.follower_member in (
            *self.members.all_members,
            *self._membership_change.target_members,
        ):
            effects += self._membership_change.propose_current_members()
        if self._membership_change.target_members:
            effects += self._membership_change.propose_if_caught_up()
        return effects

    def _advance_commit(self, now: float) -> Sequence[Effect]:
        """Advance the commit index if a quorum allows it, and tell the replicas immediately."""
        if not self.commit_index.advance(now):
            return []
        effects: list[Effect] = [CommitPositionAdvanced(self.commit_index.position)]
        if self.chunk_window.size_bytes > self._flow_limits.chunk_window_bytes:
            self.chunk_window.evict_to_byte_limit(
                self._flow_limits.chunk_window_bytes, self.commit_index.committed_chunk_ordinal
            )
            effects += self._catch_up.start_fetches_for_lagging_peers(now)
        for peer in self.peers.values():
            if peer.follower_member is None and peer.state is STREAMING:
                effects += self._sender.send_chunks_or_heartbeat(peer, now)
        if not self.is_changing_members:
            self._sender.start_batch(self.peers.values())
        return [*effects, *self._membership_change.on_commit_advanced()]

    def _on_log_mismatch(self, peer: PeerProgress, reply: m.LogMismatch, now: float) -> Sequence[Effect]:
        if not peer.was_message_sent_since_probe(reply.message_number):
            return []
        peer.record_reply(now)
        peer.conflicting_commit_position = None
        for position in (reply.last_entry_position, reply.commit_position):
            ordinal = self.chunk_window.chunk_ordinal_after_position(position)
            if ordinal is not None:
                peer.start_streaming_from(ordinal, position)
                return self._sender.send_pending_chunks(peer, now)
        # Resume after chunks that were acknowledged late. Otherwise a large entry on a slow link would never complete.
        reached = peer.acked_position_while_lagging or reply.commit_position
        peer.acked_position_while_lagging = None
        after = max(reply.commit_position, reached, key=lambda position: position.sequence)
        return self._catch_up.start_fetching_chunks(peer, after, now)

    def _on_disk_full(self, peer: PeerProgress, reply: m.DiskFull, now: float) -> Sequence[Effect]:
        """Handle a peer's full disk: probe its log once, then send only heartbeats until it reports free space."""
        peer.record_disk_full(now)
        self.has_follower_low_on_space = True
        if (
            peer.state is PeerReplicationState.CATCHING_UP
            and peer.catch_up_fetch_start_position is not None
            and peer.was_message_sent_since_probe(reply.message_number)
        ):
            return self._catch_up.start_fetching_chunks(peer, peer.catch_up_fetch_start_position, now)
        if peer.state is STREAMING and peer.was_message_sent_since_probe(reply.message_number):
            return [self._sender.send_log_match_probe(peer, now)]
        return []

    def _is_outside_in_memory_log(self, position: Bookmark) -> bool:
        return self.chunk_window.chunk_ordinal_after_position(position) is None

    def _drop_diverged_replica(self, peer: PeerProgress) -> list[Effect]:
        del self.peers[peer.id]
        return [NotifyReplicaOfDivergence(peer.id)]
