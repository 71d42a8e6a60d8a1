"""The services of a system in one process: what the parts do together, without Ray."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from pathlib import Path

import pytest
from tests.services.system_cases import PRIMARY, copies_agree, run
from tests.support.driver import Driver
from tests.support.local_system import LocalSystem
from tests.support.waiting import until

from raylite.actors.core.replica import PublishToReaders
from raylite.actors.primary.primary import Primary
from raylite.actors.replica.database import ReplicaDatabase
from raylite.actors.sqlite.engine import Engine
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.errors import (
    BookmarkError,
    Error,
    NoQuorum,
    OutcomeUnknown,
    Overloaded,
    Unreachable,
)
from raylite.protocol.query import Answer, Mode


def test_a_replicas_digest_is_of_its_bookmark_while_a_write_arrives(tmp_path, monkeypatch):
    checking = threading.Event()
    arrived = threading.Event()
    digest = Engine.compute_database_digest
    apply = ReplicaDatabase.apply_changes

    def late_digest(engine):
        checking.set()
        assert arrived.wait(30)
        return digest(engine)

    def traced_apply(database, changes):
        queued = apply(database, changes)
        if any(isinstance(one, PublishToReaders) for one in changes):
            arrived.set()
        return queued

    async def case(system):
        primary = system.surroundings.services[PRIMARY]
        replica = system.start_replica("weur")
        await copies_agree(primary, replica)
        expected = await primary.check()
        monkeypatch.setattr(Engine, "compute_database_digest", late_digest)
        monkeypatch.setattr(ReplicaDatabase, "apply_changes", traced_apply)
        check = asyncio.create_task(replica.check())
        assert await asyncio.to_thread(checking.wait, 30)
        await system.query(PRIMARY, "INSERT INTO t VALUES (1, 'x')")
        found = await check
        assert (found.bookmark, found.digest) == (expected.bookmark, expected.digest)
        await copies_agree(primary, replica)

    run(tmp_path, case)


@pytest.mark.slow
def test_a_replica_shows_a_write_at_its_bookmark(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        system.start_replica("weur")
        for a in range(20):
            written = await system.query(PRIMARY, "INSERT INTO t VALUES (?, 'x')", a)
            read = await system.query(
                "replica:shop:weur", "SELECT count(*) FROM t", bookmark=written.bookmark
            )
            assert read.results[0].rows == [(a + 1,)]
            assert Bookmark.parse(read.bookmark) >= Bookmark.parse(written.bookmark)

    run(tmp_path, case)


@pytest.mark.slow
def test_a_replica_that_comes_late_reads_the_log_from_a_follower(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        primary = system.surroundings.services[PRIMARY]
        assert isinstance(primary, Primary)
        for a in range(30):
            await system.query(PRIMARY, "INSERT INTO t VALUES (?, randomblob(9000))", a)
        await system.end(PRIMARY)
        second = system.start_primary()
        last = await system.query(PRIMARY, "INSERT INTO t VALUES (100, 'after')")
        replica = system.start_replica("apac")
        read = await system.query("replica:shop:apac", "SELECT count(*) FROM t", bookmark=last.bookmark)
        assert read.results[0].rows == [(31,)]
        await copies_agree(second, replica)

    run(tmp_path, case)


@pytest.mark.slow
def test_a_new_replica_answers_nothing_itself_before_it_has_all_that_was_committed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It counted as caught up after the first of many messages, and showed a new session the database's youth."""
    monkeypatch.setattr(limits, "FOLLOWER_LOG_BYTES_PER_READ", 1)

    async def case(system: LocalSystem) -> None:
        for a in range(60):
            await system.query(PRIMARY, "INSERT INTO t VALUES (?, 'x')", a)
        await system.end(PRIMARY)
        system.start_primary()
        await system.query(PRIMARY, "SELECT 1")
        replica = system.start_replica("apac")
        seen = set[object]()

        async def shows_all() -> bool:
            with contextlib.suppress(Unreachable):
                read = await system.ask_once(replica.name, "SELECT count(*) FROM t")
                assert isinstance(read, Answer)
                seen.add(read.results[0].rows[0][0])
            return bool(seen)

        await until(shows_all)
        assert seen == {60}

    run(tmp_path, case)


@pytest.mark.slow
def test_a_transaction_of_many_chunks_arrives_whole(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        primary = system.surroundings.services[PRIMARY]
        assert isinstance(primary, Primary)
        replica = system.start_replica("weur")
        script = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000) "
        big = await system.query(
            PRIMARY, f"{script} INSERT INTO t SELECT i, randomblob(4000) FROM n", seconds=30
        )
        read = await system.query("replica:shop:weur", "SELECT count(*) FROM t", bookmark=big.bookmark)
        assert read.results[0].rows == [(3000,)]
        await copies_agree(primary, replica)

    run(tmp_path, case)


def test_writes_go_on_without_two_followers_and_are_refused_without_three(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        for index in range(2):
            await system.end(f"follower:{index}")
        await system.query(PRIMARY, "INSERT INTO t VALUES (1, 'two are gone')")
        await system.end("follower:2")
        with pytest.raises((OutcomeUnknown, NoQuorum)):
            await system.query(PRIMARY, "INSERT INTO t VALUES (2, 'three are gone')")
        with pytest.raises(NoQuorum):
            await system.ask_once(PRIMARY, "INSERT INTO t VALUES (3, 'refused at once')")
        for index in range(3):
            system.start_follower(index)

        async def writes_again() -> bool:
            try:
                await system.query(PRIMARY, "INSERT INTO t VALUES (4, 'back')")
            except Error:
                return False
            return True

        await until(writes_again)
        kept = await system.query(PRIMARY, "SELECT group_concat(a) FROM t WHERE a IN (1, 3, 4)")
        assert kept.results[0].rows == [("1,4",)]

    run(tmp_path, case)


def test_everything_acknowledged_survives_the_end_of_all_processes(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        for a in range(50):
            await system.query(PRIMARY, "INSERT INTO t VALUES (?, 'kept')", a)
        for name in [PRIMARY, *(f"follower:{index}" for index in range(5))]:
            await system.end(name)
        for index in range(5):
            system.start_follower(index)
        system.start_primary()
        read = await system.query(PRIMARY, "SELECT count(*) FROM t")
        assert read.results[0].rows == [(50,)]

    run(tmp_path, case)


@pytest.mark.slow
def test_a_second_primary_fences_the_first_and_has_all_that_it_acknowledged(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        first = system.surroundings.services.pop(PRIMARY)
        await system.query(PRIMARY, "INSERT INTO t VALUES (1, 'first')")
        second = system.start_primary("another-directory")
        await until(lambda: is_open(second), seconds=20)
        system.forget_connections()
        read = await system.query(PRIMARY, "SELECT b FROM t")
        assert read.results[0].rows == [("first",)]
        await until(lambda: has_left(system))
        assert isinstance(first, Primary)
        assert (await first.status()).state == "over"
        await first.stop()

    run(tmp_path, case)


async def is_open(primary: Primary) -> bool:
    return (await primary.status()).state == "open"


async def has_left(system: LocalSystem) -> bool:
    return bool(system.surroundings.left)


def test_bookmarks_that_do_not_belong_are_refused_everywhere(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        system.start_replica("weur")
        written = await system.query(PRIMARY, "INSERT INTO t VALUES (1, 'x')")
        here = Bookmark.parse(written.bookmark)
        forged = Bookmark(here.epoch, here.sequence, here.history, bytes(12))
        beyond = Bookmark(here.epoch, here.sequence + 1000, here.history, here.digest)
        foreign = empty_log_bookmark("another database")
        for actor in (PRIMARY, "replica:shop:weur"):
            for wrong in (str(forged), str(beyond), str(foreign), "not a bookmark"):
                with pytest.raises(BookmarkError):
                    await system.query(actor, "SELECT 1", bookmark=wrong)

    run(tmp_path, case)


@pytest.mark.slow
def test_the_wal_is_checkpointed_under_steady_writes(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        primary = system.surroundings.services[PRIMARY]
        assert isinstance(primary, Primary)
        replica = system.start_replica("weur")

        async def write(first: int) -> None:
            for a in range(first, first + 60):
                await system.query(PRIMARY, "INSERT INTO t VALUES (?, randomblob(12000))", a)

        await asyncio.gather(*(write(1000 * client) for client in range(8)))
        await copies_agree(primary, replica)
        for one in (primary, replica):
            assert (await one.status()).wal_bytes < 2 * limits.WAL_CHECKPOINT_BYTES

    run(tmp_path, case)


def test_an_error_in_a_batch_leaves_nothing_and_carries_a_bookmark(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        with pytest.raises(Error, match="UNIQUE"):
            await system.query(
                PRIMARY,
                "INSERT INTO t VALUES (7, 'a')",
                mode=Mode.BATCH,
                more=("INSERT INTO t VALUES (7, 'b')",),
            )
        assert (await system.query(PRIMARY, "SELECT count(*) FROM t")).results[0].rows == [(0,)]

    run(tmp_path, case)


@pytest.mark.slow
@pytest.mark.parametrize("actor", [PRIMARY, "replica:shop:weur"])
def test_slow_reads_block_no_other_query(tmp_path: Path, actor: str) -> None:
    endless = "WITH RECURSIVE n (i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"

    async def case(system: LocalSystem) -> None:
        system.start_replica("weur")
        long = [asyncio.create_task(system.query(actor, endless, seconds=60.0)) for _ in range(6)]
        for _ in range(20):
            written = await system.query(PRIMARY, "INSERT INTO t (b) VALUES ('x') RETURNING a")
            read = await system.query(actor, "SELECT max(a) FROM t", bookmark=written.bookmark)
            assert read.results[0].rows == written.results[0].rows
        assert not any(one.done() for one in long)
        for one in long:
            one.cancel()

    run(tmp_path, case)


@pytest.mark.slow
def test_a_text_that_was_quick_holds_up_no_replica_with_other_values(tmp_path: Path) -> None:
    counted = (
        "WITH RECURSIVE n (i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < ?) SELECT max(i) FROM n"
    )

    async def case(system: LocalSystem) -> None:
        replica = system.start_replica("weur").name
        for _ in range(3):
            assert (await system.query(replica, counted, 5)).results[0].rows == [(5,)]
        long = asyncio.create_task(system.query(replica, counted, 5_000_000, seconds=60.0))
        await asyncio.sleep(0)
        assert (await system.query(replica, "SELECT 1")).results[0].rows == [(1,)]
        assert not long.done()
        assert (await long).results[0].rows == [(5_000_000,)]

    run(tmp_path, case)


@pytest.mark.slow
def test_who_reads_need_not_wait_for_a_write_that_takes_long(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        await system.query(PRIMARY, "INSERT INTO t (b) VALUES ('x')")
        many = "WITH RECURSIVE n (i) AS (VALUES (2) UNION ALL SELECT i + 1 FROM n WHERE i < 2000000) SELECT i, i FROM n"
        long = asyncio.create_task(system.query(PRIMARY, f"INSERT INTO t {many}", seconds=60.0))
        for _ in range(5):
            found = await system.query(PRIMARY, "SELECT count(*) FROM t")
            assert found.results[0].rows == [(1,)]
        next_write = asyncio.create_task(system.query(PRIMARY, "DELETE FROM t WHERE a > 1", seconds=60.0))
        assert (await system.query(PRIMARY, "SELECT count(*) FROM t")).results[0].rows == [(1,)]
        assert not long.done()
        await long
        await next_write
        assert (await system.query(PRIMARY, "SELECT count(*) FROM t")).results[0].rows == [(1,)]

    run(tmp_path, case)


@pytest.mark.release
def test_writes_whose_time_is_over_before_they_begin_are_told_so_and_never_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They kept their places until the long one ended, so that nobody could read either; then they were applied."""
    monkeypatch.setattr(limits, "WAITING_QUERIES", 40)

    async def case(system: LocalSystem) -> None:
        driver = Driver(system)
        database = driver.database()
        quick, other = (
            database.prepare("INSERT INTO t (b) VALUES ('late')"),
            database.prepare("DELETE FROM t"),
        )
        counted = database.prepare("SELECT count(*) FROM t WHERE b = 'late'")
        for _ in range(3):
            await quick.run()
        many = "WITH RECURSIVE n (i) AS (VALUES (9) UNION ALL SELECT i + 1 FROM n WHERE i < 5000000) SELECT i, i FROM n"
        long = asyncio.create_task(system.query(PRIMARY, f"INSERT INTO t {many}", seconds=60.0))
        await asyncio.sleep(0.1)
        late = [one.run(timeout=0.5) for one in (quick,) * 30 + (other,) * 9]
        found = await asyncio.gather(*late, return_exceptions=True)
        assert {type(one) for one in found} == {Overloaded}
        for _ in range(50):
            assert await counted.raw() == [[3]]
        assert not long.done()
        await long
        assert await counted.raw() == [[3]]
        await driver.close()

    run(tmp_path, case)


@pytest.mark.slow
def test_writes_run_in_order_behind_a_slow_write_and_reads_do_not_wait(tmp_path: Path) -> None:
    async def case(system: LocalSystem) -> None:
        many = "WITH RECURSIVE n (i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < 1000000) SELECT i FROM n"
        long = asyncio.create_task(system.query(PRIMARY, f"CREATE TABLE u AS {many}", seconds=60.0))
        await asyncio.sleep(0)
        waiting = [
            asyncio.create_task(system.query(PRIMARY, sql, seconds=60.0))
            for sql in ("INSERT INTO u VALUES (0)", "CREATE TABLE v (a)")
        ]
        assert (await system.query(PRIMARY, "SELECT count(*) FROM t")).results[0].rows == [(0,)]
        assert not long.done()
        await long
        await asyncio.gather(*waiting)
        assert (await system.query(PRIMARY, "SELECT count(*) FROM u")).results[0].rows == [(1_000_001,)]

    run(tmp_path, case)
