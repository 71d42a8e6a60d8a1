"""Finds committed entries without asking the followers, for a takeover that cannot trust its quorum.

Cold storage and the records of database files name only committed entries.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

from raylite.actors.cold import pools
from raylite.actors.cold.catch_up import open_archive
from raylite.actors.core.takeover import PrimaryTakeover
from raylite.actors.service.service import ActorService
from raylite.actors.storage.directory import DatabaseFileMetadata
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt, Error
from raylite.protocol.system import Settings, primary_or_replica_directory
from raylite.runtime.platform import log


async def supply_known_commit_to_takeover(
    takeover: PrimaryTakeover, service: ActorService, name: str
) -> None:
    """Tell a starting primary's takeover (leader election) the newest entry that is provably committed.

    The proof comes from local database files or cold storage. They are read only if the quorum cannot be
    trusted, because its followers have restarted and their disks may have been restored to an older state.
    """
    takeover.is_min_log_position_pending = True
    while takeover.chosen_follower_log is None:
        if takeover.awaited_absent_members and takeover.is_min_log_position_pending:
            takeover.set_min_adoptable_position(
                await find_newest_committed_entry(service, takeover.database_id)
            )
        await asyncio.sleep(limits.RETRY_DELAY_SECONDS)
    if takeover.awaited_absent_members:
        absent = ", ".join(one.follower for one in takeover.awaited_absent_members)
        text = (
            f"The primary took over without {absent} after other followers restarted. If a follower's disk was "
            f"restored from a snapshot, acknowledged writes after {takeover.chosen_follower_log.tail} may be missing."
        )
        log.write_log_event(log.LogEvent("problem", text, "primary", service.region, name, takeover.epoch))


async def find_newest_committed_entry(service: ActorService, database_id: str) -> Bookmark | None:
    """Return the newest log position that this node's database files or cold storage prove to be committed.

    A source that fails or is slow is skipped. Return None if no position is found.
    """
    directory = service.data_subdirectory(primary_or_replica_directory(database_id, "primary")).parent
    entries: list[Bookmark] = []
    with suppress(Error, TimeoutError):
        async with asyncio.timeout(limits.TAKEOVER_LOG_SEARCH_TIMEOUT_SECONDS):
            entries += await asyncio.to_thread(_commit_positions_in_local_files, directory)
            # A hung store must not occupy the default executor, on which primaries open their files.
            entries += await asyncio.get_running_loop().run_in_executor(
                pools.create_archive_read_executor(),
                _commit_positions_in_archive,
                service.settings,
                database_id,
            )
    return max(entries, default=None)


def _commit_positions_in_local_files(directory: Path) -> list[Bookmark]:
    """Return the log position in the metadata of each database file under `directory`.

    After a reboot a database file is not trusted, but its metadata still proves that position committed.
    """
    entries: list[Bookmark] = []
    with suppress(OSError):
        for path in directory.glob("*/record"):
            with suppress(OSError, Corrupt):
                record = DatabaseFileMetadata.decode(path.read_bytes())
                entries.append(record.replay_target_position or record.applied_position)
    return entries


def _commit_positions_in_archive(settings: Settings, database_id: str) -> list[Bookmark]:
    held = open_archive(settings, database_id).read_state() if settings.cold else None
    return [held.newest_restore_point.bookmark] if held else []
