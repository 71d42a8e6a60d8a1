"""Taking a file back to an earlier entry by its changed pages."""

from random import Random

import pytest
from tests.support.cold_world import Log, begun, snapshot_at, upload

from raylite.actors.cold import segment, snapshot
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.fork import fork
from raylite.actors.cold.rewind import rewind
from raylite.actors.storage.files import RealFileSystem

pytestmark = pytest.mark.slow


def churn(log, chance, entries):
    while len(log.entries) < entries:
        log.fill(chance.choice((10, 3000, 40_000)))
        if chance.random() < 0.4:
            log.run("DELETE FROM t WHERE k % 3 = (SELECT max(k) % 3 FROM t)")
        if chance.random() < 0.2:
            log.run("VACUUM")


def check(archive, path, goal, newer):
    path.write_bytes(newer.image)
    pages = rewind(archive, goal.position, newer.position, RealFileSystem(), path)
    assert path.read_bytes() == goal.image
    return pages


@pytest.mark.parametrize("seed", range(6))
def test_any_later_copy_becomes_the_earlier_file_also_in_a_fork(tmp_path, monkeypatch, seed):
    chance, archive = Random(seed), begun()
    monkeypatch.setattr(snapshot, "PAGES_PER_SNAPSHOT_CHUNK", 4)
    monkeypatch.setattr("raylite.actors.cold.rewind.restore", None)
    with Log(tmp_path / "parent") as log, monkeypatch.context() as patch:
        log.begin()
        churn(log, chance, 30)
        if seed % 2:  # the segments of earlier releases list no pages
            patch.setattr(segment, "page_runs", lambda _: None)
        upload(archive, log, [4, 9, 17, 22, len(log.entries)])
    snapshot_at(archive, log, 12)
    origin = log.entries[25]
    start = fork(archive, "f0", origin.position, lambda: 0.0).snapshot_state.bookmark
    with Log(tmp_path / "fork", "f0", start=start, image=origin.image) as forked:
        churn(forked, chance, 10)
        upload(Archive(archive.store, "f0"), forked, [5, len(forked.entries)])
    for one in (log, forked) * 20:
        first, last = sorted(chance.choices(range(len(one.entries)), k=2))
        check(
            Archive(archive.store, one.database_id), tmp_path / "copy", one.entries[first], one.entries[last]
        )


def test_only_the_changed_pages_are_downloaded_unless_an_object_is_corrupt_or_missing(tmp_path):
    archive = begun()
    with Log(tmp_path) as log:
        log.begin()
        log.grow(22, 400_000)
        log.fill(10)
    names = upload(archive, log, [12, 22, 23])
    archive.store.read_bytes, goal, newer = 0, *log.entries[-2:]
    assert len(check(archive, tmp_path / "copy", goal, newer)) <= 3
    assert archive.store.read_bytes < len(goal.image) / 8
    for damage in (lambda name: archive.store.change(name, b"x"), archive.store.delete):
        damage(str(names[-1]))
        assert len(check(archive, tmp_path / "copy", goal, newer)) * 4096 == len(goal.image)
