"""Deletes the objects that no restore and no fork needs any more, in an order that is safe to interrupt.

For a live database, objects expire when they are older than the retention period by the store's clock. Only
objects that precede a *base snapshot* are deleted. The base has been verified in full, and the log leads from
it to its end. Manifests are deleted first. Log segments and snapshot chunks follow, once the pins and
manifests of forks have been read. A snapshot chunk that no manifest lists stays for
`UNREFERENCED_OBJECT_GRACE_SECONDS`, which is longer than the upload of a snapshot may take.

For a deleted database, the manifests go first, so that it can no longer be forked and needs no objects
itself. Its pins in its ancestors go next, and then all of its objects that no fork needs. A fork has its own
pin in every database whose objects it lists, so it outlives any number of ancestors.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import msgspec

from raylite.actors.cold import names
from raylite.actors.cold.archive import Archive, ArchiveState
from raylite.actors.cold.chain import SegmentChainFinder
from raylite.actors.cold.manifest import Manifest, read_manifest
from raylite.actors.cold.names import LogPositionSortKey, SegmentName, SnapshotName
from raylite.actors.cold.snapshot import read_snapshot_chunk
from raylite.actors.cold.store import ObjectInfo, Store
from raylite.protocol.errors import Corrupt, ParameterError
from raylite.protocol.limits import (
    COLD_RETENTION_SECONDS,
    MAX_OBJECT_STORE_CLOCK_SKEW_SECONDS,
    UNREFERENCED_OBJECT_GRACE_SECONDS,
)

UnixSecondsClock = Callable[[], float]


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
        skew = now - self._clock()
        if abs(skew) > MAX_OBJECT_STORE_CLOCK_SKEW_SECONDS:
            return RetentionResult(
                failure_reason=f"the clock of cold storage {self._store.path_or_url} differs from this node's clock by "
                f"{skew:+.0f} s. Expired history is not deleted until the clocks agree"
            )
        trusted = advance_lagging_retention_clock(self._store, now)
        if trusted is None:
            return RetentionResult()
        now = trusted
        try:
            archive_state = self._archive.read_state()
            base = (
                self._find_oldest_snapshot_to_keep(archive_state, now - self._retention_seconds)
                if archive_state
                else None
            )
            if (
                base is not None
                and base.snapshot_state.name != self.last_verified_snapshot_name
                and self._has_objects_before_snapshot(base)
            ):
                verify_snapshot_objects(self._archive, base)
                self.last_verified_snapshot_name = base.snapshot_state.name
        except Corrupt as error:
            return RetentionResult(failure_reason=error.summary, corrupt_object_names=(error.where,))
        if archive_state is not None and archive_state.problems:
            return RetentionResult(failure_reason="; ".join(archive_state.problems))
        return self._delete_expired_objects(base, now)

    def _find_oldest_snapshot_to_keep(
        self, archive_state: ArchiveState | None, horizon: float
    ) -> Manifest | None:
        """Return the snapshot before which history may be deleted, or None if there is none.

        It is the newest one that was written by the Unix time `horizon` and is followed by a log without gaps.
        """
        for name, one in reversed(self._archive.list_snapshots()):
            if archive_state is None or one.modified_at > horizon:
                continue
            listed = [segment for segment, _ in self._archive.list_segments(name.bookmark)]
            segments = SegmentChainFinder(listed, self._archive.segment_reader.read_index)
            if segments.find_chain_to(name.bookmark, archive_state.newest_restore_point.bookmark) is not None:
                return read_manifest(self._store, name)
        return None

    def _has_objects_before_snapshot(self, base: Manifest) -> bool:
        """Return whether any snapshot or log segment precedes the snapshot `base`.

        If so, `base` must be verified before they are deleted.
        """
        return any(
            _is_object_before_log_position(name, base.end_position_sort_key)
            for name, _ in self._archive.list_snapshots()
        ) or any(
            _is_object_before_log_position(name, base.end_position_sort_key)
            for name, _ in self._archive.list_segments()
        )

    def _delete_expired_objects(self, base: Manifest | None, now: float) -> RetentionResult:
        horizon = now - self._retention_seconds
        snapshots = 0
        if base is not None:
            for name, one in self._archive.list_snapshots():
                if (
                    _is_object_before_log_position(name, base.end_position_sort_key)
                    and one.modified_at <= horizon
                ):
                    self._store.delete(one.name)
                    snapshots += 1
        kept_from = str(base.snapshot_state.name) if base else ""
        try:
            needed = find_objects_needed_by_snapshots(self._store, self._archive.database_id, now)
        except Corrupt as error:
            return RetentionResult(
                snapshots,
                oldest_kept_snapshot_name=kept_from,
                failure_reason=error.summary,
                corrupt_object_names=(error.where,),
            )
        if needed is None:
            return RetentionResult(snapshots, oldest_kept_snapshot_name=kept_from)
        segments = self._delete_unneeded_objects(self._expired_segments(base, horizon), needed)
        snapshot_chunks = self._delete_unneeded_objects(self._snapshot_chunks_past_grace_period(now), needed)
        return RetentionResult(snapshots, segments, snapshot_chunks, kept_from)

    def _delete_unneeded_objects(self, objects: list[ObjectInfo], needed: set[str]) -> int:
        unneeded = [one for one in objects if one.name not in needed]
        for one in unneeded:
            self._store.delete(one.name)
        return len(unneeded)

    def _expired_segments(self, base: Manifest | None, horizon: float) -> list[ObjectInfo]:
        """Return the log segments written by the Unix time `horizon` that precede every remaining snapshot.

        The log after a snapshot is kept even if that snapshot was only recently taken of an old entry. The
        result is empty if `base`, the snapshot from which history is kept, is None.
        """
        if base is None:
            return []
        floor = min(
            base.end_position_sort_key,
            *(name.end_position_sort_key for name, _ in self._archive.list_snapshots()),
        )
        listed = self._archive.list_segments()
        return [
            one
            for name, one in listed
            if _is_object_before_log_position(name, floor) and one.modified_at <= horizon
        ]

    def _snapshot_chunks_past_grace_period(self, now: float) -> list[ObjectInfo]:
        listed = self._store.list(names.snapshot_chunk_folder(self._archive.database_id))
        return [one for one in listed if one.modified_at <= now - UNREFERENCED_OBJECT_GRACE_SECONDS]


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
        for name in tail.segment_names:
            archive.segment_reader.verify(SegmentName.parse(name))


def _is_object_before_log_position(
    name: SnapshotName | SegmentName, end_position_sort_key: LogPositionSortKey
) -> bool:
    """Return whether a snapshot or log segment precedes the log position with this sort key.

    A segment that ends exactly at the position precedes it. A snapshot at the position does not.
    """
    return (
        name.end_position_sort_key < end_position_sort_key
        if isinstance(name, SnapshotName)
        else name.end_position_sort_key <= end_position_sort_key
    )


def find_objects_needed_by_snapshots(store: Store, database_id: str, now: float) -> set[str] | None:
    """Return the names of all objects that the snapshot manifests of a database or of its forks list.

    Returns None if that is unknown because a fork is being created. Also deletes each old
    `ForkRetentionPin` whose fork needs none of the database's objects. `now` is the store's time. Raises
    `Corrupt` if a manifest cannot be read.
    """
    needed = objects_in_manifests(store, database_id)
    own = f"{names.archive_folder(database_id)}/"
    found = list_fork_retention_pins(store, database_id)
    for pin in found:
        named = objects_in_manifests(store, names.fork_id_of_retention_pin(pin.name))
        if any(name.startswith(own) for name in named):
            needed |= named
        elif pin.modified_at > now - UNREFERENCED_OBJECT_GRACE_SECONDS:
            return None
        else:
            store.delete(pin.name)
    # A fork that wrote its pin meanwhile may depend on a manifest that was read above, or was just deleted.
    known = {one.name for one in found}
    return needed if all(one.name in known for one in list_fork_retention_pins(store, database_id)) else None


def objects_in_manifests(store: Store, database_id: str) -> set[str]:
    """Return the names of the objects that a database's manifests list.

    Raise `Corrupt` if one is unreadable.
    """
    found: set[str] = set()
    for name, _ in Archive(store, database_id).list_snapshots():
        found |= read_manifest(store, name).required_object_names
    return found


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
    for name, _ in archive.list_snapshots():
        owners |= _read_fork_ancestor_ids(store, name)
    for name, _ in archive.list_snapshots():
        store.delete(str(name))
    # After an interruption here, the ancestors' own retention deletes the leftover pins.
    for owner in sorted(owners):
        store.delete(names.fork_retention_pin_name(owner, database_id))
    needed = find_objects_needed_by_snapshots(store, database_id, now)
    if needed is None:
        return False
    kept = needed.union(one.name for one in list_fork_retention_pins(store, database_id))
    for one in store.list(names.archive_folder(database_id)):
        if one.name not in kept:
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
    for pin in (pin for one in known for pin in list_fork_retention_pins(store, one)):
        fork_id = names.fork_id_of_retention_pin(pin.name)
        if pin.modified_at > now - UNREFERENCED_OBJECT_GRACE_SECONDS:
            continue
        if not store.list(names.archive_folder(fork_id)):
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
