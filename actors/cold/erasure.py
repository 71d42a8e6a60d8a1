"""Removes a deleted database's archive at once, down to the entries that its forks inherit."""

from __future__ import annotations

from contextlib import suppress

from raylite.actors.cold import names
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.chain import LogRangeInSegment
from raylite.actors.cold.folder_store import TEMPORARY_FILES_FOLDER
from raylite.actors.cold.manifest import AncestorLogRange, read_manifest
from raylite.actors.cold.names import SegmentName
from raylite.actors.cold.retention import delete_archive, list_fork_retention_pins
from raylite.actors.cold.store import Store
from raylite.protocol.errors import Corrupt, Unreachable
from raylite.protocol.errors.unavailable import cold_storage_name


def erase_archive(store: Store, database_id: str, now: float) -> None:
    """Delete everything of a deleted database that no fork needs. Safe to interrupt and to repeat.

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
    archive = Archive(store, database_id)
    needed = [one for tail in _read_inherited_tails(archive) for one in archive.find_inherited_ranges(tail)]
    ranges_by_segment: dict[SegmentName, list[LogRangeInSegment]] = {}
    for one in needed:
        ranges_by_segment.setdefault(one.segment, []).append(one)
    kept = {_copy_needed_part(archive, *one) for one in ranges_by_segment.items()}
    listed = dict(archive.list_segments())
    if not kept <= listed.keys():
        raise Unreachable(cold_storage_name(store.path_or_url), "the database's log is still being merged")
    for name in listed:
        if name not in kept:
            store.delete(str(name))
    delete_archive(store, database_id, now)  # the first call stopped early if a fork was unfinished then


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
    forks = list_fork_ids(store, archive.database_id)
    firsts = [
        read_manifest(store, name) for one in forks for name, _ in Archive(store, one).list_snapshots()[:1]
    ]
    if (
        len(firsts) < len(forks)
        or any(archive.database_id not in one.fork_ancestor_database_ids for one in firsts)
        or not {*list_fork_ids(store, archive.database_id)} <= {*forks}
        or archive.list_snapshots()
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


def _copy_needed_part(archive: Archive, segment: SegmentName, ranges: list[LogRangeInSegment]) -> SegmentName:
    """Return a segment that has just the span of these ranges. A merged one can continue long after a fork."""
    index = archive.segment_reader.read_index(segment)
    ends = sorted(
        (end for one in ranges for end in (one.after_position, one.last_position)),
        key=lambda end: index.count_chunks_up_to(end) or 0,
    )
    if (ends[0], ends[-1]) == (segment.after_position, segment.last_position):
        archive.store.ensure_object_durable(str(segment))  # an interrupted erasure may have written it
        archive.segment_reader.verify(segment)
        return segment
    chunks = archive.segment_reader.read_log_chunks(segment, ends[0], ends[-1])
    return archive.upload_segment(ends[0], [*chunks])
