"""Keeps a database at five followers: discovers them, rejoins those that lost their log, and replaces dead ones.

The membership is stored in the log, so only the primary can change it. A new follower starts with an empty log. It
counts towards the quorum once it has caught up and the membership has changed
(docs/internals/protocol.md). If too many followers are gone, there is no quorum for a change, and nothing happens.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from raylite.actors.core.leader import Leader
from raylite.actors.core.primary import PrimaryPhase
from raylite.actors.core.progress import follower_peer_id
from raylite.actors.core.takeover import PrimaryTakeover
from raylite.actors.primary.replicator import Replicator
from raylite.protocol import limits
from raylite.protocol.errors import Error, NotAllowed, NotPrimary, Unreachable
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication import messages as m
from raylite.runtime.platform.machine import boottime
from raylite.runtime.platform.tasks import wait_for_event
from raylite.runtime.ports.registry import (
    ChooseReplacementFollower,
    GetMembership,
    RecordMembership,
    RegistryPort,
)
from raylite.runtime.stream.codec import WireMessage

_NO_SPARE_FOLLOWER_MESSAGE: Final = "no spare follower is available"
_NO_SPARE_FOLLOWER_ADVICE: Final = (
    "A spare must respond, have free disk space, run in a region that the database may use, and accept its log. "
    "Check the other followers with `raylite status` on a cluster node, or add a node"
)


class _MembershipReviewTimer:
    """Paces a background task that checks whether any follower must rejoin or be replaced.

    A primary in a shared host actor runs no timers while idle, so there the task also waits for
    `review_requested_event`.
    """

    def __init__(self, replicator: Replicator) -> None:
        self._reviews_only_on_request = replicator.state_machine.omits_periodic_heartbeats
        self.review_requested_event = asyncio.Event()
        replicator.membership_review_wakeups.append(self.review_requested_event)
        self._urgent = asyncio.Event()

    def review_now(self) -> None:
        self.review_requested_event.set()
        self._urgent.set()

    async def wait_for_next_review(self) -> None:
        if self._reviews_only_on_request:
            await self.review_requested_event.wait()
        await wait_for_event(self._urgent, limits.FOLLOWER_REJOIN_DELAY_SECONDS / 4)
        self._urgent.clear()
        self.review_requested_event.clear()


class FollowerReplacer:
    """Replaces followers one at a time, because they have been silent for long or on an operator's command.

    The registry chooses the new followers. `registered` is the membership that the registry is known to have.

    Attributes:
        problem_message: Why a follower could not be replaced, or "".
    """

    def __init__(
        self,
        replicator: Replicator,
        registrar: RegistryPort,
        send_request: RequestSender,
        registered: Members | None = None,
    ) -> None:
        self._replicator = replicator
        self._registry = registrar
        self._send_request = send_request
        self._requested_replacements: dict[str, str] = {}
        self._failed_candidates: set[str] = set()
        self._membership_known_to_registry = registered
        self._review_timer = _MembershipReviewTimer(replicator)
        self.problem_message = ""

    @property
    def is_idle(self) -> bool:
        """Whether no operator waits for a replacement, and the registry knows the membership."""
        return (
            not self._requested_replacements
            and self._membership_known_to_registry == self._replicator.state_machine.members
        )

    async def run(self) -> None:
        """Periodically replace followers that are dead or that an operator has named, until cancelled."""
        while True:
            if not self.is_idle:
                self._review_timer.review_requested_event.set()
            await self._review_timer.wait_for_next_review()
            leader = self._replicator.state_machine.leader
            if leader is not None and not leader.members.incoming:
                await self._replace_follower_if_needed(leader)

    async def replace(self, follower: str, other: str) -> str:
        """Replace `follower` with `other`, or with the registry's choice if `other` is "".

        Returns:
            The name of the new follower, once it has caught up and the membership has changed.
            "" if `follower` was not a member.

        Raises:
            NotAllowed: `other` is already a member.
            Unreachable: There is no spare follower, or the replacement timed out. After a timeout it may
                still complete.
        """
        before = self.follower_names()
        if follower not in before:
            return ""
        if other in before:
            raise NotAllowed(
                f"replacing {follower} with {other}",
                f"Choose another replacement, because {other} is already a follower of this database.",
            )
        self._requested_replacements[follower] = other
        self.problem_message = ""
        self._review_timer.review_now()
        try:
            async with asyncio.timeout(limits.FOLLOWER_REPLACEMENT_TIMEOUT_SECONDS):
                while follower in self.follower_names():
                    if self.problem_message:
                        raise self._build_replacement_error(follower)
                    await asyncio.sleep(limits.FOLLOWER_REJOIN_DELAY_SECONDS / 20)
        except TimeoutError:
            raise Unreachable(
                f"the replacement of {follower} is not finished",
                f"the new follower did not catch up within {limits.FOLLOWER_REPLACEMENT_TIMEOUT_SECONDS:g} s",
                "The replacement may still complete. Check `raylite status` on a cluster node before you try again.",
            ) from None
        finally:
            self._requested_replacements.pop(follower, None)
        return next(iter(self.follower_names() - before), "")

    def _build_replacement_error(self, follower: str) -> Unreachable:
        """Return the `Unreachable` error that says why this follower cannot be replaced."""
        what = f"cannot replace {follower}"
        if self.problem_message == _describe_no_spare_follower(follower):
            return Unreachable(what, _NO_SPARE_FOLLOWER_MESSAGE, f"{_NO_SPARE_FOLLOWER_ADVICE}.")
        return Unreachable(what, self.problem_message)

    def follower_names(self) -> set[str]:
        """Return the names of the members, or raise `NotPrimary`."""
        leader = self._replicator.state_machine.leader
        if leader is None or self._replicator.state_machine.phase is PrimaryPhase.OVER:
            raise NotPrimary(
                self._replicator.state_machine.database_name, self._replicator.state_machine.epoch
            )
        return {one.follower for one in leader.members.all_members}

    async def report_membership(self, leader: Leader) -> None:
        """Tell the registry the membership, unless it knows it."""
        if self._membership_known_to_registry != (members := leader.members):
            await self._registry.perform(RecordMembership(leader.database_id, members))
            self._membership_known_to_registry = members

    async def _replace_follower_if_needed(self, leader: Leader) -> None:
        try:
            await self.report_membership(leader)
            outgoing = self._member_to_replace(leader)
            now = boottime()
            if outgoing is None and leader.pending_member_replacement is not None:
                former, newcomer = leader.pending_member_replacement
                if leader.is_new_follower_progressing(former, now) and not leader.is_new_follower_progressing(
                    newcomer, now
                ):
                    self._replicator.abandon_membership_change()
            self.problem_message = await self._start_replacement(leader, outgoing) if outgoing else ""
        except Error as error:
            self.problem_message = error.summary

    def _member_to_replace(self, leader: Leader) -> Member | None:
        """Return the member to replace: one that an operator has named, or else the one that is silent longest."""
        current = leader.members.current
        now = boottime()
        wanted = [one for one in current if one.follower in self._requested_replacements]
        if wanted or not leader.voters.has_responsive_quorum(now):
            return wanted[0] if wanted else None

        def silence(member: Member) -> float:
            # Replacing a follower with a conflicting log would end the report of data loss.
            peer = leader.peers[follower_peer_id(member)]
            return 0.0 if peer.conflicting_commit_position else peer.silent_seconds(now)

        longest = max(current, key=silence)
        return longest if silence(longest) >= limits.FOLLOWER_GONE_SECONDS else None

    async def _start_replacement(self, leader: Leader, outgoing: Member) -> str:
        """Start to replace a follower, unless an earlier replacement is still catching up.

        Return the reason if the replacement cannot start, or else "".
        """
        wanted = self._requested_replacements.get(outgoing.follower, "")
        if any(one.follower == wanted for one in leader.members.current):
            return f"{wanted} has meanwhile replaced another follower"
        if leader.pending_member_replacement is not None:
            former, newcomer = leader.pending_member_replacement
            is_another = former == outgoing and wanted not in ("", newcomer.follower)
            if leader.is_new_follower_progressing(newcomer, boottime()) and not is_another:
                return ""
            self._failed_candidates.add(newcomer.follower)
        name = wanted or await self._choose_replacement_follower(leader, outgoing)
        if not name:
            return _describe_no_spare_follower(outgoing.follower)
        try:
            reply = await self._send_request(name, m.CreateLogRequest(leader.database_id))
        except Error:
            self._failed_candidates.add(name)
            raise
        if isinstance(reply, m.CreateLogReply):
            self._replicator.replace_member(outgoing, Member(name, reply.incarnation))
        return ""

    async def _choose_replacement_follower(self, leader: Leader, outgoing: Member) -> str:
        stay = tuple(one.follower for one in leader.members.current if one != outgoing)
        response = await self._registry.perform(
            ChooseReplacementFollower(leader.database_id, stay, (outgoing.follower, *self._failed_candidates))
        )
        if not response:
            self._failed_candidates.clear()
        return response


RequestSender = Callable[[str, WireMessage], Awaitable[WireMessage | None]]
"""Sends one request to the named actor and returns its response. Raises an `Error`."""


class RaftMembershipDiscovery:
    """Finds a database's current followers while a new primary is trying to win a quorum.

    The primary starts with the registry's record of the membership, but followers may have rejoined or been
    replaced since. The membership in the most up-to-date follower log takes precedence.
    """

    def __init__(
        self, takeover: PrimaryTakeover, registrar: RegistryPort, send_request: RequestSender
    ) -> None:
        self._takeover = takeover
        self._registry = registrar
        self._send_request = send_request

    async def run(self) -> None:
        """Periodically read the membership from the followers' logs, until a quorum has accepted the primary."""
        while not self._has_takeover_succeeded():
            await asyncio.sleep(limits.MEMBERSHIP_LOOKUP_DELAY_SECONDS)
            if self._has_takeover_succeeded():
                return
            inspections = (self._fetch_log_status(one) for one in sorted(await self._follower_names()))
            holdings = [one for one in await asyncio.gather(*inspections) if one is not None]
            if holdings:
                newest = max(
                    holdings,
                    key=lambda one: (one.last_entry_position.epoch, one.last_entry_position.sequence),
                )
                self._takeover.update_members(newest.members)

    def _has_takeover_succeeded(self) -> bool:
        return self._takeover.chosen_follower_log is not None

    async def _follower_names(self) -> set[str]:
        known: tuple[Member, ...] = self._takeover.members.all_members
        with contextlib.suppress(Error, TimeoutError):
            async with asyncio.timeout(limits.MEMBERSHIP_LOOKUP_DELAY_SECONDS):
                registered = await self._registry.perform(GetMembership(self._takeover.database_id))
                known += registered.all_members if registered else ()
        return {one.follower for one in known}

    async def _fetch_log_status(self, follower: str) -> m.LogStatusReply | None:
        with contextlib.suppress(Error, TimeoutError):
            async with asyncio.timeout(limits.MEMBERSHIP_LOOKUP_DELAY_SECONDS):
                response = await self._send_request(follower, m.LogStatusRequest(self._takeover.database_id))
                return response if isinstance(response, m.LogStatusReply) else None
        return None


class FollowerRejoiner:
    """Adds followers back to the membership, one at a time, after disk loss or corruption destroyed their log.

    A member is identified by its incarnation, an id that is lost with the log. Such a follower therefore
    has no vote until it joins as a new member, with a new incarnation.
    """

    def __init__(self, replicator: Replicator) -> None:
        self._replicator = replicator
        self._log_missing_since: dict[Member, float] = {}
        self._refusing: set[str] = set()
        self._review_timer = _MembershipReviewTimer(replicator)

    def can_repair(self, leader: Leader) -> bool:
        """Return whether a rejoin or a replacement is due and can proceed, so that the primary should stay awake."""
        if (replacement := leader.pending_member_replacement) is not None:
            return leader.is_new_follower_progressing(replacement[1], boottime())
        return leader.is_changing_members or any(
            peer.has_no_log and peer.id not in self._refusing for peer in leader.peers.values()
        )

    async def run(self) -> None:
        """Periodically rejoin a follower that has lost its log, until cancelled."""
        while True:
            await self._review_timer.wait_for_next_review()
            leader = self._replicator.state_machine.leader
            if leader is not None and not leader.members.incoming:
                lost = self._member_to_rejoin(leader)
                in_progress = leader.pending_member_replacement and leader.is_new_follower_progressing(
                    leader.pending_member_replacement[1], boottime()
                )
                # A rejoin that cannot commit would keep the follower from taking a reserved incarnation.
                if lost and not in_progress and await self._replicator.has_lease():
                    await self._rejoin_member(leader, lost)

    def _member_to_rejoin(self, leader: Leader) -> Member | None:
        """Return the member that has been without a log for the longest time.

        Return None until `FOLLOWER_REJOIN_DELAY_SECONDS` have passed, because the follower may only be starting.
        """
        now = boottime()
        refusing = [one for one in leader.members.current if leader.peers[follower_peer_id(one)].has_no_log]
        self._log_missing_since = {one: self._log_missing_since.get(one, now) for one in refusing}
        longest = min(self._log_missing_since, key=self._log_missing_since.__getitem__, default=None)
        return (
            longest
            if longest and now - self._log_missing_since[longest] >= limits.FOLLOWER_REJOIN_DELAY_SECONDS
            else None
        )

    async def _rejoin_member(self, leader: Leader, lost: Member) -> None:
        try:
            reply = await self._replicator.send_request(lost, m.CreateLogRequest(leader.database_id))
        except Error:
            reply = None
        if isinstance(reply, m.CreateLogReply):
            self._refusing.discard(follower_peer_id(lost))
            self._replicator.replace_member(lost, Member(lost.follower, reply.incarnation))
        else:
            self._refusing.add(follower_peer_id(lost))
            self._log_missing_since[lost] = boottime()  # another member gets its turn


def _describe_no_spare_follower(follower: str) -> str:
    return f"{_NO_SPARE_FOLLOWER_MESSAGE} to replace {follower}. {_NO_SPARE_FOLLOWER_ADVICE}"
