"""Lets a starting primary take the file of a stopped replica on its node, instead of downloading the database.

The primary cannot know whether a running replica is about to stop. It therefore never waits for one: it recovers its
own file, and abandons that work once it can lock the directory of a replica with a newer file.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from raylite.actors.cold.download import StallCallback
from raylite.actors.primary.replay import (
    ArchivedLogReplayer,
    DetachedLogReplayer,
    LogChunkReader,
    recover_database_file,
)
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.generation import (
    DatabaseFileGeneration,
    check_file_for_move,
    read_current_metadata,
)
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt, Unreachable
from raylite.protocol.replication import messages as m
from raylite.protocol.system import Settings
from raylite.runtime.platform import threads
from raylite.runtime.platform.machine import boottime

_HOSTED_OWN_FILE_SECONDS: Final = 0.5
"""Time for which a primary with a file of its own leaves the replica's alone, since that replica may be restarting."""
_DEDICATED_OWN_FILE_SECONDS: Final = 5.0
"""The same for a dedicated primary. Its replica starts only after it, and may have much more to download."""
_MIN_POLL_SECONDS: Final = 0.02
_MAX_POLL_SECONDS: Final = 1.0


async def recover_own_or_replica_file(
    settings: Settings,
    read: LogChunkReader,
    directory: DatabaseDirectory,
    database_id: str,
    position: Bookmark,
    on_adopted: Callable[[], None],
    on_stall: StallCallback,
    *,
    hosted: bool,
) -> DatabaseFileGeneration:
    """Return a file in `directory` at the committed entry `position`. `read` must return only committed chunks.

    See `recover_database_file` for the errors.
    """
    own_sequence = _applied_sequence(directory.path, database_id)
    replicas = _find_newer_replicas(directory, database_id, own_sequence)
    replica = None if own_sequence else await _lock_usable_replica(replicas, read, database_id)
    try:
        if replicas and replica is None:
            detached = DetachedLogReplayer(settings, database_id, position, on_stall)
            recovery = asyncio.create_task(
                recover_database_file(read, detached, directory, database_id, position)
            )
            try:
                began = boottime()
                if own_sequence:
                    await asyncio.wait(
                        [recovery],
                        timeout=_HOSTED_OWN_FILE_SECONDS if hosted else _DEDICATED_OWN_FILE_SECONDS,
                    )
                while replica is None:
                    pause = min(_MIN_POLL_SECONDS + (boottime() - began) / 10, _MAX_POLL_SECONDS)
                    await asyncio.wait([recovery], timeout=pause)
                    if not recovery.done() or recovery.exception() is not None:
                        replica = await _lock_usable_replica(replicas, read, database_id)
                    if replica is None and recovery.done():
                        return recovery.result()
            finally:
                recovery.cancel()
                # Its threads use the directory until the task has ended.
                await threads.await_thread_result(asyncio.gather(recovery, return_exceptions=True))
        if replica is not None:
            await threads.run_in_thread(DatabaseFileGeneration.move_file, replica, directory, database_id)
            on_adopted()
    finally:
        if replica is not None:
            replica.unlock()
    catch_up = ArchivedLogReplayer(settings, database_id, position, on_stall)
    return await recover_database_file(read, catch_up, directory, database_id, position)


def _applied_sequence(path: Path, database_id: str) -> int:
    record = read_current_metadata(path, database_id)
    return record.applied_position.sequence if record else 0


def _find_newer_replicas(directory: DatabaseDirectory, database_id: str, own_sequence: int) -> list[Path]:
    """Return the directories of the replicas whose files are newer than the primary's, and can be renamed to it."""
    folder = directory.path.parent
    with suppress(OSError):
        paths = [
            folder / name
            for name in sorted(os.listdir(folder))
            if name.startswith("replica-")
            and _applied_sequence(folder / name, database_id) > own_sequence
            and (folder / name).stat().st_dev == directory.path.stat().st_dev
        ]
        # After corruption, only a file that is rebuilt from the log shows whether the log is corrupt too.
        if paths and not directory.is_database_file_invalidated():
            return paths
    return []


async def _lock_usable_replica(
    paths: list[Path], read: LogChunkReader, database_id: str
) -> DatabaseDirectory | None:
    """Lock and return a replica's directory whose file the followers' committed log continues, or return None.

    Directories with unusable files are removed from `paths`.
    """
    for path in [*paths]:
        try:
            with ExitStack() as undo:
                replica = await threads.run_in_thread(
                    DatabaseDirectory.create_and_lock, path, 0.0, discard=DatabaseDirectory.unlock
                )
                undo.callback(replica.unlock)
                record = await threads.run_in_thread(check_file_for_move, replica, database_id)
                # An interrupted checkpoint has left pages up to its target, which the replay writes again.
                replies = [
                    await read(one, 1)
                    for one in (record.applied_position, record.replay_target_position)
                    if one
                ]
                if all(isinstance(one, m.ReadChunksReply) and one.chunks for one in replies):
                    undo.pop_all()
                    return replica
        except Unreachable:  # the replica still runs, or the followers are silent
            continue
        except (Corrupt, OSError):
            pass
        paths.remove(path)
    return None
