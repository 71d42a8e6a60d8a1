"""Read-only transactions: their snapshot, their limits, and what ends them."""

import asyncio
from itertools import count
from random import Random

import pytest
from msgspec.structs import replace
from tests.simulation.system.cursor_rows import ALL, EXPECTED, filled
from tests.simulation.system.helpers import (
    core_of,
    insert,
    insert_many,
    replace_primary,
    rows,
    took,
    until,
    used,
)
from tests.simulation.system.workload import Ledger, check, prepared, use_sessions

from raylite.actors.read_transactions import ReadTransactions
from raylite.actors.sqlite.engine import Engine
from raylite.protocol import limits
from raylite.protocol.errors import DatabaseNotFound, Overloaded, TransactionLost
from raylite.protocol.query import Mode, Query, Statement
from raylite.protocol.system import primary_actor_name

pytestmark = pytest.mark.slow

PRIMARY = primary_actor_name("shop")


async def begun(database):
    tx = database.transaction(read_only=True)
    await tx.execute("SELECT 1")
    return tx


def has_snapshots(system):
    primary = system.service(PRIMARY)
    return bool(primary and primary._dispatcher and primary._dispatcher.read_transactions.has_snapshots)


def test_history_is_consistent_under_kills():
    async def use(system, driver):
        ledger, numbers = Ledger("shop"), iter(range(300))
        await prepared(driver, "shop")
        clients = asyncio.gather(
            *(use_sessions(driver, ledger, numbers, Random(seed), 0.1, calm=False) for seed in range(4))
        )
        while not (await asyncio.wait([clients], timeout=2))[0]:
            await until(lambda: clients.done() or has_snapshots(system))
            system.kill(PRIMARY)
        await clients
        await check(driver, ledger)
        assert ledger.snapshots["kept"] > 5
        assert ledger.snapshots["TransactionLost"]

    used(use)


@pytest.mark.parametrize("defect", ["takes no snapshot", "begins again after a failover"])
def test_history_checker_notices_a_transaction_that(monkeypatch, defect):
    submit = ReadTransactions.submit

    def submit_as_first(self, request):
        request.query = replace(request.query, step=0)
        submit(self, request)

    if defect == "takes no snapshot":
        monkeypatch.setattr(Engine, "_run_in_read_transaction", Engine._run_statements)
    else:
        monkeypatch.setattr(ReadTransactions, "submit", submit_as_first)
    with pytest.raises(AssertionError, match="saw two states"):
        test_history_is_consistent_under_kills()


def test_snapshot_is_shown_only_once_a_quorum_has_it():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        for disk in system.disks.values():
            disk.sync_seconds = 0.5
        commit_index = core_of(system).leader.commit_index
        write = asyncio.create_task(insert(database, 1))
        await until(lambda: commit_index.uncommitted_chunk_count)
        session = (await driver.connect("shop", "apac")).with_session()
        async with session.transaction(read_only=True) as tx:
            assert (await rows(tx), commit_index.uncommitted_chunk_count) == ([1], 0)
        assert session.bookmark == str(core_of(system).leader.commit_position)
        await write

    used(use)


def test_snapshot_outlasts_broken_connections_a_restore_and_a_slow_cursor():
    async def use(system, driver):
        empty = (await prepared(driver, "shop")).with_session("first-primary")
        await rows(empty)
        database = await filled(driver)
        tx = await begun(database)
        await database.restore(empty.bookmark)
        assert await rows(await database.fork("copy")) == []
        for number in range(20):
            reading = asyncio.create_task(rows(tx))
            await asyncio.sleep(0.00004 * number)
            system.network.reset(driver.process)
            assert await reading == [*range(11)]
        found = []
        async for batch in await tx.prepare(ALL).stream():
            found += batch
            await asyncio.sleep(3)
        assert found == (await tx.execute(ALL)).rows == EXPECTED

    used(use)


@pytest.mark.parametrize("event", ["crash", "move", "placement"])
def test_transaction_is_lost_with_its_primary(event):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        tx = await begun(database)
        await insert(await replace_primary(system, driver, database, event), 1)
        for call in (rows(tx), tx.commit()):
            with pytest.raises(TransactionLost):
                await call

    used(use)


def test_late_first_query_does_not_give_the_transaction_a_second_snapshot():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        tx = await begun(database)
        await insert(await replace_primary(system, driver, database, "crash"), 1)
        late = Query(
            tx._executor.database_id, Mode.RUN, (Statement(ALL),), "", 5, primary=True, expect_read=True
        )
        await tx._executor.router.run_query(replace(late, transaction=tx._executor._id))
        assert has_snapshots(system)
        with pytest.raises(TransactionLost):
            await rows(tx)

    used(use)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize(("pause", "reason"), [(11, "idle for 10 s"), (7, "time limit of 60 s")])
def test_time_limits_end_the_transaction(pause, reason):
    async def use(system, driver):
        tx = await begun(await prepared(driver, "shop"))
        for _ in range(8 * (pause < 10)):
            await asyncio.sleep(pause)
            await rows(tx)
        await asyncio.sleep(pause)
        assert not has_snapshots(system)
        with pytest.raises(TransactionLost, match=reason):
            await rows(tx)

    used(use)


def test_transactions_beyond_the_limit_wait_and_other_queries_do_not():
    async def use(system, driver):
        limits.READ_TRANSACTIONS = 6
        database = await prepared(driver, "shop")
        first, *_ = [await begun(database) for _ in range(6)]
        extra = database.transaction(read_only=True)
        with pytest.raises(Overloaded, match="too many open read-only"):
            await extra.execute(ALL, timeout=1)
        waiting = asyncio.create_task(rows(extra))
        assert await took(insert(database, 1)) + await took(rows(database)) < 1
        await first.commit()
        assert await asyncio.wait_for(waiting, 1) == [1]

    used(use)


def test_overlapping_transactions_neither_pause_writes_nor_grow_the_wal_without_bound():
    async def use(system, driver):
        limits.WAL_CHECKPOINT_BYTES, limits.WAL_PAUSE_BYTES = 16 << 10, 32 << 10
        limits.READ_TRANSACTION_WAL_BYTES = 128 << 10
        database = await prepared(driver, "shop")
        file, long = system.service(PRIMARY)._file, await begun(database)
        assert await took(insert_many(database, range(8))) < 1
        await asyncio.sleep(3)
        assert (file.wal_bytes > limits.WAL_PAUSE_BYTES, await rows(long)) == (True, [])

        async def read(delay):
            await asyncio.sleep(delay)
            for _ in range(12):
                async with await begun(database) as tx:
                    await asyncio.sleep(1)
                    await rows(tx)

        readers, numbers = asyncio.gather(read(0), read(0.5)), count(8)
        while not (await asyncio.wait([readers], timeout=0.1))[0]:
            assert await took(insert(database, next(numbers))) < 1
            assert file.wal_bytes < 400 << 10
        await readers
        with pytest.raises(TransactionLost, match="grew the WAL"):
            await rows(long)

    used(use)


def test_open_transaction_does_not_hold_up_deletion():
    async def use(system, driver):
        database = await prepared(driver, "shop")
        tx = await begun(database)
        assert await took(replace_primary(system, driver, database, "undelete")) < 9
        with pytest.raises(DatabaseNotFound):
            await rows(tx)

    used(use)
