"""How a database goes on when nothing is left of it but its archive.

All that was acknowledged behind the newest whole entry that is held is lost. The log goes on behind that entry with
an empty one, whose epoch is so far above all that may have been that it wins over whatever a primary of old times
still uploads, and that the table of epochs tells lost bookmarks from those that stand. That entry is in cold storage
before any follower hears of it; which one it is follows from `Rebuilt` alone, so each step can be repeated.

What single followers still have behind that may be added first. It was perhaps confirmed to nobody: so it lies aside
until it is certain that the log goes on from there, for if it does not no copy may be made of it.
"""

from __future__ import annotations

import msgspec

from raylite.actors.cold import names
from raylite.actors.cold.archive import Archive, Held
from raylite.actors.cold.segment_reader import SegmentReader
from raylite.actors.cold.snapshot import Run
from raylite.actors.cold.store import Object, Store, fetch_small
from raylite.actors.core.entry_writer import EntryWriter, NewChunk
from raylite.actors.core.history import History
from raylite.actors.core.log_index import Base
from raylite.policies.bookmark import Bookmark, origin
from raylite.policies.errors import Corrupt
from raylite.policies.limits import RECOVERY_EPOCHS
from raylite.policies.quorum import Members
from raylite.policies.rebuilt import Rebuilt


class Rescue:
    """A `Store` for a rebuild: new segments of this database's log lie aside, where nobody else looks, until `keep`."""

    def __init__(self, store: Store, database_id: str) -> None:
        self._store = store
        self._log, self._aside = f"{names.log_folder(database_id)}/", f"{names.rescue_folder(database_id)}/"

    @property
    def address(self) -> str:
        """See `Store.address`."""
        return self._store.address

    def put(self, name: str, data: bytes) -> None:
        """See `Store.put`."""
        self._store.put(self._put_aside(name), data)

    def sync(self, name: str) -> None:
        """See `Store.sync`."""
        self._store.sync(name)

    def read(self, name: str, first: int = 0, size: int | None = None) -> bytes | None:
        """See `Store.read`."""
        found = self._store.read(name, first, size)
        return self._store.read(self._put_aside(name), first, size) if found is None else found

    def list(self, prefix: str, after: str = "") -> list[Object]:
        """See `Store.list`."""
        found = {one.name: one for one in self._store.list(prefix, after)}
        if f"{prefix}/" == self._log:
            for one in self._store.list(self._aside.rstrip("/"), self._put_aside(after)):
                name = one.name.replace(self._aside, self._log)
                found.setdefault(name, msgspec.structs.replace(one, name=name))
        return [found[name] for name in sorted(found)]

    def delete(self, name: str) -> None:
        """See `Store.delete`."""
        self._store.delete(name)
        self._store.delete(self._put_aside(name))

    def now(self) -> float:
        """See `Store.now`."""
        return self._store.now()

    def drop(self) -> None:
        """Nothing lies aside from here on. Cut anywhere, what is left has no gap."""
        for one in reversed(self._store.list(self._aside.rstrip("/"))):
            self._store.delete(one.name)

    @property
    def reach(self) -> tuple[int, int]:
        """Epoch and sequence of the last entry that lies aside."""
        found = [
            one.name.replace(self._aside, self._log) for one in self._store.list(self._aside.rstrip("/"))
        ]
        ends = [names.SegmentName.parse(one).last for one in found]
        return max([(one.epoch, one.sequence) for one in ends], default=(0, 0))

    def keep(self) -> None:
        """The log goes on from what lies aside: all see it from here on. Cut anywhere, the next call goes on."""
        aside = [one.name for one in self._store.list(self._aside.rstrip("/"))]
        for name in aside:
            self._copy_to_log(name)
        for name in aside:
            self._store.delete(name)

    def _copy_to_log(self, name: str) -> None:
        """Copy a rescued segment into the log and read it back. Replace a damaged object of the same name."""
        target, data = name.replace(self._aside, self._log), fetch_small(self._store, name)
        segment = names.SegmentName.parse(target)
        self._store.put(target, data)
        try:
            SegmentReader(self._store).verified(segment)
        except Corrupt:
            self._store.delete(target)
            self._store.put(target, data)
            SegmentReader(self._store).verified(segment)

    def _put_aside(self, name: str) -> str:
        return name.replace(self._log, self._aside)


def rebuilt_of(archive: Archive) -> Rebuilt:
    """Up to where this archive's database can be rebuilt now; its origin if the archive was never begun.

    Raises `Corrupt` if there is something of which nothing can be made, or a gap, and what the store raises.
    """
    held = archive.held()
    listed = archive.segments()
    epochs = [name.last.epoch for name, _ in listed] + [
        name.bookmark.epoch for name, _ in archive.snapshots()
    ]
    epoch = max(epochs, default=0) + RECOVERY_EPOCHS
    if held is not None:
        held.check_whole()
        newest = held.newest
        return Rebuilt(str(newest.bookmark), newest.time_us, _epochs(archive, held), epoch)
    if listed:
        raise Corrupt(
            "cold storage",
            names.folder(archive.database_id),
            "log segments exist, but the snapshot that they start from is missing",
        )
    return Rebuilt(str(origin(archive.database_id)), 0, (), epoch)


def begin_again(archive: Archive, rebuilt: Rebuilt, run: Run) -> None:
    """The entry that the log goes on with is held on return; the same at each call. Raises as `Archive.upload`."""
    after = Bookmark.parse(rebuilt.bookmark)
    if after == origin(archive.database_id):
        archive.found(run)
    made = _first(rebuilt)
    assert isinstance(made.source, bytes), "an entry without pages is one piece"
    archive.upload(after, [made.source])


def rebuilt_base(rebuilt: Rebuilt, members: Members) -> Base:
    """Where the followers' logs begin: behind the entry of `begin_again`."""
    position = _first(rebuilt).position
    return Base(position, members, (*rebuilt.epochs, (position.epoch, position.sequence)), rebuilt.time_us)


def history_of(archive: Archive) -> History | None:
    """Return the history that the archive holds, or None if the archive is empty or damaged."""
    try:
        held = archive.held()
        return History(held.newest.bookmark, _epochs(archive, held)) if held else None
    except Corrupt:
        return None


def _first(rebuilt: Rebuilt) -> NewChunk:
    after, time_us = Bookmark.parse(rebuilt.bookmark), rebuilt.time_us
    return EntryWriter(rebuilt.epoch, after, time_us, lambda: time_us).empty(version=rebuilt.piece_version)


def _epochs(archive: Archive, held: Held) -> tuple[tuple[int, int], ...]:
    """The table of epochs up to the newest entry that is held."""
    found = list(held.manifest.state.epochs)
    end = held.newest.bookmark.sequence
    for step in held.chain.steps:
        if found and found[-1][0] >= step.last.epoch:
            continue  # nothing is read for it: there may be thousands
        contents = archive.reader.contents(step.segment)
        for entry in contents.entries[contents.index(step.after) : contents.index(step.last)]:
            if entry.position.sequence <= end and (not found or found[-1][0] < entry.position.epoch):
                found.append((entry.position.epoch, entry.position.sequence))
    return tuple(found)
