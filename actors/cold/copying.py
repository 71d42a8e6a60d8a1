"""Copies of a whole cold storage, and the proof that one gives every database back: backups and what they are for."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from raylite.actors.cold import marker, names
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.past import check_integrity
from raylite.actors.cold.restore import ahead, restore
from raylite.actors.cold.store import Object, Store
from raylite.actors.storage.files import RealFiles
from raylite.policies.errors import Corrupt

Watch = Callable[[int, int], None]
"""Hears how many bytes of how many are there."""


def copy(source: Store, target: Store, watch: Watch) -> int:
    """How many bytes it had to copy, so that `target` has all that `source` needs now; neither loses anything.

    Cut anywhere, all that `target` gave back before it gives back still, and the next call goes on. Raises
    `ForeignDirectory` if `target` has another system's objects, and what the stores raise.
    """
    owner = marker.read(source)
    if target.read(marker.NAME) is not None:
        marker.upgrade(target, owner.system_id)
    there = {one.name for one in target.list(names.DATABASES)}
    manifests = [one for one in source.list(names.DATABASES) if names.is_manifest(one.name)]
    # Listed later, these are all that the manifests need.
    others = [one for one in source.list(names.DATABASES) if not names.is_manifest(one.name)]
    missing = [[one for one in group if one.name not in there] for group in (others, manifests)]
    size, done = sum(one.size for group in missing for one in group), 0
    for group in missing:
        for copied in ahead(partial(_copy, source, target), group):
            done += copied
            watch(done, size)
    for one in (
        *source.list(marker.SUCCESSORS),
        Object(marker.NAME, 0, 0.0),
    ):  # without the last it is nobody's
        _copy(source, target, one)
    return done


def _copy(source: Store, target: Store, one: Object) -> int:
    data = source.read(one.name)
    if data is not None:  # else it was swept since, and is not needed
        target.put(one.name, data)
    return one.size


class Proven(msgspec.Struct, frozen=True):
    """A database as a store alone gives it back. bookmark, time_us: of its newest entry; problems: in words."""

    database_id: str
    bookmark: str = ""
    time_us: int = 0
    bytes: int = 0
    problems: tuple[str, ...] = ()


def prove(store: Store, database_id: str, folder: Path) -> Proven:
    """Makes the newest state of a database in `folder`, and has SQLite read it whole. Raises what the store raises."""
    archive, path = Archive(store, database_id), folder / database_id
    try:
        held = archive.held()
        if held is None:
            return Proven(database_id, problems=("no snapshot of this database was found",))
        held.check_whole()
        restore(archive, held.newest.bookmark, RealFiles(), path)
        problems = check_integrity(path)
        size = path.stat().st_size
    except Corrupt as error:
        return Proven(database_id, problems=(error.summary,))
    finally:
        path.unlink(missing_ok=True)
    return Proven(database_id, str(held.newest.bookmark), held.newest.time_us, size, tuple(problems))
