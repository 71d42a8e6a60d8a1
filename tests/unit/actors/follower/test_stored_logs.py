"""The logs of a follower's journal: one sync for all that comes in a turn, answers after it, in order.

A disk that fails ends the process, for only its next start knows what it holds; a full one takes nothing half.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence

import pytest
from tests.support.log_disk import Disk
from tests.support.log_model import (
    DIRECTORY,
    begin,
    checkpoint_of,
    chunk_of,
    entries,
    entry,
    opened,
    position_of,
)
from tests.unit.actors.follower.journals import stored
from tests.unit.actors.follower.life import ENTRIES, INCARNATION, Life, append, play

from raylite.actors.core.log_effects import StoreLogBase
from raylite.actors.core.log_index import JournalRecordLocation
from raylite.actors.follower import checkpoint
from raylite.actors.follower.checkpoint import make_deleted_database_entry
from raylite.actors.follower.records import JournalRecord, StoreFollowerJoined
from raylite.actors.follower.segment import segment_path
from raylite.protocol.bookmark import empty_log_bookmark
from raylite.protocol.errors import StorageFailed
from raylite.protocol.query import Failure
from raylite.protocol.quorum import Member, Members
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.log_base import LogBase
from raylite.runtime.stream.codec import WireMessage


def numbers(answers: list[WireMessage]) -> list[int]:
    """Of which appends these are the answers."""
    return [one.message_number for one in answers if isinstance(one, m.AppendReply)]


def test_what_comes_in_one_turn_is_synced_once_and_answered_in_order_after_that() -> None:
    disk = Disk()

    async def body(life: Life) -> None:
        steps = len(disk.log)
        asked = [life.ask(append(number, number + 1)) for number in range(10)]
        asked.append(life.ask(append(10, 10, number=11)))
        assert "fdatasync" not in disk.log[steps:]
        await asyncio.gather(*asked)
        assert disk.log[steps:].count("fdatasync") == 1
        assert numbers(life.answers) == list(range(1, 12))

    play(disk, body)
    disk.lose_power()
    assert len(opened(disk).recovered_logs["a"].log_index.chunks) == 10


def test_an_answer_for_which_nothing_was_written_touches_no_disk() -> None:
    disk = Disk()

    async def body(life: Life) -> None:
        steps = disk.steps
        await life.ask(append(0, 0, number=1))
        assert disk.steps == steps

    play(disk, body)


def test_committed_marks_alone_are_written_and_not_synced() -> None:
    disk = Disk()

    async def body(life: Life) -> None:
        await life.ask(append(0, 1))
        steps = len(disk.log)
        await life.ask(append(1, 1, committed=1))
        assert disk.log[steps:] == ["pwrite"]

    play(disk, body)


def test_a_full_disk_takes_what_trims_a_log_however_many_reigns_that_log_tells_of() -> None:
    """What would have given room back was refused for lack of room."""
    disk = Disk()
    made = entries("a", 1200, size=1024)
    reigns = LogBase(
        position_of(made[0]),
        Members((Member("follower:1", INCARNATION),)),
        tuple((epoch, 1) for epoch in range(1, 200)),
    )

    async def main() -> None:
        stored(disk, [*begin("a"), JournalRecord("a", StoreLogBase(reigns))])
        life, end, answer = Life(disk, 1 << 20), reigns.position, None
        disk.capacity = 0
        for one in made[1:]:
            position = position_of(one)
            sent = m.AppendRequest("a", INCARNATION, 1, 300, "", end, [chunk_of(one).encoded], position, end)
            answer = await life.ask(sent)
            if isinstance(answer, m.DiskFull):
                break
            end = position
        assert isinstance(answer, m.DiskFull)
        assert await life.ask(
            m.CompactLogRequest("a", INCARNATION, position_of(made[9]))
        ) == m.CompactLogReply("a", position_of(made[9]))
        assert not life.crashes

    asyncio.run(main())


def test_a_full_disk_gives_back_what_nobody_needs() -> None:
    """That needs a checkpoint, for which there was no room."""
    disk = Disk()

    async def main() -> None:
        stored(disk, begin("a"))
        life = Life(disk, 24 << 10)
        trimmed = end = empty_log_bookmark("a")
        for one in entries("a", 100, size=1024):
            position = position_of(one)
            sent = m.AppendRequest("a", INCARNATION, 1, 300, "", end, [chunk_of(one).encoded], position, end)
            assert isinstance(await life.ask(sent), m.AppendReply)
            trimmed, end = end, position
        disk.capacity = 0
        assert isinstance(await life.ask(m.CompactLogRequest("a", INCARNATION, trimmed)), m.CompactLogReply)
        first = life.journal.oldest_segment_number
        life.logs.tick(1000.0)
        assert first < life.journal.oldest_segment_number == life.journal.newest_segment_number
        assert not life.crashes

    asyncio.run(main())


def test_a_journal_that_is_left_idle_says_on_disk_up_to_where_it_is_synced() -> None:
    disk = Disk()

    async def body(life: Life) -> None:
        await life.ask(append(0, 1))
        assert life.journal.needs_sync_mark
        life.logs.tick(1.0)
        assert life.journal.needs_sync_mark, "it was just written to"
        life.logs.tick(2.0)
        assert not life.journal.needs_sync_mark

    play(disk, body)


def test_a_full_disk_takes_no_append_and_changes_no_log_and_goes_on_once_there_is_room() -> None:
    disk = Disk()

    async def body(life: Life) -> None:
        await life.ask(append(0, 1))
        disk.capacity = 0
        joined, end = await life.ask(m.CreateLogRequest("b")), empty_log_bookmark("b")
        assert isinstance(joined, m.CreateLogReply)
        answers: list[WireMessage] = []
        for one in map(chunk_of, entries("b", 60)):
            position = one.chunk.position
            sent = m.AppendRequest(
                "b", joined.incarnation, 7, 1, "", end, [one.encoded], position, empty_log_bookmark("b")
            )
            answers.append(await life.ask(sent))
            end = position
        assert isinstance(answers[0], m.AppendReply)
        assert answers[-1] == m.DiskFull("b", 7, 1)
        assert life.logs.disk_full_error
        assert await life.ask(append(1, 2)) == m.DiskFull("a", 2, 1)
        beat = await life.ask(append(1, 1, number=3, committed=1))
        assert isinstance(beat, m.AppendReply)
        assert not beat.has_space
        promised = await life.ask(m.EpochPromiseRequest("a", INCARNATION, 4, 2, "directory"))
        assert isinstance(promised, m.EpochPromiseReply), "small records have room for longer"
        assert promised.tail == position_of(ENTRIES[0])
        disk.capacity = 1 << 30
        life.logs.tick(10.0)
        assert life.logs.disk_full_error is None
        assert isinstance(await life.ask(append(1, 2, epoch=2)), m.AppendReply)

    assert not play(disk, body).crashes
    disk.lose_power()
    found = opened(disk).recovered_logs["a"]
    assert (found.promised_epoch, len(found.log_index.chunks)) == (2, 2)


def test_a_disk_without_any_room_refuses_each_request_that_would_change_something() -> None:
    disk = Disk()

    async def body(life: Life) -> None:
        await life.ask(append(0, 1))
        disk.capacity = 0
        epoch = 2
        while isinstance(
            answer := await life.ask(m.EpochPromiseRequest("a", INCARNATION, 1, epoch, "directory")),
            m.EpochPromiseReply,
        ):
            epoch += 1
        assert answer == m.DiskFull("a", 1, epoch)
        assert isinstance(await life.ask(m.CreateLogRequest("b")), Failure)
        assert isinstance(await life.ask(m.DeleteDatabaseLogRequest("a")), Failure)
        held = await life.ask(m.LogStatusRequest("a"))
        assert isinstance(held, m.LogStatusReply)
        assert held.promised_epoch == epoch - 1

    assert not play(disk, body).crashes


@pytest.mark.parametrize("after", [0, 1])
def test_a_disk_that_fails_ends_the_process_and_answers_nobody(after: int) -> None:
    """At the write, or at the sync."""
    disk = Disk()

    async def body(life: Life) -> None:
        disk.failing = {disk.steps + 1 + after}
        if after:
            asked = life.ask(append(0, 1))
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            assert not asked.done()
        else:
            with pytest.raises(StorageFailed):
                life.ask(append(0, 1))
        assert [type(one) for one in life.crashes] == [StorageFailed]
        with pytest.raises(StorageFailed):
            life.ask(m.CreateLogRequest("b"))

    play(disk, body)


def test_a_mark_that_fails_while_nobody_waits_ends_the_process() -> None:
    """Otherwise it would live on and refuse everything, for ever (campaign of seed 5)."""
    disk = Disk()

    async def body(life: Life) -> None:
        await life.ask(append(0, 1))
        life.logs.tick(1.0)
        disk.failing = set(range(disk.steps, disk.steps + 10))
        with pytest.raises(StorageFailed):  # of the task that ticks, with which the process ends
            life.logs.tick(2.0)

    play(disk, body)


def test_closing_answers_and_keeps_what_waits() -> None:
    disk = Disk()

    async def body(life: Life) -> None:
        asked = life.ask(append(0, 5))
        life.logs.close()
        assert isinstance(await asked, m.AppendReply)

    play(disk, body)
    disk.lose_power()
    assert len(opened(disk).recovered_logs["a"].log_index.chunks) == 5


def test_a_database_whose_joining_was_damaged_is_given_up_and_all_others_are_served() -> None:
    """Found by the simulated system, seed 22: the follower died of it at every start, and with it all its databases."""
    disk = Disk()
    (joined, *_) = stored(disk, begin("b"))[0]
    disk.flip(segment_path(DIRECTORY, joined.segment_number), joined.offset + joined.size_bytes - 1)

    async def body(life: Life) -> None:
        assert life.logs.corrupt_database_ids == ["b"]
        assert isinstance(await life.ask(m.LogStatusRequest("a")), m.LogStatusReply)
        assert isinstance(await life.ask(m.CreateLogRequest("b")), m.CreateLogReply)

    assert not play(disk, body).crashes


@pytest.mark.parametrize("begins", [False, True])
def test_a_log_whose_beginning_is_damaged_is_given_up_also_when_older_segments_are_gone(begins: bool) -> None:
    """What is left of it could be the end of another one, whose beginning is in the checkpoint."""
    disk, positions = Disk(), [empty_log_bookmark("b"), *map(position_of, entries("b", 3))]
    written: list[tuple[JournalRecord, JournalRecordLocation]] = []

    async def body(life: Life) -> None:
        write = life.journal.write

        def noting(records: Sequence[JournalRecord]) -> list[JournalRecordLocation]:
            locations = write(records)
            written.extend(zip(records, locations, strict=True))
            return locations

        life.journal.write = noting  # type: ignore[method-assign]
        joined = await life.ask(m.CreateLogRequest("b"))
        assert isinstance(joined, m.CreateLogReply)
        if begins:
            await _fill(life)
            base = LogBase(positions[3], Members((Member("follower:1", joined.incarnation),)))
            await life.ask(m.ResetLogBaseRequest("b", joined.incarnation, 1, 1, base))
        life.logs.tick(1.0)
        assert life.journal.oldest_segment_number > 1

    async def fill_first(life: Life) -> None:
        await _fill(life)
        await body(life)

    play(disk, fill_first)
    change = StoreLogBase if begins else StoreFollowerJoined
    (location,) = (at for one, at in written if one.database_id == "b" and isinstance(one.change, change))
    disk.kill()
    disk.flip(segment_path(DIRECTORY, location.segment_number), location.offset + location.size_bytes - 1)
    assert opened(disk).recovered_logs["b"].is_discarded_as_corrupt


async def _fill(life: Life) -> None:
    """Begins one more segment, and has nothing in those before it that is needed."""
    newest, held = life.journal.newest_segment_number, await life.ask(m.LogStatusRequest("a"))
    assert isinstance(held, m.LogStatusReply)
    end = held.last_entry_position
    while life.journal.newest_segment_number == newest:
        one = chunk_of(entry("a", end, size=4096)[0])
        sent = m.AppendRequest(
            "a", INCARNATION, 1, 1, "directory", end, [one.encoded], one.chunk.position, end
        )
        await life.ask(sent)
        end = one.chunk.position
    await life.ask(m.AppendRequest("a", INCARNATION, 1, 1, "directory", end, [], end, end))
    await life.ask(m.CompactLogRequest("a", INCARNATION, end))


async def _written(life: Life, database: str) -> m.CompactLogRequest:
    """Create a log with one committed entry, and return the request that trims it."""
    joined = await life.ask(m.CreateLogRequest(database))
    assert isinstance(joined, m.CreateLogReply)
    incarnation, one = joined.incarnation, chunk_of(entries(database, 1)[0])
    await life.ask(
        m.BootstrapLogRequest(database, incarnation, Members((Member("follower:1", incarnation),)))
    )
    position = one.chunk.position
    await life.ask(
        m.AppendRequest(
            database, incarnation, 1, 1, "", empty_log_bookmark(database), [one.encoded], position, position
        )
    )
    return m.CompactLogRequest(database, incarnation, position)


def test_assembled_checkpoint_equals_one_made_from_all_logs() -> None:
    disk = Disk()

    async def compact(life: Life, now: float) -> None:
        await _fill(life)
        life.logs.tick(now)
        assert life.journal.oldest_segment_number == life.journal.newest_segment_number
        whole = checkpoint_of(
            life.logs._logs.values(),
            life.journal.oldest_segment_number,
            map(make_deleted_database_entry, life.logs._deleted_databases),
        )
        found = checkpoint.read(disk, DIRECTORY)
        assert found is not None
        assert (found.first_kept_segment_number, set(found.database_entries)) == (
            whole.first_kept_segment_number,
            set(whole.database_entries),
        )

    async def body(life: Life) -> None:
        trims = {name: await _written(life, name) for name in "bcde"}
        for trim in trims.values():
            await life.ask(trim)
        await compact(life, 10.0)
        await life.ask(m.EpochPromiseRequest("b", trims["b"].incarnation, 1, 7, ""))
        await life.ask(m.DeleteDatabaseLogRequest("c"))
        life.logs.drop_obsolete_log("d")
        await compact(life, 20.0)
        life.logs.close()
        life = Life(disk)
        await compact(life, 30.0)
        await _written(life, "f")
        await life.ask(m.DeleteDatabaseLogRequest("f"))
        await compact(life, 40.0)

    assert not play(disk, body).crashes


def test_compaction_waits_for_an_untrimmed_log_and_visits_no_idle_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(life: Life) -> None:
        idle, pinning = await _written(life, "idle"), await _written(life, "pinning")
        await life.ask(idle)
        await _fill(life)
        life.logs.tick(10.0)
        assert life.journal.oldest_segment_number < life.journal.newest_segment_number
        assert life.logs.leaderless_databases(math.inf, 1.0) == ["pinning"]
        await life.ask(pinning)
        life.logs.tick(20.0)
        assert life.journal.oldest_segment_number == life.journal.newest_segment_number
        pinning = await _written(life, "late")
        await _fill(life)
        life.logs.tick(30.0)
        with monkeypatch.context() as patch:
            for name in ("idle", "late"):
                patch.delattr(life.logs._logs[name], "stored_log")  # any visit raises
            await life.ask(m.CreateLogRequest("new"))
            life.logs.tick(40.0)
        monkeypatch.delattr(life.logs._logs["idle"], "stored_log")
        await life.ask(pinning)
        life.logs.tick(50.0)
        assert life.journal.oldest_segment_number == life.journal.newest_segment_number

    assert not play(Disk(), body).crashes
