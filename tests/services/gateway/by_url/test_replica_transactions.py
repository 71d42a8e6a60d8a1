"""Transactions at a replica through each interface, and whose reads a write in doubt holds up."""

import time
from contextlib import closing

import pytest
import sqlalchemy
from sqlalchemy import orm
from tests.services.gateway.by_url.test_hrana import execute, ids, values
from tests.services.http_server import call

import raylite
from raylite import dbapi
from raylite.actors.primary.dispatcher import QueryDispatcher
from raylite.errors import NoReply, StatementError
from raylite.sqlalchemy import get_bookmark

pytestmark = pytest.mark.slow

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
        if query.database == direct.inner.executor.database_id:
            seen.append(query.statements[0].sql)
            if "cut" in seen:
                raise NoReply("the primary", "the test has cut it off")
        return dispatch(self, query, *given, **named)

    monkeypatch.setattr(QueryDispatcher, "submit", submit)
    return seen


@pytest.fixture
def engine(url, tokens):
    made = sqlalchemy.create_engine(
        f"raylite+{url}?consistency=first-unconstrained&timeout=2", connect_args={"token": tokens["write"]}
    )
    yield made
    made.dispose()


def insert_and_await_replica(direct):
    session = direct.with_session()
    session.execute(INSERT)
    ids(session)


@pytest.mark.usefixtures("transport")
@pytest.mark.parametrize("scope", ["write", "read"])
def test_client_by_url(direct, url, tokens, at_primary, scope):
    session = raylite.connect(url, token=tokens[scope]).with_session()
    with session.transaction(read_only=True, anywhere=True) as tx:
        assert ids(tx) == []
        insert_and_await_replica(direct)
        with pytest.raises(StatementError, match="attempt to write"):
            tx.execute("DROP TABLE t")
        assert ids(tx) == []
    assert (ids(session), at_primary) == ([1], [INSERT])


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


def test_dbapi(direct, at_primary):
    with closing(dbapi.connect(direct.name)) as connection:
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


def test_sqlalchemy(direct, engine, at_primary):
    with orm.Session(engine.execution_options(raylite_read_only=True)) as session, session.begin_nested():
        assert session.scalar(COUNT) == 0
        insert_and_await_replica(direct)
        assert session.scalar(COUNT) == 0
    assert at_primary == [INSERT]
    with closing(engine.raw_connection()) as pooled:
        assert pooled.cursor().execute(INSERT).rowcount == 1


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
