"""The takeover, in which a new primary gets a quorum to promise a higher epoch (docs/internals/protocol.md)."""

from __future__ import annotations

import enum
import math

import msgspec

from raylite.actors.core.history import LogHistory
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.limits import RETRY_DELAY_SECONDS
from raylite.protocol.quorum import Member, Members, has_quorum_without, is_quorum
from raylite.protocol.replication import messages as m


class SendPromiseRequest(msgspec.Struct, frozen=True):
    """An effect: ask a follower to promise a new epoch, as in the prepare phase of Paxos."""

    member: Member
    message: m.EpochPromiseRequest


class LogChosenAtTakeover(msgspec.Struct, frozen=True):
    """The result of a takeover: a quorum has promised `epoch`, and the log continues after `tail`.

    Attributes:
        commit_position: The highest commit position in the promises.
        source_follower: A follower that has the log up to `tail`.
        epoch_start_sequences: The epoch table of the adopted log.
        tail_time_us: The timestamp of the entry at `tail`.
        clock_offset_us: The offset in microseconds from this process's monotonic clock to the median of the followers'
            wall clocks, or None if none was reported. The median keeps one wrong clock from dating the epoch's entries.
    """

    epoch: int
    tail: Bookmark
    commit_position: Bookmark
    source_follower: Member
    members: Members
    epoch_start_sequences: tuple[tuple[int, int], ...]
    tail_time_us: int
    clock_offset_us: int | None = None


class _AbsentMemberWaitStage(enum.Enum):
    """The stages of a new primary's wait for followers that have not answered its request for a promise.

    It waits because a follower that has answered after a restart may have lost acknowledged entries. At
    each new stage it asks for promises again, with a higher epoch.
    """

    WAITING_FOR_MEMBERS = enum.auto()
    WAITING_FOR_ADOPTABLE_LOG = enum.auto()
    FINISHED = enum.auto()


class PrimaryTakeover:
    """Proposes ever higher epochs until a quorum has promised the same one, and then adopts the newest log.

    All of `epoch_promises_by_member` are for `epoch`. A log that ends before an entry that some follower knows to be
    committed is not adopted, because the next promise may bring a better one. A rejection reports a higher epoch, and
    the next attempt exceeds it.

    A restarted follower may have been restored from a disk snapshot, and then lacks entries that it acknowledged. If
    such followers and the absent members could have formed a quorum, the takeover waits for the absent members. When
    that wait ends, it adopts only a log that reaches the `min_adoptable_log_position` entry, and in a much higher
    epoch.

    Attributes:
        awaited_absent_members: The absent members that the takeover waits for. Empty if the promises suffice.
        is_min_log_position_pending: Set by a caller that will call `set_min_adoptable_position` once members are
            awaited.
        followers_with_diverged_log: The followers that have committed a different history from the best log.
    """

    def __init__(
        self,
        database_id: str,
        members: Members,
        directory: str,
        *,
        jitter: float,
        lease_seconds: float = DEFAULT_CONFIG.lease_seconds,
    ) -> None:
        """Prepare a new primary's attempt to get a quorum of `members` to promise it an epoch.

        `directory` is the id of the data directory that the primary has locked. `jitter`, from 0 to 1, delays
        retries so that two primaries do not preempt each other forever.

        The first rejection only reveals which epochs have been used, so the second attempt has no delay.
        """
        self.database_id = database_id
        self.members = members
        self.primary_data_directory_id = directory
        self.epoch = 0
        self.epoch_promises_by_member: dict[Member, m.EpochPromiseReply] = {}
        self._clock_offsets_us: dict[Member, int] = {}
        self.chosen_follower_log: LogChosenAtTakeover | None = None
        self._highest_seen_epoch = 0
        self._last_message_number = 0
        self._jitter = jitter
        # A follower defers its answer until the old lease expires, so asking again sooner is useless.
        self._resend_seconds = 2 * lease_seconds
        self._never_rejected = True
        self._next_attempt_at = 0.0
        self._next_request_at = 0.0
        self.awaited_absent_members: tuple[Member, ...] = ()
        self.followers_with_diverged_log: tuple[Member, ...] = ()
        self.is_min_log_position_pending = False
        self.min_adoptable_log_position: Bookmark | None = None
        self._members_without_log: set[Member] = set()
        self._ever_promised: set[Member] = set()
        self._last_restart_at = -math.inf
        self._wait_deadline: float | None = None
        self._wait_stage = _AbsentMemberWaitStage.WAITING_FOR_MEMBERS

    @property
    def is_blocked_on_absent_members(self) -> bool:
        """Whether the takeover must keep waiting for members that have not replied, as all known logs are too old.

        A log is too old if it ends before `min_adoptable_log_position`.
        """
        if (
            self._wait_stage is _AbsentMemberWaitStage.WAITING_FOR_MEMBERS
            or not self.awaited_absent_members
            or self.min_adoptable_log_position is None
        ):
            return False
        return all(
            _position_sort_key(one.tail) < _position_sort_key(self.min_adoptable_log_position)
            for one in self.epoch_promises_by_member.values()
        )

    def propose_only_above_epoch(self, epoch: int) -> None:
        """Propose only epochs above `epoch`, which is known to be used, so that the first attempt is not rejected."""
        self._highest_seen_epoch = max(self._highest_seen_epoch, epoch)

    def set_min_adoptable_position(self, committed: Bookmark | None) -> None:
        """Set the position that a follower's log must reach for the new primary to continue that log.

        The condition applies only while some members have not replied. None sets no condition.
        """
        self.min_adoptable_log_position = committed
        self.is_min_log_position_pending = False

    def adopt_log_if_member_wait_over(self, now: float) -> LogChosenAtTakeover | None:
        """Choose and return the newest follower log to continue, if the wait for members that have not replied is over.

        Call this before each `tick`.
        """
        return (
            self._try_adopt_log(now)
            if self.awaited_absent_members and self.chosen_follower_log is None
            else None
        )

    def tick(self, now: float) -> list[SendPromiseRequest]:
        """Resend the unanswered promise requests, or retry with a higher epoch after a rejection."""
        if self.chosen_follower_log is not None:
            return []
        if self.epoch <= self._highest_seen_epoch and now >= self._next_attempt_at:
            self._propose_next_epoch(now)
        if self.epoch <= self._highest_seen_epoch or now < self._next_request_at:
            return []
        self._next_request_at = now + self._resend_seconds
        return [
            self._build_epoch_promise_request(member)
            for member in self.members.all_members
            if member not in self.epoch_promises_by_member
        ]

    def update_members(self, members: Members) -> None:
        """Replace the set of followers that are asked to promise the proposed epoch, unless a log is chosen.

        The quorum is still counted among the members that the newest follower log names.
        """
        if self.chosen_follower_log is None and members != self.members:
            self.members = members
            self._next_request_at = 0.0

    def on_member_connected(self, member: Member) -> list[SendPromiseRequest]:
        """Resend the promise request to a member that has just connected, as an old connection may have lost it."""
        if (
            self.chosen_follower_log
            or self.epoch <= self._highest_seen_epoch
            or member in self.epoch_promises_by_member
        ):
            return []
        return [self._build_epoch_promise_request(member)]

    def on_reply(self, member: Member, reply: m.FollowerReply, now: float) -> LogChosenAtTakeover | None:
        """Handle a follower's reply to a promise request. If it completes the takeover, return the log to continue."""
        if self.chosen_follower_log is not None:
            return None
        if isinstance(reply, m.EpochPromiseReply):
            self._ever_promised.add(member)
        match reply:
            case m.StaleEpoch():
                self._on_promise_rejected(reply.epoch, now)
            case m.EpochPromiseReply() if reply.epoch == self.epoch:
                self.epoch_promises_by_member[member] = reply
                if reply.wall_clock_us:
                    self._clock_offsets_us[member] = reply.wall_clock_us - int(now * 1e6)
                if reply.seconds_since_log_recovery is not None:
                    self._last_restart_at = max(self._last_restart_at, now - reply.seconds_since_log_recovery)
                return self._try_adopt_log(now)
            case m.NoSuchLog():
                self._members_without_log.add(member)
                return self.adopt_log_if_member_wait_over(now)
            case _:
                pass
        return None

    def _propose_next_epoch(self, now: float) -> None:
        self.epoch = self._highest_seen_epoch + 1
        self.epoch_promises_by_member = {}
        self._clock_offsets_us = {}
        self.awaited_absent_members = ()
        self._wait_deadline = None
        self._next_request_at = now

    def _build_epoch_promise_request(self, member: Member) -> SendPromiseRequest:
        self._last_message_number += 1
        message = m.EpochPromiseRequest(
            self.database_id,
            member.incarnation,
            self._last_message_number,
            self.epoch,
            self.primary_data_directory_id,
        )
        return SendPromiseRequest(member, message)

    def _on_promise_rejected(self, promised: int, now: float) -> None:
        if promised > self._highest_seen_epoch:
            self._highest_seen_epoch = promised
            self._next_attempt_at = now if self._never_rejected else now + RETRY_DELAY_SECONDS * self._jitter
            self._never_rejected = False

    def _try_adopt_log(self, now: float) -> LogChosenAtTakeover | None:
        source, best = max(
            self.epoch_promises_by_member.items(),
            key=lambda item: (
                len(self._followers_compatible_with_log(item[1])),
                _position_sort_key(item[1].tail),
            ),
        )
        supporters = self._followers_compatible_with_log(best)
        self.followers_with_diverged_log = tuple(
            member for member in self.epoch_promises_by_member if member not in supporters
        )
        if best.members != self.members:
            newest = best.members
            if any(member not in self.members.all_members for member in newest.all_members):
                self._next_request_at = 0.0
            self.members = newest
        commit_position = max(
            (self.epoch_promises_by_member[member].commit_position for member in supporters),
            key=_position_sort_key,
        )
        has_committed_entries = best.tail.sequence >= commit_position.sequence
        if (
            self.epoch <= self._highest_seen_epoch
            or not has_committed_entries
            or not is_quorum(self.members, supporters)
        ):
            return None
        self.awaited_absent_members = self._find_awaited_members()
        if self.awaited_absent_members and not self._may_adopt_without_absent_members(now):
            return None
        clocks = sorted(self._clock_offsets_us.values())
        clock_us = clocks[len(clocks) // 2] if clocks else None
        self.chosen_follower_log = LogChosenAtTakeover(
            self.epoch,
            best.tail,
            commit_position,
            source,
            self.members,
            best.epoch_table,
            best.tail_time_us,
            clock_us,
        )
        return self.chosen_follower_log

    def _followers_compatible_with_log(self, candidate: m.EpochPromiseReply) -> list[Member]:
        """Return the followers that could continue this log without dropping a committed entry that they hold.

        Normally that is all of them for the newest log. After data loss there are two committed histories, and epochs
        do not say which one is in use. Only one can have a quorum of supporters.
        """
        history = LogHistory(candidate.tail, candidate.epoch_table)
        return [
            member
            for member, one in self.epoch_promises_by_member.items()
            if one is candidate
            or history.contains(one.commit_position)
            or one.commit_position.sequence > one.tail.sequence
        ]

    def _find_awaited_members(self) -> tuple[Member, ...]:
        verified = [
            member
            for member, one in self.epoch_promises_by_member.items()
            if one.seconds_since_log_recovery is None
        ]
        if not has_quorum_without(self.members, verified):
            return ()
        answered = {*self.epoch_promises_by_member, *self._members_without_log}
        return tuple(member for member in self.members.all_members if member not in answered)

    def _may_adopt_without_absent_members(self, now: float) -> bool:
        """Return whether the takeover may choose a log although some members have not replied.

        This also moves the wait for those members to its next stage, if that is due.
        """
        match self._wait_stage:
            case _AbsentMemberWaitStage.WAITING_FOR_MEMBERS:
                if self._wait_deadline is None:
                    self._wait_deadline = max(
                        now + limits.MIN_FOLLOWER_WAIT_AFTER_RESTART_SECONDS,
                        self._last_restart_at + limits.RESTART_WAIT_SECONDS,
                    )
                if now >= self._wait_deadline and not self.is_min_log_position_pending:
                    # Ask again: the evidence may come from a primary that took over after these promises.
                    self._wait_stage = _AbsentMemberWaitStage.WAITING_FOR_ADOPTABLE_LOG
                    self._highest_seen_epoch = self.epoch
            case _AbsentMemberWaitStage.WAITING_FOR_ADOPTABLE_LOG:
                if not self.is_blocked_on_absent_members:
                    # A restored follower has forgotten its promises, so this epoch may have been used before. A gap
                    # lets the table of epochs tell the histories apart. It is random, as a lost history may have one.
                    least = limits.MIN_EPOCHS_SKIPPED_ON_TAKEOVER
                    most = limits.MAX_EPOCHS_SKIPPED_ON_TAKEOVER
                    self._wait_stage = _AbsentMemberWaitStage.FINISHED
                    self._highest_seen_epoch = self.epoch + least + int((most - least) * self._jitter)
            case _AbsentMemberWaitStage.FINISHED:
                if self._wait_deadline is None:
                    self._wait_deadline = now + limits.RESTART_WAIT_SECONDS
                # A member that promised in an earlier attempt is only slower, and may hold the longest log.
                is_over = now >= self._wait_deadline or self._ever_promised.isdisjoint(
                    self.awaited_absent_members
                )
                return is_over and not self.is_blocked_on_absent_members
        return False


def _position_sort_key(position: Bookmark) -> tuple[int, int]:
    return position.epoch, position.sequence
