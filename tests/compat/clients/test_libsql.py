"""libSQL's and Turso's drivers, unmodified, on a database's URL."""

from itertools import count

import libsql
import pytest
import turso_serverless
from tests.compat.clients.conftest import HERE, MODULES, node
from tests.support.doc_examples import examples
from tests.support.waiting import wait_until

import raylite

ROWS = [(-(2**63), b"\x00\xff", None), (2**63 - 1, None, "é\u2028😀")]
_numbers = count()


@pytest.fixture
def database(gateways):
    return raylite.connect(f"{gateways.url()}/db/libsql-{next(_numbers)}", token=gateways.token, create=True)


def test_typescript_client_with_drizzle(gateways, database):
    node("libsql.mjs", URL=database.url, TOKEN=gateways.token)
    assert database.execute("SELECT * FROM t").rows == ROWS


def test_the_guides_session_reads_its_writes_from_a_replica(gateways, database, tmp_path):
    (recipe,) = [one.code for one in examples("docs/guides/read-replication.md") if one.language == "js"]
    (tmp_path / "recipe.mjs").write_text(recipe)
    (tmp_path / "node_modules").symlink_to(MODULES)
    database.exec("CREATE TABLE t (n)")
    away = raylite.connect(f"{gateways.url('apac')}/db/{database.name}", token=gateways.token)
    query = away.with_session().prepare("SELECT 1")
    wait_until(lambda: query.all().meta.served_by_region == "apac", what="a replica in apac")

    def queries_in_apac():
        actors = raylite.connect(database.name).info().actors
        return sum(one.work.queries for one in actors if one.region == "apac")

    before = queries_in_apac()
    urls = {"HOME_URL": f"{database.url}/", "AWAY_URL": f"{away.url}/"}
    bookmark = node("session.mjs", RECIPE=f"{tmp_path}/recipe.mjs", TOKEN=gateways.token, READS="50", **urls)
    wait_until(lambda: queries_in_apac() >= before + 50, 20, what="the replica's count of queries")
    newest = database.with_session("first-primary")
    newest.execute("SELECT 1")
    assert bookmark.strip() == newest.bookmark


def test_drizzle_kit_push_keeps_child_rows(gateways, database):
    def push(default):
        url = f"{database.url}/?authToken={gateways.token}"
        options = "--dialect", "sqlite", "--schema", HERE / "pushed_schema.mjs", "--url", url
        assert "Changes applied" in node(MODULES / "drizzle-kit/bin.cjs", "push", *options, DEFAULT=default)

    push("old")
    database.exec(
        "INSERT INTO team (id) VALUES (1); INSERT INTO member (id, team, boss) VALUES (1, 1, NULL), (2, 1, 1);"
        "INSERT INTO desk VALUES (1, 1)"
    )
    push("new")
    assert database.execute("SELECT * FROM member").rows == [(1, 1, None, "old"), (2, 1, 1, "old")]
    assert database.execute("SELECT * FROM desk").rows == [(1, 1)]
    assert database.execute("INSERT INTO team (id) VALUES (2) RETURNING name").rows == [("new",)]


@pytest.mark.parametrize("driver", [libsql, turso_serverless])
def test_python_driver_rebuilds_and_recovers_as_on_a_file(gateways, database, driver):
    database.exec(
        "CREATE TABLE team (id INTEGER PRIMARY KEY); INSERT INTO team VALUES (1);"
        "CREATE TABLE member (team REFERENCES team ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED);"
        "INSERT INTO member VALUES (1)"
    )
    connection = driver.connect(database.url, auth_token=gateways.token)
    for sql in (
        "PRAGMA foreign_keys=OFF",
        "CREATE TABLE new_team (id INTEGER PRIMARY KEY)",
        "INSERT INTO new_team SELECT * FROM team",
        "DROP TABLE team",
        "ALTER TABLE new_team RENAME TO team",
    ):
        connection.execute(sql)
    connection.commit()
    connection.execute("PRAGMA foreign_keys=ON")

    connection.execute("INSERT INTO member VALUES (2)")
    with pytest.raises(Exception, match="FOREIGN KEY constraint failed"):
        connection.commit()
    connection.execute("INSERT INTO team VALUES (2)")
    connection.commit()
    assert database.execute("SELECT * FROM member").rows == [(1,), (2,)]

    with pytest.raises(Exception, match="UNIQUE constraint failed"):
        connection.execute("INSERT OR ROLLBACK INTO team VALUES (1)")
    assert not connection.in_transaction
    connection.execute("INSERT INTO team VALUES (3)")
    connection.rollback()
    assert database.execute("SELECT * FROM team").rows == [(1,), (2,)]
    connection.close()


@pytest.mark.parametrize("slash", ["", "/"])
@pytest.mark.parametrize("driver", [libsql, turso_serverless])
def test_python_driver(gateways, database, driver, slash):
    connection = driver.connect(database.url + slash, auth_token=gateways.token)
    connection.execute("CREATE TABLE t (n INTEGER PRIMARY KEY, b BLOB, s TEXT)")
    # `libsql` 0.1.11 turns a parameter above 32 bits into a float, also for a local file. The column converts text.
    bound = [(str(n), *rest) for n, *rest in ROWS] if driver is libsql else ROWS
    connection.executemany("INSERT INTO t VALUES (?, ?, ?)", bound)
    assert (connection.in_transaction, database.execute("SELECT * FROM t").rows) == (True, [])
    connection.commit()
    with pytest.raises(Exception, match="UNIQUE constraint failed"):
        connection.execute("INSERT INTO t VALUES (?, ?, ?)", bound[0])
    connection.execute("DELETE FROM t")
    assert connection.execute("SELECT * FROM t").fetchall() == []
    connection.rollback()
    assert (
        connection.execute("SELECT * FROM t").fetchall() == database.execute("SELECT * FROM t").rows == ROWS
    )
    connection.close()
