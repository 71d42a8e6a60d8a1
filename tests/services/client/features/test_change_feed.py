"""The change feed's Python API under `raylite.local()`."""

import asyncio
import pickle
import sqlite3
import struct
import threading
from contextlib import closing
from itertools import count

import pytest

import raylite
from raylite import dbapi
from raylite.protocol import limits
from raylite.ui import table_sql

INSERT = "INSERT INTO orders (item) VALUES (?)"
_numbers = count()


@pytest.fixture(scope="module")
def system():
    with raylite.local():
        yield


def new_database():
    return raylite.connect(f"shop-{next(_numbers)}", create=True)


@pytest.fixture
def db(system):
    database = new_database()
    database.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY, item)")
    database.enable_changes("orders")
    return database


def current_session(db):
    """Return a session whose next read can use a replica, but only one that has caught up."""
    session = db.with_session("first-primary")
    session.execute("SELECT 1")
    return session


def items(source, after=None):
    return [change.new["item"] for change in source.changes(after, follow=False)]


@pytest.mark.slow
def test_plain_loop_gets_the_inserts_and_then_waits_for_more(db):
    for item in "abc":
        db.execute(INSERT, [item])
    seen = []
    for change in db.changes():
        seen.append(change)
        if len(seen) == 3:
            threading.Thread(target=db.execute, args=("DELETE FROM orders WHERE id = 1",)).start()
        if len(seen) == 4:
            break
    assert [one.op for one in seen] == ["insert", "insert", "insert", "delete"]
    assert (seen[0].table, seen[0].old, seen[0].new) == ("orders", None, {"id": 1, "item": "a"})
    assert [*current_session(db).changes(after=seen[1].cursor, idle_timeout=0.01)] == seen[2:]
    assert pickle.loads(pickle.dumps(seen)) == seen


@pytest.mark.slow
def test_iterator_ends_at_the_current_end_or_when_idle_or_closed(db):
    db.execute(INSERT, ["a"])
    for _ in db.changes(follow=False):
        db.execute(INSERT, ["b"])
    with db.changes(idle_timeout=0) as changes:
        assert len([*changes]) == 2
        db.execute(INSERT, ["c"])
        assert [one.cursor for one in changes] == [changes.cursor] == [db.change_feed().cursor]
        with pytest.raises(raylite.NotAllowed):
            pickle.dumps(changes)
    waiting = db.changes(after=changes.cursor)
    threading.Timer(0.01, waiting.close).start()
    assert [*waiting] == []


def test_asyncio_forms_and_cancellation(db):
    async def main():
        database = await raylite.connect_async(db.name)
        await database.disable_changes("orders")
        await database.set_change_retention(keep_seconds=60)
        await database.execute(INSERT, ["a"])
        await database.enable_changes("orders")
        async with await database.snapshot() as snapshot:
            assert [row async for row in snapshot] == [("orders", {"id": 1, "item": "a"})]
        async with database.with_session().changes(snapshot.cursor) as changes:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(changes), 0.01)
            change, _ = await asyncio.gather(anext(changes), database.execute(INSERT, ["b"]))
        assert change.new == {"id": 2, "item": "b"}
        assert (await database.change_feed()).keep_seconds == 60

    asyncio.run(main())


def add_two(tx, item):
    tx.execute("INSERT INTO orders (item) VALUES (?), (?)", (item, item))
    assert item != "undone"


@pytest.mark.slow
def test_dbapi_load_import_and_call_are_recorded(db, tmp_path):
    with closing(dbapi.connect(db.name)) as connection:
        connection.executemany(INSERT, [["dbapi"], ["dbapi"]])
        connection.commit()
        connection.execute(INSERT, ["undone"])
        connection.rollback()
    (tmp_path / "rows.csv").write_text("item\nload\nload\n")
    db.load("orders", tmp_path / "rows.csv")
    (tmp_path / "rows.sql").write_text("INSERT INTO orders (item) VALUES ('import');" * 2)
    db.import_file(tmp_path / "rows.sql")
    with pytest.raises((AssertionError, raylite.Error)):
        db.call(add_two, "undone")
    db.call(add_two, "call")
    found = [(one.new["item"], one.ends_transaction) for one in db.changes(follow=False)]
    assert found == [(item, ends) for item in ("dbapi", "load", "import", "call") for ends in (False, True)]


def test_table_with_a_vector_index_has_only_its_own_changes(db):
    vector = struct.pack("2f", 1, 0)
    db.execute(INSERT, [vector])
    db.create_vector_index("orders", "item")
    db.execute(INSERT, [vector])
    assert items(db) == [vector, vector]
    for (name,) in db.execute("SELECT name FROM sqlite_schema WHERE type = 'table' AND name != 'orders'"):
        with pytest.raises(raylite.NotAllowed):
            db.enable_changes(name)


def test_large_snapshot_streams_one_state(db, monkeypatch):
    monkeypatch.setattr(limits, "CURSOR_BATCH_BYTES", 2000)
    db.exec("CREATE TABLE wide (a, b, c, d, e REAL); INSERT INTO wide VALUES (1, '2', x'03', NULL, 5)")
    db.enable_changes("wide")
    db.executemany(INSERT, [[n] for n in range(200)])
    with db.snapshot() as snapshot:
        rows = [next(snapshot)]
        db.execute("UPDATE orders SET item = 'later' WHERE id = 200")
        rows += snapshot
    assert [row["item"] for _, row in rows[:-1]] == [*range(200)]
    assert repr(rows[-1]) == repr(("wide", {"a": 1, "b": "2", "c": b"\3", "d": None, "e": 5.0}))
    assert snapshot.tables["orders"]["primary_key"] == ["id"]
    assert items(db, snapshot.cursor) == ["later"]
    assert [*db.snapshot("WIDE", "wide").tables] == ["wide"]


@pytest.mark.slow
def test_snapshot_meets_no_limit_that_its_tables_do_not_meet(system):
    db, large = new_database(), bytes(3 << 20)
    names = [f"t{number}" for number in range(limits.FEED_TABLES - 1)]
    columns = [f"c{number}" for number in range(2000)]
    db.batch([f"CREATE TABLE wide ({', '.join(columns)})", *(f"CREATE TABLE {name} (x)" for name in names)])
    db.exec("INSERT INTO wide (c1999) VALUES (1); INSERT INTO t7 VALUES (NULL)")
    db.executemany("INSERT INTO t200 VALUES (?)", [[large]] * 3)
    db.enable_changes("wide", *names)
    expected = [
        ("wide", dict.fromkeys(columns) | {"c1999": 1}),
        ("t7", {"x": None}),
        *[("t200", {"x": large})] * 3,
    ]
    for source in (db, current_session(db)):
        with source.snapshot() as snapshot:
            assert list(snapshot) == expected


@pytest.mark.slow
@pytest.mark.parametrize("batch_rows", [1, 2, 3])
def test_snapshot_continues_after_batches_without_rows(system, monkeypatch, batch_rows):
    monkeypatch.setattr(limits, "CURSOR_BATCH_BYTES", 128 * batch_rows)
    db = new_database()
    db.batch([*(f"CREATE TABLE {name} (x)" for name in "abcdefgh"), "INSERT INTO e VALUES (5), (6)"])
    db.enable_changes(*"abcdefgh")
    assert list(db.snapshot()) == [("e", {"x": 5}), ("e", {"x": 6})]


def test_restore_rejects_later_cursors_although_their_positions_are_reused(db):
    session = db.with_session()
    session.execute(INSERT, ["a"])
    kept, bookmark = db.change_feed().cursor, session.bookmark
    db.execute(INSERT, ["b"])
    lost = db.change_feed().cursor
    db.disable_changes("orders")
    db.restore(bookmark)
    db.execute(INSERT, ["c"])
    assert db.change_feed().cursor.split("-")[1] == lost.split("-")[1]
    with pytest.raises(raylite.ChangeCursorError, match=r"restore.*new snapshot"):
        items(current_session(db), lost)
    assert items(db, kept) == ["c"]


@pytest.mark.slow
def test_restore_to_before_a_table_was_enabled_rejects_its_snapshot(system):
    db = new_database()
    session = db.with_session()
    session.batch(["CREATE TABLE a (n)", "CREATE TABLE b (n)"])
    without_feed = session.bookmark
    db.enable_changes("a")
    session.execute("INSERT INTO b VALUES (1)")
    db.enable_changes("b")
    cursor = db.snapshot().cursor
    for bookmark in (session.bookmark, without_feed):
        db.restore(bookmark)
        db.execute("INSERT INTO b VALUES (2)")
        with pytest.raises(raylite.ChangeCursorError, match="restore"):
            items(db, cursor)
    assert db.change_feed().cursor is None
    for read in (lambda: items(db), db.snapshot):
        with pytest.raises(raylite.ParameterError, match="enable_changes"):
            read()


@pytest.mark.slow
def test_fork_continues_the_feed_with_cursors_of_its_own(db):
    db.execute(INSERT, ["a"])
    fork = db.fork(f"{db.name}-fork")
    fork.execute(INSERT, ["b"])
    assert (items(db), items(fork)) == (["a"], ["a", "b"])
    with pytest.raises(raylite.ChangeCursorError, match="another database"):
        fork.changes(db.change_feed().cursor)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["out.sql", "out.sqlite"])
def test_export_has_no_trace_of_the_feed(db, tmp_path, name):
    db.execute(INSERT, ["kept"])
    db.batch(["INSERT INTO orders VALUES (9, 'x')", "DELETE FROM orders WHERE id = 9"])
    db.export(tmp_path / name)
    data = (tmp_path / name).read_bytes()
    assert b"\xa4kept" not in data  # as MessagePack has it
    if name.endswith(".sqlite"):
        with closing(sqlite3.connect(tmp_path / name)) as file:
            assert file.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    copy = new_database()
    copy.import_file(tmp_path / name)
    assert copy.execute("SELECT name FROM sqlite_schema").rows == [("orders",)]
    assert copy.execute("SELECT item FROM orders").rows == [("kept",)]


def test_imported_file_cannot_bring_a_feed(system, tmp_path):
    with closing(sqlite3.connect(tmp_path / "in.sqlite")) as file:
        file.executescript("""
            CREATE TABLE t (n); PRAGMA writable_schema=ON;
            CREATE TABLE sqlite_raylite_feed (settings); INSERT INTO sqlite_raylite_feed VALUES ('nonsense');
        """)
    db = new_database()
    db.import_file(tmp_path / "in.sqlite")
    db.enable_changes("t")
    assert db.change_feed().tables == ("t",)


def test_table_lists_hide_the_feed(db):
    assert db.execute(table_sql._LIST_TABLES_SQL).rows == [("orders", "table")]


@pytest.mark.slow
def test_bad_arguments(db):
    for cursor in ("", "nonsense", 7, db.change_feed().cursor + "0"):
        with pytest.raises(raylite.ChangeCursorError, match="malformed") as caught:
            db.changes(after=cursor)
    assert str(pickle.loads(pickle.dumps(caught.value))) == str(caught.value)
    for call in (
        lambda: db.enable_changes(["orders"]),
        lambda: db.enable_changes("\ud800"),
        lambda: db.disable_changes("a\0"),
        lambda: db.snapshot("nothing"),
        lambda: db.changes(idle_timeout=-1),
        lambda: db.changes(idle_timeout=float("nan")),
        lambda: db.changes(timeout=0),
        lambda: db.set_change_retention(keep_seconds=float("inf")),
        lambda: db.set_change_retention(keep_bytes="1 GB"),
    ):
        with pytest.raises(raylite.ParameterError):
            call()
    name = 'it\'s "odd"; --'
    db.execute('CREATE TABLE "it\'s ""odd""; --" AS SELECT 1 AS "a b"')
    db.enable_changes(name)
    assert [*db.snapshot(name)] == [(name, {"a b": 1})]
