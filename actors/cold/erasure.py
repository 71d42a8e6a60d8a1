"""Removes a deleted database's archive at once, down to the entries that its forks inherit.

A former registry or primary may still work on the archive, and its deletions can arrive at any later time. Each
deletion here therefore stays correct for ever:

- Once the manifests are gone, the inherited entries can only become fewer. A segment without any is never needed again.
- Any other segment is deleted only after its own inherited part has been stored as a *trimmed* segment, and read back.
  A trimmed segment is smaller than its source, and no merge deletes one. So no two deletions can rely on each other.

A segment that has only inherited entries stays, even if another segment has them too.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

import msgspec

from raylite.actors.cold import names
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.folder_store import TEMPORARY_FILES_FOLDER
from raylite.actors.cold.manifest import AncestorLogRange, read_manifest
from raylite.actors.cold.names import SegmentName
from raylite.actors.cold.retention import delete_archive, list_fork_retention_pins
from raylite.actors.cold.segment import encode_segment
from raylite.actors.cold.store import Store
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt, NotAllowed, Unreachable
from raylite.protocol.errors.unavailable import cold_storage_name
from raylite.protocol.limits import UNREFERENCED_OBJECT_GRACE_SECONDS


def erase_archive(store: Store, database_id: str, now: float) -> None:
    """Delete everything of a deleted database that no fork needs. Safe to interrupt, to repeat and to overlap.

    `now` is the store's time. The store's errors propagate.

    Raises:
        Unreachable: A fork is being created, so its needs are not known yet.
        Corrupt: An object that a fork needs cannot be read.
    """
    for unfinished in store.list(TEMPORARY_FILES_FOLDER):  # a folder keeps the upload of a killed process
        if unfinished.name.startswith(f"{TEMPORARY_FILES_FOLDER}/{database_id}-"):
            store.delete(unfinished.name)
    if delete_archive(store, database_id, now):
        return
    _trim_log(Archive(store, database_id))
    delete_archive(store, database_id, now)  # the first call stopped early if a fork was unfinished then


def is_leftover(store: Store, database_id: str, now: float) -> bool:
    """Return whether an id that the catalogue lacks has objects. `now` is the store's time.

    Raises:
        NotAllowed: It may be a fork that is being created, whose manifest precedes its entry in the catalogue.
    """
    listed = store.list(names.archive_folder(database_id), one_page=True)
    horizon = now - UNREFERENCED_OBJECT_GRACE_SECONDS
    if len(listed) == 1 and names.is_manifest(listed[0].name) and listed[0].modified_at > horizon:
        raise NotAllowed(
            f"erasing {database_id}, which may be a fork that is still being created,",
            "Try again when its object in cold storage is a day old.",
        )
    return bool(listed)


def list_fork_ids(store: Store, database_id: str) -> list[str]:
    """Return the databases that share objects with this one."""
    return [names.fork_id_of_retention_pin(one.name) for one in list_fork_retention_pins(store, database_id)]


def read_ancestor_ids(store: Store, database_id: str) -> set[str]:
    """Return the databases that keep objects for this one. An unreadable manifest names none."""
    for name, _ in Archive(store, database_id).list_snapshots()[:1]:
        with suppress(Corrupt):
            return read_manifest(store, name).fork_ancestor_database_ids
    return set()


def _read_inherited_tails(archive: Archive) -> list[AncestorLogRange]:
    """Return the ranges of this archive's log that forks inherit. Only a fork's first snapshot has any."""
    store = archive.store
    # A fork writes its pin and then reads its source snapshot, so the snapshots are listed before the pins.
    can_be_forked = bool(archive.list_snapshots())
    forks = list_fork_ids(store, archive.database_id)
    firsts = [
        read_manifest(store, name) for one in forks for name, _ in Archive(store, one).list_snapshots()[:1]
    ]
    if (
        can_be_forked
        or len(firsts) < len(forks)
        or any(archive.database_id not in one.fork_ancestor_database_ids for one in firsts)
        or not {*list_fork_ids(store, archive.database_id)} <= {*forks}
    ):
        raise Unreachable(
            cold_storage_name(store.path_or_url), "a fork or a snapshot of the database is being created"
        )
    tails = dict.fromkeys(tail for one in firsts for tail in one.ancestor_log_ranges)
    return [
        one
        for one in tails
        if one.segment_names and SegmentName.parse(one.segment_names[0]).database_id == archive.database_id
    ]


def _read_inherited_positions(archive: Archive) -> set[Bookmark]:
    """Return the positions of the log chunks that forks inherit. Raise `Corrupt` unless all of them are found."""
    ranges = (one for tail in _read_inherited_tails(archive) for one in archive.find_inherited_ranges(tail))
    found = set[Bookmark]()
    for one in dict.fromkeys(ranges):
        index = archive.segment_reader.read_index(one.segment)
        first, end = map(index.count_chunks_up_to, (one.after_position, one.last_position))
        if first is None or end is None:
            raise Corrupt("cold storage", str(one.segment), "the log segment lacks the expected entries")
        found.update(chunk.position for chunk in index.log_chunks[first:end])
    return found


def _trim_log(archive: Archive) -> None:
    inherited = _read_inherited_positions(archive)
    for name, _ in archive.list_segments():
        _trim_segment(archive, name, inherited)


def _trim_segment(archive: Archive, name: SegmentName, inherited: Collection[Bookmark]) -> None:
    """Reduce a segment to the span of its inherited log chunks. A merged one can continue long after a fork."""
    chunks = archive.segment_reader.read_index(name).log_chunks
    needed = [at for at, one in enumerate(chunks) if one.position in inherited]
    if needed:
        after = chunks[needed[0] - 1].position if needed[0] else name.after_position
        last = chunks[needed[-1]].position
        if (after, last) == (name.after_position, name.last_position):
            return
        part = encode_segment(
            archive.database_id, after, archive.segment_reader.read_log_chunks(name, after, last)
        )
        trimmed = msgspec.structs.replace(part.name, is_trimmed=True)
        archive.put_segment(msgspec.structs.replace(part, name=trimmed), reads_back=True)
    archive.store.delete(str(name))
