"""Carries out the effects of a `PrimaryStateMachine`: connects to followers and replicas, and sends them the log."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Protocol, cast

from raylite.actors.core import leader as lead
from raylite.actors.core import primary as core
from raylite.actors.core.catch_up import FetchChunksFromFollower, ForwardChunksToLaggingPeer, SendResetLogBase
from raylite.actors.core.entry_writer import NewlyWrittenChunk
from raylite.actors.core.gate import ResponseAwaitingCommit, SendQueryResponse
from raylite.actors.core.host_lease import HeldHostLease
from raylite.actors.core.leader import ProposeMembers
from raylite.actors.core.progress import PeerReplicationState, follower_peer_id
from raylite.actors.core.sending import SendAppend
from raylite.actors.core.takeover import LogChosenAtTakeover, SendPromiseRequest
from raylite.actors.hosting import SharedProcessResources
from raylite.actors.primary.compaction import CompactionRequester
from raylite.actors.primary.evidence import supply_known_commit_to_takeover
from raylite.actors.primary.follower_link import FollowerLink
from raylite.actors.primary.log_reader import LogReader
from raylite.actors.primary.outbox import PeerOutbox, SharedWalReads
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


class ReplicatorCallbacks(Protocol):
    """The callbacks through which a `Replicator` drives its primary."""

    def begin_epoch(self, adopted: LogChosenAtTakeover) -> None:
        """Create the epoch's first entry, and pass it to `Replicator.replicate`."""

    def start_log_replay(self, position: Bookmark) -> None:
        """Bring the database file up to this committed entry, then call `Replicator.on_replay_finished`."""

    async def read_compacted_entries(self, after: Bookmark, base: Bookmark) -> list[bytes]:
        """Return the next log chunks from cold storage, or none if it lacks them. An `Error` causes a retry."""

    def propose_membership(self, members: Members) -> None:
        """Create an entry that changes the membership, and pass it to `Replicator.replicate`."""

    def start_membership_tasks(self) -> None:
        """Start the tasks that rejoin and replace followers, unless they run."""

    def on_committed(self) -> None:
        """Handle an advance of the commit index."""

    def on_fenced(self, epoch: int) -> None:
        """End the primary, because the followers have promised a higher epoch."""


class Replicator:
    """Sends a primary's log to its followers and replicas for one epoch. Call all methods on the event loop.

    Attributes:
        is_idle: Whether the primary gets no ticks. A hosted primary gets none while it has no work.
        membership_review_wakeups: The events that wake the tasks that rejoin and replace followers.
    """

    def __init__(
        self,
        service: ActorService,
        owner: ReplicatorCallbacks,
        primary_core: core.PrimaryStateMachine,
        process: SharedProcessResources,
    ) -> None:
        self.state_machine = primary_core
        self.write_batcher = service.write_batcher
        self._actor = service
        self._primary = owner
        self._follower_links: dict[str, FollowerLink] = {}
        self._linked_members: tuple[Member, ...] = ()
        self._outbox_by_peer: dict[str, PeerOutbox] = {}
        self._replica_connections: dict[str, Connection] = {}
        self._replicas_given_epoch_table: set[str] = set()
        self._last_commit_time_us = 0
        self._wal_reads = SharedWalReads()
        self._deferred_send_timer: asyncio.TimerHandle | None = None
        self.is_idle = self._skips_tick = False
        self._ticker = process.ticker
        self._host_links = process.host_links
        self.membership_review_wakeups: list[asyncio.Event] = []
        self._compaction = CompactionRequester(self.state_machine, self._get_follower_link)
        self._log_reader = LogReader(primary_core, self._get_follower_link, process.log_read_budget)
        self.read_log_from_followers = self._log_reader.read
        self._catch_up_slots = process.catch_up_slots
        self._wanted_fetches: dict[str, FetchChunksFromFollower] = {}
        self._members_before_sleep: tuple[Member, ...] = ()
        if primary_core.leader is not None:
            self._continue_after_sleep()
            return
        service.spawn(
            supply_known_commit_to_takeover(primary_core.takeover, service, primary_core.database_name)
        )
        self._ticker.add(self._tick)
        asyncio.get_running_loop().call_soon(self._tick)

    def _continue_after_sleep(self) -> None:
        assert self._host_links is not None, "only a guest sleeps"
        self.is_idle = True
        self._last_commit_time_us = wall_us()
        self._members_before_sleep = self.state_machine.members.current
        for member in self._members_before_sleep:
            if (since := self._host_links[member.follower].silent_since) is not None:
                self.state_machine.on_follower_silent(member.follower, since)

    @property
    def needs_wal(self) -> bool:
        """Whether an entry awaits its quorum, or is being read from the WAL for a peer."""
        leader = self.state_machine.leader
        return bool(leader and leader.commit_index.uncommitted_chunk_count) or any(
            one.is_reading_wal for one in self._outbox_by_peer.values()
        )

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
        self._skips_tick = self.is_idle  # a tick later, even the slower followers have replied
        self._execute_effects(self.state_machine.replicate(chunks, boottime(), defer=defer))

    def on_replay_finished(self) -> None:
        """Tell the state machine that the primary has replayed the log into its database file during startup."""
        self._execute_effects(self.state_machine.on_replay_finished())

    def hold_response_until_committed(self, waiting: ResponseAwaitingCommit) -> None:
        """Hold the response of a finished query until everything that the query may have seen is committed."""
        effects = self.state_machine.on_query_finished(waiting, boottime())
        if len(effects) == 1 and type(sent := effects[0]) is SendQueryResponse:  # an idle primary stays idle
            cast("_SendResponseCallback", sent.request_token)(sent.bookmark, sent.error)
        else:
            self._execute_effects(effects)

    def stop(self) -> None:
        """End the epoch, and fail the responses that still wait for their log entries to commit."""
        self._execute_effects(self.state_machine.stop())
        self._ticker.remove(self._tick)

    async def release_lease(self) -> None:
        """Release the lease, so that the next primary need not wait for it to expire."""
        for member in self.state_machine.members.all_members:
            release = m.ReleaseLeaseRequest(
                self.state_machine.database_id, member.incarnation, self.state_machine.epoch
            )
            if follower_peer_id(member) in self._follower_links or member in self._members_before_sleep:
                self._get_follower_link(member).send_after_appends(release, lambda reply: None)
        await asyncio.sleep(0)

    def compact_follower_logs(self, uploaded: Bookmark) -> None:
        """Ask the followers to compact their logs up to this committed entry, which cold storage holds."""
        self._execute_effects(self.state_machine.broadcast_commit_position(boottime()))
        self._compaction.request_compaction(uploaded)
        self._execute_effects(self.state_machine.evict_chunks_through(uploaded, boottime()))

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

    # Hosted primaries

    def refresh_follower_states(self) -> None:
        """Have a hosted primary contact its followers, for example after it has rejected a query.

        It sends no heartbeats while idle, so its view of them may be stale.
        """
        if self.state_machine.omits_periodic_heartbeats:
            self.resume_replication()

    async def has_lease(self) -> bool:
        """Return whether the primary's lease is valid now.

        A hosted primary whose lease has lapsed first tries to renew it.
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
        self._primary.start_membership_tasks()
        for due in self.membership_review_wakeups:
            due.set()

    def replace_member(self, former: Member, newcomer: Member) -> None:
        """Start to replace one member with another. Do nothing during another membership change."""
        current = self.state_machine.members.current
        following = tuple(newcomer if one == former else one for one in current)
        if former in current and newcomer not in current:
            self._execute_effects(self.state_machine.change_members(following, boottime()))
            if newcomer in self.state_machine.followers_to_connect:
                # The link to a member from before a sleep waits for a message, and a newcomer gets none unconnected.
                self._get_follower_link(newcomer).start()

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
            self.refresh_follower_states()  # this primary is then fenced, or has a lease at the replica's next attempt
        self._disconnect_replica(peer)
        self._replica_connections[peer] = connection
        try:
            effects = self.state_machine.add_replica(peer, message.commit_position, boottime())
        except Error:
            del self._replica_connections[peer]
            raise
        self._actor.spawn(self._wait_for_replica_disconnect(peer, connection))
        self._execute_effects(effects)

    def _get_follower_link(self, member: Member) -> FollowerLink:
        peer = follower_peer_id(member)
        if peer not in self._follower_links:
            self._linked_members = ()  # the next tick checks that the link is still needed
            self._follower_links[peer] = FollowerLink(
                self._actor,
                member.follower,
                self._host_links,
                on_up=lambda connection: self._on_peer_connected(peer),
                on_down=lambda: self._on_peer_disconnected(peer),
                on_reply=partial(self._on_append_reply, peer),
                is_lazy=member in self._members_before_sleep,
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

    def _on_append_reply(self, peer: str, reply: m.FollowerReply | None, lease: HeldHostLease | None) -> None:
        if reply is not None:
            effects = self.state_machine.on_reply(peer, reply, boottime(), lease)
            if effects or self.is_idle:
                self._execute_effects(effects)

    # Effects

    def _execute_effects(self, effects: Sequence[core.Effect]) -> None:
        """Carry out, in order, the actions that `PrimaryStateMachine` has returned, such as sending messages."""
        for effect in effects:
            if type(effect) is SendAppend:  # a class pattern is several times slower
                (self._outbox_by_peer.get(effect.peer_id) or self._add_outbox(effect.peer_id)).send_or_queue(
                    effect
                )
            elif type(effect) is SendQueryResponse:
                cast("_SendResponseCallback", effect.request_token)(effect.bookmark, effect.error)
            elif type(effect) is lead.CommitPositionAdvanced:
                self._last_commit_time_us = wall_us()
                self._primary.on_committed()
            elif type(effect) is lead.AnnounceCommit:
                for peer in effect.peer_ids:
                    self._follower_links[peer].announce_commit(
                        self.state_machine.database_id, effect.position
                    )
            else:
                self._execute_rare_effect(effect)
        if self.is_idle and self.state_machine.needs_tick(boottime()):
            self._leave_idle_state()

    def _add_outbox(self, peer: str) -> PeerOutbox:
        assert self.state_machine.leader is not None, "only a leader ships chunks"
        outbox = self._outbox_by_peer[peer] = PeerOutbox(
            self.state_machine.leader.chunk_window,
            self._send_append,
            self._on_log_chunks_unavailable,
            self._actor.spawn,
            self._wal_reads,
        )
        return outbox

    def _leave_idle_state(self) -> None:
        self.is_idle = False
        self._ticker.add(self._tick)
        self._reconnect()

    def _reconnect(self) -> None:
        for link in self._follower_links.values():
            link.trigger_reconnect_attempt()

    def _execute_rare_effect(self, effect: core.Effect) -> None:
        match effect:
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
        machine = self.state_machine
        leader = machine.leader
        peer = effect.peer_id
        if leader is None or peer not in leader.peers or machine.phase is core.PrimaryPhase.OVER:
            return
        member = leader.peers[peer].follower_member
        epochs: tuple[tuple[int, int], ...] = ()
        newest: Bookmark | None = None
        if member is None:
            if peer not in self._replica_connections:
                return
            if peer not in self._replicas_given_epoch_table and machine.log_history is not None:
                self._replicas_given_epoch_table.add(peer)
                epochs = machine.log_history.epoch_table
                newest = leader.commit_position
        message = m.AppendRequest(
            machine.database_id,
            member.incarnation if member else "",
            effect.message_number,
            leader.epoch,
            machine.primary_data_directory_id,
            effect.previous_position,
            chunks,
            effect.end_position,
            effect.commit_position,
            self._last_commit_time_us,
            epochs,
            newest,
            machine.omits_periodic_heartbeats,
        )
        if member is None:
            self.write_batcher.flush()  # the responses of the commit go first
            self._replica_connections[peer].send_with_callback(message, partial(self._on_peer_response, peer))
        else:
            link = self._follower_links.get(peer) or self._get_follower_link(member)
            link.send_append(message, may_group=type(effect) is SendAppend)

    def _fetch_log_chunks_from_follower(self, effect: FetchChunksFromFollower) -> None:
        """Start a read for a lagging peer. The leader repeats an overdue request, which must not add a second read."""
        if effect.peer_id not in self._wanted_fetches:
            self._actor.spawn(self._fetch_for_peer(effect.peer_id))
        self._wanted_fetches[effect.peer_id] = effect

    async def _fetch_for_peer(self, peer: str) -> None:
        is_takeover = self.state_machine.phase is core.PrimaryPhase.COMMITTING
        priority = m.ReadPriority.TAKEOVER if is_takeover else m.ReadPriority.CATCH_UP
        reply = None
        async with nullcontext() if is_takeover else self._catch_up_slots:
            effect = self._wanted_fetches[peer]
            if self._is_lagging(peer):
                with suppress(Error):  # the leader asks again
                    reply = await self._log_reader.read_from_follower(
                        effect.source_follower, effect.after_position, priority
                    )
        if isinstance(reply, m.PositionNotFound) and peer in self._replica_connections:
            reply = await self._read_from_cold_storage(reply)
        wanted = self._wanted_fetches.pop(peer)
        if reply is not None and wanted.after_position == effect.after_position:
            self._on_chunks_fetched(effect, reply)
        elif wanted is not effect:
            self._fetch_log_chunks_from_follower(wanted)

    async def _read_from_cold_storage(self, missing: m.PositionNotFound) -> WireMessage | None:
        """Let a replica that was cut off keep its file. It would discard that if the leader got `missing`."""
        after, base = missing.after_position, missing.log_base_position
        if not 0 < after.sequence < base.sequence:
            return missing
        with suppress(Error):  # the leader asks again
            chunks = await self._primary.read_compacted_entries(after, base)
            return m.ReadChunksReply(missing.database_id, after, chunks, base, base) if chunks else missing
        return None

    def _is_lagging(self, peer: str) -> bool:
        leader = self.state_machine.leader
        return (
            self.state_machine.phase is not core.PrimaryPhase.OVER
            and leader is not None
            and peer in leader.peers
            and leader.peers[peer].state in (PeerReplicationState.CATCHING_UP, PeerReplicationState.PROBING)
        )

    def _on_chunks_fetched(self, effect: FetchChunksFromFollower, reply: WireMessage) -> None:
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

    def _tick(self) -> None:
        try:
            if self._skips_tick:
                self._skips_tick = False
            elif self.state_machine.phase is not core.PrimaryPhase.OVER:
                self._do_timed_work(boottime())
        except Exception as error:  # noqa: BLE001 - one guest's fault must not end its host
            self._ticker.remove(self._tick)
            self._actor.environment.crash_and_restart_actor(error)

    def _do_timed_work(self, now: float) -> None:
        machine = self.state_machine
        if (members := machine.followers_to_connect) != self._linked_members:
            self._link_to(members)
        self._execute_effects(machine.tick(now))
        if machine.is_log_chosen_at_takeover_lost(now):
            raise Unreachable(
                f"database {machine.database_name!r}",
                "the primary is restarting, because no follower that responds has the log "
                "that the primary chose during failover",
            )
        self._compaction.send_due_retries()
        leader = machine.leader
        if leader is not None and not leader.commit_index.uncommitted_chunk_count:
            self._wal_reads.clear()
        if not machine.needs_tick(now):
            self.is_idle = True
            self._ticker.remove(self._tick)
        elif machine.omits_periodic_heartbeats:
            self._reconnect()
            if leader is not None and leader.is_rejoining_or_replacing_follower:
                self.request_membership_review()

    def _link_to(self, members: tuple[Member, ...]) -> None:
        """Open links to these followers, and close the links to all others."""
        wanted = [self._get_follower_link(one) for one in members]
        self._linked_members = members
        for peer in [peer for peer, link in self._follower_links.items() if link not in wanted]:
            self._follower_links.pop(peer).close()
