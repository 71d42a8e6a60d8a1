"""Retention: what is old goes, what anybody still needs stays, wherever a sweep is cut."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from tests.support.cold_world import (
    DATABASE,
    DAY,
    NOW_US,
    Crash,
    ImagePages,
    Log,
    MemoryStore,
    begun,
    restored,
    run_within,
    snapshot_at,
    upload,
)

from raylite.actors.backup.expiry import delete_expired_backup_history
from raylite.actors.cold.archive import Archive
from raylite.actors.cold.fork import fork
from raylite.actors.cold.manifest import SnapshotState, read_manifest
from raylite.actors.cold.names import fork_retention_pin_name
from raylite.actors.cold.retention import RetentionPass, RetentionResult, delete_archive
from raylite.actors.cold.snapshot import write_snapshot
from raylite.actors.cold.timeline import restorable_range, restore_point_at_time
from raylite.actors.storage.wal_format import EMPTY_DATABASE_FILE_CONTENT, PAGE_SIZE
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.errors import BookmarkError, Corrupt, ParameterError
from raylite.protocol.limits import (
    COLD_RETENTION_SECONDS,
    MAX_OBJECT_STORE_CLOCK_SKEW_SECONDS,
    UNREFERENCED_OBJECT_GRACE_SECONDS,
)

FORK = "f02cf02c"
DAYS = 45
PER_DAY = 2


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Log]:
    """Two entries a day, for 45 days."""
    with Log(tmp_path_factory.mktemp("log")) as made:
        made.begin()
        while len(made.entries) < DAYS * PER_DAY:
            made.time_us += int(DAY / PER_DAY * 1e6)
            made.fill(2000)
        yield made


@pytest.fixture(scope="module")
def lived(log: Log) -> MemoryStore:
    """Cold storage on day 45, when nothing was ever removed: a segment a day, a snapshot every five days."""
    store = MemoryStore()
    archive = begun(store)
    for day in range(1, DAYS + 1):
        upload(archive, log, [day * PER_DAY], (day - 1) * PER_DAY)
        if day % 5 == 0:
            snapshot_at(archive, log, day * PER_DAY)
        store.time += DAY
    store.writes = 0
    return store


@pytest.fixture
def store(lived: MemoryStore) -> MemoryStore:
    return lived.copy()


def retention(store: MemoryStore, database_id: str = DATABASE, off: float = 0.0) -> RetentionPass:
    store.settle()
    return RetentionPass(Archive(store, database_id), lambda: store.time + off)


def check_kept(store: MemoryStore, log: Log, path: Path, days: int = 30) -> None:
    """Everything of the last `days` can be restored; what cannot be is refused, never wrong."""
    archive = Archive(store, DATABASE)
    for day in range(DAYS - days + 1, DAYS + 1, 4):
        count = day * PER_DAY
        assert restored(archive, log.position(count), path) == log.entries[count - 1].image
        found = restore_point_at_time(archive, log.entries[count - 1].time_us, NOW_US)
        assert found.bookmark == log.position(count)
    for count in (1, 9, 21):
        try:
            image = restored(archive, log.position(count), path)
        except BookmarkError:
            continue
        assert image == log.entries[count - 1].image


def test_what_is_below_the_newest_snapshot_that_is_old_enough_goes(
    store: MemoryStore, log: Log, tmp_path: Path
) -> None:
    swept = retention(store).delete_expired_history()
    archive = Archive(store, DATABASE)
    # On day 45 the snapshot of day 15 is 30 days and a bit old; that of day 20 is not.
    assert swept.oldest_kept_snapshot_name == str(archive.list_snapshots()[0][0])
    assert archive.list_snapshots()[0][0].bookmark == log.position(15 * PER_DAY)
    assert (swept.deleted_snapshot_count, swept.deleted_segment_count, swept.failure_reason) == (3, 15, "")
    assert len(archive.list_segments()) == DAYS - 15
    assert restorable_range(archive).oldest_restore_point.bookmark == log.position(15 * PER_DAY)
    check_kept(store, log, tmp_path / "r")
    with pytest.raises(BookmarkError):
        archive.plan_restore(log.position(20))


def test_a_second_retention_pass_finds_nothing_and_reads_no_chunk_again(store: MemoryStore) -> None:
    keeper = retention(store)
    assert keeper.delete_expired_history().deleted_snapshot_count == 3
    reads: list[str] = []

    def note(operation: str, name: str) -> None:
        if operation == "read" and "/chunks/" in name:
            reads.append(name)

    store.fail = note
    again = RetentionPass(
        Archive(store, DATABASE), lambda: store.time, checked=keeper.last_verified_snapshot_name
    ).delete_expired_history()
    assert (
        again.deleted_snapshot_count,
        again.deleted_segment_count,
        again.deleted_snapshot_chunk_count,
        again.failure_reason,
    ) == (0, 0, 0, "")
    assert reads == []


def test_chunks_that_only_old_manifests_named_go_and_shared_ones_stay(
    store: MemoryStore, log: Log, tmp_path: Path
) -> None:
    before = {one.name for one in store.list(f"databases/{DATABASE}/chunks")}
    swept = retention(store).delete_expired_history()
    after = {one.name for one in store.list(f"databases/{DATABASE}/chunks")}
    assert swept.deleted_snapshot_chunk_count == len(before) - len(after) > 0
    assert after == named_chunks(store)
    check_kept(store, log, tmp_path / "r")


def named_chunks(store: MemoryStore) -> set[str]:
    manifests = [read_manifest(store, name) for name, _ in Archive(store, DATABASE).list_snapshots()]
    return {str(chunk.name) for one in manifests for chunk in one.chunks}


def test_a_young_database_loses_nothing(log: Log) -> None:
    store = MemoryStore()
    archive = begun(store)
    upload(archive, log, [10, 20])
    snapshot_at(archive, log, 15)
    store.time += COLD_RETENTION_SECONDS - 1
    store.settle()
    before = dict(store.objects)
    assert retention(store).delete_expired_history() == RetentionResult()
    assert store.objects == before


def test_an_archive_without_anything_is_swept_too() -> None:
    assert retention(MemoryStore()).delete_expired_history() == RetentionResult()


@pytest.mark.parametrize(
    "off", [MAX_OBJECT_STORE_CLOCK_SKEW_SECONDS + 1, -MAX_OBJECT_STORE_CLOCK_SKEW_SECONDS - 1]
)
def test_nothing_goes_while_the_clocks_disagree(store: MemoryStore, off: float) -> None:
    store.settle()
    before = dict(store.objects)
    swept = retention(store, off=off).delete_expired_history()
    assert "the clock of cold storage memory differs" in swept.failure_reason
    assert store.objects == before
    assert retention(store, off=off * 0.99).delete_expired_history().deleted_snapshot_count == 3


def test_a_clock_that_jumps_ahead_removes_nothing_that_is_young(
    store: MemoryStore, log: Log, tmp_path: Path
) -> None:
    """Of a folder on this machine both clocks are one. Everything but the newest state was gone for good."""
    keeper = RetentionPass(Archive(store, DATABASE), lambda: store.time)
    assert keeper.delete_expired_history() == RetentionResult(), (
        "nobody knows yet for how long the clock has been right"
    )
    store.time += DAY
    assert keeper.delete_expired_history().deleted_snapshot_count == 3
    store.time += 60 * DAY
    for _ in range(3):
        assert keeper.delete_expired_history().deleted_segment_count <= 1
        store.time += DAY / 4
    store.time -= 60 * DAY
    keeper.delete_expired_history()
    check_kept(store, log, tmp_path / "r", days=28)
    assert len(store.list("times")) <= 2


def test_a_retention_shorter_than_the_grace_is_refused(store: MemoryStore) -> None:
    with pytest.raises(ParameterError, match="is shorter than the minimum of 24 hours"):
        RetentionPass(Archive(store, DATABASE), lambda: store.time, UNREFERENCED_OBJECT_GRACE_SECONDS - 1)


def test_a_run_that_is_under_way_keeps_its_chunks(store: MemoryStore) -> None:
    name = f"databases/{DATABASE}/chunks/{'e' * 16}/{'0' * 64}"
    store.put(name, b"of a run whose manifest is not written yet")
    retention(store).delete_expired_history()
    assert name in store.objects
    store.time += UNREFERENCED_OBJECT_GRACE_SECONDS
    assert retention(store).delete_expired_history().deleted_snapshot_chunk_count >= 1
    assert name not in store.objects


@pytest.mark.parametrize("kind", ["flip", "gone"])
def test_nothing_goes_unless_the_snapshot_that_stays_was_read_whole(store: MemoryStore, kind: str) -> None:
    base = next(
        read_manifest(store, name)
        for name, one in reversed(Archive(store, DATABASE).list_snapshots())
        if one.modified_at <= store.time - COLD_RETENTION_SECONDS
    )
    chunk = str(base.chunks[-1].name)
    if kind == "gone":
        store.objects.pop(chunk)
    else:
        store.change(chunk, store.objects[chunk][0][:-1] + b"?")
    store.settle()
    before = dict(store.objects)
    swept = retention(store).delete_expired_history()
    assert swept.corrupt_object_names == (chunk,)
    assert chunk in swept.failure_reason
    assert store.objects == before


def test_nothing_goes_while_the_log_has_a_gap(store: MemoryStore) -> None:
    (name, _) = Archive(store, DATABASE).list_segments()[-3]
    for manifest, _ in Archive(store, DATABASE).list_snapshots()[-1:]:
        store.objects.pop(str(manifest))
    store.objects.pop(str(name))
    store.settle()
    before = dict(store.objects)
    assert "has a gap after" in retention(store).delete_expired_history().failure_reason
    assert store.objects == before


def test_a_manifest_that_cannot_be_read_keeps_all_chunks(store: MemoryStore, log: Log) -> None:
    """Nobody knows which it names. Here it is a fork's."""
    made = fork(Archive(store, DATABASE), FORK, log.position(80), lambda: 0.0)
    store.change(str(made.snapshot_state.name), b"damaged")
    chunks = {one.name for one in store.list(f"databases/{DATABASE}/chunks")}
    swept = retention(store).delete_expired_history()
    assert swept.corrupt_object_names == (str(made.snapshot_state.name),)
    assert {one.name for one in store.list(f"databases/{DATABASE}/chunks")} == chunks


# Forks


def test_a_fork_keeps_what_it_needs_of_its_parent_and_no_more(
    store: MemoryStore, log: Log, tmp_path: Path
) -> None:
    goal = 11 * PER_DAY + 1
    made = fork(Archive(store, DATABASE), FORK, log.position(goal), lambda: 0.0)
    swept = retention(store).delete_expired_history()
    assert (swept.deleted_snapshot_count, swept.deleted_segment_count) == (3, 15 - 2)
    path = tmp_path / "r"
    for _ in range(2):
        assert (
            restored(Archive(store, FORK), made.snapshot_state.bookmark, path) == log.entries[goal - 1].image
        )
        store.time += 10 * DAY
        retention(store).delete_expired_history()
    check_kept(store, log, path, days=10)


def test_fork_that_appears_while_the_others_are_read_does_not_stop_the_pass(store, log, tmp_path):
    parent = Archive(store, DATABASE)
    goal = parent.read_state().newest_restore_point.bookmark
    fork(parent, "first", goal, lambda: 0.0)
    made = []

    def fork_meanwhile(operation, name):
        if (operation, name) == ("list", "databases/first/snapshots") and not made:
            made.append(fork(parent, "second", goal, lambda: 0.0))

    store.fail = fork_meanwhile
    assert retention(store).delete_expired_history().deleted_segment_count
    image = restored(Archive(store, "second"), made[0].snapshot_state.bookmark, tmp_path / "fork")
    assert image == restored(parent, goal, tmp_path / "parent")


def test_what_a_fork_needs_no_more_goes_with_its_pin(store: MemoryStore, log: Log, tmp_path: Path) -> None:
    goal = 11 * PER_DAY
    made = fork(Archive(store, DATABASE), FORK, log.position(goal), lambda: 0.0)
    own = Log(tmp_path / "own", FORK, start=made.snapshot_state.bookmark, image=log.entries[goal - 1].image)
    own.run("UPDATE t SET x = 'all is new'")
    archive = Archive(store, FORK)
    upload(archive, own, [1])
    image = own.image
    snapshot = archive.upload_snapshot(
        ImagePages(SnapshotState(FORK, own.end, own.time_us, len(image) // PAGE_SIZE), image)
    )
    assert snapshot.fork_ancestor_database_ids == set()
    store.time += COLD_RETENTION_SECONDS + DAY
    assert retention(store, FORK).delete_expired_history().deleted_snapshot_count == 1
    assert fork_retention_pin_name(DATABASE, FORK) in store.objects
    swept = retention(store).delete_expired_history()
    assert fork_retention_pin_name(DATABASE, FORK) not in store.objects
    assert swept.deleted_snapshot_chunk_count > 0
    assert {one.name for one in store.list(f"databases/{DATABASE}/chunks")} == named_chunks(store)
    assert restored(archive, own.end, tmp_path / "r") == image
    own.close()


def test_while_a_fork_is_made_nothing_that_it_may_need_goes(store: MemoryStore) -> None:
    store.put(fork_retention_pin_name(DATABASE, FORK), b"pin")
    kept = {one.name for kind in ("chunks", "log") for one in store.list(f"databases/{DATABASE}/{kind}")}
    assert retention(store).delete_expired_history().deleted_segment_count == 0
    assert kept <= set(store.objects)
    store.time += UNREFERENCED_OBJECT_GRACE_SECONDS
    assert retention(store).delete_expired_history().deleted_segment_count > 0, "nobody makes it any more"
    assert fork_retention_pin_name(DATABASE, FORK) not in store.objects


@pytest.mark.slow
@pytest.mark.parametrize("outer", ["sweep", "fork"])
@pytest.mark.parametrize("goal", [24, 29])
def test_a_retention_pass_and_a_fork_at_once_leave_a_whole_fork_or_none(
    lived: MemoryStore, log: Log, tmp_path: Path, outer: str, goal: int
) -> None:
    """One runs in one piece before every single call to the store that the other one makes."""
    made: list[bool] = []
    for at in range(200):
        store = lived.copy()
        sweep, branch = (
            partial(job, store) for job in (sweep_now, partial(fork_now, log.position(goal), made))
        )
        begun = run_within(store, *((sweep, branch) if outer == "sweep" else (branch, sweep)), at)
        if made.pop():
            (name, _) = Archive(store, FORK).list_snapshots()[0]
            image = restored(Archive(store, FORK), name.bookmark, tmp_path / "r")
            assert image == log.entries[goal - 1].image, f"before call {at}"
        assert restored(Archive(store, DATABASE), log.end, tmp_path / "r") == log.image
        if not begun:
            assert at > 5
            return
    pytest.fail("it makes ever more calls")


def sweep_now(store: MemoryStore) -> None:
    retention(store).delete_expired_history()


def fork_now(goal: Bookmark, made: list[bool], store: MemoryStore) -> None:
    try:
        fork(Archive(store, DATABASE), FORK, goal, lambda: 0.0)
    except (BookmarkError, Corrupt):
        made.append(False)
    else:
        made.append(True)


def test_a_fork_of_a_fork_that_is_made_during_a_retention_pass_keeps_what_its_parent_gives_up(
    store: MemoryStore, log: Log, tmp_path: Path
) -> None:
    """Between the sweep's look at the pins and its look at the fork's manifests, that fork is forked and moves on."""
    goal = 11 * PER_DAY
    made = fork(Archive(store, DATABASE), FORK, log.position(goal), lambda: 0.0)
    store.time += UNREFERENCED_OBJECT_GRACE_SECONDS + 1

    def move_on(operation: str, name: str) -> None:
        if (operation, name) == ("list", f"databases/{FORK}/snapshots"):
            store.fail = lambda _operation, _name: None
            fork(Archive(store, FORK), "5ec0", made.snapshot_state.bookmark, lambda: 0.0)
            state = SnapshotState(FORK, Bookmark(1, 2, made.snapshot_state.bookmark.history, bytes(12)), 0, 1)
            write_snapshot(store, ImagePages(state, EMPTY_DATABASE_FILE_CONTENT), None)
            store.delete(str(made.snapshot_state.name))

    store.fail = move_on
    retention(store).delete_expired_history()
    (name, _) = Archive(store, "5ec0").list_snapshots()[0]
    image = restored(Archive(store, "5ec0"), name.bookmark, tmp_path / "r")
    assert image == log.entries[goal - 1].image


# Crash points


@pytest.mark.slow
def test_interrupted_after_any_delete_all_that_is_kept_can_be_restored(
    lived: MemoryStore, log: Log, tmp_path: Path
) -> None:
    whole = lived.copy()
    fork(Archive(whole, DATABASE), FORK, log.position(23), lambda: 0.0)
    begun = whole.copy()
    retention(whole).delete_expired_history()
    deletes = len(begun.objects) - len(whole.objects)
    assert deletes > 15
    for at in range(1, deletes + 1, 3):
        store = begun.copy()
        store.crash_at = at
        with pytest.raises(Crash):
            retention(store).delete_expired_history()
        store.crash_at = None
        check_kept(store, log, tmp_path / "r")
        retention(store).delete_expired_history()
        assert store.objects.keys() == whole.objects.keys()


def expire_backup(source, backup, verified):
    backup.settle()
    ends = {one: Archive(backup, one).read_state().newest_restore_point.bookmark for one in verified}
    return delete_expired_backup_history(source, backup, ends, 30 * DAY, lambda: backup.time)


def test_backup_keeps_its_recorded_state_although_a_later_snapshot_has_aged(store, log, tmp_path):
    store.settle()
    goal = log.position(2)
    problems = delete_expired_backup_history(MemoryStore(), store, {DATABASE: goal}, 30 * DAY, store.now)
    assert "beyond the commit position" in problems[DATABASE]
    assert restored(Archive(store, DATABASE), goal, tmp_path / "r") == log.entries[1].image


def test_backup_keeps_what_a_fork_needs_although_it_has_not_copied_its_pin(store, log, tmp_path):
    start = fork(Archive(store, DATABASE), FORK, log.position(3), lambda: 0.0).snapshot_state.bookmark
    store.delete(fork_retention_pin_name(DATABASE, FORK))
    assert expire_backup(MemoryStore(), store, [DATABASE, FORK]) == {}
    assert restored(Archive(store, FORK), start, tmp_path / "fork") == log.entries[2].image


def test_backup_loses_old_records_but_never_the_last(store):
    for name in ("backups/00000000", "backups/00000001"):
        store.put(name, b"")
    store.time += 40 * DAY
    expire_backup(MemoryStore(), store, [DATABASE])
    assert [one.name for one in store.list("backups")] == ["backups/00000001"]


def test_backup_loses_expired_history_and_keeps_the_newest_state(store, log, tmp_path):
    before = len(store.list("databases"))
    assert expire_backup(MemoryStore(), store, [DATABASE]) == {}
    assert len(store.list("databases")) < before
    check_kept(store, log, tmp_path / "restored")
    store.time += 365 * DAY
    assert expire_backup(MemoryStore(), store, [DATABASE]) == {}
    assert (
        restored(Archive(store, DATABASE), log.position(DAYS * PER_DAY), tmp_path / "last")
        == log.entries[-1].image
    )


@pytest.mark.parametrize("is_purged", [False, True])
@pytest.mark.parametrize("days", [29, 31])
def test_backup_keeps_a_quiet_database_for_its_retention_after_the_deletion(store, lived, is_purged, days):
    for passed in (100, days):
        assert store.list("databases") == lived.list("databases")
        store.time += passed * DAY
        expire_backup(MemoryStore() if is_purged else lived, store, [])
    is_gone = is_purged and days > 30
    assert store.list("databases") == ([] if is_gone else lived.list("databases"))
    assert bool(store.list("deleted")) != is_gone


def test_backup_drops_a_deleted_database_of_which_cold_storage_keeps_only_what_forks_need(store, lived):
    source = lived.copy()
    for name, _ in Archive(source, DATABASE).list_snapshots():
        source.delete(str(name))
    for _ in range(2):
        store.time += 40 * DAY
        expire_backup(source, store, [])
    assert store.list("databases") == []


@pytest.mark.slow
@pytest.mark.parametrize("has_copied_pins", [False, True])
def test_backup_drops_an_erased_database_whose_fork_keeps_being_forked(store, log, tmp_path, has_copied_pins):
    erased = Archive(store, DATABASE)
    starts = {FORK: fork(erased, FORK, log.position(3), lambda: 0.0).snapshot_state.bookmark}
    for name in ("first", "second", "third", "fourth"):
        store.time += 20 * DAY
        starts[name] = fork(Archive(store, FORK), name, starts[FORK], lambda: 0.0).snapshot_state.bookmark
        if not has_copied_pins:
            store.delete(fork_retention_pin_name(DATABASE, name))
        assert expire_backup(MemoryStore(), store, starts) == {}
    assert not erased.list_snapshots()
    assert all(name.after_position < log.position(3) for name, _ in erased.list_segments())
    for name, start in starts.items():
        assert restored(Archive(store, name), start, tmp_path / name) == log.entries[2].image


@pytest.mark.parametrize("is_pinned", [False, True])
def test_next_deletion_time_predicts_each_pass(store, log, is_pinned):
    archive = Archive(store, DATABASE)
    if is_pinned:
        fork(archive, FORK, log.position(25), lambda: 0.0)
    sweeper, deletions = RetentionPass(archive, store.now), 0
    for _ in range(40):
        store.time += DAY
        due_at, before = sweeper.next_deletion_time(store.time), set(store.objects)
        sweeper.delete_history_expired_at(store.time)
        assert (due_at <= store.time) == (set(store.objects) != before)
        deletions += due_at <= store.time
    assert deletions > 1
    assert sweeper.next_deletion_time(store.time) == (store.time + 1 if is_pinned else float("inf"))
    if is_pinned:
        delete_archive(store, FORK, store.time)
        assert sweeper.next_deletion_time(store.time) <= store.time


def test_database_that_one_backup_did_not_list_yet_does_not_count_as_deleted(store):
    for listed in ([], [DATABASE], []):
        expire_backup(MemoryStore(), store, listed)
        store.time += 40 * DAY
    assert Archive(store, DATABASE).read_state()


@pytest.mark.parametrize("old_format_days", [0, 5, 25, 40])
def test_pass_reads_few_manifests_and_keeps_exactly_the_used_chunks(old_format_days, tmp_path, monkeypatch):
    monkeypatch.setattr("raylite.actors.cold.snapshot.PAGES_PER_SNAPSHOT_CHUNK", 1)
    archive = begun()
    store, read = archive.store, set()
    with Log(tmp_path) as log:
        log.begin()
        log.grow(40, 1500)
    for day in range(40):
        upload(archive, log, [day + 1], day)
        with monkeypatch.context() as patch:
            if day < old_format_days:
                patch.setattr(
                    "raylite.actors.cold.snapshot.snapshot_upload_id", lambda _: secrets.token_hex(8)
                )
            snapshot_at(archive, log, day + 1)
        store.time += DAY
    store.fail = lambda _, name: read.add(name) if "/snapshots/" in name else None
    assert (
        RetentionPass(archive, store.now).delete_history_expired_at(store.time).deleted_snapshot_count == 11
    )
    assert len(read) <= 11 + 9 or old_format_days > 10
    used = [read_manifest(store, name).required_object_names for name, _ in archive.list_snapshots()]
    assert {one.name for one in store.list(f"databases/{DATABASE}/chunks")} == set().union(*used)
