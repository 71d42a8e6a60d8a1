"""Transactions that callers hold open, while primaries, callers and connections end at any moment."""

from __future__ import annotations

import asyncio
from functools import partial

import msgspec
import pytest
from tests.simulation.system import defects
from tests.simulation.system.checker import checker
from tests.simulation.system.helpers import insert, rows, took, used
from tests.simulation.system.mutation import Defect, check_detection, mutation_test
from tests.simulation.system.system import Driver, System
from tests.simulation.system.workload import prepared

from raylite.actors.writer.transactions import TransactionManager
from raylite.client.sessions import AsyncTransaction
from raylite.protocol.errors import OutcomeUnknown, Overloaded, PartlyApplied, TransactionLost
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform import machine

INSERT = "INSERT INTO t VALUES (?)"


def test_transaction_that_loses_its_primary_applies_nothing_and_is_retried() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        tries = list[int]()

        async def work(tx: AsyncTransaction) -> None:
            tries.append(1)
            await tx.prepare(INSERT).bind(1).run()
            if len(tries) == 1:
                system.kill(primary_actor_name("shop"))
            await tx.prepare(INSERT).bind(2).run()

        with pytest.raises(TransactionLost):
            async with database.transaction() as tx:
                await work(tx)
        assert await rows(database) == []
        tries.clear()
        await database.run_transaction(work)
        assert (await rows(database), len(tries)) == ([1, 2], 2)

    used(use)


@pytest.mark.slow
@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("dies", [True, False])
def test_interrupted_commit_applies_at_most_once(dies: bool) -> None:
    """The primary dies, or the connection breaks and the COMMIT is retried. Each round interrupts it later."""

    async def use(system: System, driver: Driver) -> None:
        database, came_to = await prepared(driver, "shop"), set[str]()
        for number in range(60):
            tx = database.transaction()
            await tx.prepare(INSERT).bind(number).run()
            commit = asyncio.create_task(tx.commit())
            await asyncio.sleep(0.00004 * number)
            if dies:
                system.kill(primary_actor_name("shop"))
            else:
                process = system.actors[primary_actor_name("shop")].process
                assert process is not None
                system.network.reset(process)
            outcome = (await asyncio.gather(commit, return_exceptions=True))[0]
            there = (await rows(database)).count(number)
            if not isinstance(outcome, OutcomeUnknown):
                with checker("reported outcome"):
                    assert there == (outcome is None), outcome
            assert there <= 1
            came_to.add(type(outcome).__name__)
        assert came_to >= {"NoneType", "TransactionLost"}

    used(use)


@pytest.mark.slow
def test_transaction_ends_when_its_client_dies() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        other = system.driver("other", "weur")
        has_begun = asyncio.Event()

        async def begin() -> None:
            async with (await other.connect("shop")).transaction() as tx:
                await tx.prepare(INSERT).bind(1).run()
                has_begun.set()
                await asyncio.sleep(1000)

        other.start(begin())
        await has_begun.wait()
        write = asyncio.create_task(took(insert(database, 2)))
        await asyncio.sleep(1)
        assert not write.done()
        system.end_program(other)
        with checker("the writer is released"):
            assert await write < 1.5
        assert await rows(database) == [2]

    used(use)


@pytest.mark.slow
def test_timed_out_transaction_reports_the_reason() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        tx = database.transaction()
        await tx.prepare(INSERT).bind(1).run()
        config = system.settings.config
        assert config.transaction_idle_seconds - 1 < await took(insert(database, 2)) < config.query_seconds
        with pytest.raises(TransactionLost, match="was idle for 10 s"):
            await tx.commit()
        tx = database.transaction()
        for _ in range(20):
            await tx.prepare(INSERT).bind(1).run()
            await asyncio.sleep(3)
        with pytest.raises(TransactionLost, match="reached the time limit of 60 s"):
            await tx.prepare(INSERT).bind(1).run()
        assert await rows(database) == [2]

    used(use)


def test_open_transaction_allows_reads_and_queues_writes_in_order() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert(database, 0)
        async with database.transaction() as tx:
            await tx.prepare(INSERT).bind(1).run()
            writes = [asyncio.create_task(insert(database, number)) for number in range(10, 20)]
            late = asyncio.create_task(database.prepare(INSERT).bind(99).run(timeout=1.0))
            for _ in range(40):
                began = machine.boottime()
                assert await rows(database) == [0]
                assert machine.boottime() - began < 0.3
                await asyncio.sleep(0.05)
            with checker("one writer"), pytest.raises(Overloaded, match="not run"):
                await late
            assert not any(one.done() for one in writes)
            assert await tx.prepare("SELECT count(*) AS n FROM t").first("n") == 2
        await asyncio.gather(*writes)
        found = await database.prepare("SELECT n FROM t ORDER BY rowid").raw()
        assert [row[0] for row in found] == [0, 1, *range(10, 20)]

    used(use)


@pytest.mark.slow
def test_async_run_transaction_does_not_repeat_a_function_that_has_committed():
    async def work(tx):
        await insert(tx, 1)
        await tx.commit()
        raise TransactionLost("another database", "its primary failed")

    async def use(system, driver):
        database = await prepared(driver, "shop")
        with pytest.raises(PartlyApplied):
            await database.run_transaction(work)
        assert await rows(database) == [1]

    used(use)


def test_errors_after_an_unanswered_commit_do_not_deny_the_writes():
    async def work(tx):
        await insert(tx, 1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(tx.commit(), 0.0001)
        with pytest.raises(OutcomeUnknown, match="an earlier commit"):
            await tx.commit()
        await insert(tx, 2)

    async def use(system, driver):
        database = await prepared(driver, "shop")
        with pytest.raises(OutcomeUnknown, match="a later call failed"):
            await database.run_transaction(work)
        assert await rows(database) == [1]

    used(use)


ABANDONED_TRANSACTION = Defect(
    "a transaction stays open though its caller has gone",
    defects.keeps_what_was_left,
    test_transaction_ends_when_its_client_dies,
    "the writer is released",
)
test_it_is_noticed_that = mutation_test(
    Defect(
        "others write while a transaction is open",
        defects.lets_others_in,
        test_open_transaction_allows_reads_and_queues_writes_in_order,
        "one writer",
    ),
    ABANDONED_TRANSACTION,
    Defect(
        "nobody knows a transaction's COMMIT again",
        defects.forgets_commits,
        partial(
            test_interrupted_commit_applies_at_most_once,
            dies=False,
        ),
        "reported outcome",
    ),
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"checker": "timestamps"}, "another checker failed"),
        (
            {
                "put_back": lambda patch: patch.setattr(
                    TransactionManager, "_on_client_disconnected", lambda self, *_: self.renamed
                )
            },
            "no attribute 'renamed'",
        ),
    ],
    ids=["another checker", "a crash with the same symptom"],
)
def test_other_failures_do_not_count_as_detection(change, reason, monkeypatch, tmp_path):
    with pytest.raises(AssertionError, match=reason):
        check_detection(msgspec.structs.replace(ABANDONED_TRANSACTION, **change), monkeypatch, tmp_path)
