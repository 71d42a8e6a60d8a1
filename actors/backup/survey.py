"""Finds the states of archives that no record describes: in cold storage, or in a backup from before format 7."""

from __future__ import annotations

from collections.abc import Callable

from raylite.actors.cold import backup_records
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.backup_records import BackupRecord, SavedState
from raylite.actors.cold.store import Store
from raylite.protocol.bookmark import LOG_DIGEST_BYTES, Bookmark, empty_log_bookmark
from raylite.protocol.errors import Corrupt

Warn = Callable[[str], None]


def read_intact_record(store: Store, system_id: str, warn: Warn) -> BackupRecord | None:
    """Return the last backup's record, or None. An earlier one would hide writes, so it replaces no damaged record."""
    try:
        return backup_records.read_last_record(store, system_id)
    except Corrupt as error:
        warn(
            f"the record {error.where} is damaged, so the newest objects in {store.path_or_url} count instead"
        )
        return None


def find_state(archive: Archive) -> SavedState:
    """Return the last entry that an archive's objects claim. It cannot be restored if it lies behind a gap."""
    try:
        state = archive.read_state()
    except Corrupt:
        state = None
    else:
        if state is None:
            return SavedState(None)
    ends = [(state.newest_restore_point.bookmark, state.newest_restore_point.time_us)] if state else []
    if state is None or state.problems:
        ends += [(name.bookmark, name.time_us) for name, _ in archive.list_snapshots()]
    if state is None or state.first_segment_after_gap:
        ends += [(name.last_position, name.last_timestamp_us) for name, _ in archive.list_segments()]
    return SavedState(*max(ends)) if ends else SavedState(None)


def unknown_state(database_id: str) -> SavedState:
    """Return a state that no log reaches, so that a restore reports the database instead of opening it empty."""
    return SavedState(Bookmark(0, 1, empty_log_bookmark(database_id).history, bytes(LOG_DIGEST_BYTES)))
