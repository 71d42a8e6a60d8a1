"""Writes and transactions that run on the calling thread, and their handover to the event loop."""

import gc
import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest

import raylite
from raylite.protocol import limits
from raylite.protocol.errors import ConstraintError, TransactionLost
from raylite.router import background
from raylite.runtime.stream.blocking import BlockingConnection

INSERT = "INSERT INTO t VALUES (?)"
ENDLESS = "WITH RECURSIVE c(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM c) SELECT max(i) FROM c"
names = itertools.count()


@pytest.fixture(scope="module", autouse=True, params=["dedicated", "shared"])
def system(request):
    raylite.local(placement=request.param)
    yield
    raylite.shutdown()


@pytest.fixture
def db(monkeypatch):
    monkeypatch.setattr(limits, "BLOCKING_WRITE_WAIT_SECONDS", 30.0)
    monkeypatch.setattr(limits, "BLOCKING_SOCKET_READ_TIMEOUT_SECONDS", 30.0)
    database = raylite.connect(f"db-{next(names)}", create=True)
    database.exec("CREATE TABLE t (n CHECK (n >= 0))")
    # A new database's route can leave the cache once more, and a query without a route needs the event loop.
    _, routes = database._executor.router.transport_and_route_directory()
    route = background.background.run(routes.get_route(database.name))
    monkeypatch.setattr(routes, "cached_route", lambda _: route)
    return database


@pytest.fixture
def on_next_receive(monkeypatch):
    """Replace the next wait for a response. The replacement gets the connection."""

    def replace(action):
        receive = BlockingConnection.receive

        def once(connection, _seconds):
            monkeypatch.setattr(BlockingConnection, "receive", receive)
            return action(connection)

        monkeypatch.setattr(BlockingConnection, "receive", once)

    return replace


def rows(reader):
    return [n for (n,) in reader.prepare("SELECT n FROM t ORDER BY n").raw()]


def lose_response(connection):
    connection.receive(30)
    connection.is_idle = False
    connection.shut_down()
    return connection.receive(30)


def interrupt(_connection):
    raise KeyboardInterrupt


def interrupt_after_response(connection):
    connection.receive(30)
    raise KeyboardInterrupt


@pytest.mark.slow
def test_successful_writes_and_transactions_start_no_task(db, monkeypatch):
    tasks, start = [], background._BlockingCall.start_task
    monkeypatch.setattr(
        background._BlockingCall, "start_task", lambda *given: tasks.append(1) or start(*given)
    )
    session = db.with_session()
    db.execute(INSERT, [1])
    session.batch(["INSERT INTO t VALUES (2)"])
    session.execute("INSERT INTO t VALUES (last_insert_rowid() + 1)")
    seen = session.bookmark
    for _ in range(2 * limits.MAX_BLOCKING_SOCKETS):
        with session.transaction() as tx:
            assert rows(tx)[:2] == [1, 2]
            tx.execute("UPDATE t SET n = n + 1 WHERE n > 2")
    assert not tasks
    assert "" < seen < session.bookmark
    assert rows(session) == [1, 2, 3 + 2 * limits.MAX_BLOCKING_SOCKETS]


def test_fast_read_starts_no_task(db, monkeypatch):
    monkeypatch.setattr(limits, "FAST_READ_THRESHOLD_MS", 30_000.0)
    assert rows(db) == []
    with monkeypatch.context() as patch:
        patch.delattr(background._BlockingCall, "start_task")
        assert rows(db) == []


def test_write_and_commit_with_lost_responses_apply_once(db, on_next_receive):
    on_next_receive(lose_response)
    assert db.execute(INSERT, [1]).meta.total_attempts == 2
    with db.transaction() as tx:
        tx.execute(INSERT, [2])
        on_next_receive(lose_response)
    assert rows(db) == [1, 2]


def test_slow_response_is_awaited_without_another_attempt(db, on_next_receive):
    with db.transaction() as tx:
        for number in range(2):
            on_next_receive(lambda _: None)
            assert tx.execute(INSERT, [number]).meta.total_attempts == 1
        with pytest.raises(ConstraintError):
            tx.execute(INSERT, [-1])
    assert rows(db) == [0, 1]


@pytest.mark.slow
def test_failure_of_another_query_does_not_close_the_socket_of_a_transaction(db, on_next_receive):
    with db.transaction() as tx:
        tx.execute(INSERT, [1])
        gc.collect()
        on_next_receive(interrupt)
        with pytest.raises(KeyboardInterrupt):
            db.execute("DELETE FROM t WHERE n = 9")
        assert rows(db) == []
        tx.execute(INSERT, [2])
    assert rows(db) == [1, 2]


@pytest.mark.parametrize("is_commit", [False, True])
def test_session_resolves_an_interrupted_write(db, on_next_receive, is_commit):
    session = db.with_session()
    tx = session.transaction()
    if is_commit:
        tx.execute(INSERT, [1])
    on_next_receive(interrupt_after_response)
    with pytest.raises(KeyboardInterrupt):
        tx.commit() if is_commit else session.execute(INSERT, [1])
    assert len(session._executor.doubts) == 1
    assert rows(session) == [1]
    assert not session._executor.doubts


@pytest.mark.slow
def test_interrupt_cancels_a_long_write(db, on_next_receive):
    on_next_receive(interrupt)
    with pytest.raises(KeyboardInterrupt):
        db.execute(f"INSERT INTO t {ENDLESS}")
    db.execute(INSERT, [1], timeout=20)
    assert rows(db) == [1]


def test_interrupted_statement_rolls_back_its_transaction(db, on_next_receive):
    tx = db.transaction()
    tx.execute(INSERT, [1])
    on_next_receive(interrupt_after_response)
    with pytest.raises(KeyboardInterrupt):
        tx.execute(INSERT, [2])
    db.execute(INSERT, [3], timeout=9)
    with pytest.raises(TransactionLost):
        tx.commit()
    assert rows(db) == [3]


@pytest.mark.slow
def test_interrupt_during_the_handover_releases_the_session(db, on_next_receive, monkeypatch):
    session = db.with_session()
    on_next_receive(lambda connection: connection.receive(30) and None)
    with monkeypatch.context() as patch:
        patch.setattr(background._BlockingCall, "start_task", property(interrupt))
        with pytest.raises(KeyboardInterrupt) as kept_traceback:
            session.execute(INSERT, [1])
    assert rows(session) == [1], kept_traceback


@pytest.mark.slow
def test_threads_share_a_session_and_a_transaction(db):
    session = db.with_session()
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda n: session.execute(INSERT, [n]), range(40)))
        with session.transaction() as tx:
            list(pool.map(lambda n: tx.execute(INSERT, [n]), range(40, 80)))
    assert rows(session) == list(range(80))
