"""The blocking client by URL: on which thread it waits, how many requests it sends, and gevent."""

import asyncio
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from unittest.mock import patch

import pytest
from sqlalchemy.ext.asyncio import create_async_engine
from tests.services.gateway.by_url.clients import INSERT, Balancer, count, run_program
from tests.support.http_server import new_token, serving

import raylite
from raylite import dbapi
from raylite.client import known_databases
from raylite.protocol import limits
from raylite.router import background
from raylite.router.remote import gateway as gateway_client


@pytest.fixture
def connect(url, tokens):
    return partial(dbapi.connect, url, token=tokens["admin"], autocommit=True)


@pytest.fixture
def sent(monkeypatch):
    """The SQL of each request, or the name of its class."""
    found, encode = [], gateway_client._encode

    def record(body):
        request = body["requests"][0]
        found.append(request.stmts[0].sql if hasattr(request, "stmts") else type(request).__name__)
        return encode(body)

    monkeypatch.setenv("RAYLITE_TRANSPORT", "http")
    monkeypatch.setattr(gateway_client, "_encode", record)
    return found


def test_successful_queries_do_not_use_the_event_loop(url):
    db = raylite.connect(url, token=new_token("blocking", "write"))
    assert count(db) == 0  # the event loop connects
    with patch.object(background._BlockingCall, "wait", side_effect=AssertionError):
        with db.transaction() as transaction:
            transaction.executemany(INSERT, [(), ()])
        db.execute(INSERT)
        assert count(db) == count(db.with_session()) == 3


def test_second_connection_and_deferred_begin_cost_no_request(connect, sent):
    connect().close()
    with closing(connect()) as connection:
        for sql in ("BEGIN", "COMMIT", "BEGIN DEFERRED", INSERT, "COMMIT", "BEGIN IMMEDIATE", "COMMIT"):
            connection.execute(sql)
    assert sent == ["Open", INSERT, "COMMIT", "SELECT 1", "COMMIT"]
    with pytest.raises(dbapi.OperationalError, match="token"):
        connect(token="wrong")


@pytest.mark.parametrize("first", ["SELECT nonsense", "INSERT INTO t VALUES ('x', 1)", "ATTACH 'x' AS x"])
def test_deferred_transaction_survives_a_failed_first_statement(connect, direct, first):
    connection = connect()
    connection.execute("BEGIN")
    with pytest.raises(dbapi.DatabaseError):
        connection.execute(first)
    connection.execute(INSERT)
    assert count(direct) == 0
    connection.execute("COMMIT")
    assert count(direct) == 1


def test_new_connection_finds_a_database_that_another_process_has_replaced(
    connect, url, tokens, direct, monkeypatch
):
    def delete():
        with patch.object(known_databases, "forget"):
            raylite.delete_database(url, token=tokens["admin"])

    monkeypatch.setattr(limits, "CONFIRM_SECONDS", 1.0)
    old = connect()
    old.execute(INSERT)
    delete()
    (replaced := raylite.connect(direct.name, create=True)).execute("CREATE TABLE t (v)")
    new = connect()
    for sql in ("BEGIN", INSERT, "ROLLBACK", INSERT):
        new.execute(sql)
    assert count(replaced) == 1
    with pytest.raises(dbapi.OperationalError, match="a new database"):
        old.execute(INSERT)
    connect()
    delete()
    assert connect(create=True).execute("SELECT * FROM sqlite_schema").fetchall() == []
    raylite.delete_database(url, token=tokens["admin"])
    with pytest.raises(dbapi.OperationalError, match="no database"):
        connect()


@pytest.mark.slow
@pytest.mark.usefixtures("transport")
def test_waiting_threads_do_not_starve_an_open_transaction(url, tokens):
    db = raylite.connect(url, token=tokens["write"])
    with ThreadPoolExecutor(2 * limits.HTTP_DATABASE_QUERIES) as pool, db.transaction() as transaction:
        transaction.execute(INSERT)
        writes = [pool.submit(db.execute, INSERT) for _ in range(2 * limits.HTTP_DATABASE_QUERIES)]
        transaction.execute(INSERT)
    assert count(db) == 2 + sum(one.result().meta.changes for one in writes) == 2 + len(writes)


@pytest.mark.slow
@pytest.mark.usefixtures("transport")
def test_signal_handlers_error_interrupts_a_write_and_frees_the_writer(url, tokens, direct):
    source = f"""
        import signal, raylite

        def ring(*_):
            raise TimeoutError("mine")

        session = raylite.connect().with_session()
        signal.signal({signal.SIGALRM:d}, ring)
        signal.alarm(1)
        try:
            session.execute("INSERT INTO t (v) WITH n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT max(i) FROM n")
        except TimeoutError as error:
            print(error)
        session.execute({INSERT!r}, timeout=15)
    """
    assert run_program(source, url, tokens["write"]) == "mine\n"
    assert count(direct) == 1


PATCH = "import gevent.monkey; gevent.monkey.patch_all()"
LIKE_GUNICORNS_PRELOAD = f"""
import os, sys, warnings, raylite
warnings.simplefilter("ignore")
raylite.connect().execute("SELECT 1")
if os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
{PATCH}"""
GREENLETS = f"""
import asyncio, raylite
db = raylite.connect()
shared = db.with_session()

def work():
    for handle in (db, shared):
        handle.execute({INSERT!r})
        assert asyncio._get_running_loop() is None  # Django refuses to query otherwise
    db.run_transaction(lambda transaction: (transaction.execute({INSERT!r}), gevent.sleep(0.001)))

gevent.joinall([gevent.spawn(work) for _ in range(40)], raise_error=True)
gevent.get_hub().threadpool.apply(work)
assert sum(map(len, db.prepare("SELECT zeroblob(40000) FROM t").stream())) == 123
assert raylite.query_all(db.url, "SELECT 1").rows == [(db.name, 1)]
for start in (raylite.local, lambda: raylite.init("127.0.0.1:1")):
    try:
        start()
    except raylite.NotAllowed as error:
        print("gevent" in str(error))
"""


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize(
    "start", [PATCH, LIKE_GUNICORNS_PRELOAD], ids=["patched first", "patched after a fork"]
)
def test_greenlets_wait_for_each_other_and_retried_writes_apply_once(start, direct, tokens, transport):
    balancer, requests = Balancer(), []

    async def lose_some_responses(scope, receive, send):
        requests.append(scope)
        if scope["type"] == "websocket":
            balancer.faults += [502] * (len(requests) % 11 == 2 and len(requests) < 50)
            return await balancer(scope, receive, send)
        if len(requests) % 11 or len(requests) > 150:
            return await balancer(scope, receive, send)
        await balancer(scope, receive, asyncio.Queue().put)
        await send({"type": "http.response.start", "status": 502})
        return await send({"type": "http.response.body"})

    with serving(lose_some_responses, websocket=True) as base:
        url = f"{base.replace('127.0.0.1', 'localhost')}/db/{direct.name}"
        assert run_program(start + GREENLETS, url, tokens["write"]) == "True\nTrue\n"
    assert count(direct) == 123


THROWN_INTO_A_GREENLET = f"""
import raylite
db = raylite.connect()
ENDLESS = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT max(i) FROM n"
for mine in (TimeoutError("timed out"), ConnectionResetError(), raylite.Unreachable("mine", "mine")):
    for sql in (ENDLESS, "INSERT INTO t (v) " + ENDLESS):
        db.execute("SELECT 1")
        try:
            with gevent.Timeout(0.1, mine.with_traceback(None)):
                db.execute(sql, timeout=5)
        except Exception as error:
            assert error is mine, repr(error)
db.execute({INSERT!r})
"""


@pytest.mark.slow
def test_exception_that_gevent_throws_reaches_the_caller(url, tokens, direct):
    run_program(PATCH + THROWN_INTO_A_GREENLET, url, tokens["write"])
    assert count(direct) == 1


SILENT_GATEWAY = """
import raylite
from raylite.protocol import limits
db = raylite.connect()
db.execute("SELECT 1")
limits.URL_SILENCE_SECONDS = 0.01
try:
    db.execute("WITH n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT max(i) FROM n", timeout=0.5)
except raylite.Error:
    print("handled")
"""


@pytest.mark.slow
def test_timeout_of_a_greenlets_own_socket_does_not_reach_the_caller(url, tokens):
    assert run_program(PATCH + SILENT_GATEWAY, url, tokens["read"]) == "handled\n"


@pytest.mark.slow
@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("select", [False, True])  # importing grequests does the first
@pytest.mark.parametrize("start", ["", "sys.modules['uvloop'] = None"], ids=["uvloop", "asyncio"])
def test_sessions_and_local_systems_work_if_gevent_leaves_threads_unpatched(
    start, select, url, tokens, direct
):
    source = f"""
        import sys, gevent.monkey
        gevent.monkey.patch_all(thread=False, select={select})
        {start}
        import raylite
        session = raylite.connect().with_session()
        gevent.joinall([gevent.spawn(session.execute, {INSERT!r}) for _ in range(5)], raise_error=True)
        with raylite.local():
            assert raylite.connect("own", create=True).execute("SELECT 1").rows == [(1,)]
    """
    run_program(source, url.replace("127.0.0.1", "localhost"), tokens["write"])
    assert count(direct) == 5


VERIFY_THE_CERTIFICATE = """
import raylite
db = raylite.connect()
print([db.execute("SELECT 1").meta.total_attempts for _ in range(3)], db.transport)
gateway = db._inner._executor.router.gateway
gateway.url = gateway.url.replace("localhost", "127.0.0.1")
gateway.websocket_destination = gateway.websocket_destination._replace(url=gateway.url)
try:
    db.execute("SELECT 1", timeout=1)
except raylite.Unreachable as error:
    print("CERTIFICATE_VERIFY_FAILED" in str(error))
"""


@pytest.mark.slow
@pytest.mark.release(except_first=True)
@pytest.mark.parametrize("start", [PATCH, "", LIKE_GUNICORNS_PRELOAD], ids=["gevent", "threads", "preload"])
def test_blocking_socket_uses_tls_and_checks_the_name(start, direct, tokens, tmp_path, monkeypatch):
    command = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=localhost"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True, timeout=60)
    monkeypatch.setenv("RAYLITE_CA_FILE", str(tmp_path / "cert"))
    with serving(
        Balancer(), websocket=True, ssl_keyfile=tmp_path / "key", ssl_certfile=tmp_path / "cert"
    ) as base:
        url = f"{base.replace('http://127.0.0.1', 'https://localhost')}/db/{direct.name}"
        assert (
            run_program(start + VERIFY_THE_CERTIFICATE, url, tokens["read"]) == "[1, 1, 1] websocket\nTrue\n"
        )


def test_idle_async_connections_hold_no_thread(url, tokens):
    async def main():
        engines = [
            create_async_engine(f"raylite+aio{url}", connect_args={"token": tokens["read"]})
            for _ in range(20)
        ]
        for engine in engines:
            async with engine.connect() as connection:
                await connection.exec_driver_sql("SELECT 1")
        async with asyncio.timeout(20):
            while any(one.name.startswith("raylite.dbapi") for one in threading.enumerate()):
                await asyncio.sleep(0.05)
        assert [one.pool.checkedin() for one in engines] == [1] * 20

    asyncio.run(main())
