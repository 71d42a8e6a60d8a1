"""One database's archive: what it holds, what a restore reads, and that damage is found and gone round."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.cold_world import (
    DATABASE,
    Crash,
    Log,
    MemoryStore,
    begun,
    restored,
    snapshot_at,
    upload,
)

from raylite.actors.cold.archive import Archive, RestorePoint
from raylite.actors.cold.fork import fork
from raylite.actors.cold.names import SegmentName
from raylite.actors.cold.restore import restore
from raylite.actors.storage.files import RealFileSystem
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import BookmarkError, Corrupt, Unreachable
from raylite.protocol.limits import COLD_SNAPSHOT_CHUNK_BYTES, COLD_SNAPSHOT_TIMEOUT_SECONDS
from raylite.protocol.quorum import Member, Members

COUNT = 24


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Log]:
    """A database's life: two reigns, large and small entries, deletes, a VACUUM that makes it shorter."""
    with Log(tmp_path_factory.mktemp("log")) as made:
        made.begin()
        for size in (10, 2000, 60_000, 5, 9000, 2_500_000, 10, 300):
            made.fill(size)
        made.empty(3)
        made.members(Members((Member("follower:0", "a"), Member("follower:1", "b"))))
        made.run("DELETE FROM t WHERE k = 6")
        made.run("VACUUM")
        made.grow(COUNT, 3000)
        yield made


@pytest.fixture
def archive() -> Archive:
    return begun()


def store_of(archive: Archive) -> MemoryStore:
    assert isinstance(archive.store, MemoryStore)
    return archive.store


def test_an_archive_that_was_never_begun_holds_nothing() -> None:
    archive = Archive(MemoryStore(), DATABASE)
    assert archive.read_state() is None
    with pytest.raises(BookmarkError):
        archive.plan_restore(empty_log_bookmark(DATABASE))


def test_an_archive_begins_with_the_empty_database(archive: Archive, tmp_path: Path) -> None:
    held = archive.read_state()
    assert held is not None
    assert held.newest_restore_point.bookmark == empty_log_bookmark(DATABASE)
    assert restored(archive, empty_log_bookmark(DATABASE), tmp_path / "r") == EMPTY_DATABASE_FILE_CONTENT
    assert archive.upload_empty_database_snapshot() == held.manifest, "the same at each call"


@pytest.mark.parametrize("cuts", [[9, 10, COUNT], list(range(1, COUNT + 1))])
def test_every_entry_can_be_restored_byte_for_byte(
    archive: Archive, log: Log, tmp_path: Path, cuts: list[int]
) -> None:
    upload(archive, log, cuts)
    held = archive.read_state()
    assert held is not None
    assert (held.newest_restore_point.bookmark, held.newest_restore_point.time_us, held.problems) == (
        log.end,
        log.entries[-1].time_us,
        (),
    )
    for count in range(1, COUNT + 1):
        assert restored(archive, log.position(count), tmp_path / "r") == log.entries[count - 1].image


def test_a_restore_also_tells_time_epochs_and_members(archive: Archive, log: Log, tmp_path: Path) -> None:
    upload(archive, log, [10, COUNT])
    early = restore(archive, log.position(5), RealFileSystem(), tmp_path / "r")
    assert (early.epoch_starts, early.members, early.time_us) == (((1, 1),), None, log.entries[4].time_us)
    late = restore(archive, log.end, RealFileSystem(), tmp_path / "r")
    assert late.epoch_starts == ((1, 1), (3, 11))
    assert late.members == Members((Member("follower:0", "a"), Member("follower:1", "b")))


def test_a_large_entry_may_lie_in_many_segments(archive: Archive, log: Log, tmp_path: Path) -> None:
    """The entry with 2.5 MB has three pieces; what ends inside of it does not count as held."""
    large = next(n for n, one in enumerate(log.entries) if len(one.chunks) > 2)
    upload(archive, log, [large])
    after = log.position(large)
    for number, chunk in enumerate(log.entries[large].chunks):
        name = archive.upload_segment(after, [chunk])
        held = archive.read_state()
        assert held is not None
        last = number == len(log.entries[large].chunks) - 1
        assert name.ends_with_complete_entry == last
        assert held.newest_restore_point.bookmark == log.position(large + last)
        after = name.last_position
    upload(archive, log, [COUNT], large + 1)
    for count in (large, large + 1, COUNT):
        assert restored(archive, log.position(count), tmp_path / "r") == log.entries[count - 1].image


def test_a_position_inside_an_entry_is_no_bookmark_to_restore(
    archive: Archive, log: Log, tmp_path: Path
) -> None:
    large = next(n for n, one in enumerate(log.entries) if len(one.chunks) > 2)
    upload(archive, log, [large])
    inside = archive.upload_segment(log.position(large), log.entries[large].chunks[:1]).last_position
    for _ in range(2):
        with pytest.raises(BookmarkError):
            restore(archive, inside, RealFileSystem(), tmp_path / "r")
        upload(archive, log, [COUNT], large)


@pytest.mark.slow
@settings(max_examples=10)
@given(st.data())
def test_segments_that_overlap_are_one_log(
    log: Log, tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    """Two primaries in a row upload stretches that each of them cuts as it likes, from some entry on."""
    archive = begun()
    first = data.draw(st.lists(st.integers(1, COUNT), min_size=1, unique=True).map(sorted))
    begins = data.draw(st.sampled_from([0, *first]))
    second = (
        data.draw(st.lists(st.integers(begins + 1, COUNT), unique=True).map(sorted)) if begins < COUNT else []
    )
    upload(archive, log, first)
    upload(archive, log, second, begins)
    held = archive.read_state()
    assert held is not None
    reached = max([*first, *second])
    assert held.newest_restore_point.bookmark == log.position(reached)
    path = tmp_path_factory.getbasetemp() / "overlap"
    for count in {1, reached, data.draw(st.integers(1, reached))}:
        assert restored(archive, log.position(count), path) == log.entries[count - 1].image


def test_a_restore_begins_with_the_newest_snapshot_before_the_entry(archive: Archive, log: Log) -> None:
    upload(archive, log, [5, 10, 15, COUNT])
    for count in (6, 12, 20):
        snapshot_at(archive, log, count)
    for count, base, steps in ((5, 0, 1), (6, 6, 0), (11, 6, 2), (12, 12, 0), (19, 12, 2), (COUNT, 20, 1)):
        plan = archive.plan_restore(log.position(count))
        assert plan.manifest.snapshot_state.bookmark == log.position(base)
        assert len(plan.segment_chain.ranges) == steps


def test_a_snapshot_that_the_log_does_not_lead_to_is_not_made(archive: Archive, log: Log) -> None:
    upload(archive, log, [5])
    with pytest.raises(BookmarkError):
        snapshot_at(archive, log, 6)


def test_what_is_not_in_the_archive_is_refused(archive: Archive, log: Log) -> None:
    upload(archive, log, [10])
    forged = Bookmark(1, 5, log.start.history, bytes(12))
    for goal, reason in (
        (log.position(11), "is not in this database's history"),
        (forged, "is not in this database's history"),
        (empty_log_bookmark("another"), "belongs to another database"),
    ):
        with pytest.raises(BookmarkError, match=reason):
            archive.plan_restore(goal)


# Snapshots


@pytest.mark.slow
def test_a_snapshot_writes_only_what_changed_since_the_last(tmp_path: Path) -> None:
    archive = begun()
    big = Log(tmp_path / "big")
    big.run("CREATE TABLE t (k INTEGER PRIMARY KEY, x)")
    for _ in range(4):
        big.fill(3_000_000)
    upload(archive, big, [5])
    first = snapshot_at(archive, big, 5)
    before = big.image
    big.run("UPDATE t SET k = 100 WHERE k = 4")
    upload(archive, big, [6], 5)
    second = snapshot_at(archive, big, 6)
    shared = {one.name for one in first.chunks} & {one.name for one in second.chunks}
    same = [
        n for n in range(0, len(before), COLD_SNAPSHOT_CHUNK_BYTES) if chunk(before, n) == chunk(big.image, n)
    ]
    assert 0 < len(shared) == len(same) < len(second.chunks)
    assert all(one.size_bytes <= COLD_SNAPSHOT_CHUNK_BYTES + 1000 for one in second.chunks)
    assert restored(archive, big.end, tmp_path / "r") == big.image
    big.close()


def test_the_name_of_a_chunk_does_not_depend_on_its_pages(archive: Archive, log: Log) -> None:
    upload(archive, log, [5])
    copies = [Archive(store_of(archive).copy(), DATABASE) for _ in "ab"]
    first, second = (snapshot_at(one, log, 5).chunks[0] for one in copies)
    assert first.digest == second.digest
    assert first.name != second.name
    assert first.digest.hex() not in str(first.name)


@pytest.mark.slow
def test_a_chunk_that_is_named_by_its_digest_is_read_and_forked_but_not_reused(
    archive: Archive, log: Log, tmp_path: Path
) -> None:
    upload(archive, log, [10])
    first, store = snapshot_at(archive, log, 10), store_of(archive)
    old = msgspec.structs.replace(
        first, chunks=tuple(msgspec.structs.replace(one, label=b"") for one in first.chunks)
    )
    for one in first.chunks:
        store.objects[f"databases/{DATABASE}/chunks/{one.upload_id}/{one.digest.hex()}"] = store.objects.pop(
            str(one.name)
        )
    store.change(str(first.snapshot_state.name), old.encode())
    start = fork(archive, "child", log.position(10), lambda: 0.0).snapshot_state.bookmark
    assert restored(Archive(store, "child"), start, tmp_path / "fork") == log.entries[9].image
    upload(archive, log, [11], 10)  # no page changes
    assert not snapshot_at(archive, log, 11).required_object_names & old.required_object_names
    for count in (10, 11):
        assert restored(archive, log.position(count), tmp_path / str(count)) == log.entries[9].image


def chunk(image: bytes, offset: int) -> bytes:
    return image[offset : offset + COLD_SNAPSHOT_CHUNK_BYTES]


def test_a_chunk_that_is_known_to_be_corrupt_is_written_again(
    archive: Archive, log: Log, tmp_path: Path
) -> None:
    upload(archive, log, [10])
    first = snapshot_at(archive, log, 10)
    damage(store_of(archive), str(first.chunks[0].name))
    archive.upload_segment(
        log.position(10), log.entries[10].chunks
    )  # the entry that begins a reign: no page changes
    entry = log.entries[10]
    again = snapshot_at(archive, log, 11)
    assert again.chunks == first.chunks, "nobody told"
    archive.store.delete(str(again.snapshot_state.name))
    again = snapshot_at(archive, log, 11, corrupt={str(first.chunks[0].name)})
    assert again.chunks[0].name != first.chunks[0].name
    assert restored(archive, log.position(11), tmp_path / "r") == entry.image


def test_a_snapshot_that_takes_too_long_is_given_up(archive: Archive, log: Log, monkeypatch) -> None:
    upload(archive, log, [10])
    now = iter([0.0, COLD_SNAPSHOT_TIMEOUT_SECONDS + 1])
    monkeypatch.setattr("raylite.actors.cold.snapshot.boottime", lambda: next(now))
    with pytest.raises(Unreachable, match="uploading a snapshot timed out after"):
        snapshot_at(archive, log, 10)
    assert [name.bookmark for name, _ in archive.list_snapshots()] == [log.start]


@pytest.mark.slow
def test_a_snapshot_is_wanted_once_the_log_is_longer_than_the_database(tmp_path: Path) -> None:
    big = Log(tmp_path / "big")
    archive = begun()
    big.run("CREATE TABLE t (k INTEGER PRIMARY KEY, x)")
    least, wanted = 500_000, 0
    while wanted < 3:
        big.fill(100_000)
        upload(archive, big, [len(big.entries)], archived(archive, big))
        held = archive.read_state()
        assert held is not None
        bound = max(held.manifest.snapshot_chunk_bytes, least)
        assert held.needs_snapshot(least) == (held.log_bytes_after_snapshot > bound)
        assert held.log_bytes_after_snapshot < bound + 150_000
        assert not held.needs_snapshot(), "no such short log is a reason"
        if held.needs_snapshot(least):
            wanted += 1
            store_of(archive).read_bytes = 0
            restored(archive, big.end, tmp_path / "r")
            assert store_of(archive).read_bytes < 2.2 * len(big.image)
            snapshot_at(archive, big, len(big.entries))
    big.close()


def archived(archive: Archive, log: Log) -> int:
    held = archive.read_state()
    assert held is not None
    return next(
        (n for n, one in enumerate(log.entries, 1) if one.position == held.newest_restore_point.bookmark), 0
    )


def test_many_small_entries_make_a_snapshot_wanted_too(tmp_path, monkeypatch):
    monkeypatch.setattr("raylite.protocol.limits.MIN_LOG_ENTRIES_BEFORE_SNAPSHOT", 5)
    archive = begun()
    with Log(tmp_path) as log:
        log.begin()
        log.fill(40_000)
        log.grow(30, 1)
    upload(archive, log, [5])
    assert not archive.read_state().needs_snapshot()
    upload(archive, log, [6], 5)
    assert archive.read_state().needs_snapshot()
    pages = snapshot_at(archive, log, 6).snapshot_state.page_count
    upload(archive, log, [6 + pages], 6)
    assert not archive.read_state().needs_snapshot()
    upload(archive, log, [7 + pages], 6 + pages)
    assert archive.read_state().needs_snapshot(least_seconds=pages)
    assert not archive.read_state().needs_snapshot(least_seconds=60)


# Damage


def damage(store: MemoryStore, name: str) -> None:
    data = bytearray(store.objects[name][0])
    data[len(data) // 2] ^= 4
    store.change(name, bytes(data))


@pytest.fixture(scope="module")
def stored(log: Log) -> MemoryStore:
    """All of the log, with two snapshots on the way."""
    store = MemoryStore()
    archive = begun(store)
    upload(archive, log, [5, 10, 15, COUNT])
    for count in (6, 12):
        snapshot_at(archive, log, count)
    return store


@pytest.mark.slow
@given(st.data())
@settings(max_examples=60)
def test_a_restore_is_right_or_says_what_is_corrupt(
    stored: MemoryStore, log: Log, tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    store = stored.copy()
    archive = Archive(store, DATABASE)
    names = sorted(store.objects)
    for index in data.draw(st.lists(st.integers(0, len(names) - 1), min_size=1, max_size=3, unique=True)):
        old = store.objects[names[index]][0]
        at = data.draw(st.integers(0, len(old) - 1))
        other = store.objects.get(names[data.draw(st.integers(0, len(names) - 1))], (b"", 0))[0]
        match data.draw(st.sampled_from(["flip", "cut", "gone", "longer", "other"])):
            case "gone":
                store.objects.pop(names[index])
            case "flip":
                store.change(names[index], old[:at] + bytes([old[at] ^ 1 << at % 8]) + old[at + 1 :])
            case "cut":
                store.change(names[index], old[:at])
            case "longer":
                store.change(names[index], old + b"\0")
            case _:
                store.change(names[index], other)
    count = data.draw(st.integers(1, COUNT))
    path = tmp_path_factory.getbasetemp() / "damaged"
    with contextlib.suppress(Corrupt, BookmarkError):
        assert restored(archive, log.position(count), path) == log.entries[count - 1].image


@pytest.mark.slow
@pytest.mark.parametrize("what", ["manifest", "chunk", "segment"])
def test_a_restore_goes_round_what_is_corrupt(archive: Archive, log: Log, tmp_path: Path, what: str) -> None:
    """A snapshot's damage costs the way from the one before; a segment's, nothing while another holds the stretch."""
    upload(archive, log, [5, 10, COUNT])
    snapshot_at(archive, log, 6)
    newest = snapshot_at(archive, log, 12)
    (second,) = (name for name, _ in archive.list_segments() if name.last_position == log.position(10))
    name = {"manifest": newest.snapshot_state.name, "chunk": newest.chunks[0].name, "segment": second}[what]
    damage(store_of(archive), str(name))
    if what == "segment":
        upload(archive, log, [9, 14], 5)
    for count in (8, 12, COUNT):
        assert restored(archive, log.position(count), tmp_path / "r") == log.entries[count - 1].image


def test_a_corrupt_last_segment_does_not_count_as_archived(archive: Archive, log: Log) -> None:
    *_, last = upload(archive, log, [5, 10, 15])
    damage(store_of(archive), str(last))
    held = archive.read_state()
    assert held is not None
    assert held.newest_restore_point.bookmark == log.position(10)
    assert any(str(last) in one for one in held.problems)
    with pytest.raises(Corrupt, match="missing or corrupt"):
        held.check_no_gap()
    upload(archive, log, [COUNT], 10)
    held = archive.read_state()
    assert held is not None
    assert held.newest_restore_point.bookmark == log.end
    held.check_no_gap()


def test_a_gap_in_the_log_is_a_problem_and_does_not_count(archive: Archive, log: Log) -> None:
    names = upload(archive, log, [5, 10, 15])
    archive.store.delete(str(names[1]))
    held = archive.read_state()
    assert held is not None
    assert held.newest_restore_point.bookmark == log.position(5)
    assert any("has a gap after" in one for one in held.problems)


def test_an_archive_whose_snapshots_are_all_corrupt_is_not_taken_for_an_empty_one(archive: Archive) -> None:
    store = store_of(archive)
    for name, _ in archive.list_snapshots():
        damage(store, str(name))
    with pytest.raises(Corrupt):
        archive.read_state()


def test_what_is_corrupt_under_a_segment_s_name_is_replaced(archive: Archive, log: Log) -> None:
    (name,) = upload(archive, log, [5])
    damage(store_of(archive), str(name))
    upload(archive, log, [5])
    held = archive.read_state()
    assert held is not None
    assert (held.newest_restore_point.bookmark, held.problems) == (log.position(5), ())


def test_objects_with_other_names_are_left_out(archive: Archive, log: Log) -> None:
    upload(archive, log, [5])
    for name in ("log/notes.txt", "snapshots/.DS_Store", "log/zzzz/deep"):
        archive.store.put(f"databases/{DATABASE}/{name}", b"?")
    held = archive.read_state()
    assert held is not None
    assert (held.newest_restore_point.bookmark, held.problems) == (log.position(5), ())


def test_a_lost_stretch_that_a_later_epoch_replaced_is_not_followed(
    archive: Archive, log: Log, tmp_path: Path
) -> None:
    """A rebuild from cold storage alone went on at entry 8; the dead primary's last upload had reached entry 12."""
    upload(archive, log, [8, 12])
    rebuilt = Log(tmp_path / "rebuilt", start=log.position(8), image=log.entries[7].image)
    rebuilt.empty(65_539)
    rebuilt.fill(100)
    upload(archive, rebuilt, [2])
    held = archive.read_state()
    assert held is not None
    assert held.newest_restore_point.bookmark == rebuilt.end
    assert restored(archive, rebuilt.end, tmp_path / "r") == rebuilt.image
    assert restored(archive, log.position(11), tmp_path / "r") == log.entries[10].image, (
        "it can still be looked at"
    )
    rebuilt.close()


# Crash points


def life(store: MemoryStore, log: Log, done: list[str]) -> None:
    """Uploads and snapshots, with a note of what counts as held after each."""
    archive = begun(store)
    for first, end in ((0, 5), (5, 10), (10, COUNT)):
        upload(archive, log, [end], first)
        done.append(f"held {end}")
        snapshot_at(archive, log, end - 2)
        done.append(f"snapshot {end - 2}")


@pytest.mark.slow
def test_interrupted_after_any_write_all_that_counted_as_archived_can_be_restored(
    log: Log, tmp_path: Path
) -> None:
    whole = MemoryStore()
    life(whole, log, [])
    for at in range(1, whole.writes + 1):
        store = MemoryStore()
        store.crash_at = at
        done: list[str] = []
        with pytest.raises(Crash):
            life(store, log, done)
        store.crash_at = None
        check_after_crash(Archive(store, DATABASE), log, done, tmp_path / "r")
        again: list[str] = []
        life(store, log, again)
        check_after_crash(Archive(store, DATABASE), log, again, tmp_path / "r")


def check_after_crash(archive: Archive, log: Log, done: list[str], path: Path) -> None:
    held = archive.read_state()
    if held is None:
        assert done == []
        return
    counted = max((int(one.split()[1]) for one in done if one.startswith("held")), default=0)
    reached = archived(archive, log)
    assert reached >= counted
    assert held.problems == ()
    for count in {reached - reached // 2, reached} - {0}:
        assert restored(archive, log.position(count), path) == log.entries[count - 1].image


def test_an_upload_is_not_done_before_it_was_read_back(archive: Archive, log: Log) -> None:
    store = store_of(archive)

    def fail(operation: str, name: str) -> Unreachable | None:
        return Unreachable("the store", "gone") if operation == "read" and "/log/" in name else None

    store.fail = fail
    with pytest.raises(Unreachable):
        upload(archive, log, [5])
    store.fail = lambda _operation, _name: None
    assert [SegmentName.parse(one.name).last_position for one in store.list(f"databases/{DATABASE}/log")] == [
        log.position(5)
    ]


@pytest.mark.parametrize("part", ["log", "chunks", "snapshots"])
def test_what_the_store_keeps_corrupt_is_noticed_before_it_counts(
    archive: Archive, log: Log, part: str
) -> None:
    """The store takes the object and loses a bit of it; the first read shows that."""
    upload(archive, log, [5])
    store = store_of(archive)

    def lose(operation: str, name: str) -> None:
        if operation == "read" and f"/{part}/" in name and store.objects[name][1] == store.time:
            damage(store, name)
            store.time += 1

    store.time += 1
    store.fail = lose
    attempt = (
        partial(upload, archive, log, [9], 5) if part == "log" else partial(snapshot_at, archive, log, 5)
    )
    with pytest.raises(Corrupt):
        attempt()
    store.fail = lambda _operation, _name: None
    held = archive.read_state()
    assert held is not None
    assert held.newest_restore_point.bookmark == log.position(5)
    assert held.manifest.snapshot_state.bookmark == log.start


def test_inspection_reads_the_last_segment_once(log: Log, archive: Archive) -> None:
    archive.upload_segment(log.start, log.chunks(0, 3))
    store = store_of(archive).copy()
    state = Archive(store, DATABASE).read_state()
    assert state is not None
    assert state.newest_restore_point == RestorePoint(log.entries[2].position, log.entries[2].time_us)
    assert store.requests == {"list": 1, "read": 2}, "the manifest and the segment"


def test_inspection_does_not_trust_the_name_of_the_last_segment(log: Log, archive: Archive) -> None:
    name = archive.upload_segment(log.start, log.chunks(0, 3))
    store = store_of(archive)
    wrong = msgspec.structs.replace(name, last_timestamp_us=name.last_timestamp_us + 1)
    store.objects[str(wrong)] = store.objects.pop(str(name))
    state = Archive(store, DATABASE).read_state()
    assert state is not None
    assert state.newest_restore_point.bookmark == log.start
    assert state.problems
