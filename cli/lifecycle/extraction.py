"""`raylite cold extract` writes one database from cold storage or a backup to a SQLite file, without a system."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from raylite.actors.backup import survey
from raylite.actors.backup.restoring import UP_TO_GAP_ADVICE
from raylite.actors.cold import encryption, marker, names, timeline
from raylite.actors.cold.archive import Archive, RestorePoint
from raylite.actors.cold.backup_records import SavedState
from raylite.actors.cold.folder_store import open_existing_store
from raylite.actors.cold.manifest import SnapshotState
from raylite.actors.cold.past import check_integrity
from raylite.actors.cold.restore import restore
from raylite.actors.cold.saved_catalogue import query_catalogue_file
from raylite.actors.features.extensions import READ_CONNECTION_EXTENSIONS
from raylite.actors.storage.files import RealFileSystem
from raylite.client.moments import format_restore_time, parse_bookmark_or_none, parse_past_time_us
from raylite.files.dumps import sqlite_files
from raylite.files.local_files import ExportDestination
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import BookmarkError, Corrupt, ParameterError
from raylite.protocol.jurisdictions import id_suffix_of
from raylite.runtime.platform.machine import wall_us
from raylite.runtime.platform.stop import CancellationToken

_Moment = Bookmark | int | None
"""A bookmark, a Unix time in microseconds, or None for the newest state."""


class Extracted(msgspec.Struct, frozen=True):
    """The state that a file holds. `time` is the time of the entry `bookmark`, and `size` is in bytes."""

    database_id: str
    bookmark: str
    time: str
    size: int
    warnings: tuple[str, ...]


def extract_database(
    location: str, name: str, path: Path, when: str | None, *, is_id: bool, up_to_gap: bool = False
) -> Extracted:
    """Write a verified database to `path`, in the form of an export. `when` is a time or a bookmark.

    Raises:
        ParameterError: The store, the database or a state at that time does not exist.
        BookmarkError: The store's history of the database lacks the bookmark.
        Corrupt: A needed object is missing or damaged.
    """
    moment: _Moment = None
    if when is not None:
        moment = Bookmark.parse(text) if (text := parse_bookmark_or_none(when)) else parse_past_time_us(when)
    store = open_existing_store(location)
    if store is None or (owner := marker.find_store_owner(store)) is None:
        raise ParameterError(
            f"there is no cold storage or complete backup at {location}", "Check the path or URL."
        )
    store = encryption.unlock(store, owner)
    notes = list[str]()
    record = survey.read_intact_record(store, owner.system_id, notes.append)
    stop = asyncio.run(_token_without_deadline())
    with ExportDestination(path, stop) as destination:
        temporary = destination.new_temporary_path()

        def restore_at(database_id: str, moment: _Moment) -> SnapshotState:
            archive = Archive(store, database_id)
            saved = record.states.get(database_id) if record else None
            if record and saved and saved.backup_us != record.began_us:
                notes.append(
                    f"the last backup failed for the database with id {database_id}, or it had been erased"
                )
            saved = saved or survey.find_state(archive)
            return _restore(archive, saved, moment, temporary, notes.append if up_to_gap else None)

        if is_id:
            database_id = name
        elif owner.jurisdiction or not owner.registry_id:
            raise ParameterError(
                f"{location} holds no names of databases",
                "Give the database's id with --id. The same command on the ordinary backup prints the id.",
            )
        else:
            database_id = _find_id(
                store.path_or_url, partial(restore_at, owner.registry_id), name, moment, temporary
            )
        if id_suffix_of(database_id) and not owner.jurisdiction:
            raise ParameterError(
                f"database {name!r} is stored in a jurisdiction",
                f"Use that jurisdiction's cold storage or backup, with `{database_id} --id` instead of the name.",
            )
        state = restore_at(database_id, moment)
        damage, warnings = check_integrity(temporary, READ_CONNECTION_EXTENSIONS)
        if damage:
            raise Corrupt(
                f"database {name!r}",
                f"at bookmark {state.bookmark}",
                f"SQLite's integrity check failed: {damage[0]}",
                "Try an earlier --timestamp.",
            )
        sqlite_files.prepare_exported_file(temporary, stop)
        size = destination.move_into_place(temporary)
    return Extracted(
        database_id, str(state.bookmark), format_restore_time(state.time_us), size, (*notes, *warnings)
    )


async def _token_without_deadline() -> CancellationToken:
    return CancellationToken(math.inf)  # each request to the store has a deadline


def _restore(
    archive: Archive, last: SavedState, moment: _Moment, path: Path, accept_gap: survey.Warn | None
) -> SnapshotState:
    location = archive.store.path_or_url
    advice = "No file was written. Try another copy of the store, or another --timestamp or --bookmark."
    if last.bookmark is None or not archive.list_snapshots():
        raise ParameterError(
            f"{location} has no snapshot of the database with id {archive.database_id}",
            "The database was never used, has been purged, or has lost its objects.",
        )
    try:
        if isinstance(moment, Bookmark):
            return restore(archive, moment, RealFileSystem(), path)
        if moment is not None and moment < last.time_us:
            point = timeline.restore_point_across_gaps(
                archive, moment, wall_us(), RestorePoint(last.bookmark, last.time_us)
            )
            return restore(archive, point.bookmark, RealFileSystem(), path)
        try:
            return restore(archive, last.bookmark, RealFileSystem(), path)
        except (BookmarkError, Corrupt) as error:
            if (
                state := archive.read_state()
            ) is None or state.newest_restore_point.bookmark == last.bookmark:
                raise
            end = state.newest_restore_point.bookmark
            gap = f"log segments after bookmark {end} are missing or corrupt"
            if accept_gap is None:
                advice += f" {UP_TO_GAP_ADVICE}"
                raise Corrupt(location, names.archive_folder(archive.database_id), gap) from error
            accept_gap(gap)
            return restore(archive, end, RealFileSystem(), path, state)
    except Corrupt as error:
        raise Corrupt(location, error.where, error.reason, advice) from error
    except BookmarkError as error:
        reason = f"is not in this database's history in {location}, or objects are missing"
        raise BookmarkError(str(moment), reason, advice) from error


def _find_id(
    location: str, restore_catalogue: Callable[[_Moment], object], name: str, moment: _Moment, scratch: Path
) -> str:
    """Return the id of the database that had this name at `moment`, or else of the last one that had it."""
    try:
        if isinstance(moment, int):
            with suppress(ParameterError):  # the catalogue's own history is shorter
                restore_catalogue(moment)
                if found := _read_ids(scratch, name):
                    return found[0]
        restore_catalogue(None)
    except Corrupt as error:
        raise Corrupt(
            "the catalogue of databases",
            error.where,
            error.reason,
            "No file was written. Try an earlier --timestamp or --up-to-gap, or give the database's id with --id.",
        ) from error
    if not (found := _read_ids(scratch, name)):
        raise ParameterError(
            f"{location} has no database named {name!r}",
            "If it was deleted long ago, give a --timestamp at which it existed.",
        )
    history = moment.history if isinstance(moment, Bookmark) else None
    return next((one for one in found if empty_log_bookmark(one).history == history), found[0])


def _read_ids(path: Path, name: str) -> list[str]:
    """Return the ids of the databases of this name in a catalogue of any format, the most recent first."""
    queries = {
        "databases": "SELECT id FROM databases WHERE name = ?",
        "former": "SELECT id FROM former JOIN deleted USING (id) WHERE name = ? ORDER BY deleted_us DESC",
    }
    return [str(one) for rows in query_catalogue_file(path, queries, name) for (one,) in rows]
