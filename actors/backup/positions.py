"""Asks a running system for the commit positions that a backup must reach. Cold storage cannot vouch for itself."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

import msgspec

from raylite.actors.cluster.primaries import for_each_primary
from raylite.actors.cold.fork import fork_start_position
from raylite.actors.primary.primary import Primary
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.catalogue import DatabaseEntry, primaries_by_process
from raylite.protocol.errors import DatabaseNotFound, Error, Unavailable
from raylite.protocol.jurisdictions import id_suffix_of
from raylite.protocol.quorum import Member, is_quorum
from raylite.protocol.rebuilt import UNREAD_RECOVERY_POINT
from raylite.protocol.replication import messages as m
from raylite.protocol.system import REGISTRY_ACTOR_NAME, REGISTRY_DATABASE_NAME, primary_actor_name
from raylite.runtime.platform.retry import retry
from raylite.runtime.ports.listing import list_every_database
from raylite.runtime.ports.registry import LookUp, ReadRecoveryPoints, RegistryClient, Wake
from raylite.runtime.ports.rpc import ActorMethodCaller, make_actor_proxy, route_calls_through_process
from raylite.runtime.stream.codec import decode_wire_message, encode_wire_message

ItemT = TypeVar("ItemT")

_UPLOAD_SECONDS: Final = 2 * limits.COLD_FLUSH_TIMEOUT_SECONDS
_ROUND_SECONDS: Final = 5 * limits.COLD_FLUSH_TIMEOUT_SECONDS
"""The time without a finished upload after which the others are given up, so that their timeouts do not add up."""
_FAILOVER_SECONDS: Final = 20.0
"""How long a call is retried while its actor is unavailable."""
_CONCURRENT_CALLS: Final = 16
_DELETED: Final = "it was deleted during the backup"
_SILENT: Final = f"no response within {_ROUND_SECONDS:g} s"


class CommitPosition(msgspec.Struct, frozen=True, gc=False):
    """A log position that covers every write that a database had acknowledged, or the `problem` that hides it."""

    name: str
    bookmark: Bookmark | None = None
    problem: str = ""


Positions = dict[str, CommitPosition]
"""Commit positions by database id."""


async def read_positions(
    call: ActorMethodCaller, registry_id: str, id_suffix: str, known: Positions | None = None
) -> Positions:
    """Return the positions of the databases of one cold store, and have the awake ones upload. Nothing is woken.

    The databases are listed before and after the catalogue's position is read. The result therefore has every database
    that the catalogue names there, unless its whole life fell between the lists. A database in `known` keeps that
    position if it still has that name. Otherwise a restore could give a name a state that the name never had.
    """

    async def list_entries() -> list[DatabaseEntry]:
        entries = await retry(partial(_list_entries, call), {Unavailable: _FAILOVER_SECONDS})
        return [one for one in entries if id_suffix_of(one.database_id) == id_suffix]

    found: Positions = {}
    if not id_suffix:
        found = {one.database_id: CommitPosition(one.name, None, _DELETED) for one in await list_entries()}
        registry = make_actor_proxy(Primary, call, REGISTRY_ACTOR_NAME, _UPLOAD_SECONDS)
        upload = partial(registry.upload_commit_position, registry_id)
        found[registry_id] = await _position(
            REGISTRY_DATABASE_NAME, retry(upload, {Unavailable: _FAILOVER_SECONDS})
        )
    entries = await list_entries()
    found |= {one.database_id: CommitPosition(one.name, None, _SILENT) for one in entries}
    if known:
        kept = {one: known[one] for one in found.keys() & known.keys() if found[one].name == known[one].name}
        kept.pop(registry_id, None)
        found |= kept
        entries = [one for one in entries if one.database_id not in kept]
    found |= await _ask_followers(call, [one for one in entries if one.is_hibernating])

    async def ask(primary: Primary, name: str, database_id: str) -> None:
        found[database_id] = await _position(name, primary.upload_commit_position(database_id))
        _extend_after_success(deadline, found[database_id])

    awake = primaries_by_process(one for one in entries if not one.is_hibernating)
    with suppress(TimeoutError):
        async with asyncio.timeout(_ROUND_SECONDS) as deadline:
            await for_each_primary(call, awake, ask, _UPLOAD_SECONDS)
    return found


async def wake_and_read_positions(call: ActorMethodCaller, databases: Positions) -> Positions:
    """Wake databases, have them upload, and return their new positions. Those that have been deleted are left out."""
    found = dict(databases)
    registry = RegistryClient(call)

    async def upload(database_id: str) -> Bookmark | None:
        try:
            entry = await registry.perform(LookUp(database_id))
        except DatabaseNotFound:
            return None
        if entry.database_id != database_id:
            return None
        entry = await registry.perform(Wake(entry.name))
        if (
            entry.database_id != database_id
        ):  # it was renamed or deleted in between, which the retry finds out
            raise DatabaseNotFound(entry.name)
        located = route_calls_through_process(call, entry.primary_process)
        primary = make_actor_proxy(Primary, located, primary_actor_name(entry.name), _UPLOAD_SECONDS)
        await primary.wait_until_started()  # a host would answer for an unopened primary, and repair nothing
        return await primary.upload_commit_position(database_id)

    async def ask(database_id: str) -> None:
        work = retry(
            partial(upload, database_id), dict.fromkeys((Unavailable, DatabaseNotFound), _FAILOVER_SECONDS)
        )
        found[database_id] = await _position(databases[database_id].name, work)
        _extend_after_success(deadline, found[database_id])

    with suppress(TimeoutError):
        async with asyncio.timeout(_ROUND_SECONDS) as deadline:
            await _for_each(databases, ask)
    return {database_id: one for database_id, one in found.items() if one.bookmark or one.problem}


def _extend_after_success(deadline: asyncio.Timeout, position: CommitPosition) -> None:
    if position.bookmark and not deadline.expired():
        deadline.reschedule(asyncio.get_running_loop().time() + _ROUND_SECONDS)


async def _position(name: str, upload: Awaitable[Bookmark | None]) -> CommitPosition:
    try:
        return CommitPosition(name, await upload)
    except Error as error:
        return CommitPosition(name, None, error.summary)


async def _list_entries(call: ActorMethodCaller) -> list[DatabaseEntry]:
    entries = await list_every_database(call)
    if all(one.last_cold_storage_recovery != UNREAD_RECOVERY_POINT for one in entries):
        return entries
    name = ""
    while name := await RegistryClient(call).perform(ReadRecoveryPoints(name), _UPLOAD_SECONDS):
        pass
    return await list_every_database(call)


async def _ask_followers(call: ActorMethodCaller, hibernating: Sequence[DatabaseEntry]) -> Positions:
    """Return the end of the newest log in a quorum of each database's followers. It has every committed entry."""
    ends = {one.database_id: dict[Member, Bookmark]() for one in hibernating}
    silent = set[str]()
    logs_by_follower: dict[str, list[tuple[str, Member]]] = {}
    for entry in hibernating:
        for member in entry.members.all_members if entry.members else ():
            logs_by_follower.setdefault(member.follower, []).append((entry.database_id, member))

    async def ask(log: tuple[str, Member]) -> None:
        database_id, member = log
        if member.follower in silent:
            return
        request = encode_wire_message(m.LogStatusRequest(database_id))
        try:
            reply = decode_wire_message(await call(member.follower, "ask", request))
        except Error:
            silent.add(member.follower)  # so that it costs only one timeout
            return
        if isinstance(reply, m.LogStatusReply) and reply.incarnation == member.incarnation:
            ends[database_id][member] = reply.last_entry_position

    def position(entry: DatabaseEntry) -> CommitPosition:
        if entry.members is None:
            return _position_without_log(entry)
        if is_quorum(entry.members, ends[entry.database_id]):
            return CommitPosition(entry.name, max(ends[entry.database_id].values()))
        return CommitPosition(entry.name, None, "no quorum of its followers responds")

    await asyncio.gather(*(_for_each(logs, ask) for logs in logs_by_follower.values()))
    return {one.database_id: position(one) for one in hibernating}


def _position_without_log(entry: DatabaseEntry) -> CommitPosition:
    """Return the position of a database that has not been used since its creation or its recovery."""
    if recovery := entry.last_cold_storage_recovery:
        if not recovery.bookmark:
            return CommitPosition(entry.name, None, recovery.problem or "its recovery has not finished")
        return CommitPosition(entry.name, Bookmark.parse(recovery.bookmark))
    if fork := entry.fork_origin:
        return CommitPosition(
            entry.name, fork_start_position(entry.database_id, Bookmark.parse(fork.bookmark))
        )
    return CommitPosition(entry.name, empty_log_bookmark(entry.database_id))


async def _for_each(items: Iterable[ItemT], step: Callable[[ItemT], Awaitable[None]]) -> None:
    queue = iter(items)

    async def work() -> None:
        for item in queue:
            await step(item)

    await asyncio.gather(*(work() for _ in range(_CONCURRENT_CALLS)))
