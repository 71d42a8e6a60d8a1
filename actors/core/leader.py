"""The leader of one epoch: ships entries to followers and replicas, and confirms them (docs/internals/protocol.md).

Followers are voters, replicas are learners: the same messages, but only voters count. The leader knows pieces, not
bytes: effects name pieces by ordinal or carry what was fetched, the shell turns them into `Append`s.

`Membership` changes the members, one change at a time, by entries of the log itself: first both sets count, then the
new one alone. Members count from when they are written; the next step waits until they are confirmed.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from raylite.actors.core import messages as m
from raylite.actors.core.catch_up import CatchingUp, Fetch, Forward, Rebase
from raylite.actors.core.chunk import Chunk
from raylite.actors.core.progress import Peer, State, peer_of
from raylite.actors.core.quorum import CommitIndex, Voters
from raylite.actors.core.sending import DEFAULT_BOUNDS, Bounds, Ship, Shipping
from raylite.actors.core.takeover import Adopted
from raylite.actors.core.window import Window
from raylite.policies.bookmark import Bookmark
from raylite.policies.limits import CLOCK_SECONDS
from raylite.policies.quorum import Member, Members, is_quorum


class Propose(msgspec.Struct, frozen=True):
    """Make an entry of kind MEMBERS and give it to `Leader.propose`."""

    members: Members


class Membership:
    """Where a change of the members is: it waits for newcomers (`target`), for its entry (`_proposed`), or for a
    quorum.

    `_written`: the ordinal that the newest members' entry ends at, 0 once it is confirmed; `_begins`: nothing is
    confirmed yet, so what was adopted may be held by a follower alone that is no member; `_is_named`: an entry of this
    reign names the members.
    """

    def __init__(self, voters: Voters, commit_index: CommitIndex) -> None:
        self._voters, self._commit_index = voters, commit_index
        self.target: tuple[Member, ...] = ()
        self._proposed: Members | None = None
        self._written = 0
        self._begins = True
        self._is_named = False

    @property
    def awaited(self) -> tuple[Member, Member] | None:
        """Who is to be replaced, and the newcomer that does not hold everything yet; None if that is nobody."""
        pairs = zip(self._voters.members.current, self.target, strict=False)
        return next((pair for pair in pairs if pair[0] != pair[1]), None)

    @property
    def is_under_way(self) -> bool:
        """Whether a change was begun, here or by a predecessor, and is not confirmed to have ended."""
        changes = self.target or self._proposed or self._voters.members.following
        return bool(changes or self._written or self._begins)

    def change(self, following: tuple[Member, ...], now: float) -> list[Propose]:
        """Begin to replace the members by `following`; newcomers must hold everything confirmed first.

        Nothing happens while a change is in the log; one that still waits for its newcomers is given up for this one,
        which is none if the members stay who they are.
        """
        under_way = self._voters.members.following or self._proposed is not None
        if under_way or not self._commit_index.has_committed_in_epoch:
            return []
        self.target = following if following != self._voters.members.current else ()
        self._voters.drop_former(following)
        self._voters.add(following, now)
        return self.newcomers_heard()

    def newcomers_heard(self) -> list[Propose]:
        """Who waits for newcomers goes on once all of them hold what is confirmed."""
        if not self.target or self._proposed is not None or not self._are_ready():
            return []
        target, self.target = self.target, ()
        return self._propose(Members(self._voters.members.current, target))

    def name_again(self) -> list[Propose]:
        """A member missed the founding of its log, and knows no members: one entry of the reign names them to all."""
        if self._is_named or self._proposed is not None or not self._commit_index.has_committed_in_epoch:
            return []
        return self._propose(self._voters.members)

    def written(self, members: Members, ordinal: int, now: float) -> None:
        """The entry of these members is in the window and ends at `ordinal`."""
        self._is_named = True
        self._proposed, self._written = None, ordinal
        self._voters.use(members, now)

    def committed(self) -> list[Propose]:
        """More of the log is confirmed."""
        following = self._voters.members.following
        if self._written > self._commit_index.ordinal:
            return []
        if not (self._written or self.target or following or self._begins):
            return []
        self._written, self._begins = 0, False
        if following:
            return self._propose(Members(following)) if self._proposed is None else []
        self._voters.drop_former(self.target)
        return self.newcomers_heard()

    def _are_ready(self) -> bool:
        current = self._voters.members.current
        newcomers = [member for member in self.target if member not in current]
        committed = self._commit_index.ordinal
        return self.target != current and all(self._voters.acked(one) >= committed for one in newcomers)

    def _propose(self, members: Members) -> list[Propose]:
        self._proposed = members
        return [Propose(members)]


class Committed(msgspec.Struct, frozen=True):
    """Everything up to this entry is confirmed."""

    position: Bookmark


class Fenced(msgspec.Struct, frozen=True):
    """A higher epoch was promised: this leader is over."""

    epoch: int


class Diverge(msgspec.Struct, frozen=True):
    """Tell a replica that what it holds is not in the log."""

    peer: str


Effect = Ship | Forward | Fetch | Rebase | Committed | Fenced | Diverge | Propose


class Leader:
    """One reign. peers: followers and replicas by id.

    voters: of the peers, those whose word counts; confirmation: how far the log is confirmed.
    lacks_room: a follower has said that its disk has little room, and not yet that it has more.
    clock_us: what to add to this process's own seconds, in microseconds, to have the time; None: its own clock tells.
    """

    def __init__(self, database: str, adopted: Adopted, now: float, bounds: Bounds = DEFAULT_BOUNDS) -> None:
        self.database, self.epoch = database, adopted.epoch
        self.clock_us, self._clock_is_exact = adopted.clock_us, False
        self.fenced = self.lacks_room = False
        self.window = Window(adopted.tail)
        self.peers: dict[str, Peer] = {}
        self.voters = self._make_voters(adopted.members, now)
        # The log may end with the very entry by which the follower that alone holds it is a member no more.
        self.voters.add((adopted.source,), now)
        self.commit_index = CommitIndex(self.window, self.voters, adopted.committed, now)
        self._membership = self._make_membership()
        self._bounds = bounds
        self._shipping = self._make_shipping()
        self._catching_up = self._make_catching_up()

    def _make_voters(self, members: Members, now: float) -> Voters:
        return Voters(members, self.peers, self.window, now)

    def _make_replica(self, replica: str, committed: Bookmark, now: float) -> Peer:
        return Peer(replica, None, committed, now)

    def _make_membership(self) -> Membership:
        return Membership(self.voters, self.commit_index)

    def _make_shipping(self) -> Shipping:
        return Shipping(self.window, self.commit_index, self._bounds)

    def _make_catching_up(self) -> CatchingUp:
        return CatchingUp(self.window, self.peers, self.commit_index, self._shipping)

    # What others may rely on

    @property
    def members(self) -> Members:
        """The members that count now."""
        return self.voters.members

    @property
    def changes_members(self) -> bool:
        """Whether others may count soon, or it is not certain yet who does."""
        return self._membership.is_under_way

    @property
    def awaited(self) -> tuple[Member, Member] | None:
        """See `Membership.awaited`."""
        return self._membership.awaited

    def gets_on(self, newcomer: Member, now: float) -> bool:
        """Whether it answers, and takes what it is sent."""
        peer = self.peers[peer_of(newcomer)]
        return peer.answers(now) and not (peer.full or peer.refuses)

    @property
    def heals(self) -> bool:
        """Whether a follower is about to join anew or to be replaced: it needs this leader for that."""
        return self.changes_members or any(one.refuses for one in self.peers.values())

    @property
    def conflicts(self) -> dict[Member, Bookmark]:
        """The followers that hold confirmed entries which this log lacks, with their confirmed marks."""
        return {one.member: one.conflict for one in self.peers.values() if one.member and one.conflict}

    @property
    def committed(self) -> Bookmark:
        """The newest confirmed entry."""
        return self.commit_index.position

    @property
    def agreeing(self) -> list[Member]:
        """The followers whose logs hold this leader's up to where its window begins."""
        return self.voters.holding(self.window.first)

    def is_stranded(self, now: float) -> bool:
        """Whether a quorum says that it does not have the log that was taken over, and nobody answers who does."""
        there = [peer for peer in self.peers.values() if peer.member is not None and peer.connected]
        without = [peer.member for peer in there if peer.member and peer.state is State.CATCHING_UP]
        has_log = any(peer.acked >= self.window.first and peer.answers(now) for peer in there)
        return not has_log and is_quorum(self.members, without)

    def has_committed(self, position: Bookmark, agreed: Bookmark) -> bool:
        """Whether this place, read from one of the `agreeing`, is confirmed, or within an entry that is.

        agreed: where the window began when they were asked for.
        """
        return position.sequence <= self.committed.sequence and self._catching_up.is_own(position, agreed)

    def may_answer(self, now: float) -> bool:
        """Whether the lease runs: no other leader can have confirmed anything by now."""
        return not self.fenced and now < self.voters.leased_until()

    # Events

    def propose(self, chunks: Sequence[Chunk], now: float) -> list[Effect]:
        """New pieces of this reign, in order, each following the last one proposed."""
        for chunk in chunks:
            self.window.add(chunk)
            if chunk.members is not None and chunk.last:
                self._membership.written(chunk.members, self.window.end, now)
        return [ship for peer in self.peers.values() for ship in self._shipping.pump(peer, now)]

    def change_members(self, following: tuple[Member, ...], now: float) -> Sequence[Effect]:
        """Begin to replace the members by `following`, unless a change is under way or nothing is confirmed yet."""
        return self._membership.change(following, now)

    def connected(self, peer_id: str, now: float) -> list[Effect]:
        """A follower's connection is there: find out what it holds."""
        peer = self.peers.get(peer_id)
        return [] if peer is None else [self._shipping.probe(peer, now)]

    def follow(self, replica: str, committed: Bookmark, now: float) -> Sequence[Effect]:
        """A replica's connection is there, and it holds the log up to `committed`."""
        peer = self.peers[replica] = self._make_replica(replica, committed, now)
        ordinal = self.window.find(committed)
        if ordinal is not None:
            peer.stream_from(ordinal, committed)
            return self._shipping.push(peer, now)
        if committed.sequence >= self.window.start.sequence:
            return self._diverge(peer)
        return self._catching_up.begin(peer, committed, now)

    def lost(self, peer_id: str) -> None:
        """The connection is gone; a replica is forgotten, a follower stays a member."""
        peer = self.peers.get(peer_id)
        if peer is None:
            return
        peer.disconnect()
        if peer.member is None:
            del self.peers[peer_id]

    def isolate(self, peer_id: str, committed: Bookmark, now: float) -> None:
        """Leave the log of this follower untouched: it has a confirmed entry that this log lacks."""
        peer = self.peers[peer_id]
        peer.heard(now)
        peer.isolate(committed)

    def missing(self, peer_id: str, first: int, now: float) -> Sequence[Effect]:
        """The shell no longer has the bytes of ordinal `first`, which it was to ship: a follower has them."""
        peer = self.peers.get(peer_id)
        if peer is None:
            return []
        if first < self.window.first:
            return [self._shipping.probe(peer, now)]
        return self._catching_up.begin(peer, self.window.position(first), now)

    def tick(self, now: float) -> list[Effect]:
        """Heartbeats, and another probe for whoever does not answer; call it every tenth of a lease or more often."""
        self._set_clock(now)
        self.lacks_room = any(peer.low for peer in self.peers.values())
        effects: list[Effect] = []
        for peer in self.peers.values():
            if peer.is_stuck(now):
                effects.append(self._shipping.probe(peer, now))
            elif self._wants_heartbeat(peer, now):
                effects.append(self._shipping.heartbeat(peer, now))
            elif peer.wants_fetch() and peer.position is not None:
                effects += self._catching_up.begin(peer, peer.position, now)
        return effects

    def _wants_heartbeat(self, peer: Peer, now: float) -> bool:
        return peer.wants_heartbeat(now)

    def _set_clock(self, now: float) -> None:
        """Most clocks may have been wrong when this reign began, as after a start of the machine that all are on.

        What promises told is less exact than what answers to appends tell, so the first of these count at once.
        """
        middle = self.voters.clock_us(now)
        if middle is None or self.clock_us is None:
            return
        if not self._clock_is_exact or abs(middle - self.clock_us) > CLOCK_SECONDS * 1e6:
            self.clock_us, self._clock_is_exact = middle, True

    # Answers

    def received(self, peer_id: str, reply: m.FromFollower, now: float) -> Sequence[Effect]:
        """The effects of a peer's answer to an append."""
        peer = self.peers.get(peer_id)
        if peer is None or self.fenced:
            return []
        match reply:
            case m.Appended() if reply.epoch == self.epoch and peer.conflict is None:
                return self._appended(peer, reply, now)
            case m.Mismatch() if reply.epoch == self.epoch:
                return self._mismatch(peer, reply, now)
            case m.Rebased() if reply.epoch == self.epoch:
                return self._catching_up.rebased(peer, reply, now)
            case m.DiskFull() if reply.epoch == self.epoch:
                return self._filled(peer, reply, now)
            case m.Unknown():
                peer.refuses, peer.conflict = True, None
                return []
            case m.Refused() if reply.epoch > self.epoch:
                self.fenced = True
                return [Fenced(reply.epoch)]
            case _:
                return []

    def fetched(
        self, peer_id: str, reply: m.FromFollower, chunks: Sequence[Chunk], now: float
    ) -> Sequence[Effect]:
        """What a follower answered to a `Fetch`; `chunks` describes `reply.chunks`, chained from `reply.after`."""
        peer = self.peers.get(peer_id)
        if peer is None or peer.state is not State.CATCHING_UP or peer.position is None:
            return []
        match reply:
            case m.Chunks() if reply.after == peer.position:
                return self._catching_up.forward(peer, reply, chunks, now)
            case m.Missing() if reply.after == peer.position:
                return self._not_held(peer, reply, now)
            case m.Chunks() | m.Missing():  # to an earlier one
                return []
            case _:
                peer.stall()
                return []

    def _not_held(self, peer: Peer, reply: m.Missing, now: float) -> Sequence[Effect]:
        """A follower that lags behind where others' logs begin begins there, too; a replica makes its copy anew.

        It may be inside the very entry behind which they begin.
        """
        lags = reply.after.sequence <= reply.base.sequence and reply.after != reply.base
        trimmed = lags and self._catching_up.is_own(reply.base, peer.agreed)
        if peer.member is None and (trimmed or self._lacks(reply.after)):
            return self._diverge(peer)
        if peer.member is not None and trimmed and reply.start is not None:
            return self._catching_up.rebase(peer, reply.start, now)
        peer.stall()
        return []

    def _appended(self, peer: Peer, reply: m.Appended, now: float) -> Sequence[Effect]:
        peer.acknowledge(reply.number, now, leased=reply.leased, room=reply.room, wall_us=reply.wall_us)
        self.lacks_room = self.lacks_room or not reply.room
        ordinal = self.window.find(reply.position)
        if ordinal is None:
            peer.reached = reply.position
            return self._catching_up.go_on(peer, reply, now)
        peer.acked = max(peer.acked, ordinal)
        if peer.state is not State.STREAMING and peer.expects(reply.number):
            peer.stream_from(ordinal, reply.position)
        effects: list[Effect] = []
        if peer.member is not None and ordinal > self.commit_index.ordinal:
            effects += self._confirm(now)
        effects += self._shipping.pump(peer, now)
        if not reply.founded and peer.member in self.members.everyone:
            effects += self._membership.name_again()
        if self._membership.target:
            effects += self._membership.newcomers_heard()
        return effects

    def _confirm(self, now: float) -> Sequence[Effect]:
        """Replicas hear of it at once."""
        if not self.commit_index.advance(now):
            return []
        effects: list[Effect] = [Committed(self.commit_index.position)]
        if self.window.size > self._bounds.window_bytes:
            self.window.shrink(self._bounds.window_bytes, self.commit_index.ordinal)
            effects += self._catching_up.begin_behind_window(now)
        for peer in self.peers.values():
            if peer.member is None and peer.state is State.STREAMING:
                effects += self._shipping.push(peer, now)
        return [*effects, *self._membership.committed()]

    def _mismatch(self, peer: Peer, reply: m.Mismatch, now: float) -> Sequence[Effect]:
        if not peer.expects(reply.number):
            return []
        peer.heard(now)
        peer.conflict = None
        for position in (reply.tail, reply.committed):
            ordinal = self.window.find(position)
            if ordinal is not None:
                peer.stream_from(ordinal, position)
                return self._shipping.pump(peer, now)
        # What was on its way for longer than one waits has come all the same: else a large entry would never be whole.
        reached, peer.reached = peer.reached or reply.committed, None
        after = max(reply.committed, reached, key=lambda position: position.sequence)
        return self._catching_up.begin(peer, after, now)

    def _filled(self, peer: Peer, reply: m.DiskFull, now: float) -> Sequence[Effect]:
        """Its disk is full: find out once what it holds, then only heartbeats, until it says that there is room."""
        peer.fill(now)
        self.lacks_room = True
        if peer.state is State.CATCHING_UP and peer.position is not None and peer.expects(reply.number):
            return self._catching_up.begin(peer, peer.position, now)
        if peer.state is State.STREAMING and peer.expects(reply.number):
            return [self._shipping.probe(peer, now)]
        return []

    def _lacks(self, position: Bookmark) -> bool:
        return self.window.find(position) is None

    def _diverge(self, peer: Peer) -> list[Effect]:
        del self.peers[peer.id]
        return [Diverge(peer.id)]
