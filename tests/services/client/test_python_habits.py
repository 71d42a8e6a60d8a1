"""What users of sqlite3 and of notebooks try first works."""

import asyncio
import contextlib
import traceback

import numpy as np
import pytest

import raylite
from raylite import dbapi
from raylite.runtime.ports import listing


@pytest.fixture(scope="module")
def shop():
    with raylite.local(), contextlib.closing(raylite.connect("shop", create=True)) as database:
        database.execute("CREATE TABLE t (a, b)")
        yield database


def test_execute_works_on_databases_sessions_and_transactions(shop):
    with shop.transaction() as transaction:
        transaction.executemany("INSERT INTO t VALUES (:a, :b)", [{"a": "sync", "b": 1}])
        assert transaction.execute("SELECT b FROM t WHERE a = ?", ["sync"]).rows == [(1,)]
        assert repr(transaction) == "<transaction on shop>"
    for runner in (shop, shop.with_session("first-primary")):
        assert runner.execute("SELECT b, b + 1 AS b FROM t WHERE a = :a", {"a": "sync"}).fetchone() == (1, 2)


def test_execute_works_with_asyncio(shop):
    async def main():
        database = await raylite.connect_async("shop")
        async with database.transaction() as transaction:
            await transaction.executemany("INSERT INTO t VALUES ('async', ?)", np.arange(2).reshape(2, 1))
            assert (await transaction.executemany("INSERT INTO t VALUES (?, ?)", [])).meta.changes == 0
        runners = (database, database.with_session("first-primary"))
        return [(await one.execute("SELECT b FROM t WHERE a = ?", ("async",))).rows for one in runners]

    assert asyncio.run(main()) == [[(0,), (1,)]] * 2


def test_run_many_without_rows_sends_nothing(shop):
    meta = shop.prepare("INSERT INTO t VALUES (?, ?)").run_many(iter([])).meta
    assert (meta.changes, meta.total_attempts) == (0, 0)


def test_numpy_values_and_buffers_bind_in_dbapi(shop):
    vector = np.array([1, 2], "float32")
    with contextlib.closing(dbapi.connect("shop")) as connection:
        found = connection.execute("SELECT ?, ?, ?", (np.int64(3), np.True_, vector)).fetchall()
    assert found == [(3, 1, vector.tobytes())]


def test_batch_takes_sql_strings_and_names_other_mistakes(shop):
    assert [one.rows for one in shop.batch(["SELECT 1", shop.prepare("SELECT ?").bind(2)])] == [
        [(1,)],
        [(2,)],
    ]
    for mistake in ("SELECT 1", shop.prepare("SELECT 1"), [("SELECT ?", (1,))]):
        with pytest.raises(raylite.ParameterError, match="batch"):
            shop.batch(mistake)


def test_traceback_of_an_sql_error_omits_the_event_loop(shop):
    with pytest.raises(raylite.StatementError) as caught:
        shop.execute("SELECT * FROM missing")
    assert "background.py" not in "".join(traceback.format_exception(caught.value))


def test_databases_are_listed_across_pages_and_deleted(shop, monkeypatch):
    monkeypatch.setattr(listing, "DATABASES_PER_LISTING_PAGE", 1)
    raylite.connect("other", create=True)
    assert raylite.list_databases() == ["other", "shop"]
    assert (raylite.list_databases("s*"), raylite.list_databases("")) == (["shop"], [])
    for name in ("*", "_registry"):
        with pytest.raises(raylite.DatabaseNotFound):
            raylite.delete_database(name)
    raylite.delete_database("other")
    raylite.delete_database("other", missing_ok=True)
    assert raylite.list_databases() == ["shop"]


def test_invalid_name_gets_no_advice_to_create_it(shop):
    with pytest.raises(raylite.DatabaseNotFound, match="not a valid name") as caught:
        raylite.connect("shop.db")
    assert "create" not in str(caught.value)
    for call in (raylite.connect, raylite.delete_database):
        with pytest.raises(raylite.ParameterError, match="must be a str, not Database"):
            call(shop)


def test_second_call_of_local_returns_the_running_system(shop, tmp_path):
    with raylite.local() as again:
        assert "shop" in raylite.list_databases()
    assert again.lives
    with pytest.raises(raylite.NotAllowed, match="another raylite system"):
        raylite.local(tmp_path)
    with pytest.raises(raylite.NotAllowed, match="query_seconds"):
        raylite.local(settings={"query_seconds": 7})
    assert shop.execute("SELECT 1").rows == [(1,)]
