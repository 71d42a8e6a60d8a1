"""What a leader knows: its recent pieces, how far each peer agrees, and what a quorum has confirmed by that.

`Window` numbers the pieces of a reign, by ordinals that only this leader knows. `Voters` are the followers whose word
counts.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable, Iterable, Sequence

import msgspec

from raylite.actors.core import messages as m
from raylite.actors.core.log import Base
from raylite.actors.core.piece import Piece
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.limits import CLOCK_SECONDS, HEARTBEAT_SECONDS, PEER_SILENCE_SECONDS, RETRY_SECONDS
from raylite.policies.quorum import Member, Members, agreed, is_quorum


class Window:
    """The pieces `first` to `end - 1`; `start` is the place before the first, always that of a whole entry.

    size: bytes of these; added: of all that there ever were.
    """

    def __init__(self, start: Bookmark) -> None:
        self.start = start
        self.first = self.end = 0
        self.size = self.added = 0
        self._pieces: deque[Piece] = deque()
        self._ordinals: dict[bytes, int] = {start.digest: 0}

    def add(self, piece: Piece) -> None:
        """Put a piece at the end."""
        self._pieces.append(piece)
        self.end += 1
        self._ordinals[piece.place.digest] = self.end
        self.size += piece.size
        self.added += piece.size

    def piece(self, ordinal: int) -> Piece:
        """The piece of this ordinal."""
        return self._pieces[ordinal - self.first]

    def run(self, first: int, end: int) -> Sequence[Piece]:
        """The pieces from ordinal `first` to before `end`."""
        return [self._pieces[ordinal - self.first] for ordinal in range(first, end)]

    def place(self, ordinal: int) -> Bookmark:
        """The place where everything below `ordinal` ends."""
        return self._pieces[ordinal - 1 - self.first].place if ordinal > self.first else self.start

    def find(self, place: Bookmark) -> int | None:
        """The ordinal that follows `place`, None if it lies outside."""
        return self._ordinals.get(place.digest)

    def whole(self, ordinal: int) -> int:
        """The end of the last whole entry at or below `ordinal`."""
        while ordinal > self.first and not self.piece(ordinal - 1).last:
            ordinal -= 1
        return ordinal

    def shrink(self, limit: int, keep: int) -> None:
        """Forget whole entries below ordinal `keep` until at most `limit` bytes are left."""
        while self.size > limit:
            count = next((i for i, piece in enumerate(self._pieces, 1) if piece.last), None)
            if count is None or self.first + count > keep:
                return
            self._forget(count)

    def _forget(self, count: int) -> None:
        for _ in range(count):
            del self._ordinals[self.start.digest]
            piece = self._pieces.popleft()
            self.start = piece.place
            self.first += 1
            self.size -= piece.size


class State(enum.Enum):
    """AWAY: no connection; PROBING: it was asked what it holds; STREAMING: pieces follow each other from `next` on;
    CATCHING_UP: what it misses is read from a follower."""

    AWAY = enum.auto()
    PROBING = enum.auto()
    STREAMING = enum.auto()
    CATCHING_UP = enum.auto()


def peer_of(member: Member) -> str:
    """The peer id of a follower: an incarnation is made once, so no two logs share it."""
    return f"{member.follower}/{member.incarnation}"


class Peer:
    """One follower (`member`) or replica (None).

    `next` is the ordinal that it gets next, `next_place` where all before it ends.
    Invariants: everything below ordinal `acked` is held and, by a follower, synced; answers to what was sent before
    the newest probe (`numbers_from`) move nothing but `acked` and the lease. `refuses`: it says that it does not
    know this database, or gave it up. `low`: it says that its disk has little room; `full`: it refused something
    for that, and is sent no more pieces until it says that there is room. `clock_us`: what to add to the leader's own
    seconds, in microseconds, to have what its wall clock shows. `reached`: a place before the window that it has
    acknowledged over this connection, and so holds. `agreed`: where the window began when somebody was last asked to
    read for it: the log of that one is this leader's up to there, whatever the window is by the time of the answer.
    `conflict`: the follower's confirmed mark, if the leader's log lacks that entry. Such a follower is only probed.
    """

    def __init__(self, peer_id: str, member: Member | None, place: Bookmark, now: float) -> None:
        self.id, self.member = peer_id, member
        self.next_place = place
        self.state = State.AWAY
        self.next = 0
        self.acked = -1
        self.clock_us: int | None = None
        self.numbers_from = 0
        self.heard_at = now
        self.acknowledged_send = float("-inf")
        self.place: Bookmark | None = None
        self.sent: Bookmark | None = None
        self._sent_at = float("-inf")
        self._inflight: deque[tuple[int, int, float]] = deque()
        self._inflight_bytes = 0
        self._stalled = False
        self.refuses = self.low = self.full = False
        self.reached: Bookmark | None = None
        self.agreed = place
        self.conflict: Bookmark | None = None

    @property
    def connected(self) -> bool:
        """Whether messages can reach it."""
        return self.state is not State.AWAY

    def has_room(self, inflight_bytes: int) -> bool:
        """Whether more may be on its way, of which so many bytes may be; one piece always may."""
        return self.state is State.STREAMING and self._inflight_bytes < inflight_bytes and not self.full

    def expects(self, number: int) -> bool:
        """Whether an answer to this message is to what was sent since the newest probe."""
        return self.connected and number >= self.numbers_from

    def answers(self, now: float) -> bool:
        """Whether it has answered lately. The answers of an isolated follower do not count."""
        return now - self.heard_at < PEER_SILENCE_SECONDS and self.conflict is None

    def is_stuck(self, now: float) -> bool:
        """Whether what was sent is overdue."""
        since = self._inflight[0][2] if self._inflight else now
        if self.state in (State.CATCHING_UP, State.PROBING):
            since = self._sent_at
        return self.connected and now - max(since, self.heard_at) > 4 * RETRY_SECONDS

    def wants_heartbeat(self, now: float) -> bool:
        """Whether it has been sent nothing for a while; one that is full and behind would be sent nothing else."""
        idle = self.state is State.STREAMING or (self.full and self.state is State.CATCHING_UP)
        return idle and now - self._sent_at >= HEARTBEAT_SECONDS

    def wants_fetch(self) -> bool:
        """Whether a read for it came to nothing and should be tried again."""
        return self.state is State.CATCHING_UP and self._stalled and not self.full

    def disconnect(self) -> None:
        """Nothing that was on its way will be answered, and one that starts anew cuts off half an entry."""
        self.reached = None
        self._reset(State.AWAY)

    def probe(self, end: int, place: Bookmark, number: int, now: float) -> None:
        """From `number` on, ask whether it holds everything below ordinal `end`, up to `place`."""
        self._reset(State.PROBING)
        self.next, self.next_place = end, place
        self.numbers_from, self._sent_at = number, now

    def stream_from(self, ordinal: int, place: Bookmark) -> None:
        """It holds everything below `ordinal`, which ends at `place`: go on from there."""
        self.state, self.next, self.next_place = State.STREAMING, ordinal, place
        self.place = self.sent = None

    def catch_up(self, after: Bookmark, now: float) -> None:
        """What follows `after` is being read for it."""
        self._reset(State.CATCHING_UP)
        self.place, self._sent_at = after, now

    def isolate(self, confirmed: Bookmark) -> None:
        """Stop sending entries to a follower that has confirmed another history, and stop reading from it."""
        self._reset(State.PROBING if self.connected else State.AWAY)
        self.conflict, self.acked = confirmed, -1

    def stall(self) -> None:
        """The read came to nothing; the next tick tries again."""
        self._stalled = True

    def sends(self, number: int, size: int, now: float) -> None:
        """A message leaves that carries `size` bytes."""
        self._inflight.append((number, size, now))
        self._inflight_bytes += size
        self._sent_at = now

    def sends_fetched(self, number: int, place: Bookmark, now: float) -> None:
        """What was read for it leaves."""
        self.sent, self.numbers_from, self._sent_at = place, number, now

    def acknowledge(
        self, number: int, now: float, *, leased: bool, room: bool = True, wall_us: int = 0
    ) -> None:
        """It answered message `number`, so it has answered all before (a connection keeps their order).

        leased: by that message it renewed its lease; room: its disk has room; wall_us: see `Appended`.
        """
        self.heard_at, self.refuses = now, False
        self.low, self.full = not room, self.full and not room
        while self._inflight and self._inflight[0][0] <= number:
            answered, size, sent_at = self._inflight.popleft()
            self._inflight_bytes -= size
            if answered == number and leased:
                self.acknowledged_send = max(self.acknowledged_send, sent_at)
            if answered == number and wall_us and now - sent_at < CLOCK_SECONDS / 2:
                self.clock_us = wall_us - int(sent_at * 1e6)

    def fill(self, now: float) -> None:
        """It refused something because its disk is full."""
        self.heard(now)
        self.low = self.full = True

    def heard(self, now: float) -> None:
        """It answered something."""
        self.heard_at, self.refuses = now, False

    def _reset(self, state: State) -> None:
        self.state = state
        self._inflight.clear()
        self._inflight_bytes = 0
        self._stalled = False
        self.place = self.sent = None


class Voters:
    """The members, and newcomers that are to become some. `_peers`: the leader's, replicas too.

    Invariant: `_followers` are all members and newcomers, and are those of the peers that are no replicas.
    """

    def __init__(self, members: Members, peers: dict[str, Peer], window: Window, now: float) -> None:
        self.members = members
        self._peers, self._window = peers, window
        self._followers: dict[Member, Peer] = {}
        self.add(members.everyone, now)

    def use(self, members: Members, now: float) -> None:
        """From now on these count."""
        self.members = members
        self.add(members.everyone, now)

    def add(self, members: Iterable[Member], now: float) -> None:
        """Make peers of those who are none yet."""
        for member in members:
            if member not in self._followers:
                peer = self._make_peer(member, now)
                self._followers[member] = self._peers[peer.id] = peer

    def _make_peer(self, member: Member, now: float) -> Peer:
        return Peer(peer_of(member), member, self._window.start, now)

    def drop_former(self, newcomers: Iterable[Member]) -> None:
        """Forget the followers that are neither members nor `newcomers`."""
        known = {*self.members.everyone, *newcomers}
        for member in [one for one in self._followers if one not in known]:
            del self._peers[self._followers.pop(member).id]

    # What they have acknowledged

    def acked(self, member: Member) -> int:
        """The ordinal below which this follower has acknowledged everything."""
        return self._followers[member].acked

    def leased_until(self) -> float:
        """When the lease ends that a quorum has renewed by what it acknowledged."""
        return agreed(self._deciding(), self._lease_start) + limits.LEASE_SECONDS - limits.LEASE_DRIFT_SECONDS

    def holding(self, ordinal: int) -> list[Member]:
        """The followers that have acknowledged everything below `ordinal`."""
        return [member for member, peer in self._followers.items() if peer.acked >= ordinal]

    def _lease_start(self, member: Member) -> float:
        return self._followers[member].acknowledged_send

    # How they are

    def answering(self, now: float) -> int:
        """How many members have answered lately."""
        return sum(self._followers[member].answers(now) for member in self.members.everyone)

    def clock_us(self, now: float) -> int | None:
        """What the middle one of their clocks adds to this process's seconds; None without a quorum of them."""
        if not self._is_quorum(lambda peer: peer.clock_us is not None, now):
            return None
        answering = [peer for peer in self._followers.values() if peer.answers(now)]
        clocks = sorted(peer.clock_us for peer in answering if peer.clock_us is not None)
        return clocks[len(clocks) // 2]

    def has_quorum(self, now: float) -> bool:
        """Whether enough followers have answered lately for a write to have a chance."""
        return self._is_quorum(lambda peer: True, now)

    def has_room(self, now: float) -> bool:
        """Whether enough of those who answer have room on their disks for new writes to be begun."""
        return self._is_quorum(lambda peer: not peer.low, now)

    def can_store(self, now: float) -> bool:
        """Whether enough of those who answer still take what is sent to them."""
        return self._is_quorum(lambda peer: not peer.full, now)

    @property
    def low(self) -> list[str]:
        """The members that have said that their disks have little room, or none."""
        return sorted(member.follower for member in self.members.everyone if self._followers[member].low)

    def _is_quorum(self, fits: Callable[[Peer], bool], now: float) -> bool:
        chosen = [member for member, peer in self._followers.items() if peer.answers(now) and fits(peer)]
        return is_quorum(self._deciding(), chosen)

    def _deciding(self) -> Members:
        """Of whom a quorum is needed, of every set, for a lease and for anything new to begin."""
        return self.members


class Confirmation:
    """What is confirmed: everything below `ordinal`, which ends at `place`.

    Before the reign's first confirmation `place` is what was known to be confirmed before the reign.
    Invariants: an ordinal counts as confirmed only with a quorum of every set of members, and only from the first
    entry of the own epoch on, which is the first in the window; `place` is that of a whole entry and never falls.
    agreed: the ordinal below which a quorum has stored everything, within an entry too; agreed_at: since when.
    """

    def __init__(self, window: Window, voters: Voters, place: Bookmark, now: float) -> None:
        self._window, self._voters = window, voters
        self.place, self.ordinal = place, 0
        self.agreed_at = now
        self.agreed = 0

    def advance(self, now: float) -> bool:
        """Whether more is confirmed, now that followers have acknowledged more."""
        former, ordinal = self.agreed, int(agreed(self._voters.members, self._voters.acked))
        if ordinal <= former:
            return False
        self.agreed, self.agreed_at = ordinal, now
        while not (piece := self._window.piece(ordinal - 1)).last:
            ordinal -= 1
            if ordinal == former:  # what ends there, or before, has had its turn
                return False
        self.place, self.ordinal = piece.place, ordinal
        return True

    @property
    def reigns(self) -> bool:
        """Whether an entry of the own epoch is confirmed."""
        return self.ordinal > 0

    @property
    def unconfirmed(self) -> int:
        """How many pieces wait for confirmation."""
        return self._window.end - self.ordinal


class Ship(msgspec.Struct, frozen=True):
    """Send an `Append` with the window's pieces `first` to `end - 1` (none: a heartbeat)."""

    peer: str
    number: int
    previous: Bookmark
    first: int
    end: int
    place: Bookmark
    confirmed: Bookmark


class Bounds(msgspec.Struct, frozen=True):
    """How much a leader keeps in its window, sends in one message, and has on its way to one peer; in bytes.

    ahead_pieces: when more wait for confirmation, replicas are sent them ahead of it.
    """

    window_bytes: int = limits.WINDOW_BYTES
    append_bytes: int = limits.APPEND_BYTES
    inflight_bytes: int = limits.PEER_INFLIGHT_BYTES
    ahead_pieces: int = limits.REPLICA_AHEAD_PIECES


DEFAULT_BOUNDS = Bounds()


class Shipping:
    """Numbers messages, and fills them. number: of the newest message; they rise by one over all peers."""

    def __init__(self, window: Window, confirmation: Confirmation, bounds: Bounds) -> None:
        self._window, self._confirmation, self._bounds = window, confirmation, bounds
        self.number = 0

    def pump(self, peer: Peer, now: float) -> list[Ship]:
        """All that this peer misses and may have on its way to it.

        A replica can show an entry once it is confirmed: unless much waits, it gets both in one message.
        """
        shipped: list[Ship] = []
        ahead = peer.member is not None or self._confirmation.unconfirmed > self._bounds.ahead_pieces
        limit = self._window.end if ahead else self._confirmation.ordinal
        while peer.next < limit and peer.has_room(self._bounds.inflight_bytes):
            first, previous = peer.next, peer.next_place
            end, last = first + 1, self._window.piece(first)
            size = last.size
            while (
                end < limit
                and size + (following := self._window.piece(end)).size <= self._bounds.append_bytes
            ):
                end, size, last = end + 1, size + following.size, following
            self.number += 1
            peer.sends(self.number, size, now)
            peer.next, peer.next_place = end, last.place
            mark = self._mark(peer, end)
            shipped.append(Ship(peer.id, self.number, previous, first, end, last.place, mark))
        return shipped

    def push(self, peer: Peer, now: float) -> list[Ship]:
        """The same, or at least a heartbeat, so that it hears at once of what is confirmed."""
        return self.pump(peer, now) or [self.heartbeat(peer, now)]

    def heartbeat(self, peer: Peer, now: float) -> Ship:
        """A message without pieces."""
        self.number += 1
        peer.sends(self.number, 0, now)
        place = peer.next_place if peer.place is None else peer.place
        return Ship(peer.id, self.number, place, peer.next, peer.next, place, self._mark(peer, peer.next))

    def probe(self, peer: Peer, now: float) -> Ship:
        """Asks a peer whether it holds everything."""
        end = self._window.end
        peer.probe(end, self._window.place(end), self.number + 1, now)
        return self.heartbeat(peer, now)

    def _mark(self, peer: Peer, end: int) -> Bookmark:
        """The confirmed mark for a message that ends at ordinal `end`: a replica shows only what it then holds."""
        if peer.member is not None or end >= self._confirmation.ordinal:
            return self._confirmation.place
        return self._window.place(self._window.whole(end))


class Fetch(msgspec.Struct, frozen=True):
    """Read what follows `after` from `source`, for `peer`; the answer goes to `Leader.fetched`."""

    peer: str
    source: Member
    after: Bookmark


class Forward(msgspec.Struct, frozen=True):
    """Send an `Append` with pieces that a follower read for this peer."""

    peer: str
    number: int
    previous: Bookmark
    pieces: Sequence[bytes]
    place: Bookmark
    confirmed: Bookmark


class Rebase(msgspec.Struct, frozen=True):
    """Have this follower begin its log behind `base`: nobody holds what it misses before that any more."""

    peer: str
    number: int
    base: Base


class CatchingUp:
    """Chooses who reads for whom, and what of it may be sent on."""

    def __init__(
        self, window: Window, peers: dict[str, Peer], confirmation: Confirmation, shipping: Shipping
    ) -> None:
        self._window, self._peers = window, peers
        self._confirmation, self._shipping = confirmation, shipping

    def begin(self, peer: Peer, after: Bookmark, now: float) -> list[Fetch]:
        """It holds the log up to `after`: have what follows read, if anybody can; else the next tick tries again."""
        peer.catch_up(after, now)
        peer.agreed = self._window.start
        source = None if peer.full else self._choose_source(peer, after)
        if source is None:
            peer.stall()
            return []
        return [Fetch(peer.id, source, after)]

    def begin_behind_window(self, now: float) -> list[Fetch]:
        """Whoever was to get from the window what that has forgotten by now."""
        behind = [
            peer
            for peer in self._peers.values()
            if peer.state is State.STREAMING and peer.next < self._window.first
        ]
        return [fetch for peer in behind for fetch in self.begin(peer, peer.next_place, now)]

    def go_on(self, peer: Peer, reply: m.Appended, now: float) -> list[Fetch]:
        """A place was acknowledged that the window has forgotten, if it ever had it: go on reading from there.

        Unless this is the late answer to something else.
        """
        probed = peer.state is State.PROBING and peer.expects(reply.number)
        if probed or (peer.state is State.CATCHING_UP and reply.place == peer.sent):
            return self.begin(peer, reply.place, now)
        return []

    def forward(self, peer: Peer, reply: m.Pieces, pieces: Sequence[Piece], now: float) -> list[Forward]:
        """Of what a follower holds, only what lies before the window or is in it is surely this leader's log."""
        count = next(
            (i for i, piece in enumerate(pieces) if not self.is_own(piece.place, peer.agreed)), len(pieces)
        )
        if count == 0:
            peer.stall()
            return []
        self._shipping.number += 1
        number, place = self._shipping.number, pieces[count - 1].place
        peer.sends_fetched(number, place, now)
        mark = self._mark(pieces[:count])
        return [Forward(peer.id, number, reply.after, reply.pieces[:count], place, mark)]

    def rebase(self, peer: Peer, base: Base, now: float) -> list[Rebase]:
        """What it misses is in cold storage alone, up to `base`, which is confirmed: it begins behind that."""
        self._shipping.number += 1
        peer.sends_fetched(self._shipping.number, base.place, now)
        return [Rebase(peer.id, self._shipping.number, base)]

    def rebased(self, peer: Peer, reply: m.Rebased, now: float) -> Sequence[Fetch | Ship]:
        """It begins there, or holds that already: go on with what follows, of which there may be nothing yet."""
        if peer.state is not State.CATCHING_UP or not peer.expects(reply.number):
            return []
        peer.heard(now)
        ordinal = self._window.find(reply.place)
        if ordinal is None:
            return self.begin(peer, reply.place, now)
        peer.stream_from(ordinal, reply.place)
        return self._shipping.push(peer, now)

    def _mark(self, pieces: Sequence[Piece]) -> Bookmark:
        """The confirmed mark for a message with these pieces, no further than their last whole entry."""
        confirmed = self._confirmation.place
        whole = next((piece.place for piece in reversed(pieces) if piece.last), confirmed)
        return min(whole, confirmed, key=lambda place: place.sequence)

    def _choose_source(self, peer: Peer, after: Bookmark) -> Member | None:
        """A follower whose log is this leader's up to the window, and to `after` if that is in it."""
        needed = max(self._window.first, self._window.find(after) or 0)
        sources = [
            one.member
            for one in self._peers.values()
            if one.member
            and one.member != peer.member
            and one.acked >= needed
            and one.state is State.STREAMING
        ]
        return sources[self._shipping.number % len(sources)] if sources else None

    def is_own(self, place: Bookmark, agreed: Bookmark) -> bool:
        """Whether a place that a follower holds is surely of this leader's log. agreed: its log is that up to there."""
        before = (place.epoch, place.sequence) <= (agreed.epoch, agreed.sequence)
        return before or self._window.find(place) is not None
