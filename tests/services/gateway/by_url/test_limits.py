"""A database's limits apply to every kind of write and every client."""

import sqlite3
from contextlib import closing, suppress
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest
from tests.services.gateway.by_url.size_limit import LARGE, LIMIT, fill, size
from tests.support.http_server import call, new_token
from tests.support.registry import intercept

import raylite
import raylite.dbapi
from raylite.actors.features.limits import size_limit
from raylite.actors.sqlite.trace import QueryTracer
from raylite.protocol.operations import SetLimits


def import_sql(db, folder):
    (folder / "large.sql").write_text(f"{LARGE};")
    db.import_file(folder / "large.sql")


WRITES = {
    "statement": lambda db, _: db.execute(LARGE),
    "batch": lambda db, _: db.batch(["DELETE FROM t", LARGE]),
    "script": lambda db, _: db.exec(f"DELETE FROM t WHERE id < 0; {LARGE}"),
    "many": lambda db, _: db.prepare("INSERT INTO t (v) VALUES (?)").run_many([[bytes(3000)]] * 100),
    "session": lambda db, _: db.with_session().execute(LARGE),
    "transaction": lambda db, _: db.run_transaction(lambda tx: tx.execute(LARGE)),
    "function": lambda db, _: db.call(lambda tx, sql: tx.execute(sql).rows, LARGE),
    "import": import_sql,
    "load": lambda db, _: db.load("t", pa.table({"v": ["x" * 3000] * 100})),
}


@pytest.mark.slow
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize(
    ("limit", "message"), [({"max_bytes": LIMIT}, "size limit"), ({"read_only": True}, "is read-only")]
)
def test_limit_rejects_the_write_until_it_is_lifted(direct, tmp_path, write, limit, message):
    direct.set_limits(**limit)
    with pytest.raises(raylite.StatementError, match=message):
        WRITES[write](direct, tmp_path)
    assert direct.execute("SELECT count(*) FROM t").rows == [(0,)]
    assert direct.set_limits(max_bytes=None, read_only=False) == raylite.DatabaseLimits()
    WRITES[write](direct, tmp_path)
    assert size(direct) > LIMIT


MARK = "SELECT 'the limit is set here'"


def import_after_mark(db, folder):
    (folder / "large.sql").write_text(f"{MARK}; {LARGE};")
    db.import_file(folder / "large.sql")


RUNNING_WRITES = {
    "script": lambda db, _: db.exec(f"{MARK}; {LARGE}"),
    "function": lambda db, _: db.call(lambda tx, *all: [tx.execute(one).rows for one in all], MARK, LARGE),
    "import": import_after_mark,
    "batch": lambda db, _: db.batch([MARK, LARGE]),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("write", "limit", "message"),
    [(one, {"read_only": True}, "is read-only") for one in RUNNING_WRITES]
    + [(one, {"max_bytes": LIMIT}, "size limit") for one in ("script", "function", "import")],
)
def test_limit_stops_a_running_write(direct, tmp_path, monkeypatch, write, limit, message):
    direct.execute(LARGE)  # the statement is now cached
    direct.exec("DELETE FROM t; VACUUM")
    finish = QueryTracer.finish_statement

    def set_limit_after_mark(tracer):
        if tracer.current_statement and MARK in tracer.current_statement.compiled_statement.sql:
            direct.set_limits(**limit)
        finish(tracer)

    monkeypatch.setattr(QueryTracer, "finish_statement", set_limit_after_mark)
    with pytest.raises(raylite.StatementError, match=message):
        RUNNING_WRITES[write](direct, tmp_path)
    assert direct.execute("SELECT count(*) FROM t").rows == [(0,)]


def test_open_transaction_commits_only_its_earlier_writes(direct):
    with direct.transaction() as tx:
        tx.execute("INSERT INTO t (v) VALUES (?)", [1])
        direct.set_limits(read_only=True)
        with pytest.raises(raylite.StatementError, match="is read-only"):
            tx.execute("INSERT INTO t (v) VALUES (?)", [2])
    assert direct.execute("SELECT v FROM t").rows == [(1,)]


def test_function_in_a_select_cannot_write_to_a_read_only_database(direct):
    direct.exec("CREATE VIRTUAL TABLE f USING fts4; INSERT INTO f VALUES ('a'); INSERT INTO f VALUES ('b')")
    direct.set_limits(read_only=True)
    with pytest.raises(raylite.StatementError, match="is read-only"), direct.transaction() as tx:
        tx.execute("SELECT optimize(f) FROM f LIMIT 1")
    assert direct.execute("SELECT count(*) FROM f_segdir").rows == [(2,)]


def add_vectors(db):
    db.execute("CREATE TABLE docs (a BLOB, b BLOB)")
    db.executemany("INSERT INTO docs VALUES (?, ?)", [[np.ones(8, "float32")] * 2] * 10)


def leave_free_pages(db, pages):
    db.execute("VACUUM")
    db.set_limits(max_bytes=size(db) + pages * 4096)


@pytest.mark.slow
@pytest.mark.usefixtures("transport")
def test_index_build_reports_the_size_limit(direct, url, tokens):
    add_vectors(direct)
    leave_free_pages(direct, 2)
    for db in (direct, raylite.connect(url, token=tokens["admin"])):
        with pytest.raises(raylite.PartlyApplied, match="size limit"):
            db.create_vector_index("docs", "a", timeout=30)
        assert "size limit" in db.vector_indexes()[0].stalled
    direct.set_limits(max_bytes=None)
    assert not direct.create_vector_index("docs", "a", timeout=30).stalled


def test_full_database_drops_a_vector_index(direct):
    add_vectors(direct)
    direct.create_vector_index("docs", "a")
    direct.execute("DROP TABLE IF EXISTS absent")  # the indexer's last step runs first
    leave_free_pages(direct, 0)
    assert direct.drop_vector_index("docs", "a", timeout=30)
    assert direct.vector_indexes() == []


def test_stalled_build_does_not_block_a_drop(direct):
    add_vectors(direct)
    direct.create_vector_index("docs", "a")
    direct.execute("DROP TABLE IF EXISTS absent")
    leave_free_pages(direct, 2)
    with pytest.raises(raylite.PartlyApplied, match="size limit"):
        direct.create_vector_index("docs", "b", timeout=30)
    assert direct.drop_vector_index("docs", "a", timeout=30)


@pytest.mark.slow
def test_full_database_disables_its_change_feed(direct):
    direct.enable_changes("t")
    direct.set_limits(max_bytes=size(direct))
    with suppress(raylite.StatementError):  # fill the feed's page to the last bytes
        for _ in range(1000):
            direct.execute("INSERT INTO t (v) VALUES (NULL)")
    for days in range(1, 4):
        direct.set_change_retention(keep_seconds=days * 86400)
    direct.disable_changes("t")
    assert direct.change_feed().tables == ()


@pytest.mark.slow
def test_full_database_reads_deletes_and_reuses_the_space(direct):
    direct.set_limits(max_bytes=LIMIT)
    fill(direct)
    assert LIMIT - 8192 < size(direct) <= LIMIT
    assert direct.execute("DELETE FROM t WHERE id <= 5").meta.changes == 5
    assert direct.execute("INSERT INTO t (v) VALUES (zeroblob(9000))").meta.changes == 1


@pytest.mark.slow
@pytest.mark.parametrize("in_transaction", [False, True])
def test_deletion_may_grow_a_full_database_within_bounds(direct, in_transaction):
    direct.enable_changes("t")
    direct.exec(
        "CREATE TABLE log (v); "
        "CREATE TRIGGER logged AFTER DELETE ON t BEGIN INSERT INTO log VALUES (zeroblob(200000)); END"
    )
    direct.set_limits(max_bytes=LIMIT)
    fill(direct)
    sql = "DELETE FROM t WHERE id = (SELECT min(id) FROM t)"
    deleted = direct.run_transaction(lambda tx: tx.execute(sql)) if in_transaction else direct.execute(sql)
    assert deleted.meta.changes
    fill(direct, sql)
    assert size(direct) <= 2 * LIMIT + (1 << 20)


@pytest.mark.slow
def test_oversized_database_shrinks_and_cannot_grow_back(direct):
    direct.execute(LARGE)
    large = direct.span().newest
    direct.set_limits(max_bytes=LIMIT)
    fill(direct)
    direct.exec("DELETE FROM t; VACUUM")
    fill(direct)
    with pytest.raises(raylite.StatementError, match="size limit"):
        direct.restore(large)
    assert size(direct) <= LIMIT


def test_sqlite_file_over_the_limit_is_not_imported(gateway, tmp_path):
    with closing(sqlite3.connect(tmp_path / "large.db")) as file:
        file.executescript(f"CREATE TABLE t (v); {LARGE}")
    db = raylite.connect("limited-import", create=True)
    db.set_limits(max_bytes=LIMIT)
    with pytest.raises(raylite.StatementError, match="size limit"):
        db.import_file(tmp_path / "large.db")
    assert db.execute("SELECT name FROM sqlite_schema").rows == []


def test_full_disk_is_not_reported_as_the_limit(direct, monkeypatch):
    direct.set_limits(max_bytes=LIMIT)
    monkeypatch.setattr(size_limit, "shutil", SimpleNamespace(disk_usage=lambda _: SimpleNamespace(free=0)))
    with pytest.raises(raylite.StorageFull):
        direct.execute(LARGE, timeout=1)


@pytest.mark.slow
def test_protected_database_writes_but_is_not_deleted_or_restored(direct, url, tokens):
    direct.set_limits(protected=True)
    direct.execute(LARGE)
    bookmark = direct.span().newest
    for name, token in ((direct.name, None), (url, tokens["admin"])):
        with pytest.raises(raylite.NotAllowed, match="deleting the protected"):
            raylite.delete_database(name, token=token)
        with pytest.raises(raylite.NotAllowed, match="restoring the protected"):
            raylite.connect(name, token=token).restore(bookmark)
    assert direct.fork("unprotected-fork").info().limits == raylite.DatabaseLimits()
    direct.set_limits(protected=False)
    direct.restore(bookmark)
    raylite.delete_database(direct.name)


@pytest.mark.slow
def test_only_a_token_for_all_databases_changes_limits(direct, url, tokens):
    operator = raylite.connect(url, token=tokens["admin"])
    operator.set_limits(max_bytes=LIMIT)
    assert operator.set_limits(read_only=True) == raylite.DatabaseLimits(LIMIT, True, False)
    tenant = raylite.connect(url, token=new_token("limited-tenant", "admin", direct.name))
    with pytest.raises(raylite.Unauthorized):
        tenant.set_limits(read_only=False)
    with pytest.raises(raylite.NotAllowed):
        tenant.execute("PRAGMA max_page_count=1000000")
    with pytest.raises(raylite.StatementError, match="is read-only"):
        tenant.execute(LARGE)
    assert tenant.info().limits == raylite.DatabaseLimits(LIMIT, True, False)
    assert operator.set_limits(max_bytes=None) == raylite.DatabaseLimits(None, True, False)


@pytest.mark.slow
def test_dbapi_raises_what_sqlite3_raises(direct):
    direct.set_limits(max_bytes=LIMIT)
    with (
        closing(raylite.dbapi.connect(direct.name)) as connection,
        pytest.raises(raylite.dbapi.OperationalError) as caught,
    ):
        connection.execute(LARGE)
    assert caught.value.sqlite_errorname == "SQLITE_FULL"


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        *({"max_bytes": one} for one in (0, -1, True, "1MB", 1e6, 1 << 70)),
        {"read_only": None},
        {"protected": "no"},
    ],
)
def test_invalid_limit_is_rejected(direct, changes):
    with pytest.raises(raylite.ParameterError):
        direct.set_limits(**changes)


CREATIONS = {
    "create": lambda target, token, limits: raylite.create_database(
        f"{target}-new", limits=limits, token=token
    ),
    "connect": lambda target, token, limits: raylite.connect(
        f"{target}-new", create=True, limits=limits, token=token
    ),
    "fork": lambda target, token, limits: (db := raylite.connect(target, token=token)).fork(
        f"{db.name}-new", limits=limits
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("by_url", [False, True])
@pytest.mark.parametrize("creation", CREATIONS)
def test_database_is_created_with_its_limits_or_not_at_all(
    direct, url, tokens, monkeypatch, creation, by_url
):
    intercept(monkeypatch, SetLimits, None)  # a second step could be skipped by a crash
    where, name = (url, tokens["admin"]) if by_url else (direct.name, None), f"{direct.name}-new"
    for bad in (raylite.DatabaseLimits(1), raylite.DatabaseLimits(protected="yes"), LIMIT):
        with pytest.raises(raylite.ParameterError):
            CREATIONS[creation](*where, bad)
    assert raylite.list_databases(name) == []
    CREATIONS[creation](*where, raylite.DatabaseLimits(LIMIT))
    with pytest.raises(raylite.StatementError, match="size limit of 200,000"):
        raylite.connect(name).execute("CREATE TABLE large AS SELECT zeroblob(300000)")


@pytest.mark.slow
@pytest.mark.parametrize("bad", [{"max_size": LIMIT}, {"max_bytes": "1MB"}, {"read_only": 1}, [LIMIT]])
def test_routes_refuse_to_create_with_a_bad_limit(gateway, direct, tokens, bad):
    base = f"{gateway[0]}/client/v4/accounts/a/d1/database"
    for route in (base, f"{base}/{direct.name}/fork"):
        assert call(route, tokens["admin"], {"name": "never", "limits": bad})[0] == 400
    assert raylite.list_databases("never") == []
