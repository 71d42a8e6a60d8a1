"""Backups: copies all of cold storage to another store, and verifies that a store can restore a database."""

from __future__ import annotations

from collections.abc import Callable, Collection
from pathlib import Path

import msgspec

from raylite.actors.cold import encryption, keys, marker, names, probe
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.past import check_integrity
from raylite.actors.cold.read_ahead import map_with_read_ahead
from raylite.actors.cold.restore import restore
from raylite.actors.cold.retention import (
    RetentionPass,
    UnixSecondsClock,
    advance_lagging_retention_clock,
    delete_archive,
)
from raylite.actors.cold.store import ObjectInfo, Store, copy_object
from raylite.actors.sqlite.engine import EngineExtensionFactories
from raylite.actors.storage.files import RealFileSystem
from raylite.protocol.errors import Corrupt, NotAllowed

CopyProgressCallback = Callable[[int, int], None]
"""A callback that receives the number of bytes copied so far, and the total."""


def copy_store(
    source: Store, target: Store, on_progress: CopyProgressCallback, *, converts: bool = False
) -> int:
    """Copy the objects that `target` lacks from `source`, and return their size in bytes. Nothing is deleted.

    If the copy is interrupted, `target` can still restore all that it could before, and the next call
    continues. Objects are copied as they are, unless `converts` asks to encrypt a plain source with this node's key.
    A conversion makes the objects look authentic, so only an operator who trusts the source may ask for it.

    Raises `ForeignDirectory` if `target` belongs to another system or jurisdiction, `NotAllowed` if it is the source or
    ignores conditional writes, and the errors of both stores.
    """
    owner = marker.read_store_owner(source)
    if target.read(marker.FIRST_OWNER_MARKER_NAME) is not None:
        marker.check_jurisdiction(
            target, marker.check_owner_and_upgrade_format(target, owner.system_id), owner.jurisdiction
        )
    if probe.is_same_store(target, source):
        raise NotAllowed(
            f"using {target.path_or_url} as both the original and the copy",
            "Keep a copy in a different folder or bucket, preferably on other disks.",
        )
    probe.check_conditional_writes(target)
    existing = {one.name for one in target.list(names.DATABASES_FOLDER)}
    was_encrypted = bool(target.list(names.OPERATOR_KEYS_FOLDER))
    is_used = existing or was_encrypted or marker.find_store_owner(target)
    if is_used and was_encrypted != (converts or owner.is_encrypted):
        raise NotAllowed(
            f"mixing encrypted and unencrypted objects in {target.path_or_url}",
            "Copy to a new, empty location.",
        )
    if converts and not was_encrypted:
        keys.accept_newest_operator_key(target)
    manifests = [one for one in source.list(names.DATABASES_FOLDER) if names.is_manifest(one.name)]
    # This listing comes after that of the manifests, so it includes every object that they need.
    others = [one for one in source.list(names.DATABASES_FOLDER) if not names.is_manifest(one.name)]
    missing = [[one for one in group if one.name not in existing] for group in (others, manifests)]
    size_bytes = sum(one.size_bytes for group in missing for one in group)
    copied_bytes = 0
    keys.copy_keys(source, target)
    for one in source.list(names.JURISDICTIONS_FOLDER):
        copy_object(source, target, one.name)
    if converts:
        target = encryption.EncryptedStore(target)

    def copy(one: ObjectInfo) -> int:
        copy_object(source, target, one.name)
        return one.size_bytes

    for group in missing:
        for copied in map_with_read_ahead(copy, group):
            copied_bytes += copied
            on_progress(copied_bytes, size_bytes)
    if converts:
        marker.claim_store(target, msgspec.structs.replace(owner, is_encrypted=True))
        return copied_bytes
    for one in source.list(marker.SUCCESSOR_OWNER_MARKERS_FOLDER):
        copy_object(source, target, one.name)
    # The first marker comes last, because a store without it has no owner.
    copy_object(source, target, marker.FIRST_OWNER_MARKER_NAME)
    return copied_bytes


def delete_expired_backup_history(
    source: Store, backup: Store, verified: Collection[str], seconds: float, clock: UnixSecondsClock
) -> dict[str, str]:
    """Delete what a backup has held for `seconds` and no longer needs. Return the obstacles by database id.

    The `verified` databases lose their old history, by the rules of cold storage. Any other database stays until
    `source` has purged it. `backup` must be unlocked if it is encrypted. The stores' errors propagate.
    """
    results = {
        one: RetentionPass(Archive(backup, one), clock, seconds).delete_expired_history() for one in verified
    }
    problems = {one: result.failure_reason for one, result in results.items() if result.failure_reason}
    if not problems and (now := advance_lagging_retention_clock(backup, backup.now())) is not None:
        objects = [(one.name.split("/")[1], one.modified_at) for one in backup.list(names.DATABASES_FOLDER)]
        kept = {*verified, *(one for one, copied_at in objects if copied_at > now - seconds)}
        for database_id in sorted({one for one, _ in objects} - kept):
            if not source.list(names.archive_folder(database_id)):
                delete_archive(backup, database_id, now)
    return problems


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
        archive_state.check_no_gap()
        restore(archive, archive_state.newest_restore_point.bookmark, RealFileSystem(), path)
        problems, warnings = check_integrity(path, extensions)
        size = path.stat().st_size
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
