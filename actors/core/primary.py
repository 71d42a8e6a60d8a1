"""A primary's reign, from taking over to being fenced (docs/internals/protocol.md).

Phases: TAKING_OVER (a quorum promises) -> CONFIRMING (the first entry of the own epoch gets its quorum; by it all
before it is confirmed) -> REPLAYING (the own file is brought there) -> OPEN -> OVER. There is no way back: a process
has one reign. While it is open `Queries` says which queries may run, and when their responses may leave.

A response waits at the `Gate` with a mark, the sequence of the newest entry that it may have seen. It leaves when an
entry at or past its mark is confirmed, or it is taken out (too late), or the gate breaks (the reign is over).
"""

from __future__ import annotations

import enum
import heapq
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Generic, TypeVar

import msgspec

from raylite.actors.core import leader as lead
from raylite.actors.core import messages as m
from raylite.actors.core import takeover as take
from raylite.actors.core.history import History
from raylite.actors.core.leader import Leader, Propose
from raylite.actors.core.peers import DEFAULT_BOUNDS, Bounds, peer_of
from raylite.actors.core.piece import Piece
from raylite.policies import limits
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import (
    Error,
    NoQuorum,
    NotPrimary,
    OutcomeUnknown,
    Overloaded,
    StorageFull,
    Unavailable,
)
from raylite.policies.quorum import Member, Members, majority

T = TypeVar("T")


class Gate(Generic[T]):
    """Waiters of any type, at most `bound`, in the order of their marks and then of their arrival.

    Invariant: every waiter inside has a mark above `mark`, and a broken gate has no waiter.
    """

    def __init__(self, bound: int) -> None:
        self.bound = bound
        self.mark = -1
        self.error: Error | None = None
        self._arrivals = 0
        self._heap: list[tuple[int, int, T]] = []

    def __len__(self) -> int:
        return len(self._heap)

    def wait(self, sequence: int, waiter: T) -> bool:
        """Whether the response with mark `sequence` may leave at once; else `waiter` is held.

        Raises the error that broke the gate, or `Overloaded`: then the waiter is not held. The query has run by
        now, so whoever admits queries must count those that are still running too.
        """
        if self.error is not None:
            raise self.error
        if sequence <= self.mark:
            return True
        if len(self._heap) >= self.bound:
            raise Overloaded(
                f"the primary already has {self.bound:,} responses that are waiting for a quorum of followers",
                self.bound,
            )
        self._arrivals += 1
        heapq.heappush(self._heap, (sequence, self._arrivals, waiter))
        return False

    def confirmed(self, sequence: int) -> list[T]:
        """The waiters that may leave now that everything up to `sequence` is confirmed, in order."""
        self.mark = max(self.mark, sequence)
        released: list[T] = []
        while self._heap and self._heap[0][0] <= self.mark:
            released.append(heapq.heappop(self._heap)[2])
        return released

    def drop(self, chosen: Callable[[T], bool]) -> list[T]:
        """Takes out the waiters that are `chosen`, for instance those past their deadline; in order."""
        ordered = sorted(self._heap, key=lambda held: held[:2])
        dropped = [held[2] for held in ordered if chosen(held[2])]
        if dropped:
            # A sorted list is a heap.
            self._heap = [held for held in ordered if not chosen(held[2])]
        return dropped

    def break_(self, error: Error) -> list[T]:
        """Ends the gate for good: everyone who waited, in order; whoever comes later gets the first such `error`."""
        if self.error is None:
            self.error = error
        return self.drop(lambda _: True)


class Respond(msgspec.Struct, frozen=True):
    """Let the response that `token` stands for leave; `error` instead of it if there is one."""

    token: object
    bookmark: Bookmark
    error: Error | None


class Waiting(msgspec.Struct, frozen=True):
    """A response at the gate. mark: the newest entry that it may have seen; wrote: whether it made an entry.

    It waits until its deadline; if `since` is given, not longer either than CONFIRM_SECONDS from then on, or from
    when followers last got further: the log has one order, so what they store leads to the mark.
    """

    token: object
    mark: Bookmark
    wrote: bool
    deadline: float
    since: float | None = None


class Queries:
    """A reign's queries that run or wait. leased: responses whose mark is confirmed, but without the lease they need.

    `_look_at`: until then enough followers are taken to answer, as they did.

    Invariants: at most WAITING_QUERIES are admitted and not dismissed; once it has ended, only errors leave.
    """

    def __init__(self, name: str, leader: Leader, history: History) -> None:
        self.name = name
        self._leader, self._history = leader, history
        self._gate: Gate[Waiting] = Gate(limits.WAITING_QUERIES)
        self.leased: list[Waiting] = []
        self._admitted = 0
        self._look_at = -math.inf
        self._answering = 0
        self._over = False

    # Before they run

    def admit(self, bookmark: Bookmark | None, now: float, *, goes_on: bool = False) -> None:
        """Raises unless a query may run now: `NotPrimary`, `NoQuorum`, `Overloaded`, `BookmarkError`,
        or `StorageFull` if not even a read could be answered.

        Whoever is admitted is to be `dismissed`, once. goes_on: others wait for what it ends.
        """
        if self._over:
            raise self._not_primary()
        if now >= self._look_at or self._leader.lacks_room:
            self._look(now)
        if self._admitted >= limits.WAITING_QUERIES and not goes_on:
            raise Overloaded(
                f"database {self.name!r} has reached its limit of {limits.WAITING_QUERIES:,} queries in flight",
                limits.WAITING_QUERIES,
            )
        if bookmark is not None:
            self._check_bookmark(bookmark, now)
        self._admitted += 1

    def dismissed(self) -> None:
        """A query that was admitted has its response, or has come to nothing."""
        self._admitted -= 1

    def _look(self, now: float) -> None:
        """Raises if no query may run now, for want of followers."""
        voters, self._look_at = self._leader.voters, now
        self._answering = voters.answering(now)
        if not voters.has_quorum(now):
            raise self._no_quorum()
        if self._leader.confirmation.unconfirmed and not voters.can_store(now):
            raise self._full()
        self._look_at = now + limits.QUORUM_LOOK_SECONDS

    def refusal_of_writes(self, now: float) -> StorageFull | None:
        """Why no write may begin now, though reads may: too few followers have room for it; None if it may."""
        return self._full() if self._leader.lacks_room and not self._leader.voters.has_room(now) else None

    def _check_bookmark(self, bookmark: Bookmark, now: float) -> None:
        """A bookmark of a later reign means that this one may be over; while its lease runs there is no later one."""
        self._history.check_database(bookmark)
        if bookmark.epoch > self._leader.epoch and not self._leader.may_answer(now):
            raise self._not_primary()
        self._history.check(bookmark)

    # After they ran

    def finished(self, waiting: Waiting, now: float) -> list[Respond]:
        """A query has run: its response leaves when all that it may have seen is confirmed."""
        if self._over:
            return [self._refuse(waiting)]
        if waiting.mark.sequence <= self._leader.confirmed.sequence:
            return self._release([waiting], now)
        self._gate.wait(waiting.mark.sequence, waiting)
        return []

    def confirmed(self, place: Bookmark, now: float) -> list[Respond]:
        """The responses that waited for this entry."""
        return self._release(self._gate.confirmed(place.sequence), now)

    def retry(self, now: float) -> list[Respond]:
        """The responses that waited for the lease, if it runs again."""
        waiting, self.leased = self.leased, []
        return self._release(waiting, now)

    def tick(self, now: float) -> list[Respond]:
        """Looks how the followers are, before a query has to; errors for those that have waited too long."""
        with suppress(Error):
            self._look(now)
        late = [*self._gate.drop(lambda one: self._is_late(one, now))]
        late += [one for one in self.leased if self._is_late(one, now)]
        self.leased = [one for one in self.leased if not self._is_late(one, now)]
        return [self._refuse(one) for one in late]

    def end(self) -> list[Respond]:
        """The reign is over: whoever waits is told that the outcome is unknown, or to ask again."""
        self._over = True
        waiting = [*self._gate.break_(self._not_primary()), *self.leased]
        self.leased = []
        return [self._refuse(one) for one in waiting]

    def _release(self, waiting: Sequence[Waiting], now: float) -> list[Respond]:
        """A write's quorum proves that it was the leader's; whatever only read needs the lease, now, after it ran."""
        reads = [one for one in waiting if not one.wrote]
        if reads and not self._leader.may_answer(now):
            self.leased += reads
            waiting = [one for one in waiting if one.wrote]
        return [Respond(one.token, one.mark, None) for one in waiting]

    def _is_late(self, waiting: Waiting, now: float) -> bool:
        if waiting.deadline <= now or waiting.since is None:
            return waiting.deadline <= now
        return now - max(waiting.since, self._leader.confirmation.agreed_at) >= limits.CONFIRM_SECONDS

    # Refusals

    def _refuse(self, waiting: Waiting) -> Respond:
        error = self._outcome_unknown() if waiting.wrote else self._unavailable()
        return Respond(waiting.token, waiting.mark, error)

    def _outcome_unknown(self) -> OutcomeUnknown:
        if self._over:
            return OutcomeUnknown(
                self.name,
                "the database's primary stopped or was replaced before a quorum confirmed the write",
            )
        low = ", ".join(self._leader.voters.low)
        full = f" (no disk space left on {low})" if low else ""
        return OutcomeUnknown(
            self.name, f"too few of the database's durability followers confirmed the write in time{full}"
        )

    def _unavailable(self) -> Unavailable | StorageFull:
        if self._over:
            return self._not_primary()
        return self._full() if self._leader.voters.low else self._no_quorum()

    def _not_primary(self) -> NotPrimary:
        return NotPrimary(self.name, self._leader.epoch)

    def _no_quorum(self) -> NoQuorum:
        return NoQuorum(self.name, self._answering, majority(len(self._leader.members.current)))

    def _full(self) -> StorageFull:
        names = ", ".join(self._leader.voters.low)
        return StorageFull(
            f"the durability followers of database {self.name!r}", f"no disk space left on {names}"
        )


class Phase(enum.Enum):
    """Where the reign is."""

    TAKING_OVER = enum.auto()
    CONFIRMING = enum.auto()
    REPLAYING = enum.auto()
    OPEN = enum.auto()
    OVER = enum.auto()


class Begin(msgspec.Struct, frozen=True):
    """Make an entry of kind EMPTY behind the adopted tail, in the new epoch, and give it to `committed`."""

    adopted: take.Adopted


class Replay(msgspec.Struct, frozen=True):
    """Bring the own file up to this confirmed entry, then call `replayed`."""

    place: Bookmark


Effect = lead.Effect | take.Ask | Begin | Replay | Respond


class PrimaryCore:
    """One process' attempt to be the primary of one database. queries: those that it runs, None before it reigns."""

    def __init__(
        self,
        database: str,
        name: str,
        members: Members,
        directory: str,
        *,
        jitter: float,
        bounds: Bounds = DEFAULT_BOUNDS,
    ) -> None:
        self.database, self.name, self.directory = database, name, directory
        self.phase = Phase.TAKING_OVER
        self._bounds = bounds
        self.takeover = self._make_takeover(members, jitter)
        self.leader: lead.Leader | None = None
        self.history: History | None = None
        self.queries: Queries | None = None
        self._connected: set[str] = set()
        self._stranded_at = math.inf
        self._proposed: list[Effect] = []

    @property
    def epoch(self) -> int:
        """The epoch of this reign, or the one that it asks for."""
        return self.takeover.epoch

    @property
    def members(self) -> Members:
        """The members that count now."""
        return self.leader.members if self.leader else self.takeover.members

    @property
    def contacts(self) -> tuple[Member, ...]:
        """The followers that connections are needed to; it grows when a newcomer is to join."""
        if self.leader is None:
            return self.takeover.members.everyone
        return tuple(peer.member for peer in self.leader.peers.values() if peer.member is not None)

    @property
    def confirmed(self) -> Bookmark | None:
        """The newest confirmed entry that this reign knows of."""
        return self.leader.confirmed if self.leader else None

    # Events of the relay

    def begin(self, adopted: take.Adopted, now: float) -> list[Effect]:
        """A quorum has promised: go on from what is adopted, and confirm a first entry of the own epoch."""
        self.phase = Phase.CONFIRMING
        self.leader = self._make_leader(adopted, now)
        self.history = History(adopted.tail, adopted.epochs)
        self.queries = self._make_queries(self.leader, self.history)
        probes = [effect for peer in sorted(self._connected) for effect in self.leader.connected(peer, now)]
        return [Begin(adopted), *probes]

    def connected(self, peer_id: str, now: float) -> list[Effect]:
        """A follower's connection is there."""
        self._connected.add(peer_id)
        if self.phase is Phase.OVER:
            return []
        if self.leader:
            return self._carry(self.leader.connected(peer_id, now), now)
        found = [one for one in self.members.everyone if peer_of(one) == peer_id]
        return [effect for one in found for effect in self.takeover.connected(one)]

    def lost(self, peer_id: str) -> None:
        """A follower's or replica's connection is gone."""
        self._connected.discard(peer_id)
        if self.leader:
            self.leader.lost(peer_id)

    def follow(self, replica: str, confirmed: Bookmark, now: float) -> list[Effect]:
        """A replica asks for the stream; raises `NotPrimary` if this reign is not open yet, or certainly over."""
        reigns = self.phase in (Phase.REPLAYING, Phase.OPEN) and confirmed.epoch <= self.epoch
        if self.leader is None or not reigns:
            raise NotPrimary(self.name, self.epoch)
        return self._carry(self.leader.follow(replica, confirmed, now), now)

    def received(self, peer_id: str, reply: m.FromFollower, now: float) -> list[Effect]:
        """A peer's answer to a promise or an append; if the database is deleted, so is this reign's end."""
        if isinstance(reply, m.Unknown) and reply.dropped:
            return [lead.Fenced(self.epoch), *self._end()]
        if self.phase is Phase.OVER:
            return []
        if self.leader:
            if isinstance(reply, (m.Mismatch, m.Refused)) and (
                lost := self._lost_entry(self.leader, peer_id, reply, now)
            ):
                self.leader.isolate(peer_id, lost, now)
                return []
            return self._carry(self.leader.received(peer_id, reply, now), now)
        found = [one for one in self.members.everyone if peer_of(one) == peer_id]
        for member in found:
            adopted = self.takeover.received(member, reply, now)
            if adopted:
                return self.begin(adopted, now)
        return list(self.takeover.tick(now)) if isinstance(reply, m.Refused) else []

    def fetched(
        self, peer_id: str, reply: m.FromFollower, pieces: Sequence[Piece], now: float
    ) -> list[Effect]:
        """The answer to a `Fetch`."""
        if self.leader is None or self.phase is Phase.OVER:
            return []
        return self._carry(self.leader.fetched(peer_id, reply, pieces, now), now)

    def missing(self, peer_id: str, first: int, now: float) -> list[Effect]:
        """The bytes of ordinal `first` are not at hand any more."""
        if self.leader is None or self.phase is Phase.OVER:
            return []
        return self._carry(self.leader.missing(peer_id, first, now), now)

    def committed(self, pieces: Sequence[Piece], now: float) -> list[Effect]:
        """Pieces that the database's thread has made, in order."""
        if self.leader is None or self.history is None or self.phase is Phase.OVER:
            return []
        for piece in pieces:
            if piece.last:
                self.history.extend(piece.place)
        return self._carry(self.leader.propose(pieces, now), now)

    def replayed(self) -> list[Effect]:
        """The own file is at the place that `Replay` named: entries can be made now, also the one that waits."""
        if self.phase is not Phase.REPLAYING:
            return []
        self.phase = Phase.OPEN
        proposed, self._proposed = self._proposed, []
        return proposed

    def change_members(self, following: tuple[Member, ...], now: float) -> list[Effect]:
        """Begin to replace the members; nothing happens while another change is under way or before it is open."""
        if self.phase is not Phase.OPEN or self.leader is None:
            return []
        known = set(self.leader.peers)
        effects = list(self.leader.change_members(following, now))
        for peer in sorted((set(self.leader.peers) - known) & self._connected):
            effects += self.leader.connected(peer, now)
        return self._carry(effects, now)

    def tick(self, now: float) -> list[Effect]:
        """The passing of time; call it every tenth of a lease or more often."""
        if self.phase is Phase.OVER:
            return []
        if self.leader is None:
            adopted = self.takeover.decide(now)
            return self.begin(adopted, now) if adopted else list(self.takeover.tick(now))
        return [*self._carry(self.leader.tick(now), now), *(self.queries.tick(now) if self.queries else ())]

    def is_stranded(self, now: float) -> bool:
        """Whether this reign can never begin: who had the log's end has gone before anybody else had it.

        The next one takes over what the others have; that end was confirmed to nobody.
        """
        if self.phase is not Phase.CONFIRMING or self.leader is None or not self.leader.is_stranded(now):
            self._stranded_at = math.inf
        else:
            self._stranded_at = min(self._stranded_at, now)
        return now - self._stranded_at >= 2 * limits.LEASE_SECONDS

    def stop(self) -> Sequence[Effect]:
        """Ends the reign: whoever waits is told that the outcome is unknown, or to ask again."""
        return self._end()

    # Steps

    def _lost_entry(
        self, leader: Leader, peer_id: str, reply: m.Mismatch | m.Refused, now: float
    ) -> Bookmark | None:
        """Return the follower's confirmed mark if this log lacks it and no newer primary can have written it.

        Entries that an operator gave up with `raylite recover` do not count.
        """
        peer, mark = leader.peers.get(peer_id), reply.confirmed
        if peer is None or peer.member is None or mark is None or self.history is None:
            return None
        # A lost history may have the higher epoch. Then only the lease rules out a newer primary.
        is_newest = reply.epoch == leader.epoch or leader.may_answer(now) or mark == peer.conflict
        is_lacking = not self.history.covers(mark) or self.history.contradicts(mark)
        return mark if is_newest and is_lacking else None

    def _make_takeover(self, members: Members, jitter: float) -> take.Takeover:
        return take.Takeover(self.database, members, self.directory, jitter=jitter)

    def _make_leader(self, adopted: take.Adopted, now: float) -> lead.Leader:
        return lead.Leader(self.database, adopted, now, self._bounds)

    def _make_queries(self, leader: lead.Leader, history: History) -> Queries:
        return Queries(self.name, leader, history)

    def _carry(self, effects: Sequence[lead.Effect], now: float) -> list[Effect]:
        """What the leader wants, with what follows from it here."""
        carried: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Propose) and self.phase is not Phase.OPEN:
                self._proposed.append(effect)
                continue
            carried.append(effect)
            if isinstance(effect, lead.Fenced):
                carried += self._end()
            elif isinstance(effect, lead.Confirmed) and self.phase is Phase.CONFIRMING:
                self.phase = Phase.REPLAYING
                carried.append(Replay(effect.place))
            elif isinstance(effect, lead.Confirmed) and self.queries:
                carried += self.queries.confirmed(effect.place, now)
        if self.queries and self.queries.leased:
            carried += self.queries.retry(now)
        return carried

    def _end(self) -> Sequence[Effect]:
        self.phase = Phase.OVER
        return self.queries.end() if self.queries else []
