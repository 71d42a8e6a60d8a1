"""The writer: group commits, stuck statements and writes with an unknown outcome."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import msgspec
import pytest
from tests.simulation.system import defects
from tests.simulation.system.checker import checker
from tests.simulation.system.helpers import (
    core_of,
    elsewhere,
    insert,
    insert_many,
    played,
    rows,
    used,
)
from tests.simulation.system.mutation import Defect, mutation_test
from tests.simulation.system.system import Driver, System
from tests.simulation.system.workload import prepared

from raylite.actors.primary.dispatcher import QueryDispatcher
from raylite.actors.primary.replicator import Replicator
from raylite.actors.sqlite.execution import GroupCommitRolledBack
from raylite.actors.sqlite.trace import QueryTracer
from raylite.actors.writer.file import JobResult, PrimaryDatabaseFile
from raylite.actors.writer.wal_reader import WalCommit, WalReader
from raylite.protocol import limits
from raylite.protocol.config import Config
from raylite.protocol.errors import (
    ConstraintError,
    Error,
    LimitExceeded,
    OutcomeUnknown,
    StorageFull,
)
from raylite.protocol.query import Mode, Query, Statement
from raylite.protocol.system import primary_actor_name
from raylite.runtime.platform import machine

pytestmark = pytest.mark.slow


def delay_next_write(seconds: float) -> None:
    """Block the next statement that writes at its very end, where it cannot be interrupted."""
    finish = QueryTracer.finish_statement

    def late(self: QueryTracer) -> None:
        if self.has_query_written:
            QueryTracer.finish_statement = finish  # type: ignore[method-assign]
            machine.current_machine.sleep(seconds)
        finish(self)

    QueryTracer.finish_statement = late  # type: ignore[method-assign]


@pytest.mark.parametrize("callers", [1, 6])
def test_statement_reported_as_stuck_is_never_applied(callers: int) -> None:
    """SQLite may finish and commit the statement just before its process ends."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "enam")

        async def use() -> None:
            # Only the server has the short timeout, so the clients are still waiting when the statement is stuck.
            config = Config(query_seconds=1.0, max_query_seconds=1.0)
            system.settings = msgspec.structs.replace(system.settings, config=config)
            limits.SLOW_QUERY_THRESHOLD_SECONDS, limits.STUCK_SECONDS = 1.0, 0.5
            database = await prepared(driver, "shop")
            await insert(database, 0)
            delay_next_write(1.55)
            numbers = range(1, callers + 1)
            told = await asyncio.gather(*(insert(database, one) for one in numbers), return_exceptions=True)
            refused = [one for one, error in zip(numbers, told, strict=True) if error is not None]
            assert [type(error) for error in told if error is not None] == [LimitExceeded]
            await asyncio.sleep(10)
            with checker("refused writes are absent"):
                assert await rows(database) == [0, *(one for one in numbers if one not in refused)]

        await driver.start(use())

    played(scenario)


@pytest.mark.parametrize("callers", [1, 6])
def test_uninterruptible_write_within_its_timeout_succeeds(callers: int) -> None:
    """The primary keeps its lease and serves reads meanwhile, whether or not the write started in a group."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert_many(database, range(3))
        epoch = core_of(system).epoch
        repeat = QueryTracer.run_cached_statement

        def slow(self: QueryTracer, cursor: Any, statement: Statement) -> bool:
            if statement.params == (3,):
                QueryTracer.run_cached_statement = repeat  # type: ignore[method-assign]
                machine.current_machine.sleep(15)
            return repeat(self, cursor, statement)

        QueryTracer.run_cached_statement = slow  # type: ignore[method-assign]
        writes = asyncio.gather(*(insert(database, 3 + one) for one in range(callers)))
        await asyncio.sleep(5)
        async with asyncio.timeout(0.5):
            assert await rows(database) == [0, 1, 2]
        await writes
        assert await rows(database) == [*range(3 + callers)]
        assert (core_of(system).epoch, system.crashes) == (epoch, [])

    used(use)


def test_slow_write_leaves_its_group_and_the_others_regroup() -> None:
    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await insert(database, 0)
        slow_sql, repeat, groups = "INSERT INTO t VALUES (5)", QueryTracer.run_cached_statement, list[int]()
        together = PrimaryDatabaseFile.commit_group

        def slow(self: QueryTracer, cursor: Any, statement: Statement) -> bool:
            if statement.sql == slow_sql:
                machine.current_machine.sleep(2 * limits.SLOW_QUERY_THRESHOLD_SECONDS)
            return repeat(self, cursor, statement)

        def watched(self: PrimaryDatabaseFile, queries: Sequence[Query], seconds: float) -> list[JobResult]:
            groups.append(len(queries))
            return together(self, queries, seconds)

        QueryTracer.run_cached_statement = slow  # type: ignore[method-assign]
        PrimaryDatabaseFile.commit_group = watched  # type: ignore[method-assign]
        await asyncio.gather(
            *(database.prepare(slow_sql).run() if n == 5 else insert(database, n) for n in range(1, 11))
        )
        assert groups == [10, 4, 5]
        assert await database.prepare("SELECT n FROM t ORDER BY rowid").raw() == [[n] for n in range(11)]

    used(use)


def test_bug_in_a_callback_restarts_the_primary() -> None:
    """The event loop would only log the exception, and the write would never get a response."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        for number in range(3):
            await insert(database, number)
        finished = Replicator.hold_response_until_committed

        def broken(*_: Any) -> Any:
            Replicator.hold_response_until_committed = finished  # type: ignore[method-assign]
            raise RuntimeError("a fault that nobody knows of")

        Replicator.hold_response_until_committed = broken  # type: ignore[method-assign, assignment]
        await insert(database, 3)
        assert Replicator.hold_response_until_committed is finished
        assert await rows(database) == [0, 1, 2, 3]

    used(use)


def test_concurrent_writes_have_independent_outcomes() -> None:
    """A failing write rolls back its group, which then runs again. Scripts never join a group."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await database.exec("CREATE TABLE u (n UNIQUE)")
        add = database.prepare("INSERT INTO u VALUES (?)")
        await asyncio.gather(add.bind(-1).run(), insert(database, 0))
        undone, together = list[int](), PrimaryDatabaseFile.commit_group

        def watched(self: PrimaryDatabaseFile, queries: Sequence[Query], seconds: float) -> list[JobResult]:
            assert all(query.mode is not Mode.SCRIPT for query in queries)
            try:
                return together(self, queries, seconds)
            except GroupCommitRolledBack:
                undone.append(len(queries))
                raise

        PrimaryDatabaseFile.commit_group = watched  # type: ignore[method-assign]
        script = "INSERT INTO t VALUES (7)"
        await database.prepare(script).run()
        told = await asyncio.gather(
            *(add.bind(number % 10).run() for number in range(30)),
            *(database.exec(script) for _ in range(3)),
            *(insert(database, number) for number in range(100, 110)),
            return_exceptions=True,
        )
        assert undone
        assert sum(isinstance(one, ConstraintError) for one in told[:30]) == 20
        assert sum(isinstance(one, BaseException) for one in told) == 20
        kept = await database.prepare("SELECT n FROM u ORDER BY n").raw()
        assert [row[0] for row in kept] == list(range(-1, 10))
        assert await rows(database) == [0, 7, 7, 7, 7, *range(100, 110)]

    used(use)


def test_constraint_violation_keeps_other_writes_grouped() -> None:
    """One failing write must not make the others commit one by one."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await database.exec("CREATE TABLE u (n INTEGER PRIMARY KEY)")
        add = database.prepare("INSERT INTO u VALUES (?)")
        await add.bind(0).run()
        for turn in range(4):
            before = core_of(system).leader.chunk_window.end_chunk_ordinal
            numbers = [0, *range(100 * turn + 1, 100 * turn + 30)]
            told = await asyncio.gather(*(add.bind(one).run() for one in numbers), return_exceptions=True)
            assert [one for one, did in zip(numbers, told, strict=True) if isinstance(did, Error)] == [0]
            assert core_of(system).leader.chunk_window.end_chunk_ordinal - before <= 3, "entries"

    used(use)


def test_commit_in_progress_is_not_reported_as_lost() -> None:
    """A group fails, and the next commit takes long to become a log entry."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        await database.exec("CREATE TABLE u (n UNIQUE)")
        add = database.prepare("INSERT INTO u VALUES (?)")
        await add.bind(0).run()
        limits.MAX_GROUP_COMMIT_QUERIES = 2
        commit = WalReader.read_commit

        def slow(self: WalReader, frames: int) -> WalCommit:
            machine.current_machine.sleep(0.05)
            return commit(self, frames)

        WalReader.read_commit = slow  # type: ignore[method-assign]
        told = await asyncio.gather(*(add.bind(n).run() for n in (0, 1, 2, 3)), return_exceptions=True)
        assert [type(one) for one in told if isinstance(one, Exception)] == [ConstraintError]
        assert not system.crashes
        assert await database.prepare("SELECT n FROM u ORDER BY n").raw() == [[0], [1], [2], [3]]

    used(use)


@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("way", ["session", "transaction"])
def test_read_reveals_whether_an_interrupted_write_applied(way: str) -> None:
    """A write that is still in the network must not take effect after a read that did not see it."""

    async def scenario(system: System) -> None:
        driver = system.driver("client", "weur")

        async def use() -> None:
            database = await prepared(driver, "shop")
            await asyncio.sleep(3)
            session = database.with_session()
            assert (await session.prepare("SELECT count(*) AS n FROM t").first()) == {"n": 0}
            write: Callable[..., Awaitable[object]] = session.prepare("INSERT INTO t VALUES (7)").run
            if way == "transaction":
                transaction = session.transaction()
                await transaction.prepare("INSERT INTO t VALUES (7)").run()
                write = transaction.commit
            system.network.deaf.add(system.actors[primary_actor_name("shop")].node.name)
            with pytest.raises(OutcomeUnknown):
                await write(timeout=1.0)
            asyncio.get_running_loop().call_later(0.3, system.network.heal)
            if await session.prepare("SELECT count(*) AS n FROM t").first("n") == 0:
                await session.prepare("INSERT INTO t VALUES (7)").run()
            await asyncio.sleep(15)
            assert await rows(database) == [7]

        await driver.start(use())

    played(scenario)


def test_late_write_is_rejected_after_a_read_that_did_not_see_it() -> None:
    """The write reaches the primary after the session's next query, as it can on another connection."""

    async def use(system: System, driver: Driver) -> None:
        database, submit = await prepared(driver, "shop"), QueryDispatcher.submit
        session, arrived = database.with_session(), asyncio.Event()

        async def arrive_late(self: QueryDispatcher, query: Query) -> Any:
            await asyncio.sleep(5)
            response = submit(self, query)
            arrived.set()
            return await response

        def delayed(self: QueryDispatcher, query: Query, *args: Any, **kwargs: Any) -> Any:
            if query.statements[0].sql.startswith("INSERT INTO t "):
                return asyncio.ensure_future(arrive_late(self, query))
            return submit(self, query, *args, **kwargs)

        QueryDispatcher.submit = delayed  # type: ignore[method-assign]
        with pytest.raises(OutcomeUnknown):
            await session.prepare("INSERT INTO t VALUES (7)").run(timeout=1.0)
        assert await session.prepare("SELECT n FROM t").raw() == []
        assert not arrived.is_set()
        await asyncio.sleep(10)
        assert arrived.is_set()
        with checker("the late write is absent"):
            assert await rows(database) == []

    used(use)


def test_unknown_write_does_not_block_reads_while_followers_are_full() -> None:
    """Resolving the write needs a log entry. If no follower can store it, all reads would wait for it."""

    async def use(system: System, driver: Driver) -> None:
        database = await prepared(driver, "shop")
        session = database.with_session()
        await session.prepare("INSERT INTO t VALUES (1)").run()
        for member in elsewhere(system)[:3]:
            system.disks[system.actors[member.follower].node.name].capacity = 0

        async def fill() -> None:
            for number in range(100):
                await insert(database, number)
                await asyncio.sleep(0.5)

        with pytest.raises(StorageFull):
            await fill()
        executor = session._executor  # pyright: ignore[reportPrivateUsage]
        since = session.bookmark
        executor.record_in_doubt_write(
            Query(executor.database_id, Mode.RUN, (), "", 1.0, key=b"it never arrived", since=since)
        )
        assert await session.prepare("SELECT 1").raw(timeout=3.0) == [[1]]
        assert not executor.doubts
        assert await database.prepare("SELECT 1").raw(timeout=3.0) == [[1]]

    used(use)


def insert_seven(tx):
    tx.execute("INSERT INTO t VALUES (7)")


@pytest.mark.parametrize("is_call", [False, True])
def test_two_queued_attempts_with_one_key_apply_once(is_call, monkeypatch):
    """Neither attempt is marked as a retry, so both may join a group commit."""
    submit = QueryDispatcher.submit

    def twice(self, query, *args, **kwargs):
        submit(self, query, *args, **kwargs)
        return submit(self, query, *args, **kwargs)

    async def use(system, driver):
        database = await prepared(driver, "shop")
        with monkeypatch.context() as patch:
            patch.setattr(QueryDispatcher, "submit", twice)
            await (database.call(insert_seven) if is_call else insert(database, 7))
        assert await rows(database) == [7]

    used(use)


@pytest.mark.slow
def test_primary_forgets_keys_that_no_retry_can_need_and_still_serves_an_old_session():
    async def use(system, driver):
        limits.MIN_REMEMBERED_KEYS = 2
        database = await prepared(driver, "shop")
        session = database.with_session()
        await insert(session, 0)
        for number in range(1, 31):
            await insert(database, number)
            await asyncio.sleep(1)
        keys = system.service("primary:shop")._generation.idempotency_keys
        assert 8 <= len(keys._results) <= 21
        await insert(session, 31)
        assert await rows(database) == [*range(32)]

    used(use, config=Config(query_seconds=10, max_query_seconds=10))


test_it_is_noticed_that = mutation_test(
    Defect(
        "a statement that was reported as stuck is replicated",
        defects.replicates_stuck_writes,
        partial(test_statement_reported_as_stuck_is_never_applied, 1),
        "refused writes are absent",
    ),
    Defect(
        "a write with an unknown outcome can apply after the next read",
        defects.does_not_cancel_lost_writes,
        test_late_write_is_rejected_after_a_read_that_did_not_see_it,
        "the late write is absent",
    ),
)
