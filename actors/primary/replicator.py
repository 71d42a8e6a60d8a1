"""Carries out the effects of a `PrimaryStateMachine`: connects to followers and replicas, and sends them the log."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol, cast

from raylite.actors.core import leader as lead
from raylite.actors.core import primary as core
from raylite.actors.core.catch_up import FetchChunksFromFollower, ForwardChunksToLaggingPeer, SendResetLogBase
from raylite.actors.core.entry_writer import NewlyWrittenChunk
from raylite.actors.core.gate import ResponseAwaitingCommit, SendQueryResponse
from raylite.actors.core.leader import ProposeMembers
from raylite.actors.core.progress import PeerReplicationState, follower_peer_id
from raylite.actors.core.sending import SendAppend
from raylite.actors.core.takeover import LogChosenAtTakeover, SendPromiseRequest
from raylite.actors.primary.compaction import CompactionRequester
from raylite.actors.primary.evidence import supply_known_commit_to_takeover
from raylite.actors.primary.log_reader import LogReader
from raylite.actors.primary.outbox import PeerOutbox, SharedWalReads
from raylite.actors.service.links import ReconnectingActorLink
from raylite.actors.service.service import ActorService
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import parse_chunks_metadata
from raylite.runtime.platform.machine import boottime, wall_us
from raylite.runtime.stream.codec import WireMessage
from raylite.runtime.stream.connection import Connection

_RECONNECT_POLL_SECONDS = 0.005

_SendResponseCallback = Callable[[Bookmark, Error | None], None]
"""The callback that sends a response once its log entry is committed. It gets a bookmark, and an error or None."""


def _seconds_until_next_tick() -> float:
    """Return the time until the next multiple of the tick interval, which all primaries of a machine share."""
    interval = limits.PRIMARY_TICK_SECONDS
    margin = interval / 10  # a timer can fire early
    return interval + margin - (boottime() + margin) % interval


class ReplicatorCallbacks(Protocol):
    """The callbacks through which a `Replicator` drives its primary."""

    def begin_epoch(self, adopted: LogChosenAtTakeover) -> None:
        """Create the epoch's first entry, and pass it to `Replicator.replicate`."""

    def start_log_replay(self, position: Bookmark) -> None:
        """Bring the database file up to this committed entry, then call `Replicator.on_replay_finished`."""

    def propose_membership(self, members: Members) -> None:
        """Create an entry that changes the membership, and pass it to `Replicator.replicate`."""

    def on_committed(self) -> None:
        """Handle an advance of the commit index."""

    def on_fenced(self, epoch: int) -> None:
        """End the primary, because the followers have promised a higher epoch."""


class Replicator:
    """Sends a primary's log to its followers and replicas for one epoch. Call all methods on the event loop.

    Attributes:
        is_heartbeat_timer_paused: Whether the heartbeat timer is paused. A primary in a shared host actor pauses it
            while there is no work.
        membership_review_wakeups: The events that wake the tasks that rejoin and replace followers.
    """

    def __init__(
        self, service: ActorService, owner: ReplicatorCallbacks, primary_core: core.PrimaryStateMachine
    ) -> None:
        self.state_machine = primary_core
        self.write_batcher = service.write_batcher
        self._actor = service
        self._primary = owner
        self._follower_links: dict[str, ReconnectingActorLink] = {}
        self._outbox_by_peer: dict[str, PeerOutbox] = {}
        self._replica_connections: dict[str, Connection] = {}
        self._replicas_given_epoch_table: set[str] = set()
        self._last_commit_time_us = 0
        self._wal_reads = SharedWalReads()
        self._deferred_send_timer: asyncio.TimerHandle | None = None
        self.is_heartbeat_timer_paused = False
        self._tick_loop_wake_event = asyncio.Event()
        self.membership_review_wakeups: list[asyncio.Event] = []
        self._compaction = CompactionRequester(self.state_machine, self._get_follower_link)
        self.read_log_from_followers = LogReader(primary_core, self._get_follower_link).read
        service.spawn(
            supply_known_commit_to_takeover(primary_core.takeover, service, primary_core.database_name)
        )
        self._tick_task = service.spawn(self._run_tick_loop())

    # Events from the database

    def replicate(self, chunks: Sequence[NewlyWrittenChunk], *, defer: bool = False) -> None:
        """Send newly written log chunks to the followers and replicas. The chunks must be in log order.

        With `defer`, they wait up to `GROUP_COMMIT_WAIT_SECONDS` to share a quorum round with the next commits.
        """
        if defer:
            self._deferred_send_timer = self._deferred_send_timer or asyncio.get_running_loop().call_later(
                limits.GROUP_COMMIT_WAIT_SECONDS, self.replicate, ()
            )
        elif self._deferred_send_timer is not None:
            self._deferred_send_timer.cancel()
            self._deferred_send_timer = None
        self._execute_effects(self.state_machine.replicate(chunks, boottime(), defer=defer))

    def on_replay_finished(self) -> None:
        """Tell the state machine that the primary has replayed the log into its database file during startup."""
        self._execute_effects(self.state_machine.on_replay_finished())

    def hold_response_until_committed(self, waiting: ResponseAwaitingCommit) -> None:
        """Hold the response of a finished query until everything that the query may have seen is committed."""
        self._execute_effects(self.state_machine.on_query_finished(waiting, boottime()))

    def stop(self) -> None:
        """End the epoch, and fail the responses that still wait for their log entries to commit."""
        self._execute_effects(self.state_machine.stop())
        self._tick_task.cancel()

    async def release_lease(self) -> None:
        """Release the lease, so that the next primary need not wait for it to expire."""
        for member in self.state_machine.members.all_members:
            release = m.ReleaseLeaseRequest(
                self.state_machine.database_id, member.incarnation, self.state_machine.epoch
            )
            if (link := self._follower_links.get(follower_peer_id(member))) is not None:
                link.send_request_if_connected(release, lambda reply: None)
        await asyncio.sleep(0)

    def compact_follower_logs(self, uploaded: Bookmark) -> None:
        """Ask the followers to compact their logs up to this committed entry, which cold storage holds."""
        self._execute_effects(self.state_machine.broadcast_commit_position(boottime()))
        self._compaction.request_compaction(uploaded)

    async def wait_for_followers_to_reconnect(self) -> None:
        """Wait briefly for followers that were disconnected during an idle period to reconnect and catch up."""
        self._execute_effects(self.state_machine.broadcast_commit_position(boottime()))
        leader = self.state_machine.leader
        deadline = boottime() + limits.RETRY_DELAY_SECONDS
        while (
            self.state_machine.omits_periodic_heartbeats
            and leader is not None
            and (now := boottime()) < deadline
        ):
            if all(
                one.state is PeerReplicationState.STREAMING
                for one in leader.peers.values()
                if one.is_responsive(now)
            ):
                return
            await asyncio.sleep(_RECONNECT_POLL_SECONDS)

    # Leases on demand

    def renew_lease(self) -> None:
        """Renew the lease of a hosted primary, which lets its lease expire while idle.

        See `PrimaryStateMachine.renew_lease_if_due`.
        """
        self._execute_effects(self.state_machine.renew_lease_if_due(boottime()))

    def on_query_rejected(self) -> None:
        """Refresh the followers' state after a primary in a shared host actor has rejected a query.

        Such a primary sends no heartbeats while idle, so its view of the followers may be stale. The refresh
        lets it judge the query's retry by their current state.
        """
        if self.state_machine.omits_periodic_heartbeats:
            self.resume_replication()

    async def has_lease(self) -> bool:
        """Return whether the primary's lease is valid now.

        A primary in a shared host actor lets its lease expire while idle, so it first tries to renew it.
        """
        leader = self.state_machine.leader
        now = boottime()
        if (
            leader is not None
            and self.state_machine.omits_periodic_heartbeats
            and not leader.holds_lease(now)
        ):
            decided = asyncio.Event()
            deadline = now + limits.PEER_UNRESPONSIVE_SECONDS
            on_release: _SendResponseCallback = lambda bookmark, error: decided.set()  # noqa: E731
            self.hold_response_until_committed(
                ResponseAwaitingCommit(on_release, leader.commit_position, False, deadline)
            )
            await decided.wait()
        return leader is not None and leader.holds_lease(boottime())

    def resume_replication(self) -> None:
        """Contact all followers, even unresponsive ones, and send each the entries or compaction request it lacks."""
        if self.state_machine.phase is not core.PrimaryPhase.OVER:
            for peer in self._follower_links:
                self._compaction.schedule_retry(peer)
            self._execute_effects(self.state_machine.send_due_heartbeats_and_probes(boottime()))
            self._leave_idle_state()

    def needs_to_contact_follower(self, follower: str) -> bool:
        """Return whether this follower is unresponsive, or may still lack a log entry or a compaction request."""
        leader = self.state_machine.leader
        if leader is None:
            return False
        return leader.commit_index.uncommitted_chunk_count > 0 or any(
            not one.is_responsive(boottime()) or self._compaction.is_awaiting_ack_from(one.id)
            for one in leader.peers.values()
            if one.follower_member is not None and one.follower_member.follower == follower
        )

    def request_membership_review(self) -> None:
        for due in self.membership_review_wakeups:
            due.set()

    def replace_member(self, former: Member, newcomer: Member) -> None:
        """Start to replace one member with another. Do nothing during another membership change."""
        current = self.state_machine.members.current
        following = tuple(newcomer if one == former else one for one in current)
        if former in current and newcomer not in current:
            self._execute_effects(self.state_machine.change_members(following, boottime()))

    def abandon_membership_change(self) -> None:
        """Abandon a membership change whose new follower has not caught up."""
        self._execute_effects(
            self.state_machine.change_members(self.state_machine.members.current, boottime())
        )

    async def send_request(
        self, member: Member, message: m.CreateLogRequest | m.LogStatusRequest
    ) -> WireMessage | None:
        """Send a request to a member's follower actor, even if that has lost its log, and return the response.

        Raises an `Error` if the follower is not connected or the call fails.
        """
        connection = self._get_follower_link(member).connection
        if connection is None:
            raise Unreachable(member.follower, "the primary has no connection to this follower")
        return await connection.call(message, limits.ACTOR_CALL_TIMEOUT_SECONDS)

    # Events from the peers

    def start_replica_stream(self, connection: Connection, message: m.ReplicaSubscribeRequest) -> None:
        """Start to stream the log to a replica over this connection.

        Raises `NotPrimary` if this primary is not ready or has been replaced.
        """
        peer = message.replica_actor_name
        leader = self.state_machine.leader
        if leader and message.commit_position.epoch > leader.epoch and leader.holds_lease(boottime()):
            # No later epoch exists while the lease runs: the replica has loaded a clone's entries from cold storage.
            connection.send_with_callback(
                m.ReplicaLogDiverged(self.state_machine.database_id, message.commit_position.epoch),
                lambda reply: None,
            )
        elif leader and message.commit_position.epoch > leader.epoch:
            self.renew_lease()  # this primary is then fenced, or has a lease at the replica's next attempt
        self._disconnect_replica(peer)
        self._replica_connections[peer] = connection
        try:
            effects = self.state_machine.add_replica(peer, message.commit_position, boottime())
        except Error:
            del self._replica_connections[peer]
            raise
        self._actor.spawn(self._wait_for_replica_disconnect(peer, connection))
        self._execute_effects(effects)

    def _get_follower_link(self, member: Member) -> ReconnectingActorLink:
        peer = follower_peer_id(member)
        if peer not in self._follower_links:
            self._follower_links[peer] = ReconnectingActorLink(
                self._actor,
                member.follower,
                on_up=lambda connection: self._on_peer_connected(peer),
                on_down=lambda: self._on_peer_disconnected(peer),
                handler=lambda connection, payload: None,
                on_demand=self.state_machine.omits_periodic_heartbeats,
            )
        return self._follower_links[peer]

    def _on_peer_connected(self, peer: str) -> None:
        self._compaction.schedule_retry(peer)
        self._execute_effects(self.state_machine.on_follower_connected(peer, boottime()))

    def _on_peer_disconnected(self, peer: str) -> None:
        self._replica_connections.pop(peer, None)
        self._replicas_given_epoch_table.discard(peer)
        if peer in self._outbox_by_peer:
            self._outbox_by_peer[peer].clear()
        self.state_machine.on_peer_disconnected(peer)

    def _disconnect_replica(self, peer: str) -> None:
        connection = self._replica_connections.pop(peer, None)
        if connection is not None:
            connection.close()
            self._on_peer_disconnected(peer)

    async def _wait_for_replica_disconnect(self, peer: str, connection: Connection) -> None:
        await connection.close_reason_future
        if self._replica_connections.get(peer) is connection:
            self._on_peer_disconnected(peer)

    def _on_peer_response(self, peer: str, reply: WireMessage | Error | None) -> None:
        if isinstance(reply, m.FollowerReply):
            self._execute_effects(self.state_machine.on_reply(peer, reply, boottime()))

    # Effects

    def _execute_effects(self, effects: Sequence[core.Effect]) -> None:
        """Carry out, in order, the actions that `PrimaryStateMachine` has returned, such as sending messages.

        Each append message is written to the network before the next is built.
        """
        for effect in effects:
            match effect:
                case SendQueryResponse():
                    cast("_SendResponseCallback", effect.request_token)(effect.bookmark, effect.error)
                case SendAppend():
                    self.write_batcher.flush()
                    if effect.peer_id not in self._outbox_by_peer:
                        assert self.state_machine.leader is not None, "only a leader ships chunks"
                        window = self.state_machine.leader.chunk_window
                        outbox = PeerOutbox(
                            window,
                            self._send_append,
                            self._on_log_chunks_unavailable,
                            self._actor.spawn,
                            self._wal_reads,
                        )
                        self._outbox_by_peer[effect.peer_id] = outbox
                    self._outbox_by_peer[effect.peer_id].send_or_queue(effect)
                case SendPromiseRequest():
                    self._send_epoch_promise_request(effect)
                case ForwardChunksToLaggingPeer():
                    self._send_append(effect, list(effect.chunks))
                case FetchChunksFromFollower():
                    self._fetch_log_chunks_from_follower(effect)
                case SendResetLogBase():
                    self._send_follower_log_rebase(effect)
                case lead.NotifyReplicaOfDivergence():
                    self._disconnect_diverged_replica(effect.peer_id)
                case lead.CommitPositionAdvanced():
                    self._last_commit_time_us = wall_us()
                    self._primary.on_committed()
                case _:
                    self._forward_effect_to_primary(effect)
        if self.is_heartbeat_timer_paused and self.state_machine.needs_tick(boottime()):
            self._leave_idle_state()

    def _leave_idle_state(self) -> None:
        self.is_heartbeat_timer_paused = False
        self._tick_loop_wake_event.set()
        for link in self._follower_links.values():
            link.trigger_reconnect_attempt()

    def _forward_effect_to_primary(self, effect: core.Effect) -> None:
        match effect:
            case core.BeginEpoch():
                self._primary.begin_epoch(effect.adopted)
            case core.ReplayLogIntoDatabase():
                self._primary.start_log_replay(effect.position)
            case ProposeMembers():
                self._primary.propose_membership(effect.members)
                self.request_membership_review()
            case lead.FencedByHigherEpoch():
                self._primary.on_fenced(effect.epoch)
            case _:
                raise TypeError(f"no one carries out {effect}")

    def _send_epoch_promise_request(self, effect: SendPromiseRequest) -> None:
        peer = follower_peer_id(effect.member)
        self._get_follower_link(effect.member).send_request_if_connected(
            effect.message, lambda reply: self._on_peer_response(peer, reply)
        )

    def _on_log_chunks_unavailable(self, peer: str, first: int) -> None:
        self._execute_effects(self.state_machine.on_chunks_unavailable(peer, first, boottime()))

    def _send_append(self, effect: SendAppend | ForwardChunksToLaggingPeer, chunks: list[bytes]) -> None:
        leader = self.state_machine.leader
        peer = effect.peer_id
        if leader is None or peer not in leader.peers or self.state_machine.phase is core.PrimaryPhase.OVER:
            return
        member = leader.peers[peer].follower_member
        if member is None:
            connection = self._replica_connections.get(peer)
        else:
            connection = (self._follower_links.get(peer) or self._get_follower_link(member)).connection
        if connection is None:
            return
        epochs: tuple[tuple[int, int], ...] = ()
        newest: Bookmark | None = None
        if (
            member is None
            and peer not in self._replicas_given_epoch_table
            and self.state_machine.log_history is not None
        ):
            self._replicas_given_epoch_table.add(peer)
            epochs = self.state_machine.log_history.epoch_table
            newest = leader.commit_position
        message = m.AppendRequest(
            self.state_machine.database_id,
            member.incarnation if member else "",
            effect.message_number,
            leader.epoch,
            self.state_machine.primary_data_directory_id,
            effect.previous_position,
            chunks,
            effect.end_position,
            effect.commit_position,
            self._last_commit_time_us,
            epochs,
            newest,
            self.state_machine.omits_periodic_heartbeats,
        )
        connection.send_with_callback(message, partial(self._on_peer_response, peer))

    def _fetch_log_chunks_from_follower(self, effect: FetchChunksFromFollower) -> None:
        request = m.ReadChunksRequest(
            self.state_machine.database_id,
            effect.source_follower.incarnation,
            effect.after_position,
            limits.FOLLOWER_LOG_BYTES_PER_READ,
        )
        self._get_follower_link(effect.source_follower).send_request_if_connected(
            request, lambda reply: self._on_chunks_fetched(effect, reply)
        )

    def _on_chunks_fetched(self, effect: FetchChunksFromFollower, reply: WireMessage | Error | None) -> None:
        if not isinstance(reply, m.FollowerReply):
            reply = m.NoSuchLog(self.state_machine.database_id, 0)
        chunks = (
            parse_chunks_metadata(reply.after_position, reply.chunks)
            if isinstance(reply, m.ReadChunksReply)
            else []
        )
        self._execute_effects(self.state_machine.on_fetch_reply(effect.peer_id, reply, chunks, boottime()))

    def _send_follower_log_rebase(self, effect: SendResetLogBase) -> None:
        leader = self.state_machine.leader
        member = (
            leader.peers[effect.peer_id].follower_member
            if leader and effect.peer_id in leader.peers
            else None
        )
        if leader is not None and member is not None:
            message = m.ResetLogBaseRequest(
                leader.database_id,
                member.incarnation,
                effect.message_number,
                leader.epoch,
                effect.new_log_base,
            )
            self._get_follower_link(member).send_request_if_connected(
                message, lambda reply: self._on_peer_response(effect.peer_id, reply)
            )

    def _disconnect_diverged_replica(self, peer: str) -> None:
        """Tell a replica that its log has diverged from the primary's, and disconnect it.

        `PrimaryStateMachine` no longer tracks the replica. A replica that does not rebuild its file must
        therefore request the stream again.
        """
        if peer in self._replica_connections:
            diverged = m.ReplicaLogDiverged(self.state_machine.database_id, self.state_machine.epoch)
            self._replica_connections[peer].send_with_callback(diverged, lambda reply: None)
            self._disconnect_replica(peer)

    async def _run_tick_loop(self) -> None:
        while True:
            for member in self.state_machine.followers_to_connect:
                self._get_follower_link(member).trigger_reconnect_attempt()
            self._close_former_member_links(
                {follower_peer_id(member) for member in self.state_machine.followers_to_connect}
            )
            # A host's primaries tick together, so their messages share one write, and one wake-up of each follower.
            self.write_batcher.is_multiplexed_flush_paused = True
            try:
                self._execute_effects(self.state_machine.tick(boottime()))
            finally:
                self.write_batcher.is_multiplexed_flush_paused = False
            if self.state_machine.is_log_chosen_at_takeover_lost(boottime()):
                raise Unreachable(
                    f"database {self.state_machine.database_name!r}",
                    "the primary is restarting, because no follower that responds has the log "
                    "that the primary chose during failover",
                )
            self._compaction.send_due_retries()
            leader = self.state_machine.leader
            if leader is not None and not leader.commit_index.uncommitted_chunk_count:
                self._wal_reads.clear()
            if self.state_machine.omits_periodic_heartbeats:
                await self._wait_until_tick_is_needed()
            await asyncio.sleep(_seconds_until_next_tick())

    async def _wait_until_tick_is_needed(self) -> None:
        leader = self.state_machine.leader
        if not self.state_machine.needs_tick(boottime()):
            self.is_heartbeat_timer_paused = True
            self._tick_loop_wake_event.clear()
            await self._tick_loop_wake_event.wait()
        elif leader is not None and leader.is_rejoining_or_replacing_follower:
            self.request_membership_review()

    def _close_former_member_links(self, contacts: set[str]) -> None:
        """Close the links to followers that are neither members nor joining."""
        for peer in [one for one in self._follower_links if one not in contacts]:
            self._follower_links.pop(peer).close()
