"""What is particular to handles that have a URL. `client_api` repeats the general tests with them."""

import asyncio
import logging
import math
import os
import pickle
import socket
import time
import traceback

import pytest
from starlette.responses import Response
from tests.services.gateway.by_url.clients import INSERT, Balancer, count, run_program
from tests.support.doc_examples import examples
from tests.support.http_server import new_token, serving

import raylite
from raylite.actors.core.idempotency import IdempotencyKeys
from raylite.client import catalogue, lifecycle
from raylite.client.admin.by_url import GatewayAdmin
from raylite.protocol import limits
from raylite.protocol.errors import Unreachable
from raylite.protocol.operations import CreateDatabase
from raylite.router.background import background
from raylite.router.remote.gateway import GatewayClient


@pytest.fixture
def db(url, tokens):
    with raylite.connect(url, token=tokens["admin"]) as made:
        yield made


@pytest.mark.slow
def test_guide_example(url, tokens):
    (example,) = [one for one in examples("docs/guides/connecting.md") if "raylite.connect()" in one.code]
    assert run_program(example.code, url, tokens["write"]) == example.output


@pytest.mark.slow
def test_clients_import_neither_the_cluster_nor_aiohttp(url, tokens, direct):
    source = f"""
        import sys, raylite, sqlalchemy
        from raylite import dbapi
        from raylite.cli.main import main

        raylite.connect().execute({INSERT!r})
        dbapi.connect(autocommit=True).execute({INSERT!r})
        with sqlalchemy.create_engine("raylite://").begin() as connection:
            connection.exec_driver_sql({INSERT!r})
        main(["execute", {INSERT!r}], standalone_mode=False)
        assert not {{"ray", "raylite.runtime.stream", "aiohttp", "rich.progress"}} & sys.modules.keys()
        from raylite import migrations
        assert "ray" not in sys.modules
    """
    run_program(source, url, tokens["write"])
    assert count(direct) == 4


@pytest.mark.slow
def test_command_loads_a_file_without_importing_pandas(url, tokens, direct, tmp_path):
    (path := tmp_path / "rows.csv").write_text("name,n\na,1\n")
    source = f"""
        import sys
        from raylite.cli.main import main

        main(["import", {str(path)!r}, "--table", "loaded"], standalone_mode=False)
        assert "pyarrow" in sys.modules and "pandas" not in sys.modules
    """
    run_program(source, url, tokens["admin"])
    assert direct.execute("SELECT * FROM loaded").results == [{"name": "a", "n": 1}]


@pytest.mark.slow
def test_fork_during_the_first_http_request_leaves_the_child_usable(url, tokens):
    source = """
        import os, signal, sys, threading, time, warnings, raylite

        warnings.simplefilter("ignore", DeprecationWarning)
        db = raylite.connect()
        threading.Thread(target=db.info).start()
        while "aiohttp" not in sys.modules:
            time.sleep(0.001)
        if not (child := os.fork()):
            signal.alarm(20)
            os._exit(db.info().name != db.name)
        print(os.waitpid(child, 0)[1])
    """
    assert run_program(source, url, tokens["admin"]).strip() == "0"


@pytest.mark.slow
@pytest.mark.usefixtures("transport")
def test_handle_works_after_a_fork_and_rolls_back_at_exit(url, tokens, direct):
    source = f"""
        import os, warnings, raylite

        warnings.simplefilter("ignore", DeprecationWarning)
        db = raylite.connect()
        if not os.fork():
            db.execute({INSERT!r})
            raise SystemExit
        os.wait()
        transaction = db.transaction()
        transaction.execute({INSERT!r})
    """
    run_program(source, url, tokens["write"])
    direct.execute(INSERT, timeout=5)  # less than the primary's idle timeout
    assert count(direct) == 2


def test_django_runs_on_a_test_database_behind_the_same_gateway(url, tokens, direct):
    source = """
        import os, sys, django
        from django.conf import settings

        url, token = os.environ.pop("RAYLITE_URL"), os.environ.pop("RAYLITE_TOKEN")
        settings.configure(
            DATABASES={"default": {"ENGINE": "raylite.django", "NAME": url, "PASSWORD": token}},
            INSTALLED_APPS=["django.contrib.contenttypes"],
        )
        django.setup()
        from django.contrib.contenttypes.models import ContentType
        from django.db import connection

        print(connection.creation.create_test_db(verbosity=0), ContentType.objects.count(), "ray" in sys.modules)
        connection.creation.destroy_test_db(url, verbosity=0)
    """
    assert run_program(source, url, tokens["admin"]).split() == [
        url.replace("/db/", "/db/test_"),
        "1",
        "False",
    ]
    assert raylite.list_databases(f"*{direct.name}") == [direct.name]


@pytest.mark.slow
@pytest.mark.usefixtures("transport")
def test_extreme_values_round_trip(db):
    row = (
        -(2**63),
        2**63 - 1,
        1.0,
        math.inf,
        -math.inf,
        5e-324,
        "",
        "\u2028😀",
        b"",
        os.urandom(3 << 20),
        None,
    )
    found = db.execute(f"SELECT {'?, ' * len(row)}?", (*row, math.nan)).rows
    assert repr(found) == repr([(*row, None)])


@pytest.mark.slow
def test_time_travel_fork_export_import_and_deletion(db, gateway, tokens, tmp_path):
    db.execute(INSERT)
    moment, admin = time.time(), tokens["admin"]
    db.execute(INSERT)
    assert (count(db.at(moment)), count(db.fork("branch", moment))) == (1, 1)
    restored = db.restore(moment)
    assert (count(db), count(db.at(restored.undo))) == (1, 2)
    assert (db.span().newest >= restored.bookmark, db.verify().problems) == (True, ())
    db.export(tmp_path / "all.db")
    copy = raylite.connect(f"{gateway[0]}/db/branch-2", token=admin, create=True, placement="isolated")
    copy.import_file(tmp_path / "all.db")
    assert (count(copy), copy.info().placement) == (1, "isolated")
    assert raylite.list_databases(f"{gateway[0]}/db/br?nch*", token=admin) == ["branch", "branch-2"]
    raylite.delete_database(copy.url, token=admin)
    with pytest.raises(raylite.DatabaseNotFound):
        copy.execute(INSERT)
    catalogue.undelete_database("branch-2")
    assert count(raylite.connect(copy.url, token=admin)) == 1
    with pytest.raises(raylite.DatabaseNotFound, match="a new database"):
        copy.set_placement("shared")


@pytest.mark.usefixtures("transport")
def test_session_continues_while_its_database_moves(db):
    session, written = db.with_session(), 0
    db.set_placement("dedicated")
    while not written or db.info().host:
        written += session.execute(INSERT).meta.changes
        assert count(session) == written


@pytest.mark.slow
@pytest.mark.usefixtures("transport")
def test_scopes_apply(url, tokens, direct, tmp_path):
    reader, writer = (raylite.connect(url, token=tokens[one], create=True) for one in ("read", "write"))
    owner = raylite.connect(url, token=new_token(f"owner-{direct.name}", "admin", direct.name))
    (tmp_path / "rows.csv").write_text("v\n1\n")
    (tmp_path / "rows.sql").write_text(INSERT)
    bookmark = writer.load("t", tmp_path / "rows.csv").bookmark
    for denied in (
        lambda: raylite.connect(url, token="wrong"),
        lambda: raylite.connect(url + "x", token=tokens["write"], create=True),
        lambda: reader.load("t", tmp_path / "rows.csv"),
        lambda: reader.transaction(speculative=True).execute(INSERT),
        lambda: writer.import_file(tmp_path / "rows.sql"),
        lambda: writer.export(tmp_path / "all.db"),
        lambda: count(writer.at(bookmark)),
        lambda: writer.restore(bookmark),
        lambda: owner.fork("denied"),
        lambda: owner.set_placement("dedicated"),
    ):
        with pytest.raises(raylite.Unauthorized):
            denied()
    for write in (
        reader.execute,
        reader.exec,
        reader.with_session().execute,
        lambda sql: reader.executemany(sql, [()]),
    ):
        with pytest.raises(raylite.StatementError, match="read-only"):
            write(INSERT)
    with pytest.raises(raylite.Invalid):
        reader.enable_changes("t")
    with pytest.raises(raylite.StatementError):  # free pages have deleted rows
        reader.execute("SELECT * FROM sqlite_dbpage")
    reader.export(tmp_path / "t.csv", table="t")
    assert (tmp_path / "t.csv").read_text().split() == ["id,v", "1,1"]


@pytest.mark.slow
@pytest.mark.usefixtures("transport")
def test_read_token_follows_live_queries_and_the_feed(url, tokens, direct):
    reader = raylite.connect(url, token=tokens["read"])
    direct.enable_changes("t")
    with reader.prepare("SELECT count(*) FROM t").watch() as live, reader.changes() as feed:
        assert next(live).rows == [(0,)]
        direct.execute(INSERT)
        assert (next(live).rows, next(feed).new) == ([(1,)], {"id": 1, "v": 1})


@pytest.mark.usefixtures("transport")
def test_operations_that_need_the_cluster_refuse(db):
    for operation in (lambda: db.call(count), lambda: raylite.read_sql("SELECT 1", db)):
        with pytest.raises(raylite.NotAllowed, match="URL"):
            operation()


@pytest.mark.slow
def test_token_is_in_no_repr_log_pickle_or_error(db, url, tokens, caplog, monkeypatch):
    token, texts = tokens["admin"], []
    caplog.set_level(
        logging.INFO, "uvicorn.error"
    )  # this test's server is not raylite's, and would log headers
    caplog.set_level(logging.DEBUG)
    for handle in (db, db.with_session(), db.prepare("SELECT 1")):
        texts += [repr(handle), repr(pickle.dumps(handle))]
    for target, secret in (
        (f"{url}?authToken={token}", None),
        (url.replace("//", f"//user:{token}@"), None),
        (url, f"{token}\nx"),
        (url, f"{token}x"),
    ):
        with pytest.raises(raylite.Error) as raised:
            raylite.connect(target, token=secret)
        texts += traceback.format_exception(raised.value)
    assert token not in " ".join([*texts, caplog.text])
    with pytest.raises(raylite.Unauthorized, match="RAYLITE_TOKEN"):
        count(pickle.loads(pickle.dumps(db)))
    monkeypatch.setenv("RAYLITE_TOKEN", token)
    assert count(pickle.loads(pickle.dumps(db))) == 0


@pytest.mark.slow
@pytest.mark.usefixtures("transport")
def test_queued_writes_do_not_starve_an_open_transaction(url, tokens, direct):
    async def main():
        async with await raylite.connect_async(url, token=tokens["write"]) as db:
            async with db.transaction() as transaction:
                await transaction.execute(INSERT)
                queued = asyncio.gather(
                    *(db.execute(INSERT) for _ in range(2 * limits.HTTP_DATABASE_QUERIES))
                )
                await asyncio.sleep(1)
                await transaction.execute(INSERT)
            await queued

    asyncio.run(main())
    assert count(direct) == 2 * limits.HTTP_DATABASE_QUERIES + 2


@pytest.mark.slow
@pytest.mark.usefixtures("transport")
def test_cancellation_frees_the_writer(url, tokens, direct):
    async def main():
        db = await raylite.connect_async(url, token=tokens["write"])
        endless = "INSERT INTO t (v) WITH n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT max(i) FROM n"
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(db.execute(endless, timeout=60), 0.3)
        await db.execute(INSERT, timeout=10)

    asyncio.run(main())
    assert count(direct) == 1


@pytest.fixture
def balanced(direct, tokens, transport):
    with serving(balancer := Balancer(), websocket=True) as url:
        yield balancer, (db := raylite.connect(f"{url}/db/{direct.name}", token=tokens["write"]))
    assert (db.transport, balancer.faults) == (transport, [])


@pytest.mark.slow
@pytest.mark.parametrize("faults", [[502], [503, 504], [502, 404], [200]])
def test_write_applies_once_through_another_gateway(balanced, faults):
    balancer, db = balanced
    balancer.faults += faults
    assert db.execute(f"{INSERT} RETURNING id").rows == [(1,)]
    with db.transaction() as transaction:
        transaction.execute(INSERT)
        balancer.faults += faults
    balancer.faults += faults[:1]
    with pytest.raises(raylite.OutcomeUnknown):
        db.exec(INSERT)  # a script has no key
    assert count(db) == 3


@pytest.mark.parametrize("has_arrived", [True, False])
def test_connect_repeats_a_creation_whose_outcome_is_unknown(direct, tokens, has_arrived):
    gateway, statuses = Balancer(), [502]

    async def proxy(scope, receive, send):
        if not (statuses and scope.get("method") == "POST" and scope["path"].endswith("/database")):
            return await gateway(scope, receive, send)
        if has_arrived:
            await gateway(scope, receive, asyncio.Queue().put)
        return await Response("from the proxy", statuses.pop())(scope, receive, send)

    with serving(proxy, websocket=True) as url:
        db = raylite.connect(f"{url}/db/{direct.name}-new", token=tokens["admin"], create=True)
        db.execute("CREATE TABLE t (v)")
    assert (statuses, count(raylite.connect(f"{direct.name}-new"))) == ([], 0)


def test_refused_repeat_does_not_deny_a_creation(url, tokens, monkeypatch):
    errors = [
        raylite.OutcomeUnknown("new", "lost"),
        Unreachable("the gateway", "refused"),
        raylite.ParameterError("no"),
    ]

    async def fail(*_):
        raise errors.pop(0)

    monkeypatch.setattr(GatewayAdmin, "send", fail)
    with pytest.raises(raylite.OutcomeUnknown):
        raylite.connect(f"{url}-new", token=tokens["admin"], create=True)
    assert not errors


def test_repeats_of_a_creation_end(url, tokens, monkeypatch):
    attempts = []

    async def lose(_admin, operation):
        attempts.append(operation)
        raise raylite.OutcomeUnknown("new", "lost")

    monkeypatch.setattr(GatewayAdmin, "send", lose)
    monkeypatch.setattr(CreateDatabase, "seconds", 0.2)
    with pytest.raises(raylite.OutcomeUnknown):
        raylite.connect(f"{url}-new", token=tokens["admin"], create=True)
    assert len(attempts) > 1


def test_lost_response_in_a_transaction_frees_the_writer(balanced, direct):
    balancer, db = balanced
    transaction = db.transaction()
    balancer.faults.append(502)
    with pytest.raises(raylite.TransactionLost):
        transaction.execute(INSERT)
    direct.execute(INSERT, timeout=5)  # less than the primary's idle timeout
    assert count(direct) == 1


@pytest.mark.slow
def test_gateway_leaves_the_key_of_an_unexpected_write_to_the_client(balanced, direct):
    balancer, db = balanced
    versions = []
    balancer.faults, balancer.on_fault = (
        [502],
        lambda: versions.extend(direct.execute("PRAGMA user_version").rows),
    )
    db.execute("PRAGMA user_version = 1")  # it is first sent as a read
    assert (versions, direct.execute("PRAGMA user_version").rows) == ([(0,)], [(1,)])


@pytest.mark.slow
def test_gateway_does_not_repeat_a_write_whose_key_was_evicted(balanced, monkeypatch):
    balancer, db = balanced
    session, evicted = db.with_session(), [True]

    def evict():
        monkeypatch.setattr(IdempotencyKeys, "find_write_result", lambda *_: None)
        monkeypatch.setattr(
            IdempotencyKeys, "may_have_evicted_keys_since", lambda *_: evicted and evicted.pop()
        )

    balancer.faults, balancer.on_fault = [502], evict
    with pytest.raises(raylite.OutcomeUnknown):
        session.execute(INSERT)
    evicted.append(True)
    assert count(session) == 1


@pytest.mark.slow
def test_wrong_server_is_a_clear_error(monkeypatch):
    monkeypatch.setattr(limits, "CONNECT_TIMEOUT_SECONDS", 0.1)
    with (
        serving(Response("", 404)) as url,
        pytest.raises(raylite.ParameterError, match="must lead to a gateway of raylite"),
    ):
        raylite.connect(f"{url}/db/shop")
    with pytest.raises(raylite.Unreachable, match="its gateway is running"):
        raylite.connect(f"{url}/db/shop")


@pytest.mark.slow
def test_gateway_names_its_system_without_a_token(gateway):
    assert asyncio.run(GatewayClient(gateway[0], "").system_id(30)) == lifecycle.settings().system_id


@pytest.mark.parametrize("proxy", ["ada:secret@127.0.0.1:{}", "http://ada:secret@127.0.0.1:x{}"])
def test_error_does_not_show_the_password_of_a_proxy(proxy, monkeypatch):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        monkeypatch.setenv("http_proxy", proxy.format(port))
        monkeypatch.setenv("no_proxy", "")
        with pytest.raises(raylite.Unreachable) as raised:
            background.run(GatewayClient(f"http://127.0.0.2:{port}").system_id(30))
    assert "secret" not in str(raised.value)
    assert ("malformed" if "x" in proxy else f"127.0.0.1:{port}") in str(raised.value)
