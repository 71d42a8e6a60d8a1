"""libSQL's and Turso's drivers, unmodified, on a database's URL."""

from itertools import count

import libsql
import pytest
import turso_serverless
from tests.compat.clients.conftest import node

import raylite

ROWS = [(-(2**63), b"\x00\xff", None), (2**63 - 1, None, "é\u2028😀")]
_numbers = count()


@pytest.fixture
def database(gateways):
    return raylite.connect(f"{gateways.url()}/db/libsql-{next(_numbers)}", token=gateways.token, create=True)


def test_typescript_client_with_drizzle(gateways, database):
    node("libsql.mjs", URL=database.url, TOKEN=gateways.token)
    assert database.execute("SELECT * FROM t").rows == ROWS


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
