"""What a host must ask others about the primaries that it has not opened (docs/internals/hosts.md).

Such a primary may have moved on since its assignment, and its last writes may exist only on the followers. Its
predecessor may still serve, because no takeover has fenced it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from raylite.actors.host.guest import HostedActor, HostedActorState
from raylite.actors.primary.warm_file import ask_until
from raylite.actors.service.assignments import AssignmentCheck
from raylite.actors.service.service import ActorService
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Error
from raylite.protocol.quorum import Member, is_quorum
from raylite.protocol.replication import messages as m
from raylite.protocol.system import PrimaryConfig
from raylite.runtime.platform.tasks import wait_for_event

UPLOAD_CHECK_SECONDS: Final = 30.0
"""Interval at which a host with unopened primaries asks for uncompacted logs. A replaced primary can still write."""
_MIN_UPLOAD_CHECK_SECONDS: Final = 1.0
"""Pause before such a check. The tenants that are in use open meanwhile, and one check covers many assignments."""
_UPLOAD_SEARCH_SECONDS: Final = limits.ACTOR_CALL_TIMEOUT_SECONDS / 2
"""Time in which a host looks for the uploaded primaries of a batch. The others move singly."""
_MAX_CONCURRENT_UPLOAD_PROOFS: Final = 16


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


async def fence_predecessors(host: ActorService, guest: HostedActor, assignments: AssignmentCheck) -> bool:
    """Have a quorum promise a new epoch, as a takeover does, and return whether no earlier primary can serve now.

    The epoch gets no entry, so this needs no file. A later call only checks that no primary has taken over since.
    """
    async with guest.fencing_lock:
        config = guest.config
        assert isinstance(config, PrimaryConfig), "a replica starts with its assignment"
        statuses = await _read_statuses(host, config, lambda _: True)
        if not statuses:
            return False
        highest = max(one.promised_epoch for one in statuses)
        if highest == guest.promised_epoch:
            return True
        # The epoch is chosen before the confirmation, so a primary that is assigned later has no lower epoch.
        confirmed = await assignments.confirm(guest.name)
        if (
            not (confirmed and confirmed.database_id == config.database_id)
            or guest.state is not HostedActorState.UNOPENED
            or not await _request_promises(host, config, highest + 1)
        ):
            return False
        guest.promised_epoch = highest + 1
        return True


async def _request_promises(host: ActorService, config: PrimaryConfig, epoch: int) -> bool:
    members = config.members

    def has_quorum(replies: Mapping[str, object]) -> bool:
        promised = [
            member
            for member in members.all_members
            if isinstance(reply := replies.get(member.follower), m.EpochPromiseReply)
            and reply.members == members
        ]
        return is_quorum(members, promised)

    # The host's name is the id of no directory, so each follower waits for the predecessor's lease.
    requests = {
        one.follower: m.EpochPromiseRequest(config.database_id, one.incarnation, 1, epoch, host.name)
        for one in members.all_members
    }
    return has_quorum(
        await ask_until(
            has_quorum, requests, host.request_over_new_connection, limits.ACTOR_CALL_TIMEOUT_SECONDS
        )
    )


async def find_uploaded(host: ActorService, guests: Iterable[HostedActor]) -> set[HostedActor]:
    """Return the unopened primaries for which the followers prove in time that cold storage has every write."""
    uploaded: set[HostedActor] = set()
    queue = iter(guests if host.settings.cold else ())

    async def work() -> None:
        for guest in queue:
            assert isinstance(guest.config, PrimaryConfig), "a replica starts with its assignment"
            if await read_uploaded_position(host, guest.config):
                uploaded.add(guest)

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_UPLOAD_SEARCH_SECONDS):
            await asyncio.gather(*(work() for _ in range(_MAX_CONCURRENT_UPLOAD_PROOFS)))
    return uploaded


async def read_uploaded_position(host: ActorService, config: PrimaryConfig) -> Bookmark | None:
    """Return a position in cold storage that covers every acknowledged write, or None if only a takeover can tell.

    The proof is a quorum of compacted logs. Unless it is fenced, an earlier primary can write afterwards.
    """
    statuses = await _read_statuses(host, config, lambda status: status.is_compacted)
    return max((one.last_entry_position for one in statuses), default=None)


async def _read_statuses(
    host: ActorService, config: PrimaryConfig, counts: Callable[[m.LogStatusReply], bool]
) -> list[m.LogStatusReply]:
    """Return the statuses that count if they are a quorum, and otherwise none.

    They must name the expected members, because a later membership could have another quorum.
    """
    members = config.members

    def find_quorum(replies: Mapping[str, object]) -> list[m.LogStatusReply]:
        statuses: dict[Member, m.LogStatusReply] = {
            member: reply
            for member in members.all_members
            if isinstance(reply := replies.get(member.follower), m.LogStatusReply)
            and (reply.incarnation, reply.members) == (member.incarnation, members)
            and counts(reply)
        }
        return [*statuses.values()] if is_quorum(members, statuses) else []

    requests = {one.follower: m.LogStatusRequest(config.database_id) for one in members.all_members}
    return find_quorum(
        await ask_until(lambda some: bool(find_quorum(some)), requests, host.request_over_new_connection)
    )
