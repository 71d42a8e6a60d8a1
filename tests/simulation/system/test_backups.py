"""The campaign of backups passes, and fails without each mechanism that it tests."""

import asyncio
import re
from functools import partial

import pytest
from tests.simulation.system import backlog
from tests.simulation.system.backups import OPTIONS, backups
from tests.simulation.system.checker import CheckFailed
from tests.simulation.system.helpers import insert, played, used
from tests.simulation.system.sleep import leave_guests_awake
from tests.simulation.system.store import ADDRESS
from tests.simulation.system.workload import prepared

from raylite.actors.backup import positions, restoring, survey
from raylite.actors.backup.transfer import Transfer
from raylite.actors.backup.verified_copy import VerifiedCopy
from raylite.actors.cold import timeline
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.folder_store import open_store
from raylite.protocol.errors import Corrupt, NotPrimary

pytestmark = pytest.mark.slow

few_tenants = partial(backups, tenants=12, has_outage=False)


def test_destroyed_system_is_restored_from_its_backup():
    played(few_tenants, **OPTIONS)


def test_primary_without_a_lease_gives_no_commit_position():
    async def use(system, driver):
        await insert(database := await prepared(driver, "shop"), 1)
        ask = partial(
            driver.peers.call, "primary:shop", "upload_commit_position", database._executor.database_id
        )
        assert str(await ask()) == (await database.span()).newest
        for site in system.sites:
            system.actors[site.follower].process.pause()
        await asyncio.sleep(system.settings.config.lease_seconds + 0.5)
        with pytest.raises(NotPrimary):
            await ask()

    used(use)


def ignore_the_record(patch):
    patch.setattr(survey, "read_intact_record", lambda *_: None)


def trust_cold_storage(patch):
    async def ask_cold_storage(_, entries):
        def position(entry):
            state = survey.find_state(Archive(open_store(ADDRESS), entry.database_id))
            return positions.CommitPosition(entry.name, state.bookmark)

        found = await ask(_, entries)
        return found | {
            one.database_id: await asyncio.to_thread(position, one)
            for one in entries
            if one.name != "unreadable"
        }

    ask = positions._ask_followers
    patch.setattr(positions, "_ask_followers", ask_cold_storage)


def read_the_catalogue_last(patch):
    async def late(call, registry_id, suffix, known):
        found = await read(call, registry_id, suffix, known)
        await asyncio.sleep(10)  # as long as a copy may take to reach the catalogue
        listed[:] = found
        return found | {registry_id: (await read(call, registry_id, suffix))[registry_id]}

    read, listed = positions.read_positions, []
    patch.setattr(positions, "read_positions", late)
    patch.setattr("raylite.actors.backup.taking.list_database_ids", lambda _: listed)


def stop_at_the_first_damaged_database(patch):
    def all_or_nothing(*arguments):
        results, failures = for_each(*arguments)
        for database_id, why in failures.items():
            raise Corrupt("the backup", database_id, why)
        return results, failures

    for_each = Transfer.for_each
    patch.setattr(Transfer, "for_each", all_or_nothing)


def seal_nothing(patch):
    patch.setattr(restoring, "upload_epoch_start_entry", lambda *_: None)


def omit_segments_that_cross_a_snapshot(patch):
    def without(copy, *arguments, **options):
        create(copy, *arguments, **options)
        for snapshot, _ in copy.backup.list_snapshots()[-1:]:
            copy._view.unusable.update(
                one.name
                for name, one in copy.backup.list_segments()
                if name.after_position < snapshot.bookmark < name.last_position
            )

    create = VerifiedCopy.__init__
    patch.setattr(VerifiedCopy, "__init__", without)


def search_only_the_unbroken_log(patch):
    patch.setattr(
        timeline, "restore_point_across_gaps", lambda *given: timeline.restore_point_at_time(*given[:3])
    )


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("mutate", "symptom"),
    [
        (ignore_the_record, "^restore"),
        (trust_cold_storage, "(?s)^restore.*truncated has lost rows"),
        (read_the_catalogue_last, "(?s)^restore.*is a fork, and all"),
        (stop_at_the_first_damaged_database, "^others are backed up"),
        (seal_nothing, "^(restore|damage is reported)"),
        (omit_segments_that_cross_a_snapshot, "^history"),
        (search_only_the_unbroken_log, "^history"),
    ],
)
def test_campaign_detects_a_fault_of_backups(mutate, symptom, monkeypatch):
    mutate(monkeypatch)
    reports = []
    for seed in 1, 2, 3:  # the symptom depends on the object at which a seed kills a backup
        with pytest.raises(CheckFailed) as raised:
            played(few_tenants, seed, **OPTIONS)
        if re.search(symptom, str(raised.value)):
            return
        reports.append(str(raised.value))
    pytest.fail("\n".join(reports))


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("mutant", backlog.MUTANTS)
def test_campaign_detects_a_fault_of_the_backlog(mutant, monkeypatch):
    leave_guests_awake(monkeypatch)

    async def mutated(system):
        backlog.MUTANTS[mutant]()
        await backups(system)

    with pytest.raises(CheckFailed, match=f"^{backlog.CHECKERS[mutant]}"):
        played(mutated, **OPTIONS)
