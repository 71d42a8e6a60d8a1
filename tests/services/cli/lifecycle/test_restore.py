"""What `raylite restore` and `raylite cold extract` make of interrupted, failed and damaged backups."""

import asyncio
import itertools
import json
import shutil
import time
from unittest.mock import patch

import pytest
from tests.services.cli.lifecycle.backup_site import Site, read, registry
from tests.support.local_cli import cli, refusal

import raylite
from raylite.actors.backup import positions, taking
from raylite.actors.cold import backup_records, marker
from raylite.actors.cold.backup_records import BackupRecord
from raylite.actors.cold.codec import encode_envelope
from raylite.actors.cold.folder_store import FolderStore, open_store
from raylite.actors.cold.retention import RetentionPass
from raylite.actors.startup.cold_location import claim_cold_storage
from raylite.actors.startup.data_directory import DataDirectory
from raylite.cli.lifecycle import cluster
from raylite.protocol.errors import Corrupt, NotAllowed
from raylite.runtime.ports.registry import HibernateIfIdle, LookUp, RecoverDatabase

slow = pytest.mark.slow


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@slow(except_first=True)
@pytest.mark.parametrize("kind", ["plain", "encrypted", "earlier release"])
def test_interrupted_backup_changes_nothing(site, kind, monkeypatch):
    monkeypatch.setenv("RAYLITE_COLD_KEY", "0a" * 32 if kind == "encrypted" else "")
    with site.running():
        site.write("shop", 1)
        site.write("blog", 1)
        site.back_up()
        if kind == "earlier release":
            shutil.rmtree(site.backup / "backups")
        for name in ("shop", "blog", "new"):
            site.write(name, 2, 3)
        site.interrupt_backup("shop", "_registry")
    assert ("records no completed" if kind == "earlier release" else "the backup of 20") in site.restore()
    assert site.rows == {"blog": [1], "shop": [1]}
    assert site.extract("shop") == site.extract("blog") == [1]
    cli("cold", "copy", site.backup, site.folder / "copy")
    assert site.extract("shop", store=site.folder / "copy") == [1]


@slow
def test_database_stays_isolated_after_an_undelete_and_a_restore(site):
    def placement():
        assert read("untrusted") == [1]
        info = raylite.connect("untrusted").info()
        return info.placement, bool(info.host)

    with site.running():
        raylite.create_database("untrusted", placement="isolated")
        site.write("untrusted", 1)
        raylite.delete_database("untrusted")
        raylite.undelete_database("untrusted")
        assert placement() == ("isolated", False)
        site.back_up()
    site.restore()
    with raylite.local(site.folder / "restored", placement="shared"):
        assert placement() == ("isolated", False)


@slow
def test_interrupted_backup_of_a_jurisdiction_changes_nothing(site):
    main, eu = site.backup, site.folder / "eu-backup"
    command = ("backup", eu, "--data", site.data, "--jurisdiction", "eu")
    with site.running(jurisdictions=f"eu=local@{site.folder}/eu"):
        raylite.create_database("patients", jurisdiction="eu")
        site.write("patients", 1)
        site.back_up()
        cli(*command)
        site.write("patients", 2, 3, 4)
        site.take_snapshot("patients", site.folder / "eu")
        raylite.create_database("new", jurisdiction="eu")
        site.write("new", 1)
        site.back_up()
        with patch.multiple(site, backup=eu, back_up=lambda status: cli(*command, status=status)):
            site.interrupt_backup("patients")
    cli("cold", "copy", eu, new := site.folder / "eu-new")
    output = site.restore("--jurisdiction", f"eu=local@{new}", status=1)
    assert site.rows == {"new": Corrupt, "patients": [1]}
    assert all(f"from {one}." in output for one in (main, new))
    cli("cold", "copy", new, moved := site.folder / "eu-moved")  # with the abandoned snapshot
    directory = DataDirectory(site.folder / "restored")
    assert claim_cold_storage(directory, directory.read_contents().system_record, "", f"eu=local@{moved}")


@slow
@pytest.mark.parametrize("gap", ["shop", "_registry"])
def test_earlier_release_s_backup_restores_up_to_a_gap_on_request(site, gap):
    with site.running():
        site.write("shop", 1)
        site.write("blog", 1)
        site.back_up()
        site.write("shop", 2, 3)
        site.write("new", 1)
        site.interrupt_backup(gap)
    shutil.rmtree(site.backup / "backups")
    assert "--up-to-gap" in site.restore(status=1)
    assert "--up-to-gap" in cli("cold", "extract", site.backup, "shop", site.folder / "x", status=1).stderr
    if gap == "shop":
        assert site.rows == {"blog": [1], "new": [1], "shop": Corrupt}
    assert f"{gap}: it is restored only up to a gap" in site.restore("--up-to-gap", into="again")
    assert site.rows["shop"] == site.extract("shop", "--up-to-gap") == ([1] if gap == "shop" else [1, 2, 3])


@slow
@pytest.mark.parametrize(
    "loss", ["last segment", "archive", pytest.param("chunks", marks=pytest.mark.release)]
)
def test_damaged_database_is_reported_and_can_be_repaired(site, loss):
    with site.running():
        site.write("shop", 1)
        site.take_snapshot("shop", is_only=loss == "chunks")
        site.write("shop", 2)
        site.write("blog", 1)
        site.back_up()
    archive = f"databases/{site.ids['shop']}"
    if loss == "last segment":
        site.segments("shop")[-1].unlink()
    else:
        shutil.rmtree(site.backup / archive / loss.removeprefix("archive"))
    assert "1 of 3 databases could not be restored" in site.restore(status=1)
    assert site.rows == {"blog": [1], "shop": Corrupt}
    shutil.copytree(site.data / "cold" / archive, site.folder / "restored/cold" / archive, dirs_exist_ok=True)
    with raylite.local(site.folder / "restored"):
        registry(RecoverDatabase("shop"))
        assert read("shop") == [1, 2]


@slow
def test_failed_database_keeps_its_earlier_state_and_spares_its_fork(site):
    verify = taking.verify_backup

    def failing(archive, *arguments):
        if archive.database_id in (site.ids["shop"], site.ids["new"]):
            raise Corrupt("a test", archive.database_id, "damaged")
        return verify(archive, *arguments)

    with site.running():
        site.write("shop", 1)
        site.back_up()
        site.write("shop", 2)
        site.write("new", 1)
        raylite.connect("shop").fork("fork")
        with patch.object(taking, "verify_backup", failing):
            rows = json.loads(site.back_up(status=1).stdout)
    assert {one["name"] for one in rows if one["problem"]} == {"shop", "new"}
    assert "shop: it failed in that backup" in site.restore(status=1)
    assert site.rows == {"shop": [1], "fork": [1, 2], "new": Corrupt}


@slow
def test_unreadable_object_in_the_backup_fails_only_its_database(site):
    with site.running():
        site.write("shop", 1)
        site.write("blog", 1)
        site.back_up()
    original = FolderStore.read

    def failing(store, name, *arguments):
        if store.path_or_url == str(site.backup) and f"{site.ids['shop']}/log" in name:
            raise NotAllowed("reading", "")
        return original(store, name, *arguments)

    with patch.object(FolderStore, "read", failing):
        site.restore(status=1)
    assert site.rows == {"blog": [1], "shop": Corrupt}


@slow
def test_backup_wakes_only_a_database_whose_archive_falls_short(site):
    with site.running():
        for name in ("shop", "blog"):
            site.write(name, 1, 2)
            assert registry(HibernateIfIdle(site.ids[name]))
        max(site.data.glob(f"cold/databases/{site.ids['shop']}/log/*")).unlink()
        site.back_up()
        assert [one for one in ("shop", "blog") if registry(LookUp(one)).is_hibernating] == ["blog"]
    assert site.extract("shop") == site.extract("blog") == [1, 2]


@slow
def test_deleted_unused_and_restored_databases_survive_two_restores(site):
    with site.running():
        site.write("gone", 1)
        raylite.connect("gone").fork("fork")
        raylite.delete_database("gone")
        raylite.create_database("unused")
        site.back_up()
        site.write("fork", 2)
        site.interrupt_backup()
    site.restore()
    site.data, site.backup = site.folder / "restored", site.folder / "second"
    with site.running():
        raylite.undelete_database("gone")
        site.write("fork", 3)
        site.back_up()
    assert "unused (" in site.restore(into="again")
    assert (site.rows["gone"], site.rows["fork"]) == ([1], [1, 3])


@slow
def test_repeated_restore_keeps_the_backup_with_which_it_began(site):
    with site.running():
        site.write("shop", 1)
        site.back_up()
        with patch.object(
            cluster, "start_system_from_cold_storage", side_effect=NotAllowed("starting Ray", "")
        ):
            refusal("restore", site.backup, "--data", site.folder / "restored")
        site.write("shop", 2)
        site.back_up()
    assert "Restored the backup of" in site.restore()
    assert site.rows == {"shop": [1]}


@slow
def test_slow_backup_does_not_replace_a_later_one(site):
    commit = backup_records.commit_record

    def overtaken(*arguments):
        with patch.object(backup_records, "commit_record", commit):
            site.write("shop", 2)
            site.back_up()
        commit(*arguments)

    with site.running(), patch.object(backup_records, "commit_record", overtaken):
        site.write("shop", 1)
        site.back_up()
    assert site.extract("shop") == [1, 2]


@slow
def test_record_never_hides_writes_in_cold_storage(site):
    with site.running():
        site.write("shop", 1)
        site.back_up()
    cli("cold", "copy", site.backup, site.data / "cold")
    assert not (site.data / "cold/backups").exists()
    for source in (site.backup, site.data / "cold"):
        cli("cold", "copy", source, cold := site.folder / "restored/cold")
    directory = DataDirectory(site.data)
    claim_cold_storage(directory, directory.read_contents().system_record, str(cold))
    with site.running():
        site.write("shop", 2)
    assert site.extract("shop", store=cold) == [1, 2]
    assert "already this system's cold storage" in site.restore()
    assert site.rows == {"shop": [1, 2]}


@slow
def test_damaged_record_gives_the_newest_states_and_an_unknown_one_is_refused(site):
    with site.running():
        for number in (1, 2):
            site.write("shop", number)
            site.back_up()
    record, owner = max(site.backup.glob("backups/*")), marker.read_store_owner(open_store(str(site.backup)))
    record.write_bytes(encode_envelope(b"RLCB", BackupRecord(owner.system_id, 1, {}), 2))
    assert "format version 2" in site.restore(status=None)
    record.write_bytes(record.read_bytes()[:-1])
    assert "is damaged" in site.restore()
    assert site.rows == {"shop": [1, 2]}


@slow
def test_backup_mentions_a_gap_in_its_history_and_keeps_the_times_before_it(site):
    with site.running():
        site.write("shop", 1)
        before = time.time()
        site.write("shop", 2)
        assert "gap" not in site.back_up().stderr
        site.write("shop", 3)
        inside = time.time()
        site.write("shop", 4)
        archive = site.take_snapshot("shop")
        RetentionPass(archive, time.time).delete_history_expired_at(2 * time.time())
        assert "in shop, the backup's history has a gap" in site.back_up().stderr
    assert site.extract("shop", "--timestamp", before) == [1]
    assert "lies in a gap" in refusal(
        "cold", "extract", site.backup, "shop", site.folder / "x", "--timestamp", inside
    )


@slow
def test_catalogue_with_a_corrupt_snapshot_is_restored_from_its_history(site):
    with site.running():
        site.write("shop", 1)
        chunk = str(site.take_snapshot("_registry").read_state().manifest.chunks[0].name)
        site.back_up()
        (site.backup / chunk).write_bytes(b"damaged")
        assert f"without the object {chunk}" in site.back_up().stderr
    assert f"_registry: it is restored without the object {chunk}" in site.restore(status=1)
    assert site.rows == {"shop": [1]}


@slow
def test_copy_between_backups_keeps_the_later_states(site):
    old, new = site.backup, site.folder / "new"
    with site.running():
        for number, site.backup in enumerate((old, old, new)):
            site.write("shop", number)
            site.back_up()
    for source, target in ((old, new), (new, old)):
        cli("cold", "copy", source, target)
        assert site.extract("shop", store=target) == [0, 1, 2]


@slow
@pytest.mark.parametrize("has_record", [True, False])
def test_restore_into_a_copy_of_the_backup_hides_no_damage(site, has_record):
    with site.running():
        site.write("shop", 1, 2)
        site.write("blog", 1)
        site.back_up()
        site.write("blog", 2)
        site.interrupt_backup()
    site.segments("shop")[-1].unlink()
    cli("cold", "copy", site.backup, cold := site.folder / "restored/cold")
    if not has_record:
        shutil.rmtree(cold / "backups")
    site.restore(status=1)
    assert site.rows == {"blog": [1] if has_record else [1, 2], "shop": Corrupt}


@slow
def test_passing_errors_do_not_mark_an_earlier_release_s_database_as_damaged(site):
    def failing_twice():
        def listing(store, prefix, *arguments, **options):
            if errors and store.path_or_url == str(site.backup) and site.ids["shop"] in prefix:
                raise errors.pop()
            return original(store, prefix, *arguments, **options)

        original, errors = FolderStore.list, [raylite.Unreachable("the backup", "503")] * 2
        return patch.object(FolderStore, "list", listing)

    with site.running():
        site.write("shop", 1)
        site.back_up()
        shutil.rmtree(site.backup / "backups")
        with failing_twice():
            site.interrupt_backup()
    with failing_twice():
        site.restore()
    assert site.rows == {"shop": [1]}


@slow
def test_deleted_database_stays_restorable_after_cold_storage_has_lost_it(site):
    with site.running():
        site.write("shop", 1)
        raylite.delete_database("shop")
        site.back_up()
        shutil.rmtree(site.data / "cold/databases" / site.ids["shop"])
        site.back_up()
    site.restore()
    with raylite.local(site.folder / "restored"):
        raylite.undelete_database("shop")
        assert read("shop") == [1]


@slow(except_first=True)
@pytest.mark.parametrize("erase", [True, False])
@pytest.mark.parametrize("has_earlier_state", [True, False])
@pytest.mark.parametrize("step", ["_ask_followers", "_list_entries"])
def test_database_that_goes_during_a_backup_does_not_return_with_fewer_rows(
    site, step, has_earlier_state, erase, monkeypatch
):
    """It goes after the catalogue's position is read, and after or before the databases are listed."""
    original, calls = getattr(positions, step), itertools.count(step == "_ask_followers")

    def replace_tenant():
        raylite.delete_database("gone", erase=erase)
        site.write("new", 1)

    async def late(*arguments):
        if next(calls) == 1:
            await asyncio.to_thread(replace_tenant)
        return await original(*arguments)

    with site.running():
        site.write("shop", 1)
        site.write("gone", 1)
        if has_earlier_state:
            site.back_up()
        site.write("gone", 2)
        monkeypatch.setattr(positions, step, late)
        assert {one["name"] for one in json.loads(site.back_up().stdout)} == {"_registry", "new", "shop"}
    assert "Warning" not in site.restore()
    assert site.rows == {"new": [1], "shop": [1]}
    if not erase:
        assert site.extract("gone") == [1, 2]


@slow
def test_backup_ends_although_databases_keep_going(site, monkeypatch):
    ask, numbers = positions._ask_followers, itertools.count()

    def replace_tenant(number):
        raylite.delete_database(f"trial-{number}", erase=True)
        site.write(f"trial-{number + 1}", 1)

    async def late(*arguments):
        await asyncio.to_thread(replace_tenant, next(numbers))
        return await ask(*arguments)

    with site.running():
        site.write("trial-0", 1)
        monkeypatch.setattr(positions, "_ask_followers", late)
        monkeypatch.setattr(taking, "_CATALOGUE_READS", 2)
        assert "may bring back trial-1 with fewer rows" in " ".join(site.back_up().stderr.split())


def erase_during_the_next_backup(site, name, monkeypatch):
    ask = positions._ask_followers

    async def late(*arguments):
        monkeypatch.setattr(positions, "_ask_followers", ask)
        await asyncio.to_thread(raylite.delete_database, name, erase=True)
        return await ask(*arguments)

    site.write(name, 0)
    monkeypatch.setattr(positions, "_ask_followers", late)


@slow
def test_name_that_changes_hands_during_a_backup_keeps_its_rows(site, monkeypatch):
    wake = positions.wake_and_read_positions

    def swap():
        site.write("shop-next", 1, 2, 3)
        raylite.rename_database("shop", "shop-old")
        raylite.rename_database("shop-next", "shop")

    async def late(*arguments):
        monkeypatch.setattr(positions, "wake_and_read_positions", wake)
        await asyncio.to_thread(swap)
        return await wake(*arguments)

    with site.running():
        site.write("shop", 1, 2, 3)
        raylite.create_database("shop-next")
        erase_during_the_next_backup(site, "trial", monkeypatch)
        monkeypatch.setattr(positions, "wake_and_read_positions", late)
        site.back_up()
    site.restore()
    assert site.rows == {"shop": [1, 2, 3], "shop-old": [1, 2, 3]}


@slow
@pytest.mark.parametrize("is_during", [True, False])
def test_restore_warns_of_a_database_that_was_erased_between_the_two_backups(site, is_during, monkeypatch):
    eu = site.folder / "eu-backup"
    command = ("backup", eu, "--data", site.data, "--jurisdiction", "eu")
    with site.running(jurisdictions=f"eu=local@{site.folder}/eu"):
        raylite.create_database("patients", jurisdiction="eu")
        site.write("patients", 1)
        cli(*command)
        site.write("patients", 2)
        site.back_up()
        if is_during:
            erase_during_the_next_backup(site, "patients", monkeypatch)
        else:
            raylite.delete_database("patients", erase=True)
        cli(*command)
    cli("cold", "copy", eu, new := site.folder / "eu-new")
    output = " ".join(site.restore("--jurisdiction", f"eu=local@{new}").split())
    assert "Warning: patients: " in output
    assert "If it was erased, erase it again." in output
