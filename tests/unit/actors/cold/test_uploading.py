"""When uploads happen, what stops them, and that what is said to be held is held."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import TypeVar

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support import virtual_loop
from tests.support.cold_world import DATABASE, Log, MemoryStore, begun, restored

from raylite.actors.cold.archive import Archive
from raylite.actors.cold.names import SegmentName
from raylite.actors.cold.recovery import plan_recovery, upload_epoch_start_entry
from raylite.actors.cold.upload_schedule import ReadArchiveStateAction, UploadSchedule, UploadSegmentAction
from raylite.actors.cold.uploader import Uploader, chunks_before_clock_regression
from raylite.actors.core.entry_writer import LogEntryWriter
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import Corrupt, Error, StorageFull, Unreachable
from raylite.protocol.limits import (
    COLD_SEGMENT_BYTES,
    COLD_SEGMENT_SECONDS,
    COLD_STORAGE_FIRST_RETRY_SECONDS,
    COLD_STORAGE_MAX_RETRY_SECONDS,
    COLD_WAITING_BYTES,
    FOREIGN_UPLOAD_CHECK_SECONDS,
)
from raylite.protocol.replication.chunk import parse_chunks_metadata

T = TypeVar("T")
START = empty_log_bookmark(DATABASE)


def position(sequence: int) -> Bookmark:
    return Bookmark(1, sequence, START.history, sequence.to_bytes(12, "big"))


def looked() -> UploadSchedule:
    """Uploads of a database of which nothing waits."""
    core = UploadSchedule()
    assert core.begin_due_upload_action(0.0) == ReadArchiveStateAction()
    core.on_archive_state_read(position(5), position(5), 0, 0.0)
    return core


# The rules


def test_first_it_finds_out_what_is_archived() -> None:
    core = UploadSchedule()
    core.on_bytes_committed(10, 0.0)
    assert core.begin_due_upload_action(0.0) == ReadArchiveStateAction()
    assert core.begin_due_upload_action(100.0) is None, "one attempt at a time"
    core.on_archive_state_read(position(5), position(5), 10, 0.0)
    assert core.archived_position == position(5)


def test_little_waits_for_its_time_and_much_for_nothing() -> None:
    core = looked()
    assert core.next_attempt_at() is None
    core.on_bytes_committed(10, 3.0)
    core.on_bytes_committed(10, 9.0)
    assert core.begin_due_upload_action(2.9 + COLD_SEGMENT_SECONDS) is None
    assert core.begin_due_upload_action(3.0 + COLD_SEGMENT_SECONDS) == UploadSegmentAction(
        position(5), COLD_SEGMENT_BYTES
    )
    core.on_segment_uploaded(position(7), position(7), 20, drained=True)
    core.on_bytes_committed(COLD_SEGMENT_BYTES, 20.0)
    assert core.begin_due_upload_action(20.0) == UploadSegmentAction(position(7), COLD_SEGMENT_BYTES)


def test_what_comes_during_an_upload_waits_from_then_on() -> None:
    core = looked()
    core.on_bytes_committed(10, 0.0)
    core.begin_due_upload_action(10.0)
    core.on_bytes_committed(30, 12.0)
    core.on_segment_uploaded(position(6), position(6), 10, drained=True)
    assert core.state().pending_upload_bytes == 30
    assert core.next_attempt_at() == 12.0 + COLD_SEGMENT_SECONDS


def test_what_an_upload_did_not_take_is_due_at_once() -> None:
    core = looked()
    core.on_bytes_committed(COLD_SEGMENT_BYTES + 10, 0.0)
    core.begin_due_upload_action(20.0)
    core.on_segment_uploaded(position(6), None, COLD_SEGMENT_BYTES, drained=False)
    assert core.archived_position == position(5), "no entry is whole yet"
    assert core.begin_due_upload_action(20.0) == UploadSegmentAction(position(6), COLD_SEGMENT_BYTES)
    assert core.state().pending_upload_bytes == 10


def test_a_miscount_is_mended_when_nothing_more_is_there() -> None:
    core = looked()
    core.on_bytes_committed(1000, 0.0)
    core.begin_due_upload_action(10.0)
    core.on_segment_uploaded(position(6), position(6), 100, drained=True)
    assert core.state().pending_upload_bytes == 0
    assert core.next_attempt_at() is None


def test_a_failure_is_tried_again_after_waits_that_grow_to_a_bound_and_said() -> None:
    core = looked()
    core.on_bytes_committed(10, 0.0)
    now, waits = 10.0, list[float]()
    for number in range(12):
        assert core.begin_due_upload_action(now) is not None
        core.on_attempt_failed("the disk is on fire", now, 1.0)
        assert core.state().failure_reason == "the disk is on fire"
        at = core.next_attempt_at()
        assert at is not None
        waits.append(at - now)
        now = at
        if number % 2:
            assert core.begin_due_upload_action(now) == ReadArchiveStateAction(), (
                "the failed attempt may have left something"
            )
            core.on_archive_state_read(position(5), position(5), 10, now)
    assert waits[:4] == [COLD_STORAGE_FIRST_RETRY_SECONDS * 2**n for n in range(4)]
    assert waits[-1] == COLD_STORAGE_MAX_RETRY_SECONDS
    assert core.begin_due_upload_action(now) == UploadSegmentAction(position(5), COLD_SEGMENT_BYTES // 4), (
        "less may arrive in time"
    )
    assert core.state().failure_reason == "the disk is on fire", "it answers, but it has taken nothing yet"
    core.on_segment_uploaded(position(6), position(6), 10, drained=True)
    assert core.state().failure_reason == ""


def test_a_store_that_fails_stops_writes_only_above_the_bound() -> None:
    core = looked()
    core.on_bytes_committed(COLD_WAITING_BYTES, 0.0)
    core.begin_due_upload_action(0.0)
    core.on_attempt_failed("no route", 0.0, 0.0)
    assert core.backpressure_error is None
    core.on_bytes_committed(1, 1.0)
    assert "no route" in str(core.backpressure_error)
    core.begin_due_upload_action(100.0)
    core.on_archive_state_read(position(9), position(9), 0, 100.0)
    core.begin_due_upload_action(100.0)
    core.on_segment_uploaded(position(10), position(10), 2, drained=True)
    assert core.backpressure_error is None


def test_in_a_hurry_little_is_uploaded_at_once_and_then_no_more() -> None:
    core = looked()
    core.on_bytes_committed(1, 0.0)
    core.expedite_upload(position(6))
    assert core.begin_due_upload_action(0.0) is not None
    core.on_bytes_committed(1, 0.0)
    core.on_segment_uploaded(position(6), position(6), 1, drained=True)
    assert core.next_attempt_at() == COLD_SEGMENT_SECONDS
    core.expedite_upload(position(6))
    assert core.next_attempt_at() == COLD_SEGMENT_SECONDS, "that is held already"


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from(["write", "time", "end", "fail"]), st.integers(1, 40 << 20))))
def test_nothing_waits_much_longer_than_it_may_while_the_store_works(steps: list[tuple[str, int]]) -> None:
    """Against a log of (time, size) of what is not uploaded; each attempt takes all there is, up to the limit."""
    core = UploadSchedule()
    log: list[tuple[float, int]] = []
    now, sequence, took = 0.0, 0, 0
    for what, number in steps:
        match what:
            case "write":
                log.append((now, number))
                core.on_bytes_committed(number, now)
            case "time":
                now += number / (4 << 20)
            case _ if took:
                if what == "fail":
                    core.on_attempt_failed("failed", now, 0.5)
                else:
                    sequence += 1
                    done, log = log[:took], log[took:]
                    core.on_segment_uploaded(
                        position(sequence), position(sequence), sum(n for _, n in done), drained=True
                    )
                took = 0
            case _:
                pass
        if not took and (todo := core.begin_due_upload_action(now)):
            if isinstance(todo, ReadArchiveStateAction):
                core.on_archive_state_read(
                    position(sequence), position(sequence), sum(n for _, n in log), now
                )
            else:
                took = len(log)
                if not log:
                    core.on_segment_uploaded(todo.after_position, None, 0, drained=True)
        if not core.state().failure_reason and not took:
            assert core.pending_upload_bytes == sum(n for _, n in log)
            at = core.next_attempt_at()
            assert (at is None) == (not log)
            assert at is None or at <= log[0][0] + COLD_SEGMENT_SECONDS


# The shell


class Ground:
    """Virtual time; blocking work is done on the spot."""

    def now(self) -> float:
        return virtual_loop.now()

    def random_fraction(self) -> float:
        return 0.5

    async def run_in_thread(self, job: Callable[[], T]) -> T:
        await asyncio.sleep(0)
        return job()


class Committed:
    """A log of which the first `count` entries are confirmed."""

    def __init__(self, log: Log, most: int = 1 << 30) -> None:
        self.log, self.count, self._most = log, 0, most

    async def read(self, after: Bookmark, limit: int) -> list[bytes]:
        await asyncio.sleep(0)
        positions, chunks = self._positions()
        if after.digest not in positions:
            raise Corrupt("a log", str(after), "it is not in this log")
        found: list[bytes] = []
        for one in chunks[positions[after.digest] :]:
            if found and sum(map(len, found)) + len(one) > min(limit, self._most):
                break
            found.append(one)
        return found

    def estimate_bytes_after(self, after: Bookmark) -> int:
        positions, chunks = self._positions()
        return sum(map(len, chunks[positions.get(after.digest, 0) :]))

    def newest_position(self) -> Bookmark:
        chunks = self.log.chunks(0, self.count)
        return parse_chunks_metadata(self.log.start, chunks)[-1].position if chunks else self.log.start

    async def contains_position(self, position: Bookmark) -> bool:
        return position.digest in self._positions()[0]

    def _positions(self) -> tuple[dict[bytes, int], list[bytes]]:
        chunks = self.log.chunks(0, self.count)
        positions = {self.log.start.digest: 0}
        for number, one in enumerate(parse_chunks_metadata(self.log.start, chunks), 1):
            positions[one.position.digest] = number
        return positions, chunks


class World:
    """A primary's log, a store, and an uploader between them that runs."""

    def __init__(
        self, log: Log, store: MemoryStore | None = None, most: int = 1 << 30, *, owns_store=False
    ) -> None:
        self.log, self.store = log, store or MemoryStore()
        self.source = Committed(log, most)
        self.held: list[Bookmark] = []
        self.archive = Archive(self.store, DATABASE)
        self.uploader = Uploader(
            self.archive, self.source, Ground(), self.held.append, owns_store=lambda: owns_store
        )
        self.task = asyncio.ensure_future(self.uploader.run())

    def confirm(self, count: int) -> None:
        sizes = map(len, self.log.chunks(self.source.count, count))
        self.source.count = count
        self.uploader.on_bytes_committed(sum(sizes))

    async def wait(self, what: Callable[[], bool], seconds: float = 1000) -> None:
        async with asyncio.timeout(seconds):
            while not what():
                await asyncio.sleep(0.1)

    async def stop(self) -> None:
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Log]:
    with Log(tmp_path_factory.mktemp("log")) as made:
        made.begin()
        made.grow(20, 2000)
        made.fill(2_500_000)
        made.fill(100)
        yield made


def run(work: Callable[[], Coroutine[object, object, None]]) -> None:
    virtual_loop.run(work())


@pytest.mark.slow
def test_a_new_database_s_entries_are_uploaded_within_their_time(log: Log, tmp_path: Path) -> None:
    async def work() -> None:
        world = World(log)
        await world.wait(lambda: world.held == [log.start])
        world.confirm(3)
        begun = virtual_loop.now()
        await world.wait(lambda: log.position(3) in world.held)
        assert COLD_SEGMENT_SECONDS <= virtual_loop.now() - begun < COLD_SEGMENT_SECONDS + 1
        assert len(world.archive.list_segments()) == 1
        await world.stop()
        assert restored(world.archive, log.position(3), tmp_path / "r") == log.entries[2].image

    run(work)


@pytest.mark.slow
def test_what_is_said_to_be_archived_only_grows_and_is_archived(log: Log, tmp_path: Path) -> None:
    async def work() -> None:
        world = World(log, most=5000)
        for count in range(1, len(log.entries) + 1):
            world.confirm(count)
            await asyncio.sleep(4)
        await world.wait(lambda: world.held[-1] == log.end)
        await world.stop()
        assert world.held == sorted(world.held)
        for one in world.held:
            assert restored(world.archive, one, tmp_path / "r")

    run(work)


def test_what_is_there_of_another_history_is_not_taken_for_what_this_one_has(
    log: Log, tmp_path: Path
) -> None:
    """An older state of the followers was put back: they forgot entries that cold storage never had."""

    async def work() -> None:
        world = World(log)
        world.confirm(len(log.entries))
        await world.wait(lambda: log.end in world.held)
        await world.stop()
        with Log(tmp_path / "other") as other:
            other.begin()
            other.grow(20, 1000)
            again = World(other, world.store)
            again.confirm(len(other.entries))
            await again.wait(lambda: "restored from a snapshot" in again.uploader.state().failure_reason)
            await again.stop()
            assert again.held == []
            assert not again.uploader.schedule.is_archived(other.position(3))

    run(work)


def test_an_attempt_ends_though_writers_go_on(log: Log) -> None:
    """Each read found what had been written since the last one, and nothing was uploaded."""

    async def work() -> None:
        world = World(log, most=1)
        await world.wait(lambda: bool(world.held))
        read = world.source.read

        async def written_meanwhile(after: Bookmark, limit: int) -> list[bytes]:
            found = await read(after, limit)
            world.confirm(min(world.source.count + 1, len(log.entries)))
            return found

        world.source.read = written_meanwhile  # type: ignore[method-assign]
        world.confirm(3)
        await world.uploader.flush(log.position(3), 100)
        assert world.held[-1] == log.position(3)
        await world.stop()

    run(work)


def test_a_corrupt_newest_segment_is_replaced_though_nobody_writes(log: Log, tmp_path: Path) -> None:
    async def work() -> None:
        world = World(log)
        world.confirm(3)
        await world.uploader.flush(log.position(3), 100)
        await world.stop()
        ((name, _),) = world.archive.list_segments()
        data = bytearray(world.store.objects[str(name)][0])
        data[-40] ^= 1
        world.store.change(str(name), bytes(data))
        following = World(log, world.store)
        following.confirm(3)
        await following.uploader.flush(log.position(3), 100)
        await following.stop()
        assert restored(following.archive, log.position(3), tmp_path / "r") == log.entries[2].image

    run(work)


@pytest.mark.slow
def test_a_part_of_a_large_entry_that_nobody_has_any_more_is_noticed(log: Log) -> None:
    """It was asked for again and again, until too much waited for anybody to write."""

    async def work() -> None:
        store, position, names = MemoryStore(), log.start, list[SegmentName]()
        archive = begun(store)
        for chunk in log.chunks():
            names.append(archive.upload_segment(position, [chunk]))
            position = names[-1].last_position
        lost = names[-3]
        assert lost.after_position.sequence == lost.last_position.sequence, "it is within the large one"
        store.delete(str(lost))
        world = World(log, store)

        async def trimmed(after: Bookmark, limit: int) -> list[bytes]:
            raise Corrupt("a log", str(after), f"followers do not have it any more, nor {limit} bytes")

        world.source.read = trimmed  # type: ignore[method-assign]
        world.confirm(len(log.entries))
        await world.wait(world.uploader.source_log_gap_event.is_set)
        await world.stop()

    run(work)


def test_the_newest_segment_is_made_durable_before_it_is_said_to_be_archived(log: Log) -> None:
    """Its writer may have ended between giving it a name and syncing the folder."""

    async def work() -> None:
        world = World(log)
        world.confirm(3)
        await world.uploader.flush(log.position(3), 100)
        await world.stop()
        following, puts = World(log, world.store), list[str]()
        following.confirm(3)

        def fail(operation: str, name: str) -> Error | None:
            puts.extend([name] * (operation in ("put", "sync")))
            return Unreachable("cold storage", "its folder does not sync") if operation == "sync" else None

        world.store.fail = fail
        await asyncio.sleep(100)
        assert set(puts) == {str(name) for name, _ in following.archive.list_segments()}
        assert not following.held
        await following.stop()

    run(work)


@pytest.mark.slow
def test_a_large_entry_is_gone_on_with_where_an_attempt_failed(
    log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It was begun again from its first piece, which never ended with a store that fails now and then."""
    monkeypatch.setattr(
        "raylite.actors.cold.upload_schedule.COLD_SEGMENT_BYTES", 1000
    )  # a segment for each piece

    async def work() -> None:
        world, puts = World(log), list[str]()

        def fail(operation: str, name: str) -> Error | None:
            if operation == "put" and "/log/" in name:
                puts.append(name)
                if sum(one.endswith(".part") for one in puts) == 2:
                    return Unreachable("cold storage", "cut")
            return None

        world.store.fail = fail
        world.confirm(len(log.entries))
        await world.uploader.flush(log.end, 1000)
        await world.stop()
        assert len(puts) == len(set(puts)) + 1, "only the one that failed is sent again"

    run(work)


@pytest.mark.slow
def test_a_part_of_an_entry_that_came_to_nothing_holds_no_upload_up(log: Log, tmp_path: Path) -> None:
    """A recovery uploads the longest log that is left, and may be cut; then those come back who have another one."""

    async def work() -> None:
        with Log(tmp_path / "other") as other:
            other.begin()
            other.fill(2_500_000)
            chunks = other.chunks(0, len(other.entries))
            world = World(log)
            await world.wait(lambda: bool(world.held))
            await world.stop()
            Archive(world.store, DATABASE).upload_segment(other.start, chunks[:-1])
        world = World(log, world.store)
        world.confirm(len(log.entries))
        await world.uploader.flush(log.end, 1000)
        await world.stop()
        assert restored(world.archive, log.end, tmp_path / "r") == log.image

    run(work)


def test_a_flush_uploads_at_once_what_waits(log: Log) -> None:
    async def work() -> None:
        world = World(log)
        world.confirm(5)
        begun = virtual_loop.now()
        await world.uploader.flush(log.position(5), 100)
        assert virtual_loop.now() - begun < 1
        assert world.held[-1] == log.position(5)
        await world.uploader.flush(log.position(4), 100)
        await world.stop()

    run(work)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "part"),
    [(StorageFull("cold storage", "no space left"), "no space"), (Unreachable("cold storage", "cut"), "cut")],
)
def test_while_the_store_fails_it_says_so_and_goes_on_once_it_works(
    log: Log, error: Error, part: str
) -> None:
    async def work() -> None:
        world = World(log)
        await world.wait(lambda: bool(world.held))
        puts: list[str] = []

        def fail(operation: str, name: str) -> Error | None:
            if operation == "put":
                puts.append(name)
            return error if operation == "put" else None

        world.store.fail = fail
        world.confirm(10)
        await world.wait(lambda: part in world.uploader.state().failure_reason)
        with pytest.raises(Unreachable, match=part):
            await world.uploader.flush(log.position(10), 5)
        await asyncio.sleep(3600)
        assert 3600 / COLD_STORAGE_MAX_RETRY_SECONDS <= len(puts) < 150
        assert world.held[-1] == log.start
        assert world.uploader.state().pending_upload_bytes > 0
        world.store.fail = lambda _operation, _name: None
        await world.wait(lambda: world.held[-1] == log.position(10), 2 * COLD_STORAGE_MAX_RETRY_SECONDS)
        state = world.uploader.state()
        assert (state.failure_reason, state.pending_upload_bytes, state.archived_bookmark) == (
            "",
            0,
            str(log.position(10)),
        )
        await world.stop()

    run(work)


def test_upload_whose_response_is_lost_is_found_and_not_repeated(log: Log) -> None:
    async def work() -> None:
        world = World(log)
        await world.wait(lambda: bool(world.held))
        put, before = world.store.put, world.store.writes

        def put_and_fail(name, data):
            put(name, data)
            raise Unreachable("cold storage", "cut")

        world.store.put = put_and_fail
        world.confirm(10)
        await world.wait(lambda: world.held[-1] == log.position(10))
        assert world.store.writes == before + 1
        await world.stop()

    run(work)


def test_upload_is_one_request(log):
    async def work():
        world = World(log, owns_store=True)
        await world.wait(lambda: bool(world.held))
        world.store.requests.clear()
        for count in range(1, 20):
            world.confirm(count)
            await asyncio.sleep(12)
            assert world.held[-1] == log.position(count)
        assert world.store.requests == {"put": 19}
        await world.stop()

    run(work)


@pytest.mark.parametrize(
    ("owns_store", "pause"), [(False, 0), (True, FOREIGN_UPLOAD_CHECK_SECONDS), (True, 0)]
)
def test_old_primary_does_not_change_what_a_recovery_has_chosen(log, owns_store, pause):
    async def work():
        world = World(log, owns_store=owns_store)
        world.confirm(5)
        await world.wait(lambda: world.held[-1:] == [log.position(5)])
        upload_epoch_start_entry(world.archive, plan_recovery(world.archive))
        recovered, before = world.archive.read_state().newest_restore_point, world.store.writes
        await asyncio.sleep(pause)
        world.confirm(10)
        await asyncio.sleep(60)
        assert world.archive.read_state().newest_restore_point == recovered
        if pause or not owns_store:
            assert world.store.writes == before
            assert world.uploader.conflicting_archived_position == recovered.bookmark
        await world.stop()

    run(work)


def test_a_successor_goes_on_where_the_archive_ends(log: Log, tmp_path: Path) -> None:
    async def work() -> None:
        first = World(log)
        first.confirm(7)
        await first.uploader.flush(log.position(7), 100)
        await first.stop()
        second = World(log, first.store)
        second.confirm(20)
        await second.wait(lambda: bool(second.held))
        assert second.held == [log.position(7)]
        await second.uploader.flush(log.position(20), 100)
        await second.stop()
        assert len(second.archive.list_segments()) == 2
        assert restored(second.archive, log.position(20), tmp_path / "r") == log.entries[19].image

    run(work)


@pytest.mark.slow
def test_two_primaries_at_once_do_not_harm_each_other(log: Log, tmp_path: Path) -> None:
    async def work() -> None:
        store = MemoryStore()
        old, new = World(log, store), World(log, store, most=3000)
        for count in range(1, 15):
            old.confirm(count)
            await asyncio.sleep(3)
            new.confirm(count)
            await asyncio.sleep(4)
        await old.stop()
        new.confirm(22)
        await new.uploader.flush(log.end, 100)
        await new.stop()
        for one in (*old.held, *new.held):
            if one != log.start:
                assert restored(new.archive, one, tmp_path / "r")

    run(work)


def test_an_archive_of_another_log_is_a_problem_and_nothing_is_uploaded(log: Log, tmp_path: Path) -> None:
    """As when the followers' log was trimmed and the store that it went to is not the one that is used now."""
    other = Log(tmp_path / "other")
    other.run("CREATE TABLE other (x)")

    async def work() -> None:
        world = World(other)
        world.confirm(1)
        await world.uploader.flush(other.end, 100)
        await world.stop()
        wrong = World(log, world.store)
        wrong.confirm(5)
        await wrong.wait(lambda: "is not in this database's history" in wrong.uploader.state().failure_reason)
        assert len(wrong.archive.list_segments()) == 1
        await wrong.stop()

    run(work)
    other.close()


# A clock that is set back


def test_times_fall_where_the_writers_clock_is_set_back_and_nowhere_else() -> None:
    clock = iter([100, 90, 130, 120, 70, 80])
    writer = LogEntryWriter(1, START, 95_000_000, lambda: next(clock) * 1_000_000)
    times = [writer.create_empty_entry().unix_time_us // 1_000_000 for _ in range(6)]
    assert times == [100, 90, 130, 120, 70, 80]
    steady = LogEntryWriter(1, START, 95_000_000, lambda: 60_000_000)
    assert [steady.create_empty_entry().unix_time_us for _ in range(2)] == [95_000_000] * 2, (
        "was it ahead, or is this behind?"
    )


@pytest.mark.parametrize(
    ("held", "times", "first"),
    [
        (0, [1, 2, 2, 3], 4),
        (5, [5, 6, 4, 5], 2),
        (5, [4, 5, 6], 1),
        (5, [4], 1),
    ],
)
def test_no_segment_has_a_time_that_falls_and_the_last_one_of_each_shows_it(
    held: int, times: list[int], first: int
) -> None:
    clock = iter([one * 1_000_000 for one in times])
    writer = LogEntryWriter(1, START, 0, lambda: next(clock))
    chunks = [
        made.encoded_bytes_or_wal_chunk
        for _ in times
        if isinstance((made := writer.create_empty_entry()).encoded_bytes_or_wal_chunk, bytes)
    ]
    assert chunks_before_clock_regression(chunks, held * 1_000_000) == chunks[:first]


def test_deferred_uploader_sends_no_request_until_it_is_due_or_flushed(log: Log) -> None:
    async def work() -> None:
        world, requests = World(log), list[str]()
        world.store.fail = lambda operation, _name: requests.append(operation)
        world.uploader.schedule.defer_reading_archive_state(virtual_loop.now() + 10)
        world.confirm(3)
        await asyncio.sleep(5)
        assert not requests
        await world.uploader.flush(log.position(3), 1)
        assert requests.count("list") == 1
        await world.stop()

    run(work)
