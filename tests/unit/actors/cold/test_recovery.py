"""A database of which only its archive is left: how far it is rebuilt, and that nothing of old times comes after it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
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

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.fork import fork
from raylite.actors.cold.names import recovery_staging_folder
from raylite.actors.cold.recovery import (
    RecoveryStagingStore,
    log_start_after_recovery,
    plan_recovery,
    upload_epoch_start_entry,
)
from raylite.actors.core.history import LogHistory
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import BookmarkError, Corrupt
from raylite.protocol.limits import EPOCHS_SKIPPED_ON_COLD_RECOVERY
from raylite.protocol.quorum import Member, Members
from raylite.protocol.rebuilt import RecoveryPoint

COUNT = 12
MEMBERS = Members(tuple(Member(f"follower:{n}", f"new{n}") for n in range(5)))


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Log]:
    """Three reigns, of four entries each."""
    with Log(tmp_path_factory.mktemp("log")) as made:
        made.begin()
        made.grow(4, 5000)
        for epoch in (2, 5):
            made.empty(epoch)
            made.grow(len(made.entries) + 3, 5000)
        assert len(made.entries) == COUNT
        yield made


def position_of(rebuilt: RecoveryPoint) -> Bookmark:
    return log_start_after_recovery(rebuilt, MEMBERS).position


@pytest.mark.parametrize("snapshot", [0, 3])
def test_it_goes_on_after_the_newest_entry_that_is_archived_far_above_all_epochs(
    log: Log, tmp_path: Path, snapshot: int
) -> None:
    archive = begun()
    upload(archive, log, [4, 7, 10])
    if snapshot:
        snapshot_at(archive, log, snapshot)
    found = plan_recovery(archive)
    assert (found.bookmark, found.time_us) == (str(log.position(10)), log.entries[9].time_us)
    assert found.epochs == ((1, 1), (2, 5), (5, 9))
    assert found.epoch == 5 + EPOCHS_SKIPPED_ON_COLD_RECOVERY
    upload_epoch_start_entry(archive, found)
    base = log_start_after_recovery(found, MEMBERS)
    assert (base.position.epoch, base.position.sequence) == (found.epoch, 11)
    assert base.epoch_table == (*found.epochs, (found.epoch, 11))
    assert base.members == MEMBERS
    held = archive.read_state()
    assert held is not None
    assert (held.newest_restore_point.bookmark, held.problems) == (base.position, ())
    assert restored(archive, base.position, tmp_path / "r") == log.entries[9].image
    assert restored(archive, log.position(6), tmp_path / "r") == log.entries[5].image, (
        "what was is still there"
    )


def test_whatever_a_primary_of_old_times_uploads_later_counts_for_nothing(log: Log, tmp_path: Path) -> None:
    archive = begun()
    upload(archive, log, [4, 7])
    found = plan_recovery(archive)
    upload_epoch_start_entry(archive, found)
    upload(archive, log, [9, COUNT], 7)
    late = Log(tmp_path / "late", start=log.position(7), image=log.entries[6].image)
    late.empty(found.epoch - 1)
    archive.upload_segment(log.position(7), late.chunks())
    late.close()
    held = archive.read_state()
    assert held is not None
    assert (held.newest_restore_point.bookmark, held.problems) == (position_of(found), ())
    with Log(tmp_path / "own", start=position_of(found), image=log.entries[6].image) as own:
        own.empty(found.epoch + 1)
        own.run("DELETE FROM t WHERE k > 1")
        upload(archive, own, [2])
        held = archive.read_state()
        assert held is not None
        assert held.newest_restore_point.bookmark == own.end
        assert restored(archive, own.end, tmp_path / "r") == own.image


@pytest.mark.slow
def test_the_lost_part_of_an_entry_that_was_not_uploaded_whole_is_left_out(tmp_path: Path) -> None:
    with Log(tmp_path / "log") as log:
        log.begin()
        log.fill(100)
        log.fill(3_000_000)
        assert len(log.entries[3].chunks) > 2
        archive = begun()
        archive.upload_segment(log.start, log.chunks(0, 3) + list(log.entries[3].chunks[:2]))
        found = plan_recovery(archive)
        assert found.bookmark == str(log.position(3))
        upload_epoch_start_entry(archive, found)
        held = archive.read_state()
        assert held is not None
        assert held.newest_restore_point.bookmark == position_of(found)
        assert restored(archive, position_of(found), tmp_path / "r") == log.entries[2].image
        with Log(tmp_path / "own", start=position_of(found), image=log.entries[2].image) as own:
            own.empty(found.epoch + 1)
            own.fill(100)
            upload(archive, own, [2])
            made = fork(archive, "f02cf02c", own.end, lambda: 0.0)
            copy = Archive(archive.store, "f02cf02c")
            assert restored(copy, made.snapshot_state.bookmark, tmp_path / "fork") == own.image


def test_what_a_rebuild_rescued_is_no_part_of_the_log_before_it_is_kept(log: Log, tmp_path: Path) -> None:
    """The quorum that was taken for lost came back, and had other entries behind the same place."""
    archive = begun()
    upload(archive, log, [4])
    rescue = RecoveryStagingStore(archive.store, DATABASE)
    upload(Archive(rescue, DATABASE), log, [7, 9], 4)
    assert plan_recovery(Archive(rescue, DATABASE)).bookmark == str(log.position(9))
    held = archive.read_state()
    assert held is not None
    assert (held.newest_restore_point.bookmark, held.problems) == (log.position(4), ())
    store = archive.store
    assert isinstance(store, MemoryStore)
    for at in range(1, 4):
        store.writes, store.crash_at = 0, at
        with pytest.raises(Crash):
            rescue.publish_staged_segments()
    store.crash_at = None
    rescue.publish_staged_segments()
    assert restored(archive, log.position(9), tmp_path / "r") == log.entries[8].image
    assert not store.list(recovery_staging_folder(DATABASE))


def test_interrupted_after_any_write_the_next_attempt_holds_the_same(log: Log) -> None:
    for beginning in (False, True):
        lived = begun() if beginning else Archive(MemoryStore(), DATABASE)
        if beginning:
            upload(lived, log, [4, 7])
        found, store = plan_recovery(lived), lived.store
        assert isinstance(store, MemoryStore)
        for at in attempts(store, found):
            assert at < 20
        held = Archive(store, DATABASE).read_state()
        assert held is not None
        assert held.newest_restore_point.bookmark == position_of(found)


def attempts(store: MemoryStore, found: RecoveryPoint) -> Iterator[int]:
    """Attempts that are cut one write later each, all on the same store, until one comes to its end."""
    at = 0
    while True:
        at += 1
        store.writes, store.crash_at = 0, at
        try:
            upload_epoch_start_entry(Archive(store, DATABASE), found)
        except Crash:
            yield at
        else:
            store.crash_at = None
            return


def test_what_was_never_uploaded_begins_empty_and_says_so(tmp_path: Path) -> None:
    archive = Archive(MemoryStore(), DATABASE)
    found = plan_recovery(archive)
    assert found == RecoveryPoint(str(empty_log_bookmark(DATABASE)), 0, (), EPOCHS_SKIPPED_ON_COLD_RECOVERY)
    upload_epoch_start_entry(archive, found)
    assert position_of(found).sequence == 1
    held = archive.read_state()
    assert held is not None
    assert held.newest_restore_point.bookmark == position_of(found)


def test_a_log_without_the_snapshot_before_it_is_corruption_and_no_empty_database(log: Log) -> None:
    archive = begun()
    upload(archive, log, [4])
    for name, _ in archive.list_snapshots():
        archive.store.delete(str(name))
    with pytest.raises(Corrupt, match="the snapshot that they start from is missing"):
        plan_recovery(archive)


def test_bookmarks_up_to_the_last_upload_stand_and_later_ones_are_called_lost(log: Log) -> None:
    archive = begun()
    upload(archive, log, [6])
    base = log_start_after_recovery(plan_recovery(archive), MEMBERS)
    history = LogHistory(base.position, base.epoch_table)
    for count in range(1, 7):
        history.check_bookmark(log.position(count))
    for count in range(7, COUNT + 1):
        with pytest.raises(BookmarkError, match="was lost when this database was rebuilt"):
            history.check_bookmark(log.position(count))
    unknown = Bookmark(77, 400, log.start.history, bytes(12))
    with pytest.raises(BookmarkError, match="was lost"):
        history.check_bookmark(unknown)
    other = Bookmark(4, 2, log.start.history, bytes(12))
    with pytest.raises(BookmarkError, match="not in this database's history"):
        history.check_bookmark(other)


def test_a_second_rebuild_goes_on_above_the_first(log: Log) -> None:
    archive = begun()
    upload(archive, log, [6])
    first = plan_recovery(archive)
    upload_epoch_start_entry(archive, first)
    second = plan_recovery(archive)
    assert second.bookmark == str(position_of(first))
    assert second.epoch == first.epoch + EPOCHS_SKIPPED_ON_COLD_RECOVERY
    base = log_start_after_recovery(second, MEMBERS)
    assert [epoch for epoch, _ in base.epoch_table] == [1, 2, first.epoch, second.epoch]
