"""Copies a store a few archives at a time: all of it, or what is new for a backup.

An archive's manifests are listed before its other objects and copied after them. A manifest in the target therefore
has its snapshot chunks there, and the log that leads to it from the target's earlier manifests.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, takewhile
from typing import Final

import msgspec

from raylite.actors.cold import backup_records, encryption, keys, marker, names, probe
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.listing import has_objects, iterate_objects, list_database_ids
from raylite.actors.cold.read_ahead import map_with_read_ahead
from raylite.actors.cold.store import ObjectInfo, Store, copy_object
from raylite.protocol.errors import Corrupt, NotAllowed, Unreachable
from raylite.protocol.errors.unavailable import cold_storage_name
from raylite.protocol.limits import BACKUP_CONCURRENT_DATABASES

CopyProgressCallback = Callable[[int, int, int], None]
"""Receives the numbers of finished databases, of all databases and of copied bytes. Any thread can call it."""
Selection = Callable[[Archive, Archive], tuple[Iterable[ObjectInfo], Sequence[ObjectInfo]]]
"""Chooses what to copy from the first archive to the second: the other objects, and then the manifests."""

_ATTEMPTS_DURING_MERGES: Final = 10


def select_all(source: Archive, target: Archive) -> tuple[Iterable[ObjectInfo], Sequence[ObjectInfo]]:
    """Choose every object that the target lacks."""
    manifests = [*_missing(source, target, names.snapshot_folder(source.database_id))]
    return _all_but_manifests(source, target), manifests


def select_new(source: Archive, target: Archive) -> tuple[Iterable[ObjectInfo], Sequence[ObjectInfo]]:
    """Choose what follows the snapshots that both have. The target keeps its older log as it is, merged or not."""
    database_id = source.database_id
    snapshots = source.list_snapshots()
    held = {name for name, _ in target.list_snapshots()}
    manifests = [one for name, one in snapshots if name not in held]
    if not (shared := [*takewhile(held.__contains__, (name for name, _ in snapshots))]):
        return _all_but_manifests(source, target), manifests
    after = names.segment_name_prefix(database_id, shared[-1].bookmark)
    return chain(
        _pins_and_staged_segments(source, target),
        _missing(source, target, names.log_folder(database_id), after),
        _missing(source, target, names.snapshot_chunk_folder(database_id)) if manifests else (),
    ), manifests


def _all_but_manifests(source: Archive, target: Archive) -> Iterator[ObjectInfo]:
    missing = _missing(source, target, names.archive_folder(source.database_id))
    return (one for one in missing if not names.is_manifest(one.name))


def _pins_and_staged_segments(source: Archive, target: Archive) -> Iterator[ObjectInfo]:
    for folder in (names.fork_retention_pin_folder, names.recovery_staging_folder):
        yield from _missing(source, target, folder(source.database_id))


def _missing(source: Archive, target: Archive, folder: str, after: str = "") -> Iterator[ObjectInfo]:
    """Yield the source's objects that the target lacks, with a page of each listing in memory."""
    held = (one.name for one in iterate_objects(target.store, folder, after))
    next_held: str | None = ""
    for one in iterate_objects(source.store, folder, after):
        while next_held is not None and next_held < one.name:
            next_held = next(held, None)
        if next_held != one.name:
            yield one


def copy_store(
    source: Store,
    target: Store,
    on_progress: CopyProgressCallback,
    select: Selection = select_all,
    *,
    converts: bool = False,
) -> int:
    """Copy a store's markers, keys and selected objects, and return the objects' size in bytes. Nothing is deleted.

    An interrupted copy can have gaps until the next call, which continues it. A backup's record is copied last. Objects
    are copied as they are, unless `converts` asks to encrypt a plain source with this node's key. A conversion makes
    the objects look authentic, so only an operator who trusts the source may ask for it.

    Raises the errors of `prepare_target`.
    """
    owner = prepare_target(source, target, converts=converts)
    # A store that has an owner but no record may be cold storage, which a backup is about to repair.
    record = None
    if backup_records.list_records(target) or not marker.find_store_owner(target):
        with suppress(Corrupt):  # the objects are still worth copying
            record = backup_records.read_last_record(source, owner.system_id)
    # These databases have their keys and their ancestors' objects by now.
    database_ids = list_database_ids(source)
    keys.copy_keys(source, target)
    if converts:
        target = encryption.EncryptedStore(target)
    copied_bytes = copy_archives(source, target, database_ids, on_progress, select)
    if owner.is_encrypted:  # a database can gain a second key during a long copy
        keys.copy_keys(source, target)
    if record:
        backup_records.adopt_record(target, record)
    copy_markers(source, target, converts=converts)
    return copied_bytes


def prepare_target(source: Store, target: Store, *, converts: bool = False) -> marker.OwnerMarker:
    """Check that `target` can take a copy of `source`, and return the source's owner.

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
    was_encrypted = bool(target.list(names.OPERATOR_KEYS_FOLDER))
    is_used = was_encrypted or marker.find_store_owner(target) or has_objects(target, names.DATABASES_FOLDER)
    if is_used and was_encrypted != (converts or owner.is_encrypted):
        raise NotAllowed(
            f"mixing encrypted and unencrypted objects in {target.path_or_url}",
            "Copy to a new, empty location.",
        )
    if converts and not was_encrypted:
        keys.accept_newest_operator_key(target)
    return owner


def copy_markers(source: Store, target: Store, *, converts: bool = False) -> None:
    """End a copy with the markers that make `target` usable."""
    for one in source.list(names.JURISDICTIONS_FOLDER):
        copy_object(source, target, one.name)
    if converts:
        marker.claim_store(
            target, msgspec.structs.replace(marker.read_store_owner(source), is_encrypted=True)
        )
        return
    for one in source.list(marker.SUCCESSOR_OWNER_MARKERS_FOLDER):
        copy_object(source, target, one.name)
    # The first marker comes last, because a store without it has no owner.
    copy_object(source, target, marker.FIRST_OWNER_MARKER_NAME)


def copy_archives(
    source: Store,
    target: Store,
    database_ids: Sequence[str],
    on_progress: CopyProgressCallback,
    select: Selection,
) -> int:
    """Copy the selected objects of some databases, and return their size in bytes. This checks no marker."""
    lock = threading.Lock()
    finished = copied_bytes = 0

    def count(size: int) -> None:
        nonlocal copied_bytes
        with lock:
            copied_bytes += size
        on_progress(finished, len(database_ids), copied_bytes)

    copy = partial(copy_archive, source, target, select=select, on_copied=count)
    for _ in map_with_read_ahead(copy, database_ids, BACKUP_CONCURRENT_DATABASES, retries=1):
        finished += 1
        count(0)
    return copied_bytes


def copy_archive(
    source: Store, target: Store, database_id: str, select: Selection, on_copied: Callable[[int], None]
) -> None:
    """Copy the selected objects of one database. `on_copied` gets the size of each, from any thread."""

    def copy(one: ObjectInfo) -> bool:
        if (data := source.read(one.name)) is None:
            return False
        target.put(one.name, data)
        on_copied(len(data))
        return True

    def copy_all(objects: Iterable[ObjectInfo]) -> bool:
        return False not in {*map_with_read_ahead(copy, objects, size_of=lambda one: one.size_bytes)}

    archives = Archive(source, database_id), Archive(target, database_id)
    for _ in range(_ATTEMPTS_DURING_MERGES):  # if a segment is gone, the next listing has the merged one
        others, manifests = select(*archives)
        if copy_all(others):
            copy_all(manifests)
            return
    raise Unreachable(
        cold_storage_name(source.path_or_url),
        f"objects of database id {database_id} kept disappearing during the copy",
    )
