"""The steps of a primary's start: preparing its takeover, and opening its file at the first committed entry."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec

from raylite.actors.cold.access import describe_error_for_status
from raylite.actors.core.on_demand import HOSTED_PRIMARY_FLOW_LIMITS
from raylite.actors.core.primary import PrimaryStateMachine
from raylite.actors.core.sending import DEFAULT_FLOW_LIMITS
from raylite.actors.scheduler.workers import DatabaseWorkerThreads
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.files import is_disk_full
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.actors.writer.file import PrimaryDatabaseFile
from raylite.protocol import limits
from raylite.protocol.errors import Corrupt, Error, StorageFull, Unreachable
from raylite.protocol.system import PrimaryConfig, Settings
from raylite.runtime.platform import machine, threads

OpenFailureCallback = Callable[[StorageFull | Unreachable], None]


def are_followers_equally_near(settings: Settings) -> bool:
    """Return whether all followers share one node's CPUs and disk, without simulated delays."""
    return bool(settings.simulated_region_names) and not settings.simulates_wan_latency


def create_primary_state_machine(
    config: PrimaryConfig, directory: DatabaseDirectory, settings: Settings, *, hosted: bool
) -> PrimaryStateMachine:
    """Create a primary's replication state machine. `hosted` says whether it runs in a shared host actor."""
    bounds = HOSTED_PRIMARY_FLOW_LIMITS if hosted else DEFAULT_FLOW_LIMITS
    if are_followers_equally_near(settings):  # waking a fourth and a fifth would only delay the commit
        bounds = msgspec.structs.replace(bounds, follower_batch_bytes=limits.FOLLOWER_BATCH_BYTES)
    return PrimaryStateMachine(
        config.database_id,
        config.database,
        config.members,
        directory.random_directory_id,
        jitter=machine.current_machine.random(),
        bounds=bounds,
        lease_seconds=settings.config.lease_seconds,
        on_demand=hosted,
    )


def read_recorded_epoch(directory: DatabaseDirectory, database_id: str) -> int:
    """Return the epoch that the local database file has recorded, or 0."""
    with contextlib.suppress(Corrupt, OSError):
        record = directory.read_file_metadata()
        if record is not None and record.database_id == database_id:
            return (record.replay_target_position or record.applied_position).epoch
    return 0


async def lock_directory(path: Path, seconds: float, failed: OpenFailureCallback) -> DatabaseDirectory:
    """Lock the primary's directory, retrying while the disk is full or failing. A restart would not help."""
    while True:
        try:
            return await DatabaseDirectory.lock_or_create_fallback_dir_async(path, seconds)
        except StorageFull as error:
            failed(error)
        except OSError as error:
            failed(_disk_error(error))
        await asyncio.sleep(limits.DISK_FULL_RETRY_SECONDS)


def _disk_error(error: OSError) -> StorageFull | Unreachable:
    kind = StorageFull if is_disk_full(error) else Unreachable
    return kind("the primary's disk", machine.describe_exception(error))


async def recover_and_open_database_file(
    actor: str,
    replay: Callable[[], Awaitable[DatabaseFileGeneration]],
    connect: Callable[[DatabaseFileGeneration], PrimaryDatabaseFile],
    workers: DatabaseWorkerThreads,
    failed: OpenFailureCallback,
) -> tuple[DatabaseFileGeneration, PrimaryDatabaseFile]:
    """Bring the primary's database file up to date with the log and open it, retrying until that succeeds.

    Args:
        actor: The primary's name, for errors.
        replay: Returns a generation whose file holds the committed log.
        connect: Opens that file. It runs on the database's thread.
        workers: The database's threads.
        failed: Receives the reason of each failed attempt.
    """
    while True:
        generation: DatabaseFileGeneration | None = None
        try:
            generation = await replay()
            opening = workers.run(partial(connect, generation))
            return generation, await threads.await_thread_result(opening, discard=PrimaryDatabaseFile.close)
        except (StorageFull, Unreachable) as error:
            failed(error)
        except OSError as error:
            failed(_disk_error(error))
        except Error as error:  # cold storage denies access, belongs to another system or is corrupt
            if isinstance(error, Corrupt) and generation is not None:
                generation.invalidate()  # the replay succeeded, so the local file is corrupt
            failed(Unreachable(actor, f"the database cannot be opened: {describe_error_for_status(error)}"))
        await asyncio.sleep(limits.DISK_FULL_RETRY_SECONDS)
