"""Imports of the dumps that other tools write."""

import itertools
import sqlite3
from contextlib import closing

import apsw
import pytest
from tests.unit.loading import Loading

from raylite.actors.sqlite.engine import Engine
from raylite.protocol import limits
from raylite.protocol.errors import ConstraintError, NoQuorum, NotAllowed, ParameterError, StatementError
from raylite.protocol.features.transfer import TransferFormat
from raylite.protocol.query import Mode, Query, Statement

WRITABLE = "PRAGMA writable_schema=ON;"
SCHEMA_ROW = "INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)VALUES"
FULL_TEXT = "CREATE VIRTUAL TABLE f USING fts5(body); INSERT INTO f(rowid, body) VALUES (7, 'red fox');"


@pytest.fixture
def loading(tmp_path):
    with closing((made := Loading(tmp_path)).engine):
        yield made


def virtual_table_row(name, sql):
    return f"{SCHEMA_ROW}('table','{name}','{name}',0,{apsw.format_sql_value(sql)});"


def shadow_tables(sql):
    with closing(apsw.Connection(":memory:")) as plain:
        plain.execute(sql)
        lines = []
        for name, create in list(plain.execute("SELECT name, sql FROM sqlite_schema WHERE rootpage > 0")):
            lines.append(f"{create};")
            for row in plain.execute(f"SELECT * FROM {name}"):
                lines.append(f"INSERT INTO {name} VALUES({','.join(map(apsw.format_sql_value, row))});")
        return "\n".join(lines)


FULL_TEXT_ROW = virtual_table_row("f", "CREATE VIRTUAL TABLE f USING fts5(body)")


@pytest.mark.parametrize(
    "layout",
    [
        "{row} {shadows} PRAGMA writable_schema=OFF;",
        "{shadows} {row}",
        "{row} INSERT INTO \"f\" VALUES('red fox'); {shadows}",
    ],
    ids=["sqlite3", "sqlite3 after VACUUM", "iterdump"],
)
def test_virtual_table_is_restored_for_every_connection(loading, tmp_path, layout):
    assert loading.load("CREATE TABLE other (a)") is None
    with closing(Engine.open_primary_reader(str(tmp_path / "db"))) as reader:
        query = Query("test", Mode.RUN, (Statement("SELECT rowid FROM f('fox')"),), "", 10.0)
        assert reader.execute(query, 10.0).error is not None
        assert (
            loading.load(WRITABLE + layout.format(row=FULL_TEXT_ROW, shadows=shadow_tables(FULL_TEXT)))
            is None
        )
        assert reader.execute(query, 10.0).results[0].rows == [(7,)]
        version = loading.rows("PRAGMA schema_version")
        assert loading.load(virtual_table_row("v", "CREATE VIRTUAL TABLE v USING fts5vocab(f, row)")) is None
        assert loading.rows("PRAGMA schema_version") > version
    assert loading.load("INSERT INTO f VALUES ('fox')") is None
    assert loading.rows("SELECT rowid FROM f('fox')") == [(7,), (8,)]
    assert "may not be modified" in str(loading.load("DELETE FROM f_data"))


def test_file_cannot_edit_the_schema_table(loading):
    assert loading.load("CREATE TABLE t (a); INSERT INTO t VALUES (1)") is None
    restored = FULL_TEXT_ROW + shadow_tables(FULL_TEXT) + "PRAGMA writable_schema=OFF;"
    for sql in (
        "UPDATE sqlite_schema SET sql = 'CREATE TABLE t (b)'",
        "DELETE FROM sqlite_master",
        "INSERT INTO main.sqlite_schema VALUES ('table', 'u', 'u', 2, 'CREATE TABLE u (a)')",
        f"{SCHEMA_ROW}('table','u','u',2,'CREATE VIRTUAL TABLE u USING dbstat')",
        f"{SCHEMA_ROW}('table','u','u',0,?)",
        f"{SCHEMA_ROW}('index','u','u',0,'CREATE VIRTUAL TABLE u USING dbstat')",
        virtual_table_row("u", "CREATE TABLE u (a)"),
        virtual_table_row("u", "CREATE VIRTUAL TABLE other USING dbstat"),
        virtual_table_row("u", "CREATE VIRTUAL TABLE u USING dbstat; DROP TABLE t"),
        virtual_table_row("u", "CREATE VIRTUAL TABLE u USING dbstat")[:-1] + ", ('table','v','v',2,'')",
        virtual_table_row("t", "CREATE VIRTUAL TABLE t USING dbstat"),
        virtual_table_row("sqlite_x", "CREATE VIRTUAL TABLE sqlite_x USING dbstat"),
        virtual_table_row("temp", "CREATE VIRTUAL TABLE temp.u USING dbstat"),
        f"{restored} {WRITABLE} DELETE FROM f_data",
        f"{restored} {WRITABLE} DELETE FROM sqlite_schema",
        f"{restored} PRAGMA schema_version=1",
    ):
        assert isinstance(loading.load(WRITABLE + sql), NotAllowed | StatementError), sql
        assert loading.rows("SELECT name, sql FROM sqlite_schema") == [("t", "CREATE TABLE t (a)")]
        assert loading.engine.connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, -1)
    assert isinstance(loading.load(restored, refusal=NoQuorum("test", 1, 3)), NoQuorum)
    assert len(loading.commits) == 1
    assert loading.load(FULL_TEXT) is None


@pytest.mark.parametrize(
    "change", ["UPDATE f_content SET c0 = 'owl'", "DROP TABLE f_config", "DELETE FROM f_data"]
)
def test_broken_virtual_table_of_a_dump_is_no_corruption_and_can_be_dropped(loading, change):
    assert loading.load(f"{WRITABLE}{FULL_TEXT_ROW}{shadow_tables(FULL_TEXT)}{change};") is None
    assert isinstance(loading.load("INSERT INTO f (f) VALUES ('integrity-check')"), StatementError)
    assert loading.load("DROP TABLE f") is None


def test_schema_row_of_anything_else_is_refused_before_it_is_written(loading):
    for sql in ("CREATE VIEW u AS SELECT 1", "CREATE VIRTUAL TABLE u USING dbstat; SELECT 1"):
        assert isinstance(loading.load(virtual_table_row("u", sql)), NotAllowed)


def test_dump_restores_the_tables_that_sqlite_maintains(loading):
    assert loading.load("CREATE TABLE sqlite_sequence(name,seq); DELETE FROM sqlite_sequence;") is None
    dump = f"""CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT); INSERT INTO t VALUES (2); {WRITABLE}
        CREATE TABLE IF NOT EXISTS sqlite_sequence(name,seq); DELETE FROM sqlite_sequence;
        INSERT INTO sqlite_sequence VALUES('t',50); PRAGMA writable_schema=OFF;
        CREATE TABLE IF NOT EXISTS "sqlite_stat1" ("tbl", "idx", "stat"); INSERT INTO sqlite_stat1 VALUES('t',NULL,'1');
        INSERT INTO t VALUES (NULL);"""
    assert loading.load(dump) is None
    assert loading.rows("SELECT id FROM t") == [(2,), (51,)]


def test_storage_settings_and_vacuum_are_skipped(loading):
    settings = (
        "journal_mode=DELETE",
        "synchronous=FULL",
        'encoding="UTF-8"',
        "page_size=1024",
        "wal_checkpoint",
    )
    assert loading.load("".join(f"PRAGMA {one};" for one in settings) + "CREATE TABLE t (a); VACUUM;") is None
    assert loading.engine.internal_sql_runner.execute("PRAGMA journal_mode; PRAGMA synchronous") == [
        ("wal",),
        (0,),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("rows_per_insert", [1, 200])
@pytest.mark.parametrize("deferral", ["", "DEFERRABLE INITIALLY DEFERRED"])
def test_any_table_order_imports_in_linear_time(loading, rows_per_insert, deferral):
    schema = {
        "a": "CREATE TABLE a (id, up REFERENCES c (id) ON DELETE CASCADE); CREATE UNIQUE INDEX ids ON a (id);",
        "b": f"CREATE TABLE b (id INTEGER PRIMARY KEY, up REFERENCES a (id) {deferral});",
        "c": "CREATE TABLE c (id INTEGER PRIMARY KEY, up REFERENCES b (id));",
    }
    values = [f"({n}, {n})" for n in range(200)]
    groups = [",".join(values[at : at + rows_per_insert]) for at in range(0, 200, rows_per_insert)]
    for order, tables_first in itertools.product(("abc", "cba"), (True, False)):
        rows = [" ".join(f"INSERT INTO {name} VALUES {one};" for one in groups) for name in order]
        tables = [schema[name] for name in order]
        load = loading.file(" ".join([*tables, *rows] if tables_first else map(str.__add__, tables, rows)))
        assert loading.apply(load) is None
        assert load.rows_read < 1000
        assert loading.rows("SELECT count(*) FROM a JOIN b USING (id) JOIN c USING (id)") == [(200,)]
        assert loading.load("PRAGMA foreign_keys=OFF; DROP TABLE a; DROP TABLE b; DROP TABLE c") is None


def test_actions_run_after_a_child_came_before_its_parent(loading):
    start = """CREATE TABLE c (p REFERENCES p ON DELETE CASCADE ON UPDATE CASCADE); INSERT INTO c VALUES (1), (2), (3);
        CREATE TABLE p (id INTEGER PRIMARY KEY, code UNIQUE); INSERT INTO p VALUES (1, 'a'), (2, 'b'), (3, 'c');"""
    assert "'c' has no parent in 'p'" in str(loading.load(start + "INSERT INTO c VALUES (9)"))
    assert isinstance(loading.load(start[: start.index("CREATE TABLE p")]), ConstraintError)
    changes = """INSERT OR REPLACE INTO p VALUES (4, 'a'); DELETE FROM p WHERE id = 2;
        INSERT INTO p VALUES (5, 'c') ON CONFLICT (code) DO UPDATE SET id = 6;"""
    assert loading.load(start + changes) is None
    assert loading.rows("SELECT p FROM c") == [(6,)]


def test_iterdump_imports(loading):
    with closing(sqlite3.connect(":memory:")) as plain:
        plain.executescript(
            "CREATE TABLE z (id INTEGER PRIMARY KEY AUTOINCREMENT); CREATE TABLE a (z REFERENCES z);"
            "INSERT INTO z VALUES (3); INSERT INTO a VALUES (3); ANALYZE"
        )
        assert loading.load("\n".join(plain.iterdump())) is None
    assert loading.rows("SELECT * FROM a JOIN z") == [(3, 3)]


def test_invalid_utf8_is_refused_in_a_dump_of_the_sqlite3_shell(loading):
    load = loading.file("")
    load.uploaded_file_path.write_bytes(
        b"PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\nCREATE TABLE t(a);\nINSERT INTO t VALUES('\xe9');\nCOMMIT;\n"
    )
    assert "line 4 of the SQL file contains bytes that are not valid UTF-8" in str(loading.apply(load))


def test_error_is_short_and_names_the_line(loading):
    assert "line 3 of the SQL file" in str(loading.load("-- one\n\nSELECT ?"))
    assert "no-break space" in str(loading.load("CREATE\xa0TABLE t (a)"))
    assert len(str(loading.load("SELECT '" + "x" * 50_000))) < 1000


def test_results_are_kept_for_the_first_statements_and_for_queries(loading, monkeypatch):
    monkeypatch.setattr(limits, "FILE_RESULT_STATEMENTS", 3)
    load = loading.file(
        "BEGIN; CREATE TABLE t (a);" + "INSERT INTO t VALUES (1);" * 5 + "COMMIT; SELECT sum(a) FROM t"
    )
    load.collects_statement_results = True
    assert loading.apply(load) is None
    assert [(one.rows, one.meta.changes) for one in load.results] == [([], 0), ([], 0), ([], 1), ([(5,)], 0)]


def test_sqlite_file_with_a_violated_constraint_is_not_called_corrupt(loading, tmp_path):
    assert loading.load("CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE t") is None
    load = loading.file("")
    load.file_format = TransferFormat.SQLITE
    with closing(apsw.Connection(str(load.uploaded_file_path))) as source:
        source.execute(
            "CREATE TABLE t (a); INSERT INTO t VALUES (NULL); PRAGMA writable_schema=ON;"
            "UPDATE sqlite_schema SET sql = 'CREATE TABLE t (a NOT NULL)'"
        )
        error = loading.apply(load)
        source.execute("UPDATE t SET a = 1")
    assert isinstance(error, ParameterError)
    assert "violates a constraint of its table (NULL value in t.a)" in str(error)
    assert loading.apply(load) is None, "sqlite_sequence alone does not count as a table"


@pytest.mark.parametrize(
    ("sql", "is_allowed"), [("SELECT 1; VACUUM; -- end", True), ("VACUUM; BEGIN", False)]
)
def test_script_may_end_with_vacuum(loading, sql, is_allowed):
    execution = loading.engine.execute(Query("test", Mode.SCRIPT, (Statement(sql),), "", 10.0), 10.0)
    assert (execution.error is None, len(loading.commits)) == (is_allowed, is_allowed)
