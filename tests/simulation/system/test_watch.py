"""Long polls and live queries in the simulator."""

from __future__ import annotations

import asyncio

import pytest
from tests.simulation.system.helpers import insert, rows, until, used
from tests.simulation.system.placement import ask
from tests.simulation.system.reads import ALL, PRIMARY, REPLICA, delay_reads, near_session
from tests.simulation.system.workload import prepared

from raylite.actors.features.live.watchers import LongPollServer
from raylite.actors.sqlite.statement_run import StatementRun
from raylite.actors.sqlite.trace import QueryTracer
from raylite.protocol import limits
from raylite.protocol.bookmark import Bookmark
from raylite.protocol.config import Config
from raylite.protocol.errors import DatabaseNotFound, LimitExceeded, Overloaded
from raylite.protocol.operations import DeleteDatabase, SetPlacement
from raylite.router.query.read import ReadRequest
from raylite.router.query.watch import wait_for_commit
from raylite.runtime.platform import machine
from raylite.runtime.platform.cancellation import cancelled_query_numbers


class Consumer:
    """Collects the results of a live query in the background."""

    def __init__(self, statement, **options):
        self.results = []
        self.task = asyncio.create_task(self._run(statement.watch(**options)))

    async def _run(self, live):
        async for result in live:
            self.results.append(result)

    @property
    def states(self):
        return [[row[0] for row in result.rows] for result in self.results]

    async def reaches(self, state, seconds=30.0):
        await until(lambda: self.task.done() or self.states[-1:] == [state], seconds)
        assert not self.task.done(), self.task.exception()
        return self.results[-1]


@pytest.mark.slow
def test_wait_ends_at_the_next_commit_or_at_its_deadline():
    async def use(system, driver):
        db = await prepared(driver, "shop")
        executor = (await near_session(driver))._executor
        for primary, actor in ((True, PRIMARY), (False, REPLICA)):

            def wait(after, seconds, primary=primary):
                return wait_for_commit(executor.router, executor.database_id, after, seconds, primary=primary)

            await asyncio.sleep(1)
            first, began = await wait("", 4), system.loop.now
            assert await wait(first, 4) == first
            assert 4 <= system.loop.now - began < 4.5
            waiting = asyncio.create_task(wait(first, 60))
            await until(lambda actor=actor: system.service(actor).live_query_server)
            await insert(db, 1)
            assert await asyncio.wait_for(waiting, 0.1) > first

    used(use)


@pytest.mark.slow
def test_live_query_survives_failures_moves_and_a_restore_until_the_database_is_deleted():
    async def use(system, driver):
        db = await prepared(driver, "shop")
        consumers = [Consumer((await near_session(driver)).prepare(ALL)), Consumer(db.prepare(ALL))]

        async def write(number):
            await insert(db, number)
            return [await one.reaches([*range(number + 1)]) for one in consumers]

        first = await write(0)
        assert [one.meta.served_by for one in first] == [REPLICA, PRIMARY]
        system.kill(PRIMARY)
        await write(1)
        system.kill(REPLICA)
        await write(2)
        for number, placement in ((3, "shared"), (4, "dedicated")):
            await ask(driver, SetPlacement(placement, database="shop"))
            await until(lambda placement=placement: (PRIMARY in system.guests) == (placement == "shared"))
            await write(number)
        await db.restore(first[0].bookmark)
        for one in consumers:
            await one.reaches([0])
            assert one.states[-6:] == [[*range(count)] for count in (1, 2, 3, 4, 5, 1)]
            bookmarks = [result.bookmark for result in one.results]
            assert bookmarks == sorted(bookmarks)
        await ask(driver, DeleteDatabase(database="shop"))
        for one in consumers:
            with pytest.raises(DatabaseNotFound):
                await asyncio.wait_for(one.task, 15)

    used(use)


def test_live_query_leaves_a_replica_that_gets_no_commits_and_never_returns_to_its_older_state():
    async def use(system, driver):
        db = await prepared(driver, "shop")
        session = await near_session(driver)
        consumer = Consumer(session.prepare(ALL))
        await consumer.reaches([])
        await until(lambda: system.service(REPLICA).live_query_server)
        system.service(REPLICA)._subscription.close()
        await insert(db, 1)
        result = await consumer.reaches([1], 20)
        assert result.meta.served_by != REPLICA

        ReadRequest._choose_first_actor = lambda self, route: REPLICA
        await until(lambda: system.service(REPLICA).live_query_server, 5)
        assert system.service(REPLICA).position < Bookmark.parse(result.bookmark)
        await asyncio.sleep(4)
        assert consumer.states == [[], [1]]

    used(use)


def test_commit_during_a_run_is_not_missed():
    """The response's bookmark then covers a commit that the run did not see."""

    async def use(system, driver):
        db = await prepared(driver, "shop")
        session = await near_session(driver)
        system.service(REPLICA)._database.read_pool.try_read_on_event_loop = lambda *_: None
        starts = delay_reads(ALL, 0.0)
        consumer = Consumer(session.prepare(ALL))
        await consumer.reaches([])
        source = system.service(REPLICA)._database
        position = source.wait_for_max_visible_position
        source.wait_for_max_visible_position = lambda deadline: (
            machine.current_machine.sleep(0.5) or position(deadline)
        )
        await insert(db, 1)
        await until(lambda: len(starts) == 2)
        await asyncio.sleep(0.1)
        await insert(db, 2)
        await consumer.reaches([1, 2], 5)
        assert consumer.states == [[], [1], [1, 2]]
        assert consumer.results[1].bookmark == consumer.results[2].bookmark

    used(use)


@pytest.mark.slow
def test_identical_queries_share_runs_and_unchanged_results_are_not_sent():
    async def use(system, driver):
        db = await prepared(driver, "shop")
        sql, respond, sent = "SELECT n FROM t WHERE n < ?", LongPollServer._respond_to_poll, []
        consumers = [Consumer(db.prepare(sql).bind(10)) for _ in range(20)]
        typed = [Consumer(db.prepare("SELECT typeof(?) FROM t LIMIT 1").bind(one)) for one in (1, 1.0)]
        await until(lambda: len(system.service(PRIMARY).live_query_server or ()) == 22)
        starts = delay_reads(sql, 0.0)
        await insert(db, 1)
        for one in consumers:
            await one.reaches([1])
        await typed[0].reaches(["integer"])
        await typed[1].reaches(["real"])
        assert len(starts) == 1

        def record(self, group, waiter, answer):
            sent.append(answer.results)
            respond(self, group, waiter, answer)

        LongPollServer._respond_to_poll = record
        await insert(db, 99)
        await asyncio.sleep(7)
        assert len(starts) == 2
        assert sent
        assert not any(sent)
        assert all(one.states == [[], [1]] for one in consumers)

    used(use)


@pytest.mark.slow
def test_watchers_in_a_host_keep_to_their_share_of_the_cpu():
    async def use(system, driver):
        databases = [await prepared(driver, name) for name in ("shop", "stock")]
        assert system.guests[PRIMARY][0] is system.guests["primary:stock"][0]
        sql, cost, seconds = "SELECT max(n) + 0 * ? FROM t", 0.02, 4
        consumers = [Consumer(db.prepare(sql).bind(key)) for db in databases for key in range(2)]
        for one in consumers:
            await one.reaches([None])
        start, starts, began, number = StatementRun.__init__, [], system.loop.now, 0

        def start_slowly(self, compiled, *arguments):
            start(self, compiled, *arguments)
            if compiled.sql == sql:
                starts.append(machine.current_machine.sleep(cost))

        StatementRun.__init__ = start_slowly
        while system.loop.now < began + seconds:
            number += 1
            await asyncio.gather(*(insert(db, number) for db in databases), asyncio.sleep(0.1))
        assert 0.5 < len(starts) * cost / (seconds * limits.WATCH_CPU_SHARE) < 1.15
        for one in consumers:
            await one.reaches([number], 2)

    used(use, config=Config(placement="shared"))


@pytest.mark.slow
def test_burst_of_cheap_queries_does_not_hold_back_an_expensive_one():
    async def use(system, driver):
        db = await prepared(driver, "shop")
        cheap = [Consumer(db.prepare("SELECT max(n) + 0 * ? FROM t").bind(key)) for key in range(30)]
        expensive, start = Consumer(db.prepare(ALL)), StatementRun.__init__
        await until(lambda: len(system.service(PRIMARY).live_query_server or ()) == len(cheap) + 1)

        def start_slowly(self, compiled, *arguments):
            start(self, compiled, *arguments)
            machine.current_machine.sleep(0.2 if compiled.sql == ALL else 0.02)

        StatementRun.__init__ = start_slowly
        await insert(db, 1)
        await expensive.reaches([1])
        await insert(db, 2)
        await expensive.reaches([1, 2], 10)  # both rounds cost 1.6 s of CPU in all

    used(use)


@pytest.mark.slow
def test_idle_timeout_does_not_drop_a_committed_change():
    async def use(system, driver):
        db = await prepared(driver, "shop")
        session = await near_session(driver)
        lives = [one.prepare(ALL).watch(idle_timeout=0.05) for one in (db, session)]
        for live in lives:
            await anext(live)
        starts = delay_reads(ALL, 0.2)
        system.service(REPLICA)._subscription.close()
        await insert(session, 1)
        for live in lives:
            assert [result.rows async for result in live] == [[(1,)]]

        starts.clear()
        assert [result async for result in lives[0]] == []
        assert not starts, "without a commit, the statement does not run"
        await insert(db, 2)
        assert [result.rows async for result in lives[0]] == [[(1,), (2,)]]

    used(use)


@pytest.mark.slow
def test_wait_for_an_earlier_commit_ends_at_once_and_needs_no_room():
    async def use(system, driver):
        limits.WATCHERS = 0
        executor = (await prepared(driver, "shop")).with_session()._executor
        assert await wait_for_commit(executor.router, executor.database_id, "", 0, primary=True)

    used(use)


@pytest.mark.slow
def test_waiters_are_bounded_and_leave_ordinary_queries_alone():
    async def use(system, driver):
        limits.WATCHERS = 30
        db = await prepared(driver, "shop")
        primary = system.service(PRIMARY)
        assert primary.live_query_server is None, "nothing exists before the first poll"
        sql = "SELECT count(*) + 0 * ? FROM t"
        consumers = [Consumer(db.prepare(sql).bind(key)) for key in range(limits.WATCHERS)]
        await until(lambda: len(primary.live_query_server or ()) == limits.WATCHERS)
        assert not primary.queries_in_progress()
        with pytest.raises(Overloaded, match="30 waiting live queries"):
            await Consumer(db.prepare(ALL), timeout=0.5).task

        starts = delay_reads(sql, 1.0)
        await insert(db, 1)
        await asyncio.sleep(0.5)
        assert len(starts) == limits.WATCH_CONNECTIONS
        assert await asyncio.wait_for(rows(db), 0.1) == [1]

        for one in consumers:
            one.task.cancel()
        await asyncio.sleep(limits.LIVE_QUERY_LONG_POLL_SECONDS + 1)
        await until(lambda: not primary.live_query_server._groups_by_query, 150)
        assert (
            primary.process_context.live_query_cpu_budget.waiting_poll_count,
            primary.process_context.live_query_cpu_budget.paused_query_heap,
        ) == (0, [])

    used(use)


@pytest.mark.slow
def test_waiting_keeps_a_database_awake_but_an_unread_live_query_does_not():
    async def use(system, driver):
        db = await prepared(driver, "shop")
        live = (await near_session(driver)).prepare(ALL).watch()
        await anext(live)
        waiting, primary = asyncio.ensure_future(anext(live)), system.service(PRIMARY)
        await asyncio.sleep(10)
        assert system.service(PRIMARY) is primary
        assert not primary.is_fenced
        await insert(db, 1)
        await waiting
        await until(lambda: system.service(PRIMARY) is None)
        waiting = asyncio.ensure_future(anext(live))
        await until(lambda: system.service(PRIMARY) is not None)
        await insert(db, 2)
        assert (await waiting).rows == [(1,), (2,)]

    used(use, rest_seconds=2.0)


@pytest.mark.slow
@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("actor", [PRIMARY, REPLICA])
@pytest.mark.parametrize("waits_for", ["result", "commit"])
def test_copy_is_never_idle_while_a_client_waits(actor, waits_for):
    """A full host evicts a guest that has been idle for a fraction of one poll."""

    async def use(system, driver):
        db = await prepared(driver, "shop")
        session = await near_session(driver) if actor == REPLICA else db.with_session("first-primary")
        if waits_for == "result":
            waiting = Consumer((session if actor == REPLICA else db).prepare(ALL)).task
        else:
            router, database_id = session._executor.router, session._executor.database_id
            after = await wait_for_commit(router, database_id, "", 1, primary=True)
            waiting = asyncio.create_task(
                wait_for_commit(router, database_id, after, 60, primary=actor == PRIMARY)
            )
        copy = system.service(actor)
        await until(lambda: copy.live_query_server)
        for _ in range(80):
            await asyncio.sleep(0.1)
            assert copy.idle_timer.idle_seconds == 0
        waiting.cancel()
        await until(lambda: copy.idle_timer.idle_seconds > 1, 10)

    used(use, config=Config(placement="shared"))


SLOW = "SELECT count(*) + 0 * ? FROM t"


async def slow_consumers(system, db, count, seconds, **options):
    """Return consumers of distinct queries whose reruns take `seconds`, and a list of the reruns' start times."""
    consumers = [Consumer(db.prepare(SLOW).bind(key), **options) for key in range(count)]
    for one in consumers:
        await one.reaches([0])
    system.service(PRIMARY)._dispatcher.read_pool.try_read_on_event_loop = lambda *_: None
    return consumers, delay_reads(SLOW, seconds)


@pytest.mark.slow
def test_slow_run_outlasts_its_polls_and_does_not_block_a_fast_one():
    async def use(system, driver):
        db = await prepared(driver, "shop")
        fast = Consumer(db.prepare(ALL))
        slow, starts = await slow_consumers(system, db, limits.WATCH_CONNECTIONS, 10.0)
        await insert(db, 1)
        await asyncio.sleep(2)
        await insert(db, 2)
        await fast.reaches([1, 2], 0.5)
        for one in slow:
            await until(lambda one=one: len(one.states) == 2, 10)
        assert sum(one < starts[0] + 10 for one in starts) == len(slow)  # later runs are for the second write

    used(use)


@pytest.mark.slow
def test_query_that_was_slow_once_does_not_wait_for_slow_runs():
    async def use(system, driver):
        db = await prepared(driver, "shop")
        fast = Consumer(db.prepare(ALL))
        await slow_consumers(system, db, limits.WATCH_CONNECTIONS, 25.0)
        await insert(db, 1)
        await asyncio.sleep(2)
        repeat, starts = QueryTracer.run_cached_statement, delay_reads(ALL, 1.5)
        await insert(db, 2)
        await until(lambda: starts)
        QueryTracer.run_cached_statement = repeat
        await fast.reaches([1, 2], 15)

    used(use)


@pytest.mark.slow
@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("timeout", [2.0, limits.LIVE_QUERY_LONG_POLL_SECONDS, 4.0])
@pytest.mark.parametrize("blockers", ["live queries", "reads"])
def test_blocked_live_query_reaches_its_own_timeout(blockers, timeout):
    async def use(system, driver):
        db, sql = await prepared(driver, "shop"), "SELECT count(*), 'blocked' FROM t"
        count = limits.WATCH_CONNECTIONS if blockers == "live queries" else 0
        await slow_consumers(system, db, count, 25.0)
        await insert(db, 1)
        blocked = Consumer(db.prepare(sql), timeout=timeout)
        await blocked.reaches([1])
        reads = (
            [] if count else [db.execute(SLOW, [key]) for key in range(limits.MAX_CONCURRENT_SLOW_READS + 1)]
        )
        reading = asyncio.gather(*reads)
        await asyncio.sleep(2)
        delay_reads(sql, 1.5)
        await insert(db, 2)
        with pytest.raises(LimitExceeded, match="wait for a read connection"):
            await asyncio.wait_for(blocked.task, 12)
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)

    used(use)


@pytest.mark.slow
@pytest.mark.parametrize("has_successor", [False, True])
def test_run_is_cancelled_when_its_client_has_left(has_successor):
    """A later client of the same query cannot use the old run, so it must not keep that run alive."""

    async def use(system, driver):
        db = await prepared(driver, "shop")
        (first,), _ = await slow_consumers(system, db, 1, 25.0)
        await insert(db, 1)
        await asyncio.sleep(8)
        ((query, _),) = system.service(PRIMARY).queries_in_progress()
        assert query.number not in cancelled_query_numbers
        await insert(db, 2)
        first.task.cancel()
        if has_successor:
            QueryTracer.run_cached_statement = repeat
            second = Consumer(db.prepare(SLOW).bind(0))
            await second.reaches([2])
            await insert(db, 3)
            await second.reaches([3], 10)
        await until(lambda: query.number in cancelled_query_numbers, 8)

    repeat = QueryTracer.run_cached_statement
    used(use)
