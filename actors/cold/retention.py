"""Removes from cold storage what no restore and no fork needs any more, in an order that may be cut anywhere.

Of a database that lives: what is older than the retention, by the age of objects in the store's own clock. Only what
lies below a snapshot that was just read whole, and from which the log leads to its end, is removed: first manifests,
then, once pins and manifests of forks have been read, segments and chunks. A chunk that no manifest names stays for
`COLD_GRACE_SECONDS`, longer than any run that could be about to name it may take.

Of a deleted one: first its manifests, so that it cannot be forked any more and needs nothing itself; then its pins in
the databases that it was forked from; then all its objects that no fork of it needs. Forks hold their own pins, in
every database whose objects they name, so one outlives the databases that it comes from, however many there were.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import msgspec

from raylite.actors.cold import names
from raylite.actors.cold.archive import Archive, Held
from raylite.actors.cold.chain import Segments
from raylite.actors.cold.manifest import Manifest, read_manifest
from raylite.actors.cold.names import Reach, SegmentName, SnapshotName
from raylite.actors.cold.snapshot import read_chunk
from raylite.actors.cold.store import Object, Store
from raylite.policies.errors import Corrupt, ParameterError
from raylite.policies.limits import COLD_CLOCK_SECONDS, COLD_GRACE_SECONDS, COLD_RETENTION_SECONDS

Clock = Callable[[], float]


class Swept(msgspec.Struct, frozen=True):
    """What a sweep did. kept_from: name of the snapshot below which it removed, "" if there is none old enough.

    problem: why it stopped, in words, "" if all is well; damaged: objects that it found damaged.
    """

    snapshots: int = 0
    segments: int = 0
    chunks: int = 0
    kept_from: str = ""
    problem: str = ""
    damaged: tuple[str, ...] = ()


class Retention:
    """Sweeps one database's archive. seconds: how long every entry can be restored; clock: seconds since 1970.

    checked: the snapshot that was last read whole, which takes long.
    """

    def __init__(
        self,
        archive: Archive,
        clock: Clock,
        seconds: float = COLD_RETENTION_SECONDS,
        checked: SnapshotName | None = None,
    ) -> None:
        if seconds < COLD_GRACE_SECONDS:
            least = COLD_GRACE_SECONDS / 3600
            raise ParameterError(
                f"a retention period of {seconds / 3600:g} hours is shorter than the minimum of {least:g} hours"
            )
        self._archive, self._clock, self._seconds = archive, clock, seconds
        self._store = archive.store
        self.checked = checked

    def sweep(self) -> Swept:
        """Removes what may go. Cut anywhere, everything that is kept can be restored, and the next sweep goes on.

        Raises what the store raises. See `settled` for what is old.
        """
        now = self._store.now()
        apart = now - self._clock()
        if abs(apart) > COLD_CLOCK_SECONDS:
            return Swept(
                problem=f"the clock of cold storage {self._store.address} differs from this node's clock by "
                f"{apart:+.0f} s. Expired history is not deleted until the clocks agree"
            )
        settled_at = settled(self._store, now)
        if settled_at is None:
            return Swept()
        now = settled_at
        try:
            held = self._archive.held()
            base = self._base(held, now - self._seconds) if held else None
            if base is not None and base.state.name != self.checked and self._has_below(base):
                check_snapshot(self._archive, base)
                self.checked = base.state.name
        except Corrupt as error:
            return Swept(problem=error.summary, damaged=(error.where,))
        if held is not None and held.problems:
            return Swept(problem="; ".join(held.problems))
        return self._remove(base, now)

    def _base(self, held: Held | None, horizon: float) -> Manifest | None:
        """The newest snapshot that is old enough and leads to the end of the log."""
        for name, one in reversed(self._archive.snapshots()):
            if held is None or one.modified > horizon:
                continue
            listed = [segment for segment, _ in self._archive.segments(name.bookmark)]
            segments = Segments(listed, self._archive.reader.contents)
            if segments.lead(name.bookmark, held.newest.bookmark) is not None:
                return read_manifest(self._store, name)
        return None

    def _has_below(self, base: Manifest) -> bool:
        """Whether there is anything below it, so that it must be known to be whole."""
        return any(_is_below(name, base.reach) for name, _ in self._archive.snapshots()) or any(
            _is_below(name, base.reach) for name, _ in self._archive.segments()
        )

    def _remove(self, base: Manifest | None, now: float) -> Swept:
        horizon = now - self._seconds
        below = 0
        if base is not None:
            for name, one in self._archive.snapshots():
                if _is_below(name, base.reach) and one.modified <= horizon:
                    self._store.delete(one.name)
                    below += 1
        kept_from = str(base.state.name) if base else ""
        try:
            needed = needed_objects(self._store, self._archive.database_id, now)
        except Corrupt as error:
            return Swept(below, kept_from=kept_from, problem=error.summary, damaged=(error.where,))
        if needed is None:
            return Swept(below, kept_from=kept_from)
        segments = self._remove_all(self._old_segments(base, horizon), needed)
        chunks = self._remove_all(self._old_chunks(now), needed)
        return Swept(below, segments, chunks, kept_from)

    def _remove_all(self, objects: list[Object], needed: set[str]) -> int:
        unneeded = [one for one in objects if one.name not in needed]
        for one in unneeded:
            self._store.delete(one.name)
        return len(unneeded)

    def _old_segments(self, base: Manifest | None, horizon: float) -> list[Object]:
        """Segments that no snapshot goes on with: those below all snapshots, also a young one of an old entry."""
        if base is None:
            return []
        floor = min(base.reach, *(name.reach for name, _ in self._archive.snapshots()))
        listed = self._archive.segments()
        return [one for name, one in listed if _is_below(name, floor) and one.modified <= horizon]

    def _old_chunks(self, now: float) -> list[Object]:
        listed = self._store.list(names.chunk_folder(self._archive.database_id))
        return [one for one in listed if one.modified <= now - COLD_GRACE_SECONDS]


def settled(store: Store, now: float) -> float | None:
    """The newest time that was noted a day ago or earlier, None if there is none; what was old then is old indeed.

    Who looked at a clock alone would remove everything once that jumps ahead, for good, though it is set right again.
    """
    found: list[tuple[float, str]] = []
    is_noted = False
    for one in store.list(names.TIMES):
        noted = names.noted(one.name)
        if noted > now + 1:  # by a clock that has been set right since
            store.delete(one.name)
        elif one.modified > now - COLD_GRACE_SECONDS:
            is_noted = True
        else:
            found.append((noted, one.name))
    if not is_noted:
        store.put(names.time_name(now), b"")
    for _, name in sorted(found)[:-1]:
        store.delete(name)
    return max(found)[0] if found else None


def check_snapshot(archive: Archive, manifest: Manifest) -> None:
    """Reads all that a snapshot needs; raises `Corrupt` that names the first object which is damaged or gone."""
    for chunk in manifest.chunks:
        read_chunk(archive.store, chunk)
    for tail in manifest.tails:
        for name in tail.segments:
            archive.reader.verified(SegmentName.parse(name))


def _is_below(name: SnapshotName | SegmentName, reach: Reach) -> bool:
    """Whether nothing of it lies beyond that reach; a snapshot at it is not below it."""
    return name.reach < reach if isinstance(name, SnapshotName) else name.reach <= reach


def needed_objects(store: Store, database_id: str, now: float) -> set[str] | None:
    """The names of all objects that a manifest of this database or of a fork names. now: by the store's clock.

    None if that cannot be told now, since a fork is being made. A pin that has long been there, of a fork that needs
    nothing (any more), is removed. Raises `Corrupt` if a manifest cannot be read.
    """
    needed = named_objects(store, database_id)
    own = f"{names.folder(database_id)}/"
    found = pins(store, database_id)
    for pin in found:
        named = named_objects(store, names.pinned(pin.name))
        if any(name.startswith(own) for name in named):
            needed |= named
        elif pin.modified > now - COLD_GRACE_SECONDS:
            return None
        else:
            store.delete(pin.name)
    # A fork that pinned meanwhile may build on a manifest that was read above, or on one that was just removed.
    known = {one.name for one in found}
    return needed if all(one.name in known for one in pins(store, database_id)) else None


def named_objects(store: Store, database_id: str) -> set[str]:
    """What the manifests of this database name; raises `Corrupt` if one cannot be read."""
    found: set[str] = set()
    for name, _ in Archive(store, database_id).snapshots():
        found |= read_manifest(store, name).objects
    return found


def pins(store: Store, database_id: str) -> list[Object]:
    """The pins of its forks."""
    return store.list(names.pin_folder(database_id))


def remove(store: Store, database_id: str, now: float) -> bool:
    """Whether nothing of it is left; False: forks need the rest, or are being made. now: by the store's clock.

    It must be certain that the database is deleted, and that nobody uploads any more. The same call again goes on.
    Raises `Corrupt` if a fork's manifest cannot be read, for nobody knows what that needs, and what the store raises.
    """
    archive = Archive(store, database_id)
    owners: set[str] = set()
    for name, _ in archive.snapshots():
        owners |= _owners(store, name)
    for name, _ in archive.snapshots():
        store.delete(str(name))
    # Cut here the pins are left to whoever looks next at what those databases need.
    for owner in sorted(owners):
        store.delete(names.pin_name(owner, database_id))
    needed = needed_objects(store, database_id, now)
    if needed is None:
        return False
    kept = needed.union(one.name for one in pins(store, database_id))
    for one in store.list(names.folder(database_id)):
        if one.name not in kept:
            store.delete(one.name)
    return not store.list(names.folder(database_id))


def strays(store: Store, known: Collection[str], now: float) -> set[str]:
    """Forks of the databases in `known`, by id, that are not in it, and that nobody can be about to make any more.

    A pin of a fork of which there is nothing else, any more or ever, is removed.
    """
    found: set[str] = set()
    for pin in (pin for one in known for pin in pins(store, one)):
        fork_id = names.pinned(pin.name)
        if pin.modified > now - COLD_GRACE_SECONDS:
            continue
        if not store.list(names.folder(fork_id)):
            store.delete(pin.name)
        elif fork_id not in known:
            found.add(fork_id)
    return found


def _owners(store: Store, name: SnapshotName) -> set[str]:
    """The databases whose objects a manifest names; none if it cannot be read: it goes all the same."""
    try:
        return read_manifest(store, name).owners
    except Corrupt:
        return set()
