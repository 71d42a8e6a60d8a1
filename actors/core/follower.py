"""A follower's state machine for one database: promises, appends and leases (docs/internals/protocol.md).

It takes messages and returns effects. The caller must carry out the effects in order, and may send a reply only after
everything stored before it has been fsynced. In each effect, `to` identifies the request that is being answered.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import msgspec

from raylite.actors.core import messages as m
from raylite.actors.core.chunk import Chunk, check_end_position, parse_chunks_metadata
from raylite.actors.core.history import LogHistory
from raylite.actors.core.log import StoredLog
from raylite.actors.core.log_effects import Store, StoreDiscarded, StoreDropped, StorePromise
from raylite.actors.core.log_index import LogIndex, RecordLocation
from raylite.policies.bookmark import Bookmark
from raylite.policies.config import DEFAULT_CONFIG
from raylite.policies.errors import Corrupt


class SendReply(msgspec.Struct, frozen=True):
    """An effect: send `message` in reply to the request `to`, once all earlier journal writes have been fsynced."""

    to: object
    message: m.FromFollower


class ReadIndexed(msgspec.Struct, frozen=True):
    """An effect: read log chunks from known journal locations, and send them in order in reply to the request `to`."""

    to: object
    after: Bookmark
    chunks: Sequence[Chunk]
    locations: Sequence[RecordLocation]
    tail: Bookmark
    committed: Bookmark


class ReadUnindexed(msgspec.Struct, frozen=True):
    """An effect: scan the journal for old log chunks that are no longer indexed in memory, and send them in a reply.

    The reply to the request `to` has about `limit` bytes of the chunks after position `after`.
    """

    to: object
    after: Bookmark
    limit: int
    tail: Bookmark
    committed: Bookmark


Effect = Store | SendReply | ReadIndexed | ReadUnindexed


def disk_full_reply(message: m.ToFollower) -> m.DiskFull | None:
    """Return the `DiskFull` reply for a request, or None if this type of request has no such reply."""
    match message:
        case m.Append() | m.Promise() | m.Rebase():
            return m.DiskFull(message.database, message.number, message.epoch)
        case _:
            return None


class FollowerLog:
    """A follower's protocol state for one database.

    A request with an epoch below `promised` changes nothing. Once the log is discarded or its database is dropped, the
    follower never again answers for that log. Pass `recovered` if the log was read from disk at the time `started` (see
    `Promised.unverified_seconds`).

    Attributes:
        discarded: The log was corrupt and has been discarded.
        dropped: The database has been deleted.
        has_space: Whether the disk has free space, as reported to leaders. The caller sets it.
        wall_us: The follower's wall clock, as reported to leaders. The caller sets it.
    """

    describe = staticmethod(parse_chunks_metadata)

    def __init__(
        self,
        database: str,
        incarnation: str,
        stored: StoredLog,
        *,
        promised: int = 0,
        discarded: bool = False,
        dropped: bool = False,
        recovered: bool = False,
        started: float,
        lease_seconds: float = DEFAULT_CONFIG.lease_seconds,
    ) -> None:
        self.database, self.incarnation, self.stored = database, incarnation, stored
        self.discarded, self.dropped = discarded, dropped
        self.promise_state = PromiseState(promised, started, lease_seconds)
        self.has_space = True
        self.wall_us = 0
        self._has_on_demand_leader = False
        self._joined_at = started
        self._unverified_since = started if recovered else None

    @property
    def index(self) -> LogIndex:
        """The in-memory index of the newest part of the log."""
        return self.stored.index

    @property
    def base(self) -> Bookmark:
        """The position after which the log starts."""
        return self.stored.base

    @property
    def committed(self) -> Bookmark:
        """The newest entry that this follower knows to be committed."""
        return self.stored.committed

    @property
    def promised(self) -> int:
        """The highest epoch that this follower has promised."""
        return self.promise_state.promised

    def lease_seconds(self, now: float) -> float:
        """Return the seconds until the granted lease expires, or 0 if no lease is valid."""
        return self.promise_state.lease_seconds(now)

    def lease_overdue_seconds(self, now: float) -> float:
        """Return the seconds since an unreleased lease expired, or 0. Leases from before a restart do not count.

        The result is always 0 if the leader sends no periodic heartbeats, because its silence is normal.
        """
        return 0.0 if self._has_on_demand_leader else self.promise_state.lease_overdue_seconds(now)

    @property
    def expects_heartbeats(self) -> bool:
        """Whether a leader holds an unreleased lease that it should keep renewing with periodic heartbeats."""
        return self.lease_overdue_seconds(math.inf) > 0

    def leaderless_seconds(self, now: float) -> float:
        """Return the seconds since the last lease expired or the last `Join` arrived, whichever is later."""
        return now - max(self.promise_state.leased_until, self._joined_at)

    def receive(self, message: m.ToFollower, to: object, now: float) -> list[Effect]:
        """Handle a leader's message and return the effects. `to` identifies the request that the reply answers.

        A malformed append raises `Corrupt` and changes nothing.
        """
        match message:
            case m.Join():
                self._joined_at = now
                return [self._joined(to)]
            case m.InspectLog():
                return [SendReply(to, self._status_reply(now))]
            case m.Drop():
                return self._drop(to, now)
            case _ if not self._has_log_for(message.incarnation):
                return [SendReply(to, self._no_such_log_reply(getattr(message, "number", 0)))]
            case m.Bootstrap():
                return self._handle_bootstrap(message, to)
            case m.Promise():
                return self._handle_promise(PendingPromise(message, to), now)
            case m.Append():
                return self._append(message, to, now)
            case m.ReadChunks():
                return [self._read(message, to)]
            case m.Rebase():
                return self._rebase(message, to)
            case m.Compact():
                return [*self._compact(message), SendReply(to, m.Compacted(self.database, self.base))]
            case m.ReleaseLease():
                self.promise_state.release(message.epoch, now)
                return [SendReply(to, m.LeaseReleased(self.database)), *self.tick(now)]

    def conflicts_with(self, history: LogHistory) -> bool:
        """Return whether this log and a committed history have diverged, so that neither continues the other."""
        own = LogHistory(self.committed, self.index.epochs)
        return history.contradicts(self.committed) or own.contradicts(history.end)

    def needs_new_incarnation(self, message: m.Join) -> bool:
        """Return whether this `Join` must start an empty log under a new incarnation id.

        It must if the current log was discarded as corrupt, or if the request asks to replace it. A deleted database is
        never joined again.
        """
        return not self.dropped and (self.discarded or message.former == self.incarnation)

    @property
    def has_deferred_promise(self) -> bool:
        """Whether a promise request is waiting for the lease to expire. Only then does `tick` have work to do."""
        return bool(self.promise_state.waiting)

    def tick(self, now: float) -> list[Effect]:
        """Answer the deferred promise requests if the lease has expired. Call this at least ten times per lease."""
        return [
            effect
            for request in self.promise_state.pop_due_requests(now)
            for effect in self._answer_promise(request, now)
        ]

    # Joining, bootstrapping and dropping

    def _has_log_for(self, incarnation: str) -> bool:
        return incarnation == self.incarnation and not (self.discarded or self.dropped)

    def _no_such_log_reply(self, number: int) -> m.NoSuchLog:
        return m.NoSuchLog(self.database, number, self.discarded, self.dropped)

    def _joined(self, to: object) -> SendReply:
        if not self._has_log_for(self.incarnation):
            return SendReply(to, self._no_such_log_reply(0))
        return SendReply(to, m.Joined(self.database, self.incarnation))

    def _status_reply(self, now: float) -> m.FromFollower:
        members, tail, lease = self.index.members, self.index.tail, self.lease_seconds(now)
        if members is None or not self._has_log_for(self.incarnation):
            return self._no_such_log_reply(0)
        return m.LogStatus(
            self.database, self.incarnation, self.promised, tail, self.committed, members, lease
        )

    def _drop(self, to: object, now: float) -> list[Effect]:
        done = SendReply(to, m.Dropped(self.database))
        if self.dropped:
            return [done]
        self.dropped, self.discarded = True, False
        self.stored.clear()
        self.promise_state.end(now)
        return [StoreDropped(), done]

    def _discard(self) -> list[Effect]:
        self.discarded = True
        self.stored.clear()
        return [StoreDiscarded()]

    def _handle_bootstrap(self, message: m.Bootstrap, to: object) -> list[Effect]:
        """Set the log's initial membership.

        If the log starts after an existing entry, also promise that entry's epoch.
        """
        followed = self._promise_if_higher(message.base.position.epoch) if message.base else []
        changes = self.stored.bootstrap(message.members, message.base)
        return [*followed, *changes, SendReply(to, m.Bootstrapped(self.database))]

    # Promises

    def _handle_promise(self, request: PendingPromise, now: float) -> list[Effect]:
        if request.message.epoch > self.promised and self.promise_state.defer_if_leased(request, now):
            return []
        return self._answer_promise(request, now)

    def _answer_promise(self, request: PendingPromise, now: float) -> list[Effect]:
        epoch, number = request.message.epoch, request.message.number
        if epoch <= self.promised:
            return [SendReply(request.to, self._stale_epoch_reply(number))]
        members = self.index.members
        if members is None:
            return [SendReply(request.to, m.NoSuchLog(self.database, number))]
        changes = self.promise_state.promise(epoch)
        index, tail = self.index, self._tail_for_promise_reply()
        unverified_seconds = None if self._unverified_since is None else now - self._unverified_since
        answer = m.Promised(
            self.database, number, epoch, tail, self.committed, self.base, members, tuple(index.epochs),
            index.tail_timestamp_us, self.wall_us, unverified_seconds,
        )  # fmt: skip
        return [*changes, SendReply(request.to, answer)]

    def _tail_for_promise_reply(self) -> Bookmark:
        return self.index.tail

    def _stale_epoch_reply(self, number: int) -> m.StaleEpoch:
        return m.StaleEpoch(self.database, number, self.promised)

    # Appends and reads

    def _append(self, message: m.Append, to: object, now: float) -> list[Effect]:
        if message.epoch < self.promise_state.promised:
            return [SendReply(to, m.StaleEpoch(self.database, message.number, self.promised, self.committed))]
        chunks = self.describe(message.previous, message.chunks)
        check_end_position(chunks, message.position)
        effects: list[Effect] = []
        if message.epoch > self.promise_state.promised:
            effects += self._promise_if_higher(message.epoch)
        leased = self.promise_state.renew(message.epoch, message.directory, now)
        self._has_on_demand_leader = message.on_demand
        start = self.stored.index.find(message.previous)
        if start is None:
            return [*effects, SendReply(to, self._mismatch_reply(message))]
        try:
            effects += self.stored.extend(start, chunks, message.chunks)
        except Corrupt:
            if self.stored.would_truncate_committed(start, chunks):
                # The leader lacks acknowledged writes, and this log may be their last copy.
                return [*effects, SendReply(to, self._mismatch_reply(message))]
            return [*self._discard(), SendReply(to, m.NoSuchLog(self.database, message.number, True))]
        effects += self.stored.advance_commit(message)
        if self._unverified_since is not None and self._is_up_to_date(message):
            self._unverified_since = None
        bootstrapped = self.stored.index.members is not None
        # Acknowledge the end of this append, never the log's tail: later entries may come from another leader.
        position = message.position
        answer = m.Appended(
            self.database,
            message.number,
            message.epoch,
            position,
            leased,
            self.has_space,
            bootstrapped,
            self.wall_us,
        )
        return [*effects, SendReply(to, answer)]

    def _is_up_to_date(self, message: m.Append) -> bool:
        """Return whether this append proves that the log has every committed entry.

        A leader knows all committed entries only after it has committed one in its own epoch. Catch-up appends prove
        nothing, because their commit position is capped at their own last entry.
        """
        is_current = not message.chunks or message.committed.sequence <= message.previous.sequence
        return is_current and message.committed.epoch == message.epoch and self.committed == message.committed

    def _compact(self, message: m.Compact) -> list[Store]:
        if self.conflicts_with(LogHistory(message.archived, message.epochs)):
            return []
        return self.stored.compact(message.archived)

    def _promise_if_higher(self, epoch: int) -> list[Store]:
        """Promise `epoch` if it exceeds the promised epoch.

        Any message from that epoch's leader implies the promise.
        """
        return self.promise_state.promise(epoch) if epoch > self.promised else []

    def _mismatch_reply(self, message: m.Append) -> m.LogMismatch:
        return m.LogMismatch(self.database, message.number, message.epoch, self.index.tail, self.committed)

    def _rebase(self, message: m.Rebase, to: object) -> list[Effect]:
        if message.epoch < self.promised:
            return [SendReply(to, self._stale_epoch_reply(message.number))]
        changes = [*self._promise_if_higher(message.epoch), *self.stored.rebase(message.base)]
        position = message.base.position
        return [*changes, SendReply(to, m.Rebased(self.database, message.number, message.epoch, position))]

    def _read(self, message: m.ReadChunks, to: object) -> Effect:
        after, index, chosen = message.after, self.index, self.stored.read(message.after, message.limit)
        if chosen is not None:
            chunks, locations = index.chunks[chosen], index.record_locations[chosen]
            return ReadIndexed(to, after, chunks, locations, index.tail, self.committed)
        if self.stored.unindexed_range_after(after):
            return ReadUnindexed(to, after, message.limit, index.tail, self.committed)
        return SendReply(to, self.position_not_found_reply(after))

    def position_not_found_reply(self, after: Bookmark) -> m.PositionNotFound:
        """Return the reply to a read whose start position is not in the log. It says where the log starts and ends."""
        start = self.stored.start if self.base.sequence else None
        return m.PositionNotFound(self.database, after, self.base, self.index.tail, start)


class Lease(msgspec.Struct, frozen=True):
    """A leader lease that this follower granted to the primary of `epoch`. It expires at `until`.

    `directory` is the id of the data directory that this primary has locked.
    """

    epoch: int
    directory: str
    until: float


class PendingPromise(msgspec.Struct, frozen=True):
    """An unanswered request to promise an epoch (a Paxos prepare). `to` identifies the request for the reply."""

    message: m.Promise
    to: object


class PromiseState:
    """The epoch that a follower has promised for one database, and the lease that it has granted.

    `promised` never decreases. No promise is granted while a primary with another data directory holds a valid lease:
    such requests stay in `waiting` until the lease expires.
    """

    def __init__(
        self, promised: int, started: float, lease_seconds: float = DEFAULT_CONFIG.lease_seconds
    ) -> None:
        self._lease_duration_seconds = max(lease_seconds, m.MIN_LEASE_SECONDS)
        self.promised = promised
        self._lease = self._lease_at_start(started)
        self.waiting: list[PendingPromise] = []

    def _lease_at_start(self, started: float) -> Lease:
        """Return the lease to assume at startup, which outlasts any lease that was granted before the restart.

        The minimum lease duration suffices, because a primary never relies on a longer one.
        """
        return Lease(self.promised, "", started + m.MIN_LEASE_SECONDS if self.promised else started)

    def promise(self, epoch: int) -> list[Store]:
        """Reject all epochs below `epoch` from now on. It must be higher than every epoch promised before."""
        self.promised = epoch
        return [StorePromise(epoch)]

    def defer_if_leased(self, request: PendingPromise, now: float) -> bool:
        """Defer a promise request and return True if a primary with another data directory holds a valid lease.

        The request replaces an earlier deferred request from the same directory.
        """
        directory = request.message.directory
        if now >= self._lease.until or directory == self._lease.directory:
            return False
        self.waiting = [one for one in self.waiting if one.message.directory != directory]
        self.waiting.append(request)
        return True

    def pop_due_requests(self, now: float) -> list[PendingPromise]:
        """Remove and return the deferred promise requests, highest epoch first, if the lease has expired."""
        if not self.waiting or now < self._lease.until:
            return []
        waiting, self.waiting = self.waiting, []
        return sorted(waiting, key=lambda request: request.message.epoch, reverse=True)

    def renew(self, epoch: int, directory: str, now: float) -> bool:
        """Renew the lease unless a promise request is waiting, and return whether it was renewed.

        The result must be reported to the leader, which serves reads on the strength of its leases.
        """
        if self.waiting:
            return False
        self._lease = Lease(epoch, directory, now + self._lease_duration_seconds)
        return True

    def release(self, epoch: int, now: float) -> None:
        """End the lease now if the leader of `epoch` holds it."""
        if self._lease.epoch == epoch:
            self._lease = Lease(epoch, "", now)

    def end(self, now: float) -> None:
        """End the lease and drop the deferred requests, because the database has been deleted."""
        self._lease, self.waiting = Lease(self.promised, "", now), []

    @property
    def leased_until(self) -> float:
        """The expiry time of the most recent lease, which may be in the past."""
        return self._lease.until

    def lease_seconds(self, now: float) -> float:
        """Return the seconds until the granted lease expires, or 0 if no lease is valid."""
        return max(0.0, self._lease.until - now)

    def lease_overdue_seconds(self, now: float) -> float:
        """Return the seconds since an unreleased lease expired, or 0. Leases from before a restart do not count."""
        return max(0.0, now - self._lease.until) if self._lease.directory else 0.0
