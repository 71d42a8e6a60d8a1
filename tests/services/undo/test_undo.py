"""The log of commits, the comparison of two states, and undo, where they meet SQLite's and raylite's other features."""

import asyncio
import pickle
import threading

import apsw
import pytest
from tests.services.undo.helpers import assert_refused, mistake, rows
from tests.support.vector_data import vectors

import raylite
from raylite.actors.features.undo import compare, plan
from raylite.protocol import limits
from raylite.protocol.errors import (
    BookmarkError,
    Interrupted,
    NotAllowed,
    ParameterError,
    StatementError,
    UndoConflict,
)

SHOP = """
CREATE TABLE customers (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE, plan);
CREATE TABLE invoices (id INTEGER PRIMARY KEY AUTOINCREMENT, customer REFERENCES customers ON DELETE CASCADE);
INSERT INTO customers VALUES (1, 'Ada', 'pro'), (2, 'Grace', 'pro');
INSERT INTO invoices VALUES (1, 1), (2, 2);
"""
FTS5_TRIGGERS = """
CREATE TRIGGER a AFTER INSERT ON t BEGIN INSERT INTO f (rowid, v) VALUES (new.rowid, {new}); END;
CREATE TRIGGER d AFTER DELETE ON t BEGIN INSERT INTO f (f, rowid, v) VALUES ('delete', old.rowid, {old}); END;
"""


# The log


@pytest.mark.slow
def test_log_lists_every_commit_in_pages(db):
    db.execute("CREATE TABLE t (v)")
    bookmarks = [db.span().newest]
    for size in (1, 1, 3_000_000, 1, 1):
        db.execute("INSERT INTO t VALUES (randomblob(?))", (size,)) if size > 1 else db.execute(
            "INSERT INTO t VALUES (1)"
        )
        bookmarks.append(db.span().newest)
    everything = db.commits()
    assert [one.bookmark for one in everything] == bookmarks[::-1]
    assert [one.previous for one in everything[:-1]] == bookmarks[-2::-1]
    assert everything[0].size_bytes < 20_000
    assert 3_000_000 < everything[2].size_bytes < 3_100_000
    assert db.commits(limit=4) + db.commits(until=everything[3].previous) == everything
    assert db.commits(until=everything[-1].previous) == []
    assert db.commits(since=bookmarks[3]) == db.commits(since=everything[2].time_us / 1e6) == everything[:2]
    assert db.commits(since="1 week ago", until=everything[2].time_us / 1e6) == everything[2:]
    assert [one.name for one in db.diff(everything[-1].previous).schema] == ["t"]


@pytest.mark.slow
def test_bad_arguments_are_rejected(db):
    db.exec(SHOP)
    start, end = mistake(db, "DELETE FROM invoices")
    for call in (
        lambda: db.commits(limit=0),
        lambda: db.commits(limit=1001),
        lambda: db.commits(since="soon"),
        lambda: db.diff(start, rows=-1),
        lambda: db.undo(end, start),
        lambda: db.undo(start, end, exclude="invoices"),
        lambda: db.undo(start, end, exclude=["missing"]),
    ):
        with pytest.raises(ParameterError):
            call()
    assert rows(db, "invoices") == []


@pytest.mark.slow
def test_fork_has_its_own_history(db):
    db.exec(SHOP)
    points = mistake(db, "DELETE FROM invoices")
    fork = db.fork(f"{db.name}-fork")
    for call in (fork.undo, fork.diff, fork.commits):
        with pytest.raises(BookmarkError):
            call(*points)
    fork.execute("DELETE FROM customers")
    (commit,) = fork.commits()
    fork.undo(commit.previous, commit.bookmark)
    assert (len(rows(fork, "customers")), rows(fork, "invoices")) == (2, [])


# The comparison


@pytest.mark.slow
def test_diff_covers_the_schema_and_all_tables(db):
    db.exec(SHOP + "CREATE TABLE old (v); INSERT INTO old VALUES (1), (1)")
    start, end = mistake(
        db,
        """DELETE FROM customers WHERE id = 1; UPDATE customers SET plan = x'00ff'; DROP TABLE old;
        ALTER TABLE customers ADD COLUMN age; CREATE TABLE new AS SELECT 9e999 AS v; PRAGMA user_version = 3""",
    )
    found = db.diff(start)
    assert (found.start, found.end) == (start, end)
    assert [(one.name, one.change) for one in found.schema] == [
        ("user_version", "altered"),
        ("customers", "altered"),
        ("new", "created"),
        ("old", "dropped"),
    ]
    counts = {one.table: (one.inserted, one.updated, one.deleted) for one in found.tables}
    assert counts == {"customers": (0, 1, 1), "invoices": (0, 0, 1), "new": (1, 0, 0), "old": (0, 0, 2)}
    assert found.tables[0].rows == (
        raylite.RowDifference((1, "Ada", "pro"), None),
        raylite.RowDifference((2, "Grace", "pro"), (2, "Grace", "X'00FF'"), ("plan",)),
    )
    assert found.tables[2].rows[0].after == (1, "9e999")
    assert db.diff(end, start).tables[-1].inserted == 2
    assert not db.diff(end)
    assert pickle.loads(pickle.dumps(found)) == found


@pytest.mark.slow
def test_diff_counts_all_rows_and_bounds_its_sample(db, monkeypatch):
    db.exec("CREATE TABLE t (v)")
    series = "WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500)"
    start, _ = mistake(db, f"{series} INSERT INTO t SELECT hex(randomblob(500)) FROM n")
    (table,) = db.diff(start, rows=3).tables
    assert (table.inserted, len(table.rows), len(table.rows[0].after[1])) == (500, 3, 201)
    monkeypatch.setattr(compare, "_SAMPLE_CHARACTERS", 1000)
    (table,) = db.diff(start, rows=1000).tables
    assert (table.inserted, len(table.rows)) == (500, 5)


@pytest.mark.slow
def test_writes_continue_during_the_comparison(db, monkeypatch):
    db.exec(SHOP)
    points = mistake(db, "DELETE FROM invoices")
    original, written = compare.Comparison.compare_table, []

    def compare_table(*arguments):
        writer = threading.Thread(
            target=lambda: written.append(db.execute("INSERT INTO customers DEFAULT VALUES"))
        )
        writer.start()
        writer.join(30)
        assert not writer.is_alive()
        return original(*arguments)

    monkeypatch.setattr(compare.Comparison, "compare_table", compare_table)
    db.undo(*points)
    assert (len(written), len(rows(db, "customers")), len(rows(db, "invoices"))) == (2, 4, 2)


@pytest.mark.slow
def test_comparison_stops_when_its_request_ends(tmp_path):
    def poll():
        raise Interrupted("the comparison")

    path = tmp_path / "state"
    apsw.Connection(str(path)).execute("CREATE TABLE t (v)")
    with (
        pytest.raises(Interrupted, match="the comparison"),
        compare.open_states(path, path, poll) as connection,
    ):
        connection.execute("WITH n AS (SELECT 1 UNION ALL SELECT 1 FROM n) SELECT count(*) FROM n")


# Undo


def test_undo_keeps_later_writes_and_can_be_reversed(db):
    db.exec(SHOP)
    points = mistake(db, "DELETE FROM customers WHERE id = 1; UPDATE customers SET plan = 'free'")
    db.exec("INSERT INTO customers (name) VALUES ('Alan'); UPDATE customers SET name = 'Hopper' WHERE id = 2")
    damaged = rows(db, "customers")
    preview = db.undo(*points, dry_run=True)
    assert preview.bookmark == preview.previous == db.span().newest
    assert rows(db, "customers") == damaged
    done = db.undo(*points)
    assert done.changes == preview.changes == db.diff(*points[::-1])
    assert [(one.previous, one.bookmark) for one in db.commits(since=preview.bookmark)] == [
        (done.previous, done.bookmark)
    ]
    assert rows(db, "customers") == [(1, "Ada", "pro"), (2, "Hopper", "pro"), (3, "Alan", None)]
    assert rows(db.with_session(done.bookmark), "invoices") == [(1, 1), (2, 2)]
    assert_refused(db, points, "'customers' with id = 2 was changed")
    db.undo(done.previous, done.bookmark)
    assert rows(db, "customers") == damaged


@pytest.mark.slow
def test_undo_of_nothing_writes_nothing(db):
    db.exec(SHOP)
    newest = db.span().newest
    done = db.undo(newest, newest)
    assert (done.bookmark, done.previous, bool(done.changes)) == (newest, newest, False)


@pytest.mark.slow
def test_connection_keeps_its_rules_after_an_undo(db):
    db.exec(SHOP + "CREATE TRIGGER t AFTER DELETE ON invoices BEGIN UPDATE customers SET plan = 'fired'; END")
    points = mistake(db, "UPDATE invoices SET customer = 1")
    db.undo(*points)
    assert_refused(db, points, "was changed")
    assert rows(db, "SELECT name FROM temp.sqlite_schema") == []
    with pytest.raises(NotAllowed):
        db.execute("CREATE TEMP TABLE x (v)")
    db.execute("DELETE FROM customers WHERE id = 1")
    assert (rows(db, "invoices"), rows(db, "customers")) == ([(2, 2)], [(2, "Grace", "fired")])
    db.execute("VACUUM")
    assert not db.verify().problems


WIDE = ", ".join(f"c{n}" for n in range(1500))
REVERSIBLE = {
    "generated columns": (
        "CREATE TABLE t (a, b AS (a + 1), id INTEGER PRIMARY KEY, c AS (a * 2) STORED, d);"
        "INSERT INTO t (a, d) VALUES (1, 1), (2, 2)",
        "DELETE FROM t WHERE a = 1; UPDATE t SET a = 5, d = 6; INSERT INTO t (a) VALUES (7)",
    ),
    "NULL in a key": (
        "CREATE TABLE t (k TEXT PRIMARY KEY, v); INSERT INTO t VALUES (NULL, 1), (NULL, 2), ('a', 3)",
        "DELETE FROM t WHERE v = 1; UPDATE t SET k = NULL, v = v + 1",
    ),
    "case under NOCASE": (
        "CREATE TABLE t (k TEXT COLLATE NOCASE PRIMARY KEY, v COLLATE NOCASE);"
        "INSERT INTO t VALUES ('a', 'b'), ('C', 'd')",
        "UPDATE t SET k = upper(k), v = upper(v)",
    ),
    "only the type": (
        "CREATE TABLE t (id INTEGER PRIMARY KEY, v); INSERT INTO t VALUES (1, 1), (2, ''), (3, 'a' || char(0) || 'b')",
        "UPDATE t SET v = iif(id = 1, 1.0, x'')",
    ),
    "swapped unique values": (
        "CREATE TABLE t (k TEXT PRIMARY KEY, v UNIQUE); INSERT INTO t VALUES ('a', 1), ('b', 2)",
        "UPDATE t SET v = -v; UPDATE t SET v = 3 + v",
    ),
    "duplicates and VACUUM": (
        "CREATE TABLE t (v); INSERT INTO t VALUES (1), (1), (2), (2), (3)",
        "DELETE FROM t WHERE rowid IN (1, 3); VACUUM",
    ),
    "odd names": (
        """CREATE TABLE t ("a""; --" INTEGER, rowid, "é?" REFERENCES t, PRIMARY KEY ("a""; --" DESC));
        INSERT INTO t VALUES (1, 1, NULL), (2, 2, 1)""",
        "DELETE FROM t",
    ),
    "1,500 columns": (f"CREATE TABLE t ({WIDE}); INSERT INTO t (c0) VALUES (1)", "UPDATE t SET c1499 = 1"),
    "R*Tree": (
        "CREATE VIRTUAL TABLE t USING rtree(id, low, high, +label);"
        "INSERT INTO t VALUES (1, 0.1, 1.1, 'a'), (2, 2, 3, 'b')",
        "DELETE FROM t WHERE id = 1; UPDATE t SET high = 9; INSERT INTO t VALUES (3, 0, 0, 'c')",
    ),
    "FTS4": (
        "CREATE VIRTUAL TABLE t USING fts4(a, b); INSERT INTO t VALUES ('x', 'y'), ('z', 'w')",
        "DELETE FROM t WHERE a = 'x'; UPDATE t SET b = 'v'; INSERT INTO t VALUES ('n', 'n')",
    ),
    "a trigger that forbids it": (
        "CREATE TABLE t (id INTEGER PRIMARY KEY);"
        "CREATE TRIGGER k BEFORE DELETE ON t BEGIN SELECT raise(ABORT, 'no'); END",
        "INSERT INTO t VALUES (1)",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", REVERSIBLE)
def test_undo_brings_back_the_exact_rows(db, case):
    setup, sql = REVERSIBLE[case]
    db.exec(setup)
    query = "SELECT _rowid_, * FROM t ORDER BY 1"
    before = repr(rows(db, query))
    points = mistake(db, sql)
    assert repr(rows(db, query)) != before
    db.undo(*points)
    assert repr(rows(db, query)) == before
    verified = db.verify()
    assert not verified.problems + verified.warnings


REFUSED = {
    "updated again": (
        SHOP,
        "UPDATE customers SET plan = 1",
        "UPDATE customers SET plan = 2",
        "id = 1 was changed",
    ),
    "deleted": (SHOP, "UPDATE customers SET plan = 1", "DELETE FROM customers", "id = 1 was deleted"),
    "reused key": (SHOP, "DELETE FROM invoices", "INSERT INTO invoices VALUES (2, 1)", "id = 2 exists again"),
    "unique value": (SHOP, "DELETE FROM customers", "INSERT INTO customers (name) VALUES ('Ada')", "UNIQUE"),
    "lost parent": (
        SHOP,
        "DELETE FROM invoices",
        "DELETE FROM customers WHERE id = 2",
        "'invoices' with customer = 2 would have no parent in 'customers'",
    ),
    "new child": (
        SHOP,
        "INSERT INTO customers (id) VALUES (3)",
        "INSERT INTO invoices VALUES (3, '3')",
        "customer = '3' would have no parent",
    ),
    "new child under NOCASE": (
        "CREATE TABLE p (a TEXT COLLATE NOCASE, b, PRIMARY KEY (a, b));"
        "CREATE TABLE c (a, b, FOREIGN KEY (a, b) REFERENCES p)",
        "INSERT INTO p VALUES ('x', 1)",
        "INSERT INTO c VALUES ('X', 1)",
        "would have no parent",
    ),
    "ON CONFLICT REPLACE": (
        "CREATE TABLE t (id INTEGER PRIMARY KEY, v UNIQUE ON CONFLICT REPLACE); INSERT INTO t VALUES (1, 'a')",
        "DELETE FROM t",
        "INSERT INTO t VALUES (2, 'a')",
        "UNIQUE",
    ),
    "later change of case": (
        "CREATE TABLE t (id INTEGER PRIMARY KEY, v COLLATE NOCASE); INSERT INTO t VALUES (1, 'a')",
        "UPDATE t SET v = 'b'",
        "UPDATE t SET v = 'B'",
        "was changed",
    ),
    "reused rowid": (
        "CREATE TABLE t (a, b); INSERT INTO t VALUES (1, 'first')",
        "UPDATE t SET a = 2",
        "DELETE FROM t; INSERT INTO t VALUES (2, 'another')",
        "was changed",
    ),
    "dropped table": (
        SHOP,
        "DROP TABLE invoices",
        "SELECT 1",
        "between the two points: the table 'invoices' was dropped",
    ),
    "altered later": (
        SHOP,
        "DELETE FROM invoices",
        "ALTER TABLE invoices ADD v",
        "since: the table 'invoices' was changed",
    ),
    "new trigger": (
        SHOP,
        "DELETE FROM invoices",
        "CREATE TRIGGER n AFTER INSERT ON invoices BEGIN SELECT 1; END",
        "the trigger 'n' was created",
    ),
    "hidden rowid": (
        "CREATE TABLE t (rowid, _rowid_, oid)",
        "INSERT INTO t VALUES (1, 1, 1)",
        "SELECT 1",
        "hide the rowid",
    ),
    "invalid text": (
        "CREATE TABLE t (v); INSERT INTO t VALUES (CAST(x'ff' AS TEXT))",
        "DELETE FROM t",
        "SELECT 1",
        "not valid UTF-8",
    ),
    "unsupported table": (
        "CREATE VIRTUAL TABLE t USING geopoly()",
        "INSERT INTO t VALUES ('[[0,0],[1,0],[1,1],[0,0]]')",
        "SELECT 1",
        "'t' has changed, and its kind is not supported",
    ),
    "index without triggers": (
        "CREATE TABLE t (v); CREATE VIRTUAL TABLE f USING fts5(v, content=t)",
        "INSERT INTO t VALUES ('a'); INSERT INTO f (rowid, v) VALUES (1, 'a')",
        "SELECT 1",
        "index 'f' would not match the rows",
    ),
    "emptied index": (
        "CREATE TABLE t (v); CREATE VIRTUAL TABLE f USING fts5(v, content=t);"
        + FTS5_TRIGGERS.format(old="old.v", new="new.v")
        + "INSERT INTO t VALUES ('a')",
        "INSERT INTO f (f) VALUES ('delete-all')",
        "SELECT 1",
        "index 'f' would not match the rows",
    ),
    "order of triggers": (
        """CREATE TABLE t (v); CREATE VIRTUAL TABLE f USING fts5(v, content=t);
        CREATE TRIGGER a AFTER UPDATE ON t BEGIN INSERT INTO f (rowid, v) VALUES (new.rowid, new.v); END;
        CREATE TRIGGER b AFTER UPDATE ON t BEGIN INSERT INTO f (f, rowid, v) VALUES ('delete', old.rowid, old.v); END;
        INSERT INTO t VALUES ('a'); INSERT INTO f (f) VALUES ('rebuild')""",
        "UPDATE t SET v = 'a b'",
        "SELECT 1",
        "index 'f' would not match the rows",
    ),
    "index of some rows": (
        """CREATE TABLE t (id INTEGER PRIMARY KEY, v, shown); CREATE VIRTUAL TABLE f USING fts5(v);
        CREATE TRIGGER u AFTER UPDATE ON t BEGIN
            DELETE FROM f WHERE rowid = old.id; INSERT INTO f (rowid, v) SELECT new.id, new.v WHERE new.shown; END;
        INSERT INTO t VALUES (1, 'right', 0)""",
        "UPDATE t SET v = 'wrong'",
        "UPDATE t SET shown = 1",
        "was changed",
    ),
    "index over two tables": (
        """CREATE TABLE u (v); CREATE TABLE t (u);
        CREATE VIEW j AS SELECT t.rowid AS rowid, v FROM t JOIN u ON u.rowid = t.u;
        CREATE VIRTUAL TABLE f USING fts5(v, content=j);"""
        + FTS5_TRIGGERS.format(**{row: f"(SELECT v FROM u WHERE rowid = {row}.u)" for row in ("old", "new")})
        + "INSERT INTO u VALUES ('a'); INSERT INTO t VALUES (1)",
        "DELETE FROM t; DELETE FROM u",
        "SELECT 1",
        "index 'f' would not match the rows",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", REFUSED)
def test_undo_names_the_cause_and_changes_nothing(db, case):
    setup, sql, later, reason = REFUSED[case]
    db.exec(setup)
    points = mistake(db, sql)
    db.exec(later)
    assert db.diff(*points)
    assert_refused(db, points, reason)


@pytest.mark.slow
def test_excluded_table_keeps_its_changes(db):
    db.exec(SHOP + "CREATE TABLE hits (id INTEGER PRIMARY KEY, n); INSERT INTO hits VALUES (1, 0)")
    points = mistake(db, "DELETE FROM customers; UPDATE hits SET n = 1; CREATE INDEX i ON hits (n)")
    db.exec("UPDATE hits SET n = 2; CREATE INDEX later ON invoices (customer); CREATE TABLE other (v)")
    with pytest.raises(UndoConflict, match="no parent"):
        db.undo(*points, exclude=["hits", "customers"])
    db.undo(*points, exclude=["HITS"])
    assert (len(rows(db, "invoices")), rows(db, "hits")) == (2, [(1, 2)])


@pytest.mark.slow
def test_rows_whose_rowids_were_reused_come_back_once(db):
    db.exec("CREATE TABLE t (v); CREATE TABLE k (v TEXT PRIMARY KEY)")
    db.exec("INSERT INTO t VALUES ('a'), ('a'), ('b'); INSERT INTO k VALUES ('a'), ('b')")
    points = mistake(db, "DELETE FROM t; DELETE FROM k")
    db.exec("INSERT INTO t VALUES ('later'); INSERT INTO k VALUES ('later')")
    db.undo(*points)
    assert sorted(rows(db, "t")) == [("a",), ("a",), ("b",), ("later",)]
    assert sorted(rows(db, "k")) == [("a",), ("b",), ("later",)]
    with pytest.raises(UndoConflict, match=r"'t'.*earlier undo"):
        db.undo(*points, exclude=["k"])


@pytest.mark.slow
@pytest.mark.parametrize("key", ["PRIMARY KEY", ""])
def test_shift_of_a_unique_column_is_reversed_across_batches(db, monkeypatch, key):
    monkeypatch.setattr(plan, "_BATCH_BYTES", 100)
    db.execute(f"CREATE TABLE t (id INTEGER {key}, position UNIQUE)")
    db.executemany("INSERT INTO t VALUES (?1, ?1)", [(n,) for n in range(10)])
    db.undo(*mistake(db, "UPDATE t SET position = position - 1"))
    assert rows(db, "t") == [(n, n) for n in range(10)]


@pytest.mark.slow
def test_autoincrement_never_reuses_an_undone_id(db):
    db.exec(SHOP)
    db.undo(*mistake(db, "INSERT INTO customers (name) VALUES ('wrong')"))
    assert rows(db, "INSERT INTO customers (name) VALUES ('next') RETURNING id") == [(4,)]


@pytest.mark.slow
def test_external_fts4_index_follows(db):
    db.exec(
        """CREATE TABLE t (begin, v); CREATE VIRTUAL TABLE "f t" USING fts4(v, content="t");
        CREATE TRIGGER "b; d" BEFORE DELETE ON t BEGIN DELETE FROM "f t" WHERE docid = old.rowid; END;
        CREATE TRIGGER IF NOT EXISTS main.a AFTER INSERT ON t WHEN new.begin BEGIN -- a comment; END
            INSERT INTO [f t] (docid, v) VALUES (new.rowid, CASE WHEN 1 THEN new.v END); END;
        INSERT INTO t VALUES (1, 'old')"""
    )
    points = mistake(db, "DELETE FROM t")
    db.execute("INSERT INTO t VALUES (1, 'new')")
    assert db.undo(*points).changes.indexes == ("f t",)
    for word in ("old", "new"):
        assert rows(db, f"""SELECT v FROM "f t" WHERE v MATCH '{word}'""") == [(word,)]


@pytest.mark.slow
def test_restore_can_be_undone_with_the_later_writes_kept(db):
    db.exec(SHOP)
    early = db.span().newest
    db.execute("INSERT INTO invoices VALUES (3, 1)")
    restored = db.restore(early)
    db.execute("INSERT INTO invoices VALUES (4, 1)")
    assert not db.diff(early, restored.bookmark)
    db.undo(restored.undo, restored.bookmark)
    assert rows(db, "SELECT id FROM invoices") == [(1,), (2,), (3,), (4,)]


@pytest.mark.slow
def test_feed_and_live_queries_see_the_undo(db):
    db.exec(SHOP + "ALTER TABLE invoices ADD paid DEFAULT 0; INSERT INTO invoices VALUES (3, 1, NULL)")
    db.enable_changes("customers", "invoices")
    points = mistake(db, "DELETE FROM customers WHERE id = 1")
    cursor = db.snapshot("customers").cursor
    with db.prepare("SELECT count(*) FROM invoices").watch() as results:
        assert next(results).rows == [(1,)]
        db.undo(*points, dry_run=True)
        done = db.undo(*points)
        assert next(results).rows == [(3,)]
    assert [one.table for one in done.changes.tables] == ["customers", "invoices"]
    changes = list(db.changes(cursor, follow=False))
    assert [one.ends_transaction for one in changes] == [False, False, True]
    assert [(one.table, one.old, [*one.new.values()]) for one in changes] == [
        ("customers", None, [1, "Ada", "pro"]),
        ("invoices", None, [1, 1, 0]),
        ("invoices", None, [3, 1, None]),
    ]


@pytest.mark.slow
def test_vector_index_finds_the_rows_that_came_back(db, monkeypatch):
    monkeypatch.setattr(limits, "VECTOR_EXACT_ROWS", 1000)
    stored = vectors(2400)
    db.execute("CREATE TABLE docs (id INTEGER PRIMARY KEY, e BLOB)")
    db.executemany("INSERT INTO docs VALUES (?, ?)", list(enumerate(stored)))
    points = mistake(db, "DELETE FROM docs WHERE id < 10")
    assert db.create_vector_index("docs", "e").trained_rows
    assert [one.table for one in db.diff(points[0]).tables] == ["docs"]
    db.undo(*points)
    assert db.execute("SELECT raylite_vector_candidates('docs', 'e', ?, 1) NOT NULL", [stored[5]]).rows == [
        (1,)
    ]
    assert [row["id"] for row in db.vector_search("docs", "e", stored[5], k=1)] == [5]


@pytest.mark.slow
def test_limits_apply(db):
    db.exec("CREATE TABLE t (id INTEGER PRIMARY KEY, v); INSERT INTO t VALUES (1, zeroblob(1500000))")
    points = mistake(db, "DELETE FROM t; VACUUM")
    db.set_limits(protected=True)
    assert_refused(db, points, "protected", NotAllowed)
    db.set_limits(protected=False, read_only=True)
    assert_refused(db, points, "read-only", StatementError)
    assert db.diff(*points)
    db.set_limits(read_only=False, max_bytes=1 << 20)
    assert_refused(db, points, "limit", raylite.Error)
    db.set_limits(max_bytes=None)
    db.undo(*points)
    assert rows(db, "SELECT length(v) FROM t") == [(1500000,)]


@pytest.mark.slow
def test_large_database_is_compared_from_copies_of_its_live_file(db, monkeypatch):
    monkeypatch.setattr(limits, "MIN_BYTES_TO_REWIND_LIVE_COPY", 0)
    db.exec(SHOP)
    points = mistake(db, "DELETE FROM customers")
    db.execute("INSERT INTO customers (name) VALUES ('Alan')")

    async def undo():
        handle = await raylite.connect_async(db.name)
        assert (await handle.commits(limit=2))[1].bookmark == points[1]
        assert (await handle.diff(*points)).tables[0].deleted == 2
        await handle.undo(*points)

    asyncio.run(undo())
    assert len(rows(db, "customers")) == 3


@pytest.mark.slow
@pytest.mark.parametrize("value", ["fts3_tokenizer('simple')", "(SELECT file FROM pragma_database_list)"])
def test_trigger_of_an_index_may_do_no_more_than_a_client(db, value):
    db.exec(f"""CREATE TABLE t (v); CREATE TABLE source (v); CREATE VIRTUAL TABLE f USING fts5(v, content=source);
        CREATE TRIGGER d AFTER DELETE ON t BEGIN INSERT INTO f (rowid, v) VALUES (old.rowid, {value}); END""")
    points = mistake(db, "INSERT INTO t VALUES ('a')")
    with pytest.raises(NotAllowed):
        db.undo(*points)
    assert rows(db, "t") == [("a",)]


@pytest.mark.slow
def test_excluded_index_stays_as_it_is(db):
    db.exec("CREATE TABLE t (v); CREATE VIRTUAL TABLE f USING fts5(v, content='')")
    db.exec(FTS5_TRIGGERS.format(new="new.v", old="old.v"))
    db.undo(*mistake(db, "INSERT INTO t VALUES ('word')"), exclude=["f"])
    assert (rows(db, "t"), rows(db, "SELECT rowid FROM f('word')")) == ([], [(1,)])


@pytest.mark.slow
def test_reference_counts_with_its_parents_affinity(db):
    db.exec("CREATE TABLE p (k TEXT PRIMARY KEY); CREATE TABLE c (k REFERENCES p)")
    points = mistake(db, "INSERT INTO p VALUES ('1')")
    db.execute("INSERT INTO c VALUES (1)")
    with pytest.raises(UndoConflict, match="no parent"):
        db.undo(*points)


@pytest.mark.slow
def test_rows_do_not_return_after_their_parent_table_was_dropped(db):
    db.exec(SHOP)
    points = mistake(db, "DELETE FROM invoices")
    db.exec("DROP TABLE customers")
    with pytest.raises(UndoConflict, match="does not exist"):
        db.undo(*points)
