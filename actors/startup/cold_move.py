"""Checks that a new location of cold storage has the system's data. Nothing here writes.

The followers' journals say how far each log is compacted, so the check needs neither running actors nor the old
location. They know nothing of history, of deleted databases, or of recovered ones that have not woken yet. While the
old location can be read, the new one must therefore have all of its objects too.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from raylite.actors.cold import names
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.listing import iterate_objects, list_database_ids
from raylite.actors.cold.manifest import read_manifest
from raylite.actors.cold.read_ahead import map_with_read_ahead
from raylite.actors.cold.store import Store
from raylite.actors.follower.journal import new_segment_salt
from raylite.actors.follower.recovery import JournalRecovery
from raylite.actors.follower.segment import list_segment_numbers
from raylite.actors.startup.data_directory import DataDirectory
from raylite.actors.storage.files import RealFileSystem
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt

LogStart = tuple[str, Bookmark | None]
"""A database's id, and the last entry that one follower has discarded, or None if the database was deleted."""


def read_log_starts(directory: DataDirectory) -> list[LogStart]:
    """Read the journals of a directory's stopped followers."""
    files, found = RealFileSystem(), list[LogStart]()
    for journal in directory.read_contents().journals:
        recovery, path = JournalRecovery(), Path(journal.path)
        with suppress(OSError):  # the other followers know as much
            recovery.run(files, path, list_segment_numbers(files, path), new_segment_salt())
        found += [
            (database_id, None if log.is_database_deleted else log.stored_log.base_position)
            for database_id, log in recovery.recovered_logs.items()
        ]
    return found


def last_discarded_entries(starts: Iterable[LogStart]) -> dict[str, Bookmark]:
    """Return the newest entry that any follower has discarded, for each database that still exists."""
    newest, deleted = dict[str, Bookmark](), set[str]()
    for database_id, start in starts:
        if start is None:
            deleted.add(database_id)
        elif start.sequence:
            newest[database_id] = max(start, newest.get(database_id, start), key=_log_order)
    return {database_id: one for database_id, one in newest.items() if database_id not in deleted}


def find_incomplete_archives(
    new: Store | None, old: Store | None, discarded: Mapping[str, Bookmark]
) -> list[str]:
    """Return the ids of the databases of which `new` lacks something. None stands for a store that does not exist.

    This takes a few requests for each database, and downloads no pages. The stores' errors propagate.
    """
    database_ids = sorted({*discarded, *(list_database_ids(old) if old else ())})
    if new is None:
        return database_ids

    def is_complete(database_id: str) -> bool:
        folder = names.archive_folder(database_id)
        if old and not {*_object_names(new, folder)}.issuperset(_object_names(old, folder)):
            return False
        return database_id not in discarded or _reaches(Archive(new, database_id), discarded[database_id])

    results = map_with_read_ahead(is_complete, database_ids, retries=1)
    return [one for one, passed in zip(database_ids, results, strict=True) if not passed]


def _reaches(archive: Archive, goal: Bookmark) -> bool:
    """Return whether the archive has the objects that restore `goal`, or a later snapshot."""
    for name, _ in reversed(archive.list_snapshots()):
        with suppress(Corrupt):  # a restore would try the previous snapshot too
            is_later = _log_order(name.bookmark) > _log_order(goal)
            if not is_later and archive.find_segment_chain(name.bookmark, goal) is None:
                continue  # a recovery or a restore may have abandoned this snapshot
            manifest = read_manifest(archive.store, name)
            missing = {str(one.name) for one in manifest.chunks}
            for inherited in manifest.ancestor_log_ranges:
                missing |= {str(one.segment) for one in archive.find_inherited_ranges(inherited)}
            for folder in {"/".join(one.split("/")[:3]) for one in missing}:
                missing.difference_update(_object_names(archive.store, folder))
            return not missing
    return False


def _object_names(store: Store, folder: str) -> Iterator[str]:
    return (one.name for one in iterate_objects(store, folder))


def _log_order(position: Bookmark) -> tuple[int, int]:
    return position.epoch, position.sequence
