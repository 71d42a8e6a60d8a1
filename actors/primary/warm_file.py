"""Checks and updates the file in an unused primary directory, so that a primary can open it without cold storage."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from raylite.actors.primary.replay import DetachedLogReplayer, recover_database_file
from raylite.actors.service.service import ActorService
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.disk_probe import DiskProbe
from raylite.actors.storage.files import translate_disk_full
from raylite.actors.storage.generation import read_current_metadata
from raylite.actors.storage.read_failures import has_recent_read_failure
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Error, Unreachable
from raylite.protocol.health import Readiness
from raylite.protocol.quorum import Member, Members, is_quorum
from raylite.protocol.replication import messages as m
from raylite.protocol.system import PrimaryConfig, Settings
from raylite.runtime.platform import threads
from raylite.runtime.platform.machine import boottime, describe_exception
from raylite.runtime.stream.codec import WireMessage

_COMMIT_WAIT_SECONDS: Final = 1.0
"""Time for the followers to learn that their last entry is committed. The primary's next message tells them."""
_COMMIT_POLL_SECONDS: Final = 0.1
_FAILURE: Final = "cannot update the catalogue's file"

RequestT = TypeVar("RequestT")
ReplyT = TypeVar("ReplyT")
AskFollower = Callable[[str, WireMessage], Awaitable[object]]
"""Sends a request to the named follower, and returns the decoded reply or raises an `Error`."""


async def update_primary_file(
    settings: Settings, database_id: str, path: Path, members: Members, ask: AskFollower
) -> None:
    """Lock the primary directory `path`, bring its file to the followers' commit position, and unlock it.

    Only entries that the followers have compacted come from cold storage. A cancellation waits neither for the
    followers nor for cold storage.

    Raises:
        Error: The directory is locked, no quorum responds, or the disk or cold storage fails.
    """
    position, sources = await _find_commit_position(database_id, members, ask)
    try:
        with translate_disk_full(path):
            directory = await threads.run_in_thread(
                DatabaseDirectory.lock_and_remove_leftover_folders,
                path,
                0.0,
                discard=DatabaseDirectory.unlock,
            )
            try:
                record = read_current_metadata(path, database_id)
                if record and (record.replay_target_position or record.applied_position) > position:
                    # A replay would discard the file, although these followers only lag.
                    raise Unreachable(
                        _FAILURE, f"the file is newer than the followers' commit position {position}"
                    )
                read = partial(_read_log, database_id, sources, ask)
                catch_up = DetachedLogReplayer(settings, database_id, position)
                await recover_database_file(read, catch_up, directory, database_id, position)
            finally:
                directory.unlock()
    except OSError as error:
        raise Unreachable(_FAILURE, describe_exception(error, str(path))) from error


async def check_readiness(service: ActorService, disk: DiskProbe, config: PrimaryConfig) -> Readiness:
    """Return whether a primary on a service's node could write and read, and would find a quorum and a usable file."""

    async def ask(follower: str, request: WireMessage) -> object:
        reply = await service.request_over_new_connection(follower, request)
        return None if isinstance(reply, m.LogStatusReply) and not reply.has_disk_space else reply

    if await disk.problem() or has_recent_read_failure(service.data_subdirectory("")):
        return Readiness.UNFIT
    database_id, members = config.database_id, config.members
    path = service.data_subdirectory(config.directory)
    records = (read_current_metadata(one, database_id) for one in (path, *path.parent.glob("replica-*")))
    newest = max((one.applied_position for one in records if one), default=empty_log_bookmark(database_id))
    try:
        logs = await _inspect_quorum(database_id, members, ask)
        sources = [Member(name, one.incarnation) for name, one in logs.items()]
        reply = await _read_log(database_id, sources, ask, newest, 0)
    except Unreachable:
        return Readiness.UNFIT
    return Readiness.HAS_FILE if isinstance(reply, m.ReadChunksReply) else Readiness.NEEDS_DOWNLOAD


async def _find_commit_position(
    database_id: str, members: Members, ask: AskFollower
) -> tuple[Bookmark, list[Member]]:
    """Return the newest commit position in a quorum, and the followers whose logs are known to lead to it."""
    logs = await _inspect_quorum(database_id, members, ask)
    newest = max(one.last_entry_position for one in logs.values())  # covers every acknowledged write
    deadline = boottime() + _COMMIT_WAIT_SECONDS
    while (position := max(one.commit_position for one in logs.values())) < newest and boottime() < deadline:
        await asyncio.sleep(_COMMIT_POLL_SECONDS)
        logs = await _inspect_quorum(database_id, members, ask)
    return position, [
        Member(name, one.incarnation)
        for name, one in logs.items()
        if position in (one.commit_position, one.last_entry_position)
    ]


async def _inspect_quorum(
    database_id: str, members: Members, ask: AskFollower
) -> dict[str, m.LogStatusReply]:
    def has_quorum(replies: Mapping[str, object]) -> bool:
        return is_quorum(
            members,
            (one for one in members.all_members if isinstance(replies.get(one.follower), m.LogStatusReply)),
        )

    requests = {one.follower: m.LogStatusRequest(database_id) for one in members.all_members}
    replies = await ask_until(has_quorum, requests, ask)
    if not has_quorum(replies):
        raise Unreachable(_FAILURE, "no quorum of followers responded")
    return {name: one for name, one in replies.items() if isinstance(one, m.LogStatusReply)}


async def _read_log(
    database_id: str, sources: list[Member], ask: AskFollower, after: Bookmark, max_bytes: int | None = None
) -> m.ReadChunksReply | m.PositionNotFound:
    def has_chunks(replies: Mapping[str, object]) -> bool:
        return any(isinstance(one, m.ReadChunksReply) for one in replies.values())

    requests = {
        one.follower: m.ReadChunksRequest(
            database_id,
            one.incarnation,
            after,
            limits.FOLLOWER_LOG_BYTES_PER_READ if max_bytes is None else max_bytes,
        )
        for one in sources
    }
    replies = await ask_until(has_chunks, requests, ask)
    usable = [one for one in replies.values() if isinstance(one, m.ReadChunksReply | m.PositionNotFound)]
    if not usable:
        raise Unreachable(_FAILURE, f"no follower responded to a request for the log entries after {after}")
    return max(usable, key=lambda one: isinstance(one, m.ReadChunksReply))


async def ask_until(
    is_enough: Callable[[Mapping[str, ReplyT]], bool],
    requests: Mapping[str, RequestT],
    ask: Callable[[str, RequestT], Awaitable[ReplyT]],
    seconds: float = limits.LOG_READ_TIMEOUT_SECONDS,
) -> dict[str, ReplyT]:
    """Send the requests at once. Return the replies by follower when they are enough, or no more arrive in time."""
    replies: dict[str, ReplyT] = {}

    async def send(follower: str) -> None:
        with suppress(Error, TimeoutError):
            async with asyncio.timeout(seconds):
                replies[follower] = await ask(follower, requests[follower])

    tasks = [asyncio.create_task(send(one)) for one in requests]
    try:
        while not is_enough(replies) and (pending := [one for one in tasks if not one.done()]):
            done, _ = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
    finally:
        for task in tasks:
            task.cancel()
    return replies
