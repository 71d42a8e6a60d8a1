"""Fills cold storage from a backup, so that a recovery from that storage gives the states of the last backup.

A recovery takes the end of each archive. Where that is not the recorded bookmark, the archive is *sealed* with a
recovery entry after the bookmark. That entry outranks whatever an interrupted backup has added. If objects before it
are missing, it makes them a gap, so the database cannot open with fewer rows.

A backup keeps the databases that the system has erased or purged. The restored catalogue decides which are copied.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import msgspec

from raylite.actors.backup import survey
from raylite.actors.backup.transfer import Transfer
from raylite.actors.backup.verified_copy import Ancestry, VerifiedCopy
from raylite.actors.cold import backup_records, copying, encryption, keys, marker, names
from raylite.actors.cold.archive import Archive, strip_corruption_message_prefix
from raylite.actors.cold.backup_records import BackupRecord, SavedState
from raylite.actors.cold.erasure import erase_archive
from raylite.actors.cold.listing import has_objects, list_database_ids
from raylite.actors.cold.recovery import RecoveryStagingStore, upload_epoch_start_entry
from raylite.actors.cold.saved_catalogue import SavedCatalogue, read_saved_catalogue
from raylite.actors.cold.store import Store
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import BookmarkError, Corrupt, NotAllowed, Unreachable
from raylite.protocol.limits import EPOCHS_SKIPPED_ON_COLD_RECOVERY
from raylite.protocol.rebuilt import RecoveryPoint

UP_TO_GAP_ADVICE = "To accept the loss of the writes after a gap, add --up-to-gap."


class RestoredBackup(msgspec.Struct, frozen=True):
    """Which backup was restored, and the ids of the databases that fall short of it.

    Attributes:
        cold: The location that was filled from the backup at `location`.
        began_us: When the backup began, or 0 if the store has no record.
        outdated: The databases that failed in that backup or had been erased, and have the state of an earlier one.
        truncated: The databases that were restored only up to a gap.
        damaged: Why each of these databases cannot be restored.
        bypassed: A damaged object of each of these databases, whose states are restored without it.
        expired: The manifests in the backup that need an ancestor which the original had removed entirely.
        omitted: The databases that were saved later than the catalogue, which does not name them.
        stale_catalogue_us: The time of the catalogue's state if it failed in that backup, or 0.
    """

    location: str
    cold: str
    began_us: int
    outdated: list[str]
    truncated: list[str]
    damaged: dict[str, str]
    bypassed: dict[str, str] = {}
    expired: list[str] = []
    omitted: list[str] = []
    stale_catalogue_us: int = 0


def restore_states(
    transfer: Transfer,
    folder: Path,
    warn: survey.Warn,
    *,
    retention_seconds: float = 0.0,
    up_to_gap: bool = False,
) -> RestoredBackup:
    """Copy and verify each database's state in the last completed backup, without its history.

    The call can be repeated. If the target is already the system's cold storage, it keeps its later writes.

    Args:
        transfer: Leads from the backup to cold storage.
        folder: Takes a temporary copy of the catalogue.
        warn: Receives warnings about the backup as a whole.
        retention_seconds: The retention that the operator has given, or 0.
        up_to_gap: Whether a database whose log is incomplete gets the state before the gap.

    Raises:
        Corrupt: The catalogue of databases cannot be restored.
        ParameterError: Neither the backup nor the operator gives a retention. Nothing was changed.
    """
    source, target = transfer.source, transfer.target
    restore = _Restore(transfer, warn, up_to_gap=up_to_gap)
    registry_id = restore.owner.registry_id
    try:
        catalogue = restore.read_catalogue(folder)
        catalogue.choose_retention_seconds(retention_seconds)
        copying.prepare_target(source, target)
        keys.copy_keys(source, target)
        restore.restore_database(registry_id, Ancestry(frozenset()))
    except Corrupt as error:
        advice = "Try `raylite cold extract --id` for each database." if up_to_gap else UP_TO_GAP_ADVICE
        raise Corrupt("the backup's catalogue of databases", error.where, error.reason, advice) from error
    if restore.was_used:  # its catalogue can be later than the backup's
        catalogue = _read_newest_catalogue(target, folder)
    saved_us = restore.find_backup_time_us(registry_id)
    restored = restore.restore_databases(catalogue, saved_us, retention_seconds)
    if registry_id in restored.outdated:
        restored = msgspec.structs.replace(restored, stale_catalogue_us=saved_us or catalogue.time_us)
    if registry_id in restored.truncated and (
        unknown := sorted(restore.dropped - catalogue.deleted_us.keys())
    ):
        warn(
            f"the catalogue before the gap does not name the databases with the ids {', '.join(unknown)}. "
            "`raylite cold extract --id` reads them from the backup."
        )
    copying.copy_markers(source, target)
    if restore.is_repair:
        warn(
            f"{target.path_or_url} is already this system's cold storage, so the backup only adds what it lacks"
        )
        return RestoredBackup(
            target.path_or_url, target.path_or_url, 0, [], [], restored.damaged, expired=restored.expired
        )
    return restored


def restore_jurisdiction(
    transfer: Transfer,
    cold: Store,
    began_us: int,
    folder: Path,
    warn: survey.Warn,
    *,
    retention_seconds: float = 0.0,
    up_to_gap: bool = False,
) -> RestoredBackup:
    """Verify and seal a copy of a jurisdiction's backup, and remove from it what the system had erased or purged.

    That copy is both ends of `transfer`. `cold` has the catalogue of the backup that began at `began_us`.
    """
    restore = _Restore(transfer, warn, up_to_gap=up_to_gap)
    return restore.restore_databases(_read_newest_catalogue(cold, folder), began_us, retention_seconds)


def restore_history(transfer: Transfer, expired: Collection[str] = ()) -> dict[str, str]:
    """Copy and verify the history that `restore_states` left out, and return the failures by database id.

    The restored system is serving, so it can erase an ancestor at any time. A fork still gets what it inherits, unless
    nothing of that ancestor is left. That is a failure, except for the manifests that `restore_states` found `expired`.
    """
    target, is_encrypted = transfer.target, marker.read_store_owner(transfer.source).is_encrypted
    cold = encryption.EncryptedStore(target) if is_encrypted else target

    def has_snapshots(database_id: str) -> bool:
        return has_objects(target, names.snapshot_folder(database_id))

    held = list_database_ids(target)
    found, failures = transfer.for_each("the restored databases", held, has_snapshots)
    kept = frozenset(filter(found.get, found))
    ancestry = Ancestry(kept, frozenset(held) - kept, expired={*expired})

    def copy_history(database_id: str) -> None:
        copy = VerifiedCopy(transfer, database_id, ancestry, is_encrypted=is_encrypted)
        if end := copy.find_end_of_history():  # writes that the backup has gained since must stay out
            lost = copy.copy_history(end) - ancestry.expired
            copy.raise_first_fault()
            if lost:
                reason = "it needs a database that has been erased or purged since the restore began"
                raise Corrupt("cold storage", min(lost), reason)

    def trim_if_removed(ancestor: str) -> None:
        """Forks have copied whole segments of this ancestor, possibly after its erasure."""
        if not has_snapshots(ancestor):
            erase_archive(cold, ancestor, target.now())

    failures |= transfer.for_each("the history", sorted(kept), copy_history)[1]
    ancestors = kept.intersection(map(names.database_of_object, ancestry.inherited))
    failures |= transfer.for_each("erased databases", sorted(ancestors), trim_if_removed)[1]
    return {one: strip_corruption_message_prefix(why) for one, why in failures.items()}


class _Restore:
    """The restore of one store's newest states. If the source is the target, that store is a copy of the backup.

    Attributes:
        was_used: Whether a separate target already has an owner.
        is_repair: Whether that target is the system's cold storage, rather than a copy of the backup.
        dropped: The databases in the backup that are not restored.
    """

    def __init__(self, transfer: Transfer, warn: survey.Warn, *, up_to_gap: bool) -> None:
        source, target = transfer.source, transfer.target
        self._transfer = transfer
        self._up_to_gap = up_to_gap
        self.owner = marker.read_store_owner(source)
        self._backup = encryption.unlock(source, self.owner)
        self._cold = encryption.EncryptedStore(target) if self.owner.is_encrypted else target
        record = survey.read_intact_record(source, self.owner.system_id, warn)
        self._record = record or BackupRecord(self.owner.system_id, 0, {})
        self._states = dict(self._record.states)
        if record is None:
            self._states = dict.fromkeys(list_database_ids(source), SavedState(None))
        elif source is target:  # a recovery would find what an interrupted backup has left of newer databases
            self._states = {
                one: survey.unknown_state(one) for one in list_database_ids(source)
            } | self._states
        self.was_used = source is not target and marker.find_store_owner(target) is not None
        self.is_repair = self.was_used and not backup_records.list_records(target)
        self.dropped = set[str]()
        self.result = RestoredBackup(
            source.path_or_url, target.path_or_url, self._record.began_us, [], [], {}
        )

    def read_catalogue(self, folder: Path) -> SavedCatalogue:
        """Read the catalogue that the backup restores. Raise `Corrupt` if it cannot be restored."""
        archive = Archive(self._backup, self.owner.registry_id)
        try:
            return _read_catalogue(archive, self._find_state(archive.database_id).bookmark, folder)
        except Corrupt:
            if not self._up_to_gap or (intact := archive.read_state()) is None:
                raise
            return _read_catalogue(archive, intact.newest_restore_point.bookmark, folder)

    def restore_databases(
        self, catalogue: SavedCatalogue, began_us: int, retention_seconds: float
    ) -> RestoredBackup:
        """Restore what exists or can be undeleted in the catalogue of the backup that began at `began_us`."""
        transfer = self._transfer
        # The original's retention says what it had purged, whatever the new system's is.
        seconds = catalogue.retention_seconds or catalogue.choose_retention_seconds(retention_seconds)
        purged_until_us = max(began_us, catalogue.time_us) - 1e6 * seconds
        deleted = {one for one, time_us in catalogue.deleted_us.items() if time_us > purged_until_us}
        kept = catalogue.database_ids | (deleted - catalogue.erased_ids)
        # A retention that was raised after a purge covers a tombstone that has only what its forks inherit.
        states, _ = transfer.for_each(
            "deleted databases", sorted(kept & deleted & self._states.keys()), self._find_state
        )
        purged = {one for one, state in states.items() if state.bookmark is None}
        ancestry = Ancestry(kept - purged, frozenset(catalogue.deleted_us))
        self.dropped = self._states.keys() - kept - {self.owner.registry_id}
        unnamed = sorted(self.dropped - catalogue.deleted_us.keys())
        self.result.omitted.extend(one for one in unnamed if self.find_backup_time_us(one) > began_us)
        failures = dict.fromkeys(sorted(kept & self._states.keys()), "")
        # The store may have been throttling in the first round, and a seal is final.
        for step in ("the newest states", "the failed databases"):
            _, failures = transfer.for_each(step, failures, lambda one: self.restore_database(one, ancestry))
        self.result.damaged.update(
            {one: strip_corruption_message_prefix(why) for one, why in failures.items()}
        )
        unfinished = transfer.for_each(
            "damaged databases", failures, lambda one: self._keep_for_repair(one, ancestry)
        )[1]
        unfinished = unfinished or self._remove_dropped(ancestry, began_us)
        if unfinished:
            raise Unreachable(f"cold storage {transfer.target.path_or_url}", next(iter(unfinished.values())))
        self.result.expired.extend(sorted(ancestry.expired))
        return self.result

    def restore_database(self, database_id: str, ancestry: Ancestry) -> None:
        """Copy and seal a database's state. Raise `Corrupt` if it cannot be restored."""
        state = self._find_state(database_id)
        copy = VerifiedCopy(self._transfer, database_id, ancestry, is_encrypted=self.owner.is_encrypted)
        copy.copy_pins_and_staged_segments()
        if state.bookmark is None:  # a log without a snapshot must make the recovery fail
            ancestry.expired.update(copy.copy_history(None))
            copy.raise_first_fault()
        reached = state
        while reached.bookmark:
            try:
                copy.copy_state(reached.bookmark)
                break
            except Corrupt:
                intact = copy.backup.read_state() if self._up_to_gap else None
                if intact and (end := intact.newest_restore_point).bookmark != reached.bookmark:
                    reached = SavedState(end.bookmark, end.time_us)
                elif state == survey.unknown_state(database_id):
                    raise Corrupt(
                        "the backup", database_id, "no backup of this database has succeeded"
                    ) from None
                else:
                    raise
        self._seal(database_id, reached, always=False)
        if reached != state:
            self.result.truncated.append(database_id)
        elif copy.faults:
            self.result.bypassed[database_id] = ": ".join(min(copy.faults.items()))
        if state.backup_us != self.result.began_us:
            self.result.outdated.append(database_id)

    def find_backup_time_us(self, database_id: str) -> int:
        """Return when the backup that saved a database's state began, or 0 if no record vouches for the state."""
        return self._states[database_id].backup_us

    def _find_state(self, database_id: str) -> SavedState:
        if (state := self._states.get(database_id)) is None or state.bookmark is None:
            state = self._states[database_id] = survey.find_state(Archive(self._backup, database_id))
        return state

    def _keep_for_repair(self, database_id: str, ancestry: Ancestry) -> None:
        with suppress(Corrupt, NotAllowed, Unreachable):
            copy = VerifiedCopy(self._transfer, database_id, ancestry, is_encrypted=self.owner.is_encrypted)
            ancestry.expired.update(copy.copy_history(None))
        state = self._states[database_id]
        self._seal(database_id, state if state.bookmark else survey.unknown_state(database_id), always=True)

    def _seal(self, database_id: str, state: SavedState, *, always: bool) -> None:
        cold = self._cold
        if self.was_used and state.bookmark and self._keeps_own_end(database_id, state.bookmark):
            self.result.damaged.pop(database_id, None)  # the recovery checks that archive
            return
        if state.backup_us:  # the recorded state needs none of them, and they may never have been committed
            RecoveryStagingStore(cold, database_id).discard_staged_segments()
        if goal := state.bookmark:
            # The backup's later segments count too, because a fork may inherit them.
            stores = (cold,) if always else (cold, self._backup)
            later = [one for store in stores for one in _epochs_beyond(Archive(store, database_id), goal)]
            if later or always:
                epoch = max([goal.epoch, *later]) + EPOCHS_SKIPPED_ON_COLD_RECOVERY
                point = RecoveryPoint(str(goal), state.time_us, (), epoch)
                upload_epoch_start_entry(Archive(cold, database_id), point)

    def _keeps_own_end(self, database_id: str, goal: Bookmark) -> bool:
        end = survey.find_state(Archive(self._cold, database_id)).bookmark
        if end is None or end < goal:
            return False
        # A target with a record is a copy of the backup, unless the backup was copied over cold storage.
        return self.is_repair or end > (
            survey.find_state(Archive(self._backup, database_id)).bookmark or goal
        )

    def _remove_dropped(self, ancestry: Ancestry, began_us: int) -> dict[str, str]:
        """Delete the dropped databases' keys, and their objects in a copy of the backup. Return the failures by id.

        A database that a later backup than the catalogue's has saved may be new, and stays.
        """
        target = self._transfer.target
        is_copy = bool(backup_records.list_records(target))

        def remove(database_id: str) -> None:
            folder, state = names.archive_folder(database_id), self._record.states.get(database_id)
            if is_copy and (database_id in ancestry.tombstones or (state and state.backup_us < began_us)):
                for one in target.list(folder):
                    if one.name not in ancestry.inherited:
                        target.delete(one.name)
            if not has_objects(target, folder):
                for one in target.list(names.data_key_folder(database_id)):
                    target.delete(one.name)

        for name in sorted(ancestry.expired) if is_copy else ():
            target.delete(name)
        dropped = sorted(self.dropped) if is_copy or self.owner.is_encrypted else []
        return self._transfer.for_each("erased databases", dropped, remove)[1]


def _read_newest_catalogue(cold: Store, folder: Path) -> SavedCatalogue:
    owner = marker.read_store_owner(cold)
    archive = Archive(encryption.unlock(cold, owner), owner.registry_id)
    return _read_catalogue(archive, survey.find_state(archive).bookmark, folder)


def _read_catalogue(archive: Archive, goal: Bookmark | None, folder: Path) -> SavedCatalogue:
    where = names.archive_folder(archive.database_id)
    if goal is None:
        raise Corrupt("cold storage", where, "the catalogue of databases is missing")
    try:
        return read_saved_catalogue(archive, goal, folder)
    except BookmarkError:
        raise Corrupt("cold storage", where, f"the log has a gap before bookmark {goal}") from None


def _epochs_beyond(archive: Archive, goal: Bookmark) -> list[int]:
    """Return the epochs of the segments and snapshots that a recovery could prefer to the entry `goal`."""
    ends = [(name.end_position_sort_key, name.last_position) for name, _ in archive.list_segments(goal)]
    ends += [(name.end_position_sort_key, name.bookmark) for name, _ in archive.list_snapshots()]
    return [end.epoch for key, end in ends if key >= (goal.epoch, goal.sequence, True) and end != goal]
