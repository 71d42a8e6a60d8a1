"""Verifies that a backup can restore a database, and deletes a backup's expired history."""

from __future__ import annotations

import threading
from collections.abc import Collection
from contextlib import nullcontext
from pathlib import Path
from typing import Final

import msgspec

from raylite.actors.cold import names
from raylite.actors.cold.archive import Archive, ArchiveState
from raylite.actors.cold.listing import has_objects, iterate_objects, list_database_ids
from raylite.actors.cold.past import check_integrity
from raylite.actors.cold.read_ahead import map_with_read_ahead
from raylite.actors.cold.restore import restore
from raylite.actors.cold.retention import (
    RetentionPass,
    UnixSecondsClock,
    advance_lagging_retention_clock,
    delete_archive,
    describe_clock_skew,
)
from raylite.actors.cold.store import ObjectInfo, Store
from raylite.actors.sqlite.engine import EngineExtensionFactories
from raylite.actors.storage.files import RealFileSystem
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.protocol.errors import Corrupt
from raylite.protocol.limits import BACKUP_CONCURRENT_DATABASES

_LARGE_DATABASE_BYTES: Final = 64 << 20
_large_database_lock: Final = threading.Lock()
"""Held during the verification of a large database, so that the disk needs room for only one."""


def delete_expired_backup_history(
    source: Store, backup: Store, verified: Collection[str], seconds: float, clock: UnixSecondsClock
) -> dict[str, str]:
    """Delete what a backup has held for `seconds` and no longer needs. Return the obstacles by database id.

    The `verified` databases lose their old history, by the rules of cold storage. Any other database counts as deleted
    from the first call that lacks it. It stays for `seconds` from then, and until `source` has purged it. `backup` must
    be unlocked if it is encrypted. The stores' errors propagate.
    """
    store_time = backup.now()
    if problem := describe_clock_skew(backup, store_time - clock()):
        return dict.fromkeys(verified, problem)
    deletions = _record_deletions(backup, verified)
    if (now := advance_lagging_retention_clock(backup, store_time)) is None:
        return {}

    def expire(database_id: str) -> tuple[str, str]:
        retention = RetentionPass(Archive(backup, database_id), clock, seconds)
        return database_id, retention.delete_history_expired_at(now).failure_reason

    results = map_with_read_ahead(expire, verified, BACKUP_CONCURRENT_DATABASES)
    if problems := {one: reason for one, reason in results if reason}:
        return problems
    for database_id, record in deletions.items():
        folder = names.archive_folder(database_id)
        if (
            record.modified_at <= now - seconds
            and not has_objects(source, folder)
            and all(one.modified_at <= now - seconds for one in iterate_objects(backup, folder))
            and delete_archive(backup, database_id, now)
        ):
            backup.delete(record.name)
    return {}


def _record_deletions(backup: Store, existing: Collection[str]) -> dict[str, ObjectInfo]:
    """Give each database that is not among the `existing` ones a record, and return the earlier records by id."""
    records = {one.name.rpartition("/")[2]: one for one in backup.list(names.DELETED_DATABASES_FOLDER)}
    deleted = set(list_database_ids(backup)).difference(existing)
    for database_id in sorted(deleted - records.keys()):
        backup.put(f"{names.DELETED_DATABASES_FOLDER}/{database_id}", b"")
    for database_id in sorted(records.keys() - deleted):  # it was created during that backup
        backup.delete(records.pop(database_id).name)
    return records


class BackupVerification(msgspec.Struct, frozen=True):
    """The result of a test restore of one database from a backup.

    `bookmark` and `newest_entry_time_us` describe the database's newest log entry in the backup.
    """

    database_id: str
    bookmark: str = ""
    newest_entry_time_us: int = 0
    database_bytes: int = 0
    problems: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


def verify_backup(
    store: Store, database_id: str, folder: Path, extensions: EngineExtensionFactories
) -> BackupVerification:
    """Test a backup: restore a database's newest state into `folder`, and run SQLite's integrity check.

    Corruption is reported in the result's `problems`. Errors of requests to the store propagate.
    """
    archive = Archive(store, database_id)
    path = folder / database_id
    try:
        archive_state = archive.read_state()
        if archive_state is None:
            return BackupVerification(database_id, problems=("no snapshot of this database was found",))
        check_is_newest(archive, archive_state)
        last = archive.find_last_complete_entry(archive_state.segment_chain.ranges)
        pages = max(last.database_page_count if last else 0, archive_state.manifest.snapshot_state.page_count)
        is_large = max(pages * PAGE_SIZE, archive_state.log_bytes_after_snapshot) > _LARGE_DATABASE_BYTES
        with _large_database_lock if is_large else nullcontext():
            restore(
                archive, archive_state.newest_restore_point.bookmark, RealFileSystem(), path, archive_state
            )
            problems, warnings = check_integrity(path, extensions)
            size = path.stat().st_size
            path.unlink()
    except Corrupt as error:
        return BackupVerification(database_id, problems=(error.summary,))
    finally:
        path.unlink(missing_ok=True)
    return BackupVerification(
        database_id,
        str(archive_state.newest_restore_point.bookmark),
        archive_state.newest_restore_point.time_us,
        size,
        tuple(problems),
        warnings,
    )


def check_is_newest(archive: Archive, state: ArchiveState) -> None:
    """Raise `Corrupt` if a missing or corrupt object hides a later state than the one that an inspection found."""
    state.check_no_gap()
    if state.problems:
        name = archive.list_snapshots()[-1][0]
        if name.end_position_sort_key > state.segment_chain.end_position_sort_key:
            raise Corrupt(
                "cold storage", str(name), "the newest snapshot is unreadable, and no log leads to it"
            )
