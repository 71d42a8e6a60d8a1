"""A restore gives the system that was backed up: its settings, nothing that it had removed, and verified states."""

import shutil
import time
from unittest.mock import patch

import pytest
from tests.services.cli.lifecycle.backup_site import DAY, Site, read, upload_catalogue
from tests.support.local_cli import cli, refusal

import raylite
from raylite.actors.backup import positions, restoring, taking
from raylite.actors.backup.transfer import Transfer
from raylite.actors.cluster import recovery
from raylite.actors.cold import backup_records
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.erasure import erase_archive
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.restore import read_log
from raylite.actors.cold.retention import delete_archive
from raylite.actors.registry import registry as registry_module
from raylite.actors.registry.erasure.eraser import Eraser
from raylite.actors.startup.data_directory import DataDirectory, DirectoryContents, StoredOptions
from raylite.client import lifecycle
from raylite.client.moments import format_time_us
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import Corrupt, ParameterError, StorageFull, Unreachable

slow = pytest.mark.slow


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def set_retention(site, days):
    (directory := DataDirectory(site.data)).ensure_exists()
    directory.update_cold_retention_seconds(days * DAY)


def without_recorded_settings():
    """Let a system write the catalogue of release 0.6.0."""

    async def nothing(*_):
        pass

    return patch.object(registry_module, "record_settings", nothing)


def objects(site, name, cold="restored/cold"):
    return [one for one in (site.folder / cold).glob(f"*/{site.ids[name]}/**/*") if one.is_file()]


def flip_bit(path):
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.chmod(0o600)
    path.write_bytes(data)


def test_restore_keeps_the_retention_and_settings(site):
    set_retention(site, 90)
    with site.running(functions="off", result_rows=7):
        site.back_up()
    site.restore()
    assert site.settings.retention_seconds == 90 * DAY
    assert site.settings.config == Config(placement="shared", functions="off", result_rows=7)


@slow
def test_restore_has_the_settings_of_the_backup_and_then_those_of_the_operator(site):
    for days, rows in ((90, 7), (60, 8)):
        set_retention(site, days)
        with site.running(functions="off", result_rows=rows):
            site.back_up()
    with site.running(functions="on"):
        site.interrupt_backup()
    site.restore("--set", "query_seconds=9")
    assert site.settings.retention_seconds == 60 * DAY
    assert site.settings.config == Config(placement="shared", functions="off", result_rows=8, query_seconds=9)
    site.restore("--retention", 5, "--set", "functions=on", into="again")
    assert (site.settings.retention_seconds, site.settings.config.functions) == (5 * DAY, "on")


@slow
def test_recovery_prefers_cold_storage_to_the_nodes_and_takes_no_jurisdiction_from_it(site):
    set_retention(site, 90)
    with raylite.local(
        site.data, placement="isolated", settings={"jurisdictions": f"eu=local@{site.folder}/eu"}
    ):
        upload_catalogue()
    other = DirectoryContents(options=StoredOptions(1 << 60, DAY, Config(result_rows=1)))
    head = DataDirectory(site.folder / "head")
    recovery.begin_recovery_from_cold_storage(head, str(site.data / "cold"), [other])
    head.adopt_options([other])  # as the start does that continues the recovery
    options = head.read_contents().options
    assert (options.retention_seconds, options.config) == (90 * DAY, Config(placement="isolated"))


@slow
def test_store_without_settings_needs_a_retention_until_its_system_is_upgraded(site):
    set_retention(site, 90)
    with without_recorded_settings(), site.running():
        site.write("shop", 1)
        site.back_up()
    assert "Add --retention" in site.restore(status=3)
    with pytest.raises(ParameterError, match="Add --retention"):
        recovery.begin_recovery_from_cold_storage(
            DataDirectory(site.folder / "restored"), str(site.data / "cold"), []
        )
    assert not [one for one in (site.folder / "restored").rglob("*") if one.is_file()]
    site.restore("--retention", 45, "--set", "functions=off")
    assert (site.settings.retention_seconds, site.settings.config.functions) == (45 * DAY, "off")
    with site.running():
        site.back_up()
    site.restore(into="again")
    assert site.settings.retention_seconds == 90 * DAY


@slow
def test_system_opens_on_a_full_disk_and_records_its_settings_later(site):
    record, errors = registry_module.record_settings, [StorageFull("the journal", "it is full")]

    async def failing(*arguments):
        if errors:
            raise errors.pop()
        await record(*arguments)

    with patch.object(registry_module, "record_settings", failing), site.running(functions="off"):
        site.write("shop", 1)
        site.back_up()
    site.restore()
    assert site.settings.config.functions == "off"


@slow(except_first=True)
@pytest.mark.parametrize("kind", ["plain", "encrypted", "unfinished", "no record"])
def test_restore_copies_nothing_of_an_erased_database(site, kind, monkeypatch):
    async def unreachable(*_):
        raise Unreachable("cold storage", "503")

    monkeypatch.setenv("RAYLITE_COLD_KEY", "0a" * 32 if kind == "encrypted" else "")
    with site.running():
        site.write("shop", 1)
        site.ids["fork"] = raylite.connect("shop").fork("fork").info().database_id
        site.write("fork", 2)
        site.back_up()
        if kind == "unfinished":
            monkeypatch.setattr(limits, "ERASE_WAIT_SECONDS", 0.1)
            monkeypatch.setattr(Eraser, "_erase_cold_storage", unreachable)
        raylite.delete_database("fork", erase=True)
        site.back_up()
    if kind == "no record":
        shutil.rmtree(site.backup / "backups")
    monkeypatch.setattr(Eraser, "_erase_cold_storage", unreachable)  # it would hide what the restore copies
    site.restore()
    assert site.rows == {"shop": [1]}
    assert objects(site, "fork", "backup")
    assert not [one for one in site.folder.glob(f"restored/cold/**/{site.ids['fork']}") if one.is_file()]
    assert not objects(site, "fork")


@slow
@pytest.mark.parametrize(("days", "is_copied"), [(29, True), (31, False)])
def test_restore_copies_a_deleted_database_only_within_the_retention(site, days, is_copied):
    with site.running():
        site.write("gone", 1)
        raylite.connect("gone").fork("fork")
        site.write("gone", 2)
        raylite.delete_database("gone")
        with patch.object(taking, "wall_us", lambda: int((time.time() + days * DAY) * 1e6)):
            site.back_up()
    site.restore()
    assert site.rows == {"fork": [1]}
    assert any("snapshots" in one.parts for one in objects(site, "gone")) == is_copied
    if is_copied:
        with raylite.local(site.folder / "restored"):
            raylite.undelete_database("gone")
            assert read("gone") == [1, 2]


def fork_and_erase_parent(site, back_up, cold, **options):
    """Leave a backup that has the parent's later row in the segment that its fork inherits."""
    raylite.create_database("parent", **options)
    site.write("parent", 1)
    raylite.connect("parent").fork("fork")
    site.write("parent", "'personal'")
    archive = Archive(open_store(str(cold)), site.ids["parent"])
    state = archive.read_state()
    log = read_log(archive, state.segment_chain.ranges)
    archive.upload_segment(state.segment_chain.start_position, [one for _, chunks in log for one in chunks])
    for _, one in state.listed_segments:
        archive.store.delete(one.name)
    site.write("fork", 2, 3)
    bookmark = raylite.connect("fork").verify().bookmark
    site.write("fork", 4)
    site.take_snapshot("fork", cold)
    back_up()
    raylite.delete_database("parent", erase=True)
    return bookmark, state.newest_restore_point.bookmark


def check_only_inherited_part_is_left(site, cold, bookmark, erased):
    assert site.rows == {"fork": [1, 2, 3, 4]}
    parent = Archive(open_store(str(cold)), site.ids["parent"])
    assert not parent.list_snapshots()
    assert all(name.last_position < erased for name, _ in parent.list_segments())
    erase_archive(parent.store, parent.database_id, parent.store.now() + 2 * DAY)
    with raylite.local(site.folder / "restored"):
        assert raylite.connect("fork").at(bookmark).execute("SELECT n FROM t").rows == [(1,), (2,), (3,)]


@slow
def test_fork_of_an_erased_database_keeps_its_history_and_no_later_row_of_the_parent(site):
    with site.running():
        bookmarks = fork_and_erase_parent(site, site.back_up, site.data / "cold")
        site.back_up()
    with patch.object(Eraser, "start"):
        site.restore()
    check_only_inherited_part_is_left(site, site.folder / "restored/cold", *bookmarks)


@slow
def test_restore_removes_erased_databases_from_the_copy_of_a_jurisdiction_s_backup(site):
    def back_up():
        cli("backup", site.backup, "--data", site.data, "--exclude-jurisdiction", "eu")
        cli("backup", site.folder / "eu-backup", "--data", site.data, "--jurisdiction", "eu")

    with site.running(jurisdictions=f"eu=local@{site.folder}/eu"):
        raylite.create_database("purged", jurisdiction="eu")
        site.write("purged", 1)
        bookmarks = fork_and_erase_parent(site, back_up, site.folder / "eu", jurisdiction="eu")
        raylite.delete_database("purged", erase=True)
        site.forget("purged")
        back_up()
        raylite.create_database("new", jurisdiction="eu")
        site.write("new", 1)
        cli("backup", site.folder / "eu-backup", "--data", site.data, "--jurisdiction", "eu")
    cli("cold", "copy", site.folder / "eu-backup", new := site.folder / "eu-new")
    with patch.object(Eraser, "start"):
        site.restore("--jurisdiction", f"eu=local@{new}")
    assert not objects(site, "purged", "eu-new")
    assert objects(site, "new", "eu-new")
    check_only_inherited_part_is_left(site, new, *bookmarks)


@slow
def test_history_of_a_fork_brings_back_nothing_of_a_parent_that_the_catalogue_has_forgotten(site):
    with site.running():
        site.write("parent", 1)
        raylite.connect("parent").fork("fork")
        site.write("fork", 2)
        raylite.connect("fork").exec("VACUUM")
        site.write("fork", 3)
        assert not site.take_snapshot("fork").read_state().manifest.fork_ancestor_database_ids
        site.back_up()
        raylite.delete_database("parent", erase=True)
        site.forget("parent")
        site.back_up()
    site.restore()
    assert site.rows == {"fork": [1, 2, 3]}
    assert not objects(site, "parent")


@slow
def test_fork_of_a_purged_database_gets_its_history_although_the_retention_covers_the_tombstone(site):
    with site.running():
        site.write("parent", 1)
        raylite.connect("parent").fork("fork")
        site.write("fork", 2)
        bookmark = raylite.connect("fork").verify().bookmark
        site.write("fork", 3)
        site.take_snapshot("fork")
        raylite.delete_database("parent")
        cold = open_store(str(site.data / "cold"))
        delete_archive(cold, site.ids["parent"], cold.now())
        site.back_up()
    with patch.object(restoring, "restore_history", return_value={}):  # the system may purge it again by then
        site.restore()
    with raylite.local(site.folder / "restored"):
        assert raylite.connect("fork").at(bookmark).execute("SELECT n FROM t").rows == [(1,), (2,)]


@slow
@pytest.mark.parametrize("step", ["the restored databases", "the history"])
def test_fork_keeps_its_history_if_its_parent_is_erased_during_the_restore(site, step):
    for_each = Transfer.for_each

    def erase_first(transfer, name, *arguments):
        if name == step:
            erase_archive(transfer.target, site.ids["parent"], transfer.target.now() + 2 * DAY)
        return for_each(transfer, name, *arguments)

    with site.running(), patch.object(raylite, "delete_database"):
        bookmarks = fork_and_erase_parent(site, site.back_up, site.data / "cold")
    with patch.object(Transfer, "for_each", erase_first):
        site.restore()
    site.rows.pop("parent")
    check_only_inherited_part_is_left(site, site.folder / "restored/cold", *bookmarks)


@slow
def test_restore_reports_history_that_needs_a_parent_of_which_an_erasure_has_left_nothing(site):
    restore_history = restoring.restore_history

    def erase_first(transfer, *arguments):
        erase_archive(transfer.target, site.ids["parent"], transfer.target.now() + 2 * DAY)
        return restore_history(transfer, *arguments)

    with site.running():
        site.write("parent", 1)
        raylite.connect("parent").fork("fork")
        site.write("fork", 2)
        raylite.connect("fork").exec("VACUUM")
        site.write("fork", 3)
        site.take_snapshot("fork")
        site.back_up()
    with patch.object(restoring, "restore_history", erase_first):
        assert "for fork: its history is incomplete" in site.restore(status=1)
    assert not objects(site, "parent")


@slow
def test_repair_of_cold_storage_from_a_backup_respects_a_later_erasure(site):
    with site.running():
        site.write("gone", 1)
        site.back_up()
        raylite.delete_database("gone", erase=True)
    cli("cold", "copy", site.data / "cold", site.folder / "restored/cold")
    with patch.object(Eraser, "start"):
        assert "already this system's cold storage" in site.restore()
    assert not objects(site, "gone")


@slow(except_first=True)
@pytest.mark.parametrize("key", ["", "0a" * 32], ids=["plain", "encrypted"])
@pytest.mark.parametrize("folder", ["chunks", "log"])
def test_flipped_bit_fails_the_restore_of_its_database(site, folder, key, monkeypatch):
    monkeypatch.setenv("RAYLITE_COLD_KEY", key)
    with site.running():
        site.write("shop", 1, 2, 3)
        if folder == "chunks":  # an empty database's snapshot has none
            site.take_snapshot("shop", is_only=True)
        site.write("blog", 1)
        site.back_up()
    flip_bit(min(one for one in objects(site, "shop", "backup") if folder in one.parts))
    output = site.restore(status=1)
    assert f"shop ({site.ids['shop']}): not recovered" in output
    assert site.rows == {"blog": [1], "shop": Corrupt}


@slow
def test_flipped_bit_in_a_jurisdiction_s_backup_fails_the_restore(site):
    with site.running(jurisdictions=f"eu=local@{site.folder}/eu"):
        raylite.create_database("patients", jurisdiction="eu")
        site.write("patients", 1, 2, 3)
        site.back_up()
        cli("backup", site.folder / "eu-backup", "--data", site.data, "--jurisdiction", "eu")
    cli("cold", "copy", site.folder / "eu-backup", new := site.folder / "eu-new")
    flip_bit(min(one for one in objects(site, "patients", "eu-new") if "log" in one.parts))
    with patch("tests.services.cli.lifecycle.backup_site.read"):
        output = site.restore("--jurisdiction", f"eu=local@{new}", status=1)
    assert f"patients ({site.ids['patients']}): not recovered" in output


@slow
def test_repeated_restore_of_a_store_without_settings_guesses_no_retention(site):
    with without_recorded_settings(), site.running(jurisdictions=f"eu=local@{site.folder}/eu"):
        raylite.create_database("gone", jurisdiction="eu")
        site.write("gone", 1)
        raylite.delete_database("gone")
        site.back_up()
        cli("backup", site.folder / "eu-backup", "--data", site.data, "--jurisdiction", "eu")
    cli("cold", "copy", site.folder / "eu-backup", new := site.folder / "eu-new")
    with patch.object(restoring, "restore_jurisdiction", side_effect=Unreachable("the copy", "503")):
        site.restore("--jurisdiction", f"eu=local@{new}", "--retention", 30, status=None)
    assert "Add --retention" in site.restore("--jurisdiction", f"eu=local@{new}", status=3)
    assert objects(site, "gone", "eu-new")


@slow
def test_up_to_gap_gives_the_state_before_a_damaged_segment(site):
    with site.running():
        site.write("shop", 1, 2, 3)
        site.back_up()
    flip_bit(site.segments("shop")[-2])
    assert "shop: it is restored only up to a gap" in site.restore("--up-to-gap")
    assert site.rows == {"shop": [1]}


@slow
def test_flipped_bit_in_the_history_or_in_a_deleted_database_is_reported(site):
    with site.running():
        site.write("shop", 1, 2)
        site.take_snapshot("shop")
        site.write("gone", 1)
        raylite.delete_database("gone")
        site.back_up()
    for name in ("shop", "gone"):
        flip_bit(site.segments(name)[0])
    output = site.restore(status=1)
    assert "for shop: its history is incomplete" in output
    assert f"for {site.ids['gone']}: it cannot be undeleted" in output
    assert site.rows == {"shop": [1, 2]}


def back_up_without_the_catalogue(site):
    position = positions._position

    async def failing(name, upload):
        found = await position(name, upload)
        return positions.CommitPosition(name, None, "timed out") if name == "_registry" else found

    with patch.object(positions, "_position", failing):
        site.back_up(status=1)


@slow
def test_restore_with_an_earlier_backup_s_catalogue_fails_and_names_the_omitted_databases(site):
    with site.running():
        site.write("old", 1)
        site.write("erased", 1)
        site.back_up()
        raylite.delete_database("erased", erase=True)
        site.forget("erased")
        site.back_up()
        record = backup_records.read_last_record(open_store(str(site.backup)), lifecycle.settings().system_id)
        site.write("old", 2)
        site.write("new", 3)
        back_up_without_the_catalogue(site)
    output = site.restore(status=1)
    assert site.rows == {"old": [1, 2]}
    assert f"has its state of {format_time_us(record.began_us)}" in output
    assert f"with the ids {site.ids['new']} are not restored" in output
    assert "raylite cold extract --id" in output
    assert "erase it again" not in output
    assert site.extract(site.ids["new"], "--id") == [3]


@slow
def test_earlier_backup_s_catalogue_removes_no_newer_database_from_a_jurisdiction_s_copy(site):
    with site.running(jurisdictions=f"eu=local@{site.folder}/eu"):
        site.back_up()
        raylite.create_database("new", jurisdiction="eu")
        site.write("new", 1)
        cli("backup", site.folder / "eu-backup", "--data", site.data, "--jurisdiction", "eu")
        back_up_without_the_catalogue(site)
    cli("cold", "copy", site.folder / "eu-backup", new := site.folder / "eu-new")
    output = site.restore("--jurisdiction", f"eu=local@{new}", status=1)
    assert objects(site, "new", "eu-new")
    assert f"with the ids {site.ids['new']} are not restored" in output


def test_backup_fails_if_it_leaves_out_a_jurisdiction_that_is_not_excluded(site):
    command = ("backup", site.backup, "--data", site.data)
    eu, us = ("--exclude-jurisdiction", "eu"), ("--exclude-jurisdiction", "us")
    with site.running(jurisdictions=f"eu=local@{site.folder}/eu;us=local@{site.folder}/us"):
        assert "undefined jurisdiction 'ue'" in refusal(*command, "--exclude-jurisdiction", "ue")
        assert not site.backup.exists()
        message = cli(*command, *eu, status=1).stderr
        assert ("'us'" in message, "'eu'" in message) == (True, False)
        assert [*site.backup.glob("backups/*")], "the other databases are backed up all the same"
        cli(*command, *eu, *us)
