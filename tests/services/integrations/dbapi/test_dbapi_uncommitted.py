"""The warning about writes that a DB-API connection discards."""

import gc
import subprocess
import sys

import pytest

from raylite import dbapi

INSERT = "INSERT INTO t VALUES (1)"


@pytest.fixture
def shop(database):
    database.exec("CREATE TABLE t (a NOT NULL)")
    return database


@pytest.mark.parametrize("closes", [True, False])
@pytest.mark.parametrize(
    "write",
    [
        lambda connection: connection.execute(INSERT),
        lambda connection: connection.executemany("INSERT INTO t SELECT 1 WHERE ?", [(0,), (1,)]),
        lambda connection: connection.executescript("BEGIN; DROP TABLE t; SELECT 1"),
    ],
)
def test_discarded_writes_warn_once(shop, recwarn, write, closes):
    connection = dbapi.connect(shop)
    write(connection)
    if closes:
        connection.close()
        connection.close()
        assert len(recwarn) == 1
    del connection
    [warning] = recwarn
    assert warning.category is dbapi.UncommittedWritesWarning
    assert "autocommit=True" in str(warning.message)
    assert __file__ in str(warning.message)
    assert shop.prepare("SELECT * FROM t").raw() == []


@pytest.mark.slow
def test_warning_at_exit_is_visible_by_default(tmp_path):
    program = f"""
import raylite, raylite.dbapi
raylite.local({str(tmp_path)!r})
connection = raylite.dbapi.connect("shop", create=True)
connection.execute("CREATE TABLE t (a)")
connection.execute({INSERT!r})
"""
    done = subprocess.run(
        [sys.executable, "-Ec", program], capture_output=True, text=True, timeout=120, check=True
    )
    assert done.stderr.count("autocommit=True") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("autocommit", "script"),
    [
        (True, [INSERT]),
        (True, ["PRAGMA foreign_keys=OFF", INSERT]),
        (True, ["SAVEPOINT a", INSERT, "RELEASE a"]),
        (True, ["BEGIN IMMEDIATE", "SAVEPOINT a", "PRAGMA table_info(t)"]),
        (False, ["DELETE FROM t WHERE a = 7"]),
        (False, [INSERT, "COMMIT", "SELECT * FROM t"]),
        (False, [INSERT, "ROLLBACK", "SELECT * FROM t"]),
    ],
)
def test_no_warning_when_no_write_is_lost(shop, recwarn, autocommit, script):
    connection = dbapi.connect(shop, autocommit=autocommit)
    for sql in script:
        connection.execute(sql)
    with pytest.raises(dbapi.IntegrityError):
        connection.execute("INSERT INTO t VALUES (NULL)")
    connection.close()
    assert not recwarn


@pytest.mark.slow
@pytest.mark.parametrize("end", ["commit", "close", "invalidate"])
def test_sqlalchemy_does_not_warn(shop, engine, recwarn, end):
    with engine.connect() as connection:
        connection.exec_driver_sql(INSERT)
        getattr(connection, end)()
    engine.dispose()
    gc.collect()
    assert not recwarn
