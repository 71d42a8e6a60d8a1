"""No state that raylite accepts counts as corruption, and each survives an export and an import."""

from itertools import count

import pytest
from tests.services.client.features.files.unusual_states import BY_FILE, BY_SQL, FTS4, TABLE, application_file

import raylite
from raylite import migrations
from raylite.actors.cold.past import copy_live_database
from raylite.actors.primary import archiving
from raylite.protocol import limits

_numbers = count()


@pytest.fixture(scope="module", autouse=True)
def system():
    with raylite.local(placement="shared"):
        yield


def database(path=None):
    db = raylite.connect(f"d{next(_numbers)}", create=True)
    if path:
        db.import_file(path)
    return db


def state(db):
    names = "SELECT name FROM sqlite_schema ORDER BY 1"
    return [
        one.rows
        for one in db.batch([names, "PRAGMA user_version", "PRAGMA application_id", "SELECT * FROM t"])
    ]


@pytest.mark.slow(except_first=True)
@pytest.mark.parametrize("case", [*BY_SQL, *BY_FILE])
def test_state_is_no_damage_and_survives_each_export(case, tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "VIRTUAL_TABLE_CHECK_SECONDS", 0.2)
    db = database(application_file(tmp_path, TABLE + BY_FILE[case]) if case in BY_FILE else None)
    if case in BY_SQL:
        db.exec(TABLE + BY_SQL[case])
    verified = db.verify()
    assert verified.problems == ()
    assert bool(verified.warnings) == ("fts4" in {**BY_SQL, **BY_FILE}[case])
    for name in ("copy.db", "copy.sql"):
        copy = database(db.export(tmp_path / name).path)
        assert state(copy) == state(db)
        copy.exec("DELETE FROM t WHERE a = 'x'; DROP TABLE w")
        assert copy.execute("PRAGMA integrity_check").rows == [("ok",)]
    assert ("w",) in state(database(db.export(tmp_path / "schema.sql", data=False).path))[0]


def test_drop_that_does_not_happen_keeps_the_definition(tmp_path):
    db = database(application_file(tmp_path, BY_FILE["missing module"]))
    db.execute("DROP TABLE IF EXISTS temp.w")
    with db.transaction() as tx, pytest.raises(raylite.StatementError):
        tx.execute("DROP TABLE temp.w")
    assert "vec0" in db.execute("SELECT sql FROM sqlite_schema").rows[0][0]


@pytest.mark.parametrize(
    "script",
    [
        'CREATE INDEX i ON t ("b"); ALTER TABLE t ADD b DEFAULT 3',
        "CREATE INDEX i ON t (a) WHERE false; ALTER TABLE t ADD [FALSE] DEFAULT 1",
        "CREATE INDEX i ON t (a) WHERE true; ALTER TABLE t RENAME a TO [true]",
        'ALTER TABLE t ADD v AS ("b"); CREATE INDEX i ON t (v); ALTER TABLE t ADD b',
    ],
    ids=count(),
)
def test_new_column_leaves_no_stale_index(script):
    db = database()
    db.exec(TABLE + script)
    assert db.execute("PRAGMA integrity_check").rows == [("ok",)]


def test_refusal_names_each_table_that_needs_the_application(tmp_path):
    script = """CREATE TABLE one (a COLLATE app UNIQUE); CREATE TABLE two (a CHECK (app(a)));
        CREATE TABLE three (a, b AS (app(a))); CREATE TABLE four (a); CREATE INDEX i ON four (app(a))"""
    with pytest.raises(raylite.ParameterError, match=r"'one'.*'two'.*'three'.*'four'"):
        database(application_file(tmp_path, script))


def test_index_that_disagrees_with_its_columns_is_damage(tmp_path):
    path = application_file(tmp_path, "CREATE TABLE t (a UNIQUE); INSERT INTO t VALUES ('intact')")
    path.write_bytes(path.read_bytes().replace(b"intact", b"broken", 1))
    with pytest.raises(raylite.ParameterError, match=r"corrupt.*missing from index"):
        database(path)


@pytest.mark.parametrize("as_dump", [False, True])
def test_vector_index_of_libsql_is_translated_without_its_graph(tmp_path, as_dump):
    script = """CREATE TABLE song (id INTEGER PRIMARY KEY, e F32_BLOB(2));
        INSERT INTO song VALUES (1, x'0000803f00000000'), (2, x'000000000000803f');
        CREATE TABLE libsql_vector_meta_shadow (name TEXT PRIMARY KEY, metadata BLOB) WITHOUT ROWID;
        INSERT INTO libsql_vector_meta_shadow VALUES ('near', x''); CREATE TABLE near_shadow (a);
        CREATE TABLE eye_shadow (a); CREATE INDEX near ON song (libsql_vector_idx(e, 'metric=l2'));"""
    (tmp_path / "app.sql").write_text(script)
    db = database(tmp_path / "app.sql" if as_dump else application_file(tmp_path, script))
    assert db.execute("SELECT id FROM vector_top_k('near', '[0, 1]', 1)").rows == [(2,)]
    assert db.execute("SELECT name FROM sqlite_schema WHERE name LIKE '%shadow'").rows == [("eye_shadow",)]
    assert [(one.table, one.metric) for one in db.vector_indexes()] == [("song", "l2")]


def test_rows_alone_import_into_a_migrated_database(tmp_path):
    (tmp_path / "1_first.sql").write_text("CREATE TABLE t (a);")
    source, target = database(), database()
    for db in (source, target):
        migrations.apply(db, tmp_path)
    source.execute("INSERT INTO t VALUES (1)")
    target.import_file(source.export(tmp_path / "rows.sql", schema=False).path)
    assert state(target) == state(source)


def test_export_keeps_a_private_file_private(tmp_path):
    db = database()
    db.exec(TABLE)
    for name, table in (("t.db", None), ("t.sql", None), ("t.csv", "t")):
        (tmp_path / name).touch(0o600)
        db.export(tmp_path / name, table=table)
    assert [one.stat().st_mode & 0o777 for one in tmp_path.iterdir()] == [0o600] * 3


def test_schema_in_another_encoding_is_imported_and_verified(tmp_path):
    script = (
        f"{TABLE} CREATE TABLE cafe (cafe NOT NULL); CREATE INDEX i ON t (a /* cafe */); {FTS4}(a /* cafe */)"
    )
    path = application_file(tmp_path, script)
    path.write_bytes(path.read_bytes().replace(b"cafe", b"caf\xe9"))
    assert database(path).verify().problems == ()


@pytest.mark.parametrize("table", ["CREATE TABLE w (a UNIQUE)", f"{FTS4}(a)"], ids=["b-tree", "full-text"])
def test_fault_that_only_the_primarys_file_has_is_damage(table, monkeypatch):
    def copy_with_changed_bytes(*arguments):
        path = copy_live_database(*arguments)
        path.write_bytes(path.read_bytes().replace(b"intact", b"broken", 1))
        return path

    db = database()
    db.exec(f"{table}; INSERT INTO w VALUES ('intact')")
    monkeypatch.setattr(archiving, "copy_live_database", copy_with_changed_bytes)
    with pytest.raises(raylite.Corrupt, match="integrity check failed"):
        db.verify()
