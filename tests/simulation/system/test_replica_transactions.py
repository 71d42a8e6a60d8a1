"""Read-only transactions at a replica: their snapshot, the session's order, and the replica's other work."""

import asyncio
from random import Random

import pytest
from msgspec.structs import replace
from tests.simulation.system.cursor_rows import ALL, EXPECTED, filled
from tests.simulation.system.helpers import insert, insert_many, rows, took, until, used
from tests.simulation.system.reads import REPLICA, distant_session, served_by
from tests.simulation.system.workload import Ledger, Traveller, check, move, prepared, use_sessions

from raylite.actors.registry.placement.hosts import Destination
from raylite.actors.replica.replica import Replica
from raylite.policies.failover import Urgency
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import ParameterError, StatementError, TransactionLost
from raylite.protocol.system import REGISTRY_ACTOR_NAME

pytestmark = pytest.mark.slow


async def begun(session):
    tx = session.transaction(read_only=True, anywhere=True)
    assert await served_by(tx) == REPLICA
    return tx


def has_snapshots(system):
    return system.service(REPLICA)._pending_reads.transactions.has_snapshots


@pytest.mark.parametrize("placement", ["shared", "dedicated"])
def test_replica_keeps_one_snapshot_through_writes_errors_and_a_lost_primary(placement):
    async def use(system, driver):
        database = await filled(driver)
        session = await distant_session(driver)
        async with await begun(session) as tx:
            await session.execute("DELETE FROM t")
            assert await rows(session) == []
            system.find("primary:shop")[0].process.pause()
            for sql, text in ("DELETE FROM t", "attempt to write"), ("SELECT * FROM u", "no such table"):
                with pytest.raises(StatementError, match=text):
                    await tx.execute(sql)
            assert (await tx.execute("SELECT changes()")).rows == [(11,)]
            assert [row async for batch in await tx.prepare(ALL).stream() for row in batch] == EXPECTED
            system.find("primary:shop")[0].process.resume()
        await until(lambda: not has_snapshots(system), 1)
        for constraint, anywhere in ("first-primary", True), ("first-unconstrained", False):
            async with database.with_session(constraint).transaction(read_only=True, anywhere=anywhere) as tx:
                assert await served_by(tx) == await served_by(tx) == "primary:shop"
        with pytest.raises(ParameterError):
            session.transaction(anywhere=True)

    used(use, config=Config(placement=placement))


def test_history_is_consistent_under_kills_moves_and_restores():
    async def use(system, driver):
        ledger, numbers, chance = Ledger("shop"), iter(range(500)), Random(0)
        await prepared(driver, "shop")
        traveller = Traveller(driver, "past", chance)
        clients = asyncio.gather(
            *(use_sessions(driver, ledger, numbers, Random(seed), 0.1, calm=False) for seed in range(4)),
            move(driver, "shop", chance, 3),
            traveller.run(20),
        )
        while not (await asyncio.wait([clients], timeout=2))[0]:
            system.kill(chance.choice(["primary:shop", REPLICA, "replica:shop:weur", "replica:shop:enam"]))
        await clients
        await check(driver, ledger)
        assert ledger.snapshots["at a replica"] > 10
        assert ledger.snapshots["TransactionLost"]
        assert traveller.done["restore"]

    used(use)


def test_history_checker_notices_a_replica_that_ignores_the_bookmark(monkeypatch):
    run = Replica._run_in_transaction
    monkeypatch.setattr(
        Replica,
        "_run_in_transaction",
        lambda self, one: run(self, one if one.step else replace(one, bookmark="")),
    )
    with pytest.raises(
        AssertionError, match=r"a read-only transaction of shop: lost|a snapshot beside a restore"
    ):
        test_history_is_consistent_under_kills_moves_and_restores()


@pytest.mark.parametrize("event", ["crash", "no replicas", "cancel"])
def test_transaction_is_lost_with_its_replica(event):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        tx = await begun(await distant_session(driver))
        if event == "crash":
            system.kill(REPLICA)
        elif event == "cancel":
            ((query, _),) = system.service(REPLICA).queries_in_progress()
            await driver.peers.call(REPLICA, "cancel_query", query.number)
        else:
            await database.set_read_replication(False)
            await asyncio.sleep(1)
        with pytest.raises(TransactionLost):
            await tx.execute(ALL, timeout=8)

    used(use, config=Config(placement="shared"))


def test_hedged_first_query_leaves_no_second_snapshot():
    async def use(system, driver):
        limits.READ_TRANSACTIONS = 1
        await prepared(driver, "shop")
        session = await distant_session(driver)
        first = await begun(session)
        async with session.transaction(read_only=True, anywhere=True) as tx:
            holder = await served_by(tx)
            await first.commit()
            await asyncio.sleep(1)
            assert await served_by(tx) == holder != REPLICA
            assert not has_snapshots(system)

    used(use)


def test_open_snapshot_neither_delays_the_log_nor_keeps_the_wal_large():
    async def use(system, driver):
        limits.WAL_CHECKPOINT_BYTES, limits.READ_TRANSACTION_WAL_BYTES = 16 << 10, 64 << 10
        database = await prepared(driver, "shop")
        session = await distant_session(driver)
        tx = await begun(session)
        await insert_many(database, range(20))
        await insert(session, 20)
        assert await took(rows(session)) < 0.5
        assert await served_by(session) == REPLICA
        await until(lambda: not has_snapshots(system), 3)
        with pytest.raises(TransactionLost, match="grew the WAL"):
            await rows(tx)
        assert await took(begun(session)) < 0.5
        assert system.service(REPLICA)._database.wal_bytes < limits.WAL_CHECKPOINT_BYTES

    used(use)


@pytest.mark.parametrize("ends", [True, False])
def test_optional_move_of_a_replica_waits_briefly_for_its_transaction(ends):
    async def use(system, driver):
        await filled(driver)
        session = await distant_session(driver)
        registry, replica = system.service(REGISTRY_ACTOR_NAME), system.service(REPLICA)
        entry = registry._databases.find_active_database("shop")
        tx = await begun(session)
        registry.move_actor = registry._placer._mover.move
        arguments = entry, REPLICA, Destination("host:weur:0"), Urgency.OPTIONAL
        moved = asyncio.ensure_future(driver.peers.call(REGISTRY_ACTOR_NAME, "move_actor", *arguments))
        await asyncio.sleep(0.5)
        async with session.transaction(read_only=True, anywhere=True) as later:
            assert await served_by(later) != REPLICA
        assert await served_by(tx) == REPLICA
        if ends:
            await tx.commit()
        await until(lambda: replica.is_fenced, 0.5 if ends else 2)
        assert await moved

    used(use, config=Config(placement="shared"))
