"""Brings a database file up to date from cold storage.

A primary or replica needs this if it has no file, or lacks entries that the followers have compacted.
"""

from __future__ import annotations

from raylite.actors.cold import marker
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.chain import SegmentChain
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.restore import restore
from raylite.actors.cold.segment_reader import SegmentReader
from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.actors.platform.machine import boottime
from raylite.actors.storage.files import RealFileSystem
from raylite.actors.storage.generation import DatabaseFileReplay, DatabaseGeneration
from raylite.policies.bookmark import Bookmark
from raylite.policies.errors import BookmarkError, Corrupt, Unreachable
from raylite.policies.limits import COLD_CAUGHT_UP_SECONDS


def open_archive(address: str, system_id: str, database_id: str) -> Archive:
    """Open a database's archive after checking that the store belongs to this system.

    Raises as `marker.check`.
    """
    store = open_store(address)
    marker.upgrade(store, system_id)
    return Archive(store, database_id)


def catch_up_to(archive: Archive, generation: DatabaseGeneration, goal: Bookmark) -> DatabaseGeneration:
    """Bring a database file to exactly the entry `goal` from cold storage, and return its `DatabaseGeneration`.

    Raise `Unreachable` if the archive does not have that entry.
    """
    try:
        return _apply_or_restore(archive, generation, goal)
    except BookmarkError as error:
        raise Unreachable(f"cold storage {archive.store.address}", error.summary) from error


def catch_up(
    archive: Archive, generation: DatabaseGeneration, until: Bookmark | None = None
) -> DatabaseGeneration:
    """Bring a database file to or near the newest archived entry, and return its `DatabaseGeneration`. Blocks.

    If the file is already up to date, `generation` is returned unchanged.

    The log is applied to the existing file if it continues from there. Otherwise the whole file is restored.
    Entries that are uploaded meanwhile are applied too, until a round takes little time. Raises `Unreachable`
    if the archive extends past `until`, because another primary has then taken over. Also raises as
    `restore`.
    """
    while True:
        began = boottime()
        archive_state = archive.inspect()
        if archive_state is None or archive_state.newest.bookmark.sequence <= generation.applied.sequence:
            return generation
        goal = archive_state.newest.bookmark
        if until is not None and (goal.epoch, goal.sequence) > (until.epoch, until.sequence):
            raise Unreachable(
                f"cold storage {archive.store.address}",
                f"the stored log has entries after bookmark {until}, so another primary has taken over",
            )
        generation = _apply_or_restore(archive, generation, goal)
        if boottime() - began < COLD_CAUGHT_UP_SECONDS:
            return generation


def _apply_or_restore(archive: Archive, generation: DatabaseGeneration, goal: Bookmark) -> DatabaseGeneration:
    chain = archive.find_segment_chain(generation.applied, goal)
    if chain is not None:
        try:
            return _apply_log(archive, generation, goal, chain)
        except Corrupt as error:
            return _restore(archive, generation, goal, error.summary)
    return _restore(
        archive, generation, goal, f"the log in cold storage does not continue from {generation.applied}"
    )


def _apply_log(
    archive: Archive, generation: DatabaseGeneration, goal: Bookmark, chain: SegmentChain
) -> DatabaseGeneration:
    reader = SegmentReader(archive.store)
    with DatabaseFileReplay(generation, goal) as replay:
        for segment_range in chain.ranges:
            for encoded in reader.log_chunks(segment_range.segment, segment_range.after, segment_range.last):
                replay.write(encoded)
    return generation


def _restore(
    archive: Archive, generation: DatabaseGeneration, goal: Bookmark, reason: str
) -> DatabaseGeneration:
    fresh = DatabaseGeneration.create_empty(generation.directory, archive.database_id, reason)
    fresh.set_goal_position(goal)
    state = restore(archive, goal, RealFileSystem(), fresh.database)
    fresh.set_applied_position(goal, IdempotencyKeys.decode(state.keys, goal.sequence))
    return fresh
