"""Misreadings by those who lead, and by sessions; each a small override of the part that it concerns."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from tests.simulation.core import primaries, sessions
from tests.simulation.core.history import Kind, Operation

from raylite.actors.core import leader, primary, progress, takeover
from raylite.actors.core.catch_up import PeerCatchUp
from raylite.actors.core.gate import QueryGate, ResponseAwaitingCommit, SendQueryResponse
from raylite.actors.core.history import LogHistory
from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.actors.core.progress import PeerProgress
from raylite.actors.core.quorum import Voters
from raylite.actors.core.sending import AppendSender, SendAppend
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.quorum import Member, Members, highest_value_reached_by_quorum
from raylite.protocol.replication import messages


def led_by(kind: type[leader.Leader]) -> type[primary.PrimaryStateMachine]:
    """A primary core whose leader is of this kind."""

    class Led(primary.PrimaryStateMachine):
        def _make_leader(self, adopted: takeover.LogChosenAtTakeover, now: float) -> leader.Leader:
            return kind(self.database_id, adopted, now, self._flow_limits)

    return Led


# Leaders


class CountsSequences(leader.Leader):
    """Believes a sequence, whatever the digest."""

    def _on_append_reply(
        self, peer: PeerProgress, reply: messages.AppendReply, now: float
    ) -> Sequence[leader.Effect]:
        window, sequence = self.chunk_window, reply.match_position.sequence
        if (
            window.chunk_ordinal_after_position(reply.match_position) is None
            and sequence >= window.start_position.sequence
        ):
            positions = [
                window.position_before_chunk(ordinal)
                for ordinal in range(window.first_chunk_ordinal, window.end_chunk_ordinal + 1)
            ]
            reached = [position for position in positions if position.sequence <= sequence][-1]
            reply = msgspec.structs.replace(reply, match_position=reached)
        return super()._on_append_reply(peer, reply, now)


class CountsOldEntries(leader.Leader):
    """Counts the adopted entries as committed once a quorum has them, and sends them alone to lagging peers."""

    def _make_peer_catch_up(self) -> PeerCatchUp:
        return SendsWhatWasAdopted(self.chunk_window, self.peers, self.commit_index, self._sender)

    def _on_append_reply(
        self, peer: PeerProgress, reply: messages.AppendReply, now: float
    ) -> Sequence[leader.Effect]:
        effects = super()._on_append_reply(peer, reply, now)
        adopted, committed = self.chunk_window.start_position, self.commit_index.position
        held = (
            highest_value_reached_by_quorum(self.voters.members, self.voters.acked_chunk_ordinal) >= 0
            and not self.chunk_window.first_chunk_ordinal
        )
        if not held or committed.sequence >= adopted.sequence:
            return effects
        self.commit_index.position = adopted
        return [leader.CommitPositionAdvanced(adopted), *effects]


class SendsWhatWasAdopted(PeerCatchUp):
    def is_in_leader_log(self, position: Bookmark, agreed: Bookmark) -> bool:
        return position.sequence <= self._window.start_position.sequence


class LeasedFromTheAnswer(leader.Leader):
    def _make_voters(self, members: Members, now: float) -> Voters:
        return VotersLeasedFromTheAnswer(members, self.peers, self.chunk_window, now)


class VotersLeasedFromTheAnswer(Voters):
    def _make_follower_progress(self, member: Member, now: float) -> PeerProgress:
        return PeerLeasedFromTheAnswer(
            progress.follower_peer_id(member), member, self._window.start_position, now
        )


class PeerLeasedFromTheAnswer(PeerProgress):
    def record_ack(
        self, number: int, now: float, *, lease_granted: bool, has_space: bool = True, wall_us: int = 0
    ) -> None:
        super().record_ack(number, now, lease_granted=lease_granted, has_space=has_space, wall_us=wall_us)
        self.lease_started_at = now


class AsksOneSetOnly(leader.Leader):
    """Takes a majority of the newest set for a quorum, of the lease and of who answers."""

    def _make_voters(self, members: Members, now: float) -> Voters:
        return VotersOfOneSet(members, self.peers, self.chunk_window, now)


class VotersOfOneSet(Voters):
    def _member_sets_needing_quorum(self) -> Members:
        return Members(self.members.incoming or self.members.current)


class EndsChangesEarly(leader.Leader):
    """Lets the new members alone count before the entry that names both sets is committed."""

    def _make_membership_change(self) -> leader.MembershipChange:
        return HastyMembership(self.voters, self.commit_index)


class HastyMembership(leader.MembershipChange):
    def on_commit_advanced(self) -> list[leader.ProposeMembers]:
        self._pending_entry_end = 0 if self._voters.members.incoming else self._pending_entry_end
        return super().on_commit_advanced()


class TalksMuch(leader.Leader):
    """A correct leader that sends a heartbeat before chunks, and an uncapped commit position to every peer."""

    def _make_append_sender(self) -> AppendSender:
        return TalkativeSender(self.chunk_window, self.commit_index, self._flow_limits)


class TalkativeSender(AppendSender):
    def _commit_position_to_send(self, peer: PeerProgress, end: int) -> Bookmark:
        return self._commit_index.position

    def send_pending_chunks(self, peer: PeerProgress, now: float) -> list[SendAppend]:
        behind = (
            peer.can_send_chunks(self._flow_limits.max_inflight_bytes)
            and peer.next_chunk_ordinal < self._window.end_chunk_ordinal
        )
        return [
            *([self.send_heartbeat(peer, now)] if behind else []),
            *super().send_pending_chunks(peer, now),
        ]


# Primaries


class WritesAdoptedTailIntoFile(primary.PrimaryStateMachine):
    def become_leader(self, adopted: takeover.LogChosenAtTakeover, now: float) -> list[primary.Effect]:
        return [*super().become_leader(adopted, now), primary.ReplayLogIntoDatabase(adopted.tail)]


class SkipsGateForReads(primary.PrimaryStateMachine):
    def _make_query_gate(self, leader: leader.Leader, history: LogHistory) -> QueryGate:
        return QueriesWithoutGateForReads(self.database_name, leader, history)


class QueriesWithoutGateForReads(QueryGate):
    def on_query_finished(self, waiting: ResponseAwaitingCommit, now: float) -> list[SendQueryResponse]:
        if waiting.is_write:
            return super().on_query_finished(waiting, now)
        return [SendQueryResponse(waiting.request_token, waiting.required_commit_position, None)]


class SkipsGateForErrors(primaries.Primary):
    def finish(self, waiting: ResponseAwaitingCommit, operation: Operation) -> None:
        if operation.kind is Kind.FAIL:
            self.carry_out([SendQueryResponse(waiting.request_token, waiting.required_commit_position, None)])
        else:
            super().finish(waiting, operation)


class ChecksNoLease(primary.PrimaryStateMachine):
    def _make_query_gate(self, leader: leader.Leader, history: LogHistory) -> QueryGate:
        return QueriesWithoutLease(self.database_name, leader, history)


class QueriesWithoutLease(QueryGate):
    def _release_responses(
        self, waiting: Sequence[ResponseAwaitingCommit], now: float
    ) -> list[SendQueryResponse]:
        return [SendQueryResponse(one.request_token, one.required_commit_position, None) for one in waiting]


class KeepsToTheMembersItWasTold(primary.PrimaryStateMachine):
    def _make_takeover(self, members: Members, jitter: float) -> takeover.PrimaryTakeover:
        return TakeoverByHint(self.database_id, members, self.primary_data_directory_id, jitter=jitter)


class TakeoverByHint(takeover.PrimaryTakeover):
    """Counts promises by the registry's copy of the members, not by the log's."""

    def on_reply(
        self, member: Member, reply: messages.FollowerReply, now: float
    ) -> takeover.LogChosenAtTakeover | None:
        if isinstance(reply, messages.EpochPromiseReply):
            reply = msgspec.structs.replace(reply, members=self.members)
        return super().on_reply(member, reply, now)


# Sessions


class AsksTwoAtOnce(sessions.Session):
    def ask(self) -> None:
        super().ask()
        if self.errand is not None and self.world.chance(0.3):
            sessions.Errand(self, self._operation(Kind.READ)).send()

    def ended(self, operation: Operation, bookmark: Bookmark | None) -> None:
        if self.errand is not None and operation is not self.errand.operation:
            return
        super().ended(operation, bookmark)


# Keys


class ForgetsWithoutKnowing(IdempotencyKeys):
    """Runs whatever it does not know."""

    def may_have_evicted_keys_since(self, since: int) -> bool:
        return False


class BeginsWithoutKeys(primaries.Primary):
    """Knows only the keys of its own epoch, and takes them for all."""

    def replayed(self) -> None:
        super().replayed()
        self.keys = IdempotencyKeys()
