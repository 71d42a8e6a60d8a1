"""Copies one database from a backup to cold storage, and verifies each object before it is stored.

An object is downloaded once. A snapshot chunk must match the digest in its manifest, and a log segment the digests in
its name, so a state whose objects have all passed is the state that its bookmark names. A manifest is stored after its
objects, and a damaged object is never stored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import msgspec

from raylite.actors.backup.transfer import Transfer
from raylite.actors.cold import names
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.chain import LogRangeInSegment
from raylite.actors.cold.encryption import EncryptedStore
from raylite.actors.cold.listing import iterate_objects
from raylite.actors.cold.manifest import Manifest, read_manifest
from raylite.actors.cold.names import LogPositionSortKey, SegmentName, SnapshotName
from raylite.actors.cold.read_ahead import map_with_read_ahead
from raylite.actors.cold.segment_reader import SegmentReader
from raylite.actors.cold.snapshot import read_snapshot_chunk
from raylite.actors.cold.store import ObjectInfo, Store, copy_object
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import BookmarkError, Corrupt


class Ancestry(msgspec.Struct, frozen=True):
    """What forks may inherit in one restore, and what they have inherited so far. The copies share it.

    Attributes:
        kept: The databases that get a state. Any other ancestor gives only the log entries that a fork inherits.
        tombstones: The deleted databases. The system removes their objects once no fork needs them.
        inherited: The verified objects and the pins that forks have in other databases' archives.
        expired: The manifests that are left out, because the original had removed an ancestor that they need.
    """

    kept: frozenset[str]
    tombstones: frozenset[str] = frozenset()
    inherited: set[str] = set()
    expired: set[str] = set()


class _Object(NamedTuple):
    """An object to copy. `verify` reads it from a store that decrypts, and raises `Corrupt`."""

    name: str
    size_bytes: int
    verify: Callable[[Store], object]


class _BackupView:
    """A `Store` that does not list the `unusable` objects, and reads the `downloaded` ones from memory."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.downloaded: dict[str, bytes] = {}
        self.unusable = set[str]()

    def read(self, name: str, first: int = 0, size: int | None = None) -> bytes | None:
        if (data := self.downloaded.get(name)) is None:
            return self._store.read(name, first, size)
        return data[first : None if size is None else first + size]

    def list(self, prefix: str, after: str = "", *, one_page: bool = False) -> list[ObjectInfo]:
        # A page that lacks an object would look like the last one.
        listed = self._store.list(prefix, after, one_page=one_page and not self.unusable)
        return [one for one in listed if one.name not in self.unusable]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)


class VerifiedCopy:
    """The copy of one database. Its methods block, can be repeated, and let the stores' errors propagate.

    Attributes:
        backup: The database's archive in the backup, without the objects that this copy has found unusable.
        faults: Why each damaged or missing object could not be copied, by name.
    """

    def __init__(
        self, transfer: Transfer, database_id: str, ancestry: Ancestry, *, is_encrypted: bool
    ) -> None:
        self._transfer = transfer
        self._id = database_id
        self._ancestry = ancestry
        self._view = _BackupView(transfer.source)
        self.backup = Archive(EncryptedStore(self._view) if is_encrypted else self._view, database_id)
        self._cold: Store = EncryptedStore(transfer.target) if is_encrypted else transfer.target
        self._held = {one.name for one in iterate_objects(transfer.target, names.archive_folder(database_id))}
        self._verified = set[str]()
        self.faults: dict[str, str] = {}

    def raise_first_fault(self) -> None:
        """Raise `Corrupt` if any object could not be copied."""
        for name, reason in sorted(self.faults.items()):
            raise Corrupt("cold storage", name, reason)

    def copy_pins_and_staged_segments(self) -> None:
        """Copy the pins of the forks that are restored, and what an unfinished recovery has rescued."""
        source = self._transfer.source
        pins = source.list(names.fork_retention_pin_folder(self._id))
        pins = [one for one in pins if names.fork_id_of_retention_pin(one.name) in self._ancestry.kept]
        wanted = [*pins, *source.list(names.recovery_staging_folder(self._id))]
        missing = (one.name for one in wanted if one.name not in self._held)
        for _ in map_with_read_ahead(partial(copy_object, source, self._transfer.target), missing):
            pass

    def copy_state(self, goal: Bookmark) -> None:
        """Copy what restores the entry `goal`, from an earlier snapshot if necessary, or raise `Corrupt`."""
        if goal == empty_log_bookmark(self._id):
            return
        while True:
            try:
                plan = self.backup.plan_restore(goal)
            except BookmarkError:
                self.raise_first_fault()
                gap = f"the log has a gap before bookmark {goal}"
                raise Corrupt("cold storage", names.archive_folder(self._id), gap) from None
            log = (_segment(one.segment, one.segment_bytes) for one in plan.segment_chain.ranges)
            if self._copy_objects(log) and self._copy_snapshot(plan.manifest):
                break
        snapshots = [name for name, _ in self.backup.list_snapshots()]
        for name in snapshots:  # a plan passes over a damaged manifest without a word
            if plan.manifest.end_position_sort_key < name.end_position_sort_key and name.bookmark <= goal:
                self._read_manifest(name)
        is_oldest = snapshots[:1] == [plan.manifest.snapshot_state.name]
        oldest = None if is_oldest else next(filter(None, map(self._read_manifest, snapshots)), None)
        # Once the system runs, it deletes all of a removed ancestor that the stored manifests do not list.
        if oldest and not oldest.fork_ancestor_database_ids <= self._ancestry.kept:
            self._ancestry.expired.update(self.copy_history(plan.manifest.end_position_sort_key))

    def find_end_of_history(self) -> LogPositionSortKey | None:
        """Return the position of the backup's newest snapshot that cold storage has, or None."""
        held = (name for name, one in self.backup.list_snapshots() if one.name in self._held)
        return max((name.end_position_sort_key for name in held), default=None)

    def copy_history(self, end: LogPositionSortKey | None) -> set[str]:
        """Copy the intact objects before the snapshot at `end`, or all. Skip those that cold storage has.

        Return the manifests that are left out, because an ancestor that they need is neither kept nor a tombstone.
        """
        snapshots = [name for name, _ in self.backup.list_snapshots()]
        self._verified |= self._held
        while not self._copy_objects(self._list_log(end)):
            pass  # a merged segment may have replaced the one that failed
        known = self._ancestry.kept, self._ancestry.tombstones
        left_out = set[str]()
        for name in snapshots:
            if (end and name.end_position_sort_key >= end) or not (manifest := self._read_manifest(name)):
                continue
            if manifest.fork_ancestor_database_ids.difference(*known):
                left_out.add(str(name))
            else:
                self._copy_snapshot(manifest)
        return left_out

    def _list_log(self, end: LogPositionSortKey | None) -> Iterator[_Object]:
        for one in iterate_objects(self.backup.store, names.log_folder(self._id)):
            if (name := SegmentName.try_parse(one.name)) and (
                end is None
                or name.end_position_sort_key <= end
                or (name.after_position.epoch, name.after_position.sequence) < end[:2]
            ):
                yield _segment(name, one.size_bytes)

    def _read_manifest(self, name: SnapshotName) -> Manifest | None:
        try:
            return read_manifest(self.backup.store, name)
        except Corrupt as error:
            self._reject(str(name), error.reason)
            return None

    def _copy_snapshot(self, manifest: Manifest) -> bool:
        """Copy a snapshot with what it inherits. If that fails, return False, and list the snapshot no more."""
        name = manifest.snapshot_state.name
        for ancestor in sorted(manifest.fork_ancestor_database_ids):
            self._pin(ancestor)
        objects = [
            _Object(str(one.name), one.size_bytes, partial(read_snapshot_chunk, ref=one))
            for one in manifest.chunks
        ]
        parts = list[LogRangeInSegment]()
        for tail in manifest.ancestor_log_ranges:
            for one in self.backup.find_inherited_ranges(tail):
                segment = one.segment
                is_whole = (one.after_position, one.last_position) == (
                    segment.after_position,
                    segment.last_position,
                )
                if is_whole or segment.database_id in self._ancestry.kept:
                    objects.append(_segment(segment, one.segment_bytes))
                else:
                    parts.append(one)
        if (
            self._copy_objects(objects)
            and all(map(self._copy_part_of_segment, parts))
            and self._copy_objects([_Object(str(name), 0, partial(read_manifest, name=name))])
        ):
            return True
        self._view.unusable.add(str(name))
        return False

    def _pin(self, ancestor: str) -> None:
        if (pin := names.fork_retention_pin_name(ancestor, self._id)) not in self._ancestry.inherited:
            copy_object(self._transfer.source, self._transfer.target, pin)
            self._cold.put(pin, b"")  # the backup lacks it if it copied the ancestor before the fork existed
            self._ancestry.inherited.add(pin)

    def _copy_part_of_segment(self, part: LogRangeInSegment) -> bool:
        """Store only the inherited entries of a segment, because the others belong to a removed database."""
        try:
            chunks = self.backup.segment_reader.read_log_chunks(
                part.segment, part.after_position, part.last_position
            )
            stored = Archive(self._cold, part.segment.database_id).upload_segment(
                part.after_position, [*chunks]
            )
        except Corrupt as error:
            self._reject(str(part.segment), error.reason)
            return False
        self._ancestry.inherited.add(str(stored))
        return True

    def _copy_objects(self, objects: Iterable[_Object]) -> bool:
        """Copy those of the objects that are intact, and return whether all are."""
        wanted = (
            one
            for one in objects
            if one.name not in self._verified and one.name not in self._ancestry.inherited
        )
        return False not in {
            *map_with_read_ahead(self._copy_object, wanted, size_of=lambda one: one.size_bytes)
        }

    def _copy_object(self, one: _Object) -> bool:
        if one.name in self._view.unusable:
            return False
        target = self._transfer.target
        is_own = names.database_of_object(one.name) == self._id
        verified = self._verified if is_own else self._ancestry.inherited
        is_held = one.name in self._held if is_own else target.read(one.name, 0, 1) is not None
        if is_held:
            with suppress(Corrupt):
                one.verify(self._cold)
                verified.add(one.name)
                return True
        if (data := self._transfer.source.read(one.name)) is None:
            if is_own and SegmentName.try_parse(one.name):  # it was listed, so it has just been merged
                self._view.unusable.add(one.name)
            else:
                self._reject(one.name, "object is missing")
            return False
        self._view.downloaded[one.name] = data
        try:
            one.verify(self.backup.store)
        except Corrupt as error:
            self._reject(one.name, error.reason)
            return False
        finally:
            self._view.downloaded.pop(one.name, None)
        if is_held:
            target.delete(one.name)
        target.put(one.name, data)
        self._transfer.count_bytes(len(data))
        verified.add(one.name)
        return True

    def _reject(self, name: str, reason: str) -> None:
        self.faults[name] = reason
        self._view.unusable.add(name)


def _segment(name: SegmentName, size_bytes: int) -> _Object:
    return _Object(str(name), size_bytes, lambda store: SegmentReader(store).verify(name))
