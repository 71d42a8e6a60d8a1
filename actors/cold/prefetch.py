"""Downloads a database to a node before its primary moves there, so that the move pauses queries only briefly."""

from __future__ import annotations

import asyncio
from pathlib import Path

from raylite.actors.cold import pools
from raylite.actors.cold.access import ArchiveJobRunner, RevocableArchiveAccess
from raylite.actors.cold.catch_up import catch_up
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.protocol.system import Settings


async def prefetch(settings: Settings, database_id: str, path: Path) -> None:
    """Update the database file in the directory `path` from cold storage, before a primary starts there.

    Does nothing if cold storage is off. The file is only a cache: the primary that finds it checks it
    against the followers' log.

    Raises:
        Unreachable: Another process uses the directory, or cold storage does not respond.
        StorageFull: The disk has too little free space for the database.
    """
    if not settings.cold:
        return
    access = RevocableArchiveAccess(settings, database_id)

    def download() -> None:
        directory = DatabaseDirectory.create_and_lock(path, 0)
        try:
            catch_up(
                access.open_archive(), DatabaseFileGeneration.take_over_previous_file(directory, database_id)
            )
        finally:
            directory.unlock()

    try:
        await ArchiveJobRunner(access, pools.create_restore_executor()).run_in_thread(download)
    except asyncio.CancelledError:
        access.fence()
        raise
