"""An erased archive keeps what its forks inherit, and nothing that was written after them."""

from contextlib import suppress
from functools import partial
from itertools import count

import pytest
from tests.support.cold_world import DATABASE, Crash, Log, begun, restored, run_within, snapshot_at, upload
from tests.support.marker_search import objects_with

from raylite.actors.cold import erasure, folder_store, merge, names
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.fork import fork
from raylite.actors.cold.retention import delete_archive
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


class LateDeletions:
    """A store as a replaced process uses it: its deletions of log segments arrive only with `arrive`."""

    def __init__(self, store):
        self._store, self._pending = store, []

    def __getattr__(self, name):
        return getattr(self._store, name)

    def delete(self, name):
        (self._pending.append if "/log/" in name else self._store.delete)(name)

    def arrive(self):
        for name in self._pending:
            self._store.delete(name)


def erase(store, *database_ids):
    for one in database_ids:
        erasure.erase_archive(store, one, store.time)


def attempt(work, *arguments):
    """Run a job that the registry would repeat if it lost a race."""
    with suppress(Corrupt, Unreachable):
        work(*arguments)


@pytest.mark.slow
def test_former_registry_that_still_sees_an_erased_fork_damages_no_other(log, tmp_path):
    """The fork "last" needs the whole segment, and "middle" a part of it."""
    upload(archive := begun(), log, [8])
    for name, entries in {"middle": 6, "last": 8}.items():
        fork(archive, name, log.position(entries), float)
    for at in count():
        former, current = LateDeletions(store := archive.store.copy()), LateDeletions(store)
        outer = partial(attempt, erase, former, DATABASE)
        was_within = run_within(store, outer, partial(erase, current, "last", DATABASE), at)
        current.arrive()
        former.arrive()
        check_forks(store, log, tmp_path, {"middle": 6})
        erase(store, DATABASE)
        assert [one.last_position for one, _ in Archive(store, DATABASE).list_segments()] == [log.position(6)]
        if not was_within:
            break
    assert at > 20


@pytest.mark.parametrize("entries", [4, 3], ids=["at the end of a merged segment", "inside one"])
def test_late_merge_of_a_former_primary_damages_no_fork(log, tmp_path, entries):
    upload(archive := begun(), log, [2, 4, 5, 6, 7, 8, 9, 10])
    store, end = archive.store, {log.position(10)}
    fork(archive, "fork", log.position(entries), float)
    former = Archive(late := LateDeletions(store), DATABASE)
    merge.merge_segments(former, former.list_segments(), end)
    assert any(one.entry_count == 8 for one, _ in archive.list_segments())
    erase(erasing := LateDeletions(store), DATABASE)
    merge.merge_segments(former, former.list_segments(), end)
    erasing.arrive()
    late.arrive()
    check_forks(store, log, tmp_path, {"fork": entries})
    assert objects_with(SECRET, store) == []


def test_abandoned_entries_between_inherited_ones_are_erased(log, tmp_path):
    """A recovery continues after entry 6, so the secret is in no history that the fork has."""
    upload(archive := begun(), log, [4, 8, 10])
    with Log(tmp_path / "recovered", start=log.position(6), image=log.entries[5].image) as recovered:
        recovered.empty(2)
        upload(archive, recovered, [1])
        fork(archive, "fork", recovered.end, float)
    erase(archive.store, DATABASE)
    assert objects_with(SECRET, archive.store) == []
    check_forks(archive.store, log, tmp_path, {"fork": 6})


@pytest.mark.parametrize(
    "remove", [pytest.param(erasure.erase_archive, marks=pytest.mark.slow), delete_archive]
)
def test_fork_of_a_fork_keeps_its_pin_while_their_ancestor_is_removed(store, log, tmp_path, remove):
    for at in count():
        middle = Archive(copy := store.copy(), "middle")
        goal = middle.read_state().newest_restore_point.bookmark
        outer = partial(attempt, remove, copy, DATABASE, copy.time)
        was_within = run_within(copy, outer, partial(fork, middle, "grandchild", goal, float), at)
        erase(copy, *FORKS, DATABASE)
        check_forks(copy, log, tmp_path, {"grandchild": FORKS["middle"]})
        if not was_within:
            break


def test_fork_restores_while_its_parent_is_erased(store, log, tmp_path):
    for at in count():
        copy = store.copy()
        outer = partial(check_forks, copy, log, tmp_path, {"middle": FORKS["middle"]})
        if not run_within(copy, outer, partial(erase, copy, DATABASE), at):
            break
