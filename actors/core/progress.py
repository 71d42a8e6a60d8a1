"""A leader's view of one follower or replica: its replication state and the messages in flight."""

from __future__ import annotations

import enum
import math
from typing import Final

from raylite.actors.core.host_lease import HeldHostLease
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.limits import (
    LEADER_HEARTBEAT_INTERVAL_SECONDS,
    MAX_FOLLOWER_CLOCK_SKEW_SECONDS,
    PEER_UNRESPONSIVE_SECONDS,
    RETRY_DELAY_SECONDS,
)
from raylite.protocol.quorum import Member


class PeerReplicationState(enum.Enum):
    """The state of a leader's replication to one follower or replica.

    DISCONNECTED: There is no connection.
    PROBING: The leader has asked where the peer's log ends.
    STREAMING: The peer receives the log chunks that the leader has in memory.
    CATCHING_UP: The peer receives older log chunks, which the leader reads from another follower.
    """

    DISCONNECTED = enum.auto()
    PROBING = enum.auto()
    STREAMING = enum.auto()
    CATCHING_UP = enum.auto()


STREAMING: Final = PeerReplicationState.STREAMING
"""A write tests for this state about 30 times, and Python 3.11 is slow to look up a member in its enum."""


def follower_peer_id(member: Member) -> str:
    """Return the key under which a leader tracks a follower.

    It includes the random id of the follower's log (its incarnation), so no two logs share a key.
    """
    return f"{member.follower}/{member.incarnation}"


class PeerProgress:
    """The replication progress of one follower or replica.

    Replies to messages sent before the latest probe update only `acked_chunk_ordinal` and the lease.

    Attributes:
        follower_member: The follower, or None for a replica.
        next_chunk_ordinal: The ordinal of the next chunk to send.
        position_before_next_chunk: The position before that chunk.
        acked_chunk_ordinal: The peer holds all chunks below this ordinal. A follower has also fsynced them.
        min_non_stale_message_number: The message number of the latest probe, or of the latest forwarded chunks.
        awaiting_reply_since: Since when the leader has waited for a reply or a connection, or infinity.
        host_lease: The lease of the leader's host under which the follower last renewed the leader's own.
        has_no_log: The peer does not know the database, or has discarded its log.
        has_low_disk_space: The peer reports low disk space.
        is_disk_full: The peer rejected a message for lack of space. It gets no chunks until it reports free space.
        clock_offset_us: The offset from the leader's monotonic clock to the peer's wall clock.
        acked_position_while_lagging: A position before the window that the peer acknowledged on this connection.
        chunk_window_start_at_last_fetch: The start of the window when the latest catch-up read was requested. The
            source's log matches the leader's up to there, even if the window has moved since.
        sent_commit_position: The commit position in the latest append from the window.
        conflicting_commit_position: The follower's commit position, if the leader's log lacks that entry. Such a
            follower is only probed.
    """

    def __init__(self, peer_id: str, member: Member | None, position: Bookmark, now: float) -> None:
        self.id = peer_id
        self.follower_member = member
        self.position_before_next_chunk = position
        self.state = PeerReplicationState.DISCONNECTED
        self.next_chunk_ordinal = 0
        self.acked_chunk_ordinal = -1
        self.clock_offset_us: int | None = None
        self.min_non_stale_message_number = 0
        self.last_reply_at = self.awaiting_reply_since = now
        self.lease_started_at = float("-inf")
        self.host_lease: HeldHostLease | None = None
        self.catch_up_fetch_start_position: Bookmark | None = None
        self.last_catch_up_position_sent: Bookmark | None = None
        self._last_sent_at = float("-inf")
        self._inflight_messages: list[tuple[int, int, float]] = []
        self._inflight_bytes = 0
        self._has_fetch_failed = False
        self.log_has_membership = False
        self.has_no_log = self.has_low_disk_space = self.is_disk_full = False
        self.acked_position_while_lagging: Bookmark | None = None
        self.chunk_window_start_at_last_fetch = position
        self.sent_commit_position: Bookmark | None = None
        self.conflicting_commit_position: Bookmark | None = None

    @property
    def is_connected(self) -> bool:
        """Whether the leader has a connection to this peer."""
        return self.state is not PeerReplicationState.DISCONNECTED

    def can_send_chunks(self, inflight_bytes: int) -> bool:
        """Return whether the peer is streaming, has disk space and has less than `inflight_bytes` unacknowledged.

        The next chunk's size does not count, so even a chunk above that limit can be sent.
        """
        return self.state is STREAMING and self._inflight_bytes < inflight_bytes and not self.is_disk_full

    def was_message_sent_since_probe(self, number: int) -> bool:
        """Return whether a reply to message `number` is current rather than stale.

        It is stale if the peer is disconnected. It is also stale if, after that message, the leader asked
        where the peer's log ends (a probe), or forwarded log chunks from another follower.
        """
        return self.is_connected and number >= self.min_non_stale_message_number

    def silent_seconds(self, now: float) -> float:
        """Return for how many seconds the peer has not replied."""
        return now - self.last_reply_at

    def is_responsive(self, now: float) -> bool:
        """Return whether the peer has replied recently.

        A follower whose committed log conflicts with the leader's never counts.
        """
        return (
            self.silent_seconds(now) < PEER_UNRESPONSIVE_SECONDS and self.conflicting_commit_position is None
        )

    def is_reply_overdue(self, now: float) -> bool:
        """Return whether the leader has waited too long for a reply from this peer."""
        since = self._inflight_messages[0][2] if self._inflight_messages else now
        if self.state in (PeerReplicationState.CATCHING_UP, PeerReplicationState.PROBING):
            since = self._last_sent_at
        return self.is_connected and now - max(since, self.last_reply_at) > 4 * RETRY_DELAY_SECONDS

    def is_heartbeat_due(self, now: float) -> bool:
        """Return whether the peer needs a heartbeat, because nothing was sent to it for one heartbeat interval.

        Only a streaming peer gets heartbeats, or a lagging one whose full disk can take no log chunks.
        """
        idle = self.state is STREAMING or (
            self.is_disk_full and self.state is PeerReplicationState.CATCHING_UP
        )
        return idle and now - self._last_sent_at >= LEADER_HEARTBEAT_INTERVAL_SECONDS

    def should_retry_catch_up_fetch(self) -> bool:
        """Return whether to retry a failed read, from another follower, of the chunks that this lagging peer lacks."""
        return (
            self.state is PeerReplicationState.CATCHING_UP
            and self._has_fetch_failed
            and not self.is_disk_full
        )

    def disconnect(self) -> None:
        """Mark the peer as disconnected, and forget its messages in flight.

        `acked_position_while_lagging` is also cleared, because a restarted peer drops an incomplete entry.
        """
        self.acked_position_while_lagging = None
        self._reset_to_state(PeerReplicationState.DISCONNECTED)

    def enter_probing_state(self, end: int, position: Bookmark, number: int, now: float) -> None:
        """Enter the PROBING state, in which the leader waits to learn where the peer's log ends.

        Message `number` asks whether the peer holds the log up to `position`, which is at chunk ordinal `end`.
        """
        self._reset_to_state(PeerReplicationState.PROBING)
        self.next_chunk_ordinal = end
        self.position_before_next_chunk = position
        self.min_non_stale_message_number = number
        self._last_sent_at = now

    def start_streaming_from(self, ordinal: int, position: Bookmark) -> None:
        """Start streaming chunks to the peer from chunk number `ordinal`. The peer holds the log up to `position`."""
        self.state = STREAMING
        self.next_chunk_ordinal = ordinal
        self.position_before_next_chunk = position
        self.catch_up_fetch_start_position = self.last_catch_up_position_sent = None

    def start_catch_up(self, after: Bookmark, now: float) -> None:
        """Enter the CATCHING_UP state, in which the chunks after position `after` are read from another follower."""
        self._reset_to_state(PeerReplicationState.CATCHING_UP)
        self.catch_up_fetch_start_position = after
        self._last_sent_at = now

    def stop_replicating_diverged_log(self, committed: Bookmark) -> None:
        """Stop sending entries to, and reading them from, a follower that committed an entry the leader lacks."""
        self._reset_to_state(
            PeerReplicationState.PROBING if self.is_connected else PeerReplicationState.DISCONNECTED
        )
        self.conflicting_commit_position = committed
        self.acked_chunk_ordinal = -1

    def record_failed_catch_up_fetch(self) -> None:
        """Record that reading this peer's missing chunks from another follower failed.

        The next tick retries the read.
        """
        self._has_fetch_failed = True

    def record_send(self, number: int, size: int, now: float) -> None:
        """Record that a message with `size` bytes of chunks was sent."""
        self._inflight_messages.append((number, size, now))
        self._inflight_bytes += size
        self._last_sent_at = now
        if self.awaiting_reply_since == math.inf:
            self.awaiting_reply_since = now

    def record_catch_up_chunks_sent(self, number: int, position: Bookmark, now: float) -> None:
        """Record that chunks read from another follower were sent to this peer, up to `position`."""
        self.last_catch_up_position_sent = position
        self.min_non_stale_message_number = number
        self._last_sent_at = now

    def record_ack(
        self, number: int, now: float, *, lease_granted: bool, has_space: bool = True, wall_us: int = 0
    ) -> None:
        """Record that the peer acknowledged message `number`, and so all earlier ones on the ordered connection.

        `lease_granted` says that the peer renewed the leader's lease, and `has_space` that its disk has ample
        free space. `wall_us` is its wall clock in microseconds, or 0 if it reported none.
        """
        self.last_reply_at = now
        self.has_no_log = False
        self.has_low_disk_space = not has_space
        self.is_disk_full = self.is_disk_full and not has_space
        inflight = self._inflight_messages
        while inflight and inflight[0][0] <= number:
            answered, size, sent_at = inflight.pop(0)
            self._inflight_bytes -= size
            if answered == number:
                if lease_granted and sent_at > self.lease_started_at:
                    self.lease_started_at = sent_at
                if wall_us and now - sent_at < MAX_FOLLOWER_CLOCK_SKEW_SECONDS / 2:
                    self.clock_offset_us = wall_us - int(sent_at * 1e6)
        self.awaiting_reply_since = now if inflight else math.inf

    def record_disk_full(self, now: float) -> None:
        """Record that the peer rejected a message because its disk is full."""
        self.record_reply(now)
        self.has_low_disk_space = self.is_disk_full = True

    def record_reply(self, now: float) -> None:
        """Record that the peer replied with another message, and so is alive. It still owes an acknowledgement."""
        self.last_reply_at = self.awaiting_reply_since = now
        self.has_no_log = False

    def _reset_to_state(self, state: PeerReplicationState) -> None:
        self.state = state
        self._inflight_messages.clear()
        self._inflight_bytes = 0
        self._has_fetch_failed = False
        self.catch_up_fetch_start_position = self.last_catch_up_position_sent = None
