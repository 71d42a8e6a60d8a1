"""An erased archive keeps what its forks inherit, and nothing that was written after them."""

from itertools import count

import pytest
from tests.marker_search import objects_with
from tests.unit.cold_world import DATABASE, Crash, Log, begun, restored, snapshot_at, upload

from raylite.actors.cold import erasure, folder_store, names
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.fork import fork
from raylite.protocol.errors import Corrupt, Unreachable

SECRET = "written-after-the-forks"
FORKS = {"early": 3, "middle": 6, "late": 8}


@pytest.fixture
def log(tmp_path):
    with Log(tmp_path / "log") as made:
        made.begin()
        made.grow(8, 100)
        made.run("INSERT INTO t (x) VALUES (?)", SECRET)
        made.grow(12, 100)
        yield made


@pytest.fixture
def store(log):
    """The last two forks end inside a segment that also has the secret."""
    archive = begun()
    upload(archive, log, [4, 10, 12])
    snapshot_at(archive, log, 11)
    for name, entries in FORKS.items():
        fork(archive, name, log.position(entries), float)
    assert objects_with(SECRET, archive.store)
    return archive.store


def check_forks(store, log, path, forks=FORKS):
    for name, entries in forks.items():
        archive = Archive(store, name)
        goal = archive.read_state().newest_restore_point.bookmark
        assert restored(archive, goal, path / name) == log.entries[entries - 1].image


def test_archive_without_forks_leaves_no_object(log):
    upload(archive := begun(), log, [4, 12])
    erasure.erase_archive(archive.store, DATABASE, archive.store.time)
    assert not archive.store.objects


def test_crash_at_any_write_damages_no_fork_and_the_next_call_finishes(store, log, tmp_path):
    for writes in count(1):
        copy = store.copy()
        copy.crash_at = writes
        try:
            erasure.erase_archive(copy, DATABASE, copy.time)
        except Crash:
            check_forks(copy, log, tmp_path)
            erasure.erase_archive(copy, DATABASE, copy.time)
        assert objects_with(SECRET, copy) == []
        check_forks(copy, log, tmp_path)
        if copy.writes < writes:
            break
    assert writes > 5


def test_erasing_the_forks_releases_the_rest(store, log, tmp_path):
    erasure.erase_archive(store, DATABASE, store.time)
    left = dict(FORKS)
    for name in reversed(FORKS):
        assert erasure.read_ancestor_ids(store, name) == {DATABASE}
        for one in (name, DATABASE):
            erasure.erase_archive(store, one, store.time)
        del left[name]
        check_forks(store, log, tmp_path, left)
        ends = [one.last_position for one, _ in Archive(store, DATABASE).list_segments()]
        assert ends[-1:] == [log.position(entries) for entries in left.values()][-1:]
    assert not store.objects


def test_fork_of_a_fork_outlives_both_ancestors(store, log, tmp_path):
    middle = Archive(store, "middle")
    fork(middle, "grandchild", middle.read_state().newest_restore_point.bookmark, float)
    for one in (*FORKS, DATABASE):
        erasure.erase_archive(store, one, store.time)
    check_forks(store, log, tmp_path, {"grandchild": FORKS["middle"]})


def test_unfinished_fork_postpones_the_erasure(store):
    store.put(names.fork_retention_pin_name(DATABASE, "unfinished"), b"")
    segments = Archive(store, DATABASE).list_segments()
    with pytest.raises(Unreachable, match="being created"):
        erasure.erase_archive(store, DATABASE, store.time)
    assert Archive(store, DATABASE).list_segments() == segments
    erasure.erase_archive(store, DATABASE, store.time + 2 * 86_400)
    assert objects_with(SECRET, store) == []


def test_unreadable_fork_keeps_the_log(store):
    segments = Archive(store, DATABASE).list_segments()
    store.change(str(Archive(store, "late").list_snapshots()[0][0]), b"rotten")
    with pytest.raises(Corrupt):
        erasure.erase_archive(store, DATABASE, store.time)
    assert Archive(store, DATABASE).list_segments() == segments


def test_upload_that_a_killed_process_left_in_a_folder_is_erased(tmp_path, monkeypatch):
    store = folder_store.FolderStore(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(folder_store, "_unlink_quietly", lambda _: None)
        store.put(f"{names.snapshot_chunk_folder(DATABASE)}/0/0", b"erased")
        store.put(f"{names.snapshot_chunk_folder('another')}/0/0", b"kept")
    erasure.erase_archive(store, DATABASE, store.now())
    assert [one.read_bytes() for one in (tmp_path / "tmp").iterdir()] == [b"kept"]
