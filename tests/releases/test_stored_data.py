"""The data of every release opens whole."""

import json
import shutil
from importlib import metadata

import pytest
from tests.releases.stored import READ, RELEASES, rows_of, run, unpack
from tests.support.registry import all_entries

import raylite
from raylite.actors.backup.restoring import restore_history, restore_states
from raylite.actors.backup.transfer import Transfer
from raylite.actors.cold import codec, marker
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.folder_store import open_store
from raylite.actors.cold.listing import list_database_ids
from raylite.actors.cold.merge import merge_segments
from raylite.actors.cold.recovery import log_start_after_recovery
from raylite.actors.cold.restore import restore
from raylite.actors.local.system import LOCAL_NODE_ID
from raylite.actors.startup.data_directory import DataDirectory
from raylite.actors.storage.files import RealFileSystem
from raylite.cli.lifecycle.extraction import extract_database
from raylite.client.handles import open_database_handle
from raylite.protocol.errors import NotAllowed, ParameterError
from raylite.protocol.quorum import Members
from raylite.protocol.tokens import parse_token
from raylite.protocol.versions import DATA_FORMAT_VERSION
from raylite.runtime.ports.registry import GetRecoveryReport, ListStoredTokens

NEW_ROW = "INSERT INTO t (label) VALUES ('after the upgrade');"


async def databases(world):
    return {
        one.name: open_database_handle(world.runtime, one, LOCAL_NODE_ID)
        for one in await all_entries(world.surroundings.registry, seconds=60)
    }


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("fixture", ["stopped", "killed", "recovered"])
@pytest.mark.parametrize("release", RELEASES)
def test_data_directory_opens_whole(release, fixture, tmp_path):
    expected = unpack(release, fixture, tmp_path)

    async def upgraded(world):
        found = await databases(world)
        assert found.keys() == expected["sql"].keys()
        for name, sql in expected["sql"].items():
            assert await found[name].prepare(READ).raw() == rows_of(sql)
        for moment in expected["moments"]:
            database = found[moment["name"]]
            session = database.with_session(moment["bookmark"])
            # A replica may still lag behind the primary, but not behind the bookmark. Rows were only ever added.
            rows, newest = await session.prepare(READ).raw(), rows_of(expected["sql"][moment["name"]])
            assert len(rows) >= len(rows_of(moment["sql"]))
            assert rows == newest[: len(rows)]
            for past in (await database.at(moment["bookmark"]), await database.at(moment["time"])):
                assert await past.prepare(READ).raw() == rows_of(moment["sql"])
        tokens = {one.scope.value: one for one, _ in await world.ask(ListStoredTokens("", "", 10))}
        assert tokens.keys() == expected["tokens"].keys()
        assert all(
            tokens[scope].accepts_secret(parse_token(text)[1], 0)
            for scope, text in expected["tokens"].items()
        )
        for database in found.values():
            await database.prepare(NEW_ROW).run()
            assert not (await database.verify()).problems

    async def restarted(world):
        shop = (await databases(world))["shop"]
        assert await shop.prepare(READ).raw() == rows_of(expected["sql"]["shop"] + NEW_ROW)

    run(tmp_path, upgraded)
    if fixture == "killed":  # rebuild the copies from logs that mix two versions
        (tmp_path / "databases").rename(tmp_path / "old copies")
        run(tmp_path, restarted)
    assert not [*tmp_path.glob("followers/*/quarantine")]
    # Earlier releases check these two versions, and refuse the upgraded data.
    assert json.loads((tmp_path / "system.json").read_text())["version"] == DATA_FORMAT_VERSION
    newest_marker = max(tmp_path.glob("cold/successors/*"), default=tmp_path / "cold/system")
    assert codec.envelope_version(newest_marker.read_bytes()) == DATA_FORMAT_VERSION


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_backup_restores_every_database(release, tmp_path):
    expected = unpack(release, "backup", tmp_path)
    store = open_store(str(tmp_path / "copy"))
    transfer = Transfer(open_store(str(tmp_path / "cold")), store, lambda *_: None)
    if codec.envelope_version((tmp_path / "cold/system").read_bytes()) < 8:
        with pytest.raises(ParameterError, match="--retention"):
            restore_states(transfer, tmp_path, pytest.fail)
        assert not store.list("databases")
    assert not restore_states(transfer, tmp_path, pytest.fail, retention_seconds=30 * 86_400).damaged
    assert not restore_history(transfer)

    def restored(database_id):
        archive, path = Archive(store, database_id), tmp_path / database_id
        restore(archive, archive.read_state().newest_restore_point.bookmark, RealFileSystem(), path)
        return path

    catalogue = rows_of(
        "CREATE TEMP VIEW t AS SELECT id, name FROM databases",
        restored(marker.read_store_owner(store).registry_id),
    )
    found = {name: rows_of(path=restored(database_id)) for database_id, name in catalogue}
    assert found == {name: rows_of(sql) for name, sql in expected["sql"].items()}


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("release", RELEASES)
def test_backup_is_extracted_before_and_after_a_merge(release, tmp_path):
    expected = unpack(release, "backup", tmp_path)
    store, sizes = open_store(str(tmp_path / "cold")), []
    states = [(name, None, sql) for name, sql in expected["sql"].items()]
    states += [
        (one["name"], str(one[by]), one["sql"]) for one in expected["moments"] for by in ("bookmark", "time")
    ]
    for _ in range(2):
        sizes.append(len(store.list("databases")))
        for name, when, sql in states:
            extract_database(store.path_or_url, name, tmp_path / "out", when, is_id=False)
            assert rows_of(path=tmp_path / "out") == rows_of(sql)
        for archive in (Archive(store, one) for one in list_database_ids(store)):
            state = archive.read_state()
            assert merge_segments(archive, state.listed_segments, [state.segment_chain.end_position]) == []
    assert sizes[1] < sizes[0]


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_first_entry_after_a_recovery_is_recomputed_as_its_release_wrote_it(release, tmp_path):
    """A follower that missed the recovery gets this entry as the base of its log."""
    unpack(release, "recovered", tmp_path)

    async def case(world):
        recovered = (await world.ask(GetRecoveryReport())).databases
        recovered = [
            one for one in recovered if one.name in ("_registry", "shop")
        ]  # those that it has opened
        assert len(recovered) == 2
        assert recovered[0].rebuilt == DataDirectory(tmp_path).read_contents().system_record.rebuilt
        for one in recovered:
            place = log_start_after_recovery(one.rebuilt, Members(())).position
            assert [*tmp_path.glob(f"cold/databases/{one.database_id}/log/{place}.*")], one.name

    run(tmp_path, case)


def test_trial_upgrade_of_a_copy_leaves_the_original_cold_storage_alone(tmp_path):
    original, copy = tmp_path / "original", tmp_path / "copy"
    for directory in (original, copy):
        unpack("00a5567", "stopped", directory)
    shutil.copy(original / "cold.json", copy)
    with pytest.raises(NotAllowed, match="--cold"):
        run(copy)
    assert not (original / "cold/successors").exists()


def test_version_is_that_of_the_package():
    assert raylite.__version__ == metadata.version("raylite")
