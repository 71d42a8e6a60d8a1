"""Handles travel by pickle and between event loops, and a session's guarantees travel with it."""

import asyncio
import io
import pickle

import cloudpickle
import msgspec
import pytest

import raylite
from raylite.actors.cluster import nodes
from raylite.client import handle_router, lifecycle
from raylite.client.handle_router import HandleRouter
from raylite.client.process import process
from raylite.protocol.query import Mode, Query, Statement
from raylite.protocol.system import Settings
from raylite.router.background import background


@pytest.fixture(scope="module")
def shop():
    with raylite.local():
        database = raylite.connect("shop", create=True)
        database.execute("CREATE TABLE t (n)")
        yield database


@pytest.fixture
def sent(monkeypatch):
    """The queries that handles start. No read takes the direct path."""
    queries, begin = [], HandleRouter.create_request

    def record(self, query, permit=None):
        queries.append(query)
        return begin(self, query, permit)

    monkeypatch.setattr(HandleRouter, "create_request", record)
    monkeypatch.setattr(HandleRouter, "try_read_on_calling_thread", lambda *_, **__: None)
    return queries


def copied(value):
    return pickle.loads(cloudpickle.dumps(value))


def test_copy_of_a_session_requires_the_bookmark_of_its_write(shop, sent):
    session = shop.with_session()
    session.execute("INSERT INTO t VALUES ('written')")
    find = session.prepare("SELECT count(*) FROM t WHERE n = ?").bind("written")
    sent.clear()
    assert copied(session).execute(find.sql, find.params).rows == [(1,)]
    assert copied(find).raw() == [[1]]
    assert session.bookmark
    assert [(query.bookmark, query.primary) for query in sent] == [(session.bookmark, False)] * 2


@pytest.mark.parametrize(
    ("constraint", "on_primary"),
    [
        ("first-unconstrained", [False, False]),
        ("first-primary", [True, False]),
        ("always-primary", [True, True]),
    ],
)
def test_constraint_travels(shop, sent, constraint, on_primary):
    copy = copied(shop.with_session(constraint))
    copy.execute("SELECT 1")
    copied(copy).execute("SELECT 1")
    assert [query.primary for query in sent] == on_primary


def test_copy_resolves_an_in_doubt_write_before_it_reads(shop, sent):
    session = shop.with_session()
    session.execute("SELECT 1")
    lost = Query("", Mode.RUN, (Statement("INSERT INTO t VALUES ('private')"),), "", 1.0)
    session._inner._executor.record_in_doubt_write(
        msgspec.structs.replace(lost, key=b"k" * 16, since=session.bookmark)
    )
    sent.clear()
    copied(session).execute("SELECT 1")
    assert [(query.mode, query.key) for query in sent] == [(Mode.SETTLE, b"k" * 16), (Mode.RUN, b"")]
    assert b"private" not in pickle.dumps(session)


def test_objects_pickled_together_share_one_session(shop):
    session = shop.with_session()
    copy, insert = copied((session, session.prepare("INSERT INTO t VALUES (1)")))
    row_id = insert.run().meta.last_row_id
    assert copy.bookmark
    assert not session.bookmark
    assert copied(copy).execute("SELECT last_insert_rowid()").rows == [(row_id,)]


def test_copy_of_a_database_supports_every_kind_of_call(shop, tmp_path):
    assert copied(shop).info().name == "shop"
    with copied(shop).transaction() as transaction:
        transaction.execute("INSERT INTO t VALUES ('before')")
    past = shop.at(copied(shop).span().newest)
    shop.execute("DELETE FROM t WHERE n = 'before'")
    assert copied(past).execute("SELECT n FROM t WHERE n = 'before'").rows == [("before",)]
    copied(shop).export(tmp_path / "shop.sql")
    assert "CREATE TABLE t" in (tmp_path / "shop.sql").read_text()


def test_unpickling_does_not_connect(shop, monkeypatch):
    """Ray holds a lock while it unpickles, and a call to an actor would wait for that lock forever."""
    data = pickle.dumps((shop, shop.with_session()))
    monkeypatch.setattr(background, "run", pytest.fail)
    monkeypatch.setattr(handle_router, "client_runtime_for_system", pytest.fail)
    database, session = copied(pickle.loads(data))
    assert repr(database) == "<database shop from local>"
    assert repr(session) == "<session on shop from local>"
    assert database.with_session().prepare("SELECT ?").bind(1).params == (1,)


def test_copy_uses_the_region_of_the_receiver(shop, monkeypatch):
    data = pickle.dumps(shop)
    monkeypatch.setattr(nodes, "is_connected", lambda: True)
    monkeypatch.setattr(nodes, "own_region_label", lambda: "apac")
    copy = pickle.loads(data)
    assert copy.execute("SELECT 1").rows == [(1,)]
    assert (shop.region, copy.region) == ("local", "apac")
    assert copy._inner._executor.router._transport.region == "apac"


def test_pickle_names_only_the_stable_function(shop):
    session = shop.with_session()
    session.execute("SELECT 1")
    session._inner._executor.record_in_doubt_write(Query("", Mode.RUN, (), "", 1.0, key=b"k" * 16))
    handles = [
        shop,
        session,
        session.prepare("SELECT ?").bind(b"1"),
        shop.at(session.bookmark, anywhere=True),
    ]
    handles += [one._inner for one in handles]
    named = set()

    class Recorder(pickle.Unpickler):
        def find_class(self, module, name):
            named.add((module, name))
            return super().find_class(module, name)

    copies = Recorder(io.BytesIO(pickle.dumps(handles))).load()
    assert named == {("raylite.client.pickles", "load")}
    assert [(type(one), repr(one)) for one in copies] == [(type(one), repr(one)) for one in handles]


def test_pickle_holds_no_secret(shop):
    session = shop.with_session()
    session.execute("SELECT 1")
    data = cloudpickle.dumps((shop, session, session.prepare("SELECT 1"), shop.at(session.bookmark)))
    record = process.in_process_backend.local_system._data_directory.ensure_installation_identity()
    assert record.system_id.encode() in data
    assert lifecycle.settings().connection_auth_key not in data
    assert record.secret.encode() not in data
    assert Settings.__name__.encode() not in data


def test_transaction_refuses_and_stays_usable(shop):
    with shop.transaction() as transaction:
        insert = transaction.prepare("INSERT INTO t VALUES ('once')")
        insert.run()
        for value in (transaction, insert):
            with pytest.raises(
                raylite.NotAllowed, match=r"pickling a transaction.*pass the database or session"
            ):
                cloudpickle.dumps(value)
    assert shop.execute("SELECT count(*) FROM t WHERE n = 'once'").rows == [(1,)]


def test_copy_does_not_reach_a_new_database_with_the_same_name(shop, monkeypatch):
    monkeypatch.setattr(
        "raylite.router.query.request._ERRORS_RETRIED_BRIEFLY", ()
    )  # skip the wait for a new route
    data = pickle.dumps(raylite.connect("reused", create=True))
    raylite.delete_database("reused")
    raylite.connect("reused", create=True)
    with pytest.raises(raylite.DatabaseNotFound):
        pickle.loads(data).execute("CREATE TABLE t (n)")


def test_handle_of_another_system_is_refused(shop, monkeypatch):
    system = shop._inner._executor.router.system
    for data_dir, message in (("", r"raylite\.local\(\)"), ("/data", "uses another system")):
        other = msgspec.structs.replace(system, system_id="other", data_dir=data_dir)
        monkeypatch.setattr(shop._inner._executor.router, "system", other)
        with pytest.raises(raylite.NotAllowed, match=message):
            copied(shop).execute("SELECT 1")


def test_async_handles_move_between_event_loops(shop):
    session = asyncio.run(raylite.connect_async("shop")).with_session()
    asyncio.run(session.execute("INSERT INTO t VALUES ('async')"))
    for one in (session, copied(session)):
        assert asyncio.run(one.execute("SELECT n FROM t WHERE n = 'async'")).rows == [("async",)]


def test_asyncio_run_closes_its_connections_after_the_cleanup_of_tasks(shop):
    connections, cleaned_up = [], []

    async def worker(database, started):
        try:
            started.set()
            await asyncio.Future()
        finally:
            cleaned_up.extend((await database.execute("SELECT 1")).rows)

    async def main():
        database, started = await raylite.connect_async("shop"), asyncio.Event()
        await database.execute("SELECT 1")
        connections.append(await database._executor.router._transport.connection("primary:shop"))
        task = asyncio.create_task(worker(database, started))
        await started.wait()
        return task

    asyncio.run(main())
    assert cleaned_up == [(1,)]
    assert [one.is_open for one in connections] == [False]
    assert list(process.runtimes_by_event_loop) == [background.loop_if_started]
