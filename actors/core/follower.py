"""A durability follower's part in one database: promise, append, lease (docs/internals/protocol.md).

Messages in, effects out. The shell carries effects out in order, and lets a `Reply` leave only when everything stored
before it is synced. `Allegiance` knows whom the follower follows: the epoch promised, and the lease given.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec

from raylite.actors.core import messages as m
from raylite.actors.core.chunk import Chunk, check_end, describe_all
from raylite.actors.core.history import History
from raylite.actors.core.log import HeldLog
from raylite.actors.core.log_effects import Store, StoreDropped, StoreGaveUp, StorePromise
from raylite.actors.core.log_index import Location, LogIndex
from raylite.policies.bookmark import Bookmark
from raylite.policies.config import DEFAULT_CONFIG
from raylite.policies.errors import Corrupt


class Reply(msgspec.Struct, frozen=True):
    """Answer the request that `to` stands for, once all stored before is synced."""

    to: object
    message: m.FromFollower


class Load(msgspec.Struct, frozen=True):
    """Answer `to` with the bytes of these pieces (a `Chunks` message), in order."""

    to: object
    after: Bookmark
    chunks: Sequence[Chunk]
    locations: Sequence[Location]
    tail: Bookmark
    committed: Bookmark


class Search(msgspec.Struct, frozen=True):
    """Answer `to` with up to about `limit` bytes of what follows `after`, in a part that only the disk knows."""

    to: object
    after: Bookmark
    limit: int
    tail: Bookmark
    committed: Bookmark


Effect = Store | Reply | Load | Search


def refusal_for_room(message: m.ToFollower) -> m.DiskFull | None:
    """What to answer a leader whose request is not looked at, for a full disk could not store what it leads to."""
    match message:
        case m.Append() | m.Promise() | m.Rebase():
            return m.DiskFull(message.database, message.number, message.epoch)
        case _:
            return None


class FollowerLog:
    """One database in one follower.

    has_room, wall_us: whether its disk has room, and what its wall clock shows, as leaders are told; set from outside.
    recovered: the log was read from disk at `started`. See `Promised.unverified_seconds`.

    Invariants: an epoch below `promised` changes nothing; what is given up or dropped is never answered for again.
    """

    describe = staticmethod(describe_all)

    def __init__(
        self,
        database: str,
        incarnation: str,
        held: HeldLog,
        *,
        promised: int = 0,
        gave_up: bool = False,
        dropped: bool = False,
        recovered: bool = False,
        started: float,
        lease_seconds: float = DEFAULT_CONFIG.lease_seconds,
    ) -> None:
        self.database, self.incarnation, self.held = database, incarnation, held
        self.gave_up, self.dropped = gave_up, dropped
        self.allegiance = Allegiance(promised, started, lease_seconds)
        self.has_room = True
        self.wall_us = 0
        self._on_demand = False
        self._joined_at = started
        self._unverified_since = started if recovered else None

    @property
    def index(self) -> LogIndex:
        """The newest part of what is held."""
        return self.held.index

    @property
    def base(self) -> Bookmark:
        """The place that the whole log follows."""
        return self.held.base

    @property
    def committed(self) -> Bookmark:
        """The newest entry that is known to be confirmed."""
        return self.held.committed

    @property
    def promised(self) -> int:
        """The highest epoch that was promised."""
        return self.allegiance.promised

    def lease_seconds(self, now: float) -> float:
        """How long the lease that was given still runs, 0 if none does."""
        return self.allegiance.lease_seconds(now)

    def missed_seconds(self, now: float) -> float:
        """Return the seconds since an unreleased lease expired, or 0. Only leases since this start count.

        A leader without periodic heartbeats is never missed.
        """
        return 0.0 if self._on_demand else self.allegiance.missed_seconds(now)

    @property
    def expects_heartbeats(self) -> bool:
        """Whether `missed_seconds` can become positive without another message."""
        return self.missed_seconds(math.inf) > 0

    def unled_seconds(self, now: float) -> float:
        """For how long no leader has had a lease, nor has anybody asked this follower to join."""
        return now - max(self.allegiance.leased_until, self._joined_at)

    def receive(self, message: m.ToFollower, to: object, now: float) -> list[Effect]:
        """The effects of one request; `to` names it in the reply. Raises `Corrupt`, unchanged, on a bad append."""
        match message:
            case m.Join():
                self._joined_at = now
                return [self._joined(to)]
            case m.Inspect():
                return [Reply(to, self._holding(now))]
            case m.Drop():
                return self._drop(to, now)
            case _ if not self._knows(message.incarnation):
                return [Reply(to, self._unknown(getattr(message, "number", 0)))]
            case m.Bootstrap():
                return self._found(message, to)
            case m.Promise():
                return self._promise(Asked(message, to), now)
            case m.Append():
                return self._append(message, to, now)
            case m.Read():
                return [self._read(message, to)]
            case m.Rebase():
                return self._rebase(message, to)
            case m.Compact():
                return [*self._trim(message), Reply(to, m.Compacted(self.database, self.base))]
            case m.Release():
                self.allegiance.release(message.epoch, now)
                return [Reply(to, m.Released(self.database)), *self.tick(now)]

    def conflicts_with(self, history: History) -> bool:
        """Return whether this log and a confirmed history have diverged, so that neither continues the other."""
        own = History(self.committed, self.index.epochs)
        return history.contradicts(self.committed) or own.contradicts(history.end)

    def joins_anew(self, message: m.Join) -> bool:
        """Whether this log is gone, or makes way for an empty one; what is deleted stays so."""
        return not self.dropped and (self.gave_up or message.former == self.incarnation)

    @property
    def waits(self) -> bool:
        """Whether somebody waits for a promise, so that `tick` has something to do before the next message."""
        return bool(self.allegiance.waiting)

    def tick(self, now: float) -> list[Effect]:
        """Promises that waited for a lease which is over by now; call it at least every tenth of a lease."""
        return [effect for asked in self.allegiance.due(now) for effect in self._answer(asked, now)]

    # Whether the database is known here

    def _knows(self, incarnation: str) -> bool:
        return incarnation == self.incarnation and not (self.gave_up or self.dropped)

    def _unknown(self, number: int) -> m.Unknown:
        return m.Unknown(self.database, number, self.gave_up, self.dropped)

    def _joined(self, to: object) -> Reply:
        if not self._knows(self.incarnation):
            return Reply(to, self._unknown(0))
        return Reply(to, m.Joined(self.database, self.incarnation))

    def _holding(self, now: float) -> m.FromFollower:
        members, tail, lease = self.index.members, self.index.tail, self.lease_seconds(now)
        if members is None or not self._knows(self.incarnation):
            return self._unknown(0)
        return m.Holding(self.database, self.incarnation, self.promised, tail, self.committed, members, lease)

    def _drop(self, to: object, now: float) -> list[Effect]:
        done = Reply(to, m.Dropped(self.database))
        if self.dropped:
            return [done]
        self.dropped, self.gave_up = True, False
        self.held.clear()
        self.allegiance.end(now)
        return [StoreDropped(), done]

    def _give_up(self) -> list[Effect]:
        self.gave_up = True
        self.held.clear()
        return [StoreGaveUp()]

    def _found(self, message: m.Bootstrap, to: object) -> list[Effect]:
        """Behind a base nobody goes on with an epoch below that of its entry."""
        followed = self._follow(message.base.position.epoch) if message.base else []
        stored = self.held.found(message.members, message.base)
        return [*followed, *stored, Reply(to, m.Bootstrapped(self.database))]

    # Promises

    def _promise(self, asked: Asked, now: float) -> list[Effect]:
        if asked.message.epoch > self.promised and self.allegiance.waits(asked, now):
            return []
        return self._answer(asked, now)

    def _answer(self, asked: Asked, now: float) -> list[Effect]:
        epoch, number = asked.message.epoch, asked.message.number
        if epoch <= self.promised:
            return [Reply(asked.to, self._refused(number))]
        members = self.index.members
        if members is None:
            return [Reply(asked.to, m.Unknown(self.database, number))]
        stored = self.allegiance.promise(epoch)
        index, tail = self.index, self._promised_tail()
        unverified_seconds = None if self._unverified_since is None else now - self._unverified_since
        answer = m.Promised(
            self.database, number, epoch, tail, self.committed, self.base, members, tuple(index.epochs),
            index.tail_us, self.wall_us, unverified_seconds,
        )  # fmt: skip
        return [*stored, Reply(asked.to, answer)]

    def _promised_tail(self) -> Bookmark:
        return self.index.tail

    def _refused(self, number: int) -> m.Refused:
        return m.Refused(self.database, number, self.promised)

    # Appends and reads

    def _append(self, message: m.Append, to: object, now: float) -> list[Effect]:
        if message.epoch < self.allegiance.promised:
            return [Reply(to, m.Refused(self.database, message.number, self.promised, self.committed))]
        chunks = self.describe(message.previous, message.chunks)
        check_end(chunks, message.position)
        effects: list[Effect] = []
        if message.epoch > self.allegiance.promised:
            effects += self._follow(message.epoch)
        leased = self.allegiance.renew(message.epoch, message.directory, now)
        self._on_demand = message.on_demand
        start = self.held.index.find(message.previous)
        if start is None:
            return [*effects, Reply(to, self._mismatch(message))]
        try:
            effects += self.held.extend(start, chunks, message.chunks)
        except Corrupt:
            if self.held.would_truncate_committed(start, chunks):
                # The leader lacks acknowledged writes, and this log may be their last copy.
                return [*effects, Reply(to, self._mismatch(message))]
            return [*self._give_up(), Reply(to, m.Unknown(self.database, message.number, True))]
        effects += self.held.confirm(message)
        if self._unverified_since is not None and self._is_up_to_date(message):
            self._unverified_since = None
        founded = self.held.index.members is not None
        # The end of this very append, never the own tail: what lies behind it may be another leader's.
        position = message.position
        answer = m.Appended(
            self.database,
            message.number,
            message.epoch,
            position,
            leased,
            self.has_room,
            founded,
            self.wall_us,
        )
        return [*effects, Reply(to, answer)]

    def _is_up_to_date(self, message: m.Append) -> bool:
        """A leader knows all confirmed entries only after it has confirmed one in its own epoch.

        Appends that catch a follower up carry a lowered mark, at their own last entry, so they prove nothing.
        """
        is_current = not message.chunks or message.committed.sequence <= message.previous.sequence
        return is_current and message.committed.epoch == message.epoch and self.committed == message.committed

    def _trim(self, message: m.Compact) -> list[Store]:
        if self.conflicts_with(History(message.held, message.epochs)):
            return []
        return self.held.trim(message.held)

    def _follow(self, epoch: int) -> list[Store]:
        """A leader of a higher epoch is thereby promised it."""
        return self.allegiance.promise(epoch) if epoch > self.promised else []

    def _mismatch(self, message: m.Append) -> m.Mismatch:
        return m.Mismatch(self.database, message.number, message.epoch, self.index.tail, self.committed)

    def _rebase(self, message: m.Rebase, to: object) -> list[Effect]:
        if message.epoch < self.promised:
            return [Reply(to, self._refused(message.number))]
        stored = [*self._follow(message.epoch), *self.held.rebase(message.base)]
        position = message.base.position
        return [*stored, Reply(to, m.Rebased(self.database, message.number, message.epoch, position))]

    def _read(self, message: m.Read, to: object) -> Effect:
        after, index, chosen = message.after, self.index, self.held.read(message.after, message.limit)
        if chosen is not None:
            chunks, locations = index.chunks[chosen], index.locations[chosen]
            return Load(to, after, chunks, locations, index.tail, self.committed)
        if self.held.part_behind(after):
            return Search(to, after, message.limit, index.tail, self.committed)
        return Reply(to, self.missing(after))

    def missing(self, after: Bookmark) -> m.Missing:
        """That the log holds no such place, and what it holds."""
        start = self.held.start if self.base.sequence else None
        return m.Missing(self.database, after, self.base, self.index.tail, start)


class Lease(msgspec.Struct, frozen=True):
    """A lease given to the leader of `epoch`, who holds the lock of `directory`, until the clock shows `until`."""

    epoch: int
    directory: str
    until: float


class Asked(msgspec.Struct, frozen=True):
    """Somebody wants a promise; `to` names the request in the reply."""

    message: m.Promise
    to: object


class Allegiance:
    """One follower's promise and lease in one database. waiting: those who want a promise once the lease is over.

    Invariants: `promised` never falls; no promise may be answered while a lease given to another directory runs.
    """

    def __init__(
        self, promised: int, started: float, lease_seconds: float = DEFAULT_CONFIG.lease_seconds
    ) -> None:
        self._grant_seconds = max(lease_seconds, m.MIN_LEASE_SECONDS)
        self.promised = promised
        self._lease = self._lease_at_start(started)
        self.waiting: list[Asked] = []

    def _lease_at_start(self, started: float) -> Lease:
        """Cover a lease granted before this start. A primary relies on no more than the minimum lease."""
        return Lease(self.promised, "", started + m.MIN_LEASE_SECONDS if self.promised else started)

    def promise(self, epoch: int) -> list[Store]:
        """From now on no lower epoch than this, which is higher than all before, is accepted."""
        self.promised = epoch
        return [StorePromise(epoch)]

    def waits(self, asked: Asked, now: float) -> bool:
        """Whether the lease of another directory runs; then `asked` is kept, in place of that directory's last wish."""
        directory = asked.message.directory
        if now >= self._lease.until or directory == self._lease.directory:
            return False
        self.waiting = [one for one in self.waiting if one.message.directory != directory]
        self.waiting.append(asked)
        return True

    def due(self, now: float) -> list[Asked]:
        """Who waited for a lease that is over by now, the highest epoch first."""
        if not self.waiting or now < self._lease.until:
            return []
        waiting, self.waiting = self.waiting, []
        return sorted(waiting, key=lambda asked: asked.message.epoch, reverse=True)

    def renew(self, epoch: int, directory: str, now: float) -> bool:
        """Whether the lease runs anew; the leader is told, since it counts on what it believes to have."""
        if self.waiting:
            return False
        self._lease = Lease(epoch, directory, now + self._grant_seconds)
        return True

    def release(self, epoch: int, now: float) -> None:
        """The leader of `epoch` gives its lease up."""
        if self._lease.epoch == epoch:
            self._lease = Lease(epoch, "", now)

    def end(self, now: float) -> None:
        """The database is deleted: nobody has a lease, and nobody waits for one."""
        self._lease, self.waiting = Lease(self.promised, "", now), []

    @property
    def leased_until(self) -> float:
        """When the last lease that was given ends, or ended."""
        return self._lease.until

    def lease_seconds(self, now: float) -> float:
        """How long the lease that was given still runs, 0 if none does."""
        return max(0.0, self._lease.until - now)

    def missed_seconds(self, now: float) -> float:
        """Return the seconds since an unreleased lease expired, or 0. Only leases since this start count."""
        return max(0.0, now - self._lease.until) if self._lease.directory else 0.0
