"""Checks, without waking a database, that cold storage has its last writes."""

from __future__ import annotations

import asyncio

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.connections import STORE_OWNERSHIP_CHECK_TTL_SECONDS, connect_for_database
from raylite.actors.registry.followers.calls import FollowerClient
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.catalogue import DatabaseEntry, DatabaseState
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.quorum import Member, Members, is_quorum
from raylite.protocol.replication import messages as m
from raylite.protocol.system import Settings


async def is_fully_archived(followers: FollowerClient, settings: Settings, entry: DatabaseEntry) -> bool:
    """Return whether the archive of a database without a primary ends where its log does.

    It may not if the database hibernated while cold storage was off, or if its recovery has not finished. Raises
    `Unreachable` if too few followers respond, and the errors of cold storage.
    """
    recovery = entry.last_cold_storage_recovery
    if entry.members is not None and entry.state is DatabaseState.HIBERNATED:
        end = await _read_log_end(followers, entry.database_id, entry.members)
    elif entry.members is None and recovery and recovery.bookmark:
        end = Bookmark.parse(recovery.bookmark)
    else:  # no primary has run since its creation, or since its recovery from the archive
        return True

    def read_archive_end() -> Bookmark | None:
        store = connect_for_database(settings, entry.database_id, STORE_OWNERSHIP_CHECK_TTL_SECONDS)
        state = Archive(store, entry.database_id).read_state()
        return state.newest_restore_point.bookmark if state and not state.first_segment_after_gap else None

    return await asyncio.to_thread(read_archive_end) == end


async def _read_log_end(followers: FollowerClient, database_id: str, members: Members) -> Bookmark:
    """Return the end of the newest log in the first quorum that responds. That log has every committed entry."""
    ends: dict[Member, Bookmark] = {}

    async def ask(member: Member) -> None:
        try:
            reply = await followers.send_request(member.follower, m.LogStatusRequest(database_id))
        except Error:
            return
        if isinstance(reply, m.LogStatusReply) and reply.incarnation == member.incarnation:
            ends[member] = reply.last_entry_position

    requests = [asyncio.create_task(ask(one)) for one in members.all_members]
    try:
        while not is_quorum(members, ends):
            if not (pending := [one for one in requests if not one.done()]):
                raise Unreachable("its followers", "too few of them respond with its log")
            await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for one in requests:
            one.cancel()
    return max(ends.values())
