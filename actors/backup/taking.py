"""Takes a backup: reads the commit positions, copies the archives, restores each position, and writes the record."""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from raylite.actors.backup import positions, survey
from raylite.actors.backup.positions import CommitPosition, Positions
from raylite.actors.backup.transfer import Transfer
from raylite.actors.backup.verification import Verification, verify_backup
from raylite.actors.cold import backup_records, copying, encryption, keys, marker
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.backup_records import BackupRecord, SavedState
from raylite.actors.cold.listing import list_database_ids
from raylite.actors.cold.store import Store
from raylite.protocol.errors import BookmarkError, Corrupt, StorageFull
from raylite.runtime.platform.machine import wall_us
from raylite.runtime.ports.rpc import ActorMethodCaller

_CATALOGUE_READS: Final = 5
"""How often one backup may save the catalogue. Each repetition adds only the databases that are new or renamed."""


class DatabaseResult(msgspec.Struct, frozen=True):
    """What a backup needed of one database, and what it got."""

    position: CommitPosition
    verification: Verification


def take_backup(
    transfer: Transfer,
    call: ActorMethodCaller,
    run: Callable[[Coroutine[object, object, Positions]], Positions],
    id_suffix: str,
    folder: Path,
    warn: survey.Warn,
) -> dict[str, DatabaseResult]:
    """Back up the databases of one cold store, and return their results by id. Blocks.

    A restore sees no change before the record is written. A database with a problem keeps its earlier state there.

    Args:
        transfer: Leads from cold storage to the backup.
        call: Calls the running system's actors.
        run: Runs a coroutine on the event loop of `call`.
        id_suffix: Selects the databases of the store's jurisdiction.
        folder: Takes the files of the test restores.
        warn: Receives warnings about the backup as a whole.
    """
    source, target, began_us = transfer.source, transfer.target, wall_us()
    owner = copying.prepare_target(source, target)
    backup_records.delete_records(source)
    keys.copy_keys(source, target)
    unlocked = encryption.unlock(target, owner)
    number = backup_records.next_record_number(target)
    previous = survey.read_intact_record(target, owner.system_id, warn)
    if previous is None and marker.find_store_owner(target):  # the copy must not endanger what restores today
        previous = BackupRecord(
            owner.system_id, 0, _find_states(transfer, unlocked, list_database_ids(target))
        )
        number += backup_records.write_record(target, number, previous)
    earlier = previous.states if previous else {}

    def copy_and_verify(database_ids: Collection[str], wanted: Positions) -> dict[str, DatabaseResult]:
        # A fork needs its ancestors' objects, so all copies come first. The verification repeats a failed one.
        transfer.for_each("copying", database_ids, lambda one: transfer.copy(one, copying.select_new))
        keys.copy_keys(source, target)
        verified, failures = transfer.for_each(
            "verifying",
            wanted,
            lambda one: _verify(transfer, Archive(unlocked, one), wanted[one], earlier.get(one), folder),
        )
        verified |= {one: Verification(problem=why) for one, why in failures.items()}
        return {one: DatabaseResult(position, verified[one]) for one, position in wanted.items()}

    results: dict[str, DatabaseResult] = {}
    for _ in range(_CATALOGUE_READS):
        known = {one: result.position for one, result in results.items()}
        listed = run(positions.read_positions(call, owner.registry_id, id_suffix, known))
        results = {one: results[one] for one in listed if listed[one] == known.get(one)}
        wanted = {one: listed[one] for one in listed if one not in results}
        archived = list_database_ids(source)
        results |= copy_and_verify([one for one in archived if one not in results], wanted)
        # These may have been moving or waking, or may have hibernated while cold storage was off.
        failed = {
            one: wanted[one]
            for one in wanted
            if results[one].verification.problem and one != owner.registry_id
        }
        woken = run(positions.wake_and_read_positions(call, failed)) if failed else {}
        results |= copy_and_verify(failed, woken) if failed else {}
        deleted = [results.pop(one).position.name for one in failed if one not in woken]
        # The saved catalogue names these databases, but their states are not saved. A later catalogue lacks them.
        if not deleted or owner.registry_id not in results:
            break
    else:
        warn(
            f"a restore may bring back {', '.join(deleted)} with fewer rows. They were deleted during the backup."
        )

    deleted_or_new = {one: earlier[one] for one in list_database_ids(target) if one in earlier}
    deleted_or_new |= _find_states(transfer, unlocked, sorted({*archived, *failed} - results.keys()))
    # An erased database is not marked as saved, so a restore warns if a catalogue of another backup still names it.
    current = {*archived} - {*failed}
    states = {
        one: SavedState(state.bookmark, state.time_us, began_us) if one in current else state
        for one, state in deleted_or_new.items()
    }
    for one, result in results.items():
        if not result.verification.problem:
            states[one] = SavedState(result.position.bookmark, result.verification.time_us, began_us)
        elif one in earlier and earlier[one].bookmark:
            states[one] = earlier[one]
        else:
            states[one] = survey.unknown_state(one)
    backup_records.commit_record(target, number, BackupRecord(owner.system_id, began_us, states))
    copying.copy_markers(source, target)
    return results


def _find_states(transfer: Transfer, store: Store, database_ids: Collection[str]) -> dict[str, SavedState]:
    states, failures = transfer.for_each(
        "reading", database_ids, lambda one: survey.find_state(Archive(store, one))
    )
    return states | dict.fromkeys(failures, SavedState(None))


def _verify(
    transfer: Transfer, archive: Archive, position: CommitPosition, earlier: SavedState | None, folder: Path
) -> Verification:
    """Verify a database in the backup. If that fails, copy every object that the backup lacks, and verify it again."""
    if (goal := position.bookmark) is None:
        return Verification(problem=f"the latest writes may be missing from the backup: {position.problem}")

    def verify() -> Verification:
        try:
            return verify_backup(archive, goal, folder)
        except StorageFull as error:  # smaller databases may still fit
            return Verification(problem=error.summary)

    if (found := verify()).problem:
        transfer.copy(archive.database_id, copying.select_all)
        with suppress(BookmarkError, Corrupt):
            for ancestor in sorted(archive.plan_restore(goal).manifest.fork_ancestor_database_ids):
                transfer.copy(ancestor, copying.select_all)
        found = verify()
    start = earlier.bookmark if earlier and earlier.time_us else None
    if found.problem or start is None or archive.find_segment_chain(start, goal):
        return found
    gap = (
        f"the backup's history has a gap after bookmark {start}. "
        "To keep every state, take backups more often than cold storage's history expires."
    )
    return msgspec.structs.replace(found, warnings=(*found.warnings, gap))
