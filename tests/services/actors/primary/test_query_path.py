"""How a primary and a replica route reads and writes, and how they stop with queries in flight."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import msgspec
import pytest
import uvloop
from tests.support.driver import Driver
from tests.support.local_system import LocalSystem

from raylite.actors.primary.primary import Primary
from raylite.actors.scheduler.job import wait_until
from raylite.protocol import limits
from raylite.protocol.errors import Error, LimitExceeded, Overloaded, StatementError
from raylite.protocol.query import (
    RESEND_AS_WRITE_RESPONSE,
    Answer,
    Dialect,
    Failure,
    Mode,
    Query,
    Statement,
    error_from_failure,
)
from raylite.runtime.platform.cancellation import cancelled_query_numbers

PRIMARY, REPLICA = "primary:shop", "replica:shop:weur"
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"
UNINTERRUPTIBLE = "SELECT instr(hex(zeroblob(8000000)), hex(zeroblob(4000000)) || '1')"
TRANSACTION = b"t" * 16


class Shop:
    """A system with a table `t`, to which queries are sent exactly as given."""

    def __init__(self, system: LocalSystem, primary: Primary) -> None:
        self.system, self.primary = system, primary

    def query(self, sql: str, mode: Mode = Mode.RUN, seconds: float = 30.0, **fields: Any) -> Query:
        return Query(self.system.database_id, mode, (Statement(sql),), "", seconds, **fields)

    async def send(self, actor: str, sql: str, **fields: Any) -> Answer:
        response = await self.system.ask(actor, self.query(sql, **fields))
        if isinstance(response, Failure):
            raise error_from_failure(response)
        assert isinstance(response, Answer)
        return response

    async def rows(self, sql: str, **fields: Any) -> object:
        return (await self.send(PRIMARY, sql, expect_read=True, **fields)).results[0].rows

    def submit(self, sql: str, **fields: Any) -> asyncio.Future[object]:
        """Give a query to the primary without yielding to the event loop."""
        response = self.primary.handle_request(None, self.query(sql, **fields))
        assert isinstance(response, asyncio.Future)
        return response

    async def start_replica(self) -> None:
        replica = self.system.start_replica("weur")
        while (await replica.status()).state != "serving":
            await asyncio.sleep(0.02)


def run(directory: Path, case: Callable[[Shop], Coroutine[object, object, None]]) -> None:
    """Run a case. It fails if an actor crashes."""

    async def main() -> None:
        system = LocalSystem(directory)
        await system.start()
        shop = Shop(system, system.start_primary())
        try:
            async with asyncio.timeout(60):
                await shop.send(PRIMARY, "CREATE TABLE t (a INTEGER PRIMARY KEY)")
                await case(shop)
        finally:
            await system.stop()

    uvloop.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("actor", [PRIMARY, REPLICA])
def test_expected_read_never_writes(tmp_path: Path, actor: str) -> None:
    async def case(shop: Shop) -> None:
        await shop.start_replica()
        before = (await shop.send(PRIMARY, "SELECT 1")).bookmark
        for sql, mode in [
            ("INSERT INTO t VALUES (1) RETURNING a", Mode.RUN),
            ("WITH n(i) AS (SELECT 1) INSERT INTO t SELECT i FROM n", Mode.BATCH),
            ("PRAGMA user_version = 7", Mode.RUN),
            ("SELECT 1; DROP TABLE t", Mode.SCRIPT),
        ]:
            with pytest.raises(Error, match=RESEND_AS_WRITE_RESPONSE.error_class_name):
                await shop.send(actor, sql, mode=mode, expect_read=True)
        after = await shop.send(PRIMARY, "SELECT a FROM t")
        assert (after.bookmark, after.results[0].rows) == (before, [])

    run(tmp_path, case)


@pytest.mark.slow
def test_read_connections_report_the_counters_of_committed_writes(tmp_path: Path) -> None:
    async def case(shop: Shop) -> None:
        sql = "SELECT last_insert_rowid(), changes(), total_changes()"
        await shop.send(PRIMARY, "INSERT INTO t VALUES (4), (5), (6)")
        d1 = {"dialect": Dialect.D1}
        assert await shop.rows(sql, **d1) == await shop.rows(sql, **d1) == [(6, 3, 3)]
        assert await shop.rows(sql, only_reads=True, **d1) == [(6, 3, 3)]
        assert await shop.rows(sql, recalls=(40, 2)) == [(40, 2, 3)]
        await shop.send(PRIMARY, "INSERT INTO t VALUES (9)", transaction=TRANSACTION)
        assert await shop.rows(sql, **d1) == [(6, 3, 3)]
        await shop.send(PRIMARY, "", mode=Mode.COMMIT, transaction=TRANSACTION, step=1)
        assert await shop.rows(sql, **d1) == [(9, 1, 4)]

    run(tmp_path, case)


@pytest.mark.slow
@pytest.mark.parametrize("actor", [PRIMARY, REPLICA])
def test_uninterruptible_read_only_query_harms_no_other_client(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, actor: str
) -> None:
    async def case(shop: Shop) -> None:
        await shop.start_replica()
        monkeypatch.setattr(limits, "STUCK_SECONDS", 0.2)
        await shop.send(actor, "SELECT 1", only_reads=True)  # starts the child process
        await shop.send(PRIMARY, "INSERT INTO t VALUES (1)", transaction=TRANSACTION)
        read = asyncio.create_task(shop.send(actor, UNINTERRUPTIBLE, seconds=0.5, only_reads=True))
        await shop.send(PRIMARY, "INSERT INTO t VALUES (2)", transaction=TRANSACTION, step=1)
        with pytest.raises(LimitExceeded, match="run time"):
            await read
        await asyncio.sleep(limits.STUCK_SECONDS + limits.STUCK_PROCESS_EXIT_GRACE_SECONDS + 0.1)
        await shop.send(PRIMARY, "", mode=Mode.COMMIT, transaction=TRANSACTION, step=2)
        await shop.send(PRIMARY, "INSERT INTO t VALUES (3)")
        assert await shop.rows("SELECT a FROM t") == [(1,), (2,), (3,)]
        assert (await shop.send(actor, "SELECT 1", only_reads=True)).results[0].rows == [(1,)]

    run(tmp_path, case)


@pytest.mark.slow
@pytest.mark.parametrize("actor", [PRIMARY, REPLICA])
def test_read_only_client_cannot_write(tmp_path: Path, actor: str) -> None:
    async def case(shop: Shop) -> None:
        await shop.start_replica()
        for sql, mode in [
            ("INSERT INTO t VALUES (1)", Mode.RUN),
            ("INSERT INTO t VALUES (1)", Mode.BATCH),
            ("SELECT 1; INSERT INTO t VALUES (1)", Mode.SCRIPT),
        ]:
            with pytest.raises(StatementError, match="read-only access"):
                await shop.send(actor, sql, mode=mode, only_reads=True)
        assert await shop.rows("SELECT a FROM t") == []

    run(tmp_path, case)


@pytest.mark.slow
@pytest.mark.parametrize("flag", ["expect_read", "only_reads"])
def test_transaction_never_stays_open_on_a_read_connection(tmp_path: Path, flag: str) -> None:
    async def case(shop: Shop) -> None:
        fields: dict[str, Any] = {flag: True}
        with contextlib.suppress(Error):
            await shop.send(PRIMARY, "SELECT a FROM t", transaction=TRANSACTION, **fields)
            await shop.system.ask(PRIMARY, shop.query("", Mode.ROLLBACK, transaction=TRANSACTION, step=1))
        await shop.send(PRIMARY, "INSERT INTO t VALUES (1)")
        assert (await shop.send(PRIMARY, "SELECT a FROM t", **fields)).results[0].rows == [(1,)]

    run(tmp_path, case)


def test_failed_write_does_not_affect_the_rest_of_its_group(tmp_path: Path) -> None:
    async def case(shop: Shop) -> None:
        responses = await asyncio.gather(
            *[shop.submit(f"INSERT INTO t VALUES ({a})") for a in (1, 2, 1, 3, 2)]
        )
        assert [type(one) for one in responses] == [Answer, Answer, Failure, Answer, Failure]
        assert await shop.rows("SELECT a FROM t") == [(1,), (2,), (3,)]

    run(tmp_path, case)


@pytest.mark.slow
def test_slow_step_in_a_group_is_not_stuck_before_its_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def case(shop: Shop) -> None:
        monkeypatch.setattr(limits, "STUCK_SECONDS", 0.01)
        slow = "INSERT INTO t SELECT instr(hex(zeroblob(100000)), hex(zeroblob(50000)) || '1')"
        responses = await asyncio.gather(shop.submit("INSERT INTO t VALUES (1)"), shop.submit(slow))
        assert [type(one) for one in responses] == [Answer, Answer], responses
        assert await shop.rows("SELECT a FROM t") == [(0,), (1,)]

    run(tmp_path, case)


@pytest.mark.slow
def test_deletion_fails_queued_reads(tmp_path: Path) -> None:
    async def case(shop: Shop) -> None:
        reads = [shop.submit(ENDLESS, expect_read=True) for _ in range(limits.MAX_CONCURRENT_SLOW_READS + 3)]
        await shop.primary.quiesce(shop.system.database_id, 0.0, False)
        assert all(isinstance(one, Failure) for one in await asyncio.gather(*reads))
        await asyncio.sleep(6 * limits.SLOW_QUERY_THRESHOLD_SECONDS)  # the express connection becomes free

    run(tmp_path, case)


def test_stop_interrupts_a_running_write_and_can_be_repeated(tmp_path: Path) -> None:
    async def case(shop: Shop) -> None:
        running, queued = shop.submit(f"INSERT INTO t {ENDLESS}"), shop.submit("CREATE TABLE u (a)")
        async with asyncio.timeout(15):
            await asyncio.gather(shop.primary.stop(), shop.primary.stop())
        errors = [
            one.error_class_name for one in await asyncio.gather(running, queued) if isinstance(one, Failure)
        ]
        assert errors == ["NoReply", "Unreachable"]
        assert not shop.primary.queries_in_progress()

    run(tmp_path, case)


async def stalled_connection(shop: Shop):
    driver = Driver(shop.system)
    connection = await driver._connection(PRIMARY)
    connection._transport.pause_reading()
    return connection, driver


@pytest.mark.slow
def test_writes_wait_while_their_client_has_too_many_unsent_results(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "MAX_UNSENT_RESULT_BYTES", 20 << 20)

    async def case(shop):
        connection, driver = await stalled_connection(shop)
        write = shop.query("INSERT INTO t VALUES (NULL) RETURNING a, zeroblob(17000000)")
        replies = [connection.start_request(write) for _ in range(6)]
        while await shop.rows("SELECT count(*) FROM t") == [(0,)]:
            await asyncio.sleep(0.01)
        other = await shop.send(PRIMARY, "INSERT INTO t VALUES (NULL) RETURNING a")
        assert other.results[0].rows == [(3,)]
        connection._transport.resume_reading()
        assert [one.results[0].rows[0][0] for one in await asyncio.gather(*replies)] == [1, 2, 4, 5, 6, 7]
        await driver.close()

    run(tmp_path, case)


@pytest.mark.slow
def test_results_count_while_they_wait_for_a_quorum(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "UNSENT_RESULT_BYTES", 3 << 20)

    async def case(shop):
        driver, dispatcher = Driver(shop.system), shop.primary._dispatcher
        connection = await driver._connection(PRIMARY)
        chunks, handoff = [], dispatcher._outbox
        deliver, handoff._on_new_chunks = handoff._on_new_chunks, chunks.extend
        write = shop.submit("INSERT INTO t VALUES (1)")
        await wait_until(lambda: chunks)
        read = shop.query("SELECT zeroblob(2000000) FROM t", expect_read=True)
        replies = [connection.start_request(read) for _ in range(10)]
        await connection.ping()
        await wait_until(lambda: not dispatcher.read_pool._running)
        assert len(dispatcher.queries_in_flight) == 1 + 2
        handoff._on_new_chunks = deliver
        deliver(chunks)
        assert {len(one.results[0].rows[0][0]) for one in await asyncio.gather(*replies)} == {2_000_000}
        await write
        await driver.close()

    run(tmp_path, case)


@pytest.mark.parametrize("fields", [{}, {"transaction": b"u" * 16}], ids=["statement", "first step"])
def test_cancelled_write_leaves_the_queue_at_once(tmp_path, monkeypatch, fields):
    monkeypatch.setattr(limits, "MAX_KEPT_CANCELLED_QUERY_IDS", 0)

    async def case(shop):
        await shop.send(PRIMARY, "INSERT INTO t VALUES (1)", transaction=TRANSACTION)
        queued = shop.submit("INSERT INTO t VALUES (2)", number=77, **fields)
        await shop.primary.cancel_query(77)
        assert "cancelled" in str(error_from_failure(queued.result()))
        await shop.send(PRIMARY, "COMMIT", mode=Mode.COMMIT, transaction=TRANSACTION, step=1, key=b"c" * 16)
        await shop.send(PRIMARY, "INSERT INTO t VALUES (3)")
        assert await shop.rows("SELECT a FROM t") == [(1,), (3,)]

    run(tmp_path, case)


@pytest.mark.parametrize("has_run", [False, True])
def test_cancelled_retry_does_not_run_and_reports_the_first_attempt(tmp_path, has_run):
    async def case(shop):
        write = {"key": b"k" * 16, "number": 78 + has_run}
        if has_run:
            await shop.send(PRIMARY, "INSERT INTO t VALUES (2)", **write)
        await shop.send(PRIMARY, "SELECT 1", transaction=TRANSACTION)
        queued = shop.submit("INSERT INTO t VALUES (2)", repeated=True, **write)
        await shop.primary.cancel_query(write["number"])
        await shop.send(PRIMARY, "ROLLBACK", mode=Mode.ROLLBACK, transaction=TRANSACTION, step=1)
        assert isinstance(await queued, Answer) is has_run
        assert await shop.rows("SELECT count(*) FROM t") == [(has_run,)]
        del cancelled_query_numbers[write["number"]]

    run(tmp_path, case)


def test_open_snapshot_is_not_refused_by_a_full_read_queue(tmp_path, monkeypatch):
    async def case(shop):
        snapshot = {"transaction": TRANSACTION, "expect_read": True}
        first = await shop.send(PRIMARY, "SELECT 1", **snapshot)
        monkeypatch.setattr(limits, "WAITING_QUERIES", 0)
        with pytest.raises(Overloaded):
            await shop.rows("SELECT 2")
        step = msgspec.structs.replace(shop.query("SELECT 3", step=1, **snapshot), bookmark=first.bookmark)
        assert (await shop.system.ask(PRIMARY, step)).results[0].rows == [(3,)]

    run(tmp_path, case)


@pytest.mark.slow
def test_replica_keeps_few_results_for_a_client_that_is_behind(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "UNSENT_RESULT_BYTES", 3 << 20)

    async def case(shop):
        await shop.start_replica()
        driver, replica = Driver(shop.system), shop.system.surroundings.services[REPLICA]
        connection = await driver._connection(REPLICA)
        connection._transport.pause_reading()
        read = shop.query("SELECT zeroblob(2000000)", expect_read=True)
        replies = [connection.start_request(read) for _ in range(20)]
        held = replica._local_identity_and_handlers.connections
        await wait_until(lambda: sum(len(one._waiting_reads) for one in held) >= 12)
        assert 0 < sum(one.reply_backlog.size_bytes for one in held) < 6 << 20
        connection._transport.resume_reading()
        assert {one.served_by for one in await asyncio.gather(*replies)} == {REPLICA}
        await driver.close()

    run(tmp_path, case)
