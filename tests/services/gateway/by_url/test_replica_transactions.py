"""Transactions at a replica through each interface, and whose reads a write in doubt holds up."""

import time
from contextlib import closing
from functools import partialmethod

import pytest
import sqlalchemy
from sqlalchemy import orm
from tests.services.hrana_client import execute, ids, values
from tests.support.http_server import call, serving_gateway

import raylite
from raylite import dbapi
from raylite.actors.primary.dispatcher import QueryDispatcher
from raylite.actors.registry.lifecycle.hibernation import Hibernator
from raylite.client.process import process
from raylite.errors import NoReply, StatementError
from raylite.router.background import background
from raylite.router.transport.routing_table import RoutingTableWatcher
from raylite.runtime.ports.registry import HibernateIfIdle
from raylite.sqlalchemy import get_bookmark

INSERT, COUNT = "INSERT INTO t (v) VALUES (1)", sqlalchemy.text("SELECT count(*) FROM t")


@pytest.fixture
def at_primary(direct, url, tokens, monkeypatch):
    """The SQL that reaches the primary once the replica serves."""
    for database in direct, raylite.connect(url, token=tokens["write"]):
        session, deadline = database.with_session("first-primary"), time.monotonic() + 30
        while session.prepare("SELECT 1").run().meta.served_by_primary:
            assert time.monotonic() < deadline
            time.sleep(0.02)
    seen = []
    dispatch = QueryDispatcher.submit

    def submit(self, query, *given, **named):
        if query.database == direct._inner._executor.database_id:
            seen.append(query.statements[0].sql)
            if "cut" in seen:
                raise NoReply("the primary", "the test has cut it off")
        return dispatch(self, query, *given, **named)

    monkeypatch.setattr(QueryDispatcher, "submit", submit)
    return seen


@pytest.fixture
def engine(url, tokens):
    made = sqlalchemy.create_engine(
        f"raylite+{url}?consistency=first-unconstrained&timeout=2",
        connect_args={"token": tokens["write"]},
        pool_pre_ping=True,
    )
    yield made
    made.dispose()


def insert_and_await_replica(direct):
    session = direct.with_session()
    session.execute(INSERT)
    ids(session)


@pytest.mark.usefixtures("transport")
@pytest.mark.parametrize("scope", ["write", "read"])
@pytest.mark.slow
def test_client_by_url(direct, url, tokens, at_primary, scope):
    session = raylite.connect(url, token=tokens[scope]).with_session()
    with session.transaction(read_only=True, anywhere=True) as tx:
        assert ids(tx) == []
        insert_and_await_replica(direct)
        with pytest.raises(StatementError, match="attempt to write"):
            tx.execute("DROP TABLE t")
        assert ids(tx) == []
    assert (ids(session), at_primary) == ([1], [INSERT])


@pytest.mark.slow
def test_hrana(direct, url, tokens, at_primary):
    def send(baton, *statements, where="anywhere"):
        headers = {"x-d1-bookmark": "first-unconstrained", "x-raylite-snapshot": where}
        body = {"baton": baton, "requests": [*map(execute, statements)]}
        return call(f"{url}/v3/pipeline", tokens["write"], body, headers=headers)

    baton = send(None, "BEGIN READONLY", "SELECT 1")[1]["baton"]
    insert_and_await_replica(direct)
    inside, _, after = send(baton, "SELECT id FROM t", "COMMIT", "SELECT id FROM t")[1]["results"]
    assert [values(one["response"]["result"]) for one in (inside, after)] == [[], [["1"]]]
    assert send(None, "SELECT 2", where="nearby")[0] == 400
    send(None, "BEGIN READONLY", "SELECT 3", where="primary")
    assert at_primary == [INSERT, "SELECT 3"]


READS = ["SELECT 11", "SELECT 12", "SELECT 13"]


def test_dbapi_reads_from_the_primary_by_default(direct, at_primary):
    with closing(dbapi.connect(direct.name)) as connection:
        for sql in READS:
            connection.execute(sql)
    assert at_primary == READS


@pytest.mark.slow
def test_hrana_reads_from_a_replica_only_within_a_request_by_default(url, tokens, at_primary):
    baton = None
    for sql in READS:
        baton = call(f"{url}/v3/pipeline", tokens["write"], {"baton": baton, "requests": [execute(sql)]})[1][
            "baton"
        ]
    call(f"{url}/v3/pipeline", tokens["write"], {"requests": [*map(execute, READS), {"type": "close"}]})
    assert at_primary == [*READS, READS[0]]


@pytest.mark.slow
def test_sqlalchemy_reads_from_a_replica_only_within_a_transaction_by_default(direct, at_primary):
    def reads_at_primary(run):
        at_primary.clear()
        for sql in READS:
            run(sql)
        return at_primary

    engine = sqlalchemy.create_engine(f"raylite:///{direct.name}", pool_pre_ping=True)
    with engine.connect() as connection, closing(engine.raw_connection()) as new:
        assert reads_at_primary(new.cursor().execute) == READS
        for end in connection.commit, connection.rollback:
            assert reads_at_primary(connection.exec_driver_sql) == READS[:1]
            end()
            assert reads_at_primary(connection.connection.cursor().execute) == READS
        connection.execution_options(isolation_level="AUTOCOMMIT")
        assert reads_at_primary(connection.exec_driver_sql) == READS
    at_primary.clear()
    with engine.connect():
        assert not at_primary, "a replica answers the pool's test"
    engine.dispose()


@pytest.mark.slow
def test_dbapi(direct, at_primary):
    with closing(dbapi.connect(direct.name, consistency="first-unconstrained")) as connection:
        connection.read_only = True
        for sql in INSERT, "DROP TABLE t", "VACUUM", f"WITH a AS (SELECT 1) {INSERT}":
            for run in connection.execute, connection.executescript:
                with pytest.raises(dbapi.OperationalError, match="attempt to write"):
                    run(sql)
        connection.execute("BEGIN IMMEDIATE")
        insert_and_await_replica(direct)
        assert ids(connection) == []
        connection.commit()
        assert (ids(connection), [one for one in at_primary if one != "ROLLBACK"]) == ([1], [INSERT])


@pytest.mark.slow
def test_sqlalchemy(direct, engine, at_primary):
    with orm.Session(engine.execution_options(raylite_read_only=True)) as session, session.begin_nested():
        assert session.scalar(COUNT) == 0
        insert_and_await_replica(direct)
        assert session.scalar(COUNT) == 0
    assert at_primary == [INSERT]
    with engine.execution_options(raylite_read_only=True).connect() as connection:
        connection.exec_driver_sql("BEGIN")
        assert connection.scalar(COUNT) == 1
    with closing(engine.raw_connection()) as pooled:
        assert pooled.cursor().execute(INSERT).rowcount == 1


@pytest.mark.slow
def test_write_in_doubt_holds_up_only_its_user_and_queries_without_one(engine, at_primary):
    def count(bind):
        with bind.connect() as connection:
            return connection.scalar(COUNT)

    ada = engine.execution_options(bookmark=None)
    at_primary.append("cut")
    with ada.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
        with pytest.raises(sqlalchemy.exc.OperationalError) as raised:
            connection.exec_driver_sql(INSERT)
        assert raised.value.orig.may_have_applied
    later = engine.execution_options(bookmark=get_bookmark(ada))
    for bind in ada, later, engine:
        with pytest.raises(sqlalchemy.exc.OperationalError):
            count(bind)
        assert count(engine.execution_options(bookmark=None)) == 0
    assert get_bookmark(ada) == get_bookmark(later) == "first-primary"
    at_primary.clear()
    assert count(ada) == count(later) == 0
    assert get_bookmark(ada) == get_bookmark(later) != "first-primary"


@pytest.mark.slow
def test_cut_off_gateway_is_ready_for_reads_only_with_a_replica(direct, tokens, at_primary, monkeypatch):
    def statuses():
        return [call(base + path, method="GET")[0] for path in ("/ready", "/ready?reads")]

    monkeypatch.setattr(RoutingTableWatcher, "is_receiving_route_changes", False)
    with serving_gateway() as base:
        assert statuses() == [503, 503]
        ids(raylite.connect(f"{base}/db/{direct.name}", token=tokens["write"]).with_session())
        assert statuses() == [503, 200]


@pytest.mark.slow
def test_connection_settles_its_own_write_in_doubt_after_it_has_served_a_user(engine, at_primary):
    at_primary.append("cut")
    writer = engine.execution_options(isolation_level="AUTOCOMMIT")
    with writer.connect() as connection, pytest.raises(sqlalchemy.exc.OperationalError):
        connection.exec_driver_sql(INSERT)
    at_primary.clear()
    for bind in engine.execution_options(bookmark=None), engine:
        with bind.connect() as connection:
            assert connection.scalar(COUNT) == 0
    assert at_primary[0] == "", "a SETTLE has no SQL"


@pytest.mark.slow
def test_connection_notices_at_once_that_a_hibernating_database_was_deleted(direct, url, tokens, monkeypatch):
    monkeypatch.setattr(
        Hibernator,
        "hibernate_if_idle",
        partialmethod(Hibernator.hibernate, idle_seconds=0.01, compacts=False),
    )
    deadline = time.monotonic() + 30
    while not direct.info().asleep:
        assert time.monotonic() < deadline
        background.run(process.peers.registry.perform(HibernateIfIdle(direct._inner._executor.database_id)))
    raylite.connect(url, token=tokens["admin"])
    raylite.delete_database(direct.name)
    created = raylite.connect(url, token=tokens["admin"], create=True)
    assert created.execute("SELECT * FROM sqlite_schema").rows == []
