"""An undo writes only to rows that it can show to be the same, and leaves each full-text index right."""

import pytest
from tests.services.undo.helpers import assert_refused, mistake, rows

from raylite.protocol.errors import UndoConflict

SHOP = """
CREATE TABLE customers (id {key}, name, plan DEFAULT 'free');
CREATE TABLE invoices (id INTEGER PRIMARY KEY, customer REFERENCES customers ON DELETE CASCADE, total);
INSERT INTO customers VALUES (1, 'Ada', 'pro'), (2, 'Grace', 'pro');
INSERT INTO invoices VALUES (1, 1, 10), (2, 2, 20);
"""
REUSING = SHOP.format(key="INTEGER PRIMARY KEY")
COUNTING = SHOP.format(key="INTEGER PRIMARY KEY AUTOINCREMENT")
REPLACE_GRACE = "DELETE FROM customers WHERE id = 2; INSERT INTO customers (id, name) VALUES (2, 'Alan');"
ARTICLES = """
CREATE TABLE t (id INTEGER PRIMARY KEY, v, hidden DEFAULT 0); CREATE VIRTUAL TABLE f USING fts5(v, {options});
CREATE TRIGGER a AFTER INSERT ON t BEGIN INSERT INTO f (rowid, v) VALUES (new.id, new.v); END;
INSERT INTO t (v) VALUES ('apple'), ('birch');
"""
EXTERNAL, CONTENTLESS = ARTICLES.format(options="content=t"), ARTICLES.format(options="content=''")
FORGET = "INSERT INTO f (f, rowid, v) VALUES ('delete', old.id, old.v);"
NOTES = """
CREATE TABLE notes (id TEXT PRIMARY KEY, body, is_shared DEFAULT 0);
CREATE VIRTUAL TABLE words USING fts5(id UNINDEXED, body);
CREATE TRIGGER a AFTER INSERT ON notes BEGIN INSERT INTO words VALUES (new.id, new.body); END;
CREATE TRIGGER d AFTER DELETE ON notes BEGIN DELETE FROM words WHERE id = old.id; END;
INSERT INTO notes VALUES ('a', 'one', 0), ('b', 'two', 1);
"""
PAGES = """
CREATE TABLE pages (path TEXT PRIMARY KEY, body); CREATE VIRTUAL TABLE words USING fts5(body);
INSERT INTO pages VALUES ('/a', 'one'), ('/b', 'two'); INSERT INTO words (rowid, body) SELECT rowid, body FROM pages;
"""
REPLACE_PAGE = """DELETE FROM words WHERE rowid = 1; REPLACE INTO pages VALUES ('/a', 'oops');
INSERT INTO words (rowid, body) VALUES (3, 'oops')"""
WRONG_INDEX = "index 'f' would not match the rows"

REFUSED = {
    "reused INTEGER PRIMARY KEY": (
        REUSING,
        "UPDATE customers SET plan = 'free'",
        REPLACE_GRACE,
        "id = 2 was changed by a later write, and may be another row",
    ),
    "reused text key": (
        SHOP.format(key="TEXT PRIMARY KEY"),
        "UPDATE customers SET plan = 'free'",
        REPLACE_GRACE,
        "id = '2' was changed by a later write, and may be another row",
    ),
    "counter that was reset": (
        COUNTING,
        "UPDATE customers SET plan = 'free' WHERE id = 1",
        "DELETE FROM customers; DELETE FROM sqlite_sequence; INSERT INTO customers (name) VALUES ('Alan'), ('Edsger')",
        "can reset AUTOINCREMENT",
    ),
    "reused rowid under another key": (
        NOTES,
        "UPDATE notes SET is_shared = 0",
        "DELETE FROM notes WHERE id = 'b'; INSERT INTO notes (id, body) VALUES ('c', 'private')",
        "id = 'b' was deleted",
    ),
    "replaced parent of a returning row": (
        REUSING,
        "DELETE FROM invoices",
        REPLACE_GRACE,
        "customer = 2 belongs to the row of 'customers' with id = 2, which has changed",
    ),
    "replaced parent of a restored reference": (
        REUSING,
        "UPDATE invoices SET customer = 1",
        REPLACE_GRACE,
        "customer = 2 belongs to",
    ),
    "twin with a replaced parent": (
        REUSING,
        "UPDATE invoices SET total = 0",
        REPLACE_GRACE + "INSERT INTO invoices (customer, total) VALUES (2, 0)",
        "'invoices' with id = 2 belongs to the row of 'customers'",
    ),
    "twin with a replaced parent that has lost a column": (
        REUSING,
        "UPDATE invoices SET total = 0",
        f"{REPLACE_GRACE} INSERT INTO invoices (customer, total) VALUES (2, 0); ALTER TABLE customers DROP plan",
        "belongs to the row of 'customers'",
    ),
    "twin whose parent's name was reused": (
        """CREATE TABLE users (id INTEGER PRIMARY KEY AUTOINCREMENT, name UNIQUE);
        CREATE TABLE members (user REFERENCES users (name) ON DELETE CASCADE, role);
        INSERT INTO users (name) VALUES ('bob'), ('eve'); INSERT INTO members VALUES ('bob', 'admin')""",
        "UPDATE members SET role = 'guest'",
        """DELETE FROM users WHERE name = 'bob'; INSERT INTO users (name) VALUES ('bob');
        INSERT INTO members VALUES ('bob', 'guest')""",
        "belongs to the row of 'users' with id = 1",
    ),
    "renamed grandparent": (
        REUSING + "CREATE TABLE lines (invoice REFERENCES invoices); INSERT INTO lines VALUES (2)",
        "DELETE FROM lines",
        "ALTER TABLE customers RENAME TO clients",
        "the table 'customers' or its key was renamed",
    ),
    "stale index that was rebuilt later": (
        """CREATE TABLE t (id INTEGER PRIMARY KEY, v); CREATE VIRTUAL TABLE f USING fts5(v, content=t);
        INSERT INTO t VALUES (1, 'good'); INSERT INTO f (f) VALUES ('rebuild')""",
        "UPDATE t SET v = 'wrong'",
        "INSERT INTO f (f) VALUES ('rebuild'); INSERT INTO t VALUES (2, 'later')",
        WRONG_INDEX,
    ),
    "wrong value that a later write has indexed": (
        """CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, v, shown);
        CREATE VIRTUAL TABLE f USING fts5(v, content='');
        CREATE TRIGGER s AFTER UPDATE OF shown ON t BEGIN INSERT INTO f (rowid, v) VALUES (new.id, new.v); END;
        INSERT INTO t VALUES (1, 'good', 0)""",
        "UPDATE t SET v = 'wrong'",
        "UPDATE t SET shown = 1",
        "may have copied the wrong value",
    ),
    "twin parent with a replaced parent": (
        REUSING + "CREATE TABLE lines (invoice REFERENCES invoices); INSERT INTO lines VALUES (2)",
        "DELETE FROM lines",
        REPLACE_GRACE + "INSERT INTO invoices (customer, total) VALUES (2, 20)",
        "invoice = 2 belongs to the row of 'customers'",
    ),
    "later child of the row that took a key in the mistake": (
        REUSING,
        REPLACE_GRACE,
        "INSERT INTO invoices VALUES (3, 2, 30)",
        "customer = 2 is new or has changed, and could pass to another parent",
    ),
    "deleted twin of an earlier parent's child": (
        """CREATE TABLE p (id INTEGER PRIMARY KEY, name); INSERT INTO p VALUES (1, 'Ada'), (2, 'Grace');
        CREATE TABLE c (role TEXT UNIQUE, p REFERENCES p ON DELETE CASCADE); INSERT INTO c VALUES ('owner', 2)""",
        "DELETE FROM p WHERE id = 2; INSERT INTO p (name) VALUES ('Alan'); INSERT INTO c VALUES ('owner', 2)",
        "DELETE FROM c",
        "a row of 'c' has left its parent since",
    ),
    "later child of a value that passes back": (
        """CREATE TABLE p (id INTEGER PRIMARY KEY AUTOINCREMENT, email UNIQUE);
        CREATE TABLE c (email REFERENCES p (email)); INSERT INTO p VALUES (1, 'a'), (2, 'b')""",
        "UPDATE p SET email = 'c' WHERE id = 1; UPDATE p SET email = 'a' WHERE id = 2",
        "INSERT INTO c VALUES ('a')",
        "could pass to another parent",
    ),
    "taken rowid to which an index refers": (
        PAGES,
        REPLACE_PAGE,
        "INSERT INTO pages (rowid, path) VALUES (1, '/c')",
        "path = '/a' needs its rowid 1",
    ),
    "append-only index": (EXTERNAL, "INSERT INTO t (v) VALUES ('plum')", "SELECT 1", WRONG_INDEX),
    "append-only contentless index": (
        CONTENTLESS,
        "INSERT INTO t (v) VALUES ('plum')",
        "SELECT 1",
        WRONG_INDEX,
    ),
    "document that would be added twice": (CONTENTLESS, "DELETE FROM t", "SELECT 1", WRONG_INDEX),
    "index without an update trigger": (
        f"{EXTERNAL} CREATE TRIGGER d AFTER DELETE ON t BEGIN {FORGET} END",
        "DELETE FROM t WHERE id = 1; INSERT INTO t (id, v) VALUES (1, 'plum')",
        "SELECT 1",
        WRONG_INDEX,
    ),
    "words that change places": (
        f"{CONTENTLESS} CREATE TRIGGER d AFTER DELETE ON t BEGIN {FORGET} END",
        "DELETE FROM t; INSERT INTO t (v) VALUES ('birch'), ('apple')",
        "SELECT 1",
        WRONG_INDEX,
    ),
    "soft delete": (
        f"{CONTENTLESS} CREATE TRIGGER h AFTER UPDATE OF hidden ON t WHEN new.hidden BEGIN {FORGET} END",
        "UPDATE t SET hidden = 1",
        "SELECT 1",
        WRONG_INDEX,
    ),
    "later index over a view": (
        "CREATE TABLE t (id INTEGER PRIMARY KEY, v)",
        "INSERT INTO t (v) VALUES ('plum')",
        """CREATE VIEW shown AS SELECT * FROM t;
        CREATE VIRTUAL TABLE f USING fts5(v, content=shown, content_rowid=id); INSERT INTO f (f) VALUES ('rebuild')""",
        WRONG_INDEX,
    ),
    "contentless FTS4": (
        ARTICLES.format(options="content=''").replace("fts5", "fts4"),
        "INSERT INTO t (v) VALUES ('plum')",
        "SELECT 1",
        "'f' cannot be checked",
    ),
}


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("case", REFUSED)
def test_undo_refuses_what_it_cannot_show_to_be_right(db, case):
    setup, sql, later, reason = REFUSED[case]
    db.exec(setup)
    points = mistake(db, sql)
    db.exec(later)
    assert_refused(db, points, reason)
    assert not db.verify().problems


BOTH = "SELECT name, plan, total FROM customers LEFT JOIN invoices ON customer = customers.id"
UNDONE = {
    "later rows of both tables": (
        REUSING,
        "UPDATE customers SET plan = 'free'",
        "INSERT INTO customers (name) VALUES ('Alan'); INSERT INTO invoices VALUES (3, 2, 30)",
        BOTH,
        [("Ada", "pro", 10), ("Alan", "free", None), ("Grace", "pro", 20), ("Grace", "pro", 30)],
    ),
    "later change of an earlier parent": (
        REUSING,
        "UPDATE invoices SET total = 0",
        "UPDATE customers SET plan = 'gold' WHERE id = 1",
        BOTH,
        [("Ada", "gold", 10), ("Grace", "pro", 20)],
    ),
    "later change of a parent with AUTOINCREMENT": (
        COUNTING,
        "DELETE FROM invoices",
        "UPDATE customers SET name = upper(name)",
        BOTH,
        [("ADA", "pro", 10), ("GRACE", "pro", 20)],
    ),
    "maintenance and a later change of a row with AUTOINCREMENT": (
        COUNTING,
        "DELETE FROM invoices",
        "UPDATE customers SET plan = 'gold'; ANALYZE; ALTER TABLE customers ADD seen; VACUUM",
        BOTH,
        [("Ada", "gold", 10), ("Grace", "gold", 20)],
    ),
    "index of transformed text": (
        """CREATE TABLE t (id INTEGER PRIMARY KEY, v); CREATE VIRTUAL TABLE f USING fts5(v, content=t);
        CREATE TRIGGER a AFTER INSERT ON t BEGIN INSERT INTO f (rowid, v) VALUES (new.id, substr(new.v, 4)); END;
        CREATE TRIGGER d AFTER DELETE ON t BEGIN
            INSERT INTO f (f, rowid, v) VALUES ('delete', old.id, substr(old.v, 4)); END;
        INSERT INTO t VALUES (1, '<p>w'), (2, '<p>w')""",
        "DELETE FROM t WHERE id = 1",
        "INSERT INTO t VALUES (3, '<p>w')",
        "SELECT rowid FROM f('w NOT p')",
        [(1,), (2,), (3,)],
    ),
    "key that was reused within the mistake": (
        REUSING,
        REPLACE_GRACE,
        "INSERT INTO invoices VALUES (3, 1, 30)",
        BOTH,
        [("Ada", "pro", 10), ("Ada", "pro", 30), ("Grace", "pro", 20)],
    ),
    "search table whose rowids were reused": (
        NOTES,
        "DELETE FROM notes",
        "INSERT INTO notes VALUES ('c', 'three', 0)",
        "SELECT id, notes.body, words.body FROM notes FULL JOIN words USING (id)",
        [("a", "one", "one"), ("b", "two", "two"), ("c", "three", "three")],
    ),
    "rowid after REPLACE": (
        PAGES,
        REPLACE_PAGE,
        "SELECT 1",
        "SELECT path FROM words('one') JOIN pages ON pages.rowid = words.rowid",
        [("/a",)],
    ),
    "swap beside a collation and in a generated column": (
        """CREATE TABLE t (id INTEGER PRIMARY KEY, n, title COLLATE NOCASE, place AS (n + 1) UNIQUE);
        INSERT INTO t VALUES (1, 1, 'wash'), (2, 2, 'dry')""",
        "UPDATE t SET n = -n; UPDATE t SET n = 3 + n",
        "SELECT 1",
        "SELECT id, place FROM t",
        [(1, 2), (2, 3)],
    ),
    "index of some rows": (
        """CREATE TABLE t (id INTEGER PRIMARY KEY, v, hidden); CREATE VIRTUAL TABLE f USING fts5(v, content=t);
        CREATE TRIGGER a AFTER INSERT ON t WHEN NOT new.hidden BEGIN
            INSERT INTO f (rowid, v) VALUES (new.id, new.v); END;"""
        f"""CREATE TRIGGER d AFTER DELETE ON t WHEN NOT old.hidden BEGIN {FORGET} END;
        INSERT INTO t VALUES (1, 'w', 0), (2, 'w', 1), (9, 'w', 1)""",
        "DELETE FROM t WHERE id < 9",
        "INSERT INTO t VALUES (3, 'w', 0)",
        "SELECT rowid FROM f('w')",
        [(1,), (3,)],
    ),
}


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("case", UNDONE)
def test_undo_beside_later_writes_gives_the_right_rows(db, case):
    setup, sql, later, query, expected = UNDONE[case]
    db.exec(setup)
    points = mistake(db, sql)
    db.exec(later)
    db.undo(*points)
    assert sorted(rows(db, query)) == expected


@pytest.mark.slow
def test_rows_do_not_return_to_a_replaced_parent_that_is_left_out(db):
    db.exec(REUSING)
    points = mistake(db, "DELETE FROM customers WHERE id = 2")
    db.execute("INSERT INTO customers (name) VALUES ('Alan')")
    with pytest.raises(UndoConflict, match="customer = 2 belongs to") as refusal:
        db.undo(*points, exclude=["customers"])
    assert (refusal.value.table, rows(db, "invoices")) == ("invoices", [(1, 1, 10)])


@pytest.mark.slow
def test_reload_in_one_transaction_is_no_update(db):
    db.exec(REUSING)
    start = db.span().newest
    db.batch(
        [
            "DELETE FROM customers",
            "INSERT INTO customers (name, plan) VALUES ('Grace', 'pro'), ('Ada', 'pro')",
        ]
    )
    points = start, db.span().newest
    db.execute("INSERT INTO invoices VALUES (3, 1, 30)")
    assert_refused(db, points, "could pass to another parent")


@pytest.mark.slow
@pytest.mark.parametrize("others", ["", ", (1, 'Ada', 1)"])
def test_one_equal_value_does_not_make_a_replaced_row_the_same(db, others):
    db.exec(f"""CREATE TABLE p (id INTEGER PRIMARY KEY, name, position, flag DEFAULT 0);
        CREATE TABLE c (p REFERENCES p);
        INSERT INTO p (id, name, position) VALUES (2, 'Grace', 2){others}""")
    start = db.span().newest
    db.batch(["DELETE FROM p WHERE id = 2", "INSERT INTO p (id, name, position) VALUES (2, 'Alan', 2)"])
    points = start, db.span().newest
    db.execute("INSERT INTO c VALUES (2)")
    assert_refused(db, points, "could pass to another parent")


@pytest.mark.slow
def test_value_that_is_distinct_by_accident_does_not_join_two_commits(db):
    db.exec(
        REUSING
        + "UPDATE customers SET plan = 'free' WHERE id = 2; ALTER TABLE customers ADD is_owner DEFAULT 0"
    )
    db.execute("UPDATE customers SET is_owner = 1 WHERE id = 1")
    start, _ = mistake(db, "DELETE FROM customers WHERE id = 2")
    _, end = mistake(db, "INSERT INTO customers (name) VALUES ('Alan')")
    db.execute("INSERT INTO invoices VALUES (3, 2, 30)")
    assert_refused(db, (start, end), "could pass to another parent")


@pytest.mark.slow
def test_restore_lets_autoincrement_reuse_an_id(db):
    db.exec(COUNTING)
    early = db.span().newest
    db.execute("INSERT INTO customers VALUES (3, 'Edsger', 'pro')")
    points = mistake(db, "UPDATE customers SET plan = 'free' WHERE id = 3")
    db.restore(early)
    assert rows(db, "INSERT INTO customers (name) VALUES ('Alan') RETURNING id") == [(3,)]
    assert_refused(db, points, "may be another row")


@pytest.mark.slow
def test_search_table_is_not_undone_without_its_source(db):
    db.exec(NOTES)
    points = mistake(db, "DELETE FROM notes")
    with pytest.raises(UndoConflict, match="triggers fill 'words' from 'notes', which is left out"):
        db.undo(*points, exclude=["notes"])
    assert not db.undo(*points, exclude=["notes", "words"]).changes


@pytest.mark.slow
def test_index_that_was_created_later_can_be_left_out(db):
    db.exec("CREATE TABLE t (v)")
    points = mistake(db, "INSERT INTO t VALUES ('plum')")
    db.exec("CREATE VIRTUAL TABLE f USING fts5(v, content=t); INSERT INTO f (f) VALUES ('rebuild')")
    assert_refused(db, points, WRONG_INDEX)
    db.undo(*points, exclude=["f"])
    assert rows(db, "t") == []


@pytest.mark.slow
def test_parent_table_can_have_been_created_later(db):
    parent = "CREATE TABLE p (id INTEGER PRIMARY KEY)"
    db.exec(f"{parent}; CREATE TABLE c (p REFERENCES p, v); INSERT INTO c VALUES (NULL, 1); DROP TABLE p")
    points = mistake(db, "UPDATE c SET v = 2")
    db.exec(parent)
    db.undo(*points)
    assert rows(db, "c") == [(None, 1)]


@pytest.mark.slow
def test_renumbered_row_does_not_return_twice(db):
    db.exec("CREATE TABLE t (v); INSERT INTO t VALUES ('a')")
    points = mistake(db, "DELETE FROM t")
    db.execute("INSERT INTO t VALUES ('later')")
    db.undo(*points)
    db.execute("DELETE FROM t WHERE v = 'later'")
    assert_refused(db, points, "earlier undo")
