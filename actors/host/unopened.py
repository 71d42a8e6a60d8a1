"""What a host must ask others about the primaries that it has not opened (docs/internals/hosts.md).

Such a primary may have moved on since its assignment, and its last writes may exist only on the followers. Its
predecessor may still serve, because no takeover has fenced it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection
from operator import attrgetter
from typing import Any, Final

from raylite.actors.host.guest import HostedActor, HostedActorState
from raylite.actors.primary.warm_file import ask_until
from raylite.actors.service.assignments import AssignmentCheck
from raylite.actors.service.service import ActorService
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Error
from raylite.protocol.quorum import Member, Members, is_quorum
from raylite.protocol.replication import messages as m
from raylite.protocol.system import PrimaryConfig
from raylite.runtime.platform.tasks import wait_for_event
from raylite.runtime.stream.codec import WireMessage

UPLOAD_CHECK_SECONDS: Final = 30.0
"""Interval at which a host with unopened primaries asks for uncompacted logs. A replaced primary can still write."""
_MIN_UPLOAD_CHECK_SECONDS: Final = 1.0
"""Pause before such a check. The tenants that are in use open meanwhile, and one check covers many assignments."""


class UploadCheck:
    """Finds the unopened primaries whose logs a follower has not compacted, because they may not be uploaded.

    Args:
        host: The host.
        unopened: A live view of its unopened primaries.
        open_later: Opens one in the background.
    """

    def __init__(
        self, host: ActorService, unopened: Collection[HostedActor], open_later: Callable[[HostedActor], None]
    ) -> None:
        self._host = host
        self._unopened = unopened
        self._open_later = open_later
        self._is_due = asyncio.Event()

    def run_soon(self) -> None:
        self._is_due.set()

    async def run(self) -> None:
        """Check after each assignment and periodically, until cancelled. Without cold storage, nothing is compacted."""
        while self._host.settings.cold:
            await wait_for_event(self._is_due, UPLOAD_CHECK_SECONDS if self._unopened else None)
            await asyncio.sleep(_MIN_UPLOAD_CHECK_SECONDS)
            self._is_due.clear()
            by_follower: dict[str, dict[str, HostedActor]] = {}
            for guest in self._unopened:
                assert isinstance(guest.config, PrimaryConfig), "a replica starts with its assignment"
                for member in guest.config.members.all_members:
                    by_follower.setdefault(member.follower, {})[guest.config.database_id] = guest
            await asyncio.gather(*map(self._ask, by_follower, by_follower.values()))

    async def _ask(self, follower: str, guests: dict[str, HostedActor]) -> None:
        with contextlib.suppress(Error):  # a quorum has each acknowledged write
            reply = await self._host.request_over_new_connection(follower, m.ListUncompactedLogsRequest(""))
            for database_id in reply.database_ids if isinstance(reply, m.ListUncompactedLogsReply) else ():
                if database_id in guests:
                    self._open_later(guests[database_id])


async def fence_predecessors(
    host: ActorService, guests: Collection[HostedActor], assignments: AssignmentCheck
) -> set[HostedActor]:
    """Have quorums promise new epochs, as a takeover does. Return the guests whose predecessors cannot serve now.

    The epoch gets no entry, so this needs no file. A later call only checks that no primary has taken over since.
    """
    async with contextlib.AsyncExitStack() as locks:
        for guest in sorted(guests, key=attrgetter("name")):  # two batches can overlap
            await locks.enter_async_context(guest.fencing_lock)
        statuses = await _read_statuses(host, guests, lambda _: True)
        highest = {guest: max(one.promised_epoch for one in found) for guest, found in statuses.items()}
        fenced = {guest for guest, epoch in highest.items() if epoch == guest.promised_epoch}
        # The epoch is chosen before the confirmation, so a primary that is assigned later has no lower epoch.
        epochs = {guest: epoch + 1 for guest, epoch in highest.items() if guest not in fenced}
        answers = await asyncio.gather(*(assignments.confirm(guest.name) for guest in epochs))
        confirmed = [
            guest
            for guest, config in zip(epochs, answers, strict=True)
            if config
            and config.database_id == guest.config.database_id
            and guest.state is HostedActorState.UNOPENED
        ]
        promises = await _collect_quorums(
            host,
            confirmed,
            # The host's name is the id of no directory, so each follower waits for the predecessor's lease.
            lambda guest, member: m.EpochPromiseRequest(
                guest.config.database_id, member.incarnation, 1, epochs[guest], host.name
            ),
            lambda members, _, reply: isinstance(reply, m.EpochPromiseReply) and reply.members == members,
            limits.ACTOR_CALL_TIMEOUT_SECONDS,
        )
        for guest in promises:
            guest.promised_epoch = epochs[guest]
        return fenced.union(promises)


async def read_uploaded_positions(
    host: ActorService, guests: Collection[HostedActor]
) -> dict[HostedActor, Bookmark]:
    """Return positions in cold storage that cover every acknowledged write. For other guests, only a takeover can tell.

    The proof is a quorum of compacted logs. Unless it is fenced, an earlier primary can write afterwards.
    """
    statuses = await _read_statuses(host, guests if host.settings.cold else (), attrgetter("is_compacted"))
    return {guest: max(one.last_entry_position for one in found) for guest, found in statuses.items()}


async def _read_statuses(
    host: ActorService, guests: Collection[HostedActor], counts: Callable[[m.LogStatusReply], bool]
) -> dict[HostedActor, list[m.LogStatusReply]]:
    """The statuses must name the expected members, because a later membership could have another quorum."""
    return await _collect_quorums(
        host,
        guests,
        lambda guest, _: m.LogStatusRequest(guest.config.database_id),
        lambda members, member, reply: (
            isinstance(reply, m.LogStatusReply)
            and (reply.incarnation, reply.members) == (member.incarnation, members)
            and counts(reply)
        ),
        limits.LOG_READ_TIMEOUT_SECONDS,
    )


async def _collect_quorums(
    host: ActorService,
    guests: Collection[HostedActor],
    make_request: Callable[[HostedActor, Member], WireMessage],
    counts: Callable[[Members, Member, object], bool],
    seconds: float,
) -> dict[HostedActor, list[Any]]:
    """Ask the members of each guest, and return the replies that count for those guests for which they are a quorum.

    All requests to one follower share a connection, because a stop asks about every guest.
    """
    memberships: dict[HostedActor, Members] = {}
    requests: dict[str, dict[HostedActor, WireMessage]] = {}
    for guest in guests:
        assert isinstance(guest.config, PrimaryConfig), "a replica starts with its assignment"
        memberships[guest] = guest.config.members
        for member in guest.config.members.all_members:
            requests.setdefault(member.follower, {})[guest] = make_request(guest, member)

    replies: dict[str, dict[HostedActor, object]] = {}

    async def ask(follower: str, batch: dict[HostedActor, WireMessage]) -> None:
        connection = await host.dial(follower)
        futures = {guest: connection.start_request(one) for guest, one in batch.items()}
        try:
            await asyncio.wait(futures.values())
        finally:  # a late reply must not void the others
            replies[follower] = {
                guest: one.result() for guest, one in futures.items() if one.done() and not one.exception()
            }
            for one in futures.values():
                one.cancel()
            connection.close()

    def find_quorum(guest: HostedActor) -> list[Any]:
        members = memberships[guest]
        found = {
            member: reply
            for member in members.all_members
            if counts(members, member, reply := replies.get(member.follower, {}).get(guest))
        }
        return [*found.values()] if is_quorum(members, found) else []

    await ask_until(lambda _: all(map(find_quorum, guests)), requests, ask, seconds)
    return {guest: found for guest in guests if (found := find_quorum(guest))}
