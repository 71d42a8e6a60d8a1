"""Deletes the objects that no restore and no fork needs any more, in an order that is safe to interrupt.

For a live database, objects expire when they are older than the retention period by the store's clock. Only
objects that precede a *base snapshot* are deleted. The base has been verified in full, and belongs to the current
history. Manifests are deleted first. Log segments and snapshot chunks follow, once the pins and
manifests of forks have been read. A snapshot chunk that no manifest lists stays for
`UNREFERENCED_OBJECT_GRACE_SECONDS`, which is longer than the upload of a snapshot may take.

A pass does not read the retained history. A snapshot reuses only the newest snapshot's chunks, so a chunk that the
oldest retained snapshots have dropped never returns.

For a deleted database, the manifests go first, so that it can no longer be forked and needs no objects
itself. Its pins in its ancestors go next, and then all of its objects that no fork needs. A fork has its own
pin in every database whose objects it lists, so it outlives any number of ancestors.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import takewhile
from typing import Final

import msgspec

from raylite.actors.cold import names
from raylite.actors.cold.archive import Archive, ArchiveState, ListedSegment
from raylite.actors.cold.listing import has_objects, iterate_objects
from raylite.actors.cold.manifest import Manifest, read_manifest
from raylite.actors.cold.names import SegmentName, SnapshotName
from raylite.actors.cold.recovery import read_epoch_start_sequences
from raylite.actors.cold.snapshot import read_snapshot_chunk
from raylite.actors.cold.store import ObjectInfo, Store
from raylite.actors.core.history import LogHistory
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt, NotAllowed, ParameterError
from raylite.protocol.limits import (
    COLD_RETENTION_SECONDS,
    MAX_OBJECT_STORE_CLOCK_SKEW_SECONDS,
    UNREFERENCED_OBJECT_GRACE_SECONDS,
)

UnixSecondsClock = Callable[[], float]

_OLDEST_MANIFESTS_READ: Final = 8
"""How many of the oldest manifests are read. Each primary that took a snapshot at the same time needs one more."""
_MAX_PIN_LISTINGS: Final = 8


class RetentionResult(msgspec.Struct, frozen=True):
    """The result of one retention pass, with the numbers of deleted objects.

    Attributes:
        oldest_kept_snapshot_name: The snapshot from which history is kept, or "" if none is old enough. Only objects
            before it were deleted.
        failure_reason: Why the pass stopped early, or "".
        corrupt_object_names: The names of the corrupt objects that the pass found.
    """

    deleted_snapshot_count: int = 0
    deleted_segment_count: int = 0
    deleted_snapshot_chunk_count: int = 0
    oldest_kept_snapshot_name: str = ""
    failure_reason: str = ""
    corrupt_object_names: tuple[str, ...] = ()


class RetentionPass:
    """Deletes one database's expired snapshots and log segments from cold storage.

    Args:
        archive: The database's objects in cold storage.
        clock: Returns seconds since 1970.
        seconds: The retention period, for which every log entry stays restorable.
        checked: A snapshot that an earlier pass verified in full. That is slow, so it is not repeated.
    """

    def __init__(
        self,
        archive: Archive,
        clock: UnixSecondsClock,
        seconds: float = COLD_RETENTION_SECONDS,
        checked: SnapshotName | None = None,
    ) -> None:
        if seconds < UNREFERENCED_OBJECT_GRACE_SECONDS:
            least = UNREFERENCED_OBJECT_GRACE_SECONDS / 3600
            raise ParameterError(
                f"a retention period of {seconds / 3600:g} hours is shorter than the minimum of {least:g} hours"
            )
        self._archive = archive
        self._clock = clock
        self._retention_seconds = seconds
        self._store = archive.store
        self.last_verified_snapshot_name = checked

    def delete_expired_history(self) -> RetentionResult:
        """Delete the snapshots and log segments that are older than the retention period and no longer needed.

        See `advance_lagging_retention_clock` for how their age is measured.

        After an interruption, all retained history can be restored, and the next pass continues. Raises the
        store's errors.
        """
        now = self._store.now()
        if problem := describe_clock_skew(self._store, now - self._clock()):
            return RetentionResult(failure_reason=problem)
        trusted = advance_lagging_retention_clock(self._store, now)
        return RetentionResult() if trusted is None else self.delete_history_expired_at(trusted)

    def delete_history_expired_at(self, now: float) -> RetentionResult:
        """Do as `delete_expired_history`, at a time that `advance_lagging_retention_clock` has returned."""
        try:
            archive_state = self._archive.read_state()
            snapshots = self._archive.list_snapshots()
            base = self._find_base(archive_state, snapshots, now) if archive_state else None
            expired = self._list_segments_before(base) if base else []
            if (
                base is not None
                and base.snapshot_state.name != self.last_verified_snapshot_name
                and (expired or snapshots[0][0] != base.snapshot_state.name)
            ):
                verify_snapshot_objects(self._archive, base)
                self.last_verified_snapshot_name = base.snapshot_state.name
        except Corrupt as error:
            return RetentionResult(failure_reason=error.summary, corrupt_object_names=(error.where,))
        if archive_state is not None and archive_state.problems:
            return RetentionResult(failure_reason="; ".join(archive_state.problems))
        return self._delete_expired_objects(base, snapshots, expired, now)

    def next_deletion_time(self, now: float) -> float:
        """Return the earliest time at which a pass would delete something, or infinity. No history is deleted.

        `now` and the result are times of `advance_lagging_retention_clock`. While a fork needs an object that this
        database does not, the result is just after `now`, because the fork can release the object at any time.
        """
        if not (snapshots := self._archive.list_snapshots()):
            return math.inf
        oldest, expires_at = snapshots[0][0], snapshots[0][1].modified_at + self._retention_seconds
        due_at = min(
            (one.modified_at + self._retention_seconds for _, one in snapshots[1:]), default=math.inf
        )
        if due_at <= now:
            return due_at
        needed = NeededObjects()
        leftovers = {
            one.name: one.modified_at + UNREFERENCED_OBJECT_GRACE_SECONDS
            for one in self._list_unused_chunks([name for name, _ in snapshots], needed, math.inf)
        }
        for name, one in self._archive.list_segments(until=oldest.bookmark):
            if name.end_position_sort_key <= oldest.end_position_sort_key:
                leftovers[one.name] = expires_at
        if leftovers and not needed.add_forks(self._store, self._archive.database_id, now):
            return min(due_at, now + 1)
        return min([due_at, *(now + 1 if name in needed else at for name, at in leftovers.items())])

    def _find_base(
        self, state: ArchiveState, snapshots: list[tuple[SnapshotName, ObjectInfo]], now: float
    ) -> Manifest | None:
        """Return the newest snapshot of the current history that is older than the retention period, or None."""
        newest = state.newest_restore_point.bookmark
        history = LogHistory(newest, read_epoch_start_sequences(self._archive, state))
        known_from = history.epoch_table[0][1] if history.epoch_table else newest.sequence
        following = newest
        for name, one in reversed(snapshots):
            is_known = name.bookmark.sequence >= known_from and history.contains(name.bookmark)
            # Where the epochs do not show that a snapshot is in this history, the log must lead to one that is.
            if one.modified_at <= now - self._retention_seconds and self._archive.find_segment_chain(
                name.bookmark, following
            ):
                return read_manifest(self._store, name)
            if is_known and one.modified_at > now - self._retention_seconds:
                following = name.bookmark
        return None

    def _list_segments_before(self, base: Manifest) -> list[ListedSegment]:
        listed = self._archive.list_segments(until=base.snapshot_state.bookmark)
        return [one for one in listed if one[0].end_position_sort_key <= base.end_position_sort_key]

    def _delete_expired_objects(
        self,
        base: Manifest | None,
        snapshots: list[tuple[SnapshotName, ObjectInfo]],
        segments: list[ListedSegment],
        now: float,
    ) -> RetentionResult:
        deleted = 0
        for name, one in snapshots:
            if (
                base is not None
                and name.end_position_sort_key < base.end_position_sort_key
                and one.modified_at <= now - self._retention_seconds
            ):
                self._store.delete(one.name)
                deleted += 1
        kept_from = str(base.snapshot_state.name) if base else ""
        kept = [name for name, _ in (self._archive.list_snapshots() if base else snapshots)]
        # The log after a snapshot is kept even if that snapshot was only recently taken of an old entry.
        log = [
            one
            for name, one in segments
            if kept and name.end_position_sort_key <= kept[0].end_position_sort_key
        ]
        needed = NeededObjects()
        try:
            chunks = self._list_unused_chunks(kept, needed, now)
            if not needed.add_forks(self._store, self._archive.database_id, now):
                return RetentionResult(deleted, oldest_kept_snapshot_name=kept_from)
        except Corrupt as error:
            return RetentionResult(
                deleted,
                oldest_kept_snapshot_name=kept_from,
                failure_reason=error.summary,
                corrupt_object_names=(error.where,),
            )
        return RetentionResult(deleted, self._delete(log, needed), self._delete(chunks, needed), kept_from)

    def _list_unused_chunks(
        self, kept: list[SnapshotName], needed: NeededObjects, now: float
    ) -> list[ObjectInfo]:
        """Return the snapshot chunks past the grace period that none of the `kept` snapshots uses."""
        folder = names.snapshot_chunk_folder(self._archive.database_id)
        read = _oldest_and_newest(kept)
        manifests = [needed.add_manifest(self._store, name) for name in read]
        if read == kept:
            listed = self._store.list(folder)
        else:  # only the chunks that were written before all these snapshots can be judged
            end = f"{folder}/{names.snapshot_upload_id(min(one.bookmark.sequence for one in kept))}"
            listed = [*takewhile(lambda one: one.name < end, iterate_objects(self._store, folder))]
            listed += self._store.list(folder, f"{folder}/{names.FIRST_RANDOM_UPLOAD_ID}")
            # The name of a chunk from before format 6 does not say when it was written, so read all such manifests.
            is_old = _is_before_format_6(manifests[-2])
            for name in kept[len(read) - 1 : -1]:
                is_old = is_old and _is_before_format_6(needed.add_manifest(self._store, name))
        horizon = now - UNREFERENCED_OBJECT_GRACE_SECONDS
        return [one for one in listed if one.modified_at <= horizon and one.name not in needed]

    def _delete(self, objects: list[ObjectInfo], needed: NeededObjects) -> int:
        unneeded = [one for one in objects if one.name not in needed]
        for one in unneeded:
            self._store.delete(one.name)
        return len(unneeded)


def _oldest_and_newest(snapshots: list[SnapshotName]) -> list[SnapshotName]:
    return [*snapshots[:-1][:_OLDEST_MANIFESTS_READ], *snapshots[-1:]]


def _is_before_format_6(manifest: Manifest) -> bool:
    last = names.snapshot_upload_id(manifest.snapshot_state.bookmark.sequence)
    return all(one.upload_id > last for one in manifest.chunks)


class NeededObjects:
    """The objects that some manifests need. `name in needed` tests an object."""

    def __init__(self) -> None:
        self._names = set[str]()
        self._log_ranges = set[tuple[Bookmark, Bookmark]]()

    def __contains__(self, name: str) -> bool:
        if name in self._names:
            return True
        # A merge renames the segments that a fork inherits, so their range counts.
        segment = SegmentName.try_parse(name) if self._log_ranges else None
        return segment is not None and any(
            segment.last_position.history == last.history
            and _may_precede(after, segment.last_position)
            and _may_precede(segment.after_position, last)
            for after, last in self._log_ranges
        )

    def add_manifest(self, store: Store, name: SnapshotName) -> Manifest:
        """Read a manifest, add its objects and return it. Raise `Corrupt` if it is unreadable."""
        manifest = read_manifest(store, name)
        self._names |= manifest.required_object_names
        self._log_ranges.update(
            (one.after_position, one.last_position) for one in manifest.ancestor_log_ranges
        )
        return manifest

    def add_forks(self, store: Store, database_id: str, now: float) -> bool:
        """Add what a database's forks need. Return False if that is unknown, because a fork is being created.

        Also deletes each old pin whose fork needs none of the database's objects. `now` is the store's time. Raises
        `Corrupt` if a manifest cannot be read.
        """
        seen = set[str]()
        # A fork that wrote its pin meanwhile may depend on a manifest that was read here, or was just deleted. A
        # template gains such forks all the time, so they are read too.
        for _ in range(_MAX_PIN_LISTINGS):
            if not (
                pins := [one for one in list_fork_retention_pins(store, database_id) if one.name not in seen]
            ):
                return True
            for pin in pins:
                seen.add(pin.name)
                fork = Archive(store, names.fork_id_of_retention_pin(pin.name))
                ancestors = set[str]()
                for name in _oldest_and_newest([name for name, _ in fork.list_snapshots()]):
                    ancestors |= self.add_manifest(store, name).fork_ancestor_database_ids
                if database_id not in ancestors:
                    if pin.modified_at > now - UNREFERENCED_OBJECT_GRACE_SECONDS:
                        return False
                    store.delete(pin.name)
        return False


def _may_precede(one: Bookmark, other: Bookmark) -> bool:
    """Return whether a position may lie before another. Two positions inside one entry have no known order."""
    return one != other and (one.epoch, one.sequence) <= (other.epoch, other.sequence)


def describe_clock_skew(store: Store, skew: float) -> str:
    """Return why nothing may be deleted while the store's clock is `skew` seconds ahead of this node's, or ""."""
    if abs(skew) <= MAX_OBJECT_STORE_CLOCK_SKEW_SECONDS:
        return ""
    return (
        f"the clock of cold storage {store.path_or_url} differs from this node's clock by "
        f"{skew:+.0f} s. Expired history is not deleted until the clocks agree"
    )


def advance_lagging_retention_clock(store: Store, now: float) -> float | None:
    """Return the time from which retention measures ages: a reading of the store's clock at least a day old.

    This also records a new reading once a day. Returns None if no reading is old enough.

    If retention used the clock directly, a clock that jumped forward would delete all history permanently,
    even if the clock was corrected later.
    """
    found: list[tuple[float, str]] = []
    has_recent_record = False
    for one in store.list(names.RETENTION_TIMESTAMPS_FOLDER):
        recorded = names.parse_retention_timestamp_name(one.name)
        if recorded > now + 1:  # recorded by a clock that was ahead and has been corrected
            store.delete(one.name)
        elif one.modified_at > now - UNREFERENCED_OBJECT_GRACE_SECONDS:
            has_recent_record = True
        else:
            found.append((recorded, one.name))
    if not has_recent_record:
        store.put(names.retention_timestamp_object_name(now), b"")
    with suppress(NotAllowed):  # a bucket's lock can cover these records, yet not the older history
        for _, name in sorted(found)[:-1]:
            store.delete(name)
    return max(found)[0] if found else None


def verify_snapshot_objects(archive: Archive, manifest: Manifest) -> None:
    """Verify every object that a snapshot needs.

    Raise `Corrupt` with the name of the first missing or corrupt one.
    """
    for chunk in manifest.chunks:
        read_snapshot_chunk(archive.store, chunk)
    for tail in manifest.ancestor_log_ranges:
        for one in archive.find_inherited_ranges(tail):
            archive.segment_reader.verify(one.segment)


def list_fork_retention_pins(store: Store, database_id: str) -> list[ObjectInfo]:
    """List a database's pins: the objects that forks have written to stop retention from deleting shared data."""
    return store.list(names.fork_retention_pin_folder(database_id))


def delete_archive(store: Store, database_id: str, now: float) -> bool:
    """Remove the archive of a deleted database, and return whether it is all gone. `now` is the store's time.

    Objects remain while forks need them or are being created, and a later call continues. The caller must be
    certain that the database is deleted and that nothing uploads to it any more. Raises the store's errors,
    and `Corrupt` if a fork's manifest is unreadable, because the fork's needs are then unknown.
    """
    archive = Archive(store, database_id)
    owners: set[str] = set()
    snapshots = [name for name, _ in archive.list_snapshots()]
    for name in _oldest_and_newest(snapshots):
        owners |= _read_fork_ancestor_ids(store, name)
    for name in snapshots:
        store.delete(str(name))
    # After an interruption here, the ancestors' own retention deletes the leftover pins.
    for owner in sorted(owners):
        store.delete(names.fork_retention_pin_name(owner, database_id))
    needed = NeededObjects()
    if archive.list_snapshots() or not needed.add_forks(store, database_id, now):
        return False
    pins = f"{names.fork_retention_pin_folder(database_id)}/"  # a fork of a fork can add one at any time
    for one in store.list(names.archive_folder(database_id)):
        if not one.name.startswith(pins) and one.name not in needed:
            store.delete(one.name)
    if store.list(names.archive_folder(database_id)):
        return False
    for one in store.list(names.data_key_folder(database_id)):
        store.delete(one.name)
    return True


def find_orphaned_forks(store: Store, known: Collection[str], now: float) -> set[str]:
    """Return the ids of forks that have objects in cold storage but are not among the `known` databases.

    Forks are found by the pin objects that they wrote in the archives of `known` databases. Pins within the
    grace period are skipped, because their forks may still be starting. An older pin whose fork has no
    objects is deleted. `now` is the store's time.
    """
    found: set[str] = set()
    for pin in (pin for one in sorted(known) for pin in list_fork_retention_pins(store, one)):
        fork_id = names.fork_id_of_retention_pin(pin.name)
        if pin.modified_at > now - UNREFERENCED_OBJECT_GRACE_SECONDS:
            continue
        if not has_objects(store, names.archive_folder(fork_id)):
            store.delete(pin.name)
        elif fork_id not in known:
            found.add(fork_id)
    return found


def _read_fork_ancestor_ids(store: Store, name: SnapshotName) -> set[str]:
    """Return the other databases whose objects a manifest lists.

    An unreadable manifest gives an empty set, so that it can still be deleted.
    """
    try:
        return read_manifest(store, name).fork_ancestor_database_ids
    except Corrupt:
        return set()
