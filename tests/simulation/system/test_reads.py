"""The read pool: reads on the event loop, slow reads and the express lane."""

from __future__ import annotations

import asyncio

import pytest
from tests.simulation.system import defects
from tests.simulation.system.checker import checker
from tests.simulation.system.helpers import (
    core_of,
    insert,
    insert_many,
    played,
    rows,
    until,
    used,
)
from tests.simulation.system.loop import running
from tests.simulation.system.mutation import Defect, mutation_test
from tests.simulation.system.reads import delay_reads
from tests.simulation.system.system import Driver, System
from tests.simulation.system.workload import prepared

from raylite.actors.sqlite.trace import QueryTracer
from raylite.protocol import limits
from raylite.protocol.errors import Error
from raylite.protocol.operations import DeleteDatabase
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform import machine

pytestmark = pytest.mark.slow

SLOW_SQL = "SELECT max(n) FROM t"


def test_read_that_blocks_the_event_loop_is_answered_by_the_next_primary() -> None:
    """The SQL was fast before, so it runs on the loop, and the primary sends no heartbeats until it ends."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert(database, 0)
        for _ in range(3):
            await rows(database)
        finish, epoch = QueryTracer.finish_statement, core_of(system).epoch

        def late(self: QueryTracer) -> None:
            if self.is_on_event_loop:
                QueryTracer.finish_statement = finish  # type: ignore[method-assign]
                machine.current_machine.sleep(60)
            finish(self)

        QueryTracer.finish_statement = late  # type: ignore[method-assign]
        began = system.loop.now
        assert await rows(database) == [0]
        assert QueryTracer.finish_statement is finish, "the read ran on the loop"
        assert system.loop.now - began < 20
        assert core_of(system).epoch > epoch
        await insert(database, 1)
        await asyncio.sleep(60)
        assert await rows(database) == [0, 1]

    used(use)


def test_only_fast_reads_without_count_run_on_the_event_loop() -> None:
    """SQLite counts a table in one step that cannot be interrupted, and the table may have grown."""

    async def use(system: System, driver: Driver) -> None:
        database, finish, on_loop = await prepared(driver, "shop"), QueryTracer.finish_statement, list[bool]()

        def watched(self: QueryTracer) -> None:
            process = running.get()
            if process and process.name == primary_actor_name("shop"):
                on_loop.append(process.is_on_loop)
            finish(self)

        QueryTracer.finish_statement = watched  # type: ignore[method-assign]
        for sql, expected in (
            ("SELECT n FROM t", True),
            ("SELECT count(*) FROM t", False),
            ("INSERT INTO t VALUES (1)", False),
        ):
            on_loop.clear()
            for _ in range(3):
                await database.prepare(sql).all()
                await asyncio.sleep(1)
            with checker("thread of a read"):
                assert (on_loop[0], on_loop[-1]) == (False, expected), sql

    used(use)


def test_slow_reads_block_neither_fast_reads_nor_writes() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert(database, 0)
        starts = delay_reads(SLOW_SQL, 5.0)
        slow = asyncio.gather(
            *(database.prepare(SLOW_SQL).raw() for _ in range(limits.MAX_CONCURRENT_SLOW_READS))
        )
        await until(lambda: len(starts) == limits.MAX_CONCURRENT_SLOW_READS, 1.0)
        with checker("fast queries finish", TimeoutError):
            async with asyncio.timeout(0.5):
                await insert(database, 1)
                assert await rows(database) == [0, 1]
        await slow

    used(use)


def test_deleting_a_database_with_queued_reads_does_not_crash_its_primary() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await database.span()
        await insert(database, 0)
        delay_reads(SLOW_SQL, 1.0)
        system.bucket.seconds = (
            5.0  # the running reads end during the last upload, which only `force` starts at once
        )
        reads = [database.prepare(SLOW_SQL).raw() for _ in range(4 * limits.MAX_CONCURRENT_SLOW_READS)]
        outcomes = asyncio.gather(*reads, return_exceptions=True)
        await driver.peers.registry.perform(DeleteDatabase(force=True, database="shop"), seconds=90.0)
        assert any(isinstance(one, Error) for one in await outcomes)
        assert not system.crashes

    used(use)


def test_slow_read_waits_while_the_wal_is_large() -> None:
    """SQLite restarts a WAL only while no read is running. Fast reads continue in the express lane."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert(database, 0)
        starts = delay_reads(SLOW_SQL, 2 * limits.SLOW_QUERY_THRESHOLD_SECONDS)
        pause_bytes, limits.WAL_PAUSE_BYTES = limits.WAL_PAUSE_BYTES, 0
        slow = asyncio.create_task(database.prepare(SLOW_SQL).raw())
        await asyncio.sleep(system.settings.config.query_seconds / 4)
        with checker("slow reads pause"):
            assert (len(starts), slow.done()) == (1, False)
        async with asyncio.timeout(0.5):
            assert await rows(database) == [0]
        limits.WAL_PAUSE_BYTES = pause_bytes
        async with asyncio.timeout(0.5):
            assert await slow == [[0]]
        assert len(starts) == 2

    used(use)


def test_slow_read_in_a_batch_that_writes_is_applied_once() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        starts = delay_reads(SLOW_SQL, 2 * limits.SLOW_QUERY_THRESHOLD_SECONDS)
        for _ in range(3):
            await database.batch([database.prepare(SLOW_SQL), database.prepare("INSERT INTO t VALUES (1)")])
        assert len(starts) == 3
        assert await rows(database) == [1, 1, 1]

    used(use)


def test_reads_up_to_the_queue_limit_succeed_beside_writes() -> None:
    """The reads wait for slow threads and then for a quorum."""

    async def scenario(system: System) -> None:
        limits.WAITING_QUERIES = 2 * 14  # reads may fill half of it
        driver = system.driver("client", "enam")

        async def use() -> None:
            database = await prepared(driver, "shop")
            system.actors[primary_actor_name("shop")].node.slow = 0.2

            async def read() -> None:
                for _ in range(60):
                    await rows(database)

            await asyncio.gather(insert_many(database, range(30)), *(read() for _ in range(14)))
            assert not system.crashes

        await driver.start(use())

    played(scenario)


test_it_is_noticed_that = mutation_test(
    Defect(
        "slow reads keep a large WAL from restarting",
        defects.never_pauses_reads,
        test_slow_read_waits_while_the_wal_is_large,
        "slow reads pause",
    ),
    Defect(
        "slow reads block fast reads",
        defects.has_no_short_read_connection,
        test_slow_reads_block_neither_fast_reads_nor_writes,
        "fast queries finish",
    ),
    Defect(
        "a table is counted on the event loop",
        defects.counts_on_the_loop,
        test_only_fast_reads_without_count_run_on_the_event_loop,
        "thread of a read",
    ),
)
