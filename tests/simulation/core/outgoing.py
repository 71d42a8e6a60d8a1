"""A primary's connections: appends to followers and replicas, reads from followers, and the bytes of its window."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from tests.simulation.core.checkers import Checker
from tests.simulation.core.entries import NewChunk
from tests.simulation.core.network import Connection, Link
from tests.simulation.core.world import Process, World

from raylite.actors.core.catch_up import FetchChunksFromFollower, ForwardChunksToLaggingPeer, SendResetLogBase
from raylite.actors.core.leader import NotifyReplicaOfDivergence
from raylite.actors.core.progress import follower_peer_id
from raylite.actors.core.sending import SendAppend
from raylite.actors.core.takeover import SendPromiseRequest
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import NotPrimary
from raylite.protocol.quorum import Member
from raylite.protocol.replication import messages as m

if TYPE_CHECKING:
    from tests.simulation.core.followers import Answer
    from tests.simulation.core.primaries import Primary
    from tests.simulation.core.replicas import Replica

Effect = (
    SendAppend
    | SendPromiseRequest
    | ForwardChunksToLaggingPeer
    | FetchChunksFromFollower
    | SendResetLogBase
    | NotifyReplicaOfDivergence
)
READ_BYTES = 1500
MOST_GROUPED_CHUNKS = 5
LOST_BYTES = 0.02
"""The share of commits after which the bytes of some committed chunks are no longer available."""


class Outgoing:
    """What leaves a primary, and how answers come back."""

    def __init__(self, primary: Primary) -> None:
        self._primary = primary
        self.host = primary.around.cores.host(primary) if primary.around.on_demand else None
        self.notices_connections = True
        self._links: dict[str, Link] = {}
        self._replicas: dict[str, tuple[Replica, Connection]] = {}
        self._informed: set[str] = set()
        self._bytes: dict[int, bytes] = {}
        self._held_up: dict[str, deque[SendAppend]] = {}

    def link(self, members: Sequence[Member]) -> None:
        """Keeps a connection to each of these."""
        for member in members:
            peer = follower_peer_id(member)
            if peer not in self._links:
                if self.host:
                    self.host.link(member.follower)
                self._links[peer] = Link(
                    self._primary.around.network,
                    self._primary,
                    partial(self._primary.around.follower, member.follower),
                    partial(self._up, peer),
                    partial(self._down, peer),
                )

    def _up(self, peer: str, _: Connection) -> None:
        if self.notices_connections:
            self._primary.carry_out(self._primary.core.on_follower_connected(peer, self._primary.now()))

    def _down(self, peer: str) -> None:
        self._held_up.pop(peer, None)
        self._primary.core.on_peer_disconnected(peer)

    def carry_out(self, effect: Effect) -> None:
        """Sends what the core wants sent."""
        match effect:
            case SendAppend():
                self._send_from_window(effect)
            case SendPromiseRequest():
                self._ask(effect)
            case ForwardChunksToLaggingPeer():
                self._append(effect, list(effect.chunks))
            case FetchChunksFromFollower():
                self.read(effect.source_follower, effect.after_position, partial(self._fetched, effect))
            case SendResetLogBase():
                self._rebase(effect)
            case NotifyReplicaOfDivergence():
                self._diverge(effect.peer_id)

    # Followers

    def _post(self, member: Member, message: m.FollowerRequest, answer: Answer) -> None:
        self.link([member])
        connection = self._links[follower_peer_id(member)].connection
        if connection is None:
            return
        target = self._primary.around.follower(member.follower)
        if connection.acceptor is target:
            reply = partial(_send_back, connection, target, answer)
            connection.send(self._primary, partial(target.receive, message, reply))
        else:
            connection.break_()

    def _ask(self, effect: SendPromiseRequest) -> None:
        """Asks for a promise."""
        peer = follower_peer_id(effect.member)
        self._post(effect.member, effect.message, partial(self._received, peer))

    def release(self, member: Member) -> None:
        """Tells a follower that the lease is given up."""
        core = self._primary.core
        self._post(member, m.ReleaseLeaseRequest(core.database_id, member.incarnation, core.epoch), _ignore)

    def compact(self, member: Member, held: Bookmark) -> None:
        """Tells a follower what cold storage holds."""
        self._post(
            member, m.CompactLogRequest(self._primary.core.database_id, member.incarnation, held), _ignore
        )

    def _rebase(self, effect: SendResetLogBase) -> None:
        """Restart a follower's log after the entries that the other followers have compacted."""
        leader = self._primary.core.leader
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
            self._post(member, message, partial(self._received, effect.peer_id))

    def read(self, member: Member, after: Bookmark, answer: Answer) -> None:
        """Asks a follower for what follows `after`."""
        self._post(
            member,
            m.ReadChunksRequest(self._primary.core.database_id, member.incarnation, after, READ_BYTES),
            answer,
        )

    def _fetched(self, effect: FetchChunksFromFollower, reply: m.FollowerReply) -> None:
        primary = self._primary
        chunks = (
            primary.around.cores.describe(reply.after_position, reply.chunks)
            if isinstance(reply, m.ReadChunksReply)
            else []
        )
        primary.carry_out(primary.core.on_fetch_reply(effect.peer_id, reply, chunks, primary.now()))

    def _received(self, peer: str, reply: m.FollowerReply, lease=None) -> None:
        self._primary.carry_out(self._primary.core.on_reply(peer, reply, self._primary.now(), lease))
        leader = self._primary.core.leader
        if (
            isinstance(reply, m.LogMismatch | m.StaleEpoch)
            and leader is not None
            and leader.conflicting_follower_commits
        ):
            self._primary.around.checkers.violated(
                Checker.KEPT, f"the leader reports data loss: {leader.conflicting_follower_commits}"
            )

    # Appends

    def add(self, made: Sequence[NewChunk], first: int) -> None:
        """Takes the bytes of new chunks."""
        for ordinal, one in enumerate(made, first):
            self._bytes[ordinal] = one.encoded

    def shrink(self, world: World) -> None:
        """Forgets what the window has forgotten, and now and then more of what is committed."""
        leader = self._primary.core.leader
        assert leader is not None, "a leader commits"
        committed = leader.chunk_window.chunk_ordinal_after_position(leader.commit_position)
        if committed is not None and world.chance(LOST_BYTES):
            for ordinal in [one for one in self._bytes if one < committed]:
                del self._bytes[ordinal]

    def _send_from_window(self, effect: SendAppend) -> None:
        """Sends an append now if its bytes are at hand and nothing waits before it."""
        waiting = self._held_up.get(effect.peer_id)
        data = [
            self._bytes.get(ordinal)
            for ordinal in range(effect.first_chunk_ordinal, effect.end_chunk_ordinal)
        ]
        chunks = [one for one in data if one is not None]
        if waiting is None and len(chunks) == len(data):
            self._append(effect, chunks)
        elif waiting is None:
            self._held_up[effect.peer_id] = deque([effect])
            self._primary.after(0.005 * self._primary.world.random.random(), partial(self._missing, effect))
        else:
            waiting.append(effect)

    def _missing(self, effect: SendAppend) -> None:
        waiting = self._held_up.get(effect.peer_id)
        if waiting is None or waiting[0] is not effect:
            return
        del self._held_up[effect.peer_id]
        primary = self._primary
        primary.carry_out(
            primary.core.on_chunks_unavailable(effect.peer_id, effect.first_chunk_ordinal, primary.now())
        )

    def _append(self, effect: SendAppend | ForwardChunksToLaggingPeer, chunks: list[bytes]) -> None:
        leader = self._primary.core.leader
        if leader is None or effect.peer_id not in leader.peers:
            return
        member = leader.peers[effect.peer_id].follower_member
        message = m.AppendRequest(
            self._primary.core.database_id,
            member.incarnation if member else "",
            effect.message_number,
            leader.epoch,
            self._primary.core.primary_data_directory_id,
            effect.previous_position,
            chunks,
            effect.end_position,
            effect.commit_position,
            1,
            () if member else self._epochs(effect.peer_id),
            omits_periodic_heartbeats=self._primary.core.omits_periodic_heartbeats,
        )
        answer = partial(self._received, effect.peer_id)
        is_grouped = self.host and isinstance(effect, SendAppend) and len(chunks) <= MOST_GROUPED_CHUNKS
        if member is None:
            self._send(effect.peer_id, message)
        elif not (is_grouped and self.host.send(member.follower, [message], answer)):
            self._post(member, message, answer)

    def _epochs(self, peer: str) -> tuple[tuple[int, int], ...]:
        history = self._primary.core.log_history
        if peer in self._informed or history is None:
            return ()
        self._informed.add(peer)
        return history.epoch_table

    # Replicas

    def follow(self, replica: Replica, connection: Connection, message: m.ReplicaSubscribeRequest) -> None:
        """A replica asks for the stream over this connection; one that is not open yet closes it."""
        peer = message.replica_actor_name
        self._drop(peer)
        self._replicas[peer] = (replica, connection)
        try:
            effects = self._primary.core.add_replica(peer, message.commit_position, self._primary.now())
        except NotPrimary:
            del self._replicas[peer]
            connection.close(self._primary)
            return
        connection.on_close(self._primary, partial(self._replica_gone, peer, connection))
        self._primary.carry_out(effects)

    def _drop(self, peer: str) -> None:
        if peer in self._replicas:
            _, connection = self._replicas[peer]
            connection.close(self._primary)

    def _replica_gone(self, peer: str, connection: Connection) -> None:
        if peer in self._replicas and self._replicas[peer][1] is connection:
            del self._replicas[peer]
            self._informed.discard(peer)
            self._down(peer)

    def _send(self, peer: str, message: m.AppendRequest | m.ReplicaLogDiverged) -> None:
        if peer in self._replicas:
            replica, connection = self._replicas[peer]
            answer = partial(_send_back, connection, replica, partial(self._received, peer))
            connection.send(self._primary, partial(replica.stream, message, answer))

    def _diverge(self, peer: str) -> None:
        """Tells a replica that what it holds is not in the log; one that missed it asks for the stream again."""
        self._send(peer, m.ReplicaLogDiverged(self._primary.core.database_id, self._primary.core.epoch))
        self._informed.discard(peer)
        self._drop(peer)


def _send_back(connection: Connection, sender: Process, answer: Answer, message: m.FollowerReply) -> None:
    connection.send(sender, partial(answer, message))


def _ignore(reply: m.FollowerReply) -> None:
    """Nobody waits for this answer."""
