"""The requests for a database follow its size and its new writes, never its age."""

import shutil
import sqlite3
from contextlib import closing
from unittest.mock import patch

import pytest
from tests.support.aging import UPLOADS_PER_DAY, Tenant
from tests.support.cold_world import DATABASE, DAY, MemoryStore

from raylite.actors.backup.verification import verify_backup
from raylite.actors.cold import copying, keys
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.catch_up import catch_up, open_archive
from raylite.actors.cold.fork import Forker, fork
from raylite.actors.cold.recovery import plan_recovery
from raylite.actors.cold.restore import restore
from raylite.actors.cold.snapshot import FilePageSource, ScrubResult
from raylite.actors.storage.directory import DatabaseDirectory
from raylite.actors.storage.files import RealFileSystem
from raylite.actors.storage.generation import DatabaseFileGeneration
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import BookmarkError


def requests_to_open(tenant):
    """Count what a recovery, a primary without a file, and its uploader send."""
    before = tenant.store.requests.copy()
    directory = DatabaseDirectory.create_and_lock(tenant.folder / "opened", 0)
    plan_recovery(open_archive(tenant.settings, DATABASE))
    empty = DatabaseFileGeneration.take_over_previous_file(directory, DATABASE)
    opened = catch_up(open_archive(tenant.settings, DATABASE), empty)
    open_archive(tenant.settings, DATABASE).read_state()
    with closing(sqlite3.connect(opened.database_path)) as connection:
        assert connection.execute("SELECT max(n) FROM t").fetchone() == (tenant.writes,)
    directory.unlock()
    shutil.rmtree(directory.path)
    sent, tenant.store.requests = tenant.store.requests - before, before
    return sent.total()


def requests_to_back_up(tenant, backup):
    source = tenant.store.copy()
    backup.requests.clear()
    copying.copy_store(source, backup, lambda *_: None, copying.select_new)
    assert not verify_backup(Archive(backup, DATABASE), tenant.log.end, tenant.folder).problem
    return (source.requests + backup.requests).total()


def billed(store):
    """Count the PUT and LIST requests. Reading the clock takes one of each."""
    return store.requests["put"] + store.requests["list"] + 2 * store.requests["now"]


@pytest.mark.parametrize(
    ("uploads", "key"),
    [
        (200, ""),
        pytest.param(3600, "", marks=pytest.mark.slow),
        pytest.param(1200, "0a" * 32, marks=pytest.mark.slow),
    ],
    ids=["short", "half a day", "encrypted"],
)
def test_uploads_and_opening_need_few_requests(uploads, key, tmp_path, monkeypatch):
    monkeypatch.setenv(keys.KEY_VARIABLE, key)
    with Tenant(tmp_path) as tenant:
        for _ in range(uploads // 200):
            tenant.write(200)
            assert requests_to_open(tenant) <= 100
        assert max(one.size_bytes for _, one in Archive(tenant.store, DATABASE).list_snapshots()) < 200_000
        assert uploads <= billed(tenant.store) <= 1.3 * uploads
        assert len(tenant.store.list("databases")) <= 50 + uploads * 3000 / (30 * UPLOADS_PER_DAY)


def counted(store, work):
    """Return the requests of `work` as a dictionary, without the calls that an object store ignores."""
    store.requests.clear()
    work()
    return {kind: count for kind, count in store.requests.items() if count and kind != "sync"}


def requests_to_download(store, database_id, path):
    directory = DatabaseDirectory.create_and_lock(path, 0)
    try:
        old = DatabaseFileGeneration.take_over_previous_file(directory, database_id)
        archive = Archive(store, database_id)
        sent = counted(store, lambda: catch_up(archive, old))
        new = DatabaseFileGeneration.take_over_previous_file(directory, database_id)
        assert new.applied_position == archive.read_state().newest_restore_point.bookmark
        return sent
    finally:
        directory.unlock()


def test_download_of_a_young_database_lists_once_and_reads_each_segment_once(tmp_path):
    with Tenant(tmp_path) as tenant:
        tenant.write(1)
        assert requests_to_download(tenant.store, DATABASE, tmp_path / "opened") == {"list": 1, "read": 2}
        tenant.write(1)
        assert requests_to_download(tenant.store, DATABASE, tmp_path / "opened") == {"list": 1, "read": 2}
        assert requests_to_download(tenant.store, DATABASE, tmp_path / "other") == {"list": 1, "read": 3}


def test_first_upload_lists_once_and_stores_a_manifest_and_a_segment(tmp_path, monkeypatch):
    store = MemoryStore()
    monkeypatch.setattr("raylite.actors.cold.access.connect_for_database", lambda *_: store)
    with Tenant(tmp_path) as tenant:
        tenant.write(1)
        assert store.requests == {"list": 1, "put": 2}


def test_further_forks_of_a_template_store_a_pin_and_a_manifest(tmp_path):
    with Tenant(tmp_path) as tenant:
        tenant.write(1)
        store, goal, forker = tenant.store, tenant.log.end, Forker()
        archive = Archive(store, DATABASE)
        state = restore(archive, goal, RealFileSystem(), tmp_path / "restored")
        with FilePageSource(tmp_path / "restored", state) as pages:
            archive.upload_snapshot(pages, (), ScrubResult(goal.sequence, has_scrubbed_pages=True))
        forker.fork(archive, "first", goal, float)
        assert counted(store, lambda: forker.fork(archive, "second", goal, float)) == {"put": 2, "read": 1}
        assert Archive(store, "second").read_state().manifest == fork(
            Archive(tenant.store.copy(), DATABASE), "second", goal, float
        )
        assert requests_to_download(store, "second", tmp_path / "opened") == {"list": 1, "read": 2}

        for name, _ in archive.list_snapshots():
            store.delete(str(name))
        with pytest.raises(BookmarkError):
            forker.fork(archive, "third", goal, float)
        assert not Archive(store, "third").list_snapshots()


def test_upload_after_a_sleep_is_one_request_and_segments_are_still_merged(tmp_path):
    with Tenant(tmp_path) as tenant:
        # A real process shares its check of the store's owner between databases.
        tenant.enter_context(
            patch("raylite.actors.cold.access.connect_for_database", lambda *_: tenant.store)
        )
        tenant.write_and_sleep()
        tenant.wait(60)
        assert counted(tenant.store, tenant.write_and_sleep) == {"put": 1}
        for _ in range(2 * limits.UPLOADS_BEFORE_MERGE):
            tenant.write_and_sleep()
        assert len(Archive(tenant.store, DATABASE).list_segments()) < 8
        assert requests_to_open(tenant) <= 30


@pytest.mark.release
@pytest.mark.timeout(3600)
def test_month_of_writes(tmp_path):
    backup, backups, opens = MemoryStore(), {}, []
    with Tenant(tmp_path) as tenant:
        for day in range(1, 31):
            tenant.write(UPLOADS_PER_DAY)
            opens.append(requests_to_open(tenant))
            if day in (2, 29):
                requests_to_back_up(tenant, backup := MemoryStore())
            elif day in (3, 30):
                backups[day] = requests_to_back_up(tenant, backup)
        print(opens, backups, tenant.store.requests, len(tenant.store.objects))
        assert max(opens) <= 100
        assert billed(tenant.store) <= 1.3 * 30 * UPLOADS_PER_DAY
        assert len(tenant.store.objects) <= 3000
        assert backups[30] <= 2 * backups[3]


@pytest.mark.slow
def test_backup_and_retention_cost_the_same_after_ten_times_the_history(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "MIN_LOG_ENTRIES_BEFORE_SNAPSHOT", 4)
    monkeypatch.setattr("tests.support.aging.ROWS", 10)
    for module in ("tests.support.cold_world", "raylite.actors.cold.listing"):
        monkeypatch.setattr(f"{module}.PAGE_OBJECTS", 100)
    costs = []
    for days in (3, 30):
        with Tenant(tmp_path / str(days), retention_days=days) as tenant:
            for day in range(days + 8):
                if day == days + 4:
                    requests_to_back_up(tenant, backup := MemoryStore())
                    tenant.store.requests.clear()
                for _ in range(4):
                    tenant.write(3)
                    tenant.wait(DAY / 4)
            costs.append((tenant.store.requests.total(), requests_to_back_up(tenant, backup)))
            snapshots = Archive(tenant.store, DATABASE).list_snapshots()
            assert 4 * days <= len(snapshots) <= 4 * (days + 5)
            assert len(tenant.store.list(f"databases/{DATABASE}/chunks")) == len(snapshots)
    assert all(old <= 1.5 * young for young, old in zip(*costs, strict=True)), costs


def test_database_without_writes_costs_few_requests_a_day(tmp_path):
    with Tenant(tmp_path) as tenant:
        tenant.write(3)
        tenant.wait(DAY)
        tenant.store.requests.clear()
        tenant.wait(10 * DAY)
        assert 0 < tenant.store.requests.total() <= 10 * 30


def test_longer_interval_saves_uploads(tmp_path):
    with Tenant(tmp_path, config=Config(upload_seconds=58)) as tenant:
        tenant.write(50)
        assert len(Archive(tenant.store, DATABASE).list_segments()) == 10


def test_database_that_only_wakes_briefly_is_merged_too(tmp_path):
    with Tenant(tmp_path) as tenant:
        for _ in range(100):
            tenant.write(1)
            tenant.restart()
        assert len(Archive(tenant.store, DATABASE).list_segments()) <= limits.UPLOADS_BEFORE_MERGE + 8


def test_segments_of_a_few_wakes_are_merged(tmp_path):
    with Tenant(tmp_path) as tenant:
        for epoch in range(2, 18):
            tenant.log.empty(epoch)
            tenant.restart()
            tenant.wait(20)
        assert len(Archive(tenant.store, DATABASE).list_segments()) < 12


@pytest.mark.slow
def test_history_that_was_never_merged_is_merged_within_a_day(tmp_path, monkeypatch):
    with Tenant(tmp_path) as tenant:
        with monkeypatch.context() as patch:
            patch.setattr("raylite.actors.cold.merge.merge_segments", lambda *_: [])
            tenant.write(1300)
        archive = Archive(tenant.store, DATABASE)
        bookmarks = [name.last_position for name, _ in archive.list_segments()]
        assert len(bookmarks) == 1300
        (tmp_path / "merged").write_bytes(b"\xff damaged")
        tenant.wait(DAY)
        assert len(archive.list_segments()) <= 10
        assert all(archive.plan_restore(one) for one in bookmarks[::50])
        assert requests_to_open(tenant) <= 40
