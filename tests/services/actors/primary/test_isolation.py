"""Databases that share a host's SQLite resources: one tenant's queries neither stop nor fail another's."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import apsw
import pytest
from msgspec.structs import replace
from tests.support.local_system import LocalSystem
from tests.support.waiting import until

from raylite.actors.features.calls.pool import FunctionProcessPool
from raylite.actors.hosting import SharedProcessResources
from raylite.actors.primary.primary import Primary
from raylite.actors.replica.database import FileChangeApplier
from raylite.actors.scheduler import memory
from raylite.actors.scheduler import resources as shared
from raylite.actors.scheduler.resources import SqlExecutionResources
from raylite.actors.scheduler.workers import DatabaseWorkerThreads
from raylite.actors.sqlite.engine import Engine
from raylite.protocol.config import DEFAULT_CONFIG, Config
from raylite.protocol.errors import LimitExceeded, NotPrimary, Overloaded, StatementError, TransactionLost
from raylite.protocol.query import Answer, Failure, Mode, Query, Statement, error_from_failure

COUNT = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"
ENDLESS = f"{COUNT} SELECT max(i) FROM n"
HEAP_BYTES = 128 << 20


class Tenants:
    """Two primaries that share one `SqlExecutionResources`."""

    def __init__(
        self, system: LocalSystem, resources: SqlExecutionResources, shop: Primary, blog: Primary
    ) -> None:
        self.system, self.resources, self.shop, self.blog = system, resources, shop, blog

    def start(self, primary: Primary, sql: str, mode: Mode = Mode.RUN, **fields: Any) -> asyncio.Task[Answer]:
        return asyncio.create_task(self.run(primary, sql, mode, **fields))

    async def run(self, primary: Primary, sql: str, mode: Mode = Mode.RUN, **fields: Any) -> Answer:
        fields.setdefault("expect_read", sql.startswith(("SELECT", "WITH")) and "transaction" not in fields)
        if "transaction" in fields:
            fields["transaction"] *= 16
        query = Query(primary.config.database_id, mode, (Statement(sql),), "", 60.0, **fields)
        reply: Any = primary.handle_request(None, query)
        answer = reply if isinstance(reply, Answer | Failure) else await reply
        if isinstance(answer, Failure):
            raise error_from_failure(answer)
        assert isinstance(answer, Answer)
        return answer


@contextlib.asynccontextmanager
async def tenants(
    path: Path, patch: pytest.MonkeyPatch, config: Config = DEFAULT_CONFIG
) -> AsyncIterator[Tenants]:
    system = LocalSystem(path)
    system.settings = replace(system.settings, config=config)
    resources = SqlExecutionResources.for_shared_host_actor(
        "host", config, system.surroundings.crash_and_restart_actor
    )
    patch.setattr(
        SharedProcessResources,
        "for_dedicated_actor",
        lambda *_: SharedProcessResources(None, resources, FunctionProcessPool(config, 1)),
    )
    patch.setattr(
        SharedProcessResources,
        "stop_unless_owned_by_host",
        lambda hosting: hosting.function_process_pool.stop(),
    )
    try:
        async with asyncio.timeout(120):
            await system.start()
            shop = system.start_primary()
            entry: Any = SimpleNamespace(database_id="fedcba9876543210", name="blog")
            made = Tenants(system, resources, shop, await system.start_another(entry, lambda *_: None))
            for primary in (made.shop, made.blog):
                await primary.wait_until_started()
                await made.run(primary, "CREATE TABLE t (a)")
                await made.run(primary, f"INSERT INTO t VALUES ('{primary.config.database}')")
            yield made
    finally:
        await system.stop()
        await resources.stop()
        apsw.hard_heap_limit(DEFAULT_CONFIG.sqlite_heap_bytes)
        apsw.soft_heap_limit(0)


async def cancel(primary: Primary, number: int, *tasks: asyncio.Task[Answer]) -> None:
    assert not any(task.done() for task in tasks)
    await primary.cancel_query(number)
    errors = await asyncio.gather(*tasks, return_exceptions=True)
    assert {type(one).__name__ for one in errors} == {"Cancelled"}


def open_files(folder: Path, pid: int | str = "self") -> list[str]:
    found = []
    for name in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(OSError):
            found.append(os.readlink(f"/proc/{pid}/fd/{name}"))
    return [one for one in found if one.startswith(str(folder))]


def has_numpy(pid: int) -> bool:
    return "numpy" in Path(f"/proc/{pid}/maps").read_text()


@pytest.mark.slow
def test_no_sql_and_no_large_entry_runs_on_the_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    threads, execute, apply = set[int](), Engine.execute, FileChangeApplier.apply

    def traced_execute(*arguments: Any, **options: Any) -> Any:
        threads.add(threading.get_ident())
        return execute(*arguments, **options)

    def traced_apply(applier: FileChangeApplier, changes: Any) -> None:
        if sum(chunk.size_bytes for one in changes for chunk in getattr(one, "chunks", ())) > 200_000:
            threads.add(threading.get_ident())
        apply(applier, changes)

    monkeypatch.setattr(Engine, "execute", traced_execute)
    monkeypatch.setattr(FileChangeApplier, "apply", traced_apply)

    async def main() -> None:
        async with tenants(tmp_path, monkeypatch) as host:
            replica = host.system.start_replica("weur")
            await until(lambda: replica.position, 120)
            for _ in range(5):
                await host.run(host.shop, "INSERT INTO t VALUES (1)", repeated=True, key=os.urandom(16))
                await host.run(host.shop, "SELECT 1")
            written = await host.run(host.shop, "INSERT INTO t VALUES (randomblob(500000))")
            await until(lambda: str(replica.position) == written.bookmark, 120)
            assert (await replica.check()).digest == (await host.shop.check()).digest
        assert threading.get_ident() not in threads

    asyncio.run(main())


def test_neighbour_is_served_while_slow_reads_hold_every_slot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared, "MAX_HOST_LONG_READS", 2)
    monkeypatch.setattr(shared, "HOST_LONG_READ_FAIRNESS_THRESHOLD", 1)
    monkeypatch.setattr("raylite.actors.scheduler.thread_pool.MAX_CONCURRENT_FAST_JOBS", 1)

    async def main() -> None:
        async with tenants(tmp_path, monkeypatch) as host:
            slow = [host.start(host.shop, ENDLESS, number=34_001) for _ in range(3)]
            await host.start(host.blog, "INSERT INTO t VALUES (2)")
            await host.run(host.blog, f"{COUNT} SELECT max(i) FROM (SELECT i FROM n LIMIT 400000)")
            await cancel(host.shop, 34_001, *slow)

    asyncio.run(main())


def test_greedy_query_is_stopped_before_the_heap_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The thresholds follow HEAP_BYTES. The hard limit is higher, so that a paused event loop cannot let it be reached.
    config = Config(sqlite_heap_bytes=HEAP_BYTES)
    columns = ", ".join(f"group_concat(printf('%.200c', {number}))" for number in range(30))
    greedy = f"{COUNT} SELECT {columns} FROM n"

    async def main() -> None:
        async with tenants(tmp_path, monkeypatch, config) as host:
            set_limit = apsw.hard_heap_limit
            set_limit(8 * HEAP_BYTES)
            monkeypatch.setattr(
                apsw, "hard_heap_limit", lambda size: set_limit(-1 if size == HEAP_BYTES else size)
            )
            await host.run(host.blog, "INSERT INTO t VALUES (1)", transaction=b"t")
            long = host.start(host.blog, ENDLESS, number=34_002)
            hog, step = host.start(host.shop, greedy), 1
            while not hog.done():
                await host.run(host.blog, "INSERT INTO t VALUES (1)", transaction=b"t", step=step)
                await asyncio.sleep(0.005)
                step += 1
            with pytest.raises(LimitExceeded, match="memory") as raised:
                await hog
            assert raised.value.limit == HEAP_BYTES * 3 // 4
            await host.run(host.blog, "COMMIT", Mode.COMMIT, transaction=b"t", step=step)
            await cancel(host.blog, 34_002, long)

    asyncio.run(main())


@pytest.mark.slow
def test_write_that_lacked_memory_beside_another_query_runs_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    retries: list[bool] = []
    monkeypatch.setattr(memory.SharedMemoryBudget, "stop_query_if_over_budget", lambda _: None)

    def relieve(*_: object) -> None:
        retries.append(True)
        apsw.hard_heap_limit(DEFAULT_CONFIG.sqlite_heap_bytes)

    monkeypatch.setattr(memory.SharedMemoryBudget, "_wait_for_memory_pressure_to_end", relieve)

    async def main() -> None:
        async with tenants(tmp_path, monkeypatch) as host:
            long = host.start(host.shop, ENDLESS, number=34_003)
            await until(lambda: host.resources.memory_budget._meters, 120)
            apsw.hard_heap_limit(apsw.memory_used() + (2 << 20))
            await host.run(host.blog, "INSERT INTO t VALUES (length(randomblob(4000000)))")
            assert retries
            assert (await host.run(host.blog, "SELECT count(*) FROM t")).results[0].rows == [(2,)]
            await cancel(host.shop, 34_003, long)

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize(("pressure_bytes", "expected"), [(0, TransactionLost), (1 << 40, LimitExceeded)])
def test_transaction_that_a_neighbour_left_without_memory_can_be_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pressure_bytes: int, expected: type[Exception]
) -> None:
    monkeypatch.setattr(memory.SharedMemoryBudget, "stop_query_if_over_budget", lambda _: None)

    async def main() -> None:
        async with tenants(tmp_path, monkeypatch) as host:
            number = 34_004 + pressure_bytes  # a cancelled number stays cancelled in this process
            long = host.start(host.shop, ENDLESS, number=number)
            await until(lambda: host.resources.memory_budget._meters, 120)
            await host.run(host.blog, "INSERT INTO t VALUES (1)", transaction=b"t")
            host.resources.memory_budget._heap_pressure_bytes = pressure_bytes
            apsw.hard_heap_limit(apsw.memory_used() + (2 << 20))
            with pytest.raises(expected, match="memory"):
                await host.run(
                    host.blog, "SELECT length(randomblob(9000000)) FROM t", transaction=b"t", step=1
                )
            assert (await host.run(host.blog, "SELECT count(*) FROM t")).results[0].rows == [(1,)]
            await cancel(host.shop, number, long)

    asyncio.run(main())


def test_results_have_a_budget_for_the_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with tenants(tmp_path, monkeypatch) as host:
            host.resources.memory_budget._max_result_bytes = 100_000
            with pytest.raises(Overloaded, match="this query has the largest"):
                await host.run(host.shop, f"{COUNT} SELECT i FROM n WHERE i < 5000")

    asyncio.run(main())


@pytest.mark.slow
def test_reads_whose_results_do_not_fit_together_take_turns(tmp_path, monkeypatch):
    sql = f"{COUNT} SELECT zeroblob(60000) UNION ALL SELECT count(*) FROM (SELECT i FROM n LIMIT 1000000)"

    async def main():
        async with tenants(tmp_path, monkeypatch) as host:
            host.resources.memory_budget._max_result_bytes = 100_000
            answers = await asyncio.gather(*(host.run(one, sql) for one in (host.shop, host.blog) * 2))
            assert [one.results[0].rows[1] for one in answers] == [(1_000_000,)] * 4

    asyncio.run(main())


@pytest.mark.slow
def test_one_database_cannot_use_up_admission(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared, "MAX_HOST_QUERIES_IN_FLIGHT", 20)

    async def main() -> None:
        async with tenants(tmp_path, monkeypatch) as host:
            await host.run(host.shop, "INSERT INTO t VALUES (1)", transaction=b"t")
            waiting = [host.start(host.shop, "INSERT INTO t VALUES (2)") for _ in range(10)]
            with pytest.raises(Overloaded, match="the host of database 'shop'"):
                await host.start(host.shop, "SELECT 1")
            await host.run(host.blog, "SELECT 1")
            await host.run(host.shop, "COMMIT", Mode.COMMIT, transaction=b"t", step=1)
            await asyncio.gather(*waiting)

    asyncio.run(main())


@pytest.mark.slow
def test_shared_child_keeps_a_file_open_until_its_primary_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with tenants(tmp_path, monkeypatch) as host:
            for primary in (host.shop, host.blog):
                found = await host.run(primary, "SELECT a FROM t", only_reads=True)
                assert found.results[0].rows == [(primary.config.database,)]
            [pid] = [one.pid for one in host.resources.subprocess_readers if one.pid]
            assert open_files(tmp_path / "primary", pid)
            assert not has_numpy(pid)
            await host.system.end(host.shop.name)
            found = await host.run(host.blog, "SELECT a FROM t", only_reads=True)
            assert found.results[0].rows == [("blog",)]
            assert open_files(tmp_path, pid)
            assert not open_files(tmp_path / "primary", pid)

    asyncio.run(main())


def test_read_token_sees_the_writes_after_its_file_was_closed(tmp_path, monkeypatch):
    async def main():
        async with tenants(tmp_path, monkeypatch) as host:
            for count in range(1, 4):
                await until(
                    lambda: (
                        host.resources.connection_budget.remove(host.shop._workers)
                        or host.shop._workers.close_connections()
                        or not host.shop._file.is_open
                    ),
                    120,
                )
                assert len(open_files(tmp_path / "primary")) == 1  # the directory's lock
                found = await host.run(host.shop, "SELECT count(*) FROM t", only_reads=True)
                assert found.results[0].rows == [(count,)]
                await host.run(host.shop, "INSERT INTO t VALUES (1)")
                found = await host.run(host.shop, "SELECT count(*) FROM t", only_reads=True)
                assert found.results[0].rows == [(count + 1,)]

    asyncio.run(main())


@pytest.mark.slow
def test_idle_database_releases_its_caches_above_the_budget_and_its_threads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylite.actors.scheduler.connection_budget.MIN_IDLE_SECONDS", 0.02)
    monkeypatch.setattr("raylite.actors.scheduler.thread_pool.THREAD_IDLE_EXIT_SECONDS", 0.02)

    async def main() -> None:
        async with tenants(tmp_path, monkeypatch) as host:
            before = apsw.memory_used()
            await host.run(
                host.shop, f"{COUNT} INSERT INTO t SELECT zeroblob(999) FROM n LIMIT 1500", expect_read=False
            )
            await host.run(host.shop, "SELECT count(a) FROM t")
            await asyncio.sleep(0.1)
            assert apsw.memory_used() > before + 1_000_000
            host.resources.connection_budget.max_heap_bytes = before + 300_000
            await host.run(host.blog, "SELECT 1")
            await until(lambda: apsw.memory_used() < before + 300_000, 120)
            assert host.shop._file.is_open
            await until(lambda: not any(one.name == "host" for one in threading.enumerate()), 120)
            (await host.shop.time_travel.take_current_snapshot()).snapshot.close()
            await host.run(host.shop, "INSERT INTO t VALUES (1)")

    asyncio.run(main())


def test_stop_closes_a_forgotten_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with tenants(tmp_path, monkeypatch) as host:
            taken = await host.shop.time_travel.take_current_snapshot()
            await host.system.end(host.shop.name)
            assert taken.snapshot.is_connection_closed
            assert not open_files(tmp_path / "primary")

    asyncio.run(main())


def test_stop_waits_for_the_jobs_of_its_own_guest_without_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylite.protocol.limits.DATABASE_CLOSE_TIMEOUT_SECONDS", 0.0)

    def fail(_: object) -> None:
        raise ZeroDivisionError

    async def main() -> None:
        crashes: list[BaseException] = []
        resources, release = (
            SqlExecutionResources.for_shared_host_actor("host", DEFAULT_CONFIG, pytest.fail),
            threading.Event(),
        )
        stuck, other = (
            DatabaseWorkerThreads("stuck", pytest.fail, resources),
            DatabaseWorkerThreads("other", crashes.append, resources),
        )
        job = stuck.run(lambda: release.wait(60))
        stopping = asyncio.create_task(stuck.stop())
        other.start_job(lambda: None, fail)
        await other.stop()
        assert [type(one) for one in crashes] == [ZeroDivisionError]
        assert not stopping.done()
        release.set()
        await asyncio.gather(job, stopping)
        await resources.stop()

    asyncio.run(main())


def test_drain_lets_a_transaction_finish_and_rejects_new_queries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with tenants(tmp_path, monkeypatch) as host:
            shop = host.shop
            await host.run(shop, "INSERT INTO t VALUES (1)", transaction=b"t")
            assert not await shop.drain_queries(0.01)
            await host.run(shop, "SELECT 1")
            draining = asyncio.create_task(shop.drain_queries(60))
            with pytest.raises(NotPrimary):
                await host.start(shop, "INSERT INTO t VALUES (2)")
            await host.run(shop, "INSERT INTO t VALUES (3)", transaction=b"t", step=1)
            assert not draining.done()
            await host.run(shop, "COMMIT", Mode.COMMIT, transaction=b"t", step=2)
            assert await draining
            with pytest.raises(NotPrimary):
                await host.run(shop, "SELECT 1")

    asyncio.run(main())


def test_query_without_statements_does_not_crash_the_primary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with tenants(tmp_path, monkeypatch) as host:
            empty = Query(host.system.database_id, Mode.RUN, (), "", 60.0, transaction=b"t" * 16)
            with pytest.raises(StatementError, match="has 0 instead of one"):
                await host.system.ask(host.shop.name, empty)
            await host.run(host.shop, "INSERT INTO t VALUES (1)")

    asyncio.run(main())


def test_cursors_leave_the_hosts_read_slots_free(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared, "MAX_HOST_LONG_READS", 1)

    async def open_cursor(primary: Primary) -> str:
        statement = Statement(f"{COUNT} SELECT i FROM n LIMIT 30", batch_bytes=1280)
        query = Query(primary.config.database_id, Mode.RUN, (statement,), "", 60.0, expect_read=True)
        reply: Any = primary.handle_request(None, query)
        answer: Answer = reply if isinstance(reply, Answer) else await reply
        return answer.cursor

    async def case() -> None:
        async with tenants(tmp_path, monkeypatch) as host:
            unread = [await open_cursor(host.shop) for _ in range(8)]
            assert all(unread)
            assert await open_cursor(host.blog)  # this needs the host's only slot

    asyncio.run(case())
