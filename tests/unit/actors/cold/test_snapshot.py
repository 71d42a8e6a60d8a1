"""A snapshot reuses the unchanged chunks of the previous one, whatever their size."""

from random import Random

import pytest
from tests.support.cold_world import DATABASE, ImagePages, MemoryStore

from raylite.actors.cold import snapshot
from raylite.actors.cold.manifest import SnapshotState
from raylite.actors.cold.snapshot import ScrubResult, read_snapshot_chunk, write_snapshot
from raylite.actors.storage.wal_format import PAGE_SIZE
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(snapshot, "PAGES_PER_SNAPSHOT_CHUNK", 8)
    monkeypatch.setattr(snapshot, "_MIN_PAGES_PER_TEMPLATE_CHUNK", 2)


def write(store, pages, basis, *, is_for_forks=False):
    start = empty_log_bookmark(DATABASE)
    sequence = basis.snapshot_state.bookmark.sequence + 1 if basis else 1
    state = SnapshotState(DATABASE, Bookmark(1, sequence, start.history, start.digest), 0, len(pages))
    source = ImagePages(state, b"".join(pages))
    manifest = write_snapshot(store, source, basis, (), ScrubResult(is_for_forks=is_for_forks))
    assert b"".join(read_snapshot_chunk(store, one) for one in manifest.chunks) == source.image
    return manifest


def test_changed_small_chunks_are_joined_and_the_others_are_reused():
    chance, store = Random(1), MemoryStore()
    pages = [chance.randbytes(PAGE_SIZE) for _ in range(16)]
    first = write(store, pages, None, is_for_forks=True)
    assert [one.page_count for one in first.chunks] == [2] * 8
    for index in (3, 4, 7, 8):
        pages[index] = chance.randbytes(PAGE_SIZE)
    second = write(store, pages, first)
    reused = [(one.page_count, one in first.chunks) for one in second.chunks]
    assert reused == [(2, True), (6, False), (2, False), (2, True), (2, True), (2, True)]
    assert write(store, pages, second).chunks == second.chunks


def test_snapshots_of_a_file_that_grows_and_shrinks_have_its_pages():
    chance, store, manifest = Random(2), MemoryStore(), None
    pages = []
    for _ in range(60):
        count = max(1, len(pages) + chance.randint(-5, 6))
        pages = (pages + [bytes(PAGE_SIZE)] * 6)[:count]
        pages[chance.randrange(count)] = chance.randbytes(8).ljust(PAGE_SIZE, b"\0")
        manifest = write(store, pages, manifest, is_for_forks=chance.random() < 0.3)
        assert max(one.page_count for one in manifest.chunks) <= 8
