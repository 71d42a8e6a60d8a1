"""Read-only transactions through each interface, with real child processes for `read` tokens."""

import asyncio
from contextlib import ExitStack, closing

import pytest
from tests.services.hrana_client import Connection, ids

import raylite
import raylite.dbapi
from raylite.actors.scheduler.resources import HOST_SUBPROCESS_READER_COUNT
from raylite.actors.sqlite.engine import Engine
from raylite.errors import LimitExceeded, StatementError, TransactionLost

INSERT = "INSERT INTO t (v) VALUES (1)"


@pytest.fixture(params=["by name", "write", "read"])
def database(request, direct, url, tokens):
    return direct if request.param == "by name" else raylite.connect(url, token=tokens[request.param])


@pytest.mark.slow
@pytest.mark.usefixtures("transport")
def test_transaction_reads_one_snapshot_and_cannot_write(database, direct, tmp_path):
    direct.execute(INSERT)
    with direct.transaction() as writer, database.transaction(read_only=True) as tx:
        writer.execute(INSERT)
        with pytest.raises(StatementError, match="no such table"):
            tx.execute("SELECT * FROM missing")
        assert ids(tx) == [1]
        writer.commit()
        direct.export(tmp_path / "copy.sql")
        direct.exec("DROP TABLE t; VACUUM")
        direct.import_file(tmp_path / "copy.sql")
        for sql in (INSERT, "PRAGMA user_version = 1", "DROP TABLE t"):
            with pytest.raises(StatementError, match="attempt to write"):
                tx.batch(["SELECT 1", sql])
        for sql in ("SAVEPOINT a", "ROLLBACK TO a", "RELEASE a"):
            tx.execute(sql)
        assert ids(tx) == [1]
    assert database.run_transaction(ids, read_only=True) == [1, 2]


@pytest.mark.usefixtures("transport")
def test_asyncio_transaction_survives_a_timeout(url, tokens, direct):
    async def use():
        database = await raylite.connect_async(url, token=tokens["write"])
        async with database.with_session().transaction(read_only=True) as tx:
            await tx.execute("SELECT 1")
            await database.execute(INSERT)
            with pytest.raises(LimitExceeded):
                await tx.execute(
                    "WITH r AS (SELECT 1 UNION ALL SELECT 1 FROM r) SELECT count(*) FROM r", timeout=0.3
                )
            return (await tx.execute("SELECT id FROM t")).rows

    assert (asyncio.run(use()), ids(direct)) == ([], [1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scope", "begin"), [("write", "BEGIN READONLY"), ("read", "BEGIN"), ("read", "SAVEPOINT a")]
)
def test_hrana_transaction_blocks_no_write(url, tokens, direct, scope, begin):
    client = Connection(url, tokens[scope])
    assert client.run(begin) == client.run("SELECT id FROM t") == []
    direct.execute(INSERT)
    assert (client.run(INSERT), client.run("SELECT id FROM t")) == ("SQLITE_READONLY", [])
    assert client.run("COMMIT") == client.run(begin) == []
    assert (client.run("SELECT id FROM t"), client.run("ROLLBACK")) == ([["1"]], [])


def test_dbapi_transaction_blocks_no_write(direct):
    with closing(raylite.dbapi.connect(direct.name)) as connection:
        connection.execute("BEGIN READONLY")
        direct.execute(INSERT)
        assert ids(connection) == []
        connection.commit()
        connection.execute(INSERT)
        assert ids(connection) == [1, 2]
        connection.commit()


@pytest.mark.slow
def test_read_token_runs_in_a_child_whose_end_loses_only_its_own_transaction(
    url, tokens, direct, monkeypatch
):
    monkeypatch.delattr(Engine, "_run_in_read_transaction")  # from this process, which has the primary
    database = raylite.connect(url, token=tokens["read"])
    with ExitStack() as stack:
        opened = [
            stack.enter_context(database.transaction(read_only=True))
            for _ in range(HOST_SUBPROCESS_READER_COUNT)
        ]
        for _ in range(2):
            assert not any(map(ids, opened))
            direct.execute(INSERT)
        assert ids(database) == [1, 2]
        stuck, other, *_ = opened
        with pytest.raises(LimitExceeded):  # SQLite cannot interrupt this
            stuck.execute("SELECT instr(hex(zeroblob(900000)), hex(zeroblob(450000)) || 'x')", timeout=0.3)
        with pytest.raises(TransactionLost):
            ids(stuck)
        stuck.rollback()
        assert ids(other) == []


@pytest.mark.slow
def test_child_serves_another_tenant_after_its_transaction(gateway, tokens):
    for number in range(3):
        raylite.connect(f"tenant-{number}", create=True).execute(f"CREATE TABLE t AS SELECT {number} AS id")
        database = raylite.connect(f"{gateway[0]}/db/tenant-{number}", token=tokens["read"])
        assert database.run_transaction(ids, read_only=True) == [number]


@pytest.mark.slow
def test_vector_search_reads_the_snapshot(database, direct):
    direct.exec("CREATE TABLE note (e F32_BLOB(2)); CREATE INDEX near ON note (libsql_vector_idx(e))")
    direct.execute("INSERT INTO note VALUES (vector32('[1, 0]'))")
    nearest = "SELECT id FROM vector_top_k('near', '[0, 1]', 1)"
    with database.transaction(read_only=True) as tx:
        tx.execute("SELECT 1")
        direct.execute("INSERT INTO note VALUES (vector32('[0, 1]'))")
        assert (direct.execute(nearest).rows, tx.execute(nearest).rows) == ([(2,)], [(1,)])
