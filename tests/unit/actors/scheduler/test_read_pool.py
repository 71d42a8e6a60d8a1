"""The lanes of the read pool, on a real database file."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path

import apsw
import pytest
from tests.support.waiting import until

from raylite.actors.scheduler.read_pool import ReadPool, WriterChangeCounters
from raylite.actors.scheduler.request import RequestEvent, RequestState, ScheduledRequest
from raylite.actors.scheduler.resources import SqlExecutionResources
from raylite.actors.scheduler.workers import DatabaseWorkerThreads
from raylite.actors.sqlite.execution import ExecutionResult
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark, empty_log_bookmark
from raylite.protocol.config import DEFAULT_CONFIG
from raylite.protocol.errors import Error, LimitExceeded, Overloaded, Unreachable
from raylite.protocol.query import Mode, Query, Statement
from raylite.runtime.platform.machine import boottime

FAST = "SELECT a FROM t"
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"


class Read(ScheduledRequest):
    """A request that counts its transitions and has a future outcome."""

    def __init__(self, sql: str, seconds: float, *, only_reads: bool) -> None:
        query = Query("shop", Mode.RUN, (Statement(sql),), "", seconds, only_reads=only_reads)
        super().__init__(query, boottime(), seconds)
        self.transitions = Counter[RequestEvent]()
        self.outcome: asyncio.Future[ExecutionResult | Error] = asyncio.get_running_loop().create_future()

    def apply_event(self, transition: RequestEvent) -> None:
        super().apply_event(transition)
        self.transitions[transition] += 1

    async def execution(self) -> ExecutionResult:
        outcome = await self.outcome
        assert isinstance(outcome, ExecutionResult), outcome
        return outcome


class Host:
    """The source and the sink of a pool."""

    def __init__(self, path: Path, workers: DatabaseWorkerThreads) -> None:
        self.committing = self.wal_is_large = False
        self.pool = ReadPool(
            "shop", str(path), DEFAULT_CONFIG, workers, self, self, on_primary=True, extensions=()
        )

    def submit(self, sql: str, seconds: float = 60.0, *, only_reads: bool = False) -> Read:
        read = Read(sql, seconds, only_reads=only_reads)
        self.pool.submit(read)
        return read

    def occupy_long_read_connections(self) -> list[Read]:
        return [self.submit(ENDLESS) for _ in range(limits.MAX_CONCURRENT_SLOW_READS)]

    def wait_for_max_visible_position(self, deadline: float) -> Bookmark:
        return empty_log_bookmark("0123456789abcdef")

    def visible_position(self) -> Bookmark:
        return empty_log_bookmark("0123456789abcdef")

    def writer_change_counters(self) -> WriterChangeCounters:
        return 1, 2, 3

    def is_committing(self) -> bool:
        return self.committing

    def needs_wal_restart(self) -> bool:
        return self.wal_is_large

    def on_read_finished(
        self, request: ScheduledRequest, execution: ExecutionResult, position: Bookmark
    ) -> None:
        assert isinstance(request, Read)
        request.apply_event(RequestEvent.FINISH_EXECUTION)
        request.apply_event(RequestEvent.SEND_RESPONSE)
        request.outcome.set_result(execution)

    def fail_request(self, request: ScheduledRequest, error: Error) -> None:
        assert isinstance(request, Read)
        request.apply_event(RequestEvent.FAIL)
        request.outcome.set_result(error)

    def on_statement_stuck(self, error: Error) -> None:
        raise error


@pytest.fixture
def path(tmp_path: Path) -> Iterator[Path]:
    file = tmp_path / "shop.sqlite"
    with contextlib.closing(apsw.Connection(str(file))) as connection:
        connection.execute("PRAGMA journal_mode=WAL; CREATE TABLE t (a); INSERT INTO t VALUES (7)").fetchall()
        yield file


def run(path: Path, case: Callable[[Host], Coroutine[object, object, None]]) -> None:
    crashes: list[BaseException] = []

    async def main() -> None:
        workers = DatabaseWorkerThreads(
            "shop",
            crashes.append,
            SqlExecutionResources.for_single_database_actor("shop", DEFAULT_CONFIG, crashes.append),
        )
        host = Host(path, workers)
        try:
            async with asyncio.timeout(30):
                await case(host)
        finally:
            await host.pool.close()
            await workers.stop()
            await workers.resources.stop()

    asyncio.run(main())
    assert not crashes


def test_fast_reads_pass_while_the_long_read_connections_are_busy(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        limits, "SLOW_QUERY_THRESHOLD_SECONDS", 30.0
    )  # on a busy machine any read can be slow

    async def case(host: Host) -> None:
        endless = host.occupy_long_read_connections()
        for read in [host.submit(FAST) for _ in range(10)]:
            assert (await read.execution()).results[0].rows == [(7,)]
        assert all(one.state is RequestState.RUNNING for one in endless)
        assert host.pool.may_block_wal_restart

    run(path, case)


@pytest.mark.slow
def test_slow_read_leaves_the_short_read_connection_and_restarts_once(path: Path) -> None:
    async def case(host: Host) -> None:
        host.wal_is_large = True
        slow = host.submit(ENDLESS, 1.5)
        await until(lambda: slow.transitions[RequestEvent.REQUEUE], 30)
        assert not host.pool.may_block_wal_restart
        host.wal_is_large = False
        assert isinstance((await slow.execution()).error, LimitExceeded)
        assert (slow.transitions[RequestEvent.START], slow.transitions[RequestEvent.REQUEUE]) == (2, 1)

    run(path, case)


@pytest.mark.slow
def test_slow_read_runs_even_if_the_wal_never_restarts(path: Path) -> None:
    async def case(host: Host) -> None:
        host.wal_is_large = True
        assert isinstance((await host.submit(ENDLESS, 1.5).execution()).error, LimitExceeded)

    run(path, case)


@pytest.mark.slow
def test_read_that_gets_no_long_read_connection_is_rejected(path: Path) -> None:
    async def case(host: Host) -> None:
        host.occupy_long_read_connections()
        slow = host.submit(ENDLESS, 1.0)
        assert isinstance(await slow.outcome, Overloaded)
        assert (slow.state, slow.transitions[RequestEvent.START]) == (RequestState.REJECTED, 1)

    run(path, case)


def test_read_only_clients_have_their_own_queue_limit(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "WAITING_QUERIES", 4)
    monkeypatch.setattr(limits, "MAX_LOOP_BLOCK_FOR_THREAD_SECONDS", 0.0)

    async def case(host: Host) -> None:
        for only_reads, running in (
            (True, limits.MAX_READER_PROCESSES),
            (False, limits.MAX_CONCURRENT_SLOW_READS + 1),
        ):
            reads = [host.submit(ENDLESS, only_reads=only_reads) for _ in range(running + 3)]
            assert [one.is_finished for one in reads] == [False] * (running + 2) + [True]
            assert isinstance(reads[-1].outcome.result(), Overloaded)

    run(path, case)


def test_close_ends_running_queued_and_later_reads(path: Path) -> None:
    async def case(host: Host) -> None:
        reads = [*host.occupy_long_read_connections(), *[host.submit(ENDLESS) for _ in range(3)]]
        reads.append(host.submit(ENDLESS, only_reads=True))
        await asyncio.gather(host.pool.close(), host.pool.close())
        reads.append(host.submit(FAST))
        assert all(isinstance(one.outcome.result(), Unreachable) for one in reads)

    run(path, case)


def test_only_a_trusted_read_that_was_fast_runs_inline(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SLOW_QUERY_THRESHOLD_SECONDS", 30.0)
    monkeypatch.setattr(limits, "FAST_READ_THRESHOLD_MS", 30_000.0)

    async def case(host: Host) -> None:
        query = Read(FAST, 60.0, only_reads=False).query
        assert host.pool.try_read_on_event_loop(query, 60.0) is None
        await host.submit(FAST).outcome
        found = host.pool.try_read_on_event_loop(query, 60.0)
        assert found is not None
        assert found[0].results[0].rows == [(7,)]
        assert host.pool.try_read_on_event_loop(Read(FAST, 60.0, only_reads=True).query, 60.0) is None
        host.committing = True
        assert host.pool.try_read_on_event_loop(query, 60.0) is None

    run(path, case)
