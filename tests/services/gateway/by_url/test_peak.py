"""Surplus queries wait in order, and never ahead of the work that they wait for. `benchmarks/peak.py` has the rates."""

import asyncio
import hashlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.services.gateway.by_url.clients import INSERT, count
from tests.services.hrana_client import Connection
from tests.support.http_server import call, new_token, serving_gateway
from tests.support.waiting import wait_until

import raylite
from raylite.actors.features.files.imports import FileImport
from raylite.client.admin.running_queries import fetch_running_queries
from raylite.client.process import process
from raylite.protocol import limits
from raylite.router.background import background
from raylite.router.query.router import Router
from raylite.router.remote import http

BLOB_INSERT = "INSERT INTO t (v) VALUES (length(?))"


def run_transactions(url, token, callers, value=b""):
    """Each transaction also reads outside itself, and gives its waiters the time to arrive."""

    async def transaction(db, has_waited):
        async with db.transaction() as one:
            await one.execute(BLOB_INSERT, [value])
            if not has_waited.is_set():
                has_waited.set()
                await asyncio.sleep(0.1)
            await db.execute("SELECT 1", timeout=5)
            await one.execute(BLOB_INSERT, [value], timeout=5)

    async def main():
        db, has_waited = await raylite.connect_async(url, token=token), asyncio.Event()
        await asyncio.gather(*(transaction(db, has_waited) for _ in range(callers)))

    asyncio.run(main())


@pytest.mark.parametrize("limit", ["HTTP_DATABASE_QUERIES", "URL_CLIENT_QUERIES"])
def test_lock_holder_passes_the_queries_that_wait_for_it(direct, tokens, transport, monkeypatch, limit):
    monkeypatch.setattr(limits, limit, 2)
    with serving_gateway() as base:
        run_transactions(f"{base}/db/{direct.name}", tokens["write"], 8)
    assert count(direct) == 16


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "amount", "value"),
    [("HTTP_REQUESTS", 16, b""), ("HTTP_MEMORY_BYTES", 24 << 20, bytes(400_000))],
    ids=["requests", "memory"],
)
def test_waiting_writes_leave_room_for_the_lock_holder(
    direct, tokens, transport, monkeypatch, limit, amount, value
):
    monkeypatch.setattr(limits, limit, amount)
    with serving_gateway() as base:
        run_transactions(f"{base}/db/{direct.name}", tokens["write"], 16, value)
    assert count(direct) == 32


@pytest.mark.slow
def test_surplus_writes_wait_and_run_at_their_first_attempt(direct, tokens, monkeypatch):
    async def main(url):
        db = await raylite.connect_async(url, token=tokens["write"])
        await db.execute("SELECT 1")
        return await asyncio.gather(*(db.execute("INSERT INTO t (v) VALUES (?)", [one]) for one in range(60)))

    monkeypatch.setattr(limits, "HTTP_DATABASE_QUERIES", 2)
    monkeypatch.setattr(limits, "WAITING_QUERIES", 4)
    with serving_gateway() as base:
        assert {one.meta.total_attempts for one in asyncio.run(main(f"{base}/db/{direct.name}"))} == {1}
    assert direct.execute("SELECT v FROM t ORDER BY v").rows == [(one,) for one in range(60)]


@pytest.mark.slow
@pytest.mark.parametrize("end", ["timeout", "cancellation"])
def test_write_that_ends_in_the_gateways_queue_never_runs(direct, tokens, transport, monkeypatch, end):
    async def main(url):
        db = await raylite.connect_async(url, token=tokens["write"])
        with direct.transaction() as transaction:
            transaction.execute(INSERT)
            first = asyncio.create_task(db.execute(INSERT))
            await asyncio.sleep(0.2)
            if end == "timeout":
                with pytest.raises(raylite.Unreachable, match="behind this client's other queries"):
                    await db.execute(INSERT, timeout=0.3)
            else:
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(db.execute(INSERT), 0.3)
                await asyncio.sleep(0.5)
        await first
        await db.execute(INSERT)

    monkeypatch.setattr(limits, "HTTP_DATABASE_QUERIES", 1)
    monkeypatch.setattr(limits, "LONG_QUERY_SECONDS", 0.1)
    with serving_gateway() as base:
        asyncio.run(main(f"{base}/db/{direct.name}"))
    assert count(direct) == 3


@pytest.mark.slow
def test_large_write_waits_before_it_is_uploaded(direct, tokens, transport, monkeypatch):
    async def main(url):
        db = await raylite.connect_async(url, token=tokens["write"])
        async with db.transaction() as transaction:
            await transaction.execute(INSERT)
            writes = asyncio.gather(*(db.execute(BLOB_INSERT, [bytes(400_000)]) for _ in range(16)))
            await asyncio.sleep(0.5)
            await transaction.execute(BLOB_INSERT, [bytes(400_000)], timeout=5)
        return {one.meta.total_attempts for one in await writes}

    monkeypatch.setattr(limits, "HTTP_MEMORY_BYTES", 24 << 20)
    with serving_gateway() as base:
        assert asyncio.run(main(f"{base}/db/{direct.name}")) == {1}


def test_burst_over_http_shares_few_connections(direct, tokens, url, monkeypatch):
    async def main():
        db = await raylite.connect_async(url, token=tokens["write"])
        results = await asyncio.gather(*(db.execute("SELECT ?", [one]) for one in range(30)))
        assert [one.rows for one in results] == [[(one,)] for one in range(30)]

    sockets, new_socket = [], http.new_socket
    monkeypatch.setattr(http, "new_socket", lambda address: sockets.append(address) or new_socket(address))
    monkeypatch.setenv("RAYLITE_TRANSPORT", "http")
    monkeypatch.setattr(limits, "URL_HTTP_QUERIES", 3)
    monkeypatch.setattr(limits, "URL_TURN_SECONDS", 60)
    asyncio.run(main())
    assert len(sockets) == 3


def test_slow_query_over_http_passes_its_turn_on(direct, tokens, url, monkeypatch):
    async def main():
        db = await raylite.connect_async(url, token=tokens["write"])
        async with db.transaction() as transaction:
            await transaction.execute(INSERT)
            blocked = asyncio.create_task(db.execute(INSERT))
            await asyncio.sleep(0.01)
            await db.execute("SELECT 1", timeout=5)
        await blocked

    monkeypatch.setenv("RAYLITE_TRANSPORT", "http")
    monkeypatch.setattr(limits, "URL_HTTP_QUERIES", 1)
    monkeypatch.setattr(limits, "URL_TURN_SECONDS", 0.05)
    asyncio.run(main())
    assert count(direct) == 2


def has_queued_write(db):
    return any(
        "INSERT" in one.sql for one in background.run(fetch_running_queries(process.peers.call, db.name), 10)
    )


@pytest.fixture
def tenant(direct, url, tokens, monkeypatch):
    """A token, and a function that revokes it."""
    monkeypatch.setattr(limits, "ACCESS_RECHECK_SECONDS", 0.02)
    name = f"{direct.name}-tenant"
    return new_token(name, "write", direct.name), lambda: raylite.revoke_token(
        name, url, token=tokens["admin"]
    )


@pytest.mark.parametrize(
    "protocol",
    ["raylite", *(pytest.param(one, marks=pytest.mark.slow) for one in ("libsql", "d1", "binding"))],
)
def test_queued_writes_end_with_their_token(gateway, url, direct, tenant, protocol):
    token, revoke = tenant
    write = {
        "raylite": lambda: raylite.connect(url, token=token).execute(INSERT),
        "libsql": lambda: Connection(url, token).run(INSERT),
        "d1": lambda: call(
            f"{gateway[0]}/client/v4/accounts/a/d1/database/{direct.name}/query", token, {"sql": INSERT}
        ),
        "binding": lambda: call(f"{gateway[0]}/d1/{direct.name}/query", token, {"sql": INSERT}),
    }[protocol]
    with ThreadPoolExecutor() as pool, direct.transaction() as transaction:
        transaction.execute(INSERT)
        transaction.execute("SELECT 1")
        queued = pool.submit(write)
        wait_until(lambda: has_queued_write(direct), what="the queued write")
        revoke()
        assert "cancelled" in str(queued.exception(8) or queued.result()).lower()
    assert count(direct) == 1


@pytest.mark.slow
def test_write_is_checked_when_it_leaves_the_gateways_queue(direct, monkeypatch):
    class Login:
        is_valid = True

        async def check(self, token, scope, database):
            return token == "other" or self.is_valid

        async def who(self, token):
            return "one client"

    monkeypatch.setattr(limits, "HTTP_DATABASE_QUERIES", 1)
    monkeypatch.setattr(limits, "ACCESS_RECHECK_SECONDS", 0.02)
    with serving_gateway(authorizer=(login := Login())) as base, ThreadPoolExecutor() as pool:
        other, own = (raylite.connect(f"{base}/db/{direct.name}", token=one) for one in ("other", "own"))
        with direct.transaction() as transaction:
            transaction.execute(INSERT)
            transaction.execute("SELECT 1")
            pool.submit(other.execute, INSERT)
            wait_until(lambda: has_queued_write(direct), what="the first write")
            queued = pool.submit(own.execute, INSERT)
            time.sleep(0.3)
            login.is_valid = False
            time.sleep(2 * limits.ACCESS_RECHECK_SECONDS)  # the gateway trusts a more recent check
        assert isinstance(queued.exception(), raylite.Unauthorized)
    assert count(direct) == 2


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["raylite", "libsql"])
def test_open_transaction_ends_with_its_token(url, direct, tenant, transport, protocol):
    token, revoke = tenant
    if protocol == "raylite":
        (transaction := raylite.connect(url, token=token).transaction()).execute(INSERT)
    else:
        connection = Connection(url, token)
        assert [connection.run(one) for one in ("BEGIN", INSERT)] == [[], []]
    revoke()
    direct.execute(INSERT, timeout=5)  # less than the primary's idle timeout
    assert count(direct) == 1
    if protocol == "raylite":
        transaction.rollback()


@pytest.mark.slow
def test_query_for_a_name_that_has_passed_on_is_not_called_unauthorized(gateway, direct, monkeypatch):
    monkeypatch.setattr(limits, "ACCESS_RECHECK_SECONDS", 0.0)
    monkeypatch.setattr(limits, "CONFIRM_SECONDS", 0.5)
    token, forward = new_token(direct.name, "write", pattern=f"{direct.name}*"), Router.forward_query
    db, pending = raylite.connect(f"{gateway[0]}/db/{direct.name}", token=token), [direct.name]

    async def rename_and_forward(router, query):
        while pending:
            await asyncio.to_thread(raylite.rename_database, direct.name, f"{pending.pop()}-new")
            await asyncio.to_thread(raylite.create_database, direct.name)
        return await forward(router, query)

    monkeypatch.setattr(Router, "forward_query", rename_and_forward)
    with pytest.raises(raylite.DatabaseNotFound):
        db.execute(INSERT)


@pytest.mark.slow
def test_waiting_poll_reveals_nothing_after_a_revocation(url, direct, tenant):
    token, revoke = tenant
    live = iter(raylite.connect(url, token=token).prepare("SELECT count(*) FROM t").watch())
    next(live)
    changing = threading.Timer(0.5, lambda: (revoke(), time.sleep(0.1), direct.execute(INSERT)))
    changing.start()
    with pytest.raises(raylite.Unauthorized):
        next(live)
    changing.join()


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["raylite", "d1"])
def test_queued_import_ends_with_its_token(gateway, url, direct, tokens, tmp_path, monkeypatch, protocol):
    def import_as_d1():
        route = f"{gateway[0]}/client/v4/accounts/a/d1/database/{direct.name}/import"
        etag = hashlib.md5(path.read_bytes()).hexdigest()
        place = call(route, token, {"action": "init", "etag": etag})[1]["result"]
        call(place["upload_url"], "", path.read_bytes(), method="PUT")
        call(route, token, {"action": "ingest", "etag": etag, "filename": place["filename"]})

    monkeypatch.setattr(limits, "ACCESS_RECHECK_SECONDS", 0.02)
    token = new_token(direct.name, "admin", direct.name)
    (path := tmp_path / "rows.sql").write_text(f"{INSERT};")
    db, has_run, mark_started = raylite.connect(url, token=token), threading.Event(), FileImport.mark_started
    monkeypatch.setattr(FileImport, "mark_started", lambda *given: (mark_started(*given), has_run.set()))
    with ThreadPoolExecutor() as pool, direct.transaction() as transaction:
        transaction.execute(INSERT)
        queued = pool.submit(import_as_d1) if protocol == "d1" else pool.submit(db.import_file, path)
        assert has_run.wait(20)
        raylite.revoke_token(direct.name, url, token=tokens["admin"])
        time.sleep(1)
        transaction.commit()
    assert (queued.exception() is None) == (protocol == "d1")
    direct.execute(INSERT)
    assert count(direct) == 2
