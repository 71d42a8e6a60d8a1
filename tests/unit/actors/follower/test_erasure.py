"""A deleted database's bytes leave the journal, and no fault during that harms another database."""

import asyncio
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from tests.support.log_disk import Disk, PowerLoss
from tests.support.log_model import DIRECTORY, OWNER, begin, chunk_of, entries, observe, opened, position_of
from tests.unit.actors.follower.journals import segment, stored
from tests.unit.actors.follower.life import INCARNATION, Life, append, play

from raylite.actors.core.log_effects import StoreDatabaseDeleted
from raylite.actors.follower import erasure
from raylite.actors.follower.erasure import JournalEraser
from raylite.actors.follower.journal import Journal
from raylite.actors.follower.records import JournalRecord
from raylite.actors.follower.scrubbing import JournalScrubber
from raylite.actors.storage.node_files import list_discarded_journals
from raylite.protocol.errors import StorageFailed
from raylite.protocol.replication import messages as m

GONE = entries("gone", 24, size=1500)
KEPT = entries("kept", 26, size=700)
DELETION = JournalRecord("gone", StoreDatabaseDeleted())


def files_with(disk, records):
    """Return the names of the files that hold any part of these entries' pages."""
    pages = [chunk_of(one).encoded[-512:] for one in records]
    parts = [page[start : start + 16] for page in pages for start in (0, 250, 496)]
    return [
        name
        for folder in (DIRECTORY, DIRECTORY / "quarantine")
        for name in disk.list_directory(folder)
        if any(part in disk.bytes_of(folder / name) for part in parts)
    ]


def interleaved(seed=0):
    """Return a disk on which two databases share several segments, and the locations of their entries."""
    disk = Disk(seed)
    _, *locations = stored(disk, begin("gone") + begin("kept"), *map(list, zip(GONE, KEPT, strict=False)))
    assert len(files_with(disk, GONE)) > 2
    return disk, locations


def scrub(journal, databases=("gone",), **options):
    return asyncio.run(JournalScrubber(journal).scrub(databases, **options))


def delete_and_scrub(journal):
    if not journal.recovered_logs["gone"].is_database_deleted:
        journal.write([DELETION])
    return scrub(journal)


def check_erased_and_whole(disk, kept):
    disk.lose_power()
    assert not files_with(disk, GONE)
    state = observe(opened(disk))
    assert state["gone"].dropped
    assert [data for _, _, data in state["kept"].chunks] == [chunk_of(one).encoded for one in kept]
    assert not disk.list_directory(DIRECTORY / "quarantine")


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("fault", ["power", "kill", "error"])
def test_fault_at_any_step_loses_no_other_entry_and_the_erasure_can_be_repeated(fault):
    for step in range(1, 1000):
        disk = Disk(step)
        journal = opened(disk)
        journal.write(begin("gone") + begin("kept"))
        for pair in zip(GONE[:-1], KEPT, strict=False):
            journal.write(pair)
        journal.write([GONE[-1], *KEPT[23:], DELETION])
        journal.sync()  # acknowledged, but no later record proves that yet
        if fault == "error":
            disk.failing = {disk.steps + step}
        else:
            disk.lose_at = disk.steps + step
        planned = disk.steps + step
        with suppress(PowerLoss, StorageFailed):
            failures = scrub(journal)
            if disk.steps < planned:
                break
            assert failures
        (disk.lose_power if fault == "power" else disk.kill)()
        assert delete_and_scrub(opened(disk)) == []
        check_erased_and_whole(disk, KEPT)
    assert step > len(GONE)
    check_erased_and_whole(disk, KEPT)


@pytest.mark.slow
def test_copies_that_interrupted_starts_leave_behind_are_erased():
    """A start copies the unsynced tail into the next segment's file. Power can fail while it does."""
    for seed in range(120):
        disk, random = Disk(seed), Random(seed)
        journal = opened(disk)
        journal.write(begin("gone") + begin("kept") + KEPT[:2])
        journal.write_sync_mark()
        journal.write(GONE[:8])
        for _ in range(2):
            random.choice((disk.kill, disk.lose_power))()
            disk.lose_at = disk.steps + random.randint(1, 9)
            with suppress(PowerLoss):
                opened(disk)
        disk.lose_power()
        assert delete_and_scrub(opened(disk)) == []
        check_erased_and_whole(disk, KEPT[:2])


def test_stale_records_in_the_next_segments_file_are_erased():
    disk, _ = interleaved()
    spare = disk.open(DIRECTORY / "spare", create=True)
    disk.pwrite(spare, chunk_of(GONE[0]).encoded, 400 << 10)  # beyond what a new segment fills with zeros
    disk.fdatasync(spare)
    assert delete_and_scrub(opened(disk)) == []
    check_erased_and_whole(disk, KEPT[:24])


def test_erasure_needs_no_free_space():
    disk, _ = interleaved()
    journal = opened(disk)
    disk.capacity = 0
    assert delete_and_scrub(journal) == []
    disk.capacity = 1 << 40
    check_erased_and_whole(disk, KEPT[:24])


@pytest.mark.parametrize("damage", ["payload", "record header", "segment header"])
def test_quarantine_loses_only_the_erased_database(damage):
    disk, locations = interleaved()
    at = locations[1][0]
    offsets = {"payload": [at.offset + 200], "record header": [at.offset], "segment header": [9, 4096 + 9]}
    for offset in offsets[damage]:
        disk.flip(segment(at.segment_number), offset)
    journal = opened(disk)
    for number in range(1, journal.newest_segment_number):
        disk.remove(segment(number))
    assert len(files_with(disk, GONE)) > 2
    assert delete_and_scrub(journal) == []
    disk.lose_power()
    assert not files_with(disk, GONE)
    assert all(files_with(disk, [one]) for one in KEPT[:24])


def test_record_that_is_damaged_after_the_scan_is_erased():
    disk, locations = interleaved()
    journal = opened(disk)
    journal.write([DELETION])
    scrubber = JournalScrubber(journal)
    asyncio.run(scrubber.scrub(["another"]))
    disk.flip(segment(1), locations[1][0].offset)
    assert asyncio.run(scrubber.scrub(["gone"])) == []
    assert not files_with(disk, GONE)
    assert all(files_with(disk, [one]) for one in KEPT[:24])


def test_unreadable_file_is_reported_and_the_others_are_scrubbed():
    disk, locations = interleaved()
    journal = opened(disk)
    disk.wear_out(segment(1), locations[1][1].offset)
    (failure,) = delete_and_scrub(journal)
    assert str(segment(1)) in failure
    assert files_with(disk, GONE) == [segment(1).name]
    assert all(files_with(disk, [one]) for one in KEPT[:24])


def test_later_erasures_read_only_their_own_records(monkeypatch):
    disk, names = Disk(), [f"tenant-{number}" for number in range(40)]
    stored(disk, *(begin(name) + entries(name, 3) for name in names))
    journal = opened(disk)
    scrubber = JournalScrubber(journal)
    reads, pread = [], disk.pread
    monkeypatch.setattr(disk, "pread", lambda *arguments: reads.append(None) or pread(*arguments))

    async def erase_one_by_one():
        for name in names:
            reads.clear()
            journal.write([JournalRecord(name, StoreDatabaseDeleted())])
            assert await scrubber.scrub([name]) == []
            assert not files_with(disk, entries(name, 3))
            assert name == names[0] or len(reads) < 10

    asyncio.run(erase_one_by_one())


def test_periodic_pass_does_not_write_again_after_a_restart():
    disk, _ = interleaved()
    delete_and_scrub(opened(disk))
    disk.kill()
    journal, steps = opened(disk), disk.steps
    assert scrub(journal, trusts_zeros=True) == []
    assert "pwrite" not in disk.log[steps:]


def test_erasure_keeps_a_late_message_from_creating_the_log():
    async def body(life):
        request = m.DeleteDatabaseLogRequest("unknown", erase=True)
        assert await life.ask(request) == m.DeleteDatabaseLogReply("unknown")
        assert (await life.ask(m.CreateLogRequest("unknown"))).is_database_deleted

    assert not play(Disk(), body).crashes


def test_erasure_covers_the_journal_of_a_discarded_system(tmp_path):
    aside = Journal.open(tmp_path / "aside-system-00/followers/0", OWNER, segment_bytes=1 << 20)
    aside.write(begin("gone") + begin("kept") + GONE + KEPT)
    aside.close()
    own = Journal.open(tmp_path / "followers/0", OWNER, segment_bytes=1 << 20)
    assert scrub(own, other_journals=list_discarded_journals(tmp_path)) == []
    own.close()
    (left,) = [one.read_bytes() for one in tmp_path.glob("aside-*/followers/0/*.journal")]
    assert not any(chunk_of(one).encoded[-16:] in left for one in GONE)
    assert all(chunk_of(one).encoded in left for one in KEPT)


async def run_periodic_passes(life: Life, count: int):
    """Run the eraser's timer `count` times, each followed by a tick."""
    sleep, passes = asyncio.sleep, iter(range(1, count + 2))

    async def next_pass(_):
        number = next(passes)
        life.logs.tick(number * 1e9)
        await sleep(0)
        if number > count:
            raise TimeoutError

    with pytest.MonkeyPatch.context() as patch, suppress(TimeoutError):
        patch.setattr(erasure.asyncio, "sleep", next_pass)
        await JournalEraser(life.logs, Path("/nonexistent")).expire_periodically()


def test_compacted_entries_leave_a_quiet_journal_which_then_does_no_io():
    disk, written = Disk(), entries("a", 3)

    async def body(life):
        await life.ask(append(0, 3, committed=3))
        await life.ask(m.CompactLogRequest("a", INCARNATION, position_of(written[-1])))
        life.logs.tick(10.0)
        assert files_with(disk, written)
        await run_periodic_passes(life, 1)
        assert not files_with(disk, written)
        steps = disk.steps
        await run_periodic_passes(life, 3)
        assert disk.steps == steps

    assert not play(disk, body).crashes
    disk.lose_power()
    assert observe(opened(disk))["a"].base == position_of(written[-1])


def test_deleted_database_leaves_a_journal_that_is_never_compacted():
    disk, _ = interleaved()

    async def body(life):
        await life.ask(m.DeleteDatabaseLogRequest("gone"))
        newest = life.journal.newest_segment_number
        await run_periodic_passes(life, 3)
        assert life.journal.newest_segment_number == newest

    assert not play(disk, body).crashes
    check_erased_and_whole(disk, KEPT[:24])


def test_full_disk_postpones_the_replacement_of_a_segment_and_rejects_nothing():
    disk = Disk()
    journal = opened(disk)
    journal.write(begin("kept"))
    disk.capacity = 0
    journal.retire_newest_segment()
    assert (journal.newest_segment_number, journal.has_disk_space) == (1, True)
    journal.write(KEPT[:3])
    journal.sync()
