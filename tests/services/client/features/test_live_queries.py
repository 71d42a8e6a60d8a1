"""Live queries as Python programs use them, on `raylite.local()`."""

import _thread
import asyncio
import copy
import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest

import raylite
from raylite.client.process import process
from raylite.router.background import background

ALL = "SELECT n FROM t ORDER BY n"


@pytest.fixture(scope="module", autouse=True)
def stop_system():
    yield
    raylite.shutdown()


@pytest.fixture
def db():
    raylite.local()  # the tests share one system, unless one has stopped it
    database = raylite.connect("shop", create=True)
    database.exec("DROP TABLE IF EXISTS t; CREATE TABLE t (n)")
    return database


def until_waiting(live):
    """Return once another thread waits for the live query's next result."""

    async def waiting():
        while live._waiter._fetch_task is None:
            await asyncio.sleep(0.001)

    background.run(waiting(), 60)


@pytest.mark.slow
def test_slow_loop_gets_the_latest_result_and_its_bookmark(db):
    session = db.with_session("first-primary")
    live = session.prepare(ALL).watch()
    first = next(live)
    assert (first.columns, first.rows, first.bookmark) == (("n",), [], session.bookmark)
    for number in range(5):
        session.execute("INSERT INTO t VALUES (?)", [number])
    result = next(live)
    assert result.results == [{"n": number} for number in range(5)]
    assert first.bookmark < result.bookmark == session.bookmark
    for same in (pickle.loads(pickle.dumps(first)), copy.copy(first), copy.deepcopy(first)):
        assert (same, same.columns, same.bookmark) == (first, ("n",), first.bookmark)


def test_session_can_write_while_its_live_query_waits(db):
    session = db.with_session("first-primary")
    with ThreadPoolExecutor() as pool, session.prepare(ALL).watch() as live:
        next(live)
        waiting = pool.submit(next, live)
        until_waiting(live)
        with pytest.raises(raylite.ParameterError, match="already waiting"):
            next(live)
        session.execute("INSERT INTO t VALUES (1)")
        assert waiting.result(60).rows == [(1,)]


@pytest.mark.parametrize(
    ("sql", "write", "expected"),
    [
        # SQLite's authorizer does not report that this statement reads u.
        ("SELECT n FROM t JOIN u USING (n)", "INSERT INTO u VALUES (1)", "[(1,)]"),
        ("SELECT n FROM t", "UPDATE t SET n = 1.0", "[(1.0,)]"),
        ("SELECT * FROM t", "ALTER TABLE t RENAME n TO m", "[(1,)]"),
    ],
)
def test_every_kind_of_change_is_noticed(db, sql, write, expected):
    db.exec("INSERT INTO t VALUES (1); CREATE TABLE IF NOT EXISTS u (n)")
    live = db.prepare(sql).watch(idle_timeout=60)
    next(live)
    db.exec(write)
    assert repr(next(live).rows) == expected


def test_loop_ends_after_the_idle_timeout_without_repeating_a_result(db):
    results = []
    for result in db.prepare("SELECT n FROM t WHERE n > 5").watch(idle_timeout=0.05):
        results.append(result.rows)
        db.execute("INSERT INTO t VALUES (1)")
    assert results == [[]]


def test_close_ends_the_loop_of_another_thread(db):
    live = db.prepare(ALL).watch()
    next(live)
    with ThreadPoolExecutor() as pool:
        rest = pool.submit(list, live)
        until_waiting(live)
        live.close()
        assert rest.result(60) == []
    assert list(live) == []


def test_iteration_continues_after_an_interrupt_and_after_an_error(db):
    live = db.prepare(ALL).watch()
    next(live)
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: (until_waiting(live), _thread.interrupt_main()))
        with pytest.raises(KeyboardInterrupt):
            next(live)
    db.exec("DROP TABLE t")
    with pytest.raises(raylite.StatementError, match="no such table"):
        next(live)
    db.exec("CREATE TABLE t AS SELECT 7 AS n")
    assert next(live).rows == [(7,)]


def test_async_iteration_survives_cancellation_and_ends_on_close(db):
    async def main():
        database = await raylite.connect_async("shop")
        async with database.prepare(ALL).watch() as live:
            assert (await anext(live)).rows == []
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(live), 0.01)
            await database.execute("INSERT INTO t VALUES (1)")
            assert (await anext(live)).rows == [(1,)]
            waiting = asyncio.ensure_future(anext(live, "ended"))
            await asyncio.sleep(0)
        assert await waiting == "ended"

    asyncio.run(main())


@pytest.mark.parametrize(
    "sql", ["INSERT INTO t VALUES (1)", "WITH a AS (SELECT 1) INSERT INTO t VALUES (1) RETURNING n"]
)
def test_statement_that_writes_is_refused(db, sql):
    for queries in (db, db.with_session("first-primary"), db.with_session(db.span().newest)):
        with pytest.raises(raylite.NotAllowed, match="watching a statement that writes"):
            next(queries.prepare(sql).watch())
    assert db.execute(ALL).rows == []


def test_invalid_uses_are_refused(db):
    with db.transaction() as tx, pytest.raises(raylite.NotAllowed, match="transaction"):
        tx.prepare(ALL).watch()
    with pytest.raises(raylite.NotAllowed, match="past state"):
        db.at(db.span().newest).prepare(ALL).watch()
    for options in (
        {"timeout": 0},
        {"idle_timeout": -1},
        {"idle_timeout": "1"},
        {"idle_timeout": float("nan")},
    ):
        with pytest.raises(raylite.ParameterError):
            db.prepare(ALL).watch(**options)
    with pytest.raises(raylite.NotAllowed, match="pickling"):
        pickle.dumps(db.prepare(ALL).watch())
    foreign = next(raylite.connect("jobs", create=True).prepare("SELECT 1").watch()).bookmark
    with pytest.raises(raylite.BookmarkError, match="another database"):
        next(db.with_session(foreign).prepare(ALL).watch())


def test_shutdown_ends_a_waiting_loop(db):
    live = db.prepare(ALL).watch()
    next(live)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(next, live)
        until_waiting(live)
        raylite.shutdown()
        with pytest.raises(raylite.NotAllowed, match="shutdown"):
            waiting.result(60)


@pytest.mark.slow
@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("only_reads", [False, True])
def test_endless_runs_block_no_other_live_query_and_end_with_their_clients(db, only_reads):
    db.exec("INSERT INTO t VALUES (1)")
    session = db.with_session("first-primary")
    session._inner._executor.only_reads = only_reads
    counting = (
        "WITH RECURSIVE c(x) AS (SELECT ? UNION ALL SELECT x + 1 FROM c, t WHERE x < n) SELECT max(x) FROM c"
    )
    slow = [session.prepare(counting).bind(key).watch(timeout=600) for key in range(3)]
    fast = session.prepare(ALL).watch(timeout=60)
    for live in (fast, *slow):
        next(live)

    async def is_running():
        copies = [
            await process.peers.call(one, "list_running_queries")
            for one in ("primary:shop", "replica:shop:local")
        ]
        return any(one.sql == counting for queries in copies for one in queries)

    async def until_running(*, expected):
        while await is_running() != expected:
            await asyncio.sleep(0.01)

    with ThreadPoolExecutor() as pool:
        try:
            for live in slow:
                pool.submit(list, live)
                until_waiting(live)
            db.execute("UPDATE t SET n = 1e15")
            background.run(until_running(expected=True), 60)
            assert next(fast).rows == [(1e15,)]
            db.execute("UPDATE t SET n = 2e15")
            assert next(fast).rows == [(2e15,)]
        finally:
            for live in slow:
                live.close()
    background.run(until_running(expected=False), 60)
