"""Transactions that may see commits before a quorum has confirmed them."""

import asyncio

import pytest
from tests.simulation.system.helpers import core_of, insert, rows, until, used
from tests.simulation.system.workload import prepared

from raylite.protocol.config import Config
from raylite.protocol.errors import StatementError, TransactionLost
from raylite.protocol.replication.messages import AppendRequest
from raylite.runtime.stream.connection import Connection

pytestmark = pytest.mark.slow

placements = pytest.mark.parametrize("placement", ["dedicated", "shared"])


class Refused(Exception):
    pass


async def with_unconfirmed_commit(system, driver):
    """Return a database whose primary alone has row 1, and a function that lets the followers have it too."""
    database = await prepared(driver, "shop")
    await rows(database)
    replicator, held = system.service("primary:shop").replicator, []
    replicator._send_append = lambda *append: held.append(append)
    replicator._outbox_by_peer.clear()
    write = asyncio.create_task(database.exec("INSERT INTO t VALUES (1)"))  # a script is never retried
    write.add_done_callback(lambda _: write.cancelled() or write.exception())
    await until(lambda: core_of(system).leader.commit_index.uncommitted_chunk_count)

    def replicate():
        del replicator._send_append
        replicator._outbox_by_peer.clear()
        for append in held:
            replicator._send_append(*append)

    return database, replicate


async def write_and_commit(tx):
    await tx.execute("INSERT INTO t VALUES (2)")
    await tx.commit()


async def raise_in_block(tx):
    async with tx:
        raise Refused


ENDINGS = {
    "commit": (write_and_commit, type(None)),
    "commit without writes": (lambda tx: tx.commit(), type(None)),
    "rollback": (lambda tx: tx.rollback(), type(None)),
    "exception": (raise_in_block, Refused),
    "SQL error": (lambda tx: tx.execute("SELECT nothing_here"), StatementError),
}


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("ending", ENDINGS)
def test_every_ending_waits_for_the_quorum_and_fails_if_the_reads_were_lost(ending, is_lost):
    end, expected = ENDINGS[ending]

    async def use(system, driver):
        database, replicate = await with_unconfirmed_commit(system, driver)
        session = database.with_session()
        tx = session.transaction(speculative=True)
        assert await rows(tx) == [1]
        assert session.bookmark == str(core_of(system).commit_position)
        ended = asyncio.create_task(end(tx))
        await asyncio.sleep(0.3)
        assert not ended.done()
        system.kill("primary:shop") if is_lost else replicate()
        (outcome,) = await asyncio.gather(ended, return_exceptions=True)
        assert type(outcome) is (TransactionLost if is_lost else expected)
        await tx.rollback()
        assert await rows(session) == ([] if is_lost else [1, 2] if ending == "commit" else [1])

    used(use)


@placements
def test_default_transaction_never_sees_an_unconfirmed_commit(placement):
    async def use(system, driver):
        database, replicate = await with_unconfirmed_commit(system, driver)
        read = asyncio.create_task(rows(database.transaction()))
        await asyncio.sleep(0.3)
        assert not read.done()
        replicate()
        assert await read == [1]

    used(use, config=Config(placement=placement))


def test_run_transaction_retries_a_refusal_that_rested_on_lost_data():
    async def use(system, driver):
        database, _ = await with_unconfirmed_commit(system, driver)
        seen = []

        async def work(tx):
            seen.append(await rows(tx))
            if seen[-1]:
                system.kill("primary:shop")
                raise Refused

        await database.run_transaction(work, speculative=True)
        assert seen == [[1], []]

    used(use)


@placements
def test_queued_transactions_share_quorum_rounds(placement):
    async def use(system, driver):
        database, sizes, send = await prepared(driver, "shop"), [], Connection.send_with_callback

        def count(connection, message, callback):
            for one in getattr(message, "appends", [message]):
                if isinstance(one, AppendRequest) and one.incarnation and one.chunks:
                    sizes.append(len(one.chunks))
            send(connection, message, callback)

        async def work(tx):
            await insert(tx, len(await rows(tx)))

        await asyncio.sleep(2)
        Connection.send_with_callback = count
        await asyncio.gather(*(database.run_transaction(work, speculative=True) for _ in range(30)))
        assert await rows(database) == list(range(30))
        assert len(sizes) < 0.75 * sum(sizes)

    used(use, config=Config(placement=placement))


@placements
def test_commit_does_not_wait_for_a_next_transaction_that_stays_open(placement):
    async def use(system, driver):
        database = await prepared(driver, "shop")
        first, second = database.transaction(), database.transaction(speculative=True)
        await insert(first, 1)
        queued = asyncio.create_task(rows(second))
        await asyncio.sleep(0.5)
        await first.commit(timeout=1)
        assert await queued == [1]

    used(use, config=Config(placement=placement))
