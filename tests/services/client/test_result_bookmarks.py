"""However a write is sent, its result has a bookmark that another session can start from."""

import asyncio
import pickle

import pytest
from tests.support.http_server import local_gateway

import raylite

INSERT = "INSERT INTO t VALUES (1) RETURNING n"
WRITES = {
    "execute": lambda db: db.execute(INSERT),
    "executemany": lambda db: db.executemany("INSERT INTO t VALUES (?)", [(1,), (2,)]),
    "run": lambda db: db.prepare(INSERT).run(),
    "batch": lambda db: db.batch([INSERT, INSERT]),
    "exec": lambda db: db.exec(f"{INSERT}; {INSERT}"),
    "session": lambda db: db.with_session().execute(INSERT),
}


@pytest.fixture(scope="module")
def gateway():
    with local_gateway() as made:
        raylite.connect("shop", create=True).exec("CREATE TABLE t (n)")
        yield made


@pytest.fixture(params=["name", "websocket", "http"])
def target(request, gateway, monkeypatch):
    monkeypatch.setenv("RAYLITE_TRANSPORT", "http" if request.param == "http" else "auto")
    monkeypatch.setenv("RAYLITE_TOKEN", gateway[1]["write"])
    return "shop" if request.param == "name" else f"{gateway[0]}/db/shop"


@pytest.fixture
def db(gateway):
    return raylite.connect("shop")


def newest():
    session = raylite.connect("shop").with_session("first-primary")
    session.execute("SELECT 1")
    return session.bookmark


def bookmarks(found):
    return {one.bookmark for one in (found if isinstance(found, list) else [found])}


@pytest.mark.slow
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_result_has_the_bookmark_of_its_write(target, write):
    async def write_async():
        return await write(await raylite.connect_async(target))

    for send in lambda: write(raylite.connect(target)), lambda: asyncio.run(write_async()):
        before = newest()
        (bookmark,) = bookmarks(send())
        assert before < bookmark == newest()


def test_bookmark_survives_pickling_and_is_on_a_stream(db):
    assert pickle.loads(pickle.dumps(db.execute(INSERT))).bookmark == newest()
    with db.prepare(INSERT).stream() as stream:
        assert stream.meta.bookmark == newest()


def test_result_in_a_transaction_sends_its_reader_to_the_primary(db):
    with db.transaction() as tx:
        results = [tx.execute(INSERT), *tx.batch([INSERT])]
    assert bookmarks(results) == {"first-primary"}
    assert db.with_session(results[0].bookmark).execute("SELECT 1").meta.served_by_primary
    with db.transaction(read_only=True) as tx:
        assert tx.execute("SELECT 1").bookmark == newest()


@pytest.mark.slow
def test_result_of_a_function_sends_its_reader_to_the_primary(db):
    assert db.call(lambda tx: tx.execute("INSERT INTO t VALUES (1)")).bookmark == "first-primary"


def test_session_or_result_in_place_of_a_bookmark_is_refused(db):
    for mistake in db.with_session(), db.execute(INSERT):
        for use in db.with_session, db.with_session().see:
            with pytest.raises(raylite.ParameterError, match="Pass the `bookmark` attribute"):
                use(mistake)
