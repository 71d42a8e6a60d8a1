"""Fills cold storage from a backup, so that a recovery from that storage gives the states of the last backup.

A recovery takes the end of each archive. Where that is not the recorded bookmark, the archive is *sealed* with a
recovery entry after the bookmark. That entry outranks whatever an interrupted backup has added. If objects before it
are missing, it makes them a gap, so the database cannot open with fewer rows.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import msgspec

from raylite.actors.backup import survey
from raylite.actors.backup.transfer import Transfer
from raylite.actors.cold import backup_records, copying, encryption, keys, marker
from raylite.actors.cold.archive import Archive, strip_corruption_message_prefix
from raylite.actors.cold.backup_records import SavedState
from raylite.actors.cold.listing import list_database_ids
from raylite.actors.cold.recovery import RecoveryStagingStore, upload_epoch_start_entry
from raylite.actors.cold.retention import verify_snapshot_objects
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import Corrupt, NotAllowed, Unreachable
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
    """

    location: str
    cold: str
    began_us: int
    outdated: list[str]
    truncated: list[str]
    damaged: dict[str, str]


def restore_states(
    transfer: Transfer, warn: survey.Warn, *, up_to_gap: bool = False, in_place: bool = False
) -> RestoredBackup:
    """Copy each database's state in the last completed backup, without its history. The call can be repeated.

    With `in_place`, the source and the target are one copy of a backup, which is only sealed. If the target is already
    the system's cold storage, it keeps its later writes.

    Raises:
        Corrupt: The catalogue of databases cannot be restored.
    """
    source, target = transfer.source, transfer.target
    owner = marker.read_store_owner(source)
    backup = encryption.unlock(source, owner)
    record = survey.read_intact_record(source, owner.system_id, warn)
    states = dict(record.states) if record else {}
    database_ids = sorted(states) if record else list_database_ids(source)
    if record and in_place:  # a recovery would find what an interrupted backup has left of newer databases
        states = {one: survey.unknown_state(one) for one in list_database_ids(source)} | states
        database_ids = sorted(states)
    was_used = not in_place and marker.find_store_owner(target) is not None
    is_repair = was_used and not backup_records.list_records(target)
    if not in_place:
        copying.prepare_target(source, target)
        keys.copy_keys(source, target)
    cold = encryption.unlock(target, owner)
    restored = RestoredBackup(
        source.path_or_url, target.path_or_url, record.began_us if record else 0, [], [], {}
    )

    def keeps_own_end(database_id: str, goal: Bookmark) -> bool:
        end = survey.find_state(Archive(cold, database_id)).bookmark
        if end is None or end < goal:
            return False
        # A target with a record is a copy of the backup, unless the backup was copied over cold storage.
        return is_repair or end > (survey.find_state(Archive(backup, database_id)).bookmark or goal)

    def seal(database_id: str, state: SavedState, *, always: bool) -> None:
        if was_used and state.bookmark and keeps_own_end(database_id, state.bookmark):
            restored.damaged.pop(database_id, None)  # the recovery checks that archive
            return
        if state.backup_us:  # the recorded state needs none of them, and they may never have been committed
            RecoveryStagingStore(cold, database_id).discard_staged_segments()
        if goal := state.bookmark:
            # The backup's later segments count too, because a fork may inherit them.
            stores = (cold,) if always else (cold, backup)
            later = [one for store in stores for one in _epochs_beyond(Archive(store, database_id), goal)]
            if later or always:
                epoch = max([goal.epoch, *later]) + EPOCHS_SKIPPED_ON_COLD_RECOVERY
                point = RecoveryPoint(str(goal), state.time_us, (), epoch)
                upload_epoch_start_entry(Archive(cold, database_id), point)

    def copy_state(database_id: str, state: SavedState) -> None:
        select = partial(copying.select_newest_state, backup, goal=state.bookmark)
        transfer.copy(database_id, select if state.bookmark else copying.select_all)
        seal(database_id, state, always=False)

    def restore(database_id: str) -> None:
        archive = Archive(backup, database_id)
        if (state := states.get(database_id)) is None or state.bookmark is None:
            state = states[database_id] = survey.find_state(archive)
        try:
            copy_state(database_id, state)
        except Corrupt:
            if not up_to_gap or (intact := archive.read_state()) is None:
                if state == survey.unknown_state(database_id):
                    raise Corrupt(
                        "the backup", database_id, "no backup of this database has succeeded"
                    ) from None
                raise
            end = intact.newest_restore_point
            copy_state(database_id, SavedState(end.bookmark, end.time_us))
            restored.truncated.append(database_id)
        if state.backup_us != restored.began_us:
            restored.outdated.append(database_id)

    def keep_for_repair(database_id: str) -> None:
        with suppress(NotAllowed, Unreachable):
            transfer.copy(database_id, copying.select_all)
        state = states.get(database_id)
        seal(
            database_id, state if state and state.bookmark else survey.unknown_state(database_id), always=True
        )

    if owner.registry_id in database_ids:
        database_ids.remove(owner.registry_id)
        try:
            restore(owner.registry_id)
        except Corrupt as error:
            advice = "Try `raylite cold extract --id` for each database." if up_to_gap else UP_TO_GAP_ADVICE
            raise Corrupt("the backup's catalogue of databases", error.where, error.reason, advice) from error
        try:
            if opened := (catalogue := Archive(cold, owner.registry_id)).read_state():
                verify_snapshot_objects(catalogue, opened.manifest)
        except Corrupt:  # the system cannot start and wait for an earlier snapshot, as a database can
            transfer.copy(owner.registry_id, copying.select_history)
    _, failures = transfer.for_each("the newest states", database_ids, restore)
    # The store may have been throttling, and a seal is final.
    failures = transfer.for_each("the failed databases", failures, restore)[1]
    restored.damaged.update({one: strip_corruption_message_prefix(why) for one, why in failures.items()})
    if unsealed := transfer.for_each("damaged databases", failures, keep_for_repair)[1]:
        raise Unreachable(f"cold storage {target.path_or_url}", next(iter(unsealed.values())))
    copying.copy_markers(source, target)
    if is_repair:
        warn(
            f"{target.path_or_url} is already this system's cold storage, so the backup only adds what it lacks"
        )
        return RestoredBackup(target.path_or_url, target.path_or_url, 0, [], [], restored.damaged)
    return restored


def restore_history(transfer: Transfer) -> dict[str, str]:
    """Copy the history that `restore_states` left out, and return the failures by database id."""
    copy = partial(transfer.copy, select=copying.select_history)
    return transfer.for_each("the history", list_database_ids(transfer.source), copy)[1]


def _epochs_beyond(archive: Archive, goal: Bookmark) -> list[int]:
    """Return the epochs of the segments and snapshots that a recovery could prefer to the entry `goal`."""
    ends = [(name.end_position_sort_key, name.last_position) for name, _ in archive.list_segments(goal)]
    ends += [(name.end_position_sort_key, name.bookmark) for name, _ in archive.list_snapshots()]
    return [end.epoch for key, end in ends if key >= (goal.epoch, goal.sequence, True) and end != goal]
