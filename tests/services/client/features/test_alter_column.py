"""libSQL's ALTER COLUMN, on `raylite.local()`."""

import sqlite3
from contextlib import closing
from itertools import count, permutations

import pytest

import raylite

ALTER = "ALTER TABLE team ALTER COLUMN "
SET_DEFAULT = """ALTER TABLE `team` ALTER COLUMN "name" TO "name" text NOT NULL DEFAULT 'x,);' -- why"""
FAMILY = """
    CREATE TABLE team (id INTEGER PRIMARY KEY AUTOINCREMENT, /* a, b */ name DECIMAL(1, 2), size TEXT,
        code TEXT UNIQUE ON CONFLICT REPLACE, twice AS (id * 2) STORED, CHECK (team.id > 0));
    CREATE TABLE member (team REFERENCES team ON DELETE CASCADE);
    CREATE INDEX by_name ON team (name, size);
    CREATE VIEW names AS SELECT name FROM team;
    CREATE TRIGGER dismiss AFTER UPDATE ON team BEGIN DELETE FROM member; END;
    INSERT INTO team VALUES (1, 'a', '10', '1'), (2, 'B', 'many', '01'), (7, 'c', NULL, NULL);
    INSERT INTO member VALUES (1)"""
_numbers = count()


@pytest.fixture(scope="module")
def system():
    with raylite.local():
        yield


@pytest.fixture
def db(system):
    made = raylite.connect(f"teams-{next(_numbers)}", create=True)
    made.exec(FAMILY)
    yield made
    assert made.execute("PRAGMA integrity_check").rows == [("ok",)]


def content(db):
    return [db.execute(f"SELECT * FROM {one}").rows for one in ("team", "member", "sqlite_sequence")]


def schema(db):
    return dict(db.execute("SELECT name, sql FROM sqlite_schema").rows)


def default_name(db):
    return db.execute("INSERT INTO team DEFAULT VALUES RETURNING name").rows[0][0]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["execute", "batch", "script", "transaction", "file"])
def test_only_the_definition_changes(db, way, tmp_path):
    rows, objects = content(db), schema(db)
    if way == "execute":
        assert db.execute(SET_DEFAULT).meta.changed_db
    elif way == "batch":
        db.batch([db.prepare("SELECT 1"), db.prepare(SET_DEFAULT)])
    elif way == "script":
        db.exec(f"SELECT 1; {SET_DEFAULT}\n; VACUUM")
    elif way == "transaction":
        with db.transaction() as tx:
            tx.execute(SET_DEFAULT)
    else:
        (tmp_path / "change.sql").write_text(f"BEGIN; {SET_DEFAULT}\n; COMMIT;")
        db.import_file(tmp_path / "change.sql")
    objects["team"] = objects["team"].replace("name DECIMAL(1, 2)", """"name" text NOT NULL DEFAULT 'x,);'""")
    assert (content(db), schema(db), default_name(db)) == (rows, objects, "x,);")


@pytest.mark.slow
def test_refused_change_leaves_nothing_and_keeps_the_transaction(db):
    db.enable_changes("team")
    before = content(db), schema(db)
    refused = {
        "size TO size TEXT NOT NULL": "NULL value in team.size",
        "size TO size INTEGER NOT NULL": "NOT NULL constraint failed",
        "size TO big CHECK (big = '10')": "CHECK constraint",
        "code TO code INTEGER UNIQUE ON CONFLICT REPLACE": "UNIQUE constraint failed",
        "code TO code TEXT": "UNIQUE",
        "name TO name UNIQUE": "UNIQUE",
        "id TO id INTEGER PRIMARY KEY": "AUTOINCREMENT",
        "size TO size AS (1)": "generated",
        "twice TO twice AS (id * 3) STORED": "STORED",
        "size TO name": "duplicate column",
        "nothing_ TO nothing_": "no such column",
        "size TO size, other": "syntax error",
        "size TO size) --": "syntax error",
        "size TO size DEFAULT 'a": "syntax error",
        "size TO size NOT": "syntax error",
        "size TO size DEFAULT (?)": "not constant",
        "size TO size COLLATE missing": "no such collation",
        "size TO size CHECK (missing(size))": "no such function",
        "size TO size CHECK (load_extension(size))": "load_extension",
        "size TO size REFERENCES _raylite_vector_builds": "reserved",
        "size TO size; DELETE FROM team": "more than one statement",
    }
    with db.transaction() as tx:
        for change, message in refused.items():
            with pytest.raises(raylite.Error, match=message):
                tx.execute(ALTER + change)
        assert tx.execute("SELECT size FROM team WHERE size IS NULL").rows == [(None,)]
    for table, column in (("names", "name"), ("sqlite_sequence", "seq"), ("sqlite_schema", "sql")):
        with pytest.raises(raylite.StatementError):
            db.execute(f"ALTER TABLE {table} ALTER COLUMN {column} TO {column} TEXT")
    with pytest.raises(raylite.ConstraintError):
        db.exec(ALTER + "size TO size INTEGER NOT NULL")
    with pytest.raises(raylite.StatementError, match="may not be modified"):
        db.execute("UPDATE sqlite_schema SET sql = ''")
    assert (content(db), schema(db), [*db.changes(follow=False)]) == (*before, [])


def test_rollback_restores_the_definition(db):
    assert default_name(db) is None
    with db.transaction() as tx:
        tx.execute(ALTER + "name TO name DEFAULT 'x'")
        assert default_name(tx) == "x"
        tx.rollback()
    assert default_name(db) is None


def test_new_type_converts_values_for_the_feed_but_fires_no_trigger(db):
    db.enable_changes("team")
    db.execute(ALTER + "size TO size INTEGER DEFAULT 1")
    assert db.execute("SELECT size FROM team ORDER BY id").rows == [(10,), ("many",), (None,)]
    assert db.execute("SELECT * FROM member").rows == [(1,)]
    db.execute("UPDATE team SET size = 3 WHERE id = 7")
    assert db.execute("SELECT * FROM member").rows == []
    assert [(one.old["size"], one.new["size"]) for one in db.changes(follow=False)] == [("10", 10), (None, 3)]


def test_rows_older_than_their_column_keep_their_value(db):
    db.exec("ALTER TABLE team ADD a DEFAULT 'old'; CREATE INDEX by_a ON team (a)")
    db.enable_changes("team")
    db.execute(ALTER + "a TO a DEFAULT 'new'")
    assert [*db.changes(follow=False)] == []
    db.exec(f"ALTER TABLE team ADD b; {ALTER} b TO b DEFAULT 'new'")
    assert db.execute("SELECT a, b FROM team").rows == [("old", None)] * 3


def test_name_collation_foreign_key_and_virtual_expression(db):
    db.execute(ALTER + "name TO title COLLATE NOCASE")
    assert db.execute("SELECT title FROM names ORDER BY 1").rows == [("a",), ("B",), ("c",)]
    db.execute("ALTER TABLE main.member ALTER COLUMN team TO team REFERENCES team ON DELETE SET NULL")
    db.execute("DELETE FROM team WHERE id = 1")
    assert db.execute("SELECT * FROM member").rows == [(None,)]
    db.exec("CREATE TABLE t (a, v AS (a)); CREATE INDEX by_v ON t (v); INSERT INTO t VALUES (7)")
    db.execute("ALTER TABLE t ALTER COLUMN v TO v AS (-a)")
    assert db.execute("SELECT a FROM t WHERE v = -7").rows == [(7,)]


def test_new_type_reaches_generated_columns_and_rounds_stored_integers(db):
    db.exec(
        "CREATE TABLE t (a INT UNIQUE, b, kind AS (typeof(a)) STORED); CREATE INDEX by_kind ON t (kind);"
        f"INSERT INTO t VALUES ({2**53 + 1}, 0); ALTER TABLE t ALTER COLUMN a TO a REAL UNIQUE"
    )
    assert db.execute("SELECT kind FROM t WHERE a = ?", [2.0**53]).rows == [("real",)]
    db.execute("UPDATE t SET b = 1")


def test_keys_that_order_the_rows_cannot_change(db):
    db.exec("CREATE TABLE a (k TEXT PRIMARY KEY) WITHOUT ROWID; CREATE TABLE b (k INTEGER, PRIMARY KEY (k))")
    for change in (
        "a ALTER COLUMN k TO k TEXT PRIMARY KEY COLLATE NOCASE",
        "a ALTER COLUMN k TO k INT PRIMARY KEY",
        "b ALTER COLUMN k TO k INT",
    ):
        with pytest.raises(raylite.NotAllowed, match="PRIMARY KEY"):
            db.execute(f"ALTER TABLE {change}")


@pytest.mark.slow
def test_export_fork_and_restore(db, tmp_path):
    session = db.with_session("first-primary")
    rows, before = content(session), session.bookmark
    session.execute(SET_DEFAULT)
    session.execute(ALTER + "size TO size REAL")
    db.export(tmp_path / "teams.db")
    with closing(sqlite3.connect(tmp_path / "teams.db")) as plain:
        assert plain.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        assert plain.execute("SELECT * FROM team").fetchall() == content(session)[0] != rows[0]
    assert default_name(db.fork("altered-fork")) == "x,);"
    db.restore(before)
    assert (content(db), default_name(db)) == (rows, None)


ACCOUNTS = """CREATE TABLE account (code TEXT COLLATE NOCASE PRIMARY KEY);
    INSERT INTO account VALUES ('007'), ('7'), ('8'), ('Ada'); CREATE TABLE t (a TEXT REFERENCES Account);"""
NOTES = "CREATE TABLE t (a TEXT, b); INSERT INTO t VALUES ('10', 'x');"
EXTERNAL = "CREATE VIRTUAL TABLE words USING {}(content='{}', a);"
FED = """CREATE VIRTUAL TABLE words USING {}(content='', w);
    CREATE TRIGGER feed AFTER INSERT ON t BEGIN INSERT INTO words (rowid, w) VALUES (new.rowid, new.{}); END;
    CREATE TRIGGER audit AFTER INSERT ON t BEGIN INSERT INTO member VALUES (new.a); END;"""
AS_INTEGER, AS_REAL = "T ALTER COLUMN a TO a INTEGER REFERENCES account (CODE)", "t ALTER COLUMN a TO a REAL"
NO_COLLATION = "account ALTER COLUMN code TO code TEXT PRIMARY KEY"


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize(
    ("setup", "change", "obstacle"),
    [
        (ACCOUNTS + "INSERT INTO t VALUES ('007')", AS_INTEGER, "account"),
        (
            ACCOUNTS + "INSERT INTO t VALUES ('7')",
            AS_INTEGER,
            "account",
        ),  # deleting '007' would cascade to it
        (ACCOUNTS + "INSERT INTO t VALUES ('8'), (NULL)", AS_INTEGER, None),
        (ACCOUNTS + "INSERT INTO t VALUES ('007')", AS_REAL, None),  # the key is removed
        (ACCOUNTS + "INSERT INTO t VALUES ('ada')", NO_COLLATION, "account"),
        (ACCOUNTS + "INSERT INTO t VALUES ('Ada')", NO_COLLATION, None),
        (
            """CREATE TABLE t (id TEXT PRIMARY KEY, a TEXT, up AS (a) REFERENCES t) WITHOUT ROWID;
            INSERT INTO t VALUES ('1', '1')""",
            AS_REAL,
            "t",
        ),
        (
            NOTES + "CREATE UNIQUE INDEX k ON t (a COLLATE BINARY); CREATE TABLE c (a REFERENCES t (a))",
            "t ALTER COLUMN a TO a TEXT COLLATE NOCASE",
            "c",
        ),
        *((NOTES + EXTERNAL.format(module, "t"), AS_REAL, "words") for module in ("fts4", "fts5")),
        *((NOTES + FED.format(module, "a"), AS_REAL, "words") for module in ("fts4", "fts5")),
        (NOTES + "CREATE VIEW v AS SELECT rowid, a FROM t;" + EXTERNAL.format("fts5", "v"), AS_REAL, "words"),
        (NOTES + EXTERNAL.format("fts5", "t"), "t ALTER COLUMN a TO c TEXT", "words"),
        (NOTES + EXTERNAL.format("fts5", "t"), "t ALTER COLUMN a TO a INTEGER", None),  # the text stays
        (NOTES + FED.format("fts5", "b"), AS_REAL, None),
    ],
    ids=count(),
)
def test_change_is_refused_if_a_key_or_a_full_text_index_would_see_it(db, setup, change, obstacle):
    db.exec(setup)
    before = schema(db), db.execute("SELECT * FROM t").rows
    if obstacle is None:
        db.execute(f"ALTER TABLE {change}")
        assert schema(db) != before[0]
    else:
        with pytest.raises(raylite.Invalid, match=f"'{obstacle}'"):
            db.execute(f"ALTER TABLE {change}")
        assert (schema(db), db.execute("SELECT * FROM t").rows) == before
    db.execute("DROP TABLE IF EXISTS words")


@pytest.mark.slow
def test_every_change_of_type_stores_what_an_insert_would(db):
    values = "(5.0), (5), (2.5), ('007'), ('1e3'), ('x'), (x'35'), (NULL), (9007199254740993), (1e20)"
    for old, new in permutations(["TEXT", "NUMERIC", "INTEGER", "REAL", ""], 2):
        *_, altered, inserted, _, _ = db.exec(f"""
            CREATE TABLE t (a {old}); CREATE INDEX i ON t (a); INSERT INTO t VALUES {values};
            CREATE TABLE u (a {new}); INSERT INTO u SELECT a FROM t ORDER BY rowid;
            ALTER TABLE t ALTER COLUMN a TO a {new};
            SELECT quote(a) FROM t ORDER BY rowid; SELECT quote(a) FROM u; DROP TABLE t; DROP TABLE u""")
        assert altered.rows == inserted.rows, (old, new)


def test_view_cannot_stand_in_for_a_pragma(db, tmp_path):
    for name in ("function_list", "table_list", "table_xinfo", "foreign_key_list"):
        db.execute(f"CREATE VIEW pragma_{name} AS SELECT json(file) AS name FROM pragma_database_list")
    db.execute(SET_DEFAULT)
    assert default_name(db) == "x,);"
    db.export(tmp_path / "team.sql")
    assert "x,);" in (tmp_path / "team.sql").read_text()


def test_feed_reports_the_rounding_of_a_large_integer(db):
    db.exec(f"CREATE TABLE t (id INTEGER PRIMARY KEY, a INT); INSERT INTO t VALUES (1, {2**53 + 1}), (2, 5)")
    db.enable_changes("t")
    db.execute(f"ALTER TABLE {AS_REAL}")
    assert [(one.old["a"], one.new["a"]) for one in db.changes(follow=False)] == [(2**53 + 1, 2**53)]
