"""A start refuses a new location of cold storage that lacks data, and accepts a complete copy."""

import shutil

import pytest
from tests.support.local_cli import cli
from tests.support.waiting import wait_until

import raylite
from raylite.actors.cold import connections
from raylite.actors.startup import cold_move
from raylite.actors.startup.cold_location import claim_cold_storage
from raylite.actors.startup.data_directory import DataDirectory, StoredOptions
from raylite.client.process import process
from raylite.protocol import limits
from raylite.protocol.errors import NotAllowed
from raylite.router.background import background
from raylite.runtime.ports.registry import HibernateIfIdle

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(limits, "LOG_COMPACTION_DELAY_SECONDS", 0.01)


@pytest.fixture
def data(tmp_path):
    return DataDirectory(tmp_path / "data")


def write(data, *numbers, name="shop", **options):
    """Write rows, and wait until the database hibernates and the followers have discarded them. Return its id."""
    with raylite.connect(name, create=True, **options) as db:
        db.execute("CREATE TABLE IF NOT EXISTS t (n)")
        for number in numbers:
            db.execute(f"INSERT INTO t VALUES ({number})")
            newest = db.span().newest
        database_id = db.info().database_id
    wait_until(lambda: any(str(start) == newest for _, start in cold_move.read_log_starts(data)), 60)
    wait_until(lambda: background.run(process.peers.registry.perform(HibernateIfIdle(database_id))), 60)
    return database_id


def up(data, cold, jurisdictions="none", **options):
    connections._store_cache.clear()  # as in a new process
    return claim_cold_storage(data, data.read_contents().system_record, cold, jurisdictions, **options)


def check_refused(data, *arguments, match="lacks data", **options):
    def files():
        return {one: one.stat().st_mtime_ns for one in data.path.parent.rglob("*")}

    before = files()
    with pytest.raises(NotAllowed, match=match):
        up(data, *arguments, **options)
    assert files() == before


def rows_without_database_files(data, name="shop"):
    shutil.rmtree(data.path / "databases")
    with raylite.local(data.path):
        return [row[0] for row in raylite.connect(name).execute("SELECT n FROM t").rows]


@pytest.mark.parametrize("is_old_gone", [False, True])
def test_only_a_complete_copy_is_accepted(data, tmp_path, is_old_gone):
    with raylite.local(data.path):
        write(data, 1)
        cli("cold", "copy", "data/cold", "stale")
        shop = write(data, 2, 3)
    for copy in ("unfinished", "gap", "complete"):
        cli("cold", "copy", "data/cold", copy)
    (tmp_path / "unfinished/system").unlink()
    sorted(tmp_path.glob(f"gap/databases/{shop}/log/*"))[-2].unlink()
    if is_old_gone:
        shutil.rmtree("data/cold")
    for wrong in ("empty", "stale", "unfinished", "gap"):
        check_refused(data, wrong, match=f"`raylite cold copy {data.path}/cold {tmp_path}/{wrong}`")
    up(data, "complete")
    assert rows_without_database_files(data) == [1, 2, 3]


def test_fork_needs_the_objects_of_its_deleted_parent(data, monkeypatch):
    with raylite.local(data.path):
        parent = write(data, 1)
        raylite.connect("shop").fork("tenant")
        write(data, 2, name="tenant")
        raylite.delete_database("shop")
        wait_until(lambda: (parent, None) in cold_move.read_log_starts(data), 60)
    monkeypatch.setenv("RAYLITE_COLD_KEY", "0a" * 32)
    for copy in ("orphan", "purged"):
        cli("cold", "copy", "data/cold", copy)
    shutil.rmtree(f"orphan/databases/{parent}/log")
    shutil.rmtree(f"purged/databases/{parent}/snapshots")
    check_refused(data, "purged")  # the old location could still undelete the parent
    shutil.rmtree("data/cold")
    check_refused(data, "orphan")
    up(data, "purged")
    assert rows_without_database_files(data, "tenant") == [1, 2]


def test_cold_storage_can_be_enabled_but_off_is_no_way_around_the_check(data):
    data.ensure_installation_identity()
    up(data, "off")
    with raylite.local(data.path):
        raylite.connect("shop", create=True).exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)")
    up(data, "first")
    with raylite.local(data.path):
        write(data, 2)
    check_refused(data, "off", match="turning off cold storage")
    up(data, "off", accepts_loss=True)
    assert up(data, "") == ""
    check_refused(data, "empty")
    up(data, "first")
    assert rows_without_database_files(data) == [1, 2]


def test_new_location_of_a_jurisdiction_is_checked(data, tmp_path):
    with raylite.local(data.path, settings={"jurisdictions": f"eu=local@{tmp_path}/eu"}):
        write(data, 1, jurisdiction="eu")
        cli("cold", "copy", "eu", "stale")
        write(data, 2)
    shutil.move("eu", "moved")
    check_refused(data, "", f"eu=local@{tmp_path}/empty")
    with pytest.raises(NotAllowed, match="jurisdiction 'eu', although it lacks data"):
        raylite.local(data.path, settings={"jurisdictions": f"eu=local@{tmp_path}/stale"})
    up(data, "", f"eu=local@{tmp_path}/empty", accepts_loss=True)
    with raylite.local(data.path, settings={"jurisdictions": f"eu=local@{tmp_path}/moved"}):
        pass
    assert rows_without_database_files(data) == [1, 2]


def test_copied_directory_needs_its_cold_storage_but_not_later_writes_of_the_original(data, tmp_path):
    with raylite.local(data.path):
        write(data, 1)
    shutil.copytree("data", "copy")
    shutil.copytree("data", "partial", ignore=shutil.ignore_patterns("cold"))
    with raylite.local(data.path):
        write(data, 2)
    check_refused(DataDirectory(tmp_path / "partial"), "")
    assert rows_without_database_files(DataDirectory(tmp_path / "copy")) == [1]


def test_head_without_journals_checks_those_of_the_storage_nodes(data, tmp_path):
    with raylite.local(data.path):
        write(data, 1)
        cli("cold", "copy", "data/cold", "stale")
        write(data, 2)
    head = DataDirectory(tmp_path / "head")
    head.ensure_installation_identity([data.read_contents()])
    nodes = {"read_log_starts": lambda: cold_move.read_log_starts(data)}
    check_refused(head, "stale", **nodes)
    # The other nodes use the same path for another folder.
    head.store_options(StoredOptions(1, cold=f"{tmp_path}/unmounted"))
    check_refused(head, "unmounted", **nodes)
    # This head remembers a location from which another node has moved the system.
    head.set_cold_storage_address(f"{tmp_path}/stale")
    check_refused(head, "", **nodes)
    up(head, "data/cold", **nodes)
    up(head, "", read_log_starts=lambda: pytest.fail("an ordinary start reads the journals twice"))


@pytest.mark.parametrize("location", ["data/cold", "new", "backup"])
def test_database_files_refill_lost_cold_storage(data, location):
    with raylite.local(data.path):
        write(data, 1)
        cli("cold", "copy", "data/cold", "backup")
        write(data, 2)
    shutil.rmtree("data/cold")
    up(data, location, accepts_loss=True)
    with raylite.local(data.path):
        assert not raylite.connect("shop").verify().problems
        background.run(process.peers.call("registry", "flush_to_cold_storage"))
    assert rows_without_database_files(data) == [1, 2]
