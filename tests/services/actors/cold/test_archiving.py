"""A primary keeps its database in cold storage, in one process, without Ray."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from tests.support.cold_system import ColdSystem, archiving_of, says
from tests.support.local_system import LocalSystem
from tests.support.waiting import until

from raylite.actors.primary.committed_log import CommittedLog
from raylite.actors.primary.primary import Primary
from raylite.actors.replica.replica import Replica
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import (
    BookmarkError,
    NoQuorum,
    NotAllowed,
    OutcomeUnknown,
    Overloaded,
    ParameterError,
    StatementError,
    Unreachable,
)
from raylite.protocol.limits import COLD_WAITING_BYTES
from raylite.protocol.replication import messages as m
from raylite.protocol.replication.chunk import parse_chunks_metadata
from raylite.protocol.status import DatabaseFileCheck


def run(
    directory: Path, case: Callable[[ColdSystem, Primary], Awaitable[None]], *, claimed: bool = True
) -> None:
    """Runs a case with a primary that keeps its database in a store; claimed: marked as this system's."""

    async def main() -> None:
        system = ColdSystem(directory)
        if claimed:
            system.claim()
        await system.start()
        try:
            await case(system, system.start_primary())
        finally:
            await system.stop()

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("each_store", ["folder", "s3"], indirect=True)  # CI runs this one on S3 too
@pytest.mark.usefixtures("each_store")
def test_what_is_committed_comes_to_cold_storage_and_can_be_restored_from_it_alone(tmp_path: Path) -> None:
    async def case(system: ColdSystem, primary: Primary) -> None:
        await system.query("primary:shop", "CREATE TABLE t (n INTEGER, b BLOB)")
        bookmarks = [
            (await system.query("primary:shop", "INSERT INTO t VALUES (?, randomblob(3000))", n)).bookmark
            for n in range(50)
        ]
        large = await system.query(
            "primary:shop", "INSERT INTO t SELECT 1000, randomblob(1000000) FROM t LIMIT 12"
        )
        await archiving_of(primary).upload_log_through(Bookmark.parse(large.bookmark))
        assert (await primary.status()).cold == large.bookmark
        for count in (1, 25, 50):
            found = await asyncio.to_thread(system.rows, bookmarks[count - 1], "SELECT n FROM t ORDER BY n")
            assert found == list(range(count))
        assert await asyncio.to_thread(system.rows, large.bookmark, "SELECT sum(n) FROM t") == [1225 + 12_000]

    run(tmp_path, case)


@pytest.mark.slow
def test_the_next_primary_goes_on_where_the_last_one_stopped(tmp_path: Path) -> None:
    async def case(system: ColdSystem, primary: Primary) -> None:
        await system.query("primary:shop", "CREATE TABLE t (n INTEGER)")
        first = await system.query("primary:shop", "INSERT INTO t VALUES (1)")
        await archiving_of(primary).upload_log_through(Bookmark.parse(first.bookmark))
        await system.query("primary:shop", "INSERT INTO t VALUES (2)")
        await system.end("primary:shop")
        system.forget_connections()
        primary = system.start_primary()
        second = await system.query("primary:shop", "INSERT INTO t VALUES (3)")
        await archiving_of(primary).upload_log_through(Bookmark.parse(second.bookmark))
        assert await asyncio.to_thread(system.rows, second.bookmark, "SELECT n FROM t") == [1, 2, 3]

    run(tmp_path, case)


@pytest.mark.slow
@pytest.mark.parametrize("trimmed", [False, True])
def test_what_cold_storage_loses_meanwhile_is_made_good(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, trimmed: bool
) -> None:
    """Until its next start a primary went on behind the gap, and nothing of that could be restored."""
    monkeypatch.setattr(limits, "COLD_SNAPSHOT_CHECK_SECONDS", 0.1)
    monkeypatch.setattr(limits, "COLD_MAINTENANCE_SECONDS", 0.1)
    monkeypatch.setattr(limits, "LOG_COMPACTION_DELAY_SECONDS", 0.1 if trimmed else 60.0)

    async def case(system: ColdSystem, primary: Primary) -> None:
        async def write(sql: str) -> str:
            written = await system.query("primary:shop", sql)
            await archiving_of(primary).upload_log_through(Bookmark.parse(written.bookmark))
            return written.bookmark

        await write("CREATE TABLE t (n INTEGER)")
        await write("INSERT INTO t VALUES (1)")
        await write("INSERT INTO t VALUES (2)")
        await asyncio.sleep(0.5)
        names = [str(name) for name, _ in system.archive().list_segments()]
        system.archive().store.delete(names[-2])
        last = await write("INSERT INTO t VALUES (3)")

        async def is_whole() -> bool:
            await archiving_of(primary).upload_log_through(Bookmark.parse(last))
            held = await asyncio.to_thread(system.archive().read_state)
            return (
                held is not None
                and not held.first_segment_after_gap
                and str(held.newest_restore_point.bookmark) == last
            )

        await until(is_whole)
        assert await asyncio.to_thread(system.rows, last, "SELECT n FROM t") == [1, 2, 3]

    run(tmp_path, case)


@pytest.mark.slow
def test_without_the_stores_marker_nothing_is_uploaded_and_writes_go_on(tmp_path: Path) -> None:
    async def case(system: ColdSystem, primary: Primary) -> None:
        await system.query("primary:shop", "CREATE TABLE t (n INTEGER)")
        await says(primary, "marker file that identifies raylite's cold storage was not found")
        await system.query("primary:shop", "INSERT INTO t VALUES (1)")
        assert not system.archive().list_snapshots()
        system.claim()
        answer = await system.query("primary:shop", "INSERT INTO t VALUES (2)")
        await archiving_of(primary).upload_log_through(Bookmark.parse(answer.bookmark))
        assert not (await primary.status()).problems

    run(tmp_path, case, claimed=False)


@pytest.mark.slow
def test_a_store_that_fails_is_a_problem_in_status_until_it_is_back(tmp_path: Path) -> None:
    async def case(system: ColdSystem, primary: Primary) -> None:
        first = await system.query("primary:shop", "CREATE TABLE t (n INTEGER)")
        archiving = archiving_of(primary)
        await archiving.upload_log_through(Bookmark.parse(first.bookmark))
        away = system.cold.rename(tmp_path / "away")
        system.cold.write_text("a file where the folder was")
        answer = await system.query("primary:shop", "INSERT INTO t VALUES (1)")
        with pytest.raises((Unreachable, TimeoutError)):
            await asyncio.wait_for(archiving.upload_log_through(Bookmark.parse(answer.bookmark)), 1)
        await says(primary, str(system.cold))
        system.cold.unlink()
        away.rename(system.cold)
        await archiving.upload_log_through(Bookmark.parse(answer.bookmark))

        async def is_well() -> bool:
            return not (await primary.status()).problems

        try:
            await until(is_well)
        except TimeoutError:
            pytest.fail(f"status still says {(await primary.status()).problems}")

    run(tmp_path, case)


@pytest.mark.slow
def test_writes_are_refused_once_too_much_waits(tmp_path: Path) -> None:
    async def case(system: ColdSystem, primary: Primary) -> None:
        first = await system.query("primary:shop", "CREATE TABLE t (n INTEGER)")
        archiving = archiving_of(primary)
        await archiving.upload_log_through(Bookmark.parse(first.bookmark))
        assert primary.replicator is not None
        assert primary.replicator.state_machine.leader is not None
        away = system.cold.rename(tmp_path / "away")
        await system.query("primary:shop", "INSERT INTO t VALUES (1)")
        primary.replicator.state_machine.leader.chunk_window.total_added_bytes += COLD_WAITING_BYTES + 1
        archiving.on_committed()

        async def is_refused() -> bool:
            return archiving.write_rejection_error is not None

        await until(is_refused)
        with pytest.raises(Overloaded, match="cold storage"):
            await system.query("primary:shop", "INSERT INTO t VALUES (2)")
        answer = await system.query("primary:shop", "SELECT n FROM t")
        away.rename(system.cold)
        await archiving.upload_log_through(Bookmark.parse(answer.bookmark))
        await until(lambda: is_written(system))

    async def is_written(system: ColdSystem) -> bool:
        try:
            await system.query("primary:shop", "INSERT INTO t VALUES (3)")
        except Overloaded:
            return False
        return True

    run(tmp_path, case)


@pytest.mark.slow
def test_what_a_follower_holds_and_nobody_has_committed_is_not_uploaded(tmp_path: Path) -> None:
    async def case(system: ColdSystem, primary: Primary) -> None:
        first = await system.query("primary:shop", "CREATE TABLE t (n INTEGER)")
        replicator = primary.replicator
        assert replicator is not None
        log = CommittedLog(replicator)
        start = empty_log_bookmark(system.database_id)
        committed = await log.read(start, 1 << 20)
        assert parse_chunks_metadata(start, committed)[-1].position == Bookmark.parse(first.bookmark)
        for index in (2, 3, 4):
            await system.end(f"follower:{index}")
        with pytest.raises((NoQuorum, OutcomeUnknown)):
            await system.query("primary:shop", "INSERT INTO t VALUES (1)", seconds=1.5)

        async def two_hold_more() -> bool:
            found = await replicator.read_log_from_followers(Bookmark.parse(first.bookmark))
            return isinstance(found, m.ReadChunksReply) and bool(found.chunks)

        await until(two_hold_more)
        assert await log.read(Bookmark.parse(first.bookmark), 1 << 20) == []
        assert await log.read(start, 1 << 20) == committed

    run(tmp_path, case)


def test_times_lead_to_bookmarks(tmp_path: Path) -> None:
    async def case(system: ColdSystem, primary: Primary) -> None:
        await system.query("primary:shop", "CREATE TABLE t (n INTEGER)")
        answer = await system.query("primary:shop", "INSERT INTO t VALUES (1)")
        archiving = archiving_of(primary)
        span = await archiving.restorable_range()
        assert span.newest == answer.bookmark
        assert await archiving.bookmark_at_time(span.newest_us + 10**9) == span.newest
        assert span.oldest <= await archiving.bookmark_at_time(span.newest_us - 1) < span.newest
        with pytest.raises(ParameterError, match="before the earliest restore point"):
            await archiving.bookmark_at_time(1)

    run(tmp_path, case)


@pytest.mark.slow
@pytest.mark.usefixtures("each_store")
def test_the_past_is_read_as_it_was_and_cannot_be_written(tmp_path: Path) -> None:
    async def case(system: ColdSystem, _: Primary) -> None:
        await system.query("primary:shop", "CREATE TABLE t (n INTEGER)")
        bookmarks = [
            (await system.query("primary:shop", "INSERT INTO t VALUES (?)", n)).bookmark for n in range(5)
        ]
        await system.query("primary:shop", "DROP TABLE t")
        for n, bookmark in enumerate(bookmarks):
            answer = await system.query("primary:shop", "SELECT n FROM t", at=bookmark)
            assert answer.results[0].rows == [(one,) for one in range(n + 1)]
            assert answer.bookmark == bookmark
        for write in ("INSERT INTO t VALUES (9)", "DROP TABLE t", "INSERT INTO t VALUES (9) RETURNING n"):
            with pytest.raises(NotAllowed, match="past"):
                await system.query("primary:shop", write, at=bookmarks[0])
        with pytest.raises(StatementError, match="missing"):
            await system.query("primary:shop", "SELECT * FROM missing", at=bookmarks[0])
        here = Bookmark.parse(bookmarks[4])
        for foreign in (
            Bookmark(here.epoch, here.sequence, here.history, bytes(12)),
            Bookmark(here.epoch, here.sequence + 100, here.history, here.digest),
            empty_log_bookmark("another"),
        ):
            with pytest.raises(BookmarkError):
                await system.query("primary:shop", "SELECT 1", at=str(foreign))

    run(tmp_path, case)


def test_without_cold_storage_there_is_no_past(tmp_path: Path) -> None:
    async def main() -> None:
        system = LocalSystem(tmp_path)
        await system.start()
        system.start_primary()
        answer = await system.query("primary:shop", "CREATE TABLE t (n INTEGER)")
        with pytest.raises(NotAllowed, match="--cold"):
            await system.query("primary:shop", "SELECT 1", at=answer.bookmark)
        await system.stop()

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.usefixtures("each_store")
def test_a_restore_is_a_write_that_replicas_and_sessions_follow_and_that_can_be_undone(
    tmp_path: Path,
) -> None:
    async def case(system: ColdSystem, primary: Primary) -> None:
        system.start_replica("weur")
        await system.query("primary:shop", "CREATE TABLE t (n INTEGER PRIMARY KEY, b BLOB)")
        early = await system.query("primary:shop", "INSERT INTO t VALUES (1, randomblob(5000))")
        await system.query("primary:shop", "CREATE TABLE later (x)")
        late = await system.query(
            "primary:shop",
            "WITH n(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM n WHERE i <= 3000) "
            "INSERT INTO t SELECT i, randomblob(5000) FROM n",
        )
        restored = await primary.time_travel.restore(early.bookmark)
        assert restored.undo == late.bookmark < restored.bookmark
        for actor in ("primary:shop", "replica:shop:weur"):

            async def answers(actor: str = actor) -> bool:
                answer = await system.query(actor, "SELECT count(*) FROM t", bookmark=restored.bookmark)
                assert answer.results[0].rows == [(1,)]
                return answer.served_by == actor

            await until(answers)  # a replica that has not come so far passes its queries on to the primary
            with pytest.raises(StatementError, match="later"):
                await system.query(actor, "SELECT * FROM later", bookmark=restored.bookmark)
        again = await system.query(
            "replica:shop:weur", "INSERT INTO t VALUES (2, NULL)", bookmark=late.bookmark
        )
        assert again.bookmark > restored.bookmark
        undone = await primary.time_travel.restore(restored.undo)
        for actor in ("primary:shop", "replica:shop:weur"):
            answer = await system.query(actor, "SELECT count(*), max(n) FROM t", bookmark=undone.bookmark)
            assert answer.results[0].rows == [(3001, 3001)]
        await system.query("primary:shop", "SELECT * FROM later")
        copies = [one for one in system.surroundings.services.values() if isinstance(one, Primary | Replica)]

        async def at_one_bookmark() -> bool:
            checks[:] = [await one.check() for one in copies]
            return len({one.bookmark for one in checks}) == 1

        checks = list[DatabaseFileCheck]()
        await until(at_one_bookmark)  # the replica may have passed its queries on to the primary
        assert len({one.digest for one in checks}) == 1
        assert not any(one.problems for one in checks)
        for wrong in (str(empty_log_bookmark("another")), "no bookmark"):
            with pytest.raises(BookmarkError):
                await primary.time_travel.restore(wrong)

    run(tmp_path, case)


def test_what_a_process_was_comparing_when_it_was_killed_is_removed(tmp_path: Path) -> None:
    async def case(system: ColdSystem, primary: Primary) -> None:
        await system.query("primary:shop", "CREATE TABLE t (n INTEGER)")
        await system.end("primary:shop")
        left = tmp_path / "primary" / "scratch-0123"
        left.mkdir()
        (left / "live").write_bytes(b"as large as the database")
        system.forget_connections()
        system.start_primary()

        async def is_gone() -> bool:
            return not left.exists()

        await until(is_gone)

    run(tmp_path, case)


def test_request_to_a_stopped_archiver_raises_unreachable(tmp_path):
    async def case(system, primary):
        await system.query("primary:shop", "CREATE TABLE t (n INTEGER)")
        await primary.flush_to_cold_storage()
        await primary.stop()
        with pytest.raises(Unreachable, match="the primary stopped before it could send"):
            await primary.archive_manager.restorable_range()

    run(tmp_path, case)
