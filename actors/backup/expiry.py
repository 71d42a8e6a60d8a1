"""Deletes a backup's expired history."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from raylite.actors.cold import backup_records, names
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.erasure import read_ancestor_ids
from raylite.actors.cold.listing import has_objects, iterate_objects, list_database_ids
from raylite.actors.cold.read_ahead import map_with_read_ahead
from raylite.actors.cold.retention import (
    RetentionPass,
    UnixSecondsClock,
    advance_lagging_retention_clock,
    delete_archive,
    describe_clock_skew,
)
from raylite.actors.cold.store import ObjectInfo, Store
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.limits import BACKUP_CONCURRENT_DATABASES


def delete_expired_backup_history(
    source: Store, backup: Store, verified: Mapping[str, Bookmark], seconds: float, clock: UnixSecondsClock
) -> dict[str, str]:
    """Delete what a backup has held for `seconds` and no longer needs. Return the obstacles by database id.

    The `verified` databases lose their old history by the rules of cold storage, but keep their recorded bookmarks.
    Any other database counts as deleted from the first call that lacks it. It stays for `seconds` from then, and until
    `source` has purged it. `backup` must be unlocked if it is encrypted. The stores' errors propagate.
    """
    store_time = backup.now()
    if problem := describe_clock_skew(backup, store_time - clock()):
        return dict.fromkeys(verified, problem)
    deletions = _record_deletions(backup, verified)
    if (now := advance_lagging_retention_clock(backup, store_time)) is None:
        return {}

    def expire(database_id: str) -> tuple[str, str]:
        archive = Archive(backup, database_id)
        old = (name for name, one in archive.list_snapshots() if one.modified_at <= now - seconds)
        if any(name.bookmark > verified[database_id] for name in old):
            return database_id, "it has a snapshot beyond the commit position, which a clone may have written"
        retention = RetentionPass(archive, clock, seconds)
        return database_id, retention.delete_history_expired_at(now).failure_reason

    def pin_ancestors(database_id: str) -> None:
        """The backup lacks a fork's pin if it copied the ancestor before the fork was made."""
        for ancestor in sorted(read_ancestor_ids(backup, database_id)):
            if backup.read(pin := names.fork_retention_pin_name(ancestor, database_id)) is None:
                backup.put(pin, b"")

    for _ in map_with_read_ahead(pin_ancestors, verified, BACKUP_CONCURRENT_DATABASES):
        pass
    results = map_with_read_ahead(expire, verified, BACKUP_CONCURRENT_DATABASES)
    if problems := {one: reason for one, reason in results if reason}:
        return problems
    for database_id, record in deletions.items():
        # Each fork of a fork adds a pin, so pins may never all be old. `delete_archive` keeps what their forks need.
        pins = f"{names.fork_retention_pin_folder(database_id)}/"
        if (
            record.modified_at <= now - seconds
            and not has_objects(
                source, names.snapshot_folder(database_id)
            )  # forks can keep other objects for ever
            and all(
                one.modified_at <= now - seconds or one.name.startswith(pins)
                for one in iterate_objects(backup, names.archive_folder(database_id))
            )
            and delete_archive(backup, database_id, now)
        ):
            backup.delete(record.name)
    for record in backup_records.list_records(backup)[:-1]:
        if record.modified_at <= now - seconds:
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
